//! Starts, replaces and stops the agents of the node's copies.
//!
//! A copy in use has an agent, and that of an unused copy lingers for a while. What an agent does is left to
//! [`AgentProcess`].

use std::rc::Rc;
use std::time::{Duration, SystemTime};

use super::entry::{Entry, Lease, refusal};
use super::{Cache, LINGER, Phase};
use crate::Error;
use crate::agent_process::AgentProcess;
use crate::agent_spec::AgentSpec;
use crate::model_copy::{ModelCopy, Record};
use crate::node_status::CopyStatus;
use ossc_base::error_chain;

/// Maximum number of unused copies whose agents linger. The chart requests enough memory for this many agents.
const MAX_LINGERING: usize = 4;
/// Minimum time before a failing agent is replaced by a new agent with the same settings.
const MIN_UPTIME: Duration = Duration::from_secs(30);

impl Cache {
    /// Returns the incomplete copies whose agents fail, each with the agent's settings.
    pub(crate) async fn failing_loads(&self) -> Vec<(Rc<ModelCopy>, AgentSpec)> {
        let mut loads = Vec::new();
        for entry in self.entries().iter().filter(|entry| entry.copy.record().percent < 100) {
            if let Some(agent) = entry.agent()
                && agent.is_failing().await
            {
                loads.push((Rc::clone(&entry.copy), agent.source().clone()));
            }
        }
        loads
    }

    /// Restarts the agent of a copy with the settings `new`, if the agent still uses the settings `old`. Returns
    /// whether the agent was restarted.
    pub(crate) async fn replace_source(
        &self,
        copy: &ModelCopy,
        old: &AgentSpec,
        new: AgentSpec,
    ) -> Result<bool, Error> {
        let phase = self.changes.lock().await;
        if *phase == Phase::ShuttingDown {
            return Ok(false);
        }

        let uses_old_settings = |entry: &Rc<Entry>| {
            entry.copy.id == copy.id && entry.agent().is_some_and(|agent| agent.source() == old)
        };
        let Some(entry) = self.entries().into_iter().find(uses_old_settings) else {
            return Ok(false);
        };

        copy.set_source(&new)?;
        entry.stop_agent().await;
        self.start_agent(&entry, new);
        Ok(true)
    }

    /// Whether the current version of one of the chart's models has no agent, or a failing agent.
    pub(crate) async fn is_failing(&self, model: &str) -> bool {
        let entry = self.entries().into_iter().find(|entry| entry.copy.record().models.contains(model));
        match entry.and_then(|entry| entry.agent()) {
            Some(agent) => agent.is_failing().await,
            None => true,
        }
    }

    /// Makes sure that the copy has an agent. A new agent is started with the settings `source`.
    ///
    /// `is_renewal` is true if `source` contains the current settings of one of the chart's models.
    ///
    /// A running agent is replaced in these cases:
    ///
    /// - The agent is failing, and `source` differs from its settings.
    /// - The agent is failing, and has run for `MIN_UPTIME`.
    /// - A renewal changes the configuration.
    /// - A renewal changes only the credentials, and the download is incomplete.
    pub(super) async fn ensure_agent(
        &self,
        entry: &Entry,
        source: AgentSpec,
        is_renewal: bool,
    ) -> Result<(), Error> {
        if let Some(agent) = entry.agent() {
            let is_failing = agent.is_failing().await;
            let has_new_settings = source != *agent.source();
            let needs_new_settings =
                source.config != agent.source().config || entry.copy.record().percent < 100;

            let should_retry = is_failing && (has_new_settings || agent.uptime() >= MIN_UPTIME);
            let should_renew = is_renewal && has_new_settings && needs_new_settings;
            if !should_retry && !should_renew {
                return if is_renewal { entry.copy.set_source(&source) } else { Ok(()) };
            }
            entry.stop_agent().await;
        }

        entry.copy.set_source(&source)?;
        self.start_agent(entry, source);
        Ok(())
    }

    /// Starts the agent of a copy.
    ///
    /// The agent may take identical files from other copies of the same origin, instead of downloading them. This
    /// bypasses no access check, because the store has already accepted the credentials in `source` for these files.
    fn start_agent(&self, entry: &Entry, source: AgentSpec) {
        let own = entry.copy.record();
        let others =
            self.records().filter(|other| other.dir != own.dir && other.content.origin == own.content.origin);
        let other_directories = others.flat_map(Record::directories).collect();

        let psk_file = self.settings.psk_file.clone();
        let agent =
            AgentProcess::start(Rc::clone(&entry.copy), source, self.node, psk_file, other_directories);
        entry.agent.replace(Some(Rc::new(agent)));
    }

    /// Does the periodic maintenance. Starts missing agents for the copies in use, stops the agents that have
    /// lingered long enough, and evicts copies. Returns the state of each copy.
    pub(crate) async fn maintain(&self) -> Result<Vec<CopyStatus>, Error> {
        let changes = self.changes.lock().await;
        self.count_users()?;

        // Visit the most recently used copies first, so that their agents are the ones that may linger.
        let mut entries = self.entries();
        let mut lingering = 0;
        entries.sort_by_cached_key(|entry| entry.copy.idle_time());
        for entry in entries {
            let is_used = !entry.is_idle() || self.is_wanted(&entry);
            if is_used {
                entry.copy.set_last_use(SystemTime::now());
            }
            if !is_used && entry.agent().is_some() {
                lingering += 1;
            }

            let should_stop = !is_used && (lingering > MAX_LINGERING || entry.copy.idle_time() >= LINGER);
            if should_stop {
                entry.stop_agent().await;
            } else if entry.agent().is_none()
                && !entry.is_idle()
                && let Some(source) = entry.copy.source()
            {
                self.start_agent(&entry, source);
            }
        }

        self.trim().await?;
        drop(changes);

        Ok(self.copy_statuses().await)
    }

    async fn copy_statuses(&self) -> Vec<CopyStatus> {
        let mut copies = Vec::new();
        for entry in self.entries() {
            let failure = match Lease::status_of(&entry).await {
                Ok(status) => status.as_ref().and_then(refusal),
                Err(Error::Load { reason, .. }) => Some(reason),
                Err(error) => Some(error_chain(&error)),
            };
            let pods = entry.users.get().pods;
            let has_agent = entry.agent().is_some();
            copies.push(CopyStatus { record: entry.copy.record(), pods, has_agent, failure });
        }
        copies
    }

    /// Stops all agents. If the driver is being uninstalled, also frees the unused copies in memory, because no later
    /// driver would free them.
    pub(crate) async fn shut_down(&self, is_uninstalled: impl Future<Output = bool>) {
        let mut phase = self.changes.lock().await;
        *phase = Phase::ShuttingDown;

        // Signal all agents before waiting for any, so that they exit in parallel.
        for agent in self.entries().iter().filter_map(|entry| entry.agent()) {
            agent.request_stop();
        }
        for entry in self.entries() {
            entry.stop_agent().await;
        }

        if self.records().any(|record| record.in_memory)
            && is_uninstalled.await
            && let Err(error) = self.free_memory().await
        {
            tracing::warn!(
                event = "memory_not_freed",
                error = error_chain(&error),
                "cannot free the models in memory"
            );
        }
    }
}
