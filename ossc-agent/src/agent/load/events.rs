//! Handles the events of a running load.
//!
//! The gate is the fanotify listener that blocks readers until their bytes have arrived. The keeper is the process that
//! keeps readers blocked while the agent restarts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use tokio::task::JoinHandle;

use super::{AgentLoop, Exit, ShutdownMode};
use crate::agent::load_parts::LoadParts;
use crate::agent::protection::ReaderProtection;
use crate::agent::{Outcome, reexec};
use ossc_config::OnChange;
use ossc_fetch::{Event, FetchError};
use ossc_keeper::Shutdown;
use ossc_load::Load;
use ossc_sys::signals::CaughtSignal;

/// Pause between two attempts to start a keeper.
const KEEPER_RETRY: Duration = Duration::from_millis(500);

impl AgentLoop<'_> {
    pub(super) fn on_signal(&mut self, caught: CaughtSignal) -> Option<Exit> {
        match self.command.on_signal(caught) {
            // The signal was forwarded to the program, or it does not ask for a shutdown.
            None => {
                self.fail_readers_before_command_ends();
                None
            }
            Some(Outcome::Stopped) => {
                // A service manager sends SIGTERM also for a restart, so another agent may follow. Keep the model, and
                // hand the readers over if the settings allow that.
                self.is_model_unneeded = !caught.is_sigterm();
                if caught.is_sigterm() && !self.config.agent.restart_deadline.is_zero() {
                    self.shutdown_mode = ShutdownMode::HandOver;
                }
                Some(Exit::Ended(self.stop_outcome(caught.0)))
            }
            Some(outcome) => Some(Exit::Ended(outcome)),
        }
    }

    pub(super) fn on_tick(&mut self) {
        if let Some(protection) = &self.parts.protection {
            // Fail the calls of blocked readers that have a termination signal pending, so that their handlers can run.
            protection.gate().interrupt_signalled();
        }
        self.check_comparison();
        self.record_readers();
        self.parts.probes.poll_cgroups();

        let progress = self.progress();
        self.reporter.update(&progress);
        self.service.tick(&progress);
    }

    /// Saves the progress, and does the other work that is due every few seconds.
    pub(super) fn on_persist(&mut self) {
        self.confirm_if_stored();
        self.checkpointer.start_save(self.is_complete());
        self.evictor.start_scan();
        self.warmup.tick();
        self.command.reap_orphans();

        let progress = self.progress();
        if let Some(bottleneck) = self.disk.check(&progress) {
            self.view.set_disk_bottleneck(bottleneck);
        }

        let all_complete = progress.files.complete == progress.files.total;
        if let Some(protection) = &mut self.parts.protection {
            protection.maintain(all_complete);
        }

        let (touched_blocks, total_blocks) = self.parts.learner.touched_blocks();
        if self.is_complete() && self.parts.probes.is_finished(touched_blocks, total_blocks, Instant::now()) {
            self.parts.probes.detach();
            self.save_access_order();
        }
    }

    /// Handles an event of the fetcher, such as a file that is complete or has failed.
    pub(super) fn on_fetch(&mut self, event: Event) {
        if let Event::Failed(id, failure) = &event {
            if let Some(protection) = &self.parts.protection
                && let Some(file) = self.load.model.file(*id)
            {
                protection.gate().fail(&**file, FetchError::ERRNO);
            }
            if failure.is_changed() && self.config.agent.on_change == OnChange::Restart {
                tracing::warn!(
                    event = "object_changed",
                    file = self.load.model.file(*id).map(|file| file.name()),
                    "file changed in the source; the agent restarts and loads the new version"
                );
                return self.restart_soon();
            }
        }

        let pending_before = self.load.pending.count();
        let completed = self.load.pending.on_event(event);
        self.view.set_refused_files(self.load.pending.refused());

        let Some(file) = completed else { return };
        self.evictor.on_file_complete(file.id());
        if let Some(protection) = &self.parts.protection {
            protection.release(&file);
        }

        if self.load.pending.count() == pending_before {
            // The number of pending files has not changed, so this file was complete before. It was evicted and fetched
            // again.
            return self.place_files(&[file]);
        }

        // A hub's client may be waiting at this file's lock in the cache.
        self.unlock(&file);
        self.load.trace.record_file(&file);
        if self.is_complete() {
            // Files are moved into a hub's cache only at the end, because creating a link may take seconds on a disk
            // that the load keeps busy.
            self.place_files(Arc::clone(&self.load.model).files());
        }
    }

    /// Handles the results of the background comparison of existing files with their objects.
    ///
    /// Fails the readers of the files that differ, and schedules the restart that replaces these files.
    fn check_comparison(&mut self) {
        for (id, error) in self.parts.comparison.take_failed() {
            if let Some(protection) = &self.parts.protection
                && let Some(file) = self.load.model.file(id)
            {
                protection.gate().fail(&**file, Errno::EIO);
            }
            if let Some(error) = error {
                self.on_fetch(Event::Refused(id, error));
            }
        }

        if self.parts.comparison.needs_restart() {
            self.restart_soon();
        }
    }

    /// Starts the next eviction. Also starts the gate and the keeper, if the load has not needed them so far.
    pub(super) fn evict_next(&mut self) {
        let Load { model, placement, fetcher, .. } = &self.load;
        let LoadParts { learner, protection, .. } = &mut self.parts;
        // The evictor calls this closure before it removes a file's data.
        self.evictor.start_next(fetcher, |file| {
            if protection.is_none() {
                let started = ReaderProtection::start(self.config, model, fetcher, learner, None)?;
                started.show(&self.view);
                *protection = Some(started);
            }
            placement.take_back(file)?;
            match protection {
                Some(protection) => protection.hold(file),
                None => Ok(()),
            }
        });
    }

    /// Starts a new keeper. After a failure, the loop calls this again at `next_keeper_at`.
    pub(super) fn replace_keeper(&mut self) {
        if let Some(protection) = &mut self.parts.protection
            && !protection.replace_keeper(&self.load.model)
        {
            self.next_keeper_at = Some(Instant::now() + KEEPER_RETRY);
        }
        self.fail_readers_before_command_ends();
    }

    /// Ends the load for a restart. If no keeper could keep the readers blocked meanwhile, postpones the restart
    /// instead.
    pub(super) fn on_restart_due(&mut self) -> Option<Exit> {
        if self.is_last_holder(Shutdown::Process) {
            self.restart_at = Some(Instant::now() + KEEPER_RETRY);
            return None;
        }
        Some(Exit::Restart)
    }

    /// Saves the access order on another thread, because the save blocks on the disk.
    pub(super) fn save_access_order(&self) -> JoinHandle<()> {
        let learner = Arc::clone(&self.parts.learner);
        tokio::task::spawn_blocking(move || learner.save())
    }

    /// Schedules a restart for the earliest time that `reexec::MIN_UPTIME` allows, unless one is already scheduled.
    fn restart_soon(&mut self) {
        let at = (self.load.started + reexec::MIN_UPTIME).max(Instant::now());
        self.restart_at.get_or_insert(at);
    }
}
