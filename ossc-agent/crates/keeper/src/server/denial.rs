//! Hides the incomplete files and fails their readers, when no agent will complete them.

use std::io;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;

use super::{KeeperProcess, Phase, is_busy};
use crate::pending_events::{self, PendingEvents};
use crate::reachability::{Reach, Reachability, Readers};
use crate::shutdown::Shutdown;
use ossc_sys::process;

/// How long programs get to close their files after their calls have failed, before the keeper truncates the files.
/// The time is short because Kubernetes may kill an evicted pod only 2 s after SIGTERM.
const CLOSE_TIME: Duration = Duration::from_millis(500);
/// When the keeper fails a dead agent's readers, it answers at least all descriptor numbers up to this value.
///
/// An answer to fanotify identifies its event by the descriptor number that the event had in the agent. The agent lists
/// these numbers, but its list may be incomplete. So the keeper answers every number from 0 up to this value, or up to
/// the highest listed number if that is greater. Trying every possible number would take up to a second.
const MAX_UNLISTED_NUMBER: RawFd = 16_384;

impl KeeperProcess {
    /// Hides the incomplete files and then fails their readers, because the deadline has passed.
    ///
    /// If hiding fails, the readers are failed anyway, and the keeper stays until hiding succeeds. As long as the
    /// keeper runs, nobody can read zeros from the parts of a visible file that were never downloaded.
    pub(super) fn expire(&mut self) {
        let hidden = match self.model_dir.hide_incomplete() {
            Ok(()) => true,
            // A starting agent holds the lock. That agent will hide the files, or take them over.
            Err(error) if is_busy(&error) => return,
            Err(error) => {
                tracing::error!(
                    event = "incomplete_hide_failed",
                    %error,
                    "cannot hide incomplete files; retrying"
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

        self.deny_held_readers();
        self.phase = Phase::Denying { hidden, since: Instant::now() };
    }

    /// Fails the readers that the dead agent held, and clears the list of held readers.
    ///
    /// The descriptors of these readers' events were closed with the agent. So the keeper answers by descriptor number.
    fn deny_held_readers(&self) {
        let listed = self.record.try_clone().and_then(PendingEvents::open).map(|record| record.peek());
        let highest = match listed {
            Ok(listed) => listed.iter().map(|(number, ..)| *number).fold(MAX_UNLISTED_NUMBER, RawFd::max),
            // The list cannot be read, so answer every number that a process can have.
            Err(_) => RawFd::MAX,
        };

        let possible_numbers = (0..=highest).take(process::MAX_OPEN_FILES);
        for number in possible_numbers {
            match self.group.deny_fd(number, Errno::EIO) {
                Ok(()) => {}
                // No waiting event has this number, as is true of most numbers.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => tracing::error!(
                    event = "reader_answer_failed",
                    %error,
                    "cannot answer a reader, which stays held; hint: kill it with SIGKILL"
                ),
            }
        }

        // Clear the list, so that a later agent does not try to take over readers that were already answered.
        if let Err(error) = pending_events::clear(self.record.as_fd()) {
            tracing::error!(
                event = "held_readers_clear_failed",
                %error,
                "cannot clear the list of held readers; the next agent will find readers that are gone"
            );
        }
    }

    /// Answers new readers with EIO. Moves to `Phase::Done` once the incomplete files are hidden and no process can
    /// read any of them.
    ///
    /// After the container or machine has shut down, no process can block readers. So during a shutdown, the keeper
    /// truncates each file that a program still has open. A read then returns no bytes instead of zeros, and the next
    /// agent fetches the file again.
    pub(super) fn deny(&mut self) {
        let Phase::Denying { hidden, since } = &mut self.phase else { return };
        self.files.deny_readers(&self.group);

        if !*hidden {
            *hidden = self.model_dir.hide_incomplete().is_ok();
        }
        if *hidden {
            let is_outer = self.model_dir.is_outer;
            // Whether processes that this keeper cannot see may still reach the files.
            let has_outside_readers = is_outer || self.shutdown == Some(Shutdown::Container);
            let readers = if has_outside_readers { Readers::Anywhere } else { Readers::InThisContainer };

            // `release_unused` truncates the files that no process has open, but that a process could still reach. For
            // each such file, this closure decides whether the keeper stays to fail future readers.
            //
            // - If the file has a hard link, no keeper stays, because the link may exist forever.
            // - An outer keeper stays in all other cases.
            // - A keeper that the agent started stays only if it sees a mount of the file. Such a keeper should exit
            //   soon, because a supervisor keeps restarting the agent as long as the keeper is alive.
            let discard = |file: &OwnedFd, way| {
                let should_stay = way == Reach::Mounted || (is_outer && way != Reach::Linked);
                if should_stay {
                    self.discarded.add(file, &self.model_dir.path);
                }
            };
            self.files.release_unused(&self.group, &Reachability::new(readers), discard);
        }

        if self.shutdown.is_some() && since.elapsed() >= CLOSE_TIME {
            self.files.truncate(&self.group);
            // Files that could not be truncated are retried after another `CLOSE_TIME`.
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
