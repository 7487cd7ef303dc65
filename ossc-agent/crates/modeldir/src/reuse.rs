//! Fills new files from equal ones that the machine has, instead of fetching them.
//!
//! A file of the model directory is equal by its digest or by key and ETag, under any name. A file of another directory is equal only by
//! key and ETag: the caller has access to that object, but anybody can upload one with the CRC of a file that is closed to them.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Seek as _};
use std::path::PathBuf;

use super::loaded::has_blocks_of;
use super::model_dir::ModelDir;
use super::object_path::ObjectPath;
use super::ready_file::{Completion, Identity, ReadyRecord};
use super::recover::{InheritedFds, Validity, is_same_version, validate};
use super::state_dir::{self, Records};
use ossc_base::{Algorithm, ByteSize, Object};
use ossc_sys::file::{self, FileStat};

/// The complete files that may have the bytes of an object.
#[derive(Debug, Default)]
pub(super) struct LocalFiles {
    others: Vec<ModelDir>,
    /// Ready files by the size of their objects, each with its index in `others`, or none for the model directory itself.
    by_size: HashMap<u64, Vec<(ReadyRecord, Option<usize>)>>,
}

impl LocalFiles {
    /// The files of `own`, and of those of the other directories that can be read.
    pub(super) fn find(own: &Records, others: &[PathBuf]) -> Self {
        let others: Vec<_> = others.iter().filter_map(|path| ModelDir::open_existing(path).ok()).collect();
        let mut by_size = HashMap::<_, Vec<_>>::new();
        let mut add = |records: &Records, place| {
            let all = records.by_hash.values().chain(records.earlier.values());
            for record in all.filter(|record| record.completion.is_some() && record.object.size > 0) {
                by_size.entry(record.object.size).or_default().push((record.clone(), place));
            }
        };
        add(own, None);
        for (at, other) in others.iter().enumerate() {
            add(&state_dir::read_unlocked(other).unwrap_or_default(), Some(at));
        }
        Self { others, by_size }
    }

    /// Copies an equal file into `target`, the new file of an object, and returns the ready file that describes the result.
    pub(super) fn copy(
        &self,
        model: &ModelDir,
        (name, object, bucket): (&ObjectPath, &Object, Option<&str>),
        target: &File,
        inherited: &InheritedFds,
    ) -> Option<ReadyRecord> {
        let is_equal = |(record, place): &&(ReadyRecord, Option<usize>)| match place {
            Some(_) => is_same_version(record, object),
            // The plan has examined the file of the same name.
            None if record.name == *name => false,
            None => {
                record.bucket.as_deref() == bucket && is_same_version(record, object)
                    || has_same_digest(record, object)
            }
        };
        self.by_size.get(&object.size)?.iter().filter(is_equal).find_map(|(record, place)| {
            let directory = place.and_then(|at| self.others.get(at)).unwrap_or(model);
            let stat = directory.find(&record.name).ok()??.stat;
            // Opening the file of a keeper would wait for a gate.
            if !stat.is_file || stat.size != object.size || place.is_none() && inherited.contains(stat.ino) {
                return None;
            }
            let from = directory.path_of(&record.name);
            let copied = copy_file(directory, record, target).inspect_err(|error| {
                tracing::warn!(event = "file_reuse_failed", file = name.as_str(), ?from, %error, "cannot copy an equal file; fetching the object");
            });
            let stat = copied.ok()?;
            tracing::info!(event = "file_reused", file = name.as_str(), ?from, bytes = %ByteSize(object.size), "copied an equal file of this machine");
            let completion = Completion { modified: stat.modified.into(), verified: record.is_verified(), durable: false };
            Some(ReadyRecord { name: name.clone(), identity: Identity::of(&stat), completion: Some(completion), ..record.clone() })
        })
    }
}

/// A CRC of 32 bits finds damage, but is too short to tell one of many files from the others, unless the ETags agree, too.
fn has_same_digest(record: &ReadyRecord, object: &Object) -> bool {
    let is_short = object
        .digest
        .as_ref()
        .is_some_and(|it| matches!(it.algorithm(), Algorithm::Crc32 | Algorithm::Crc32c));
    (!is_short || record.object.etag == object.etag)
        && record.object.polynomial == object.polynomial
        && record.has_digest_of(object) == Some(true)
}

/// Copies the file of a record, and returns the metadata of the copy. Reads the copy unless the record still proves the bytes.
fn copy_file(directory: &ModelDir, record: &ReadyRecord, mut target: &File) -> io::Result<FileStat> {
    // No agent evicts a file that is open.
    let mut source = directory.open_read_only(&record.name).map_err(io::Error::other)?;
    let has_hole = file::has_hole(&source)?;
    source.rewind()?;
    target.rewind()?;
    // This is copy_file_range(2), which makes a reflink on XFS and Btrfs.
    let bytes = io::copy(&mut source, &mut target)?;
    let cache_epoch = directory.cache_epoch().map_err(io::Error::other)?;
    let is_proven =
        !has_hole && validate(record, &FileStat::of(&source)?, &cache_epoch) == Validity::Complete;
    if bytes == record.object.size && (is_proven || has_blocks_of(target, record)) {
        return FileStat::of(target);
    }
    target.set_len(record.object.size)?;
    Err(io::Error::other("it has changed since it was loaded"))
}
