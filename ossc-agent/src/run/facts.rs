//! Collects the facts from which `ossc-agent run` chooses how to start its program.
//!
//! The module `choice` makes the decision. For example, `run` can become an agent, which needs root, or preload a
//! library into the program. The choice depends on the user's privileges, on the settings, and on who else uses the
//! model directory.

use std::path::Path;

use super::choice::{Demand, Facts, Occupant, Privileges};
use crate::agent;
use ossc_config::{Config, HubClient, OnChange, Targets};
use ossc_load::other_users::{has_earlier_weights, is_loaded_by_other_user};
use ossc_modeldir::{STATE_DIR, UsageLock};

/// Collects the facts from the settings and the model directory. Sends no request, and writes nothing.
pub(super) fn collect(config: &Config, privileges: Privileges, can_preload: bool) -> Facts {
    let client = config.hub_client();
    Facts {
        privileges,
        demand: demand(config),
        client,
        occupant: occupant(&config.files.model_dir),
        is_offline: config.offline,
        can_preload,
        may_fill_memory: if client == HubClient::Locking {
            // This client can start before the source is listed, if the local files rule out a load into memory.
            ossc_load::may_need_library(config)
        } else {
            true
        },
        is_first_load: is_first_load(&config.files.model_dir),
        may_have_layers: config.sources.iter().any(|source| source.kind.has_layers),
    }
}

/// Whether the directory has neither the records of a load, nor weights from elsewhere.
fn is_first_load(model_dir: &Path) -> bool {
    let has_no_records = matches!(model_dir.join(STATE_DIR).try_exists(), Ok(false));
    has_no_records && !has_earlier_weights(model_dir)
}

/// Whether the settings ask for a feature that only an agent or the preloaded library provides.
fn demand(config: &Config) -> Demand {
    let agent = &config.agent;
    let needs_agent = config.in_memory
        || config.copy_dir.is_some()
        || agent.targets != Targets::default()
        || agent.eviction.memory_budget.is_some()
        || agent.on_change != OnChange::default();
    let needs_agent_or_library = config.peers.is_some()
        || config.status_address.is_some()
        || config.audit_path.is_some()
        || config.otlp_endpoint.is_some()
        || agent.eviction.idle_timeout.is_some();

    if needs_agent {
        Demand::Agent
    } else if needs_agent_or_library {
        Demand::AgentOrLibrary
    } else {
        Demand::Nothing
    }
}

/// Who already uses the model directory.
fn occupant(model_dir: &Path) -> Occupant {
    // The keeper is the process that blocks readers while the agent restarts. It holds only the *usage lock*, which
    // shows that ossc manages the directory. An agent or a download also holds the lock for loading.
    let has_only_keeper = || UsageLock::is_held(model_dir) && !ossc_modeldir::is_locked(model_dir);

    if is_loaded_by_other_user(model_dir) {
        Occupant::OtherUser
    } else if agent::is_restarted() || has_only_keeper() {
        // This process was an agent before it executed itself again, or a keeper is waiting for an agent. In both
        // cases, readers may still be blocked.
        Occupant::WaitingReaders
    } else {
        Occupant::Nobody
    }
}
