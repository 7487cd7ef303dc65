//! Reads the JSON files that list a model's shards or a pipeline's components.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::path::split_folder;
use crate::role::{FileRole, PIPELINE_INDEX};

/// Size limit for an index, in bytes. DeepSeek-V3's is 9 MB.
pub const MAX_INDEX_BYTES: u64 = 40 << 20;

/// An index of shards.
#[derive(Deserialize)]
struct ShardIndex<Shard> {
    /// The shard of each tensor.
    weight_map: HashMap<String, Shard>,
}

/// Whether a file of this name lists the shards of a checkpoint or the components of a pipeline.
#[must_use]
pub fn is_any_index(name: &str) -> bool {
    FileRole::of(name) == FileRole::Index || is_pipeline_index(name)
}

/// Whether a file of this name lists the components of a pipeline.
#[must_use]
pub fn is_pipeline_index(name: &str) -> bool {
    let (_, file_name) = split_folder(name);
    file_name == PIPELINE_INDEX
}

/// Returns the paths of the shards that an index names. `index` is the path of the index, and `bytes` are its contents.
///
/// Names that lead out of the index's folder are skipped. Returns `None` if the file is no index of shards.
#[must_use]
pub fn shards_of(index: &str, bytes: &[u8]) -> Option<BTreeSet<String>> {
    let ShardIndex::<String> { weight_map } = serde_json::from_slice(bytes).ok()?;
    let leaves: BTreeSet<&str> = weight_map.values().map(|name| name.trim_start_matches("./")).collect();
    let valid = leaves.into_iter().filter(|leaf| ossc_base::validate_object_name(leaf).is_ok());

    let (folder, _) = split_folder(index);
    Some(valid.map(|leaf| format!("{folder}{leaf}")).collect())
}

/// Returns the folders of the components that a pipeline's index names, each with a final slash.
///
/// `index` is the path of the index, and `bytes` are its contents. Returns `None` if the file is no index of a pipeline.
#[must_use]
pub fn components_of(index: &str, bytes: &[u8]) -> Option<Vec<String>> {
    if !is_pipeline_index(index) {
        return None;
    }
    let entries: BTreeMap<String, serde_json::Value> = serde_json::from_slice(bytes).ok()?;

    // The entry of a component has the value `[LIBRARY, CLASS]`. An unused component has `[null, null]`. Keys that
    // begin with an underscore are metadata.
    let components = entries.iter().filter(|(key, value)| !key.starts_with('_') && value[1].is_string());
    let (folder, _) = split_folder(index);
    Some(components.map(|(key, _)| format!("{folder}{key}/")).collect())
}

/// Whether an engine could parse this index, and would find at least one entry in it.
#[must_use]
pub fn is_readable_index(name: &str, bytes: &[u8]) -> bool {
    // Accept what Python's `json` module accepts: a leading byte order mark, and `NaN` and `Infinity` as numbers.
    let text = String::from_utf8_lossy(bytes);
    let text = text.trim_start_matches('\u{feff}').replace("NaN", "0").replace("Infinity", "0");

    // A pipeline's index has its entries at the top level.
    let entries = if is_pipeline_index(name) {
        serde_json::from_str(&text)
    } else {
        serde_json::from_str::<ShardIndex<IgnoredAny>>(&text).map(|index| index.weight_map)
    };
    entries.is_ok_and(|entries| !entries.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_names_only_files_of_its_folder() {
        let index = br#"{"weight_map": {"a": "m-1.bin", "b": "./m-2.bin", "c": "m-2.bin", "d": "../x.bin"}}"#;
        assert_eq!(
            Vec::from_iter(shards_of("d/m.bin.index.json", index).unwrap()),
            ["d/m-1.bin", "d/m-2.bin"]
        );
        assert_eq!(shards_of("search.index.json", b"[1]"), None);
    }

    #[test]
    fn a_pipeline_has_the_components_that_have_a_class() {
        let index = br#"{"_name": ["a", "B"], "vae": ["d", "V"], "checker": [null, null], "x": true}"#;
        assert_eq!(components_of("d/model_index.json", index).unwrap(), ["d/vae/"]);
        assert_eq!(components_of("config.json", index), None);
    }

    #[test]
    fn an_index_is_readable_if_python_finds_entries_in_it() {
        for (text, is_readable) in [
            (r#"{"weight_map": {"a": "a.bin"}}"#, true),
            (r#"{"metadata": {"loss": NaN, "limit": -Infinity}, "weight_map": {"a": ["a.bin"]}}"#, true),
            ("\u{feff}{\"weight_map\": {\"a\": \"a.bin\"}}", true),
            (r#"{"weight_map": {"a": "a.bin""#, false),
            (r#"{"weight_map": {}}"#, false),
            ("{}", false),
            ("<html>", false),
            ("\0\0\0\0", false),
            ("", false),
        ] {
            assert_eq!(is_readable_index("m.bin.index.json", text.as_bytes()), is_readable, "{text}");
        }
    }
}
