//! Tells the part that a file has in a checkpoint from its name.
//!
//! Engines begin with the configuration, and take the names of the shards from the index. An update changes the names in an order in
//! which they miss one of these, and do not take the files that are left for the model.
//!
//! `model.safetensors`, `model.safetensors.index.json` and `model-00001-of-00002.safetensors` all stand for `model.safetensors`. Of two
//! such forms in one folder, transformers reads the single file and vLLM the shards of the index.

use std::collections::{BTreeSet, HashMap};

/// Names with which transformers, diffusers, Mistral's programs and `torch.distributed.checkpoint` begin.
const CONFIGURATIONS: [&str; 4] = ["config.json", "model_index.json", "params.json", ".metadata"];

/// The roles, in the order in which files get their names. They lose them in the reverse order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileRole {
    /// Names the shards, as `model.safetensors.index.json` does.
    Index,
    /// Weights, and all other files.
    Data,
    /// An engine does not start without it.
    Configuration,
}

impl FileRole {
    /// The role of the file with this path.
    #[must_use]
    pub fn of(name: &str) -> Self {
        match split_folder(name).1 {
            leaf if leaf.contains(".index.") && leaf.ends_with(".json") => Self::Index,
            leaf if CONFIGURATIONS.contains(&leaf) => Self::Configuration,
            _ => Self::Data,
        }
    }
}

/// Extensions of files with weights.
const WEIGHTS: [&str; 12] = [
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
];
/// Parts of the names under which trainers save their own state beside the weights.
const TRAINING_STATE: [&str; 3] = ["optimizer", "rng_state", "training_args"];
/// From this size, a file of any other format counts as weights. The largest tokenizers have half of it.
const MIN_UNKNOWN_WEIGHT_BYTES: u64 = 64 << 20;

/// The folder of a path with its last slash, and the name of the file.
pub fn split_folder(name: &str) -> (&str, &str) {
    name.split_at(name.rfind('/').map_or(0, |at| at + 1))
}

/// The end of a file's name behind its last dot.
#[must_use]
pub fn extension_of(name: &str) -> &str {
    name.rsplit(['.', '/']).next().unwrap_or(name)
}

/// Whether a file of this name and size may have weights.
#[must_use]
pub fn is_weights(name: &str, size: u64) -> bool {
    let leaf = split_folder(name).1;
    (WEIGHTS.contains(&extension_of(name)) || size >= MIN_UNKNOWN_WEIGHT_BYTES)
        && !TRAINING_STATE.iter().any(|part| leaf.contains(part))
}

/// The name of the unsharded file that a shard or an index stands for. Any other name stands for itself.
#[must_use]
pub fn unsharded_name(name: &str) -> String {
    form_of(name).0
}

/// What the names of all shards have in common, and their number, for a name such as `model-00001-of-00003.safetensors`.
#[must_use]
pub fn series_of(name: &str) -> Option<((&str, &str), usize)> {
    let (first, rest) = name.rsplit_once("-of-")?;
    let stem = first.trim_end_matches(|letter: char| letter.is_ascii_digit());
    let count = rest.split('.').next()?.parse().ok().filter(|_| stem.len() < first.len())?;
    Some(((stem, rest), count))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Form {
    Single,
    Index,
    /// One of this number.
    Shard(usize),
}

/// The name of the unsharded file that a name stands for.
fn form_of(name: &str) -> (String, Form) {
    match (name.strip_suffix(".index.json"), series_of(name)) {
        (Some(single), _) => (single.to_owned(), Form::Index),
        (None, Some(((stem, rest), count))) => {
            let extension = rest.trim_start_matches(|letter: char| letter.is_ascii_digit());
            (format!("{}{extension}", stem.trim_end_matches('-')), Form::Shard(count))
        }
        (None, None) => (name.to_owned(), Form::Single),
    }
}

/// The forms in which a listing has its files.
#[derive(Debug, Default)]
pub(super) struct Shardings(HashMap<String, BTreeSet<Form>>);

impl Shardings {
    /// Those of these names.
    pub(super) fn of<'a>(names: impl Iterator<Item = &'a str>) -> Self {
        let mut forms = HashMap::<_, BTreeSet<_>>::new();
        for (single, form) in names.map(form_of) {
            forms.entry(single).or_default().insert(form);
        }
        Self(forms)
    }

    /// Whether the listing has this file in any form.
    pub(super) fn contain(&self, name: &str) -> bool {
        self.0.contains_key(&unsharded_name(name))
    }

    /// Whether the listing has the weights of this file in another form: as a single file, or as an index with shards.
    pub(super) fn supersede(&self, name: &str) -> bool {
        let (single, form) = form_of(name);
        self.0.get(&single).is_some_and(|forms| {
            let has_shards = forms.iter().any(|form| matches!(form, Form::Shard(_)));
            let is_whole =
                if has_shards { forms.contains(&Form::Index) } else { forms.contains(&Form::Single) };
            is_whole && !forms.contains(&form)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_weights_of_the_same_name_supersede_a_file() {
        let (single, index, first) = ("m.bin", "m.bin.index.json", "m-00001-of-00002.bin");
        for (listed, name, is_superseded) in [
            (&[index, first][..], single, true),
            (&[index, first], "m-00001-of-00003.bin", true),
            (&[index, first], "m-00002-of-00002.bin", false),
            (&[index, first], "m.safetensors", false),
            (&[index, first], "d/m.bin", false),
            (&[single], index, true),
            (&[single], first, true),
            (&[index], first, false),
            (&[first], index, false),
            (&[first], single, false),
        ] {
            assert_eq!(
                Shardings::of(listed.iter().copied()).supersede(name),
                is_superseded,
                "{listed:?} {name}"
            );
        }
    }
}
