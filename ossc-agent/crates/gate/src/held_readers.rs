//! Keeps programs blocked until the bytes that they read have been downloaded.
//!
//! A reader is held until the gate answers its fanotify event. The gate's `event_loop` sends all its answers through
//! this module.
//!
//! For each held reader, this module asks the agent's [fetcher](ossc_fetch) to download the missing bytes. The request
//! gets a serial number, its *ticket*, which links the reply to the reader. The event's descriptor number cannot serve
//! that purpose, because a new event may have the same number by the time a late reply arrives.
//!
//! After a successful fetch, the module checks again that the reader's bytes are in the file. They may have been found
//! corrupt and discarded meanwhile.
//!
//! If the agent is killed, the next agent *inherits* the held readers. It finds them in the list `PendingEvents`. So a
//! reader is added to that list before its request is sent, and is removed only after it has been answered.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use nix::errno::Errno;

use super::early_reads::EarlyReads;
use super::gated_file::GatedFile;
use super::mailbox::{FetchReply, Mailbox, RangeFetcher};
use super::metrics::{GateMetrics, WaitingReader};
use ossc_base::{ByteRange, lock, millis};
use ossc_keeper::{PendingEvents, PendingRead};
use ossc_modeldir::Inode;
use ossc_sys::fanotify::{Group, PermissionEvent};
use ossc_sys::process::ProcessIdentity;

/// Logs at `$level` for the first held reader of a file, and at debug level for all others.
macro_rules! log_first {
    ($turn:expr, $level:ident, $($line:tt)*) => {
        if $turn == Turn::First { tracing::$level!($($line)*) } else { tracing::debug!($($line)*) }
    };
}

/// Whether a reader is the first that is held for its file. The log shows later readers only at level debug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    First,
    Later,
}

struct HeldReader {
    event: PermissionEvent,
    file: Arc<dyn GatedFile>,
    /// Further files that must contain `range` before the reader may continue.
    ///
    /// The list is normally empty. But the file of an inherited reader may be unknown. Such a reader waits for `range`
    /// in every incomplete file, one file after the other.
    other_files: Vec<Arc<dyn GatedFile>>,
    /// The bytes that the reader waits for.
    range: ByteRange,
    since: Instant,
    /// The id with which the end of the wait is reported to `GateMetrics`.
    metrics_id: u64,
    turn: Turn,
    /// Whether the range is being fetched a second time, because it was still missing after a successful fetch.
    refetched: bool,
    /// Whether all bytes of the file are loaded, so that the reader only waits until the file is verified.
    awaits_completion: bool,
}

impl HeldReader {
    /// All files that the reader still waits for.
    fn files(&self) -> impl Iterator<Item = &Arc<dyn GatedFile>> {
        self.other_files.iter().chain([&self.file])
    }
}

pub(super) struct HeldReaders {
    shared: Arc<GateContext>,
    fetcher: Box<dyn RangeFetcher>,
    /// The held readers, by the ticket of the request that each is waiting for.
    readers: HashMap<u64, HeldReader>,
    next_ticket: u64,
    /// Whether a reader stays held when its fetch fails.
    keep_on_failure: bool,
}

impl HeldReaders {
    pub(super) fn new(shared: Arc<GateContext>, fetcher: Box<dyn RangeFetcher>) -> Self {
        Self { shared, fetcher, readers: HashMap::new(), next_ticket: 0, keep_on_failure: false }
    }

    /// From now on, keeps a reader held when its fetch fails. This is for an agent that is about to leave its readers
    /// to the next agent, which will fetch their bytes again.
    pub(super) fn keep_on_failure(&mut self) {
        self.keep_on_failure = true;
    }

    pub(super) fn len(&self) -> usize {
        self.readers.len()
    }

    /// Holds a reader and requests its bytes.
    pub(super) fn hold(
        &mut self,
        event: PermissionEvent,
        file: Arc<dyn GatedFile>,
        range: ByteRange,
        turn: Turn,
    ) {
        let path = file.path().display();
        let pid = event.pid;
        log_first!(turn, info, event = "reader_held", %path, pid, %range, "reader held");

        // List the reader for the next agent, in case this agent is killed.
        self.shared.record.insert(event.fd.as_raw_fd(), pid, PendingRead::File(file.inode(), range));
        self.start_wait(event, file, Vec::new(), range, turn);
    }

    /// Holds a reader of an earlier agent until `range` is loaded in all `files`. The reader accesses one of these
    /// files, but it is unknown which one.
    pub(super) fn hold_for_any(
        &mut self,
        event: PermissionEvent,
        mut files: Vec<Arc<dyn GatedFile>>,
        range: ByteRange,
    ) {
        // Without a file to wait for, the reader may continue.
        let Some(file) = files.pop() else {
            self.answer_pending(&event, Ok(()));
            return;
        };

        tracing::info!(
            event = "inherited_reader_held",
            pid = event.pid,
            %range,
            files = files.len() + 1,
            "holding a reader of an unknown file until all incomplete files have its range"
        );
        self.start_wait(event, file, files, range, Turn::Later);
    }

    /// Makes a reader wait for `range` in `file`, and then in each of `other_files`.
    fn start_wait(
        &mut self,
        event: PermissionEvent,
        file: Arc<dyn GatedFile>,
        other_files: Vec<Arc<dyn GatedFile>>,
        range: ByteRange,
        turn: Turn,
    ) {
        let since = Instant::now();
        let waiting = WaitingReader { pid: event.pid, file: file.id(), range, since };
        let metrics_id = self.shared.metrics.on_held(waiting);

        self.start_fetch(HeldReader {
            event,
            file,
            other_files,
            range,
            since,
            metrics_id,
            turn,
            refetched: false,
            awaits_completion: false,
        });
    }

    /// Requests bytes from the fetcher, and returns the request's ticket. If no held reader is stored under that
    /// ticket, the reply is ignored.
    pub(super) fn fetch(&mut self, file: &dyn GatedFile, range: ByteRange) -> u64 {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.fetcher.fetch_range(file.id(), range, FetchReply::new(ticket, self.shared.mailbox.clone()));
        ticket
    }

    fn start_fetch(&mut self, reader: HeldReader) {
        // It is safe to send the request before the reader is in `readers`. Even an immediate reply only goes into the
        // mailbox, which this same thread reads later.
        let ticket = self.fetch(&*reader.file, reader.range);
        self.readers.insert(ticket, reader);
    }

    /// Handles the result of a fetch request. Does nothing if its reader is answered already.
    pub(super) fn on_fetched(&mut self, ticket: u64, outcome: Result<(), Errno>) {
        if self.keep_on_failure && outcome.is_err() {
            return;
        }
        let Some(mut reader) = self.readers.remove(&ticket) else { return };

        // A reader that has waited for the last bytes of a file may exit before a signal could tell it that they are
        // wrong. So it waits for a second reply under the same ticket, which says that the file is verified.
        let was_verified = std::mem::take(&mut reader.awaits_completion);
        let whole = ByteRange::new(0, reader.file.layout().size());

        if !was_verified && outcome.is_ok() && reader.file.covers(whole) {
            self.await_completion(ticket, reader);
        } else if was_verified && self.is_misled(&reader) {
            self.answer_reader(reader, Err(Errno::EIO));
        } else if outcome.is_err() || reader.file.covers(reader.range) {
            // The fetch has failed, or has delivered the bytes.
            self.advance_or_answer(reader, outcome);
        } else {
            // The fetch has succeeded, but the bytes are missing.
            self.refetch_or_deny(reader);
        }
    }

    /// Whether the reader's process has read other bytes of the file earlier than the file has now.
    fn is_misled(&self, reader: &HeldReader) -> bool {
        ProcessIdentity::of(reader.event.pid)
            .is_ok_and(|process| lock(&self.shared.early_reads).is_misled(process, reader.file.inode()))
    }

    /// Keeps holding a reader whose bytes are loaded, until the file's checksum is verified and its times are set.
    fn await_completion(&mut self, ticket: u64, mut reader: HeldReader) {
        reader.awaits_completion = true;
        let file = reader.file.id();
        self.readers.insert(ticket, reader);

        self.fetcher.await_completion(file, FetchReply::new(ticket, self.shared.mailbox.clone()));
    }

    /// Handles a range that is missing after a successful fetch. The bytes may have been found corrupt and discarded
    /// since the fetch, so the fetch is retried once.
    fn refetch_or_deny(&mut self, mut reader: HeldReader) {
        if reader.refetched {
            let path = reader.file.path().display();
            tracing::error!(
                event = "fetched_range_missing",
                %path,
                range = %reader.range,
                "range is missing after two successful fetches; the reader's call fails"
            );
            self.answer_reader(reader, Err(Errno::EIO));
        } else {
            reader.refetched = true;
            self.start_fetch(reader);
        }
    }

    /// Ends a reader's wait for its current file. If `outcome` is a success and the reader has further files,
    /// requests the range in the next file. Otherwise, answers the reader with `outcome`.
    fn advance_or_answer(&mut self, mut reader: HeldReader, outcome: Result<(), Errno>) {
        match reader.other_files.pop() {
            Some(next) if outcome.is_ok() => {
                reader.file = next;
                reader.refetched = false;
                self.start_fetch(reader);
            }
            _ => self.answer_reader(reader, outcome),
        }
    }

    /// Ends the waits for a file that has become complete. A reader whose bytes are missing nevertheless fails with
    /// EIO.
    pub(super) fn on_file_complete(&mut self, inode: Inode) {
        let readers: Vec<_> = self.readers.extract_if(|_, reader| reader.file.inode() == inode).collect();
        for (_, reader) in readers {
            let outcome = if reader.file.covers(reader.range) { Ok(()) } else { Err(Errno::EIO) };
            self.advance_or_answer(reader, outcome);
        }
    }

    /// Answers all readers. A reader continues if its bytes are loaded, and fails with EIO otherwise.
    pub(super) fn answer_all(&mut self) {
        for (_, reader) in std::mem::take(&mut self.readers) {
            let is_loaded = reader.files().all(|file| file.covers(reader.range));
            let outcome = if is_loaded { Ok(()) } else { Err(Errno::EIO) };
            self.answer_reader(reader, outcome);
        }
    }

    /// Fails all readers of one file, including the inherited readers that may be reading this file.
    pub(super) fn fail(&mut self, inode: Inode, errno: Errno) {
        self.deny_matching(errno, |reader| reader.files().any(|file| file.inode() == inode));
    }

    /// Fails all readers of one process, so that the process can run the handler of a pending signal.
    pub(super) fn interrupt(&mut self, pid: u32) {
        // EINTR would fit better, but the kernel does not accept it as an answer.
        self.deny_matching(Errno::EIO, |reader| reader.event.pid == pid);
    }

    fn deny_matching(&mut self, errno: Errno, is_match: impl Fn(&HeldReader) -> bool) {
        let readers: Vec<_> = self.readers.extract_if(|_, reader| is_match(reader)).collect();
        for (_, reader) in readers {
            self.answer_reader(reader, Err(errno));
        }
    }

    fn answer_reader(&self, reader: HeldReader, outcome: Result<(), Errno>) {
        let HeldReader { event, file, range, since, metrics_id, turn, .. } = reader;

        let wait = since.elapsed();
        self.shared.metrics.on_released(metrics_id, wait);
        if outcome.is_ok()
            && let Ok(process) = ProcessIdentity::of(event.pid)
        {
            lock(&self.shared.early_reads).record(process, file.inode(), range);
        }
        self.answer_pending(&event, outcome);

        let path = file.path().display();
        let pid = event.pid;
        let wait_ms = millis(wait);
        match outcome {
            Ok(()) => {
                log_first!(turn, info, event = "reader_released", %path, pid, %range, wait_ms, "reader released");
            }
            Err(errno) => log_first!(
                turn,
                warn,
                event = "reader_denied",
                %path,
                pid,
                %range,
                wait_ms,
                %errno,
                "reader denied; its call fails with this errno"
            ),
        }
    }

    /// Answers an event that is listed in `PendingEvents`, and removes the event from that list. The removal must
    /// happen before the event's descriptor is closed, because the next event may get the same descriptor number.
    pub(super) fn answer_pending(&self, event: &PermissionEvent, outcome: Result<(), Errno>) {
        self.answer(event, outcome);
        self.shared.record.remove(event.fd.as_raw_fd());
    }

    /// Fails a reader of an earlier agent. Only the descriptor number of the reader's event is still known.
    pub(super) fn deny_by_number(&self, number: RawFd) {
        self.shared.metrics.on_denied();
        if let Err(error) = self.shared.group.deny_fd(number, Errno::EIO) {
            tracing::debug!(
                event = "reader_already_answered",
                %error,
                number,
                "a reader of an earlier agent was already answered"
            );
        }
        self.shared.record.remove(number);
    }

    /// Sends the answer for an event to the kernel.
    ///
    /// If the kernel rejects the answer, the error is only logged, because no caller could act on it.
    pub(super) fn answer(&self, event: &PermissionEvent, outcome: Result<(), Errno>) {
        let sent = match outcome {
            Ok(()) => self.shared.group.allow(event),
            Err(errno) => {
                self.shared.metrics.on_denied();
                self.shared.group.deny(event, errno)
            }
        };

        match sent {
            Ok(()) => {}
            // The kernel no longer knows the event. So another process with the same fanotify group has answered it. A
            // killed reader cannot be the cause, because the kernel still accepts an answer for such a reader
            // (`finish_permission_event` in Linux).
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                tracing::debug!(
                    event = "reader_already_answered",
                    pid = event.pid,
                    "a reader was already answered"
                );
            }
            Err(error) => tracing::error!(
                event = "reader_answer_failed",
                %error,
                pid = event.pid,
                "cannot answer a reader, which stays held; hint: kill it with SIGKILL"
            ),
        }
    }
}

/// State that the `Gate` and its thread share.
#[derive(Debug)]
pub(super) struct GateContext {
    pub(super) group: Group,
    /// The list of held readers, from which the next agent learns about them if this agent is killed.
    pub(super) record: PendingEvents,
    pub(super) early_reads: Mutex<EarlyReads>,
    pub(super) mailbox: Mailbox,
    pub(super) metrics: GateMetrics,
}
