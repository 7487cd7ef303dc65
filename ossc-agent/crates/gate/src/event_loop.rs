//! The event loop of the gate, which blocks readers until their bytes have arrived.
//!
//! The agent puts a fanotify mark on each incomplete file. When a reader accesses such a file, the kernel blocks the
//! call and sends a permission event. The gate's thread answers these events. It allows the call, fails the call, or
//! holds the reader until the bytes have arrived (module `held_readers`).
//!
//! The thread owns all state of the gate. The rest of the agent sends it messages through `mailbox`. The thread reads
//! no events until it has been told about all marked files. It then first takes over the readers that an earlier agent
//! left blocked.
//!
//! Most readers find their bytes loaded, so that path is kept short. One read(2) fetches a whole batch of events. For
//! each event, the thread identifies the file and the byte range, checks that the range is downloaded, and answers.
//! Only then does it report the access to the *observer*, another thread that learns the order of reads.
//!
//! When in doubt, the gate does not let a reader continue:
//! - An event of an unknown inode is denied with EIO. The agent marks only model files, so the inode must be a model
//!   file that the gate fails to recognise. The reader could see zeros in place of missing bytes.
//! - If the thread can no longer read or parse events, it stops listening and logs an error. It still answers the
//!   readers that it already holds. All other readers keep waiting.
//!
//! An event of a complete file is allowed. Such an event was queued just before the agent removed the file's mark.

use std::collections::HashMap;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};
use std::{io, thread};

use nix::errno::Errno;
use nix::sys::stat::fstat;

use super::caller;
use super::caller::{ProcessCache, widen_for_mmap};
use super::capacity::Capacity;
use super::decision::{Verdict, decide, required_range};
use super::gated_file::GatedFile;
use super::held_readers::{GateContext, HeldReaders, Turn};
use super::mailbox::{Message, RangeFetcher};
use super::mode::Mode;
use super::opener::OpenPolicy;
use ossc_base::{Access, AccessKind, ByteRange, lock};
use ossc_keeper::{InheritedEvent, PendingRead};
use ossc_modeldir::Inode;
use ossc_sys::fanotify::{EventBuffer, MAX_BATCH_EVENTS, MalformedRecord, PermissionEvent};
use ossc_sys::process::{ProcessIdentity, monotonic_ns};
use ossc_sys::procfs::is_own_thread;

/// How long the thread keeps checking for another event in a busy loop before it sleeps.
///
/// Most of an event's cost is the time that it takes to wake the thread. A reader of loaded bytes sends its next event
/// within this time, so polling saves the wake-up. Polling reduced the time per read from 51 to 20 us (one reader,
/// reads of 4 KiB, a virtual machine with two CPUs). The thread yields between the polls, so that it takes no CPU time
/// from threads that have work.
const BUSY_POLL_TIME: Duration = Duration::from_micros(20);

/// How the gate treats the readers of one file.
enum FileState {
    /// Readers wait for missing bytes.
    Gated {
        file: Arc<dyn GatedFile>,
        /// Whether a blocked reader of this file was already logged. Only the first reader is logged at level info, and
        /// later readers at level debug.
        logged: bool,
    },
    /// Readers fail with this errno.
    Failed(Errno),
    /// The file is complete.
    Released,
}

/// The byte ranges of one read or mapping.
struct ReadRanges {
    /// The bytes that the call asks for. The observer receives this range.
    requested: ByteRange,
    /// The bytes that must be loaded before the call continues. For a mapping, this is the whole file.
    required: ByteRange,
}

/// The thread behind an event.
#[derive(Clone, Copy)]
struct Reader {
    tid: u32,
    /// See [`ProcessCache::process_of`].
    process: Option<ProcessIdentity>,
}

impl Reader {
    /// The id of the process, or that of the thread if the process is unknown.
    fn pid(self) -> u32 {
        self.process.map_or(self.tid, ProcessIdentity::pid)
    }
}

/// The state of the gate's thread.
pub(super) struct GateThread {
    shared: Arc<GateContext>,
    mode: Mode,
    capacity: Capacity,
    /// The channel to the observer.
    accesses: Sender<Access>,
    messages: Receiver<Message>,
    files: HashMap<Inode, FileState>,
    held: HeldReaders,
    /// Finds the process id that belongs to the thread id in an event.
    processes: ProcessCache,
    open_policy: OpenPolicy,
    /// Whether the thread knows every marked file, and may therefore read events.
    listening: bool,
    /// Whether the agent has stopped downloading. A reader of missing bytes is then denied instead of held.
    stopping: bool,
    /// Whether the thread should exit once the kernel's queue is empty.
    quitting: bool,
    /// Set when the agent leaves its readers to a later agent. The thread then exits at once, without answering the
    /// held readers. Nothing is sent through this sender. Dropping it wakes the caller of `Gate::detach`.
    detaching: Option<Sender<()>>,
    /// Whether the thread has stopped reading events because of an error.
    broken: bool,
}

impl GateThread {
    pub(super) fn new(
        shared: Arc<GateContext>,
        mode: Mode,
        capacity: Capacity,
        fetcher: impl RangeFetcher + 'static,
        accesses: Sender<Access>,
        messages: Receiver<Message>,
    ) -> Self {
        Self {
            held: HeldReaders::new(Arc::clone(&shared), Box::new(fetcher)),
            processes: ProcessCache::default(),
            open_policy: OpenPolicy::default(),
            shared,
            mode,
            capacity,
            accesses,
            messages,
            files: HashMap::new(),
            listening: false,
            stopping: false,
            quitting: false,
            detaching: None,
            broken: false,
        }
    }

    /// Handles messages and events until `Message::Quit` or `Message::Detach` arrives.
    pub(super) fn run(mut self) {
        let mut buffer = self.shared.record.buffer();
        let mut last_event = Instant::now();

        loop {
            self.drain_messages();
            if self.detaching.is_some() {
                return;
            }

            let may_have_more_events = self.read_events(&mut buffer);
            if may_have_more_events {
                last_event = Instant::now();
            } else if self.quitting {
                return;
            } else if last_event.elapsed() < BUSY_POLL_TIME {
                thread::yield_now();
            } else if let Err(error) = self.wait() {
                tracing::error!(
                    event = "gate_poll_failed",
                    %error,
                    "cannot poll for fanotify events; the gate stops"
                );
                self.stop_listening();
                return;
            }
        }
    }

    /// Sleeps until there is a message, or an event that may be read.
    fn wait(&self) -> io::Result<()> {
        // If the gate has no room for another reader, do not poll the group. New events stay in the kernel's queue.
        let group = if self.free_slots() > 0 { Some(self.shared.group.as_fd()) } else { None };

        let [has_message, _] = ossc_sys::wait::readable([Some(self.shared.mailbox.wake_fd()), group], None)?;
        if has_message {
            self.shared.mailbox.clear_wake();
        }
        Ok(())
    }

    /// Returns how many events the thread may read now. Each event may become a held reader, and the number of held
    /// readers is limited.
    fn free_slots(&self) -> usize {
        if self.broken || !self.listening {
            0
        } else {
            self.capacity.remaining(self.held.len()).min(MAX_BATCH_EVENTS)
        }
    }

    fn drain_messages(&mut self) {
        while self.detaching.is_none()
            && let Ok(message) = self.messages.try_recv()
        {
            self.on_message(message);
        }
    }

    fn on_message(&mut self, message: Message) {
        match message {
            Message::AddFile(file) => {
                self.files.insert(file.inode(), FileState::Gated { file, logged: false });
            }
            Message::StartListening(inherited_events) => {
                self.listening = true;
                for inherited in inherited_events {
                    self.take_over(inherited);
                }
            }
            Message::Release(inode) => {
                self.files.insert(inode, FileState::Released);
                self.held.on_file_complete(inode);
            }
            Message::Fail(inode, errno) => {
                self.files.insert(inode, FileState::Failed(errno));
                self.held.fail(inode, errno);
            }
            Message::Fetched { ticket, outcome } => self.held.on_fetched(ticket, outcome),
            Message::Interrupt(pid) => self.held.interrupt(pid),
            Message::Stop(answered) => {
                self.stopping = true;
                self.held.answer_all();
                // Dropping the sender tells the waiting thread that all held readers have been answered.
                drop(answered);
            }
            Message::KeepOnFailure => self.held.keep_on_failure(),
            Message::Detach(detached) => self.detaching = Some(detached),
            Message::Quit => self.quitting = true,
        }
    }

    /// Reads one batch of events. Returns whether there may be more.
    fn read_events(&mut self, buffer: &mut EventBuffer) -> bool {
        let free_slots = self.free_slots();
        if free_slots == 0 {
            return false;
        }

        let batch = match self.shared.group.read(self.mode.mark(), free_slots, buffer) {
            Ok(batch) => batch,
            Err(error) => return self.on_read_error(&error),
        };

        for event in batch {
            match event {
                Ok(event) => self.on_event(event),
                Err(malformed) => {
                    tracing::error!(
                        event = "fanotify_event_malformed",
                        %malformed,
                        "cannot parse a fanotify event; its reader stays held"
                    );
                    // If the kernel uses an unknown version of the format, no later event can be parsed either.
                    if matches!(malformed, MalformedRecord::Version(_)) {
                        self.stop_listening();
                    }
                }
            }
        }

        buffer.clear();
        true
    }

    /// Handles a failed read of events. Returns whether there may be more events.
    fn on_read_error(&mut self, error: &io::Error) -> bool {
        match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::EAGAIN) => false,
            Some(Errno::EINTR) => true,
            // No event was read, and another attempt would fail in the same way.
            Some(Errno::EINVAL | Errno::EFAULT | Errno::EBADF) | None => {
                tracing::error!(
                    event = "gate_read_failed",
                    %error,
                    "cannot read fanotify events; the gate stops, and readers of incomplete files wait; hint: \
                     restart the agent"
                );
                self.stop_listening();
                false
            }
            // Any other error means that the kernel could not open a descriptor for one event, and has denied that
            // event.
            Some(_) => {
                tracing::error!(
                    event = "event_descriptor_failed",
                    %error,
                    "the kernel could not open a descriptor for an event, so the reader's call failed"
                );
                self.shared.metrics.on_denied();
                true
            }
        }
    }

    fn stop_listening(&mut self) {
        tracing::error!(
            event = "gate_broken",
            "the gate is broken: readers of incomplete files wait until the agent is restarted"
        );
        self.broken = true;
        self.shared.metrics.on_broken();
    }

    /// Takes over one reader that an earlier agent left blocked.
    fn take_over(&mut self, inherited: InheritedEvent) {
        let InheritedEvent { number, pid, wanted, reserved_fd } = inherited;
        let Some(fd) = reserved_fd else {
            // An answer identifies its event by the descriptor number that the event had in the earlier agent. Holding
            // the reader is safe only if this process reserves that number, so that no new event gets it. Here, an
            // unrelated descriptor already has the number, and may free it at any time. So fail the reader now, while
            // the number is still unambiguous.
            tracing::warn!(
                event = "reader_takeover_failed",
                pid,
                number,
                "cannot take over a held reader, because its descriptor number is in use; its call fails"
            );
            self.held.deny_by_number(number);
            return;
        };

        let event = PermissionEvent { fd, pid, range: None, is_open: false };
        match wanted {
            PendingRead::File(inode, range) => self.take_over_read(event, inode, range),
            PendingRead::AnyFile(range) => match self.candidate_files() {
                Some(files) if !self.stopping => self.held.hold_for_any(event, files, range),
                _ => self.held.answer_pending(&event, Err(Errno::EIO)),
            },
        }
    }

    /// Holds or answers an inherited reader whose file is known.
    fn take_over_read(&mut self, event: PermissionEvent, inode: Inode, range: ByteRange) {
        match self.files.get(&inode) {
            Some(FileState::Gated { file, .. }) => {
                match decide(range, |range| file.covers(range), self.stopping) {
                    Verdict::Allow => self.held.answer_pending(&event, Ok(())),
                    Verdict::Deny(errno) => self.held.answer_pending(&event, Err(errno)),
                    Verdict::Hold => self.held.hold(event, Arc::clone(file), range, Turn::Later),
                }
            }
            Some(FileState::Failed(errno)) => self.held.answer_pending(&event, Err(*errno)),
            Some(FileState::Released) => self.held.answer_pending(&event, Ok(())),
            None => self.held.answer_pending(&event, Err(Errno::EIO)),
        }
    }

    /// Returns all incomplete files, or `None` if one of them has failed.
    ///
    /// This is for an inherited reader whose file the earlier agent did not record. Such a reader could be reading
    /// any of these files. If one has failed, the gate can never know that the reader's bytes have arrived.
    fn candidate_files(&self) -> Option<Vec<Arc<dyn GatedFile>>> {
        let mut candidates = Vec::new();
        for state in self.files.values() {
            match state {
                FileState::Gated { file, .. } => candidates.push(Arc::clone(file)),
                FileState::Failed(_) => return None,
                FileState::Released => {}
            }
        }
        Some(candidates)
    }

    /// Allows, holds or denies the reader of one event.
    fn on_event(&mut self, event: PermissionEvent) {
        let inode = match fstat(&event.fd) {
            Ok(stat) => Inode { dev: stat.st_dev, ino: stat.st_ino },
            Err(errno) => {
                tracing::error!(
                    event = "reader_file_unknown",
                    %errno,
                    pid = event.pid,
                    "cannot determine which file a reader accesses (fstat); its call fails"
                );
                return self.held.answer(&event, Err(Errno::EIO));
            }
        };

        let is_unknown_or_released = matches!(self.files.get(&inode), None | Some(FileState::Released));
        if is_unknown_or_released {
            // The file may have become gated a moment ago. The agent always sends `AddFile` before it marks a file,
            // but that message may have arrived after the last `drain_messages`. So handle the pending messages
            // before deciding.
            self.drain_messages();
        }

        match self.files.get(&inode) {
            Some(FileState::Gated { file, .. }) => {
                let file = Arc::clone(file);
                let reader = Reader { tid: event.pid, process: self.processes.process_of(event.pid) };
                if is_own_thread(reader.tid) {
                    // The gate never blocks the agent's own threads, and does not report their accesses.
                    self.held.answer(&event, Ok(()));
                } else if event.is_open {
                    self.on_open(event, reader, file);
                } else {
                    self.on_read(event, reader, file);
                }
            }
            Some(FileState::Released) => self.held.answer(&event, Ok(())),
            // The remaining cases are failed and unknown files. Only the agent's own threads may access them.
            _ if is_own_thread(event.pid) => self.held.answer(&event, Ok(())),
            Some(FileState::Failed(errno)) => self.held.answer(&event, Err(*errno)),
            None => {
                tracing::error!(
                    event = "unknown_file_denied",
                    ?inode,
                    pid = event.pid,
                    "a reader accessed a marked file that the gate does not know; its call fails"
                );
                self.held.answer(&event, Err(Errno::EIO));
            }
        }
    }

    /// Handles an open(2), which either waits for the whole file or continues at once.
    ///
    /// `Mode::Open` is for kernels that cannot block mmap(2). An open(2) therefore waits, unless the process is known
    /// not to map the file. In `Mode::PreContent`, each later read or mapping waits for its own bytes. An open(2)
    /// therefore continues, unless `OpenPolicy` has a reason to make it wait.
    fn on_open(&mut self, event: PermissionEvent, reader: Reader, file: Arc<dyn GatedFile>) {
        let path = file.path().display();
        let pid = reader.pid();
        if self.mode != Mode::Open {
            let Some(why) = self.open_policy.whole_file_reason(event.fd.as_fd(), pid) else {
                return self.held.answer(&event, Ok(()));
            };
            tracing::info!(event = "whole_file_required", %path, pid, %why, "open(2) waits for the whole file");
        } else if caller::open_may_pass(&event, pid, &*file) {
            tracing::debug!(event = "open_passed", %path, pid, "open(2) does not wait, but each read does");
            return self.held.answer(&event, Ok(()));
        }

        let whole = ByteRange::new(0, file.layout().size());
        if self.mode == Mode::Open {
            self.observe(reader, AccessKind::Open, &*file, whole);
        }

        match decide(whole, |range| file.covers(range), self.stopping) {
            Verdict::Allow => self.allow(&event, reader, &*file, whole),
            Verdict::Deny(errno) => self.held.answer(&event, Err(errno)),
            Verdict::Hold => self.hold(event, reader, file, whole),
        }
    }

    /// Handles a read or a mapping.
    fn on_read(&mut self, event: PermissionEvent, reader: Reader, file: Arc<dyn GatedFile>) {
        let ReadRanges { requested, required } = self.read_ranges(&event, &*file);

        // Most readers find their bytes loaded. Answer them before doing anything else.
        let verdict = decide(required, |range| file.covers(range), self.stopping);
        if verdict == Verdict::Allow {
            self.allow(&event, reader, &*file, required);
        }

        self.observe(reader, AccessKind::Read, &*file, requested);

        match verdict {
            Verdict::Allow => {}
            Verdict::Deny(errno) => self.held.answer(&event, Err(errno)),
            Verdict::Hold if self.expects_eagain(&event) => {
                // Request the bytes anyway, so that a later attempt of the reader finds them.
                self.held.fetch(&*file, required);
                self.held.answer(&event, Err(Errno::EAGAIN));
            }
            Verdict::Hold => self.hold(event, reader, file, required),
        }
    }

    /// Lets a reader continue with `range`, and remembers that its process has seen these bytes.
    fn allow(&self, event: &PermissionEvent, reader: Reader, file: &dyn GatedFile, range: ByteRange) {
        if let Some(process) = reader.process {
            lock(&self.shared.early_reads).record(process, file.inode(), range);
        }
        self.held.answer(event, Ok(()));
    }

    /// Finds out which bytes a read or a mapping asks for, and which bytes it must wait for.
    fn read_ranges(&self, event: &PermissionEvent, file: &dyn GatedFile) -> ReadRanges {
        if self.mode == Mode::Open {
            // In this mode the event contains no range, so take the range from the thread's system call.
            let range = caller::range_of_read(event, file);
            return ReadRanges { requested: range, required: range };
        }

        let requested = required_range(self.mode, event.range, file.layout());
        ReadRanges { requested, required: widen_for_mmap(event.pid, requested, file) }
    }

    /// Whether the reader asked not to wait, so that a read of missing bytes must fail with EAGAIN. This is never the
    /// case in `Mode::Open`, because older kernels accept no errno in an answer.
    fn expects_eagain(&self, event: &PermissionEvent) -> bool {
        self.mode != Mode::Open && caller::is_nowait(event)
    }

    /// Keeps the reader blocked until `range` of the file is loaded.
    fn hold(
        &mut self,
        mut event: PermissionEvent,
        reader: Reader,
        file: Arc<dyn GatedFile>,
        range: ByteRange,
    ) {
        // The `pid` of an event may be a thread id. Replace it with the process id, because held readers are listed
        // and interrupted by process id.
        event.pid = reader.pid();

        // Find out whether this is the first reader that waits for the file. The answer selects the log level.
        let turn = match self.files.get_mut(&file.inode()) {
            Some(FileState::Gated { logged, .. }) if !*logged => {
                *logged = true;
                Turn::First
            }
            _ => Turn::Later,
        };
        self.held.hold(event, file, range, turn);
    }

    /// Passes an access on to the observer.
    fn observe(&self, reader: Reader, kind: AccessKind, file: &dyn GatedFile, range: ByteRange) {
        let access = Access {
            file: file.id(),
            range,
            kind,
            pid: reader.pid(),
            tid: reader.tid,
            at_ns: monotonic_ns(),
        };

        // Fails only if the observer has panicked.
        self.accesses.send(access).ok();
    }
}
