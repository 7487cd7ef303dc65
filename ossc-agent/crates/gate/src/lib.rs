//! The *gate* holds readers of incomplete files until their bytes have arrived.
//!
//! The gate puts a fanotify mark on each incomplete file, so that the kernel asks the gate before it allows an access.
//! A call that needs missing bytes waits until the bytes are loaded, or fails with an errno. So a reader never sees
//! zeros in place of missing bytes.
//!
//! The agent picks a `Mode` with `probe`, and starts the `Gate`. It calls `gate_file` for each file before the file
//! appears in the model directory, and then calls `start_listening`. It calls `release` when a file is complete, and
//! `fail` when a file can never be completed. The gate itself fetches nothing, but sends requests to its
//! `RangeFetcher`. It also reports each access to an observer, which learns the order in which programs read the model.
//!
//! The fanotify group and the list of held readers (`PendingEvents`) belong to the agent. The agent gives duplicates
//! of both to its [keeper](ossc_keeper). So the readers stay held if the agent is killed. The gate of the next agent
//! continues with the same group and with the readers in this list.
//!
//! To let another agent continue the download, call `keep_on_failure`, stop the fetcher, call `detach`, and then
//! notify the keeper. No reader fails, and the files stay in the model directory.
//!
//! To stop without a successor, remove the incomplete files from the model directory, call `stop`, and then notify
//! the keeper. `stop` fails every current and future reader whose bytes are missing. It leaves the fanotify marks in
//! place: without the marks, a program that has already opened an incomplete file would read zeros.

mod caller;
mod capacity;
mod decision;
mod early_reads;
mod error;
mod event_loop;
mod gated_file;
mod held_readers;
mod mailbox;
mod metrics;
mod mode;
mod opener;
mod visibility;

#[cfg(test)]
mod tests;

use std::io;
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;

use nix::errno::Errno;

pub use self::caller::probe_fds;
pub use self::capacity::Capacity;
use self::early_reads::Discarded;
pub use self::error::Error;
use self::event_loop::GateThread;
pub use self::gated_file::GatedFile;
use self::held_readers::GateContext;
pub use self::mailbox::{FetchReply, RangeFetcher};
use self::mailbox::{Mailbox, Message};
pub use self::metrics::{GateMetrics, GateStats, WaitingReader};
pub use self::mode::{Mode, RangeAccuracy, drops_events_on_unmark, new_group, probe, probe_kernel};
pub use self::visibility::HiddenReaders;
use ossc_base::{Access, ByteRange, lock};
use ossc_keeper::{InheritedEvent, PendingEvents};
use ossc_modeldir::Inode;
use ossc_sys::fanotify::{Group, Mark};
use ossc_sys::privileges;

/// The gate of one model's download.
///
/// Dropping the gate answers all held readers, with EIO where bytes are missing. It then ends the gate's thread, and
/// closes the gate's descriptor of the fanotify group. Later readers of an incomplete file wait until another process
/// that shares the group answers them.
#[derive(Debug)]
pub struct Gate {
    mode: Mode,
    shared: Arc<GateContext>,
    /// The gate's thread and the observer's thread, in the order in which they exit.
    threads: Vec<JoinHandle<()>>,
}

impl Gate {
    /// Starts the gate's thread, which waits for `start_listening`.
    ///
    /// `capacity` limits how many readers are held at once. `fetcher` is called on the gate's thread and must not
    /// block. `observer` runs on its own thread. It is called once for each access by another process, whether or not
    /// the access has to wait. `group` is the fanotify group, and `held_list` is the list of held readers. They are
    /// either both new, or both inherited from the same earlier agent.
    pub fn start(
        mode: Mode,
        capacity: Capacity,
        group: Group,
        held_list: PendingEvents,
        fetcher: impl RangeFetcher + 'static,
        observer: impl Fn(Access) + Send + 'static,
    ) -> Result<Self, Error> {
        let (mailbox, messages) = Mailbox::new().map_err(Error::Start)?;
        let metrics = GateMetrics::default();
        let shared = Arc::new(GateContext {
            group,
            record: held_list,
            early_reads: Mutex::default(),
            mailbox,
            metrics,
        });

        // The observer exits when the gate's thread drops the sender.
        let (access_sender, access_receiver) = mpsc::channel();
        let observe = move || access_receiver.into_iter().for_each(observer);
        let observer_thread =
            privileges::spawn("ossc-observer", privileges::NONE, observe).map_err(Error::Start)?;

        let event_loop =
            GateThread::new(Arc::clone(&shared), mode, capacity, fetcher, access_sender, messages);
        // This thread keeps only the capabilities that it needs to inspect a reader's system call in /proc.
        let gate_thread =
            privileges::spawn("ossc-gate", privileges::caller_inspection(), || event_loop.run())
                .map_err(Error::Start)?;

        Ok(Self { mode, shared, threads: vec![gate_thread, observer_thread] })
    }

    /// How readers are held.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Starts to block readers of the file. Call it before the file becomes visible, because the gate cannot block
    /// accesses through descriptors that were opened earlier.
    pub fn gate_file(&self, file: Arc<dyn GatedFile>) -> Result<(), Error> {
        // Send this message before adding the mark, so that the gate's thread knows the file when its first event
        // arrives. The thread need not wake up now: it reads its messages before it decides about an unknown file.
        self.shared.mailbox.send_without_wake(Message::AddFile(Arc::clone(&file)));
        lock(&self.shared.early_reads).watch(Arc::clone(&file));

        // In `Mode::Open`, an open(2) normally waits for the whole file, so reads need no events. But if
        // `holds_reads` is true, some processes may open the file before it is complete. The gate must then block
        // their reads, and needs events for those as well.
        let mark = match self.mode.mark() {
            Mark::Open if file.holds_reads() => Mark::OpenAndAccess,
            mark => mark,
        };
        self.shared
            .group
            .mark(mark, file.fd())
            .map_err(|source| Error::Mark { path: file.path().to_owned(), source })
    }

    /// Takes over the readers that an earlier agent left without an answer, and starts to read events from the kernel.
    /// Call it once, when all marked files have been passed to `gate_file`, `release` or `reject_file`.
    pub fn start_listening(&self, inherited_events: Vec<InheritedEvent>) {
        self.shared.mailbox.send(Message::StartListening(inherited_events));
    }

    /// Fails every reader of a leftover file. An earlier agent has marked the file, but this agent does not load it.
    pub fn reject_file(&self, inode: Inode) {
        self.shared.mailbox.send(Message::Fail(inode, Errno::EIO));
    }

    /// Removes the mark from a complete file permanently, and lets its held readers continue.
    pub fn release(&self, file: &dyn GatedFile) {
        let path = file.path().display();
        if !file.covers(ByteRange::new(0, file.layout().size())) {
            tracing::error!(
                event = "gate_release_refused",
                %path,
                "gate not removed, because the file is incomplete; its readers wait for the missing bytes"
            );
            return;
        }

        lock(&self.shared.early_reads).settle(file.inode());

        // Remove every event that `gate_file` may have requested, in this agent or in an earlier one.
        let mark = match self.mode.mark() {
            Mark::Open => Mark::OpenAndAccess,
            mark => mark,
        };
        // `NotFound` is expected if an earlier agent removed the mark before it died.
        let unmarked = self.shared.group.unmark(mark, file.fd());
        if let Err(error) = unmarked
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(
                event = "gate_release_failed",
                %path,
                %error,
                "cannot remove the fanotify mark of a complete file; each read of it stays slower"
            );
        }

        self.shared.mailbox.send(Message::Release(file.inode()));
    }

    /// Fails all readers of a file that can never be completed. Held and later readers fail with `errno`, even for
    /// bytes that are loaded.
    pub fn fail(&self, file: &dyn GatedFile, errno: Errno) {
        lock(&self.shared.early_reads).settle(file.inode());
        self.shared.mailbox.send(Message::Fail(file.inode(), errno));
    }

    /// Answers all held readers, with EIO where bytes are missing. Later reads of missing bytes fail with EIO, too.
    /// Returns when all held readers are answered.
    pub fn stop(&self) {
        lock(&self.shared.early_reads).kill_misled(Discarded::Wrong);

        let (sender, answered) = mpsc::channel();
        self.shared.mailbox.send(Message::Stop(sender));
        // The thread sends nothing, so `recv` always fails. It returns when the thread drops the sender, which the
        // thread does when it has answered the readers or when it exits.
        answered.recv().ok();
    }

    /// Tells the gate to keep a reader held when the fetch of its bytes fails. Normally the reader's call then fails.
    ///
    /// If another agent will take over, call this method before stopping the fetcher, because stopping the fetcher
    /// makes all running fetches fail.
    pub fn keep_on_failure(&self) {
        self.shared.mailbox.send(Message::KeepOnFailure);
    }

    /// Stops the gate's thread without answering the held readers, which stay blocked and listed for the next agent.
    ///
    /// Returns when the thread can send no more answers, so that shutting down the rest of the agent cannot fail a
    /// reader.
    pub fn detach(&self) {
        let (sender, detached) = mpsc::channel();
        self.shared.mailbox.send(Message::Detach(sender));
        // The thread sends nothing, so `recv` always fails. It returns when the thread exits and drops the sender.
        detached.recv().ok();

        // The next agent does not know what was read until now.
        lock(&self.shared.early_reads).kill_misled(Discarded::Wrong);
    }

    /// Kills the processes that have read a block which was then fetched again with other bytes. Call it several times
    /// a second.
    pub fn kill_misled_readers(&self) {
        lock(&self.shared.early_reads).kill_misled(Discarded::Undecided);
    }

    /// Lets held processes handle signals such as SIGTERM. Call it several times a second.
    ///
    /// A process cannot run a signal handler while its call is held. So if a termination signal is pending and the
    /// process has a handler for it, the gate fails the held calls of that process.
    pub fn interrupt_signalled(&self) {
        for pid in self.shared.metrics.pids() {
            if caller::has_pending_termination(pid) {
                self.shared.mailbox.send(Message::Interrupt(pid));
            }
        }
    }

    /// Live metrics, with the list of held readers.
    #[must_use]
    pub fn metrics(&self) -> GateMetrics {
        self.shared.metrics.clone()
    }

    /// Current values of the counters.
    #[must_use]
    pub fn snapshot(&self) -> GateStats {
        self.shared.metrics.snapshot()
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.stop();
        self.shared.mailbox.send(Message::Quit);

        let has_panicked = self.threads.drain(..).map(JoinHandle::join).any(|joined| joined.is_err());
        if has_panicked {
            tracing::error!(
                event = "gate_thread_panicked",
                "the gate's thread panicked; its readers stay held until the keeper or another agent answers"
            );
        }
    }
}
