//! Protects the keeper's process from signals and from the OOM killer.

use std::io;

use nix::sys::signal::Signal;
use nix::unistd::setsid;

use crate::shutdown::{KEEPER_NAME, OWN_NAME};
use ossc_sys::{privileges, process};

/// The signals that the keeper ignores, because it must not exit before its work is done.
///
/// SIGTERM is also blocked in the signal mask, so that the keeper can still read it from a signalfd. SIGIO arrives
/// when a process opens a file while the keeper requests a lease on that file. SIGXFSZ arrives when the keeper's log
/// reaches the file size limit.
const IGNORED_SIGNALS: [Signal; 9] = [
    Signal::SIGTERM,
    Signal::SIGINT,
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGPIPE,
    Signal::SIGIO,
    Signal::SIGXFSZ,
];

/// Makes this process hard to kill by accident, and sets its privileges and limits.
pub(super) fn harden_process() -> io::Result<()> {
    // In its own session, the keeper receives no signals that a terminal or `kill` sends to the agent's process group.
    if let Err(error) = setsid() {
        tracing::debug!(event = "keeper_session_failed", %error, "cannot start a new session for the keeper");
    }
    process::ignore_signals(&IGNORED_SIGNALS)?;

    // The process name differs from the agent's, so that `pkill ossc-agent` does not kill the keeper.
    if let Err(error) = std::fs::write(OWN_NAME, KEEPER_NAME) {
        tracing::debug!(event = "keeper_rename_failed", %error, "cannot change the keeper's process name");
    }

    // This write fails without CAP_SYS_RESOURCE. The OOM killer then treats the keeper like any small process, and
    // kills it last.
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", "-1000") {
        tracing::debug!(event = "keeper_oom_failed", %error, "cannot exempt the keeper from the OOM killer");
    }

    privileges::set_nondumpable()?;
    privileges::retain_capabilities(privileges::KEEPER);
    process::raise_nofile_limit()?;
    Ok(())
}
