//! Derives the role of a model's file from its name.
//!
//! An engine first reads the configuration, and then the shards that the index names. When ossc updates a model, it
//! makes the files visible one by one: first the index, then the data, and last the configuration. An engine that
//! starts in between misses the configuration or a shard. It therefore fails, instead of running with a part of the
//! model.

use std::collections::HashSet;

use crate::content::{is_named_like_weights, is_weights};
use crate::path::split_folder;
use crate::shard::{INDEX_SUFFIX, index_name};

/// The file that lists the components of a *pipeline* of diffusers, which is a model that consists of several smaller
/// models. Each component has its own folder.
pub const PIPELINE_INDEX: &str = "model_index.json";
/// The files that transformers, diffusers, Mistral's programs, `torch.distributed.checkpoint` and Triton read first.
pub(crate) const CONFIGURATIONS: [&str; 5] =
    ["config.json", PIPELINE_INDEX, "params.json", ".metadata", "config.pbtxt"];

/// The role of a file. Files are made visible in the order of these variants, and are hidden in the reverse order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileRole {
    /// A file that lists the shards, such as `model.safetensors.index.json`.
    Index,
    /// Weights, and all other files.
    Data,
    /// A file without which an engine does not start, such as `config.json`.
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

/// Whether a file of this name and size is an essential part of the model: weights, an index or a configuration.
#[must_use]
pub fn is_essential(name: &str, size: u64) -> bool {
    is_weights(name, size) || FileRole::of(name) != FileRole::Data
}

/// The names that are not among `names`, and under which an engine would find other weights first.
///
/// These are the single file beside an index, and the index beside a single file. If a folder contains both forms, the
/// library transformers reads the single file, while vLLM reads the shards.
#[must_use]
pub fn rival_names(names: &HashSet<&str>) -> Vec<String> {
    let rival_of = |name: &&str| match name.strip_suffix(INDEX_SUFFIX) {
        Some(single_file) => Some(single_file.to_owned()),
        None => is_named_like_weights(name).then(|| index_name(name)),
    };
    names.iter().filter_map(rival_of).filter(|rival| !names.contains(rival.as_str())).collect()
}
