//! Detects that the source lacks some shards of a model.
//!
//! A *shard* is one of the files into which a model's weights are split, and an *index* is the JSON file that names
//! them. Numbered file names, such as `model-00001-of-00003.gguf`, also show which shards must exist.
//!
//! A first load has no earlier model to lose, so it starts without checking the indexes: [`ShardCheck`] reads them once
//! they are loaded. For an update, the module `update` reads the indexes from the source beforehand. Neither check
//! applies if the program's own client asks Hugging Face for the newest commit.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::PathBuf;

use serde::Deserialize;

use crate::destination::Destination;
use crate::error::{Error, Result};
use crate::listing::Listing;
use ossc_base::Object;
use ossc_base::text::escape_control;
use ossc_modeldir::{FileRole, ModelFiles, is_weights, series_of, split_folder};
use ossc_origin::summarize_names;
use ossc_spec::{Hub, LoadSpec};

/// Size limit for an index. DeepSeek-V3's is 9 MB.
pub(super) const MAX_INDEX_BYTES: u64 = 40 << 20;

/// Paths of files.
pub(super) type Names = BTreeSet<String>;

#[derive(Deserialize)]
struct Index {
    /// Maps the name of each tensor to the shard that contains it.
    weight_map: HashMap<String, String>,
}

/// The shards that an index names, but that do not exist.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Gap {
    /// The description of the missing shards, for messages.
    pub(super) description: String,
    /// Whether all shards are missing while the folder has other weights. The index is then a leftover of another
    /// format.
    pub(super) has_other_weights: bool,
}

/// The indexes of a load, and the files that they may name.
#[derive(Debug, Default)]
pub struct ShardCheck {
    url: String,
    model_dir: PathBuf,
    indexes: Vec<String>,
    /// The files of the load.
    listed: Names,
    /// All files of the source, including the files that patterns exclude from the load.
    names: Names,
    /// Whether a missing shard causes only a warning. This is set for a hub, because the hub's own client also
    /// downloads a commit with missing shards without an error.
    only_warns: bool,
}

impl ShardCheck {
    pub(super) fn of(spec: &LoadSpec, destination: &Destination, listing: &Listing) -> Self {
        if !applies(spec, listing) || names_objects(spec, listing) {
            return Self::default();
        }

        let name = |object: &Object| object.name.clone();
        Self {
            url: spec.urls(),
            model_dir: destination.visible_dir(listing.hub.as_ref()),
            only_warns: listing.hub.is_some(),
            indexes: listing.all_objects().filter(|object| is_index(object)).map(name).collect(),
            listed: listing.all_objects().filter(is_uploaded).map(name).collect(),
            names: listing.all_objects().chain(&listing.excluded).filter(is_uploaded).map(name).collect(),
        }
    }

    /// Fails if an index of the complete load names a shard that is neither in the source nor in the directory.
    ///
    /// If numbered shards are missing that no index names, the function only warns.
    ///
    /// If a `model` is given, the indexes are read through the descriptors of that model. Unlike a read by path, such a
    /// read is never blocked by the agent.
    pub fn run(&self, model: Option<&ModelFiles>) -> Result<()> {
        let mut indexed = Names::new();
        let mut names = self.names.clone();

        for index in &self.indexes {
            let Some(bytes) = self.read_index(model, index) else { continue };
            let is_on_disk = |shard: &&String| {
                self.model_dir.join(shard).metadata().is_ok_and(|metadata| metadata.len() > 0)
            };
            let shards = shards_of(index, &bytes);
            names.extend(shards.iter().filter(is_on_disk).cloned());
            indexed.extend(shards);

            self.warn_of_foreign_unsplit_file(index);
            match find_gap(index, &bytes, &names) {
                Some(Gap { description, has_other_weights: true }) => tracing::warn!(
                    event = "index_without_shards",
                    "{description}; the folder has other weights, so the model counts as whole"
                ),
                Some(gap) => {
                    let error = Error::MissingShards { url: self.url.clone(), missing: gap.description };
                    if !self.only_warns {
                        return Err(error);
                    }
                    tracing::warn!(event = "shards_missing", "{error}");
                }
                None => {}
            }
        }

        if let Some(missing) = find_numbering_gap(self.listed.iter(), &self.names, &indexed) {
            tracing::warn!(
                event = "shards_missing",
                "{}",
                Error::MissingShards { url: self.url.clone(), missing }
            );
        }
        Ok(())
    }

    fn read_index(&self, model: Option<&ModelFiles>, name: &str) -> Option<Vec<u8>> {
        let Some(file) = model.and_then(|model| model.find(name)) else {
            return fs::read(self.model_dir.join(name)).ok();
        };

        let mut bytes = vec![0; usize::try_from(file.size()).ok()?];
        file.read_at(0, &mut bytes).ok()?;
        Some(bytes)
    }

    /// Warns if the directory has a file that takes precedence over this index, and that is not from the source. For
    /// `model.safetensors.index.json`, that is the unsplit file `model.safetensors`.
    fn warn_of_foreign_unsplit_file(&self, index: &str) {
        if let Some(single) = index.strip_suffix(".index.json")
            && !self.names.contains(single)
            && self.model_dir.join(single).exists()
        {
            tracing::warn!(
                event = "other_file_kept",
                file = single,
                "file is not from this source, and transformers reads it instead of the shards; \
                 hint: remove it if it is outdated"
            );
        }
    }
}

/// Whether the checks for a whole model apply. They apply only if this load chooses the version that programs find. It
/// does not if the program's hub client, the CSI driver or an earlier load has made that choice.
pub(super) fn applies(spec: &LoadSpec, listing: &Listing) -> bool {
    let has_commits = listing.hub.as_ref().is_some_and(|hub| hub.cache.hub == Hub::HuggingFace);
    let is_decided_by_client = has_commits && spec.hub_client().is_online();
    !is_decided_by_client && spec.volume.is_none() && !listing.is_recorded
}

/// Whether each source URL names a single object instead of a folder. The listing then lacks the neighbouring objects.
pub(super) fn names_objects(spec: &LoadSpec, listing: &Listing) -> bool {
    let is_named = |object: &Object| spec.sources.iter().any(|source| source.prefix == object.key);
    listing.hub.is_none() && listing.objects.iter().all(is_named)
}

/// Whether an object has been uploaded. An empty weights file counts as not uploaded, because some uploaders create an
/// empty object before they send its bytes.
pub(super) fn is_uploaded(object: &&Object) -> bool {
    object.size > 0 || !is_weights(&object.name, 0)
}

fn is_index(object: &Object) -> bool {
    FileRole::of(&object.name) == FileRole::Index && object.size <= MAX_INDEX_BYTES
}

/// Returns the paths of the shards that an index names. `index` is the path of the index, and `bytes` are its contents.
///
/// Names that lead out of the index's folder are skipped. The result is empty for a JSON file that is not an index.
pub(super) fn shards_of(index: &str, bytes: &[u8]) -> Names {
    let Ok(Index { weight_map }) = serde_json::from_slice(bytes) else { return Names::new() };
    let leaves: BTreeSet<&str> = weight_map.values().map(|name| name.trim_start_matches("./")).collect();
    let valid = leaves.into_iter().filter(|leaf| ossc_base::validate_object_name(leaf).is_ok());
    let (folder, _) = split_folder(index);
    valid.map(|leaf| format!("{folder}{leaf}")).collect()
}

/// Whether the folder contains the model as one unsplit file, such as `model.safetensors`. Engines prefer that file to
/// the index.
pub(super) fn has_unsplit_file(index: &str, names: &Names) -> bool {
    index.rsplit_once(".index.").is_some_and(|(unsplit, _)| names.contains(unsplit))
}

/// Finds the shards of an index that are not in `names`.
///
/// Returns `None` if no shard is missing, or if the folder also has the model as one unsplit file.
pub(super) fn find_gap(index: &str, bytes: &[u8], names: &Names) -> Option<Gap> {
    let shards = shards_of(index, bytes);
    let missing: Vec<_> = shards.difference(names).cloned().collect();
    if missing.is_empty() || has_unsplit_file(index, names) {
        return None;
    }

    let description = format!("{index} lists missing shards: {}", summarize_names(&missing, missing.len()));
    let is_beside_index = |name: &str| split_folder(name).0 == split_folder(index).0;
    let has_weights = names.iter().any(|name| is_beside_index(name) && is_weights(name, 0));
    Some(Gap {
        description: escape_control(&description),
        has_other_weights: missing.len() == shards.len() && has_weights,
    })
}

/// Finds a gap in numbered shards, and describes it.
///
/// A name such as `model-00001-of-00003.gguf` states the number of shards. There is a gap if a `listed` file states
/// more shards than `names` contains. The `indexed` files are skipped, because [`find_gap`] checks them against their
/// index.
pub(super) fn find_numbering_gap<'a>(
    listed: impl Iterator<Item = &'a String>,
    names: &Names,
    indexed: &Names,
) -> Option<String> {
    let mut shards_per_series = HashMap::<_, usize>::new();
    for series in names.iter().filter_map(|name| series_of(name)) {
        *shards_per_series.entry(series).or_default() += 1;
    }

    listed.filter(|name| is_weights(name, 0) && !indexed.contains(*name)).find_map(|name| {
        let series = series_of(name)?;
        let (_, count) = series;
        let found = shards_per_series.get(&series).filter(|found| **found < count)?;
        Some(escape_control(&format!("{name} is one of {count} shards, and only {found} of them exist")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> Names {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn an_index_counts_unless_other_weights_stand_in_for_it() {
        let index = br#"{"weight_map": {"a": "m-1.bin", "b": "./m-2.bin", "c": "m-2.bin", "d": "../x.bin"}}"#;
        for (found, has_other_weights) in [
            ("d/m-1.bin d/m-2.bin", None),
            ("d/m.bin d/m-1.bin", None),
            ("d/m-1.bin m-2.bin", Some(false)),
            ("d/m-1.bin d/other.safetensors", Some(false)),
            ("d/training_args.bin other.safetensors", Some(false)),
            ("d/other.safetensors", Some(true)),
        ] {
            let gap = find_gap("d/m.bin.index.json", index, &names(found));
            assert_eq!(gap.map(|gap| gap.has_other_weights), has_other_weights, "{found}");
        }
        assert_eq!(find_gap("search.index.json", b"[1]", &Names::new()), None);
    }
}
