//! Runs the shell command of `--ready` until it succeeds.

use std::ffi::OsStr;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::{Child, Command};

/// Pause before the command is retried.
const PAUSE: Duration = Duration::from_millis(100);
/// The shell's `$0`, with which its error messages begin.
const SHELL_NAME: &str = "ossc-agent trace --ready";

/// A shell that leads a process group. Dropping it while it runs kills the group.
struct Shell(Child);

impl Drop for Shell {
    fn drop(&mut self) {
        if let Some(pid) = self.0.id() {
            // The group may be gone already.
            killpg(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL).ok();
        }
    }
}

/// Repeats a shell command until it succeeds; forever if there is none. Only the first run writes to standard error,
/// which shows a mistyped command once.
pub(super) async fn succeeds(line: Option<&OsStr>) {
    let Some(line) = line else { return std::future::pending().await };

    let mut command = Command::new("/bin/sh");
    command.arg("-c").arg(line).arg(SHELL_NAME).stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);

    loop {
        if let Ok(mut shell) = command.spawn().map(Shell)
            && shell.0.wait().await.is_ok_and(|status| status.success())
        {
            return;
        }
        command.stderr(Stdio::null());
        tokio::time::sleep(PAUSE).await;
    }
}
