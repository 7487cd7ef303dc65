//! Builds the settings that only an agent has.

use std::num::NonZeroU64;
use std::time::Duration;

use zeroize::Zeroizing;

use super::numbers::nonzero_size;
use crate::{
    AgentSettings, Environment, Error, EvictionLimits, Flags, HubClient, OnChange, SecretVariables, Targets,
    source,
};

/// Builds the settings that concern readers, which are the processes that read the model's files.
///
/// `client` is the hub's client library through which the program of `run` finds the model.
pub(super) fn agent_settings(
    settings: &Flags,
    env: &Environment,
    client: HubClient,
) -> Result<AgentSettings, Error> {
    let on_change = settings.on_change.unwrap_or_default();
    // The takeover deadline is how long readers wait for another agent after this agent has died.
    //
    // If the program uses a hub's client that is online, the default is 0. During a longer deadline, the incomplete
    // files would stay visible in the hub's cache. A program that starts without ossc would find those files, wait for
    // them, and fail.
    //
    // Otherwise the default is 120 s. A service manager restarts an agent sooner than that, and a person rarely waits
    // longer before looking for the cause.
    let takeover_seconds = if client.is_online() && on_change == OnChange::Fail { 0 } else { 120 };

    Ok(AgentSettings {
        targets: Targets { pids: settings.pids.clone(), cgroups: settings.cgroups.clone() },
        takeover_deadline: seconds(settings.takeover_deadline_sec, takeover_seconds),
        on_change,
        // The default of 30 s is many times longer than a restart takes. It is also short enough that readers soon
        // receive their error if the service was stopped for good.
        restart_deadline: seconds(settings.restart_deadline_sec, 30),
        secret_variables: secret_values(env),
        eviction: EvictionLimits {
            idle_timeout: settings.expire_time_sec.filter(|seconds| *seconds > 0).map(Duration::from_secs),
            memory_budget: nonzero_size(
                "memory budget",
                "write a number of bytes above 0, such as 64G",
                settings.memory_budget,
            )?
            .map(NonZeroU64::get),
        },
        warm_page_cache: !settings.no_warm,
        // `--pid` and `--cgroup` turn observation on, even if the configuration file turns it off.
        observe: !settings.no_observe || !settings.pids.is_empty() || !settings.cgroups.is_empty(),
        exit_when_complete: settings.exit_when_complete,
        #[cfg(debug_assertions)]
        is_gate_disabled: env.get(ossc_base::env_vars::internal::OSSC_TEST_GATE) == Some("off"),
    })
}

/// Collects the values of the environment variables that hold credentials.
fn secret_values(env: &Environment) -> SecretVariables {
    let names = source::secret_variables().into_iter().filter_map(|name| name.to_str().ok());
    let values =
        names.filter_map(|name| Some((name.to_owned(), Zeroizing::new(env.get_raw(name)?.to_owned()))));
    SecretVariables(values.collect())
}

fn seconds(given: Option<u32>, default: u32) -> Duration {
    Duration::from_secs(given.unwrap_or(default).into())
}
