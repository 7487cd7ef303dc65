//! Runs the program given after `--` as a child process.
//!
//! The program is paused before its first instruction, until the probes have been told its process id. The agent then
//! forwards signals to the program and waits for it to exit.
//!
//! The callers are the agent and `ossc-agent trace`. The agent starts the program once the model's files are visible.
//! If the program cannot be started, the caller reports the error.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use nix::errno::Errno;
use nix::sys::signal::Signal;
use nix::unistd::{Pid, getpgid, getpgrp};
use tokio::sync::oneshot;

use super::privileges;
use super::signals::{OtherSignals, Signals, is_from_terminal};
use super::spawn::{kill_with_parent, spawn_paused};

/// If a signal kills a program, shells report this number plus the signal's number as its exit status.
pub const SIGNAL_STATUS_BASE: i32 = 128;

/// Returns an exit status as a shell reports it, or 255 if the status has no such form.
#[must_use]
pub fn shell_status(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| SIGNAL_STATUS_BASE + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}

/// The status of a program that exited with this code (wait(2)).
#[must_use]
pub fn exit_status(code: u8) -> ExitStatus {
    // A raw wait status has the exit code in its second byte.
    ExitStatus::from_raw(i32::from(code) << 8)
}

/// What happens to the program if this process is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnParentDeath {
    /// The program keeps running.
    Continue,
    /// The program is killed too.
    ///
    /// This setting is for a wrapper process. The wrapper's parent takes the wrapper for the program, and expects its
    /// signals to reach the program.
    ///
    /// So the wrapper also forwards the *less common* signals: the fatal signals that `Signals` does not cover, such as
    /// SIGPIPE.
    ///
    /// Only the main thread may start a program with this setting, because the kernel kills the program when the thread
    /// that started it exits.
    Kill,
}

impl OnParentDeath {
    /// Starts to listen for the less common signals, if this setting forwards them.
    fn listen(self) -> io::Result<Option<OtherSignals>> {
        match self {
            Self::Continue => Ok(None),
            Self::Kill => Ok(Some(OtherSignals::listen()?)),
        }
    }
}

/// The running program.
#[derive(Debug)]
pub struct ChildProcess {
    pid: Pid,
    exit_status: oneshot::Receiver<io::Result<ExitStatus>>,
    other_signals: Option<OtherSignals>,
}

impl ChildProcess {
    /// Starts the program whose command line is `words`. Returns `None` if `words` is empty.
    ///
    /// The program's environment includes `variables`, and lacks the variables named in `without`. `watch` is called
    /// with the pid before the program runs.
    ///
    /// # Errors
    /// If [`spawn_paused`] fails, or a thread cannot be started.
    pub fn start(
        words: &[OsString],
        variables: &[(&str, OsString)],
        without: &[&str],
        on_parent_death: OnParentDeath,
        watch: impl FnOnce(u32) + Send,
    ) -> io::Result<Option<Self>> {
        let Some((program, arguments)) = words.split_first() else { return Ok(None) };

        let mut command = std::process::Command::new(program);
        command.args(arguments).envs(variables.iter().cloned());
        for variable in without {
            command.env_remove(variable);
        }
        if on_parent_death == OnParentDeath::Kill {
            kill_with_parent(&mut command);
        }

        let other_signals = on_parent_death.listen()?;
        let pid = spawn_paused(&mut command, watch)?.id();
        tracing::info!(event = "command_started", program = %program.to_string_lossy(), pid, "command started");

        // `other_signals` already listens for the less common signals. Pass `Continue`, so that `from_pid` does not
        // create a second listener.
        let child = Self::from_pid(pid, OnParentDeath::Continue)?;
        Ok(Some(Self { other_signals, ..child }))
    }

    /// Tracks an existing child of this process, such as a child that was started before this process re-executed
    /// itself.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn from_pid(pid: u32, on_parent_death: OnParentDeath) -> io::Result<Self> {
        let other_signals = on_parent_death.listen()?;
        let child = Self::with_waiter(pid, wait_for_pid)?;
        Ok(Self { other_signals, ..child })
    }

    /// Tracks the process `pid`. The function `wait` runs on its own thread, and returns the exit status of the
    /// process.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn with_waiter(pid: u32, wait: fn(Pid) -> io::Result<ExitStatus>) -> io::Result<Self> {
        let pid = Pid::from_raw(i32::try_from(pid).map_err(|_| io::ErrorKind::InvalidData)?);

        let (sender, exit_status) = oneshot::channel();
        // Waiting needs no capabilities, so the thread drops them all.
        privileges::spawn("ossc-command", privileges::NONE, move || {
            // The receiver is gone only when the agent is exiting anyway.
            drop(sender.send(wait(pid)));
        })?;
        Ok(Self { pid, exit_status, other_signals: None })
    }

    /// The program's process id.
    pub fn pid(&self) -> u32 {
        self.pid.as_raw().unsigned_abs()
    }

    /// Waits until the program exits, and forwards the less common signals meanwhile. This method is cancel safe.
    pub async fn wait(&mut self) -> ExitStatus {
        let waited = loop {
            let Self { exit_status, other_signals, .. } = self;
            tokio::select! {
                biased;
                // Without `other_signals`, the future yields `None`, which disables this branch.
                Some(number) = async { Some(other_signals.as_mut()?.next().await) } => self.forward(number),
                waited = exit_status => break waited,
            }
        };

        let status = match waited {
            Ok(Ok(status)) => status,
            Ok(Err(error)) => {
                tracing::error!(
                    event = "command_wait_failed",
                    %error,
                    "cannot read the exit status of the command; 255 is reported instead"
                );
                return exit_status(u8::MAX);
            }
            // The waiting thread has ended without sending a result.
            Err(_) => return exit_status(u8::MAX),
        };

        tracing::info!(event = "command_exited", status = shell_status(status), "command exited");
        status
    }

    /// Waits until the program exits, and forwards signals to it meanwhile. Returns the exit status, and whether any
    /// forwarded signal was a shutdown signal.
    pub async fn wait_forwarding(&mut self, signals: &mut Signals) -> (ExitStatus, bool) {
        let mut has_shutdown_signal = false;
        loop {
            tokio::select! {
                biased;
                caught = signals.next() => {
                    self.forward_signal(caught.0);
                    has_shutdown_signal |= caught.is_shutdown();
                }
                status = self.wait() => return (status, has_shutdown_signal),
            }
        }
    }

    /// Forwards a signal to the program, unless the program has received it already. That happens if the terminal sent
    /// the signal, and the program is in the same process group as this process.
    pub fn forward_signal(&mut self, signal: Signal) {
        self.forward(signal as libc::c_int);
    }

    fn forward(&mut self, signal: libc::c_int) {
        if is_from_terminal(signal) && getpgid(Some(self.pid)) == Ok(getpgrp()) {
            return;
        }

        // SAFETY: the call takes only numbers. nix's wrapper does not support real-time signals.
        let status = unsafe { libc::kill(self.pid.as_raw(), signal) };
        if let Err(error) = Errno::result(status) {
            tracing::debug!(
                event = "signal_not_forwarded",
                %error,
                %signal,
                "signal not forwarded: the program exited"
            );
        }
    }
}

/// Waits for a child by its pid, because the standard library may have no handle for this child.
fn wait_for_pid(pid: Pid) -> io::Result<ExitStatus> {
    let mut status = 0;
    loop {
        // nix's `waitpid` fails if a real-time signal killed the child.
        // SAFETY: the call only writes `status`.
        let waited = unsafe { libc::waitpid(pid.as_raw(), &raw mut status, 0) };
        match Errno::result(waited) {
            Ok(_) => return Ok(ExitStatus::from_raw(status)),
            Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_any_signal_ends_has_the_status_of_shells() {
        for (line, expected) in [("exit 7", 7), ("kill -9 $$", 137), ("kill -40 $$", 168)] {
            let words = ["sh", "-c", line].map(OsString::from);
            let mut child =
                ChildProcess::start(&words, &[], &[], OnParentDeath::Continue, |_| ()).unwrap().unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
            assert_eq!(shell_status(runtime.block_on(child.wait())), expected, "{line}");
        }
    }
}
