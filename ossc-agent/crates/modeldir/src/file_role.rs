//! Derives the role of a model's file from its name.
//!
//! Large weights are split into *shards*, such as `model-00001-of-00002.safetensors`. An *index*, such as
//! `model.safetensors.index.json`, lists the shards. An inference engine such as vLLM first reads the *configuration*,
//! `config.json`, and then the shards that the index names.
//!
//! When ossc updates a model, it makes the files visible one by one: first the index, then the data, and last the
//! configuration. An engine that starts in between misses the configuration or a shard. It therefore fails, instead of
//! running with a part of the model.
//!
//! The shards and the index stand for the same weights as the single file `model.safetensors`, their *unsharded name*.
//! If a folder contains both forms, the library transformers reads the single file, while vLLM reads the shards.

use std::collections::HashSet;

/// The files that transformers, diffusers, Mistral's programs, `torch.distributed.checkpoint` and Triton read first.
const CONFIGURATIONS: [&str; 5] =
    ["config.json", "model_index.json", "params.json", ".metadata", "config.pbtxt"];

/// The role of a file. Files are made visible in the order of these variants, and are hidden in the reverse order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileRole {
    /// A file that lists the shards, such as `model.safetensors.index.json`.
    Index,
    /// Weights, and all other files.
    Data,
    /// A file without which an engine does not start.
    Configuration,
}

impl FileRole {
    /// The role of the file with this path.
    #[must_use]
    pub fn of(name: &str) -> Self {
        let (_, file_name) = split_folder(name);
        if file_name.contains(".index.") && file_name.ends_with(".json") {
            Self::Index
        } else if CONFIGURATIONS.contains(&file_name) {
            Self::Configuration
        } else {
            Self::Data
        }
    }
}

/// Extensions of files with weights.
const WEIGHTS: [&str; 16] = [
    "safetensors",
    "gguf",
    "onnx",
    "onnx_data",
    "bin",
    "pt",
    "pth",
    "ckpt",
    "distcp",
    "h5",
    "msgpack",
    "npz",
    "pb",
    "pdparams",
    "tflite",
    "engine",
];
/// Training programs save their own state beside the weights. The names of those files contain one of these words.
const TRAINING_STATE: [&str; 3] = ["optimizer", "rng_state", "training_args"];
/// A file of at least this size counts as weights, whatever its extension. The largest tokenizer files are only half as
/// large.
const MIN_UNKNOWN_WEIGHT_BYTES: u64 = 64 << 20;

/// Splits a path into its folder, including the last slash, and its file name.
pub fn split_folder(name: &str) -> (&str, &str) {
    name.split_at(name.rfind('/').map_or(0, |at| at + 1))
}

/// The part of a file's name after its last dot. A name without a dot is returned whole, without its folder.
#[must_use]
pub fn extension_of(name: &str) -> &str {
    name.rsplit(['.', '/']).next().unwrap_or(name)
}

/// Whether a file of this name and size may contain weights.
#[must_use]
pub fn is_weights(name: &str, size: u64) -> bool {
    (WEIGHTS.contains(&extension_of(name)) || size >= MIN_UNKNOWN_WEIGHT_BYTES) && !is_training_state(name)
}

/// Whether a file of this name holds the state of a training program, such as that of its optimizer.
#[must_use]
pub fn is_training_state(name: &str) -> bool {
    TRAINING_STATE.iter().any(|part| split_folder(name).1.contains(part))
}

/// Whether a file of this name and size is an essential part of the model: weights, an index or a configuration.
#[must_use]
pub fn is_essential(name: &str, size: u64) -> bool {
    is_weights(name, size) || FileRole::of(name) != FileRole::Data
}

/// Returns the name of the single file that a shard or an index stands for. Any other name is returned unchanged.
///
/// Both `model-00001-of-00002.safetensors` and `model.safetensors.index.json` give `model.safetensors`.
#[must_use]
pub fn unsharded_name(name: &str) -> String {
    if let Some(single_file) = name.strip_suffix(".index.json") {
        return single_file.to_owned();
    }
    let Some(((stem, count_and_extension), _)) = series_of(name) else { return name.to_owned() };

    let extension = count_and_extension.trim_start_matches(|letter: char| letter.is_ascii_digit());
    format!("{}{extension}", stem.trim_end_matches('-'))
}

/// The names that are not among `names`, and under which an engine would find other weights first.
///
/// These are the single file beside an index, and the index beside a single file.
#[must_use]
pub fn rival_names(names: &HashSet<&str>) -> Vec<String> {
    let rival_of = |name: &&str| match name.strip_suffix(".index.json") {
        Some(single_file) => Some(single_file.to_owned()),
        None => is_weights(name, /* size */ 0).then(|| format!("{name}.index.json")),
    };
    names.iter().filter_map(rival_of).filter(|rival| !names.contains(rival.as_str())).collect()
}

/// Parses the name of a shard. Returns the two parts that the names of all its sibling shards share, and the number
/// of shards.
///
/// For `model-00001-of-00003.safetensors`, the parts are `model-` and `00003.safetensors`, and the number is 3.
#[must_use]
pub fn series_of(name: &str) -> Option<((&str, &str), usize)> {
    let (first, rest) = name.rsplit_once("-of-")?;
    let stem = first.trim_end_matches(|letter: char| letter.is_ascii_digit());
    let has_shard_number = stem.len() < first.len();
    if !has_shard_number {
        return None;
    }

    let count = rest.split('.').next()?.parse().ok()?;
    Some(((stem, rest), count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_and_an_index_stand_for_the_single_file() {
        for name in ["d/m.bin", "d/m.bin.index.json", "d/m-00001-of-00002.bin"] {
            assert_eq!(unsharded_name(name), "d/m.bin");
        }
    }
}
