//! Decides whether the agent has finished downloading a model, and runs the final steps.
//!
//! A load is *complete* once every file has arrived and is verified. Even with `--exit-when-complete`, the agent does
//! not exit at once. It may still have to copy a model from memory to the disk, or to serve blocks to
//! [peers](ossc_peer). Only then is the load *finished*.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::AgentLoop;
use crate::agent::Outcome;
use crate::agent::copy::DiskCopy;
use ossc_base::{ByteSize, millis};
use ossc_load::{count_unverified, unverified_note, update};

impl AgentLoop<'_> {
    /// Whether every file was complete at some time. Some files may have been evicted (emptied to save space) since.
    pub(super) fn is_complete(&self) -> bool {
        self.load.pending.count() == 0
    }

    /// Whether the agent ends when the load is complete.
    pub(super) fn exits_when_complete(&self) -> bool {
        self.config.agent.exit_when_complete && self.config.command.is_empty()
    }

    /// How the load ends if `signal` stops it now. With `--exit-when-complete`, an interrupted load does not count as a
    /// success.
    pub(super) fn stop_outcome(&self, signal: Signal) -> Outcome {
        let is_done = self.is_complete() && self.is_copied();
        if !self.exits_when_complete() {
            Outcome::Stopped
        } else if is_done {
            Outcome::Complete
        } else {
            Outcome::Interrupted(signal)
        }
    }

    /// Whether the agent could still deliver bytes that readers lack.
    ///
    /// This is the case if a file is incomplete or evicted, unless the load has failed.
    pub(super) fn is_awaited(&self) -> bool {
        !self.load.model.is_complete() && self.load.pending.completion_error().is_none()
    }

    /// Whether the thread that copies the model from memory to the disk has finished, or there is no such thread.
    pub(super) fn is_copied(&self) -> bool {
        self.copy.as_ref().is_none_or(DiskCopy::is_done)
    }

    /// Whether every file is complete, the disk copy is written, and peers had time to fetch blocks from this node.
    pub(super) fn is_finished(&self) -> bool {
        self.is_copied()
            && self.is_complete()
            && self.complete_at.is_some_and(|completed_at| completed_at.elapsed() >= self.peers_linger())
    }

    /// How long the agent serves other nodes after its load.
    fn peers_linger(&self) -> Duration {
        self.config.peers.as_ref().map_or(Duration::ZERO, |peers| peers.linger)
    }

    /// Checks that the source has not changed during an update, and sets `refusal` if the check fails.
    ///
    /// If an upload was still running when the source was first listed, an update may have a mix of two versions. A
    /// second listing reveals that.
    pub(super) async fn check_source(&mut self) {
        if let Some(client) = self.parts.source.take() {
            self.refusal = update::check_shown(self.config, &client, &self.load.model).await.err();
        }
    }

    /// Makes the loaded version final, so that a failure no longer restores the previous version.
    ///
    /// Does nothing until the load is complete and, after an update, the new files are synced to the disk.
    pub(super) fn confirm_if_stored(&mut self) {
        if self.is_complete() && !self.is_confirmed && !self.load.model.awaits_sync() {
            self.is_confirmed = true;
            self.load.placement.confirm();
        }
    }

    /// Runs the steps that follow the completion of the last file. Does nothing before that moment, or a second time.
    pub(super) async fn check_completion(&mut self) {
        if !self.is_complete() || self.complete_at.is_some() {
            return;
        }
        self.check_source().await;
        if self.refusal.is_some() {
            return;
        }

        for file in self.load.model.files() {
            // Record on the disk now that the file is complete, because `ossc-agent verify` reads that record. Ignore
            // an error: the next periodic save of the progress retries the write, and reports a failure.
            file.flush_completion().ok();
        }
        self.complete_at = Some(Instant::now());
        self.confirm_if_stored();

        let progress = self.progress();
        self.reporter.update(&progress);
        self.reporter.finish();
        let unverified = count_unverified(&self.load.model);
        tracing::info!(
            event = "load_completed",
            files = progress.files.total,
            bytes = %ByteSize(progress.total),
            fetched = %ByteSize(progress.fetched),
            ms = millis(self.load.started.elapsed()),
            unverified,
            "all files complete{}",
            unverified_note(unverified)
        );

        self.load.trace.record_completion();
        self.load.end_trace();
        if let Some(peers) = &self.load.peers {
            peers.report().log();
        }

        // Save the order in which the files were read, so that later loads can prefetch in that order. Do it now,
        // because this process may be killed later.
        self.save_access_order();

        if self.exits_when_complete() && !self.is_finished() {
            let copy_dir = match &self.config.copy_dir {
                Some(copy_dir) if !self.is_copied() => Some(copy_dir),
                _ => None,
            };
            tracing::info!(
                event = "end_postponed",
                copy_dir = copy_dir.map(|path| tracing::field::display(path.display())),
                peers_linger_s = self.peers_linger().as_secs(),
                "the agent will exit after the disk copy is written and other nodes have had time to fetch blocks; \
                 hint: send a signal to stop it now"
            );
        }
    }
}
