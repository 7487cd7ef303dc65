//! Divides the files of a library of models into its models.
//!
//! A model is a folder with a configuration, else a numbered series, else one file. The outermost such folder counts,
//! because the components of a pipeline have configurations of their own. The library's own folder never counts.

use serde::{Deserialize, Serialize};

use crate::path::split_folder;
use crate::role::CONFIGURATIONS;
use crate::shard::{SEPARATOR, series_of};

/// The file that PEFT reads first from the folder of an adapter.
const ADAPTER_CONFIGURATION: &str = "adapter_config.json";
/// The most digits that the number of a shard may have.
const MAX_DIGITS: usize = 6;

/// Where one model is in a library. The paths are relative to the library.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ModelPath {
    /// All files below this folder, which ends with a slash.
    Folder(String),
    /// All shards of the series that begins with this one.
    Series(String),
    /// Only this file.
    File(String),
}

impl ModelPath {
    /// The model to which the file `name` belongs. `exists` tells whether the library has a file.
    pub fn of(name: &str, exists: impl Fn(&str) -> bool) -> Self {
        let has_configuration = |folder: &&str| {
            let mut names = CONFIGURATIONS.into_iter().chain([ADAPTER_CONFIGURATION]);
            names.any(|file_name| exists(&format!("{folder}{file_name}")))
        };
        let mut folders = name.match_indices('/').map(|(at, _)| &name[..=at]);
        if let Some(folder) = folders.find(has_configuration) {
            return Self::Folder(folder.to_owned());
        }

        let Some(series) = series_of(name) else { return Self::File(name.to_owned()) };
        let width = if series.count_digits.starts_with('0') { series.count_digits.len() } else { 1 };
        let first = format!("{:0>width$}", 1);
        Self::Series(format!("{}{first}{SEPARATOR}{}{}", series.start, series.count_digits, series.ending))
    }

    /// The path of the folder, the first shard or the file.
    #[must_use]
    pub fn path(&self) -> &str {
        let (Self::Folder(path) | Self::Series(path) | Self::File(path)) = self;
        path
    }

    /// Makes the name of one of its files relative to the model.
    #[must_use]
    pub fn name_within<'a>(&self, name: &'a str) -> &'a str {
        let (folder, _) = split_folder(self.path());
        name.strip_prefix(folder).unwrap_or(name)
    }

    /// The text with which the names of all its files begin.
    #[must_use]
    pub fn start(&self) -> &str {
        match self {
            Self::Folder(path) | Self::File(path) => path,
            Self::Series(first) => series_of(first).map_or(first, |series| series.start),
        }
    }

    /// Whether the file `name` belongs to it.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        match self {
            Self::Folder(folder) => name.starts_with(folder),
            Self::Series(first) => series_of(name) == series_of(first),
            Self::File(file) => name == file,
        }
    }

    /// A pattern that matches the file names of all shards of a series, given the file name of one. `escape` turns a
    /// text into a pattern that matches only that text.
    pub fn shard_pattern(file_name: &str, escape: fn(&str) -> String) -> Option<String> {
        let series = series_of(file_name)?;
        let numbers: Vec<_> = (1..=MAX_DIGITS).map(|digits| "[0-9]".repeat(digits)).collect();
        let rest = format!("{SEPARATOR}{}{}", series.count_digits, series.ending);
        Some(format!("{}{{{}}}{}", escape(series.start), numbers.join(","), escape(&rest)))
    }
}

#[cfg(test)]
mod tests {
    use super::ModelPath::{File, Folder, Series};
    use super::*;

    #[test]
    fn a_model_is_a_folder_with_a_configuration_else_a_series_else_a_file() {
        let configurations =
            ["config.json", "a/b/adapter_config.json", "sd/model_index.json", "sd/vae/config.json"];

        for (name, expected) in [
            ("a/b/adapter_model.safetensors", Folder("a/b/".into())),
            ("a/b/m-00002-of-00002.gguf", Folder("a/b/".into())),
            ("sd/vae/diffusion_pytorch_model.safetensors", Folder("sd/".into())),
            ("a/m-00002-of-00003.gguf", Series("a/m-00001-of-00003.gguf".into())),
            ("m-12-of-12.bin", Series("m-1-of-12.bin".into())),
            ("a/bc/m.gguf", File("a/bc/m.gguf".into())),
            ("m.gguf", File("m.gguf".into())),
        ] {
            let model = ModelPath::of(name, |name| configurations.contains(&name));
            assert_eq!(model, expected);
            assert!(model.contains(name) && name.starts_with(model.start()), "{name}");
            assert!(!model.contains("a/m-00002-of-00004.gguf") && !model.contains("m.gguf.sha256"), "{name}");
        }
    }
}
