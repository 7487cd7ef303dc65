//! Switches a download to other credentials (keys) if the store refuses its current keys.
//!
//! On a Kubernetes node, ossc's CSI driver keeps one *copy* of a model for all volumes that mount it. A process called
//! the *agent* downloads the copy with the keys of one of these volumes. If those keys stop working, the agent keeps
//! the pods' reads waiting, and the driver tries the keys of every volume that uses the copy.
//!
//! The kubelet repeats its call for a mounted volume about once a minute, with the current secret
//! (`requiresRepublish`). So if a key is rotated in the secret, the driver soon receives the new key.

use std::cell::RefCell;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::Error;
use super::agent_spec::AgentSpec;
use super::cache::Cache;
use super::model_copy::{ModelCopy, has_pod};
use ossc_base::error_chain;
use ossc_config::Volume;
use ossc_load::Purpose;

/// Interval between two checks of a volume's keys.
///
/// The check is repeated because a store may need a while to accept a new key.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// Pause before the driver considers the same keys again, after a download has switched to them.
///
/// The store may refuse an object to all keys. An agent then fails the object's readers after `REFUSAL_TIMEOUT`. But
/// each switch starts a new agent, and with it a new timeout. This pause is longer than the timeout, so that switching
/// back and forth cannot keep the readers waiting forever.
const USE_INTERVAL: Duration = Volume::REFUSAL_TIMEOUT.saturating_mul(2);

/// The settings and keys of one volume, to which a failing download may switch.
struct Candidate {
    source: AgentSpec,
    next_check: Instant,
}

/// The keys of the volumes of this node.
pub(super) struct Failover {
    cache: &'static Cache,
    /// The settings and keys of each volume, by the volume's target path.
    candidates: RefCell<HashMap<PathBuf, Candidate>>,
}

impl Failover {
    pub(super) fn new(cache: &'static Cache) -> Self {
        Self { cache, candidates: RefCell::default() }
    }

    /// Remembers the current settings and keys of a volume. Returns whether they have changed.
    pub(super) fn offer(&self, target: &Path, source: AgentSpec) -> bool {
        let mut candidates = self.candidates.borrow_mut();
        let is_new = candidates.get(target).is_none_or(|known| known.source != source);
        if is_new {
            candidates.insert(target.to_owned(), Candidate { source, next_check: Instant::now() });
        }
        is_new
    }

    /// For each download that fails, starts to check the keys of the volumes that use its copy.
    pub(super) async fn update(&'static self) {
        self.candidates.borrow_mut().retain(|target, _| has_pod(target));

        // `failing_source` contains the settings and keys with which the copy's agent is failing.
        for (copy, failing_source) in self.cache.failing_loads().await {
            for target in copy.record().volumes {
                let mut candidates = self.candidates.borrow_mut();
                let is_due = |candidate: &&mut Candidate| {
                    candidate.source != failing_source && candidate.next_check <= Instant::now()
                };
                let Some(candidate) = candidates.get_mut(&target).filter(is_due) else { continue };
                candidate.next_check = Instant::now() + CHECK_INTERVAL;

                let copy = Rc::clone(&copy);
                let failing_source = failing_source.clone();
                let source = candidate.source.clone();
                tokio::task::spawn_local(async move {
                    if let Err(error) = self.try_keys(&copy, &failing_source, source).await {
                        let error = error_chain(&error);
                        tracing::debug!(event = "keys_not_renewed", error, "the load keeps its earlier keys");
                    }
                });
            }
        }
    }

    /// Restarts the copy's agent with the settings `source`, if the store accepts their keys. `failing_source`
    /// contains the settings with which the agent fails.
    async fn try_keys(
        &self,
        copy: &ModelCopy,
        failing_source: &AgentSpec,
        source: AgentSpec,
    ) -> Result<(), Error> {
        let connected = source.connect()?;
        // A changed secret may name another server. That server must not supply bytes for this copy. `origin` does not
        // depend on the objects, so an empty list is enough.
        if connected.content(&[]).origin != copy.record().content.origin {
            return Ok(());
        }

        // A successful listing shows that the store accepts the keys.
        connected.choose(Purpose::Inspect, connected.current(), |_| None).await?;
        let has_restarted = self.cache.replace_source(copy, failing_source, source.clone()).await?;
        if has_restarted {
            tracing::info!(
                event = "keys_replaced",
                model = copy.name(),
                "the load continues with other keys"
            );
            for candidate in self.candidates.borrow_mut().values_mut() {
                if candidate.source == source {
                    candidate.next_check = Instant::now() + USE_INTERVAL;
                }
            }
        }
        Ok(())
    }
}
