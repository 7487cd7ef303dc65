//! Detects a checkpoint of which the source has only some shards.
//!
//! A bucket has no commits, so a listing may fall into an upload. Before an update, [`check_update`] reads the indexes from the source.
//! A first load has nothing to lose and does not wait for that: [`ShardCheck`] reads them when they are loaded. A hub's cache needs neither,
//! because it shows the commit that the client would fetch.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::path::PathBuf;

use serde::Deserialize;

use super::{Destination, Listing, listing};
use crate::error::Error;
use ossc_base::Object;
use ossc_base::text::escape_control;
use ossc_config::Config;
use ossc_modeldir::{FileRole, LoadedFile, ModelFiles};
use ossc_origin::Client;

/// Largest index that is read. That of DeepSeek-V3 has 9 MB.
const MAX_INDEX_BYTES: u64 = 40 << 20;
/// Most shards that a message names.
const MAX_NAMED: usize = 10;
/// Ends of the files with weights that are split into shards.
const WEIGHTS: [&str; 4] = [".safetensors", ".bin", ".gguf", ".pth"];

/// Paths of the files that a program finds after the load, or would find without its patterns.
type Names = BTreeSet<String>;

#[derive(Deserialize)]
struct Index {
    /// The file of each tensor.
    weight_map: HashMap<String, String>,
}

/// The shards that an index names in vain.
#[derive(Debug, PartialEq, Eq)]
struct Gap {
    /// For messages.
    description: String,
    /// No shard is there, but other weights are: the index is a leftover of another format.
    has_other_weights: bool,
}

/// Fails if the listing lacks shards, and its load would change a directory that has weights. `keeps_others`: the files of other URLs
/// stay.
pub async fn check_update(
    config: &Config,
    destination: &Destination,
    client: &Client,
    listing: &Listing,
    keeps_others: bool,
) -> Result<(), Error> {
    let is_part = |object: &Object| is_index(object) || series_of(&object.name).is_some();
    if !applies(config, destination, listing) || !listing.objects.iter().any(is_part) {
        return Ok(());
    }
    let directories = [Some(destination.model_dir()), listing::copy_dir(config, destination)];
    let mut found = directories
        .into_iter()
        .flatten()
        .map(|dir| (dir, ossc_modeldir::loaded_files(dir).unwrap_or_default()));
    let Some((directory, loaded)) =
        found.find(|(_, files)| files.iter().any(|file| is_weights(&file.object().name)))
    else {
        return Ok(());
    };
    let loaded: HashMap<&str, &LoadedFile> =
        loaded.iter().map(|file| (file.object().name.as_str(), file)).collect();
    let current =
        |object: &Object| loaded.get(object.name.as_str()).filter(|file| file.object().etag == object.etag);
    let is_replaced =
        |object: &Object| loaded.contains_key(object.name.as_str()) && current(object).is_none();
    let (mut names, locations) = (names_of(listing), super::locations(config));
    let others = loaded.values().filter(|file| keeps_others && !file.is_from(&locations));
    names.extend(others.map(|file| file.object().name.clone()));
    let gives_up_files =
        listing.objects.iter().any(is_replaced) || loaded.keys().any(|name| !names.contains(*name));
    let refuse = |missing| {
        Err(Error::IncompleteUpdate { url: config.urls(), missing, model_dir: directory.to_owned() })
    };
    for index in listing.objects.iter().filter(|object| is_index(object)) {
        let local = match current(index) {
            Some(_) if !gives_up_files => continue,
            file => {
                file.filter(|file| file.is_intact()).and_then(|_| fs::read(directory.join(&index.name)).ok())
            }
        };
        let bytes = match local {
            Some(bytes) => bytes,
            None => client.read(index).await?,
        };
        // The index of an upload may come before its first shard, while the bucket still has the old ones.
        if let Some(gap) =
            find_gap(&index.name, &bytes, &names).filter(|gap| !gap.has_other_weights || is_replaced(index))
        {
            return refuse(gap.description);
        }
    }
    // The index may also come last.
    let new = listing.objects.iter().filter(|object| gives_up_files && current(object).is_none());
    find_short_series(new.map(|object| object.name.as_str()), &names).map_or(Ok(()), refuse)
}

/// The complete model of an earlier load, for a program that starts although [`check_update`] has failed with `refusal`.
pub fn keep_loaded_version(
    config: &Config,
    destination: &Destination,
    refusal: Error,
) -> Result<Listing, Error> {
    let Some(complete) = listing::complete_listing(config, destination)? else { return Err(refusal) };
    tracing::warn!(
        event = "incomplete_update_skipped",
        "using the complete model of an earlier load: {refusal}"
    );
    Ok(complete)
}

/// The indexes of a load, and the files that they may name.
#[derive(Debug, Default)]
pub struct ShardCheck {
    url: String,
    model_dir: PathBuf,
    indexes: Vec<String>,
    names: Names,
}

impl ShardCheck {
    pub(super) fn of(config: &Config, destination: &Destination, listing: &Listing) -> Self {
        let indexes: Vec<_> = listing
            .objects
            .iter()
            .filter(|object| is_index(object))
            .map(|index| index.name.clone())
            .collect();
        if indexes.is_empty() || !applies(config, destination, listing) {
            return Self::default();
        }
        Self {
            url: config.urls(),
            model_dir: destination.model_dir().to_owned(),
            indexes,
            names: names_of(listing),
        }
    }

    /// Fails if an index of the complete load names a shard that neither the source nor the directory has. With a `model`, reads through
    /// its descriptors, which no gate holds.
    pub fn run(&self, model: Option<&ModelFiles>) -> Result<(), Error> {
        let read = |name: &str| {
            let Some(model) = model else { return fs::read(self.model_dir.join(name)).ok() };
            let file = model.find(name)?;
            let mut bytes = vec![0; usize::try_from(file.object().size).ok()?];
            file.read_at(0, &mut bytes).ok().map(|_| bytes)
        };
        for (index, bytes) in self.indexes.iter().filter_map(|index| Some((index, read(index)?))) {
            let mut names = self.names.clone();
            let shards = shards_of(index, &bytes).into_iter().filter(|shard| !self.names.contains(shard));
            names.extend(shards.filter(|shard| self.model_dir.join(shard).exists()));
            match find_gap(index, &bytes, &names) {
                Some(Gap { description, has_other_weights: true }) => tracing::warn!(
                    event = "index_without_shards",
                    "{description}; the folder has other weights, so the model counts as whole"
                ),
                Some(gap) => {
                    return Err(Error::MissingShards { url: self.url.clone(), missing: gap.description });
                }
                None => {}
            }
        }
        Ok(())
    }
}

/// Whether the listing has all that the source has of the model, under the names of the files.
fn applies(config: &Config, destination: &Destination, listing: &Listing) -> bool {
    let is_named = |object: &Object| config.sources.iter().any(|source| source.prefix == object.key);
    matches!(destination, Destination::Directory(_))
        && config.volume.is_none()
        && !listing.is_recorded
        && !listing.objects.iter().all(is_named)
}

fn names_of(listing: &Listing) -> Names {
    listing.objects.iter().chain(&listing.excluded).map(|object| object.name.clone()).collect()
}

fn is_index(object: &Object) -> bool {
    FileRole::of(&object.name) == FileRole::Index && object.size <= MAX_INDEX_BYTES
}

/// Transformers saves the arguments of a training beside the weights.
pub(super) fn is_weights(name: &str) -> bool {
    WEIGHTS.iter().any(|end| name.ends_with(end)) && !name.ends_with("training_args.bin")
}

/// The folder of a path, with its `/`.
fn folder_of(name: &str) -> &str {
    name.split_at(name.rfind('/').map_or(0, |at| at + 1)).0
}

/// The paths that an index names in its folder or below it. Empty for a JSON file of another kind.
fn shards_of(index: &str, bytes: &[u8]) -> Names {
    let Ok(Index { weight_map }) = serde_json::from_slice(bytes) else { return Names::new() };
    let leaves: BTreeSet<&str> = weight_map.values().map(|name| name.trim_start_matches("./")).collect();
    let valid = leaves.into_iter().filter(|leaf| ossc_base::validate_object_name(leaf).is_ok());
    valid.map(|leaf| format!("{}{leaf}", folder_of(index))).collect()
}

/// `None` also if the folder has the unsplit file that the index stands for, which engines prefer.
fn find_gap(index: &str, bytes: &[u8], names: &Names) -> Option<Gap> {
    let shards = shards_of(index, bytes);
    let missing: Vec<_> = shards.difference(names).map(String::as_str).collect();
    if missing.is_empty() || index.rsplit_once(".index.").is_some_and(|(unsplit, _)| names.contains(unsplit))
    {
        return None;
    }
    let more =
        missing.len().checked_sub(MAX_NAMED).filter(|more| *more > 0).map(|more| format!(" and {more} more"));
    let named = missing.iter().take(MAX_NAMED).copied().collect::<Vec<_>>().join(", ");
    let description = format!("{index} names shards that are absent: {named}{}", more.unwrap_or_default());
    let has_weights = names.iter().any(|name| folder_of(name) == folder_of(index) && is_weights(name));
    Some(Gap {
        description: escape_control(&description),
        has_other_weights: missing.len() == shards.len() && has_weights,
    })
}

/// What the names of all parts have in common, and their number, for a name such as `model-00001-of-00003.safetensors`.
fn series_of(name: &str) -> Option<((&str, &str), usize)> {
    let (first, rest) = name.rsplit_once("-of-").filter(|_| is_weights(name))?;
    let stem = first.trim_end_matches(|letter: char| letter.is_ascii_digit());
    let count = rest.split('.').next()?.parse().ok().filter(|_| stem.len() < first.len())?;
    Some(((stem, rest), count))
}

/// Describes a series of one of the `new` files that lacks parts, in a folder that has neither an index nor other whole weights.
fn find_short_series<'a>(new: impl Iterator<Item = &'a str>, names: &Names) -> Option<String> {
    let mut found = BTreeMap::<_, usize>::new();
    for (series, _) in names.iter().filter_map(|name| series_of(name)) {
        *found.entry(series).or_default() += 1;
    }
    let parts =
        |name: &str| series_of(name).map(|(series, count)| (found.get(&series).copied().unwrap_or(0), count));
    let is_whole = |name: &&String| {
        FileRole::of(name) == FileRole::Index
            || is_weights(name) && parts(name).is_none_or(|(found, count)| found >= count)
    };
    let whole: BTreeSet<&str> = names.iter().filter(is_whole).map(|name| folder_of(name)).collect();
    new.filter(|name| !whole.contains(folder_of(name))).find_map(|name| {
        let (found, count) = parts(name)?;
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

    #[test]
    fn a_series_is_short_only_without_other_weights() {
        for (found, is_short) in [
            ("m-00001-of-00002.gguf", true),
            ("m-00001-of-00002.gguf n-00002-of-00002.gguf d/m.gguf", true),
            ("m-00001-of-00002.gguf m-00002-of-00002.gguf", false),
            ("m-00001-of-00002.gguf m-00000-of-00002.gguf m-00002-of-00002.gguf", false),
            ("m-00001-of-00002.gguf m.gguf", false),
            ("m-00001-of-00002.gguf m.bin.index.json", false),
        ] {
            let short = find_short_series(["m-00001-of-00002.gguf"].into_iter(), &names(found));
            assert_eq!(short.is_some(), is_short, "{found}");
        }
    }
}
