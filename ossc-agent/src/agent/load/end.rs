//! Shuts down the agent's load, without exposing missing bytes.
//!
//! During a load, the model's files are visible but incomplete. The [gate](ossc_gate) holds the readers of missing
//! bytes. If the agent simply exited, these readers would continue and see zeros. So an incomplete load ends in one of
//! two ways:
//! - The agent *hands over* the readers to the [keeper](ossc_keeper), which keeps them held until the next agent takes
//!   over.
//! - The agent hides the incomplete files, and fails the reads.
//!
//! A handover needs a keeper that outlives the agent. Without such a keeper, the agent is the *last holder* of the
//! readers, and must take the second way.

use std::sync::Arc;
use std::time::Duration;

use super::{AgentLoop, DRAIN_TIMEOUT, ShutdownMode};
use crate::agent::protection::ReaderProtection;
use crate::agent::{Error, boot_rule};
use ossc_config::AgentSettings;
use ossc_keeper::Shutdown;
use ossc_load::End;
use ossc_modeldir::File;

/// How long to wait for the blocks that are being downloaded, when the container or the machine shuts down.
///
/// The time is short because Kubernetes may give an evicted pod only 2 s in total, and the keeper must exit within that
/// time as well.
const LAST_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

impl AgentLoop<'_> {
    /// Prepares for the agent to re-execute itself.
    ///
    /// Saves the progress, but leaves the files and their readers as they are. The keeper keeps the readers blocked, as
    /// it would if this process had died.
    pub(super) async fn stop_for_restart(mut self) {
        self.load.end_trace();
        self.evictor.finish().await;
        self.reporter.finish();
        self.load.drain_peers();

        self.load.model.cancel_sync();
        self.checkpointer.wait().await;
        self.save_progress();
        wait_for_order_save(self.save_access_order()).await;

        if let Some(peers) = &self.load.peers {
            peers.shutdown();
        }

        tracing::info!(event = "agent_restarting", "restarting the agent to load the changed objects");
        if let Some(protection) = self.parts.protection.take() {
            protection.announce_restart(self.config.agent.takeover_deadline);
        }
    }

    /// Ends the load.
    pub(super) async fn shut_down(mut self) -> Result<(), Error> {
        // The kernel needs some time to detach the probes, which overlaps with the rest of the shutdown.
        let order = self.end_observation();
        let stopped = self.stop_parts().await;

        let readers = self.parts.learner.positions().readers();
        let incomplete = self.progress().files.incomplete();
        let model_dir = self.load.placement.destination.model_dir().to_owned();

        // Drop the load in every arm. It must be gone before the wait below, and before the agent's other parts are
        // dropped.
        let result = match stopped {
            Ok(Some(end)) => {
                let finished = self.load.finish(end, &readers);
                boot_rule::remove(&model_dir);
                finished.map_err(Error::from)
            }
            Ok(None) => {
                drop(self.load);
                Ok(())
            }
            Err(error) => {
                drop(self.load);
                Err(error)
            }
        };
        wait_for_order_save(order).await;

        if incomplete > 0 {
            tracing::info!(
                event = "load_interrupted",
                incomplete,
                model_dir = %model_dir.display(),
                "load stopped before all files were complete; hint: start the agent again to resume it"
            );
        }

        // A refused update takes precedence over any error of the shutdown.
        match self.refusal {
            Some(refusal) => Err(refusal.into()),
            None => result,
        }
    }

    /// Stops all parts of the agent. Returns how the load ends, or `None` if the next agent continues the load.
    ///
    /// With [`ShutdownMode::FailReaders`], the incomplete files are hidden first, and the blocked readers get an error.
    ///
    /// With [`ShutdownMode::HandOver`], the files stay visible, and the keeper takes over the blocked readers. If no
    /// keeper outlives the agent, the readers get an error in this mode too.
    async fn stop_parts(&mut self) -> Result<Option<End>, Error> {
        let is_incomplete = self.load.model.files().iter().any(|file| file.lacks_bytes());
        let wants_handover =
            self.shutdown_mode == ShutdownMode::HandOver && is_incomplete && !self.is_unread_update();
        if !wants_handover {
            self.fail_readers();
        }

        // Whether the container or the machine is stopping too matters only if some file is incomplete.
        let shutdown = if is_incomplete { Shutdown::detect() } else { Shutdown::Process };
        let can_hand_over = wants_handover && self.prepare_handover(shutdown);

        self.stop_fetching(shutdown).await?;
        if can_hand_over && self.hand_over_readers().await {
            return Ok(None);
        }

        // An update (a load that replaces an earlier version) ends with a second listing of the source, which detects
        // an upload that was still running. The event loop normally makes this check, but the program may have exited
        // before the loop got to it.
        self.check_source().await;
        let protection = self.parts.protection.take();
        self.release_readers(protection)?;
        self.finish_peers().await;
        Ok(Some(self.classify_end(shutdown)))
    }

    /// Keeps the readers blocked for the next agent. If no keeper outlives this agent, fails them and returns false.
    fn prepare_handover(&mut self, shutdown: Shutdown) -> bool {
        if self.fail_readers_if_last(shutdown) {
            return false;
        }

        // From here on, a failed fetch must not fail its readers, because the next agent will serve them.
        if let Some(protection) = &self.parts.protection {
            protection.gate().keep_on_failure();
        }
        true
    }

    /// Stops everything that writes to the model's files, and waits for the blocks in flight.
    async fn stop_fetching(&mut self, shutdown: Shutdown) -> Result<(), Error> {
        if !self.config.sync_at_exit {
            self.load.model.cancel_sync();
        }
        self.load.end_trace();
        // If the model is in memory, stop copying it to the disk.
        drop(self.copy.take());
        self.evictor.finish().await;
        self.reporter.finish();
        self.load.drain_peers();

        let fetcher = self.load.fetcher.clone();
        // Wait only briefly if the container or the machine is stopping. Do the same if the program has exited, because
        // the user is waiting for its exit status.
        let is_urgent = shutdown != Shutdown::Process || self.command.has_ended();
        let timeout = if is_urgent { LAST_DRAIN_TIMEOUT } else { DRAIN_TIMEOUT };
        if let Err(error) = tokio::task::spawn_blocking(move || fetcher.drain(timeout)).await {
            tracing::error!(
                event = "fetcher_drain_failed",
                %error,
                "the task that drains the fetch threads failed; blocks in flight will be fetched again"
            );
        }

        if self.refusal.is_some() {
            // A request that was still running at the refusal may have completed a revoked file again. It would then be
            // published as a complete version. No fetch is running any more, so this revocation is final.
            self.load.model.revoke_update()?;
        }
        Ok(())
    }

    /// Classifies the end of a load that no other agent continues.
    fn classify_end(&self, shutdown: Shutdown) -> End {
        if self.load.model.is_complete() {
            End::Complete
        } else if self.command.has_succeeded()
            && self.load.pending.refused().next().is_none()
            && self.refusal.is_none()
        {
            // The program succeeded without the remaining files, and no file or update was refused.
            End::Unneeded
        } else if shutdown != Shutdown::Process {
            End::Shutdown
        } else {
            End::Stopped
        }
    }

    /// Saves the IDs of the processes that have read the model, if the load is incomplete and there are new IDs.
    ///
    /// A later load does not roll back an update while one of these processes is alive. The IDs are saved while the
    /// load runs, because a killed agent cannot save them at the end.
    pub(super) fn record_readers(&mut self) {
        let readers = self.parts.learner.positions().readers();
        if self.complete_at.is_none() && readers.iter().any(|pid| !self.known_readers.contains(pid)) {
            self.load.placement.destination.add_readers(&self.load.model, &readers);
            self.known_readers = readers;
        }
    }

    /// Whether this load replaces an earlier version, and no process is reading the model or waiting for it.
    ///
    /// Such an update is rolled back at shutdown, and is not handed over. A keeper could not decide later to roll it
    /// back, because it does not see which processes read the complete files.
    fn is_unread_update(&self) -> bool {
        let has_no_held_readers =
            || self.parts.protection.iter().all(|protection| protection.gate().snapshot().held == 0);
        let has_living_reader = || {
            let readers = self.parts.learner.positions().readers();
            self.load.placement.destination.living_reader(&readers).is_some()
        };

        self.load.model.has_previous_version() && has_no_held_readers() && !has_living_reader()
    }

    /// Hands the readers over to the keeper.
    ///
    /// The keeper may have gone while the agent waited for the last downloads. The readers then get an error, and the
    /// result is false.
    async fn hand_over_readers(&mut self) -> bool {
        self.finish_peers().await;
        self.save_progress();

        let shutdown = Shutdown::detect();
        if self.fail_readers_if_last(shutdown) {
            return false;
        }

        let AgentSettings { restart_deadline, takeover_deadline, .. } = self.config.agent;
        // Replacing a container takes longer than restarting a process, so allow the longer deadline.
        let is_container_replaced = shutdown == Shutdown::Container;
        let deadline =
            if is_container_replaced { restart_deadline.max(takeover_deadline) } else { restart_deadline };
        if let Some(protection) = self.parts.protection.take() {
            protection.hand_over_readers(&self.load.model, deadline);
        }
        true
    }

    /// Fails the readers early, if a signal has asked the program to exit and no keeper will outlive the agent.
    ///
    /// That happens when the container or the machine shuts down. A program with blocked reads might otherwise not exit
    /// in the time that is left. Call this after a signal, and after each start of a new keeper.
    pub(super) fn fail_readers_before_command_ends(&mut self) {
        if self.command.is_stopped() {
            self.fail_readers_if_last(Shutdown::detect());
        }
    }

    /// Whether no keeper will keep the readers blocked after the agent exits (see
    /// [`ReaderProtection::is_last_holder`]).
    pub(super) fn is_last_holder(&mut self, shutdown: Shutdown) -> bool {
        self.parts
            .protection
            .as_mut()
            .is_some_and(|protection| protection.is_last_holder(&self.load.model, shutdown))
    }

    /// Fails the readers if the agent is the last holder, and returns whether it is.
    fn fail_readers_if_last(&mut self, shutdown: Shutdown) -> bool {
        let is_last = self.is_last_holder(shutdown);
        if is_last {
            self.fail_readers();
        }
        is_last
    }

    /// Hides the incomplete files. Then makes their reads fail, both the reads that are waiting and all future reads.
    fn fail_readers(&self) {
        if let Err(error) = self.load.model.hide_incomplete() {
            tracing::warn!(event = "incomplete_hide_failed", %error, "cannot hide incomplete files; retrying");
        }
        if let Some(protection) = &self.parts.protection {
            protection.gate().stop();
        }
    }

    /// Stops the gate and the keeper, and makes the files visible again that were completed since `fail_readers`.
    ///
    /// If the incomplete files cannot be hidden, the keeper stays alive and keeps failing their reads.
    fn release_readers(&self, protection: Option<ReaderProtection>) -> Result<(), Error> {
        let model = &self.load.model;
        // Hide again. A complete file may have been evicted since `fail_readers`, which made it incomplete.
        model.hide_incomplete()?;
        let is_complete_but_hidden = |file: &&Arc<File>| file.is_complete() && !file.path().exists();
        let completed: Vec<_> = model.files().iter().filter(is_complete_but_hidden).collect();

        if let Some(protection) = protection {
            protection.shut_down(model);
        }

        for file in &completed {
            model.publish(file.id())?;
        }
        if model.is_complete() {
            // A link below /run/ossc tells containers that the whole model is visible.
            model.create_link();
        }
        Ok(())
    }

    /// Stops the exchange of blocks with other nodes, and waits for any save of the progress that is still running.
    async fn finish_peers(&mut self) {
        self.load.stop_peers().await;
        self.checkpointer.wait().await;
    }

    /// Saves the progress. A failure is only logged: unsaved blocks are fetched again, so readers need not fail.
    fn save_progress(&self) {
        if let Err(error) = self.load.model.persist() {
            tracing::warn!(
                event = "progress_save_failed",
                %error,
                "cannot save the load progress; the next start will fetch some blocks again"
            );
        }
    }
}

/// Waits until the access order is saved.
async fn wait_for_order_save(saving: tokio::task::JoinHandle<()>) {
    if let Err(error) = saving.await {
        tracing::error!(
            event = "order_save_failed",
            %error,
            "the task that saves the read order failed; the next load cannot use this order"
        );
    }
}
