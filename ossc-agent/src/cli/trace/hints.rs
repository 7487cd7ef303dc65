//! Suggests a better command when `trace` would not measure what the user expects.

use std::ffi::OsString;

use nix::unistd::geteuid;

use crate::cli::message::{print_message, shell_words};
use ossc_config::Environment;
use ossc_trace::{Outcome, TraceConfig};

/// The systemd slice (a parent cgroup) that the hint proposes for a container. Both cgroup drivers of Docker accept
/// this name.
const SLICE: &str = "inference.slice";

/// Warns if the trace will miss the real program, or will start it differently than the user normally does.
pub(super) fn before_trace(config: &TraceConfig) {
    if config.cgroups.is_empty()
        && let Some(line) = line_for_container(&config.command)
    {
        print_message(format_args!(
            "the trace will miss the container, because a daemon starts it; hint: trace its cgroup: {line}"
        ));
    } else if !config.command.is_empty() && is_root_through_sudo() {
        print_message(format_args!(
            "the program starts as root, with the environment that sudo leaves, so this may not be your usual start; \
             hint: omit sudo, which is then asked for the probes alone: ossc-agent trace -- {}",
            shell_words(&config.command)
        ));
    }
}

/// Warns if the program has left processes running, such as a daemon, which the trace did not follow.
pub(super) fn after_trace(config: &TraceConfig, outcome: Outcome) {
    if outcome.left_processes && !config.command.is_empty() {
        print_message(format_args!(
            "the trace ended with the program, which left processes running; hint: to trace those, too: \
             ossc-agent trace --follow -- {}",
            shell_words(&config.command)
        ));
    }
}

/// Whether a user other than root has started this process through sudo.
fn is_root_through_sudo() -> bool {
    geteuid().is_root() && Environment::from_process().get("SUDO_UID").is_some_and(|user| user != "0")
}

/// The command line that traces the container of a command such as `docker run`, or `None` for any other command.
fn line_for_container(command: &[OsString]) -> Option<String> {
    let words = ossc_engines::container_command_in_cgroup(command, SLICE)?;
    Some(format!(
        "sudo systemctl start {SLICE} && ossc-agent trace --cgroup /sys/fs/cgroup/{SLICE} --follow -- {}",
        shell_words(&words)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_container_gets_a_cgroup() {
        let line =
            |command: &str| line_for_container(&Vec::from_iter(command.split(' ').map(OsString::from)));

        for (command, traced) in [
            ("docker run -d vllm", "docker run --cgroup-parent=inference.slice -d vllm"),
            (
                "sudo /bin/nerdctl container run a",
                "sudo /bin/nerdctl container run --cgroup-parent=inference.slice a",
            ),
        ] {
            assert_eq!(line(command).unwrap().split_once(" -- ").unwrap().1, traced);
        }
        for command in ["docker", "docker ps", "ossc-agent run vllm serve docker"] {
            assert_eq!(line(command), None, "{command}");
        }
    }
}
