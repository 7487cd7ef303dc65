//! The errors of a download: why one request ended, and why blocks failed permanently.
//!
//! A file is downloaded in blocks, from the *origin* (its bucket or hub) or from a *peer* (another node). A failed
//! request yields a [`RequestError`], which determines whether and how the request is retried.
//!
//! If retries do not help, the result is a [`FetchError`]. Programs that are blocked in a read of those blocks (the
//! *readers*) then get an errno, and the log gets the message.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use nix::errno::Errno;

use super::retry::Failure;
use ossc_base::{ByteRange, Digest, FileId, error_chain};
use ossc_modeldir::Error as FileError;
use ossc_origin::{Error as OriginError, ServiceError};

/// A worker thread could not be started.
#[derive(Debug, thiserror::Error)]
#[error("cannot start fetch thread {number}; hint: check the limits on threads and open files")]
pub struct StartError {
    pub(super) number: u32,
    pub(super) source: io::Error,
}

/// Why a request ended before its last byte.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    #[error(transparent)]
    Origin(#[from] ossc_origin::Error),
    #[error(transparent)]
    Peer(#[from] ossc_peer::BodyError),
    #[error(transparent)]
    Write(#[from] ossc_modeldir::Error),
    /// The body ends before its range, although the response promised the whole range.
    #[error("the response body ended at byte {at} of the object, {missing} bytes too early")]
    ShortBody { at: u64, missing: u64 },
    #[error("cannot read back the received bytes: another program has truncated the file")]
    LostBytes,
    /// The request has received nothing for too long.
    ///
    /// `silent` is true if the request's network interface (NIC) receives nothing at all, while another NIC still
    /// works.
    #[error("the request stalled: the source or its name server does not answer")]
    Stalled { silent: bool },
    /// The request is far slower than the others.
    ///
    /// `blames_nic` is true if the faster requests use another NIC. The slow request's NIC is then the suspected cause.
    #[error("the request is far slower than the others")]
    Straggler { blames_nic: bool },
    /// The request moves to another NIC, for one of two reasons:
    /// - The download is about to end, and the other NIC is faster.
    /// - The other NIC had failed, and is being tried again.
    #[error("the request continues through NIC {nic}")]
    Moved { nic: usize },
    /// The request was aborted on purpose, and its remaining bytes are back in the queue.
    #[error("the request was ended early, so that other connections can fetch its remaining bytes")]
    Preempted,
    #[cfg(test)]
    #[error("scripted fault")]
    Scripted(RetryAction),
}

/// Reaction to a failed request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryAction {
    /// Retry on a new connection.
    TryAgain,
    /// Retry later, because the origin throttles requests.
    SlowDown,
    /// Fail the whole file, because the object has changed since the model's files were listed.
    GiveUpFile,
    /// Fail the block, because a retry cannot help.
    GiveUp,
}

impl RequestError {
    pub(super) fn action(&self) -> RetryAction {
        match self {
            Self::Origin(error) if error.is_changed() => RetryAction::GiveUpFile,
            Self::Origin(error) if error.is_throttled() => RetryAction::SlowDown,
            Self::Origin(error) if !error.is_retryable() => RetryAction::GiveUp,
            #[cfg(test)]
            Self::Scripted(action) => *action,
            _ => RetryAction::TryAgain,
        }
    }

    /// The kind of this failure, for the rule in [`crate::retry`]. A broken connection counts as an outage here, because
    /// only its [`Transfer`](crate::transfer::Transfer) knows whether the source had answered.
    pub(super) fn failure(&self) -> Failure {
        match (self, self.action()) {
            (Self::Write(error), _) if matches!(write_errno(error), Errno::ENOSPC | Errno::EDQUOT) => {
                Failure::DiskFull
            }
            (Self::Write(_), _) => Failure::Unwritable,
            (Self::LostBytes, _) => Failure::LostBytes,
            (Self::Origin(OriginError::Protocol { .. }), _) => Failure::InvalidResponse,
            (_, RetryAction::TryAgain) => Failure::Outage,
            (_, RetryAction::SlowDown) => Failure::Throttled,
            (_, RetryAction::GiveUp | RetryAction::GiveUpFile) => Failure::Refused,
        }
    }
}

/// The errno with which a write failed.
pub(super) fn write_errno(error: &FileError) -> Errno {
    let os_error = match error {
        FileError::Write { source, .. } | FileError::Io { source, .. } => source.raw_os_error(),
        _ => None,
    };
    os_error.map_or(Errno::EIO, Errno::from_raw)
}

/// Underlying error of any type.
pub(super) type BoxError = Box<dyn Error + Send + Sync>;

/// Permanent failure of blocks. All affected readers share one value, which is cheap to clone.
#[derive(Debug, Clone, thiserror::Error)]
#[error(transparent)]
pub struct FetchError(Arc<Cause>);

/// Cause of a permanent failure.
#[derive(Debug, thiserror::Error)]
pub(super) enum Cause {
    /// The object was replaced or deleted after the model's files were listed.
    #[error(transparent)]
    Changed(RequestError),
    #[error("cannot fetch bytes {range} of '{key}' (a new read retries)")]
    Origin { key: String, range: ByteRange, source: RequestError },
    #[error(
        "readers of '{key}' timed out after {seconds} s (--reader-timeout) waiting for data (a new read \
         retries)"
    )]
    Timeout { key: String, seconds: u64, source: LastFailure },
    #[error(
        "cannot write bytes {range} of '{key}' to its file; \
         hint: free space on the disk or repair it, then read again"
    )]
    Write { key: String, range: ByteRange, source: ossc_modeldir::Error },
    #[error(
        "'{key}' has {} {found} instead of {expected}, even after fetching it again; the source is \
         damaged, or a proxy changes bytes; hint: upload the object again, or check the proxy",
        found.algorithm()
    )]
    Checksum { key: String, expected: Digest, found: Digest },
    #[error("cannot complete '{key}', although all its bytes have arrived; hint: start again")]
    Finalize { key: String, source: BoxError },
    #[error("there is no file number {}", .0.0)]
    UnknownFile(FileId),
    #[error("the load is stopping")]
    ShuttingDown,
}

impl FetchError {
    /// The errno that a reader's system call returns, whatever the cause of the failure. A more specific errno would
    /// not help: ENOSPC means nothing to a reader, and fanotify cannot return ESTALE (fanotify(7), `FAN_DENY_ERRNO`).
    pub const ERRNO: Errno = Errno::EIO;

    pub(super) fn new(cause: Cause) -> Self {
        Self(Arc::new(cause))
    }

    /// Whether the object was replaced or deleted, so that a new listing would show the current version.
    #[must_use]
    pub fn is_changed(&self) -> bool {
        matches!(*self.0, Cause::Changed(_))
    }

    /// Whether the only cause is that the load is shutting down. Nothing is wrong with the bytes or their source
    /// then.
    #[must_use]
    pub fn is_shutdown(&self) -> bool {
        matches!(*self.0, Cause::ShuttingDown)
    }

    /// Converts this failure into an error of the crate `origin`, which is the type that a failed load reports.
    ///
    /// `target` names the source of the model. If the store answered with an error, the result keeps the status and
    /// the code of that answer.
    #[must_use]
    pub fn to_origin_error(&self, target: &str) -> OriginError {
        let target = target.to_owned();
        let reason = self.error_chain();

        match &*self.0 {
            Cause::Changed(RequestError::Origin(OriginError::Service(answer)))
            | Cause::Origin { source: RequestError::Origin(OriginError::Service(answer)), .. }
            | Cause::Timeout { source: LastFailure { answer: Some(answer), .. }, .. } => {
                OriginError::Service(answer.clone())
            }
            Cause::Origin { source: RequestError::Origin(OriginError::Transport { .. }), .. }
            | Cause::Timeout { .. } => {
                OriginError::Transport { target, step: "fetching", source: io::Error::other(reason) }
            }
            // No other variant fits the remaining causes. `Listing` is used because it carries a free text.
            _ => OriginError::Listing { target, reason },
        }
    }

    /// The message, followed by the messages of its causes, for a log line.
    #[must_use]
    pub fn error_chain(&self) -> String {
        error_chain(self)
    }
}

/// Why the latest request failed. If readers time out, this is reported as the cause.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{cause}")]
pub struct LastFailure {
    /// The error with its causes.
    pub cause: String,
    /// When the request failed. Set only if the host refused the connection.
    pub refused_at: Option<Instant>,
    /// The error that the store answered with, if any.
    answer: Option<Box<ServiceError>>,
}

impl LastFailure {
    pub(super) fn new(error: &RequestError) -> Self {
        let is_refused = matches!(
            error,
            RequestError::Origin(OriginError::Transport { source, .. })
                if source.kind() == io::ErrorKind::ConnectionRefused
        );
        let answer = match error {
            RequestError::Origin(OriginError::Service(answer)) => Some(answer.clone()),
            _ => None,
        };
        Self { cause: error_chain(error), refused_at: is_refused.then(Instant::now), answer }
    }
}

impl Default for LastFailure {
    fn default() -> Self {
        Self { cause: "no data is arriving".to_owned(), refused_at: None, answer: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_have_their_kinds_of_failure() {
        let invalid = OriginError::Protocol { target: String::new(), reason: String::new() };
        let write = |errno: Errno| FileError::io("write", "file".as_ref())(io::Error::from(errno)).into();
        for (error, failure) in [
            (invalid.into(), Failure::InvalidResponse),
            (RequestError::LostBytes, Failure::LostBytes),
            (RequestError::Stalled { silent: false }, Failure::Outage),
            (write(Errno::ENOSPC), Failure::DiskFull),
            (write(Errno::EROFS), Failure::Unwritable),
        ] {
            assert_eq!(error.failure(), failure, "{error}");
        }
    }

    #[test]
    fn errors_map_to_retry_actions() {
        let target = || "oss://bucket/key".to_owned();
        for (error, action) in [
            (ossc_origin::Error::ShortBody { target: target(), missing: 1 }, RetryAction::TryAgain),
            (ossc_origin::Error::Stalled { target: target(), bytes: 0, seconds: 20 }, RetryAction::TryAgain),
            (
                ossc_origin::Error::Changed {
                    target: target(),
                    expected: "a".into(),
                    found: "b".into(),
                    cause: "",
                    advice: "",
                },
                RetryAction::GiveUpFile,
            ),
            (ossc_origin::Error::Range { target: target(), start: 0, end: 2, size: 1 }, RetryAction::GiveUp),
        ] {
            let text = error.to_string();
            assert_eq!(RequestError::from(error).action(), action, "{text}");
        }
    }
}
