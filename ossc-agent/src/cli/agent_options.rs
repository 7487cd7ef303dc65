//! Finds the options on a command line that only an agent uses.
//!
//! `download` and `verify` refuse them. `run` needs an agent for them.

use ossc_config::{Flags, OnChange};

/// Returns the agent's options that this command line contains.
///
/// Environment variables and the configuration file are not checked. An agent on the same machine may share those
/// settings, so they are no mistake.
pub(super) fn agent_options(flags: &Flags) -> impl Iterator<Item = &'static str> + use<> {
    let options = [
        (flags.copy_dir.is_some(), "--copy-dir"),
        (flags.on_change == Some(OnChange::Restart), "--on-change restart"),
        (flags.memory_budget.is_some(), "--memory-budget"),
        // 0 means that files never expire, which needs no agent.
        (flags.expire_time_sec.is_some_and(|seconds| seconds > 0), "--expire-time"),
        (!flags.pids.is_empty(), "--pid"),
        (!flags.cgroups.is_empty(), "--cgroup"),
        (flags.takeover_deadline_sec.is_some(), "--takeover-deadline"),
        (flags.restart_deadline_sec.is_some(), "--restart-deadline"),
    ];
    options.into_iter().filter_map(|(is_given, option)| is_given.then_some(option))
}

/// Whether the command line sends the log to another place than the standard error.
pub(super) fn has_log_file(flags: &Flags) -> bool {
    flags.log_path.as_ref().is_some_and(|path| path != "-" && path != "/dev/stderr")
}
