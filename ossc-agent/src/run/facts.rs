//! Collects the facts about the settings and the machine that `choice` needs.

use std::path::Path;

use super::choice::{Demand, Facts, Occupant, Privileges};
use crate::agent;
use ossc_config::{Config, HubClient, OnChange, Targets};
use ossc_load::other_users::is_loaded_by_other_user;
use ossc_modeldir::UsageLock;

/// Examines the model directory. Sends no request, and writes nothing.
pub(super) fn collect(config: &Config, privileges: Privileges, can_preload: bool) -> Facts {
    let client = config.hub_client();
    Facts {
        privileges,
        demand: demand(config),
        client,
        occupant: occupant(&config.files.model_dir),
        is_offline: config.offline,
        can_preload,
        may_fill_memory: client != HubClient::Locking || ossc_load::may_need_library(config),
    }
}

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

fn occupant(model_dir: &Path) -> Occupant {
    // A keeper, which blocks readers while the agent restarts, holds only the usage lock. An agent or a download also
    // locks the model directory.
    let has_only_keeper = || UsageLock::is_held(model_dir) && !ossc_modeldir::is_locked(model_dir);

    if is_loaded_by_other_user(model_dir) {
        Occupant::OtherUser
    } else if agent::is_restarted() || has_only_keeper() {
        Occupant::WaitingReaders
    } else {
        Occupant::Nobody
    }
}
