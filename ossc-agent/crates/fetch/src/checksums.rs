//! Tracks for which files the origin was asked for the checksum of the whole object. S3 sends it with a whole object and
//! for a HEAD, but never with a range. `worker` sends that HEAD beside the first range, so that the end of the load does not
//! wait for it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU8, Ordering};

use tokio::sync::Semaphore;

use super::source::{Body, Source};
use super::sync::Lock;
use ossc_base::{Digest, FileId};
use ossc_modeldir::File;

/// Most requests for checksums beside those of the connections. Further files get theirs when they are full.
const MAX_REQUESTS: usize = 32;

const UNKNOWN: u8 = 0;
const ASKED: u8 = 1;
const ANSWERED: u8 = 2;

/// State of the checksum of each file.
pub(super) struct Checksums {
    states: Vec<AtomicU8>,
    requests: Semaphore,
    /// What the bytes of a file added up to when they were wrong.
    mismatches: Lock<HashMap<FileId, Digest>>,
}

impl Checksums {
    pub(super) fn new(files: usize) -> Self {
        let states = (0..files).map(|_| AtomicU8::new(UNKNOWN)).collect();
        Self { states, requests: Semaphore::new(MAX_REQUESTS), mismatches: Lock::new(HashMap::new()) }
    }

    /// Whether the file has its checksum, or the origin has said that it has none.
    pub(super) fn is_answered(&self, file: &File) -> bool {
        let is_answered = |state: &AtomicU8| state.load(Ordering::Acquire) == ANSWERED;
        file.has_object_digest() || self.states.get(file.id().index()).is_some_and(is_answered)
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
    pub(super) async fn ask(&self, file: &File, mut source: impl Source) {
        if let Ok(_permit) = self.requests.try_acquire()
            && let Ok(digest) = source.object_digest(file.object()).await
        {
            self.answer(file, digest.as_ref());
        }
    }

    /// Records the answer of the origin.
    pub(super) fn answer(&self, file: &File, digest: Option<&Digest>) {
        digest.into_iter().for_each(|digest| file.set_object_digest(digest));
        self.advance(file, ANSWERED);
    }

    /// Records the wrong checksum of a full file, and returns the one before it.
    pub(super) fn record_mismatch(&self, file: FileId, found: &Digest) -> Option<Digest> {
        self.mismatches.with(|mismatches| mismatches.insert(file, found.clone()))
    }

    /// Returns the state before.
    fn advance(&self, file: &File, to: u8) -> u8 {
        self.states.get(file.id().index()).map_or(ANSWERED, |state| state.fetch_max(to, Ordering::AcqRel))
    }
}
