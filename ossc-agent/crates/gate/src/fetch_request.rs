//! The gate's requests for bytes that readers wait for, and the replies. `fetch::Fetcher` implements the trait, and
//! tests bring their own implementation.

use nix::errno::Errno;

use super::mailbox::{Mailbox, Message};
use ossc_base::{ByteRange, FileId};
use ossc_fetch::{FetchCallback, Fetcher};

/// Fetches the bytes that readers wait for.
pub trait RangeFetcher: Send + Sync {
    /// Fetches `range` before all other work, then answers `reply`, at once or from another thread. Called on the
    /// gate's thread, so it must not block.
    fn fetch_range(&self, file: FileId, range: ByteRange, reply: FetchReply);

    /// Answers `reply` when a file that has all its bytes is complete. Must not block either.
    fn await_completion(&self, file: FileId, reply: FetchReply);
}

impl RangeFetcher for Fetcher {
    fn fetch_range(&self, file: FileId, range: ByteRange, reply: FetchReply) {
        self.demand(file, range, reply.into_callback());
    }

    fn await_completion(&self, file: FileId, reply: FetchReply) {
        Self::await_completion(self, file, reply.into_callback());
    }
}

/// Returns the result of one fetch request to the gate. If it is dropped without an answer, the reader gets EIO, so
/// that a lost request causes an error and not an endless wait.
#[derive(Debug)]
pub struct FetchReply {
    ticket: u64,
    mailbox: Mailbox,
    outcome: Result<(), Errno>,
}

impl FetchReply {
    pub(super) fn new(ticket: u64, mailbox: Mailbox) -> Self {
        Self { ticket, mailbox, outcome: Err(Errno::EIO) }
    }

    /// Reports that the range is loaded, or that it can never be loaded and its readers get this errno. Never blocks.
    pub fn send(mut self, outcome: Result<(), Errno>) {
        self.outcome = outcome;
    }

    fn into_callback(self) -> FetchCallback {
        Box::new(move |outcome| self.send(outcome.map_err(|error| error.errno())))
    }
}

impl Drop for FetchReply {
    fn drop(&mut self) {
        self.mailbox.send(Message::Fetched { ticket: self.ticket, outcome: self.outcome });
    }
}
