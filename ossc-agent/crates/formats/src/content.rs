//! Tells from a file's name and size whether it has weights.
//!
//! One table, `EXTENSIONS`, gives three degrees of certainty. A caller takes the one with which a mistake does no harm:
//!
//! - [`is_surely_weights`] is proof, for which a load may be refused.
//! - [`is_weights`] is the best guess.
//! - [`may_be_weights`] is false only for a file that is known to be something else.

use self::Content::{Accessory, Documentation, Setting, Weights, WeightsOrData};
use crate::names::{is_consolidated, is_copy_folder, is_training_file};
use crate::path::{extension_of, split_folder};
use crate::shard::unsharded_name;

/// What the files with an extension contain. The case of an extension does not matter.
///
/// The probes of `trace` can use no crate, and know the commonest weights themselves. A test holds their list against
/// this table.
const EXTENSIONS: &[(&str, Content)] = &[
    ("safetensors", Weights(Some(Format::Safetensors))),
    ("pt", Weights(Some(Format::PyTorch))),
    ("pth", Weights(Some(Format::PyTorch))),
    ("ckpt", Weights(Some(Format::PyTorch))),
    ("bin", WeightsOrData(Some(Format::PyTorch))),
    ("gguf", Weights(Some(Format::Other))),
    ("ggml", Weights(Some(Format::Other))),
    ("onnx", Weights(Some(Format::Other))),
    ("onnx_data", Weights(Some(Format::Other))),
    ("tflite", Weights(Some(Format::Other))),
    ("mlmodel", Weights(Some(Format::Other))),
    ("nemo", Weights(Some(Format::Other))),
    ("pdparams", Weights(Some(Format::Other))),
    ("h5", WeightsOrData(Some(Format::Other))),
    ("msgpack", WeightsOrData(Some(Format::Other))),
    ("ot", WeightsOrData(Some(Format::Other))),
    ("distcp", Weights(None)),
    ("npz", WeightsOrData(None)),
    ("pb", WeightsOrData(None)),
    ("engine", WeightsOrData(None)),
    ("json", Setting),
    ("txt", Setting),
    ("model", Setting),
    ("tiktoken", Setting),
    ("jinja", Setting),
    ("py", Setting),
    ("yaml", Accessory),
    ("yml", Accessory),
    ("pbtxt", Accessory),
    ("png", Accessory),
    ("jpg", Accessory),
    ("", Accessory),
    ("md", Documentation),
];
/// A file of at least this size counts as weights, whatever its extension. The largest tokenizer files are only half as
/// large.
const MIN_UNKNOWN_WEIGHT_BYTES: u64 = 64 << 20;
/// A file in PyTorch's format is a form of the whole model only if its name contains one of these words. Other such
/// files, such as `sparse_linear.pt`, are read in addition to the model.
const MODEL_WORDS: [&str; 2] = ["model", "consolidated"];

/// What a file contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Content {
    /// Weights. Without a format, the file never counts as a copy of other weights.
    Weights(Option<Format>),
    /// Weights if it is part of a model. Data sets and compiled kernels have the same extension.
    WeightsOrData(Option<Format>),
    /// Settings, a vocabulary, a template or code, which the hubs' clients fetch with the weights.
    Setting,
    /// Another small file that comes with a model.
    Accessory,
    /// Text for people.
    Documentation,
}

impl Content {
    /// The content of a file, or `None` if its extension is unknown.
    fn of(name: &str) -> Option<Self> {
        let extension = extension_of(name);
        let (_, content) = EXTENSIONS.iter().find(|(known, _)| extension.eq_ignore_ascii_case(known))?;
        Some(*content)
    }
}

/// One of the forms in which a repository offers the same weights. A smaller value is the better format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Format {
    /// The safetensors files of transformers and diffusers.
    Safetensors,
    /// The whole model in its authors' own layout, `consolidated*.safetensors`.
    Consolidated,
    /// The files that PyTorch itself writes.
    PyTorch,
    /// The files for any program that is not built on PyTorch.
    Other,
}

impl Format {
    /// The format to which a file belongs, or `None` if it is needed with any format. An index belongs to the format of
    /// its shards.
    #[must_use]
    pub fn of(name: &str) -> Option<Self> {
        let name = name.to_ascii_lowercase();
        let (folder, file_name) = split_folder(&name);
        if folder.split('/').any(is_copy_folder) {
            return Some(Self::Other);
        }

        let file_name = unsharded_name(file_name);
        let (Weights(format) | WeightsOrData(format)) = Content::of(&file_name)? else { return None };
        match format? {
            Self::Safetensors if is_consolidated(&file_name) => Some(Self::Consolidated),
            Self::PyTorch if !MODEL_WORDS.iter().any(|word| file_name.contains(word)) => None,
            format => Some(format),
        }
    }
}

/// Whether only weights have this name, so that the file shows its folder to be a model.
#[must_use]
pub fn is_surely_weights(name: &str) -> bool {
    matches!(Content::of(name), Some(Weights(_))) && !is_training_file(name)
}

/// Whether a file of a model has weights, judging by its name alone.
#[must_use]
pub fn is_named_like_weights(name: &str) -> bool {
    matches!(Content::of(name), Some(Weights(_) | WeightsOrData(_))) && !is_training_file(name)
}

/// Whether a file of a model has weights, judging by its name and its size in bytes.
#[must_use]
pub fn is_weights(name: &str, size: u64) -> bool {
    is_named_like_weights(name) || (size >= MIN_UNKNOWN_WEIGHT_BYTES && !is_training_file(name))
}

/// Whether a file has weights, or could be a model in a format that ossc does not know.
///
/// This holds for any file with the stem `model`, because XGBoost writes its weights to `model.json`.
#[must_use]
pub fn may_be_weights(name: &str, size: u64) -> bool {
    let (_, file_name) = split_folder(name);
    let stem = file_name.rsplit_once('.').map_or(file_name, |(stem, _)| stem);
    let is_unknown = Content::of(name).is_none() && !is_training_file(name);

    is_weights(name, size) || is_unknown || stem == "model"
}

/// Whether a file has settings, a vocabulary, a template or code.
#[must_use]
pub fn is_setting(name: &str) -> bool {
    Content::of(name) == Some(Setting)
}

/// Whether no engine reads a file, as with `README.md` and `LICENSE`.
#[must_use]
pub fn is_documentation(name: &str) -> bool {
    let (_, file_name) = split_folder(name);
    Content::of(name) == Some(Documentation)
        || file_name.starts_with("LICENSE")
        || file_name == ".gitattributes"
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The strongest of the three answers that holds for a file. The weaker ones must hold, too.
    fn certainty(name: &str, size: u64) -> &'static str {
        match (is_surely_weights(name), is_weights(name, size), may_be_weights(name, size)) {
            (true, true, true) => "sure",
            (false, true, true) => "likely",
            (false, false, true) => "possible",
            (false, false, false) => "no",
            answers => panic!("the answers for {name} contradict each other: {answers:?}"),
        }
    }

    #[test]
    fn each_file_has_one_degree_of_certainty() {
        for (names, size, expected) in [
            ("m.safetensors d/m.gguf m.nemo m.ggml m.mlmodel m.tflite M.GGUF", 1, "sure"),
            ("prompt-optimizer-Q8_0.gguf scaler-x4.safetensors optimizer/m.pt", 1, "sure"),
            ("m.bin m.npz m.h5 rust_model.ot", 1, "likely"),
            ("m.unknown blob m.json", MIN_UNKNOWN_WEIGHT_BYTES, "likely"),
            ("m.keras scaler.pkl model.json d/model.txt", 1, "possible"),
            ("config.json config.pbtxt logo.PNG LICENSE .gitignore bin d.pt/engine", 1, "no"),
            ("optimizer.pt d/scheduler.pt scaler.pt rng_state_0.pth training_args.bin", u64::MAX, "no"),
        ] {
            for name in names.split(' ') {
                assert_eq!(certainty(name, size), expected, "{name}");
            }
        }
    }

    #[test]
    fn only_a_form_of_the_whole_model_has_a_format() {
        for (names, expected) in [
            ("model-1-of-2.safetensors model.safetensors.index.json", Some(Format::Safetensors)),
            ("consolidated.safetensors consolidated.safetensors.index.json", Some(Format::Consolidated)),
            ("pytorch_model.bin.index.json consolidated.00.pth", Some(Format::PyTorch)),
            ("tf_model.h5 tf_model.h5.index.json m.GGUF a/onnx/config.json", Some(Format::Other)),
            ("config.json training_args.bin sparse_linear.pt voices.npz saved_model.pb", None),
        ] {
            for name in names.split(' ') {
                assert_eq!(Format::of(name), expected, "{name}");
            }
        }
    }

    /// The extensions of weights that `trace` finds only with `--path`.
    const UNKNOWN_TO_PROBES: &str =
        "ckpt ggml onnx_data tflite mlmodel nemo pdparams h5 msgpack ot distcp npz pb engine";

    /// The ends of the paths that the probes take for weights. A pattern there is `b"gguf"` or `[_, b'.', b'p', b't']`.
    fn endings_of_probes() -> Vec<String> {
        let source = include_str!("../../../../ossc-ebpf/src/paths.rs");
        let (before, _) = source.split_once("=> PATH_WEIGHTS,").unwrap();
        let patterns = before.lines().last().unwrap().split('|');

        patterns.map(|pattern| pattern.split(['"', '\'']).skip(1).step_by(2).collect()).collect()
    }

    #[test]
    fn the_probes_know_the_same_weights_but_for_the_listed_ones() {
        let endings = endings_of_probes();
        let has_ending = |extension: &str, ending: &String| format!(".{extension}").ends_with(ending);

        for (extension, content) in EXTENSIONS {
            let is_listed = UNKNOWN_TO_PROBES.split(' ').any(|listed| listed == *extension);
            let is_expected = matches!(content, Weights(_) | WeightsOrData(_)) && !is_listed;
            let is_known = endings.iter().any(|ending| has_ending(extension, ending));
            assert_eq!(
                is_known, is_expected,
                "{extension}: adapt ossc-ebpf/src/paths.rs or UNKNOWN_TO_PROBES"
            );
        }
        for ending in &endings {
            assert!(
                EXTENSIONS.iter().any(|(extension, _)| has_ending(extension, ending)),
                "{ending} has no row"
            );
        }
    }

    #[test]
    fn no_extension_has_two_rows() {
        for (extension, content) in EXTENSIONS {
            assert_eq!(Content::of(&format!("a.{extension}")), Some(*content), "{extension}");
        }
    }
}
