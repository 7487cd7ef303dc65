//! Fails the readers of a keeper that is the last process to hold them. The keeper hides the incomplete files, then
//! fails waiting and later readers with EIO. The keeper's loop retries what fails here, and readers wait meanwhile.
//!
//! When its container or machine ends, nothing holds readers afterwards. A file that a program still has open is then
//! truncated: a read returns no bytes instead of zeros, and the next agent fetches the file again.

use std::io;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;

use super::{KeeperProcess, Phase, is_busy};
use crate::pending_events::{self, PendingEvents};
use crate::reachability::{Reachability, Way};
use crate::shutdown::Shutdown;
use ossc_sys::process;

/// Time that programs get to close their files after the error. A pod that is evicted may have 2 s in all.
const CLOSE_TIME: Duration = Duration::from_millis(500);
/// Descriptor numbers whose events are answered even if the list of held readers lacks them. All that a process can have
/// would take up to a second.
const UNLISTED_NUMBERS: RawFd = 16_384;

impl KeeperProcess {
    /// The deadline has passed: hides the incomplete files, then fails their readers. If hiding fails, readers fail all
    /// the same, and the keeper stays until it succeeds: as long as it runs, a visible file shows no holes.
    pub(super) fn expire(&mut self) {
        let hidden = match self.model_dir.hide_incomplete() {
            Ok(()) => true,
            // A starting agent has the lock: it hides the files, or takes them over.
            Err(error) if is_busy(&error) => return,
            Err(error) => {
                tracing::error!(
                    event = "incomplete_hide_failed",
                    %error,
                    "cannot hide incomplete files; trying again"
                );
                false
            }
        };
        tracing::error!(
            event = "takeover_timed_out",
            incomplete = self.files.len(),
            model_dir = %self.model_dir,
            hidden,
            "no agent took over in time; readers of incomplete files get EIO"
        );
        let listed = self.record.try_clone().and_then(PendingEvents::open).map(|record| record.peek());
        let highest = match listed {
            Ok(listed) => listed.iter().map(|(number, ..)| *number).fold(UNLISTED_NUMBERS, RawFd::max),
            Err(_) => RawFd::MAX,
        };
        for number in (0..=highest).take(process::MAX_OPEN_FILES) {
            match self.group.deny_fd(number, Errno::EIO) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => tracing::error!(
                    event = "reader_answer_failed",
                    %error,
                    "cannot answer a reader, which stays held; end it with SIGKILL"
                ),
            }
        }
        // For a later agent, these numbers have no meaning.
        if let Err(error) = pending_events::clear(self.record.as_fd()) {
            tracing::error!(
                event = "held_readers_clear_failed",
                %error,
                "cannot clear the list of held readers; the next agent will find readers that are gone"
            );
        }
        self.phase = Phase::denying(hidden);
    }

    /// Fails the readers that have come since, and ends the keeper when the files are hidden and no process can read one.
    pub(super) fn deny(&mut self) {
        let Phase::Denying { hidden, since } = &mut self.phase else { return };
        self.files.deny_readers(&self.group);
        *hidden = *hidden || self.model_dir.hide_incomplete().is_ok();
        if *hidden {
            let is_outer = self.model_dir.is_outer();
            let has_outside_readers = is_outer || self.shutdown == Some(Shutdown::Container);
            // A hard link may stay for ever. An agent's own keeper stays only for a mount that it sees, because a supervisor
            // restarts the agent of a keeper that lives.
            let discard = |file: &OwnedFd, way| {
                if way == Way::Mounted || is_outer && way != Way::Linked {
                    self.discarded.add(file, self.model_dir.path());
                }
            };
            self.files.release_unused(&self.group, &Reachability::new(has_outside_readers), discard);
        }
        if self.shutdown.is_some() && since.elapsed() >= CLOSE_TIME {
            self.files.truncate(&self.group);
            // What could not be truncated is tried again after the same time.
            *since = Instant::now();
        }
        if self.files.is_empty() {
            tracing::debug!(
                event = "keeper_finished",
                "no process has an incomplete file open; the keeper exits"
            );
            self.phase = Phase::Done;
        }
    }
}
