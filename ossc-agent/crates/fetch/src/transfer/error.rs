//! Errors of a transfer, by which `worker` decides how it continues.

use crate::connection::RequestError;

/// Why a try ended early.
#[derive(Debug)]
pub(crate) enum TransferError {
    Connection(RequestError),
    /// The request stalled while others make progress; `silent` if its NIC receives nothing.
    Stalled {
        silent: bool,
    },
    /// The request is far slower than those through another NIC.
    Straggler,
    /// The connection has moved to this NIC, and the request continues there. Either all missing blocks are in flight (endgame)
    /// and the NIC is faster, or it was down and is tried again.
    Moved {
        nic: usize,
    },
    /// The request has ended early, and its rest is in the queue again.
    Preempted,
    Write(ossc_modeldir::Error),
}

impl From<RequestError> for TransferError {
    fn from(error: RequestError) -> Self {
        Self::Connection(error)
    }
}

/// A body that ends before its range, although the response promised the whole range.
#[derive(Debug, thiserror::Error)]
#[error("the response body ended at byte {at} of the object, {missing} bytes too early")]
pub(super) struct ShortBody {
    pub(super) at: u64,
    pub(super) missing: u64,
}

/// Received bytes that the file does not have.
#[derive(Debug, thiserror::Error)]
#[error("the file has lost bytes, because another program has shortened it")]
pub(super) struct LostBytes;
