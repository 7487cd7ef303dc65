//! Starts the COMMAND of a load, forwards signals to it, and waits for its exit. If it leaves programs behind that may
//! read the model, the load goes on for them.
//!
//! The program does not wait for the eBPF probes, which the kernel attaches meanwhile. They find it and its child processes
//! when they are attached. Until then, the gate reports its accesses to incomplete files.

use std::ffi::OsString;
use std::io;

use super::reexec::{self, StartKind};
use super::remaining_programs::{self, Remaining, RemainingPrograms};
use super::{Error, Outcome};
use ossc_sys::command::{ChildProcess, SIGNAL_STATUS_BASE};
use ossc_sys::signals::CaughtSignal;
use ossc_sys::systemd;

/// The COMMAND of a load, if there is one.
pub(super) struct LoadCommand<'a> {
    /// Program and arguments.
    words: &'a [OsString],
    /// Whether the program has yet to be started.
    is_waiting: bool,
    /// Process id of the program, if the agent was restarted while it ran.
    inherited: Option<u32>,
    child: Option<ChildProcess>,
    /// Whether a signal asked the program to end.
    is_stopped: bool,
    /// Its exit status, and the programs that it left behind.
    ended: Option<(u8, RemainingPrograms)>,
}

impl<'a> LoadCommand<'a> {
    pub(super) fn new(words: &'a [OsString]) -> Self {
        let (is_waiting, inherited) = match reexec::start_kind() {
            StartKind::Fresh => (!words.is_empty(), None),
            StartKind::Reexec => (false, None),
            StartKind::ReexecWithCommand(pid) => (true, Some(pid)),
        };
        Self { words, is_waiting, inherited, child: None, is_stopped: false, ended: None }
    }

    /// Starts the program, unless it was started. `watch` is called with the process id before the program runs.
    pub(super) fn start_once(&mut self, watch: impl FnOnce(u32) + Send) -> Result<(), Error> {
        if !std::mem::take(&mut self.is_waiting) {
            return Ok(());
        }
        self.child = self.start(watch).map_err(|source| {
            let program = self.words.first().map(|word| word.to_string_lossy().into_owned());
            Error::Command { program: program.unwrap_or_default(), source }
        })?;
        Ok(())
    }

    fn start(&self, watch: impl FnOnce(u32) + Send) -> io::Result<Option<ChildProcess>> {
        match self.inherited {
            Some(pid) => {
                watch(pid);
                ChildProcess::from_pid(pid).map(Some)
            }
            None => {
                remaining_programs::adopt_orphans();
                ChildProcess::start(self.words, &agent_only_variables(), watch)
            }
        }
    }

    /// Forwards a signal to the program. Returns how the load ends, if the signal ends it: the program does not run, or
    /// there is none.
    pub(super) fn on_signal(&mut self, caught: CaughtSignal) -> Option<Outcome> {
        if let Some(child) = &self.child {
            child.forward_signal(caught.0);
            self.is_stopped |= caught.is_shutdown();
            return None;
        }
        let outcome = if let Some((status, _)) = self.ended {
            Outcome::CommandExited(status)
        } else if self.is_waiting {
            let status = SIGNAL_STATUS_BASE + caught.0 as i32;
            Outcome::CommandExited(u8::try_from(status).unwrap_or(u8::MAX))
        } else {
            Outcome::Stopped
        };
        caught.is_shutdown().then_some(outcome)
    }

    /// Waits until the program exits, or forever if none runs. Cancel safe.
    pub(super) async fn exited(&mut self) -> u8 {
        match &mut self.child {
            Some(child) => ossc_sys::command::shell_status(child.wait().await),
            None => std::future::pending().await,
        }
    }

    /// The program has exited.
    pub(super) fn on_exit(&mut self, status: u8) {
        self.child = None;
        self.ended = Some((status, RemainingPrograms::after_command(status)));
    }

    /// The status of a program that has exited, and what remains of it. After a signal that ended the program, that is
    /// nothing. `is_awaited`: the load is incomplete and goes on for programs that remain.
    pub(super) fn ended(&mut self, readers: &[u32], is_awaited: bool) -> Option<(u8, Remaining)> {
        let (status, programs) = self.ended.as_mut()?;
        let remaining = if self.is_stopped { Remaining::Nothing } else { programs.find(readers, is_awaited) };
        Some((*status, remaining))
    }

    /// Whether the program has exited so recently that its remaining processes may be about to end, too.
    pub(super) fn may_be_ending(&self) -> bool {
        self.ended.as_ref().is_some_and(|(_, programs)| programs.may_be_ending())
    }

    /// Whether a signal has asked the program to end.
    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Whether the program has exited.
    pub(super) fn has_ended(&self) -> bool {
        self.ended.is_some()
    }

    /// Reaps processes that the program left behind and that have ended. To be called every few seconds.
    pub(super) fn reap_orphans(&self) {
        if self.child.is_some() {
            remaining_programs::reap_orphans(self.pid());
        }
    }

    /// Process id of the running program.
    pub(super) fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(ChildProcess::pid)
    }
}

/// Environment variables that the program does not inherit.
fn agent_only_variables() -> Vec<&'static str> {
    // Those that the agent has used are empty.
    let is_used = |name: &&str| std::env::var_os(name).is_some_and(|value| value.is_empty());
    let secrets =
        ossc_config::secret_variables().into_iter().filter_map(|name| name.to_str().ok()).filter(is_used);
    systemd::ENV_VARS.into_iter().chain(secrets).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::signal::Signal;

    #[test]
    fn signal_before_the_start_becomes_the_exit_status() {
        let words = ["true".into()];
        let mut waiting = LoadCommand::new(&words);
        let mut absent = LoadCommand::new(&[]);
        assert_eq!(waiting.on_signal(CaughtSignal(Signal::SIGTERM)), Some(Outcome::CommandExited(143)));
        assert_eq!(waiting.on_signal(CaughtSignal(Signal::SIGHUP)), None);
        assert_eq!(absent.on_signal(CaughtSignal(Signal::SIGTERM)), Some(Outcome::Stopped));
        assert_eq!(absent.on_signal(CaughtSignal(Signal::SIGUSR1)), None);
    }
}
