//! Talks to systemd when the agent runs as a service.
//!
//! The agent reports its progress to systemd (the *service manager*). It also confirms regularly that it is still
//! alive (sd_notify(3)).
//!
//! Programs that read missing bytes stay blocked only while some process has the agent's fanotify descriptor open. The
//! keeper has a copy, but both may die. So the agent also gives copies of its descriptors to the manager, which passes
//! them to the next agent (sd_listen_fds(3)).
//!
//! Without a service manager, the notifications do nothing. The agent never depends on an answer, so a message that
//! cannot be sent is only logged.

use std::os::fd::{BorrowedFd, RawFd};
use std::process::{Command, Stdio};
use std::time::Duration;

use sd_notify::NotifyState;

use super::procfs;
use ossc_base::text::escape_control;

/// The name of process 1 during the last step of a shutdown, in which all remaining processes are killed.
///
/// The program is systemd-shutdown(8). The last letter is missing because the kernel truncates names to 15 bytes.
const SHUTDOWN_PROGRAM: &str = "systemd-shutdow";

/// Environment variables that the service manager sets for the agent. Programs that the agent starts must not inherit
/// them.
pub const ENV_VARS: [&str; 8] = [
    "CREDENTIALS_DIRECTORY",
    "NOTIFY_SOCKET",
    "LISTEN_PID",
    "LISTEN_FDS",
    "LISTEN_FDNAMES",
    "LISTEN_PIDFDID",
    "WATCHDOG_PID",
    "WATCHDOG_USEC",
];

/// Reports that the service is ready.
pub fn ready(status: &str) {
    notify(&[NotifyState::Ready, NotifyState::Status(&escape_control(status))]);
}

/// Sets the text that `systemctl status` shows.
pub fn status(status: &str) {
    // Escape the text, because the protocol would read a line break as the start of another assignment.
    notify(&[NotifyState::Status(&escape_control(status))]);
}

/// Reports that the service is stopping, which may take this long.
pub fn stopping(within: Duration) {
    notify(&[NotifyState::Stopping, extend_timeout_state(within)]);
}

/// Extends the start or stop timeout to `within` from now.
pub fn extend_timeout(within: Duration) {
    notify(&[extend_timeout_state(within)]);
}

/// Reports that the service is alive. Call it at intervals shorter than [`watchdog_timeout`].
pub fn notify_watchdog() {
    notify(&[NotifyState::Watchdog]);
}

/// How long the manager waits for a notification before it kills the service. Returns `None` without a watchdog.
#[must_use]
pub fn watchdog_timeout() -> Option<Duration> {
    sd_notify::watchdog_enabled().filter(|timeout| !timeout.is_zero())
}

/// Stores a copy of this descriptor in the manager, which passes it to the next process of the service. The manager
/// does not store the same descriptor twice (`service_add_fd_store`, systemd `src/core/service.c`).
pub fn store_fd(name: &str, descriptor: BorrowedFd<'_>) {
    // Tell the manager not to poll the descriptor, because none of the stored descriptors ever hangs up (FDPOLL=0,
    // systemd 246).
    let state = [NotifyState::FdStore, NotifyState::FdName(name), NotifyState::Custom("FDPOLL=0")];
    if let Err(error) = sd_notify::notify_with_fds(&state, &[descriptor]) {
        tracing::warn!(
            event = "fd_store_failed",
            %error,
            name,
            "cannot store a descriptor in the service manager; readers are not held if agent and keeper both die"
        );
    }
}

/// Removes the descriptors with this name from the manager's store.
pub fn remove_fd(name: &str) {
    notify(&[NotifyState::FdStoreRemove, NotifyState::FdName(name)]);
}

/// Returns the numbers and names of the descriptors that the manager passed to this process, and makes them
/// close-on-exec.
///
/// Call this once, before anything else opens or closes descriptors.
///
/// # Errors
/// The manager's variables contradict each other, or name a descriptor that is not open.
pub fn listen_fds() -> std::io::Result<Vec<(RawFd, String)>> {
    Ok(sd_notify::listen_fds_with_names()?.collect())
}

/// Whether the machine is shutting down or rebooting.
///
/// systemd records this state in no file, so this function runs `systemctl`. A timeout of one second keeps an
/// unresponsive manager from delaying the shutdown.
#[must_use]
pub fn is_system_stopping() -> bool {
    if procfs::name_of(1).is_ok_and(|name| name == SHUTDOWN_PROGRAM) {
        return true;
    }

    let mut systemctl = Command::new("systemctl");
    systemctl.arg("is-system-running").env_clear().env("SYSTEMD_BUS_TIMEOUT", "1s");
    if let Some(path) = std::env::var_os("PATH") {
        systemctl.env("PATH", path);
    }

    let state = systemctl.stdin(Stdio::null()).stderr(Stdio::null()).output();
    // Without systemd, the program is missing or prints another state.
    state.is_ok_and(|state| state.stdout.trim_ascii() == b"stopping")
}

/// Builds the notification that extends the start or stop timeout.
///
/// The timeout is capped at a little over an hour, because `sd_notify` stores the microseconds in 32 bits.
fn extend_timeout_state(within: Duration) -> NotifyState<'static> {
    NotifyState::ExtendTimeoutUsec(u32::try_from(within.as_micros()).unwrap_or(u32::MAX))
}

fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!(event = "sd_notify_failed", %error, "cannot send a notification to the service manager");
    }
}
