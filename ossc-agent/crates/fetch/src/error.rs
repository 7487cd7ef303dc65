//! Permanent failure to fetch or store bytes of an object. It determines the errno that a reader's call returns and the
//! message in the log. There is one value per cause, shared by all readers that it affects.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use nix::errno::Errno;

use ossc_base::{ByteRange, Digest, ETag, FileId, error_chain};

/// Underlying error of any type.
pub(super) type BoxError = Box<dyn Error + Send + Sync>;

/// Permanent failure of blocks. One value per cause, cheap to clone.
#[derive(Debug, Clone, thiserror::Error)]
#[error(transparent)]
pub struct FetchError(Arc<Cause>);

/// Cause of a permanent failure.
#[derive(Debug, thiserror::Error)]
pub(super) enum Cause {
    #[error(
        "object '{key}' was replaced or deleted in the object store since it was listed with ETag {etag}; start the agent again to \
         load the current version"
    )]
    Changed { key: String, etag: ETag, source: BoxError },
    #[error("cannot fetch bytes {range} of object '{key}'; a new read tries again")]
    Origin { key: String, range: ByteRange, source: BoxError },
    #[error(
        "readers of object '{key}' have waited {seconds} s (--reader-timeout) for bytes that do not arrive; a new read \
         tries again"
    )]
    Timeout { key: String, seconds: u64, source: BoxError },
    #[error(
        "cannot write bytes {range} of object '{key}' to its file; free space on the disk or repair it, then read \
         again"
    )]
    Write { key: String, range: ByteRange, source: BoxError },
    #[error(
        "the file of object '{key}' has {} {found} instead of {expected}, also after fetching it again; check the \
         network path to the object store for a proxy that changes bytes, then start the agent again",
        found.algorithm()
    )]
    Checksum { key: String, expected: Digest, found: Digest },
    #[error(
        "cannot complete the file of object '{key}', although all its bytes are there; start the agent again"
    )]
    Finalize { key: String, source: BoxError },
    #[error("there is no file number {}", .0.0)]
    UnknownFile(FileId),
    #[error("the agent is shutting down")]
    ShuttingDown,
}

impl FetchError {
    pub(super) fn new(cause: Cause) -> Self {
        Self(Arc::new(cause))
    }

    /// Errno that the reader's system call should return: ESTALE if the object was replaced or deleted, else EIO. A
    /// full disk is EIO too, because ENOSPC means nothing to a reader. The gate returns the errno if its mechanism can;
    /// fanotify does not support ESTALE (fanotify(7), `FAN_DENY_ERRNO`).
    #[must_use]
    pub fn errno(&self) -> Errno {
        match *self.0 {
            Cause::Changed { .. } => Errno::ESTALE,
            Cause::Origin { .. }
            | Cause::Timeout { .. }
            | Cause::Write { .. }
            | Cause::Checksum { .. }
            | Cause::Finalize { .. }
            | Cause::UnknownFile(_)
            | Cause::ShuttingDown => Errno::EIO,
        }
    }

    /// Errno of the system call that has failed, if there is one.
    pub(super) fn os_errno(&self) -> Option<Errno> {
        let mut causes = std::iter::successors(self.source(), |&cause| cause.source());
        causes.find_map(|cause| cause.downcast_ref::<io::Error>()?.raw_os_error()).map(Errno::from_raw)
    }

    /// Whether the object was replaced or deleted, so that a new listing would show the current version.
    #[must_use]
    pub fn is_changed(&self) -> bool {
        matches!(*self.0, Cause::Changed { .. })
    }

    /// The message followed by those of its causes, for a log line.
    #[must_use]
    pub fn error_chain(&self) -> String {
        error_chain(self)
    }
}

/// Why the latest request failed.
#[derive(Debug, Clone)]
pub struct LastFailure {
    /// The error with its causes.
    pub cause: String,
    /// When it failed, if the host refused the connection.
    pub refused_at: Option<Instant>,
}

impl LastFailure {
    pub(super) fn of(error: &(dyn Error + 'static)) -> Self {
        let is_refused = std::iter::successors(Some(error), |error| Error::source(*error))
            .filter_map(|cause| cause.downcast_ref::<io::Error>())
            .any(|cause| cause.kind() == io::ErrorKind::ConnectionRefused);
        Self { cause: error_chain(error), refused_at: is_refused.then(Instant::now) }
    }
}

impl Default for LastFailure {
    fn default() -> Self {
        Self { cause: "nothing arrives".to_owned(), refused_at: None }
    }
}
