//! Starts the PROGRAM of a load, forwards signals to it, and waits for its exit. If it leaves programs behind that may
//! read the model, the load continues for them.
//!
//! The program does not wait for the eBPF probes, which the kernel attaches meanwhile. They find it and its child processes
//! when they are attached. Until then, the gate reports its accesses to incomplete files.
//!
//! With `run --sudo`, the launcher starts the program. It gets a line when the files are visible, and sends the exit status.

use std::io::{self, Read as _, Write as _};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::dependents::{self, Evidence, Need, RemainingPrograms, has_joined_program};
use super::reexec::{self, StartKind};
use super::start_mode::{READY_LINE, RUN_VARIABLES, StartMode};
use super::{Error, Outcome};
use ossc_config::{Config, WaitMode};
use ossc_load::Destination;
use ossc_sys::command::{ChildProcess, OnParentDeath, exit_status};
use ossc_sys::signals::{CaughtSignal, Signals};
use ossc_sys::systemd;

/// The PROGRAM of a load, if there is one.
pub(super) struct LoadCommand<'a> {
    config: &'a Config,
    /// Process id of the launcher that starts the program, if this process does not.
    launcher: Option<u32>,
    /// Whether its client waits at the locks of the blobs.
    waits_at_locks: bool,
    /// Bytes that the load has to fetch.
    missing: u64,
    /// Whether the program has yet to be started.
    is_waiting: bool,
    /// Process id of the program, if the agent was restarted while it ran.
    inherited: Option<u32>,
    child: Option<ChildProcess>,
    /// Whether a signal asked the program to end.
    is_stopped: bool,
    /// Its exit status, and the programs that it left behind.
    ended: Option<(ExitStatus, RemainingPrograms)>,
}

impl<'a> LoadCommand<'a> {
    pub(super) fn new(config: &'a Config, launcher: Option<u32>, waits_at_locks: bool, missing: u64) -> Self {
        let (is_waiting, inherited) = match reexec::start_kind() {
            StartKind::Fresh => (!config.command.is_empty(), None),
            StartKind::Reexec => (false, None),
            StartKind::ReexecWithCommand(pid) => (true, Some(pid)),
        };
        Self {
            config,
            launcher,
            waits_at_locks,
            missing,
            is_waiting,
            inherited,
            child: None,
            is_stopped: false,
            ended: None,
        }
    }

    /// Starts the program, unless it was started. `watch` is called before the program runs, with the id of the process
    /// that is its parent, and that of the processes that it leaves behind.
    pub(super) fn start_once(&mut self, watch: impl FnOnce(u32) + Send) -> Result<(), Error> {
        if !std::mem::take(&mut self.is_waiting) {
            return Ok(());
        }
        self.child = self.start(watch).map_err(|source| {
            let program = self.config.command.first().map(|word| word.to_string_lossy().into_owned());
            Error::Command { program: program.unwrap_or_default(), source }
        })?;
        Ok(())
    }

    fn start(&self, watch: impl FnOnce(u32) + Send) -> io::Result<Option<ChildProcess>> {
        if is_of_run(self.config) && self.inherited.is_none() {
            let (mode, wait) = match self.waits_at_locks {
                true => (StartMode::Locks, "it waits for each file that it needs"),
                false => (StartMode::Gate, "reads of missing bytes wait in the kernel"),
            };
            match self.missing {
                0 => mode.announce(format_args!("no download is needed for {}", self.config.urls())),
                bytes => {
                    mode.announce_load(self.config, bytes, format_args!("while the program starts; {wait}"))
                }
            }
        }
        let own = std::process::id();
        let on_death = if is_of_run(self.config) { OnParentDeath::Kill } else { OnParentDeath::Continue };
        match (self.launcher, self.inherited) {
            (Some(launcher), inherited) => {
                watch(launcher);
                if inherited.is_none() {
                    io::stdout().write_all(READY_LINE.as_bytes())?;
                }
                ChildProcess::with_waiter(launcher, |_| Ok(status_from_launcher())).map(Some)
            }
            (None, Some(pid)) => {
                watch(own);
                ChildProcess::from_pid(pid, on_death).map(Some)
            }
            (None, None) => {
                dependents::adopt_orphans();
                ChildProcess::start(
                    &self.config.command,
                    &self.config.run.variables,
                    &agent_only_variables(self.config),
                    on_death,
                    |_| watch(own),
                )
            }
        }
    }

    /// Forwards a signal to the program. Returns how the load ends, if the signal ends it: the program does not run, or
    /// there is none.
    pub(super) fn on_signal(&mut self, caught: CaughtSignal) -> Option<Outcome> {
        if let Some(child) = &mut self.child {
            // Only an administrator sends SIGTERM to an elevated agent. Other signals are not for the program.
            if self.launcher.is_none() || caught.is_sigterm() {
                child.forward_signal(caught.0);
            }
            self.is_stopped |= caught.is_shutdown();
            return None;
        }
        let outcome = if let Some((status, _)) =
            self.ended.as_ref().filter(|_| !(self.has_promised_model() && self.has_succeeded()))
        {
            Outcome::CommandExited(*status)
        } else if self.is_waiting || self.has_ended() {
            Outcome::CommandExited(ExitStatus::from_raw(caught.0 as i32))
        } else {
            Outcome::Stopped
        };
        caught.is_shutdown().then_some(outcome)
    }

    /// Waits until the program exits, or forever if none runs. Cancel safe.
    pub(super) async fn exited(&mut self) -> ExitStatus {
        match &mut self.child {
            Some(child) => child.wait().await,
            None => std::future::pending().await,
        }
    }

    /// Waits for the program after the end of the load, and forwards signals to it. Also returns what still needs the model.
    pub(super) async fn wait_for_end(mut self, mut signals: Signals) -> (Outcome, Option<Need>) {
        while self.child.is_some() {
            tokio::select! {
                caught = signals.next() => drop(self.on_signal(caught)),
                status = self.exited() => self.on_exit(status),
            }
        }
        self.ended(&[], true, false)
            .map_or((Outcome::Stopped, None), |(status, need)| (Outcome::CommandExited(status), need))
    }

    /// The program has exited.
    pub(super) fn on_exit(&mut self, status: ExitStatus) {
        self.child = None;
        // A launcher that was killed asks for nothing: the load continues for the programs that remain.
        if self.launcher.is_some() && status.code().is_some() {
            interrupt_when_launcher_asks();
        }
        self.ended = Some((status, RemainingPrograms::new()));
    }

    /// Whether the program has exited by itself, and a hub's client may have returned paths that must stay readable. Any client takes
    /// the link to an incomplete file for the file, whatever the program's status.
    fn has_promised_model(&self) -> bool {
        let has_links =
            Destination::of(self.config).moves_files() && !self.waits_at_locks && !self.config.in_memory;
        let has_exited =
            !self.is_stopped && self.ended.as_ref().is_some_and(|(status, _)| status.code().is_some());
        has_links && has_exited || self.config.hub_client().is_online() && self.has_succeeded()
    }

    /// Whether the program has ended by itself with status 0.
    pub(super) fn has_succeeded(&self) -> bool {
        !self.is_stopped && self.ended.as_ref().is_some_and(|(status, _)| status.success())
    }

    /// The status of a program that has exited, and what still needs the model. `is_awaited`: the load could deliver further files.
    pub(super) fn ended(
        &mut self,
        readers: &[u32],
        is_complete: bool,
        is_awaited: bool,
    ) -> Option<(ExitStatus, Option<Need>)> {
        self.ended.as_ref()?;
        let config = self.config;
        let may_be_joined = (is_awaited || config.in_memory) && is_of_run(config);
        let known = Evidence {
            has_returned_paths: !is_complete && self.has_promised_model(),
            has_joined_program: may_be_joined && has_joined_program(&config.files.model_dir),
            is_stopped: self.is_stopped,
            expects_reader: self.has_succeeded() && !config.hub_client().is_online(),
            has_programs: false,
        };
        let (status, programs) = self.ended.as_mut()?;
        Some((*status, programs.need(known, readers, is_awaited)))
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
            dependents::reap_orphans(self.pid());
        }
    }

    /// Process id of the running program.
    pub(super) fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(ChildProcess::pid)
    }
}

/// Whether `run` has started this agent, so that its caller takes it for the program.
fn is_of_run(config: &Config) -> bool {
    config.wait_mode != WaitMode::Service
}

/// Waits for the exit status that the launcher sends. A launcher that sends none was killed.
fn status_from_launcher() -> ExitStatus {
    let mut code = [0];
    io::stdin()
        .read_exact(&mut code)
        .map_or(ExitStatus::from_raw(Signal::SIGKILL as i32), |()| exit_status(code[0]))
}

/// Ends the agent as after Ctrl-C when the launcher closes the pipe. To be called after the event loop has the exit status: an
/// earlier signal would count as the cause of the program's end.
fn interrupt_when_launcher_asks() {
    let interrupt = || io::copy(&mut io::stdin(), &mut io::sink()).map(|_| kill(Pid::this(), Signal::SIGINT));
    // Without this thread, the agent ends with the programs that remain.
    std::thread::Builder::new().spawn(interrupt).ok();
}

/// Environment variables that the program does not inherit.
fn agent_only_variables(config: &Config) -> Vec<&'static str> {
    // Those that the agent has used are empty.
    let is_used =
        |name: &&str| !is_of_run(config) && std::env::var_os(name).is_some_and(|value| value.is_empty());
    let secrets =
        ossc_config::secret_variables().into_iter().filter_map(|name| name.to_str().ok()).filter(is_used);
    systemd::ENV_VARS.into_iter().chain(secrets).chain(RUN_VARIABLES).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ossc_config::Flags;
    use ossc_sys::command::shell_status;

    #[test]
    fn signal_before_the_start_becomes_the_exit_status() {
        let config = |command| {
            let environment = [("OSSC_FROM", "hf://a/b"), ("HOME", "/home/u")].into();
            ossc_config::resolve(&Flags { command, ..Flags::default() }, &environment).unwrap()
        };
        let (with, without) = (config(vec!["true".into()]), config(Vec::new()));
        let (mut waiting, mut absent) =
            (LoadCommand::new(&with, None, false, 0), LoadCommand::new(&without, None, false, 0));
        let Some(Outcome::CommandExited(status)) = waiting.on_signal(CaughtSignal(Signal::SIGTERM)) else {
            panic!("the load goes on")
        };
        assert_eq!(shell_status(status), 143);
        assert_eq!(waiting.on_signal(CaughtSignal(Signal::SIGHUP)), None);
        assert_eq!(absent.on_signal(CaughtSignal(Signal::SIGTERM)), Some(Outcome::Stopped));
        assert_eq!(absent.on_signal(CaughtSignal(Signal::SIGUSR1)), None);
    }
}
