//! Tracks the requests for the checksum of each whole object.
//!
//! A downloaded file is verified against the checksum of its [object](ossc_base::Object). S3 sends the checksum in
//! response to a HEAD or to a GET of the whole object, but never with a range. A file that is fetched in ranges
//! therefore needs a HEAD request. The module `worker` sends this request along with the file's first range, so that
//! the end of the load does not wait for the response.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU8, Ordering};

use tokio::sync::Semaphore;

use super::connection::{Body, Connection};
use super::sync::Lock;
use ossc_base::{Digest, FileId};
use ossc_modeldir::File;

/// Maximum number of concurrent checksum requests, in addition to the requests for blocks. If this limit is reached
/// when a file starts to load, the file's checksum is requested only when the file is full.
const MAX_REQUESTS: usize = 32;

// The states of a file's checksum. A state only ever increases, so a late answer cannot undo a later state.
const UNKNOWN: u8 = 0;
const ASKED: u8 = 1;
/// The origin has sent the checksum, or has said that there is none.
const ANSWERED: u8 = 2;
/// The file does not match a composite checksum, which is a checksum over the parts of a multipart upload. The sizes
/// of the parts were only inferred and may be wrong, so the origin must be asked for the real sizes.
const DOUBTED: u8 = 3;
/// The origin has answered the request for the real sizes of all parts.
const EXACT: u8 = 4;

/// State of the checksum of each file.
pub(super) struct Checksums {
    states: Vec<AtomicU8>,
    /// Permits for concurrent checksum requests.
    requests: Semaphore,
    /// The digest that was found at each file's latest mismatch.
    mismatches: Lock<HashMap<FileId, Digest>>,
    /// Files that were fetched a second time, as a test of whether this store's ETags are MD5s.
    ///
    /// An ETag often is the MD5 of its object, but may only look like an MD5. A mismatch alone does not tell whether
    /// the bytes or that assumption are wrong.
    pub(super) probes: Lock<HashSet<FileId>>,
    /// Files in which a block could not be fetched.
    ///
    /// Such a file may never become full. So no other file may wait for its verification, for example to learn whether
    /// the ETags are MD5s.
    pub(super) unavailable: Lock<HashSet<FileId>>,
    /// Full files that are members of a tar archive, and wait until the digest of the whole archive is verified.
    pub(super) in_archives: Lock<HashSet<FileId>>,
}

impl Checksums {
    pub(super) fn new(files: usize) -> Self {
        let states = (0..files).map(|_| AtomicU8::new(UNKNOWN)).collect();
        Self {
            states,
            requests: Semaphore::new(MAX_REQUESTS),
            mismatches: Lock::default(),
            probes: Lock::default(),
            unavailable: Lock::default(),
            in_archives: Lock::default(),
        }
    }

    /// Whether the expected checksum is known, or the origin said that there is none.
    pub(super) fn is_answered(&self, file: &File) -> bool {
        !self.is_doubted(file) && (file.has_object_digest() || self.state(file) >= ANSWERED)
    }

    /// Marks the file's composite checksum as doubtful, so that the origin is asked for the real sizes of all parts.
    /// Returns false if the file was marked before.
    pub(super) fn doubt(&self, file: &File) -> bool {
        let previous_state = self.advance(file, DOUBTED);
        previous_state < DOUBTED
    }

    /// Whether the file was marked by [`Self::doubt`], and the origin has not answered yet.
    pub(super) fn is_doubted(&self, file: &File) -> bool {
        self.state(file) == DOUBTED
    }

    /// Records the origin's answer for a file that was marked by [`Self::doubt`].
    pub(super) fn answer_exactly(&self, file: &File, digest: Option<&Digest>) {
        if let Some(digest) = digest {
            file.set_exact_digest(digest);
        }
        self.advance(file, EXACT);
    }

    /// Records the object's checksum if the response for a range or an object contains it. A response that reports
    /// checksums but has no usable digest also counts as the origin's answer.
    pub(super) fn on_response(&self, file: &File, body: &impl Body) {
        if body.object_digest().is_some() || body.has_checksums() {
            self.answer(file, body.object_digest());
        }
    }

    /// Records that the file's checksum is being requested. Returns true only for the first call for a file whose
    /// checksum is unknown. The caller must then call [`Self::ask`].
    pub(super) fn is_first_request(&self, file: &File) -> bool {
        if self.is_answered(file) {
            return false;
        }

        let previous_state = self.advance(file, ASKED);
        previous_state == UNKNOWN
    }

    /// Asks the origin for the file's checksum, without retrying. An error is ignored here, because `worker` asks
    /// again when the file is full, and reports the error then.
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

    /// Records the wrong checksum of a full file, and returns the wrong checksum that was recorded before, if any.
    pub(super) fn record_mismatch(&self, file: FileId, found: &Digest) -> Option<Digest> {
        self.mismatches.with(|mismatches| mismatches.insert(file, found.clone()))
    }

    /// Whether the file's checksum ever mismatched.
    pub(super) fn has_mismatched(&self, file: FileId) -> bool {
        self.mismatches.with(|mismatches| mismatches.contains_key(&file))
    }

    /// Returns the state of a file's checksum. A file without an entry counts as answered, so nothing is requested for
    /// it.
    fn state(&self, file: &File) -> u8 {
        self.states.get(file.id().index()).map_or(ANSWERED, |state| state.load(Ordering::Acquire))
    }

    /// Raises the state to at least `to`, and returns the previous state.
    fn advance(&self, file: &File, to: u8) -> u8 {
        self.states.get(file.id().index()).map_or(ANSWERED, |state| state.fetch_max(to, Ordering::AcqRel))
    }
}
