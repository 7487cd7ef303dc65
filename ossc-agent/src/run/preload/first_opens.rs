//! Notices when a program first opens each complete file of its model.
//!
//! The preloaded library asks the server only for files that have not arrived. The learned order needs the others too,
//! or the next load would fetch them last. So inotify watches each file from its completion on: `server` reads the
//! events during the download, and [`LaterOpens`] afterwards.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};

use crate::agent::learn::OrderRecord;
use crate::agent::observe::IDLE_TIMEOUT;
use crate::run::loader::needs::{Need, Needs};
use crate::run::program::Lifeline;
use ossc_base::{Access, AccessKind, ByteRange, FileId, lock};
use ossc_modeldir::File;

/// Maximum number of files that are watched at a time.
///
/// Linux 5.10 allows a user 8,192 inotify watches, and this leaves most of them to other programs.
const MAX_WATCHES: usize = 1024;
/// How often [`LaterOpens`] reads the events. The kernel keeps them in order meanwhile.
const INTERVAL: Duration = Duration::from_millis(200);

/// The watches of the files that no program has opened yet. They keep no file open.
pub(super) struct FirstOpens {
    inotify: Option<Inotify>,
    watched: Mutex<HashMap<WatchDescriptor, (FileId, ByteRange)>>,
}

impl FirstOpens {
    pub(super) fn new() -> Self {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC).ok();
        Self { inotify, watched: Mutex::default() }
    }

    /// Watches a file on the disk. If no watch can be added, the only harm is that the recorded order lacks this file.
    pub(super) fn watch(&self, file: &File) {
        let Some(inotify) = &self.inotify else { return };
        let mut watched = lock(&self.watched);
        if file.is_anonymous() || watched.len() >= MAX_WATCHES {
            return;
        }

        if let Ok(watch) = inotify.add_watch(file.path(), AddWatchFlags::IN_OPEN | AddWatchFlags::IN_ONESHOT)
        {
            watched.insert(watch, (file.id(), file.range()));
        }
    }

    /// Passes the opens since the last call to `record`, in their order.
    pub(super) fn report(&self, mut record: impl FnMut(Access)) {
        let Some(inotify) = &self.inotify else { return };
        let mut watched = lock(&self.watched);

        // The read fails if no event is pending.
        for event in std::iter::from_fn(|| inotify.read_events().ok()).flatten() {
            // A watch also ends with an event if its file is removed.
            if let Some((file, range)) = watched.remove(&event.wd)
                && event.mask.contains(AddWatchFlags::IN_OPEN)
            {
                record(whole_file_access(file, range));
            }
        }
    }

    fn is_empty(&self) -> bool {
        lock(&self.watched).is_empty()
    }
}

/// Says that a program needs this whole file now: as a mapping of the file, by an unknown process.
pub(super) fn whole_file_access(file: FileId, range: ByteRange) -> Access {
    Access { file, range, kind: AccessKind::Map, pid: 0, tid: 0, at_ns: ossc_sys::process::monotonic_ns() }
}

/// The part of the record that follows the download.
pub(super) struct LaterOpens {
    pub(super) opens: Arc<FirstOpens>,
    pub(super) record: Arc<OrderRecord>,
}

impl LaterOpens {
    /// Continues the record on a thread of its own. Without a thread, the record stays as it was saved.
    pub(super) fn begin(self, lifeline: Lifeline, needs: &Needs) {
        needs.spawn("ossc-order", Need::Process, move |_| self.follow(&lifeline)).ok();
    }

    /// Records and saves until the program has opened all files, has opened none for long, or has exited.
    fn follow(&self, lifeline: &Lifeline) {
        let mut last_open = Instant::now();
        loop {
            // Ask first, so that the last opens of a program that has exited are still read.
            let is_alive = lifeline.is_alive();

            let (touched_before, _) = self.record.touched_blocks();
            self.opens.report(|access| self.record.add(&access));
            let (touched, total) = self.record.touched_blocks();
            if touched > touched_before {
                last_open = Instant::now();
                self.record.save();
            }

            let has_all_files = touched == total || self.opens.is_empty();
            if !is_alive || has_all_files || last_open.elapsed() >= IDLE_TIMEOUT {
                return;
            }
            std::thread::sleep(INTERVAL);
        }
    }
}
