//! Tracks for which files the origin was asked for the checksum of the whole object. S3 sends it with a whole object and
//! for a HEAD, but never with a range. `worker` sends that HEAD beside the first range, so that the end of the load does not
//! wait for it.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU8, Ordering};

use tokio::sync::Semaphore;

use super::connection::{Body, Connection};
use super::sync::Lock;
use ossc_base::{Digest, FileId};
use ossc_modeldir::File;

/// Most requests for checksums beside those of the connections. Further files get theirs when they are full.
const MAX_REQUESTS: usize = 32;

const UNKNOWN: u8 = 0;
const ASKED: u8 = 1;
const ANSWERED: u8 = 2;
/// The file does not have a composite checksum whose parts were inferred, so the origin is to be asked for all of them.
const DOUBTED: u8 = 3;
const EXACT: u8 = 4;

/// State of the checksum of each file.
pub(super) struct Checksums {
    states: Vec<AtomicU8>,
    requests: Semaphore,
    /// What the bytes of a file added up to when they were wrong.
    mismatches: Lock<HashMap<FileId, Digest>>,
    /// Files with a wrong MD5, which wait until others show whether the ETags are MD5s.
    pub(super) undecided: Lock<HashSet<FileId>>,
    /// Files of which a block could not be fetched. The undecided ones do not wait for them.
    pub(super) unavailable: Lock<HashSet<FileId>>,
    /// Full files that wait for the digest of their archive.
    pub(super) in_archives: Lock<HashSet<FileId>>,
}

impl Checksums {
    pub(super) fn new(files: usize) -> Self {
        let states = (0..files).map(|_| AtomicU8::new(UNKNOWN)).collect();
        let (mismatches, undecided, unavailable, in_archives) = Default::default();
        Self {
            states,
            requests: Semaphore::new(MAX_REQUESTS),
            mismatches,
            undecided,
            unavailable,
            in_archives,
        }
    }

    /// Whether the file has its checksum, or the origin has said that it has none.
    pub(super) fn is_answered(&self, file: &File) -> bool {
        !self.is_doubted(file) && (file.has_object_digest() || self.state(file) >= ANSWERED)
    }

    /// Has the origin asked for all parts of the file's checksum. False if that was done before.
    pub(super) fn doubt(&self, file: &File) -> bool {
        self.advance(file, DOUBTED) < DOUBTED
    }

    /// Whether the answer to [`Self::doubt`] is missing.
    pub(super) fn is_doubted(&self, file: &File) -> bool {
        self.state(file) == DOUBTED
    }

    /// Records the answer to [`Self::doubt`].
    pub(super) fn answer_exactly(&self, file: &File, digest: Option<&Digest>) {
        if let Some(digest) = digest {
            file.set_exact_digest(digest);
        }
        self.advance(file, EXACT);
    }

    /// Takes the checksum from a response.
    pub(super) fn on_response(&self, file: &File, body: &impl Body) {
        if body.object_digest().is_some() || body.has_checksums() {
            self.answer(file, body.object_digest());
        }
    }

    /// True once for a file without an answer: the caller is to [`Self::ask`].
    pub(super) fn is_first_request(&self, file: &File) -> bool {
        !self.is_answered(file) && self.advance(file, ASKED) == UNKNOWN
    }

    /// Asks once. After an error, `worker` asks again when the file is full, and reports the error then.
    pub(super) async fn ask(&self, file: &File, mut source: impl Connection) {
        if let Ok(_permit) = self.requests.try_acquire()
            && let Ok(digest) = source.object_digest(file.object()).await
        {
            self.answer(file, digest.as_ref());
        }
    }

    /// Records the answer of the origin.
    pub(super) fn answer(&self, file: &File, digest: Option<&Digest>) {
        if let Some(digest) = digest {
            file.set_object_digest(digest);
        }
        self.advance(file, ANSWERED);
    }

    /// Records the wrong checksum of a full file, and returns the one before it.
    pub(super) fn record_mismatch(&self, file: FileId, found: &Digest) -> Option<Digest> {
        self.mismatches.with(|mismatches| mismatches.insert(file, found.clone()))
    }

    /// Whether the file has had a wrong checksum.
    pub(super) fn has_mismatched(&self, file: FileId) -> bool {
        self.mismatches.with(|mismatches| mismatches.contains_key(&file))
    }

    fn state(&self, file: &File) -> u8 {
        self.states.get(file.id().index()).map_or(ANSWERED, |state| state.load(Ordering::Acquire))
    }

    /// Returns the state before.
    fn advance(&self, file: &File, to: u8) -> u8 {
        self.states.get(file.id().index()).map_or(ANSWERED, |state| state.fetch_max(to, Ordering::AcqRel))
    }
}
