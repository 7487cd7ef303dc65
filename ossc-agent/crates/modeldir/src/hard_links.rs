//! Shares the equal files of several model directories through hard links.
//!
//! A model's next version often changes only a few files. The others need not be downloaded again: hard links to them
//! take neither time nor space. The [ready files](crate::ready_file) show which files are complete and unchanged.
//!
//! ossc never changes a complete file. To repair a damaged file, it creates a new one, and when it frees space, it skips
//! every file that has a second hard link. An edit by another program changes the modification time under all names, so
//! the next load of each directory notices it.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::error::Result;
use super::loaded::Location;
use super::model_dir::ModelDir;
use super::object_path::ObjectPath;
use super::ready_file::{LoadedFrom, ReadyRecord};
use super::recover::is_same_version;
use super::reuse::{Lookup, has_same_digest};
use super::rollback::Rollback;
use super::state_dir::{self, Flush, StateDir};
use ossc_base::{Algorithm, Object};

/// The complete files of some directories that may have the bytes of the objects of one source.
///
/// The directories must belong to one user and one endpoint, because a checksum is no proof of access (see `reuse`).
#[derive(Debug)]
pub struct EqualFiles {
    /// The source of the objects.
    location: Location,
    /// Each file's ready file and model directory.
    files: Vec<(ReadyRecord, PathBuf)>,
    sizes: HashSet<u64>,
    lookup: Lookup,
}

impl EqualFiles {
    /// Collects the files that have the size of one of `objects`. Skips a directory that cannot be read.
    #[must_use]
    pub fn find(dirs: &[PathBuf], objects: &[Object], location: Location) -> Self {
        let wanted_sizes: HashSet<_> = objects.iter().map(|object| object.size).collect();

        let mut files = Vec::new();
        for path in dirs {
            let Ok(dir) = ModelDir::open_existing(path) else { continue };
            for record in state_dir::read_unlocked(&dir).unwrap_or_default().all() {
                if record.completion.is_some() && wanted_sizes.contains(&record.object.size) {
                    files.push((record.clone(), path.clone()));
                }
            }
        }

        let sizes = files.iter().map(|(record, _)| record.object.size).collect();
        let lookup = Lookup::new(files.iter().map(|(record, _)| record), &sizes);
        Self { location, files, sizes, lookup }
    }

    /// Whether only the object's checksum, which it lacks, can tell if one of the files is equal to it.
    #[must_use]
    pub fn needs_checksum(&self, object: &Object) -> bool {
        object.digest.is_none()
            && self.sizes.contains(&object.size)
            && self.dirs_with(object).next().is_none()
    }

    /// The directories that have a file with the bytes of this object, according to their ready files.
    pub fn dirs_with(&self, object: &Object) -> impl Iterator<Item = &Path> {
        self.equal_to(object).map(|(_, dir)| dir.as_path())
    }

    fn equal_to(&self, object: &Object) -> impl Iterator<Item = &(ReadyRecord, PathBuf)> {
        let candidates = self.lookup.candidates(object).map(|position| &self.files[position]);
        candidates.filter(|(record, _)| self.is_equal(record, object))
    }

    fn is_equal(&self, record: &ReadyRecord, object: &Object) -> bool {
        let is_same_bucket =
            record.loaded_from.bucket.as_ref().is_none_or(|bucket| *bucket == self.location.bucket);
        if is_same_bucket {
            return is_same_version(record, object) || has_same_digest(record, object);
        }

        // The owner of another bucket could have given any file this CRC.
        let has_crc =
            object.digest.as_ref().is_some_and(|digest| matches!(digest.algorithm(), Algorithm::Crc64(_)));
        has_same_digest(record, object) && (!has_crc || record.object.etag == object.etag)
    }

    /// Gives a model directory a hard link and a ready file for each object that has an equal file. A load then checks
    /// these like the files of an earlier load. A name that exists already stays as it is.
    ///
    /// # Errors
    /// If the directory cannot be written, or another process holds its lock.
    pub fn link_into(&self, model_dir: &Path, objects: &[Object]) -> Result<()> {
        let model = ModelDir::open_existing(model_dir)?;
        let state = open_state_dir(&model)?;

        for object in objects {
            // The load rejects an invalid name.
            let Some(name) = model.parse_name(&object.name) else { continue };

            for (record, dir) in self.equal_to(object) {
                if link(&dir.join(record.name.as_path()), record, &model, &name)? {
                    state.write_record_as(
                        &name.hash(),
                        &self.record_for(object, &name, record),
                        Flush::Later,
                    )?;
                    break;
                }
            }
        }
        Ok(())
    }

    /// The ready file of a link to the file of `original`.
    fn record_for(&self, object: &Object, name: &ObjectPath, original: &ReadyRecord) -> ReadyRecord {
        let Location { bucket, url, endpoint, .. } = self.location.clone();
        // The original's digest is the one with which the file was verified.
        let digest = original.object.digest.clone().or_else(|| object.digest.clone());

        ReadyRecord {
            object: Object { digest, ..object.clone() },
            name: name.clone(),
            loaded_from: LoadedFrom { bucket: Some(bucket), url: Some(url), endpoint: Some(endpoint) },
            is_unlisted: false,
            is_adopted: false,
            ..original.clone()
        }
    }
}

/// Links the file at `original`, if it is still as `record` describes it. Returns whether it has done so.
fn link(original: &Path, record: &ReadyRecord, model: &ModelDir, name: &ObjectPath) -> Result<bool> {
    let mut folders = Rollback::default();
    model.make_directories(name, /* includes_name */ false, &mut folders)?;
    // Some file systems have no hard links.
    if fs::hard_link(original, model.path_of(name)).is_err() {
        return Ok(false);
    }

    // Examine the link and not the original, whose directory another process may rename at any time.
    let is_unchanged = model.find(name)?.is_some_and(|entry| {
        entry.identity() == record.identity
            && entry.stat.size == record.object.size
            && record.completion.is_some_and(|completion| completion.modified == entry.stat.modified.into())
    });
    if is_unchanged {
        folders.disarm();
    } else {
        model.remove(name)?;
    }
    Ok(is_unchanged)
}

/// Opens and locks the folder that holds the ready files, and creates that folder if it is missing.
///
/// Fails at once if another process holds the lock.
fn open_state_dir(model: &ModelDir) -> Result<StateDir> {
    let no_wait = Duration::ZERO;
    let mut rollback = Rollback::default();
    let state = StateDir::open(model, no_wait, &mut rollback)?;
    // Keep what `open` has created, even if a later step fails.
    rollback.disarm();
    Ok(state)
}

/// Counts how often each inode number occurs among the files of a model.
///
/// If a file has more hard links than its count, it also has a name outside of the model.
pub(super) fn count_names(inodes: impl Iterator<Item = u64>) -> HashMap<u64, u64> {
    let mut names = HashMap::new();
    for ino in inodes {
        *names.entry(ino).or_default() += 1;
    }
    names
}
