//! Detects a checkpoint of which the source has only some shards.
//!
//! A bucket has no commits, so a listing may fall into an upload. Before an update, [`check_update`] reads the indexes from the source.
//! A first load has nothing to lose and does not wait for that: [`ShardCheck`] reads them when they are loaded. Neither applies to a
//! program whose own client asks Hugging Face for the newest commit.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::{Destination, Listing, listing};
use crate::error::Error;
use ossc_base::Object;
use ossc_base::text::escape_control;
use ossc_config::{Config, Hub};
use ossc_hub_cache::HubFiles;
use ossc_modeldir::{FileRole, LoadedFile, ModelFiles, Shardings};
use ossc_origin::Client;
use ossc_sys::file::FreeSpace;

/// Largest index that is read. That of DeepSeek-V3 has 9 MB.
const MAX_INDEX_BYTES: u64 = 40 << 20;
/// Most shards that a message names.
const MAX_NAMED: usize = 10;
/// Ends of the files with weights that are split into shards.
const WEIGHTS: [&str; 4] = [".safetensors", ".bin", ".gguf", ".pth"];
/// Ends of the files that accompany weights.
const SETTINGS: [&str; 9] =
    [".json", ".txt", ".md", ".model", ".jinja", ".py", ".tiktoken", ".yaml", "LICENSE"];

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
    if !applies(config, listing) {
        return Ok(());
    }
    if let Some(hub) = &listing.hub {
        return check_commit(config, client, listing, hub).await;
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
    let shardings = Shardings::of(listing.objects.iter().map(|object| object.name.as_str()));
    let stays = |file: &&&LoadedFile| !file.is_from(&locations) && !shardings.supersede(&file.object().name);
    let others = loaded.values().filter(|file| keeps_others && stays(file));
    names.extend(others.map(|file| file.object().name.clone()));
    let gone =
        || loaded.values().map(|file| file.object()).filter(|it| it.size > 0 && !names.contains(&it.name));
    let gives_up_files = listing.objects.iter().any(is_replaced) || gone().next().is_some();
    let refuse = |missing| {
        Err(Error::IncompleteUpdate { url: config.urls(), missing, model_dir: directory.to_owned() })
    };
    let new = listing.objects.iter().filter(|object| gives_up_files && current(object).is_none());
    let mut new: Names = new.map(|object| object.name.clone()).collect();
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
        if shards_of(&index.name, &bytes).is_empty() {
            new.remove(&index.name);
        }
        // The index of an upload may come before its first shard, while the bucket still has the old ones.
        if let Some(gap) =
            find_gap(&index.name, &bytes, &names).filter(|gap| !gap.has_other_weights || is_replaced(index))
        {
            return refuse(gap.description);
        }
    }
    // The index may also come last.
    let missing = find_short_series(&new, &names)
        .or_else(|| find_without_successor(gone().map(|object| object.name.as_str()), &names));
    if let Some(missing) = missing {
        return refuse(missing);
    }
    // A listing does not prove the permission to read, and the old version may have to make room.
    let fetched = listing.objects.iter().filter(|object| new.contains(&object.name));
    if let Some(largest) = fetched.clone().max_by_key(|object| object.size)
        && !FreeSpace::has_room(directory, fetched.map(|object| object.size).fold(0, u64::saturating_add))
    {
        client.check_readable(largest).await?;
    }
    let mixed = mixed_shards(directory, listing);
    let stays = |object: &&Object| gives_up_files && is_replaced(object) && !mixed.contains(&object.name);
    for object in listing.excluded.iter().filter(stays).take(MAX_NAMED) {
        tracing::warn!(
            event = "excluded_file_outdated",
            file = %object.name,
            "file is left out of this load, and stays at its earlier version; load or remove it, or engines may read two versions"
        );
    }
    Ok(())
}

/// The outdated shards that patterns leave out of a load which replaces others of their series. They have to go with those.
pub(super) fn mixed_shards(model_dir: &Path, listing: &Listing) -> Names {
    if listing.hub.is_some() || !listing.excluded.iter().any(|object| series_of(&object.name).is_some()) {
        return Names::new();
    }
    let loaded = ossc_modeldir::loaded_files(model_dir).unwrap_or_default();
    let etags: HashMap<_, _> = loaded.iter().map(|file| (&file.object().name, &file.object().etag)).collect();
    let is_current = |object: &Object| etags.get(&object.name).map(|etag| **etag == object.etag);
    let fetched = listing.objects.iter().filter(|object| is_current(object) != Some(true));
    let series: BTreeSet<_> = fetched.filter_map(|object| series_of(&object.name)).collect();
    let is_mixed = |object: &&Object| {
        is_current(object) == Some(false) && series_of(&object.name).is_some_and(|own| series.contains(&own))
    };
    listing.excluded.iter().filter(is_mixed).map(|object| object.name.clone()).collect()
}

/// The same for the cache of a hub. Large uploads to a hub take several commits.
async fn check_commit(
    config: &Config,
    client: &Client,
    listing: &Listing,
    hub: &HubFiles,
) -> Result<(), Error> {
    if !hub.replaces_version(&listing.objects, &listing.excluded) {
        return Ok(());
    }
    let names = names_of(listing);
    for index in listing.objects.iter().chain(&hub.downloaded).filter(|object| is_index(object)) {
        let is_cached = hub.downloaded.iter().any(|object| object.name == index.name);
        let bytes = match is_cached.then(|| fs::read(ossc_hub_cache::path(&hub.cache, &hub.commit, index))) {
            Some(Ok(bytes)) => bytes,
            _ => client.read(index).await?,
        };
        if let Some(gap) = find_gap(&index.name, &bytes, &names).filter(|gap| !gap.has_other_weights) {
            let (url, model_dir) = (config.urls(), hub.cache.folder.clone());
            return Err(Error::IncompleteUpdate { url, missing: gap.description, model_dir });
        }
    }
    Ok(())
}

/// The complete model of an earlier load, for a program that starts although [`check_update`] has failed with `refusal`.
pub fn keep_loaded_version(
    config: &Config,
    destination: &Destination,
    refusal: Error,
) -> Result<Listing, Error> {
    destination.roll_back_abandoned(config);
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
    /// The client of a hub takes such a commit, too.
    only_warns: bool,
}

impl ShardCheck {
    pub(super) fn of(config: &Config, destination: &Destination, listing: &Listing) -> Self {
        let indexes: Vec<_> = listing
            .objects
            .iter()
            .chain(listing.hub.iter().flat_map(|hub| &hub.downloaded))
            .filter(|object| is_index(object))
            .map(|index| index.name.clone())
            .collect();
        if indexes.is_empty() || !applies(config, listing) {
            return Self::default();
        }
        Self {
            url: config.urls(),
            model_dir: listing
                .hub
                .as_ref()
                .map_or_else(|| destination.model_dir().to_owned(), HubFiles::snapshot_dir),
            only_warns: listing.hub.is_some(),
            indexes,
            names: names_of(listing),
        }
    }

    /// Fails if an index of the complete load names a shard that neither the source nor the directory has. With a `model`, reads through
    /// its descriptors, which no gate holds.
    pub fn run(&self, model: Option<&ModelFiles>) -> Result<(), Error> {
        let read = |name: &str| {
            let Some(file) = model.and_then(|model| model.find(name)) else {
                return fs::read(self.model_dir.join(name)).ok();
            };
            let mut bytes = vec![0; usize::try_from(file.object().size).ok()?];
            file.read_at(0, &mut bytes).ok().map(|_| bytes)
        };
        for (index, bytes) in self.indexes.iter().filter_map(|index| Some((index, read(index)?))) {
            let mut names = self.names.clone();
            let shards = shards_of(index, &bytes).into_iter().filter(|shard| !self.names.contains(shard));
            names.extend(
                shards.filter(|shard| self.model_dir.join(shard).metadata().is_ok_and(|it| it.len() > 0)),
            );
            let single = index.strip_suffix(".index.json").filter(|single| !self.names.contains(*single));
            if let Some(single) = single.filter(|single| self.model_dir.join(single).exists()) {
                tracing::warn!(
                    event = "other_file_kept",
                    file = single,
                    "file is not from this source, and transformers reads it instead of the shards; remove it if it is outdated"
                );
            }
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
        Ok(())
    }
}

/// Whether the listing has all that the source has of the model, under the names of the files.
fn applies(config: &Config, listing: &Listing) -> bool {
    let is_named = |object: &Object| config.sources.iter().any(|source| source.prefix == object.key);
    let has_commits = listing.hub.as_ref().is_some_and(|hub| hub.cache.hub == Hub::HuggingFace);
    !(has_commits && config.is_load_optional() && !config.is_command_offline)
        && config.volume.is_none()
        && !listing.is_recorded
        && (listing.hub.is_some() || !listing.objects.iter().all(is_named))
}

/// Some uploaders create an empty object first.
fn names_of(listing: &Listing) -> Names {
    let all = listing.objects.iter().chain(&listing.excluded);
    all.filter(|object| object.size > 0 || !is_weights(&object.name))
        .map(|object| object.name.clone())
        .collect()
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

fn series_of(name: &str) -> Option<((&str, &str), usize)> {
    ossc_modeldir::series_of(name).filter(|_| is_weights(name))
}

/// Describes a series of one of the `new` files that lacks parts, in a folder that gets neither a new index nor other new, whole weights.
fn find_short_series(new: &Names, names: &Names) -> Option<String> {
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
    let whole: BTreeSet<&str> = new.iter().filter(is_whole).map(|name| folder_of(name)).collect();
    new.iter().filter(|name| !whole.contains(folder_of(name))).find_map(|name| {
        let (found, count) = parts(name)?;
        Some(escape_control(&format!("{name} is one of {count} shards, and only {found} of them exist")))
    })
}

/// Describes one of the `gone` files for which the source has no successor yet: weights whose folder has only a configuration and
/// other settings, or an index whose folder has only shards.
fn find_without_successor<'a>(mut gone: impl Iterator<Item = &'a str>, names: &Names) -> Option<String> {
    let mut folders = HashMap::<_, Vec<&str>>::new();
    for name in names {
        folders.entry(folder_of(name)).or_default().push(name);
    }
    let is_setting =
        |name: &str| SETTINGS.iter().any(|end| name.ends_with(end)) || name.ends_with("training_args.bin");
    let mut examined = BTreeSet::new();
    gone.find_map(|name| {
        let is_index = FileRole::of(name) == FileRole::Index;
        if !(is_index || is_weights(name)) || !examined.insert((folder_of(name), is_index)) {
            return None;
        }
        let found = folders.get(folder_of(name))?;
        let has = |role| found.iter().any(|name| FileRole::of(name) == role);
        let mut others = found.iter().filter(|name| !is_setting(name)).peekable();
        let missing = match others.peek().copied() {
            None if !is_index && has(FileRole::Configuration) => "no weights",
            // llama.cpp needs no index.
            Some(_)
                if is_index
                    && !has(FileRole::Index)
                    && others.all(|it| series_of(it).is_some() && !it.ends_with(".gguf")) =>
            {
                "shards, but no index"
            }
            _ => return None,
        };
        Some(escape_control(&format!("it has {missing} in place of {name}")))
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
            let short = find_short_series(&names(found), &names(found));
            assert_eq!(short.is_some(), is_short, "{found}");
        }
        assert!(find_short_series(&names("m-1-of-2.bin"), &names("m-1-of-2.bin m.bin")).is_some());
    }

    #[test]
    fn weights_and_an_index_go_only_for_a_successor() {
        for (gone, found, is_refused) in [
            ("m.bin", "config.json README.md d/m.bin", true),
            ("m.bin", "config.json m.onnx", false),
            ("m.bin", "README.md d/config.json d/m.bin", false),
            ("d/m.bin", "config.json m.bin", false),
            ("vocab.txt", "config.json", false),
            ("m.bin.index.json", "config.json m-1-of-2.bin m-2-of-2.bin", true),
            ("m.bin.index.json", "config.json m-1-of-2.gguf m-2-of-2.gguf", false),
            ("m.bin.index.json", "n.bin.index.json n-1-of-1.bin", false),
            ("m.bin.index.json", "config.json m.bin", false),
        ] {
            assert_eq!(
                find_without_successor([gone].into_iter(), &names(found)).is_some(),
                is_refused,
                "{gone}: {found}"
            );
        }
    }
}
