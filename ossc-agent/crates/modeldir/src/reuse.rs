//! Fills new files from identical local files, instead of fetching them.
//!
//! A model's next version often shares files with the previous one. Each file's [ready file](crate::ready_file) records
//! the object that the file was downloaded from, and the checksums of its blocks. This module compares those records
//! with the objects that are about to be fetched. The new files are still hidden.
//!
//! A file in the same model directory can be reused, whatever its name, in two cases: it has the new object's digest,
//! or it was loaded from the same key with the same ETag.
//!
//! A file in another directory is reused only if its key and ETag match, which shows that the caller has access to that
//! object. A matching digest is not enough there. An attacker could upload an object with the same CRC as somebody
//! else's file, and would then receive a copy of that file.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{io, thread};

use super::data_file::File;
use super::model_dir::ModelDir;
use super::object_path::ObjectPath;
use super::ready_file::ReadyRecord;
use super::recover::{has_same_checksum, is_same_version};
use super::state_dir::{self, Records};
use ossc_base::{Algorithm, ByteSize, Object};

/// The number of files that are filled at the same time on a machine with up to 48 CPUs. A larger machine fills more.
///
/// The threads divide the work by files and not by blocks, because only one thread at a time can write to a file on a
/// disk.
const THREADS: u32 = 16;

/// A complete local file: its ready file, and its directory. The directory is `None` for the model directory itself.
type LocalFile = (ReadyRecord, Option<Arc<ModelDir>>);

/// The files that may have the bytes of an object: those of the model directory, then those of other directories.
#[derive(Debug)]
pub(super) struct LocalFiles(Vec<LocalFile>);

/// An index that finds the few local files that are worth comparing with an object. An index by size would not be
/// enough, because thousands of files may have the same size.
#[derive(Debug, Default)]
pub(super) struct Lookup {
    /// The positions of the files, by the key of the object.
    by_key: HashMap<String, Vec<usize>>,
    /// The positions of the files, by the value of each checksum in a file's ready file.
    by_checksum: HashMap<Vec<u8>, Vec<usize>>,
}

impl Lookup {
    /// Indexes the files that have one of these sizes.
    pub(super) fn new<'a>(files: impl Iterator<Item = &'a ReadyRecord>, sizes: &HashSet<u64>) -> Self {
        let mut lookup = Self::default();
        for (position, record) in files.enumerate() {
            if !sizes.contains(&record.object.size) {
                continue;
            }

            lookup.by_key.entry(record.object.key.clone()).or_default().push(position);

            // Index the file by the CRC-64 of its bytes. Also index it by the store's digest, unless that is the same
            // value.
            let crc64 = record.file_crc64().to_be_bytes();
            lookup.by_checksum.entry(crc64.to_vec()).or_default().push(position);
            if let Some(digest) = &record.object.digest
                && digest.value() != crc64
            {
                lookup.by_checksum.entry(digest.value().to_vec()).or_default().push(position);
            }
        }
        lookup
    }

    /// The positions of the files that have the same key or the same checksum as an object. Files with the same key
    /// come first.
    pub(super) fn candidates(&self, object: &Object) -> impl Iterator<Item = usize> {
        let same_key = self.by_key.get(object.key.as_str()).map_or(&[][..], Vec::as_slice);
        let same_checksum = object.digest.as_ref().and_then(|digest| self.by_checksum.get(digest.value()));

        let further =
            same_checksum.into_iter().flatten().filter(move |position| !same_key.contains(position));
        same_key.iter().chain(further).copied()
    }
}

impl LocalFiles {
    /// Collects the complete files that may be copied. Returns `None` if there is no such file.
    ///
    /// `own` holds the ready files of the model directory, and `may_copy` selects among them. `others` are further
    /// model directories, which are skipped if they cannot be read.
    pub(super) fn find(
        own: &Records,
        may_copy: impl Fn(&ObjectPath) -> bool,
        others: &[PathBuf],
    ) -> Option<Self> {
        let mut files = Vec::new();
        let mut add = |records: &Records, other: Option<Arc<ModelDir>>| {
            for record in records.all() {
                let is_complete = record.completion.is_some();
                let is_in_other_directory = other.is_some();
                if is_complete && (is_in_other_directory || may_copy(&record.name)) {
                    files.push((record.clone(), other.clone()));
                }
            }
        };

        add(own, None);
        for other in others.iter().filter_map(|path| ModelDir::open_existing(path).ok()) {
            add(&state_dir::read_unlocked(&other).unwrap_or_default(), Some(Arc::new(other)));
        }

        if files.is_empty() { None } else { Some(Self(files)) }
    }

    /// Fills the hidden files that have no bytes yet from identical local files, on several threads.
    pub(super) fn fill(&self, model: &ModelDir, files: &[Arc<File>]) {
        let new_files: Vec<_> = files.iter().filter(|file| file.is_new()).collect();
        let sizes = new_files.iter().map(|file| file.size()).collect();
        let lookup = Lookup::new(self.0.iter().map(|(record, _)| record), &sizes);

        let threads = ossc_sys::processors::scaled(THREADS) as usize;
        thread::scope(|scope| {
            // With N threads, each thread takes every Nth file.
            for first in 0..threads.min(new_files.len()) {
                let share = new_files.iter().skip(first).step_by(threads);
                scope.spawn(|| share.for_each(|file| self.copy(&lookup, model, file)));
            }
        });
    }

    /// Fills the new `file` of the directory `model` from an identical local file, if there is one.
    fn copy(&self, lookup: &Lookup, model: &ModelDir, file: &File) {
        let object = file.object();
        let name = file.name.as_str();

        for (record, other_directory) in lookup.candidates(object).map(|position| &self.0[position]) {
            let is_equal = match other_directory {
                Some(_) => is_same_version(record, object),
                // Skip the file of the same name. If it had been identical, the load would have kept it.
                None if record.name == file.name => false,
                None => {
                    let is_same_bucket = record.loaded_from.bucket == file.loaded_from.bucket;
                    (is_same_bucket && is_same_version(record, object)) || has_same_digest(record, object)
                }
            };
            let directory = other_directory.as_deref().unwrap_or(model);
            // `identity_of` returns `None` if no regular file has the recorded name any more.
            if !is_equal || directory.identity_of(&record.name).is_none() {
                continue;
            }

            // Once the source is open, its bytes stay in place, because no agent evicts (empties) an open file.
            let source = directory.open_read_only(&record.name).map_err(io::Error::other);
            let from = directory.path_of(&record.name);
            match source.and_then(|source| file.fill(&source, Some(record))) {
                Ok(()) => {
                    file.is_copied.store(other_directory.is_some(), Ordering::Relaxed);
                    tracing::info!(
                        event = "file_reused",
                        file = name,
                        ?from,
                        bytes = %ByteSize(object.size),
                        "copied an identical local file"
                    );
                    return;
                }
                Err(error) => {
                    tracing::warn!(
                        event = "file_reuse_failed",
                        file = name,
                        ?from,
                        %error,
                        "cannot copy an identical local file; fetching the object"
                    );
                }
            }
        }
    }
}

/// Whether the checksums prove that the bytes are equal.
///
/// A 32-bit CRC detects damage, but among many files, two different files may have the same CRC by chance. So with
/// such a CRC, the ETags must match, too.
pub(super) fn has_same_digest(record: &ReadyRecord, object: &Object) -> bool {
    let is_32_bit_crc = object
        .digest
        .as_ref()
        .is_some_and(|digest| matches!(digest.algorithm(), Algorithm::Crc32 | Algorithm::Crc32c));
    if is_32_bit_crc && record.object.etag != object.etag {
        return false;
    }
    has_same_checksum(record, object)
}
