//! Adapts the settings of `run` to the job of one of its processes.
//!
//! `resolve` calls this last, so that no setting changes after it has been checked.

use std::time::Duration;

use super::{Config, DEFAULT_STATE_DIR, Environment, Flags, HubClient, OnChange, RunProcess, WaitMode};

/// How long readers wait for an agent behind sudo that re-executes itself.
const REEXEC_DEADLINE: Duration = Duration::from_secs(10);

/// Changes the settings of a launcher into those of `process`.
pub(super) fn adapt(config: &mut Config, process: RunProcess, settings: &Flags, env: &Environment) {
    config.load.wait_mode = wait_mode(process, config.hub_client(), config.agent.unloads_files());

    let Config { load, agent, audit_path, .. } = config;
    match process {
        RunProcess::ElevatedAgent => {
            load.caller = env.sudo_caller();
            if let Some(cache) = &mut load.hub_cache {
                cache.has_user_umask = true;
            }

            // `run` cannot start another agent, because sudo has forgotten the password. Readers therefore wait only
            // for this agent, if it re-executes itself for a changed object.
            if settings.takeover_deadline_sec.is_none() {
                let restarts = agent.on_change == OnChange::Restart;
                agent.takeover_deadline = if restarts { REEXEC_DEADLINE } else { Duration::ZERO };
            }
        }
        RunProcess::PreloadDownloader => {
            if let Some(home) = env.state_home()
                && load.state_dir == *DEFAULT_STATE_DIR
            {
                load.state_dir = home.join("ossc");
            }
            load.idle_timeout = agent.eviction.idle_timeout;
        }
        RunProcess::Launcher | RunProcess::Agent | RunProcess::Downloader => {}
    }

    // A detached process has no standard output.
    if matches!(load.wait_mode, WaitMode::DownloadLocks | WaitMode::Preload(_))
        && let Some(path) = audit_path
        && *path == *"/dev/stdout"
    {
        *path = "/dev/stderr".into();
    }
}

/// How the program waits for the load of a process.
///
/// An agent prefers the locks of a hub's client, because a kill then leaves no link to an incomplete file. An agent
/// that unloads files cannot use them: no lock covers a file that becomes incomplete again.
fn wait_mode(process: RunProcess, client: HubClient, unloads_files: bool) -> WaitMode {
    match (process, client) {
        (RunProcess::Agent | RunProcess::ElevatedAgent, HubClient::Locking) if !unloads_files => {
            WaitMode::AgentLocks
        }
        (RunProcess::Agent | RunProcess::ElevatedAgent, _) => WaitMode::Kernel(client),
        (RunProcess::Downloader, HubClient::Locking) => WaitMode::DownloadLocks,
        (RunProcess::Launcher | RunProcess::Downloader, _) => WaitMode::Launcher(client),
        (RunProcess::PreloadDownloader, _) => WaitMode::Preload(client),
    }
}

#[cfg(test)]
mod tests {
    use super::{HubClient as C, RunProcess as P, WaitMode as W, *};

    #[test]
    fn an_agent_holds_the_locks_of_a_client_unless_files_become_incomplete_again() {
        for (process, client, unloads_files, expected) in [
            (P::Agent, C::None, false, W::Kernel(C::None)),
            (P::Agent, C::Offline, false, W::Kernel(C::Offline)),
            (P::Agent, C::Online, false, W::Kernel(C::Online)),
            (P::Agent, C::Locking, false, W::AgentLocks),
            (P::ElevatedAgent, C::Locking, false, W::AgentLocks),
            (P::Agent, C::Locking, true, W::Kernel(C::Locking)),
            (P::Downloader, C::Locking, true, W::DownloadLocks),
            (P::Downloader, C::Online, false, W::Launcher(C::Online)),
        ] {
            assert_eq!(wait_mode(process, client, unloads_files), expected, "{process:?} {client:?}");
        }
    }
}
