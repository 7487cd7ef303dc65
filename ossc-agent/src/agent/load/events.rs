//! Event handlers of the agent.
//!
//! Readers must never see missing bytes. The [gate](ossc_gate) holds each read until its bytes have arrived, or fails
//! it if they never will. The [keeper](ossc_keeper) keeps the reads held while the agent restarts.
//!
//! The agent also learns in which order the model is read, so that the next download can fetch it in that order. The
//! [probes](ossc_bpf) observe the reads, and the [learner](crate::agent::learn) records them.
//!
//! Files are downloaded into the model directory. For a model from a hub, they are then [placed](super::placement) in
//! the hub's cache. A file may later be [evicted](crate::agent::evictor), and is downloaded again when it is needed.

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
    /// Handles a signal to the agent. Returns `Some` if the event loop should exit.
    pub(super) fn on_signal(&mut self, caught: CaughtSignal) -> Option<Exit> {
        match self.command.on_signal(caught) {
            // The agent keeps running, but may have forwarded the signal to the command that it launched.
            None => {
                // If the whole container or machine is shutting down, blocked reads must not keep that command alive.
                self.fail_readers_before_command_ends();
                None
            }
            Some(Outcome::Stopped) => {
                if caught.is_sigterm() {
                    // Service managers also send SIGTERM for a restart, so keep the model for the next agent.
                    self.is_model_unneeded = false;

                    let may_wait_for_next_agent = !self.config.agent.restart_deadline.is_zero();
                    if may_wait_for_next_agent {
                        self.shutdown_mode = ShutdownMode::HandOver;
                    }
                } else {
                    // Any other signal, such as Ctrl-C, stops the agent for good.
                    self.is_model_unneeded = true;
                }
                Some(Exit::Ended(self.stop_outcome(caught.0)))
            }
            Some(outcome) => Some(Exit::Ended(outcome)),
        }
    }

    /// Does the work that is due several times a second.
    pub(super) fn on_tick(&mut self) {
        if let Some(protection) = &self.parts.protection {
            // A process cannot handle SIGTERM while the gate blocks it. Interrupt its read so that it can shut down.
            protection.gate().interrupt_signalled();
            protection.gate().kill_misled_readers();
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
        // Once the new version is safely stored, make it final so that it will not be rolled back.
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

        // Stop observing reads once every block has been read, or no new block has been read for a long time.
        let (touched_blocks, total_blocks) = self.parts.learner.record().touched_blocks();
        if self.is_complete() && self.parts.probes.is_finished(touched_blocks, total_blocks, Instant::now()) {
            self.end_observation();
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

        self.load.trace.record_file(&file);
        if self.is_complete() {
            // Place all files at the end. Doing so earlier could take seconds per file, because the download keeps the
            // disk busy.
            self.place_files(Arc::clone(&self.load.model).files());
        }
    }

    /// Handles files that existed before the download, but failed the background check against the remote copy.
    ///
    /// Their readers get an I/O error. If a file can be replaced, the agent restarts to download it.
    fn check_comparison(&mut self) {
        for (id, error) in self.parts.comparison.take_failed() {
            if let Some(protection) = &self.parts.protection
                && let Some(file) = self.load.model.file(id)
            {
                protection.gate().fail(&**file, Errno::EIO);
            }

            // `error` is `None` if the restart below will replace the file. Otherwise the failure is permanent, so
            // record it like a download that was refused.
            if let Some(error) = error {
                self.on_fetch(Event::Refused(id, error));
            }
        }

        if self.parts.comparison.needs_restart() {
            self.restart_soon();
        }
    }

    /// Starts evicting the next file.
    pub(super) fn evict_next(&mut self) {
        let Load { model, placement, fetcher, .. } = &self.load;
        let LoadParts { learner, protection, .. } = &mut self.parts;
        // The evictor calls this closure before it removes a file's data.
        self.evictor.start_next(fetcher, |file| {
            // The file is about to become incomplete, so the gate and the keeper must be running.
            if protection.is_none() {
                let started = ReaderProtection::start(self.config, model, fetcher, learner, None)?;
                started.show(&self.view);
                *protection = Some(started);
            }

            // Move the file out of the hub's cache, where it would be mistaken for a complete file.
            placement.take_back(file)?;

            // From now on, block reads of the file until its bytes are downloaded again.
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

        // If we are in the middle of a shutdown that no keeper will survive, unblock the launched command now.
        self.fail_readers_before_command_ends();
    }

    /// Exits the event loop for a scheduled restart, or postpones the restart if it is not safe yet.
    pub(super) fn on_restart_due(&mut self) -> Option<Exit> {
        // A restart only ends this process. That is safe as long as a keeper is there to keep the reads blocked.
        let lacks_keeper = self.is_last_holder(Shutdown::Process);
        if lacks_keeper {
            self.restart_at = Some(Instant::now() + KEEPER_RETRY);
            return None;
        }
        Some(Exit::Restart)
    }

    /// Saves the access order on another thread, because the save blocks on the disk.
    pub(super) fn save_access_order(&self) -> JoinHandle<()> {
        let record = Arc::clone(self.parts.learner.record());
        tokio::task::spawn_blocking(move || record.save())
    }

    /// Detaches the probes, and then saves the access order. Only detached probes have reported their last accesses.
    pub(super) fn end_observation(&mut self) -> JoinHandle<()> {
        let probes = self.parts.probes.take();
        let record = Arc::clone(self.parts.learner.record());

        tokio::task::spawn_blocking(move || {
            if let Some(probes) = probes {
                drop(probes);
                tracing::info!(event = "probes_detached", "eBPF probes detached");
            }
            record.save();
        })
    }

    /// Schedules a restart for the earliest time that `reexec::MIN_UPTIME` allows, unless one is already scheduled.
    fn restart_soon(&mut self) {
        let at = (self.load.started + reexec::MIN_UPTIME).max(Instant::now());
        self.restart_at.get_or_insert(at);
    }
}
