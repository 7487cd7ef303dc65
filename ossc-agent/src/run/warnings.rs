//! Logs the warnings of `ossc-agent run` about settings that have no effect.
//!
//! Some options need an agent, which runs as root. Without root, `run` may preload a library into the program, and
//! download the model in the background. That combination provides only some of the agent's features.

use super::choice::{Facts, PlanFacts};
use super::reasons::{NoAgent, Reasons};
use crate::agent::RUN_TARGET;
use ossc_config::{Config, Flags};

/// The one option of the agent that also works with the preloaded library.
const EXPIRE_TIME: &str = "--expire-time";

/// Logs the warnings that apply however the program starts.
pub(super) fn warn_about_settings(flags: &Flags, config: &Config) {
    for warning in &config.warnings {
        tracing::warn!(event = "needless_setting_found", "{warning}");
    }

    // An engine that is given a model's name looks for it only in the cache.
    if let Some(dir) = &flags.model_dir
        && config.hub_cache.is_some()
        && *dir != config.files.model_dir
    {
        tracing::warn!(
            event = "option_ignored",
            "--model-dir has no effect here: the program reads a model by its name from the cache; \
             hint: add --from {}, and give the program {} in place of the name",
            config.url(),
            dir.display()
        );
    }

    if config.run.has_other_nodes && config.peers.is_none() {
        tracing::info!(
            target: RUN_TARGET,
            event = "peers_suggested",
            "each node reads the whole model from the store; with the same OSSC_PEERS_KEY on all nodes, they read it once together"
        );
    }
}

/// Warns about the options that have no effect because the program starts without an agent.
///
/// The warnings cover `--in-memory`, unless the preloaded library provides it. They also cover `agent_options`, which
/// names the options on the command line that need an agent.
pub(super) fn warn_about_options(
    config: &Config,
    agent_options: &[&str],
    facts: &Facts,
    plan: Option<PlanFacts>,
    reasons: &Reasons,
) {
    // The library is not used if the program cannot preload it, if another user is loading the model, or if only local
    // files are used.
    let lacks_library = !facts.can_preload || facts.has_other_user || facts.is_offline;

    if config.in_memory && lacks_library {
        warn_in_memory_ignored(&explain(reasons.obstacle, &reasons.no_agent));
    } else if config.in_memory && plan.is_some_and(|plan| plan.has_only_layers && !plan.has_earlier_weights) {
        // The model is a container image whose files are all in compressed layers.
        tracing::warn!(
            event = "in_memory_ignored",
            "compressed layers are unpacked into {}, and not into memory",
            config.files.model_dir.display()
        );
    }

    for option in agent_options {
        let is_honored_by_library = *option == EXPIRE_TIME && !lacks_library;
        if !is_honored_by_library {
            let why = explain(None, &reasons.no_agent);
            tracing::warn!(event = "option_ignored", "{option} has no effect here: {why}");
        }
    }
}

pub(super) fn warn_in_memory_ignored(why: &str) {
    tracing::warn!(event = "in_memory_ignored", "--in-memory has no effect here: {why}");
}

/// Builds the second half of a warning: why the option has no effect, and what to do.
///
/// `obstacle` says why the program cannot preload the library, if that is part of the reason.
fn explain(obstacle: Option<&str>, no_agent: &NoAgent) -> String {
    match (obstacle, no_agent) {
        (_, NoAgent::NeedsSudo) => {
            let problem = obstacle.unwrap_or("it needs an agent");
            format!("{problem}; hint: add --sudo, which starts an agent as root")
        }
        (Some(obstacle), NoAgent::Because(reason)) => format!("{obstacle}; {reason}"),
        (None, NoAgent::Because(reason)) => reason.clone(),
    }
}
