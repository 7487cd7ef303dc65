//! Starts the user's program, forwards signals to it, and waits for its exit.
//!
//! The user may give the agent a command, the *PROGRAM*, which starts while the load is still running. If the program
//! leaves processes behind that may read the model, the load continues for those processes.
//!
//! With `run --sudo`, the agent runs as root, but the program must not. So the [launcher](super::launcher) starts the
//! program. The agent writes a line to the launcher when the files are visible, and the launcher sends back the
//! program's exit status.
//!
//! The agent observes the program's file accesses with the [probes](ossc_bpf), but does not wait until these are
//! attached. Until then, only the [gate](ossc_gate) reports the accesses to incomplete files.

use std::ffi::OsString;
use std::io::{self, Read as _, Write as _};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::dependents::{self, Evidence, Need, RemainingPrograms, has_joined_program};
use super::first_line::FirstLine;
use super::launcher::{READY_LINE, RUN_VARIABLES};
use super::reexec::{self, StartKind};
use super::{Error, Outcome};
use ossc_config::{Config, WaitMode};
use ossc_load::Destination;
use ossc_sys::command::{ChildProcess, OnParentDeath, exit_status};
use ossc_sys::signals::CaughtSignal;
use ossc_sys::systemd;

/// The PROGRAM of a load, if there is one.
pub(super) struct LoadCommand<'a> {
    config: &'a Config,
    /// Process id of the launcher that starts the program, if this process does not.
    launcher: Option<u32>,
    /// Bytes that the load has to fetch.
    missing: u64,
    /// Whether the program has yet to be started.
    is_start_pending: bool,
    /// Process id of the program, if the agent re-executed itself while the program was running.
    inherited: Option<u32>,
    /// The program while it runs. With a launcher, this is the launcher, which stands in for the program.
    child: Option<ChildProcess>,
    /// Whether a signal asked the program to exit.
    is_stopped: bool,
    exit: Option<ProgramExit>,
}

/// The state after the program exited.
struct ProgramExit {
    status: ExitStatus,
    /// The programs that the PROGRAM left behind.
    remaining: RemainingPrograms,
}

impl<'a> LoadCommand<'a> {
    pub(super) fn new(config: &'a Config, launcher: Option<u32>, missing: u64) -> Self {
        let (is_start_pending, inherited) = match reexec::start_kind() {
            StartKind::Fresh => (!config.command.is_empty(), None),
            StartKind::Reexec => (false, None),
            // The program is still running. To "start" it then only means to begin waiting for that process.
            StartKind::ReexecWithCommand(pid) => (true, Some(pid)),
        };

        Self {
            config,
            launcher,
            missing,
            is_start_pending,
            inherited,
            child: None,
            is_stopped: false,
            exit: None,
        }
    }

    /// Starts the program, unless it was already started.
    ///
    /// Before the program runs, `watch` is called with the id of the program's parent process. That parent also adopts
    /// the processes that the program leaves behind.
    pub(super) fn start_once(&mut self, watch: impl FnOnce(u32) + Send) -> Result<(), Error> {
        if !self.is_start_pending {
            return Ok(());
        }
        self.is_start_pending = false;

        // A launcher finds the paths itself, and an inherited program has them.
        let is_own_start = self.launcher.is_none() && self.inherited.is_none();
        let command = if is_own_start { self.config.command_to_start()? } else { Vec::new() };
        self.child = self.start(&command, watch).map_err(|source| {
            let program = self.config.command.first().map(|word| word.to_string_lossy().into_owned());
            Error::Command { program: program.unwrap_or_default(), source }
        })?;
        Ok(())
    }

    /// Starts the program, asks the launcher to start it, or resumes waiting for it after a restart of the agent.
    fn start(
        &self,
        command: &[OsString],
        watch: impl FnOnce(u32) + Send,
    ) -> io::Result<Option<ChildProcess>> {
        if is_started_by_run(self.config) && self.inherited.is_none() {
            FirstLine::Gate { bytes: self.missing }.log(self.config);
        }

        let own_pid = std::process::id();
        // Under `run`, the user sees the agent and the program as one command, so the program must not outlive the
        // agent.
        let on_death =
            if is_started_by_run(self.config) { OnParentDeath::Kill } else { OnParentDeath::Continue };
        match (self.launcher, self.inherited) {
            // The launcher starts the program when it receives `READY_LINE`. An inherited program is running already.
            (Some(launcher), inherited) => {
                watch(launcher);
                if inherited.is_none() {
                    io::stdout().write_all(READY_LINE.as_bytes())?;
                }
                // The launcher stands in for the program, and reports the program's exit status through the pipe.
                ChildProcess::with_waiter(launcher, |_| Ok(status_from_launcher())).map(Some)
            }
            // The program was started before the agent re-executed itself.
            (None, Some(pid)) => {
                watch(own_pid);
                ChildProcess::from_pid(pid, on_death).map(Some)
            }
            (None, None) => {
                // Become the parent of the processes that the program leaves behind, so that the agent can wait for
                // them.
                dependents::adopt_orphans();
                ChildProcess::start(
                    command,
                    &self.config.run.variables,
                    &agent_only_variables(self.config),
                    on_death,
                    |_| watch(own_pid),
                )
            }
        }
    }

    /// Forwards a signal to the program. If no program is running, a shutdown signal ends the load, and this function
    /// returns the load's outcome.
    pub(super) fn on_signal(&mut self, caught: CaughtSignal) -> Option<Outcome> {
        if let Some(child) = &mut self.child {
            // Under sudo, the launcher passes signals to the program itself. Forward only SIGTERM, which only an
            // administrator sends to the agent.
            if self.launcher.is_none() || caught.is_sigterm() {
                child.forward_signal(caught.0);
            }
            self.is_stopped |= caught.is_shutdown();
            return None;
        }

        // No program is running.
        let is_completing_model = self.has_promised_model() && self.has_succeeded();
        let outcome = if let Some(exit) = &self.exit
            && !is_completing_model
        {
            // The program has exited, so its status is the result.
            Outcome::CommandExited(exit.status)
        } else if self.is_start_pending || self.has_ended() {
            // The program has not started yet, or the agent stayed on to complete the model. Report an exit by this
            // signal. In a raw wait status, a bare signal number means "killed by this signal".
            Outcome::CommandExited(ExitStatus::from_raw(caught.0 as i32))
        } else {
            Outcome::Stopped
        };
        if caught.is_shutdown() { Some(outcome) } else { None }
    }

    /// Waits until the program exits, or forever if none runs. Cancel safe.
    pub(super) async fn exited(&mut self) -> ExitStatus {
        match &mut self.child {
            Some(child) => child.wait().await,
            None => std::future::pending().await,
        }
    }

    /// Records the exit of the program.
    pub(super) fn on_exit(&mut self, status: ExitStatus) {
        self.child = None;
        // Under sudo, an exit code can only have come from the launcher, so the launcher is alive and may later ask the
        // agent to exit. Without a code, the launcher was killed. The load then continues for the remaining programs.
        if self.launcher.is_some() && status.code().is_some() {
            interrupt_when_launcher_asks();
        }

        self.exit = Some(ProgramExit { status, remaining: RemainingPrograms::new() });
    }

    /// Whether the load must be completed, because the program may have passed on paths of the model's files.
    ///
    /// For example, a program may ask a hub's client for the model, and print the path for a later command to read.
    /// That path must stay readable after the program has exited by itself. There are two cases:
    /// - The client's cache has links to incomplete files. The client treats each link as a finished file, so the
    ///   result is true whatever the exit code was.
    /// - Otherwise, the result is true only if the program succeeded and its hub client was not in offline mode.
    fn has_promised_model(&self) -> bool {
        let has_links = Destination::of(self.config).moves_files() && !self.config.in_memory;
        let has_exited_by_itself =
            !self.is_stopped && self.exit.as_ref().is_some_and(|exit| exit.status.code().is_some());

        if has_links && has_exited_by_itself {
            return true;
        }
        self.config.hub_client().is_online() && self.has_succeeded()
    }

    /// Whether the program exited by itself with status 0.
    pub(super) fn has_succeeded(&self) -> bool {
        !self.is_stopped && self.exit.as_ref().is_some_and(|exit| exit.status.success())
    }

    /// Returns the program's exit status, and the reason why the model is still needed, if there is one.
    ///
    /// Returns `None` if the program has not exited yet. `readers` are the processes that have read the model.
    /// `is_awaited` means that the load could still deliver more files, so that it is worth keeping it running.
    pub(super) fn ended(
        &mut self,
        readers: &[u32],
        is_complete: bool,
        is_awaited: bool,
    ) -> Option<(ExitStatus, Option<Need>)> {
        if !self.has_ended() {
            return None;
        }

        let config = self.config;
        // Another `ossc-agent run` for the same model may have joined this load. Its program then needs the model too.
        let may_be_joined = (is_awaited || config.in_memory) && is_started_by_run(config);
        let known = Evidence {
            has_returned_paths: !is_complete && self.has_promised_model(),
            has_joined_program: may_be_joined && has_joined_program(&config.files.model_dir),
            is_stopped: self.is_stopped,
            // The program may have started a reader elsewhere, such as in a container.
            expects_reader: self.has_succeeded() && !config.hub_client().is_online(),
            // `RemainingPrograms::need` fills this in, from a scan of the processes.
            has_programs: false,
        };

        let exit = self.exit.as_mut()?;
        Some((exit.status, exit.remaining.need(known, readers, is_awaited)))
    }

    /// Whether the program exited so recently that its remaining processes may be about to exit, too.
    pub(super) fn may_be_ending(&self) -> bool {
        self.exit.as_ref().is_some_and(|exit| exit.remaining.may_be_ending())
    }

    /// Whether a signal asked the program to exit.
    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Whether the program exited.
    pub(super) fn has_ended(&self) -> bool {
        self.exit.is_some()
    }

    /// Reaps the exited processes that the program left behind. Call this every few seconds.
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

/// Whether `run` started this agent, in which case the user's shell treats the agent as if it were the program.
fn is_started_by_run(config: &Config) -> bool {
    config.wait_mode != WaitMode::Service
}

/// Waits for the exit status that the launcher sends. If the pipe closes without a status, the launcher was killed.
fn status_from_launcher() -> ExitStatus {
    let mut code = [0];
    match io::stdin().read_exact(&mut code) {
        Ok(()) => exit_status(code[0]),
        Err(_) => ExitStatus::from_raw(Signal::SIGKILL as i32),
    }
}

/// Sends SIGINT to the agent when the launcher closes the pipe.
///
/// Call this only after the event loop received the exit status, because an earlier SIGINT would be mistaken for the
/// cause of the program's exit.
fn interrupt_when_launcher_asks() {
    let interrupt = || {
        // The copy discards the input, and returns when the pipe is closed.
        let closed = io::copy(&mut io::stdin(), &mut io::sink());
        closed.map(|_| kill(Pid::this(), Signal::SIGINT))
    };
    // An error is harmless: without the thread, the agent exits when the remaining programs do.
    std::thread::Builder::new().spawn(interrupt).ok();
}

/// Environment variables that the program does not inherit.
fn agent_only_variables(config: &Config) -> Vec<&'static str> {
    // An agent that runs as a service has overwritten the secret variables that it used with empty values. Remove these
    // variables, so that the program does not inherit the empty values.
    let was_wiped = |name: &&str| {
        !is_started_by_run(config) && std::env::var_os(name).is_some_and(|value| value.is_empty())
    };
    let secrets =
        ossc_config::secret_variables().into_iter().filter_map(|name| name.to_str().ok()).filter(was_wiped);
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
            ossc_engines::resolve(&Flags { command, ..Flags::default() }, &environment).unwrap()
        };
        let (with, without) = (config(vec!["true".into()]), config(Vec::new()));
        let (mut waiting, mut absent) =
            (LoadCommand::new(&with, None, 0), LoadCommand::new(&without, None, 0));
        let Some(Outcome::CommandExited(status)) = waiting.on_signal(CaughtSignal(Signal::SIGTERM)) else {
            panic!("the load goes on")
        };
        assert_eq!(shell_status(status), 143);
        assert_eq!(waiting.on_signal(CaughtSignal(Signal::SIGHUP)), None);
        assert_eq!(absent.on_signal(CaughtSignal(Signal::SIGTERM)), Some(Outcome::Stopped));
        assert_eq!(absent.on_signal(CaughtSignal(Signal::SIGUSR1)), None);
    }
}
