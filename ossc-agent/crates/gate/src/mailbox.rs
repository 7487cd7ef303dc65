//! Messages to the gate's thread, including the replies to its fetch requests.
//!
//! When the gate holds a reader, its thread asks the [fetcher](ossc_fetch) for the missing bytes, and lets the reader
//! continue when the reply arrives here.
//!
//! The thread sleeps in poll(2), so a message also writes to an eventfd to wake it. Sending never blocks, and has no
//! effect after the thread has exited.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};

use nix::errno::Errno;
use nix::sys::eventfd::{EfdFlags, EventFd};

use super::gated_file::GatedFile;
use ossc_base::{ByteRange, FileId};
use ossc_fetch::{FetchCallback, FetchError, Fetcher};
use ossc_keeper::InheritedEvent;
use ossc_modeldir::Inode;

pub(super) enum Message {
    /// The file is about to be marked with fanotify.
    AddFile(Arc<dyn GatedFile>),
    /// All files have been added, so start to read events from the kernel. First take over these readers, which an
    /// earlier agent left blocked.
    StartListening(Vec<InheritedEvent>),
    /// The file is complete and its mark is removed.
    Release(Inode),
    /// The file cannot be completed, so its readers fail with this errno.
    Fail(Inode, Errno),
    /// A fetch request has finished.
    Fetched {
        /// The request's serial number, which identifies the waiting reader.
        ticket: u64,
        /// `Ok` if the requested bytes are loaded.
        outcome: Result<(), Errno>,
    },
    /// Fail the held calls of the process with this pid, because a signal is waiting to terminate it.
    Interrupt(u32),
    /// Answer all held readers, and block no new readers. The thread drops the sender when it has answered them.
    Stop(Sender<()>),
    /// From now on, keep a reader held if its fetch fails. The next agent will answer that reader.
    KeepOnFailure,
    /// Exit at once and leave all held readers to the next agent. The sender is dropped when the thread exits.
    Detach(Sender<()>),
    /// Exit once the kernel's queue is empty.
    Quit,
}

/// Sends messages to the gate's thread.
#[derive(Debug, Clone)]
pub(super) struct Mailbox {
    messages: Sender<Message>,
    wake: Arc<EventFd>,
}

impl Mailbox {
    pub(super) fn new() -> io::Result<(Self, Receiver<Message>)> {
        let wake = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        let (messages, received) = mpsc::channel();
        Ok((Self { messages, wake: Arc::new(wake) }, received))
    }

    /// Sends a message and wakes the thread.
    pub(super) fn send(&self, message: Message) {
        self.send_without_wake(message);
        // The write fails only when the eventfd's counter is at its limit, and then the thread is awake already.
        self.wake.write(1).ok();
    }

    /// Sends a message without waking the thread.
    ///
    /// `AddFile` needs no wake-up: if an event names an unknown file, the thread reads its messages before it decides.
    pub(super) fn send_without_wake(&self, message: Message) {
        // Sending fails only when the thread has exited. A caller that waits for an answer then finds its channel
        // closed.
        self.messages.send(message).ok();
    }

    /// A descriptor that becomes readable when `send` is called.
    pub(super) fn wake_fd(&self) -> BorrowedFd<'_> {
        self.wake.as_fd()
    }

    /// Makes `wake_fd` unreadable again. Call it before the messages are read.
    pub(super) fn clear_wake(&self) {
        // The read fails only when the eventfd is unreadable already.
        self.wake.read().ok();
    }
}

/// Fetches the bytes that readers wait for.
pub trait RangeFetcher: Send + Sync {
    /// Fetches `range` before all other work, then answers `reply`, at once or from another thread. Called on the
    /// gate's thread, so it must not block.
    fn fetch_range(&self, file: FileId, range: ByteRange, reply: FetchReply);

    /// Answers `reply` when the file is complete. All its bytes are already loaded, but they may not be verified yet.
    /// This method must not block either.
    fn await_completion(&self, file: FileId, reply: FetchReply);
}

impl RangeFetcher for Fetcher {
    fn fetch_range(&self, file: FileId, range: ByteRange, reply: FetchReply) {
        self.demand(file, range, reply.into_callback());
    }

    fn await_completion(&self, file: FileId, reply: FetchReply) {
        // This calls the fetcher's own method of the same name, so it is no recursion.
        Self::await_completion(self, file, reply.into_callback());
    }
}

/// Returns the result of one fetch request to the gate. If a `FetchReply` is dropped without an answer, the reader
/// fails with EIO, so that a lost request causes an error and not an endless wait.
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

    /// Reports the result without blocking. `Ok` means that the range is loaded. An errno means that the range can
    /// never be loaded, and its readers fail with that errno.
    pub fn send(mut self, outcome: Result<(), Errno>) {
        // Only store the outcome. `self` is dropped at the end of this method, and `Drop` sends the message.
        self.outcome = outcome;
    }

    fn into_callback(self) -> FetchCallback {
        Box::new(move |outcome| self.send(outcome.map_err(|_| FetchError::ERRNO)))
    }
}

impl Drop for FetchReply {
    fn drop(&mut self) {
        self.mailbox.send(Message::Fetched { ticket: self.ticket, outcome: self.outcome });
    }
}
