//! Fills new files from equal ones that the machine has, instead of fetching them.
//!
//! A file of the model directory is equal by its digest or by key and ETag, under any name. A file of another directory is equal only by
//! key and ETag: the caller has access to that object, but anybody can upload one with the CRC of a file that is closed to them.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::{io, thread};

use super::data_file::File;
use super::model_dir::ModelDir;
use super::object_path::ObjectPath;
use super::ready_file::ReadyRecord;
use super::recover::{has_same_checksum, is_same_version};
use super::state_dir::{self, Records};
use ossc_base::{Algorithm, ByteSize, Object};

/// Files that are filled at the same time, with up to 48 processors. A disk lets one thread at a time into a file.
const THREADS: u32 = 16;

/// The ready file of a complete file, and its directory unless that is the model directory itself.
type LocalFile = (ReadyRecord, Option<Arc<ModelDir>>);

/// The files that may have the bytes of an object, by their sizes.
#[derive(Debug)]
pub(super) struct LocalFiles(HashMap<u64, Vec<LocalFile>>);

impl LocalFiles {
    /// The files of `own` that `may_copy` accepts, and those of the other directories that can be read. `None` if there is no such file.
    pub(super) fn find(
        own: &Records,
        may_copy: impl Fn(&ObjectPath) -> bool,
        others: &[PathBuf],
    ) -> Option<Self> {
        let mut by_size = HashMap::<_, Vec<_>>::new();
        let mut add = |records: &Records, other: Option<Arc<ModelDir>>| {
            for record in
                records.all().filter(|it| it.completion.is_some() && (other.is_some() || may_copy(&it.name)))
            {
                by_size.entry(record.object.size).or_default().push((record.clone(), other.clone()));
            }
        };
        add(own, None);
        for other in others.iter().filter_map(|path| ModelDir::open_existing(path).ok()) {
            add(&state_dir::read_unlocked(&other).unwrap_or_default(), Some(Arc::new(other)));
        }
        (!by_size.is_empty()).then_some(Self(by_size))
    }

    /// Copies equal files into the hidden files that have no byte yet, on several threads.
    pub(super) fn fill(&self, model: &ModelDir, files: &[Arc<File>]) {
        let new: Vec<_> = files.iter().filter(|file| file.is_new()).collect();
        let threads = ossc_sys::processors::scaled(THREADS) as usize;
        thread::scope(|scope| {
            for first in 0..threads.min(new.len()) {
                let own = new.iter().skip(first).step_by(threads);
                scope.spawn(|| own.for_each(|file| self.copy(model, file)));
            }
        });
    }

    /// Copies an equal file into a new one of the directory `model`.
    fn copy(&self, model: &ModelDir, file: &File) {
        let (object, name) = (file.object(), file.name.as_str());
        for (record, other) in self.0.get(&object.size).into_iter().flatten() {
            let is_equal = match other {
                Some(_) => is_same_version(record, object),
                // The plan has examined the file of the same name.
                None if record.name == file.name => false,
                None => {
                    record.loaded_from.bucket == file.loaded_from.bucket && is_same_version(record, object)
                        || has_same_digest(record, object)
                }
            };
            let directory = other.as_deref().unwrap_or(model);
            if !is_equal || directory.identity_of(&record.name).is_none() {
                continue;
            }
            // No agent evicts a file that is open.
            let source = directory.open_read_only(&record.name).map_err(io::Error::other);
            let from = directory.path_of(&record.name);
            match source.and_then(|source| file.fill(&source, Some(record))) {
                Ok(()) => {
                    return tracing::info!(event = "file_reused", file = name, ?from, bytes = %ByteSize(object.size), "copied an equal file of this machine");
                }
                Err(error) => {
                    tracing::warn!(event = "file_reuse_failed", file = name, ?from, %error, "cannot copy an equal file; fetching the object")
                }
            }
        }
    }
}

/// A CRC of 32 bits finds damage, but is too short to tell one of many files from the others, unless the ETags agree, too.
fn has_same_digest(record: &ReadyRecord, object: &Object) -> bool {
    let is_short = object
        .digest
        .as_ref()
        .is_some_and(|it| matches!(it.algorithm(), Algorithm::Crc32 | Algorithm::Crc32c));
    (!is_short || record.object.etag == object.etag) && has_same_checksum(record, object)
}
