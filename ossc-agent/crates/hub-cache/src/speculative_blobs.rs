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
use super::links::linked_blobs;
use super::locks::{LockFolder, LockWatch};
use super::partial_files::{partial_file_time, remove_partial_files, temporary_name_of};
use super::paths::{self, BLOBS, failed};
use crate::error::Error;
use ossc_base::Object;
use ossc_config::HubCache;
use ossc_modeldir::Staging;
use ossc_sys::file::FreeSpace;

/// How long a blob can return after it has lost its name. huggingface_hub finds a blob before it takes the lock, and links it without
/// a second look (`_hf_hub_download_to_cache_dir` in its `file_download.py`). Its old versions take no lock for that.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The files of which only one load has fetched bytes.
pub struct SpeculativeBlobs {
    cache: HubCache,
    commit: String,
    objects: Vec<Object>,
    /// A partial file that changes later is that of a client.
    load_end: SystemTime,
    /// Free bytes of the disk at that time.
    free: u64,
}

impl SpeculativeBlobs {
    /// Those of these missing objects that neither a client nor an earlier load has begun. To be called before the load.
    pub fn new<'a>(cache: &HubCache, commit: &str, missing: impl Iterator<Item = &'a Object>) -> Self {
        let contents = Contents::read(cache, commit);
        let is_new = |it: &&Object| !contents.is_expected(it) && partial_file_time(cache, it).is_none();
        let objects = missing.filter(is_new).cloned().collect();
        Self {
            cache: cache.clone(),
            commit: commit.to_owned(),
            objects,
            load_end: SystemTime::now(),
            free: 0,
        }
    }

    /// To be called when the load has written its last partial file.
    #[must_use]
    pub fn after_load(self) -> Self {
        Self {
            load_end: SystemTime::now(),
            free: FreeSpace::bytes_in(&self.cache.folder).unwrap_or(0),
            ..self
        }
    }

    /// Whether programs have taken half of the space that the load has left them.
    #[must_use]
    pub fn is_space_needed(&self) -> bool {
        FreeSpace::bytes_in(&self.cache.folder).is_some_and(|free| free < self.free / 2)
    }

    /// Whether the snapshot has each of these files.
    #[must_use]
    pub fn are_all_used(&self) -> bool {
        self.objects.iter().all(|object| self.is_in_snapshot(object))
    }

    fn is_in_snapshot(&self, object: &Object) -> bool {
        super::snapshot_dir(&self.cache, &self.commit).join(&object.name).symlink_metadata().is_ok()
    }

    /// Removes the unused files and their incomplete forms, if a client has used another of these files or the space is needed. A
    /// program that has used none may have failed early. Does nothing during another load.
    ///
    /// # Errors
    /// If the folder of the model cannot be read or changed.
    pub fn remove_unused(&self) -> Result<(), Error> {
        let cache = &self.cache;
        let enter = || Ok((Folder::enter(cache)?, LockFolder::create(cache)?));
        // The user may have removed the model.
        let Ok((folder, locks)): io::Result<_> = enter() else { return Ok(()) };
        let unused = self.unused(&folder).map_err(failed(cache))?;
        let is_kept = unused.len() == self.objects.len() && !self.is_space_needed();
        if unused.is_empty() || is_kept || !locks.try_reserve() {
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
        let linked = linked_blobs(folder)?;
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
        let (watch, deadline) = (locks.watch(), Instant::now() + GRACE_PERIOD);
        let mut is_over = false;
        while !hidden.is_empty() && !is_over {
            std::thread::sleep(POLL_INTERVAL);
            is_over = Instant::now() >= deadline;
            let (unused, tried) = (self.unused(folder)?, watch.iter().flat_map(LockWatch::opened));
            let tried: HashSet<PathBuf> =
                tried.map(|lock| at(Path::new(BLOBS).join(lock).with_extension(""))).collect();
            let is_wanted = |object, blob: &PathBuf| tried.contains(blob) || !unused.contains(&object);
            for (_, blob, temporary, _lock) in
                hidden.extract_if(.., |(object, blob, ..)| is_wanted(*object, blob))
            {
                fs::rename(temporary, blob).or_else(ignore_missing)?;
            }
        }
        hidden.iter().for_each(|(object, ..)| remove_partial_files(cache, object, true));
        Ok(hidden.iter().map(|(object, ..)| object.name.clone()).collect())
    }
}
