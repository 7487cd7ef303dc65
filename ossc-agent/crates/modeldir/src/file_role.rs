//! The part that a file has in a checkpoint, as its name tells.
//!
//! Engines begin with the configuration, and take the names of the shards from the index. An update changes the names in an order in
//! which they miss one of these, and do not take the files that are left for the model.

/// Names with which transformers, diffusers and Mistral's programs begin.
const CONFIGURATIONS: [&str; 3] = ["config.json", "model_index.json", "params.json"];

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
        match name.rsplit('/').next().unwrap_or(name) {
            leaf if leaf.contains(".index.") && leaf.ends_with(".json") => Self::Index,
            leaf if CONFIGURATIONS.contains(&leaf) => Self::Configuration,
            _ => Self::Data,
        }
    }
}
