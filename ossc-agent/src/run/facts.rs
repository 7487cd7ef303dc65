//! Collects the facts from which `ossc-agent run` chooses how to start its program.
//!
//! The module `choice` makes the decision. For example, `run` can become an agent, which needs root, or preload a
//! library into the program. The choice depends on the settings, and on who else uses the model directory.

use std::path::Path;

use super::choice::{Facts, Privileges};
use ossc_config::{Config, HubClient, OnChange, Targets};
use ossc_load::other_users::{has_earlier_weights, is_loaded_by_other_user};
use ossc_modeldir::STATE_DIR;

/// Collects the facts from the settings and the model directory. Sends no request, and writes nothing.
pub(super) fn collect(config: &Config, privileges: Privileges, can_preload: bool) -> Facts {
    let client = config.hub_client();
    Facts {
        privileges,
        needs_more_than_locks: has_agent_setting(config)
            || config.in_memory
            || config.agent.eviction.idle_timeout.is_some(),
        client,
        has_other_user: is_loaded_by_other_user(&config.files.model_dir),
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

/// Decides whether `run` may start an agent, and how. That needs the user's request: `--sudo`, or a setting that only an
/// agent has. Root changes nothing by itself.
pub(crate) fn find_privileges(config: &Config, has_sudo_option: bool) -> Privileges {
    if !has_sudo_option && !has_agent_setting(config) {
        return Privileges::None;
    }

    // Creating a fanotify group tests whether this process has the privileges of an agent.
    match ossc_gate::new_group() {
        Ok(_) => Privileges::Own,
        Err(_) if has_sudo_option => Privileges::Sudo,
        Err(_) => Privileges::None,
    }
}

/// Whether a setting asks for a feature that only an agent provides.
fn has_agent_setting(config: &Config) -> bool {
    let agent = &config.agent;
    config.copy_dir.is_some()
        || agent.targets != Targets::default()
        || agent.eviction.memory_budget.is_some()
        || agent.on_change != OnChange::default()
}
