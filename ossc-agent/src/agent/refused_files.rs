//! Files that the object store refuses or that failed for good, with the reasons. With `--exit-when-complete`, the load
//! fails when only such files are incomplete. Otherwise it continues, and the refused ones are requested again from
//! time to time. Driven by `load`.

use std::collections::{BTreeMap, BTreeSet};

use super::Error;
use ossc_base::FileId;
use ossc_modeldir::Store;
use ossc_status::RefusedFile;

/// Most files that an error message names.
const MAX_NAMED: usize = 10;
/// Most files in the status. Programs that wait for the load compare their number with that of the missing files.
const MAX_IN_STATUS: usize = 1000;

/// The files that cannot be loaded, and the reason for each.
#[derive(Debug, Default)]
pub(super) struct RefusedFiles(BTreeMap<FileId, String>);

impl RefusedFiles {
    /// Adds a file that the object store refuses or that failed.
    pub(super) fn insert(&mut self, file: FileId, why: String) {
        self.0.insert(file, why);
    }

    /// Adds a file, unless a reason is known for it.
    pub(super) fn insert_if_new(&mut self, file: FileId, why: &str) {
        self.0.entry(file).or_insert_with(|| why.to_owned());
    }

    /// Removes a file that became complete.
    pub(super) fn remove(&mut self, file: FileId) {
        self.0.remove(&file);
    }

    /// The first refused files, for the status.
    pub(super) fn for_status(&self, store: &Store) -> Vec<RefusedFile> {
        let refused = |(file, why): (&FileId, &String)| {
            Some(RefusedFile { name: store.file(*file)?.object().name.clone(), why: why.clone() })
        };
        self.0.iter().filter_map(refused).take(MAX_IN_STATUS).collect()
    }

    /// The error that ends the load, if all `incomplete` files are refused.
    pub(super) fn completion_error(&self, incomplete: &BTreeSet<FileId>, store: &Store) -> Option<Error> {
        if incomplete.is_empty() || !incomplete.iter().all(|file| self.0.contains_key(file)) {
            return None;
        }
        let name = |file: &FileId| store.file(*file).map(|file| file.object().name.clone());
        let reasons =
            incomplete.iter().filter_map(|file| Some(format!("{}: {}", name(file)?, self.0.get(file)?)));
        let mut files = reasons.take(MAX_NAMED).collect::<Vec<_>>().join("; ");
        if let more @ 1.. = incomplete.len().saturating_sub(MAX_NAMED) {
            files.push_str(&format!("; and {more} more"));
        }
        Some(Error::Missing { missing: incomplete.len(), all: store.files().len(), files })
    }
}
