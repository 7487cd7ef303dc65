//! Removes the blobs that a load has fetched speculatively, and no client has used.
//!
//! A client links each blob that it uses into a snapshot. `hf cache ls` and `hf cache prune` skip the others, so these would take
//! space unseen.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use super::contents::Contents;
use super::folder::{Folder, ignore_missing};
use super::locks::LockFolder;
use super::partial_files::{partial_file_time, remove_partial_files, temporary_name_of};
use super::paths::{self, SNAPSHOTS, failed};
use crate::error::Error;
use ossc_base::Object;
use ossc_config::HubCache;
use ossc_modeldir::Staging;

/// How long a blob can return after it has lost its name. huggingface_hub finds a blob and links it without its lock
/// (`_hf_hub_download_to_cache_dir` in its `file_download.py`).
const GRACE_PERIOD: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The files of which only one load has fetched bytes.
pub struct SpeculativeBlobs {
    cache: HubCache,
    commit: String,
    objects: Vec<Object>,
    /// A partial file that changes later is that of a client.
    load_end: SystemTime,
}

impl SpeculativeBlobs {
    /// Those of these missing objects that neither a client nor an earlier load has begun. To be called before the load.
    pub fn new<'a>(cache: &HubCache, commit: &str, missing: impl Iterator<Item = &'a Object>) -> Self {
        let contents = Contents::read(cache, commit);
        let is_new = |it: &&Object| !contents.is_expected(it) && partial_file_time(cache, it).is_none();
        let objects = missing.filter(is_new).cloned().collect();
        Self { cache: cache.clone(), commit: commit.to_owned(), objects, load_end: SystemTime::now() }
    }

    /// To be called when the load has written its last partial file.
    #[must_use]
    pub fn after_load(self) -> Self {
        Self { load_end: SystemTime::now(), ..self }
    }

    /// Whether the snapshot has each of these files.
    #[must_use]
    pub fn are_all_used(&self) -> bool {
        self.objects.iter().all(|object| self.is_in_snapshot(object))
    }

    fn is_in_snapshot(&self, object: &Object) -> bool {
        super::snapshot_dir(&self.cache, &self.commit).join(&object.name).symlink_metadata().is_ok()
    }

    /// Removes the unused files and their incomplete forms, if a client has used another of these files. A program that has used none
    /// may have failed early. Does nothing during another load.
    ///
    /// # Errors
    /// If the folder of the model cannot be read or changed.
    pub fn remove_unused(&self) -> Result<(), Error> {
        let cache = &self.cache;
        let enter = || Ok((Folder::enter(cache)?, LockFolder::create(cache)?));
        // The user may have removed the model.
        let Ok((folder, locks)): io::Result<_> = enter() else { return Ok(()) };
        let unused = self.unused(&folder).map_err(failed(cache))?;
        if unused.is_empty() || unused.len() == self.objects.len() || !locks.try_reserve() {
            return Ok(());
        }
        let staging = match Staging::lock(&cache.model_dir(), super::open_model_dir(cache)?, Duration::ZERO) {
            Err(ossc_modeldir::Error::Busy { .. }) => return Ok(()),
            locked => locked?,
        };
        let removed = self.remove(&folder, &locks, &unused).map_err(failed(cache))?;
        staging.discard(staging.records()?.iter().filter(|it| removed.contains(&it.object().name)))?;
        Ok(staging.share()?)
    }

    /// The objects whose blobs have no name in any snapshot.
    fn unused(&self, folder: &Folder) -> io::Result<Vec<&Object>> {
        let mut linked = HashSet::new();
        folder.find(SNAPSHOTS.as_ref())?.walk(Path::new(""), &mut |parent, name, _| {
            linked.extend(paths::target_of(&parent.path().join(name.file_name().unwrap_or_default())));
            Ok(())
        })?;
        let is_linked =
            |it: &Object| paths::destination(&self.cache, it).is_ok_and(|it| linked.contains(&it));
        Ok(self.objects.iter().filter(|it| !is_linked(it) && !self.is_in_snapshot(it)).collect())
    }

    /// Removes the blobs and partial files of those objects that no client takes meanwhile. Returns their names.
    fn remove(
        &self,
        folder: &Folder,
        locks: &LockFolder,
        objects: &[&Object],
    ) -> io::Result<HashSet<String>> {
        let (cache, mut hidden) = (&self.cache, Vec::new());
        let at = |name: PathBuf| folder.path().join(name);
        for object in objects {
            let Some(temporary) = temporary_name_of(cache, object) else { continue };
            let Some(lock) = locks.try_take(&format!("{}.lock", paths::blob_of(cache, object)?))? else {
                continue;
            };
            if partial_file_time(cache, object).is_none_or(|time| time <= self.load_end) {
                let (blob, temporary) = (at(paths::destination(cache, object)?), at(temporary));
                fs::rename(&blob, &temporary).or_else(ignore_missing)?;
                hidden.push((*object, blob, temporary, lock));
            }
        }
        let deadline = Instant::now() + GRACE_PERIOD;
        while !hidden.is_empty() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
            let unused = self.unused(folder)?;
            for (_, blob, temporary, _) in hidden.extract_if(.., |(object, ..)| !unused.contains(object)) {
                fs::rename(temporary, blob).or_else(ignore_missing)?;
            }
        }
        hidden.iter().for_each(|(object, ..)| remove_partial_files(cache, object, true));
        Ok(hidden.iter().map(|(object, ..)| object.name.clone()).collect())
    }
}
