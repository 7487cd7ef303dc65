//! Runs the program of `run --sudo`, and waits for it and for the agent.
//!
//! This code runs in the user's unprivileged `run` process, the *launcher*. The agent runs as root under sudo, and
//! blocks the program's reads until their bytes have arrived. If the agent is killed and the program loses files as a
//! result, the launcher kills the program.

use std::io::{self, Write as _};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ChildStdin, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;
use tokio::task::JoinHandle;

use crate::agent::RUN_VARIABLES;
use crate::agent::dependents::{Evidence, has_joined_program, join_load};
use crate::error::Error;
use crate::run::abandoned_load::{ShownFiles, withdraw_abandoned_load};
use ossc_base::error_chain;
use ossc_config::{Config, HubClient};
use ossc_sys::command::{ChildProcess, OnParentDeath, shell_status};
use ossc_sys::signals::Signals;

/// How often to poll sudo, and the files of an agent that was killed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs the program beside the agent that `sudo` has started. Returns the status with which `run` exits.
///
/// # Errors
/// If the program cannot be started. Also if the agent was killed, and the program may have missed files or read holes.
pub(super) fn run(sudo: Child, config: &Config) -> Result<ExitStatus, Error> {
    let supervisor = Supervisor { config, shown: ShownFiles::list(config), is_agent_killed: Arc::default() };

    let status =
        ossc_sys::wait::event_loop().and_then(|runtime| runtime.block_on(supervisor.supervise(sudo)));
    let status = status.map_err(|source| {
        let program = config.command.first().map(|word| word.to_string_lossy().into_owned());
        Error::Command { program: program.unwrap_or_default(), source }
    })?;

    if supervisor.are_files_lost() {
        if let Err(error) = withdraw_abandoned_load(config) {
            tracing::warn!(event = "incomplete_hide_failed", "{}", error_chain(&error));
        }
        return Err(Error::AgentKilled { url: config.url() });
    }
    Ok(status)
}

struct Supervisor<'a> {
    config: &'a Config,
    /// The model's files that were visible when the program started.
    shown: ShownFiles,
    /// Set if a signal kills the agent. sudo then dies from the same signal (sudo(8), EXIT VALUE).
    is_agent_killed: Arc<AtomicBool>,
}

/// The agent, as its launcher sees it through sudo.
struct Agent {
    /// The agent's standard input. The launcher writes the program's exit status to it. Closing it stops the agent, as
    /// SIGINT would.
    input: Option<ChildStdin>,
    exit: JoinHandle<io::Result<ExitStatus>>,
}

impl Supervisor<'_> {
    async fn supervise(&self, sudo: Child) -> io::Result<ExitStatus> {
        let mut agent = self.watch(sudo);
        let mut signals = Signals::listen()?;
        let mut program = self.start_program()?;

        // `is_stopped` means that a signal was sent to end the program.
        let (status, is_stopped) = tokio::select! {
            exited = program.wait_forwarding(&mut signals) => exited,
            () = self.wait_for_lost_files() => {
                program.forward_signal(Signal::SIGKILL);
                (program.wait().await, true)
            }
        };

        // If a program with a hub's client has succeeded, the agent goes on to complete the model. The agent's exit
        // status then becomes the status of `run`, so that `run` fails if the model cannot be completed.
        let has_hub_client = self.config.hub_client() != HubClient::None;
        let uses_agent_status =
            status.success() && !is_stopped && has_hub_client && !agent.exit.is_finished();

        // Tell the agent that the program has exited. The agent may keep running for other programs. The write fails if
        // the agent has exited already, which is harmless.
        if let Some(input) = &mut agent.input {
            input.write_all(&[shell_status(status)]).ok();
        }

        // Decide whether to let the agent finish or to stop it. Only the agent knows whether other programs still read
        // the model, so this process assumes that some do.
        let has_joined_program = has_joined_program(&self.config.files.model_dir);
        let evidence = Evidence { is_stopped, has_joined_program, has_programs: true, ..Evidence::default() };
        let agent_status = agent.wait(evidence.need().is_some(), &mut signals).await;

        match agent_status {
            Some(agent_status) if uses_agent_status => Ok(agent_status),
            _ => Ok(status),
        }
    }

    /// Starts a task that waits for sudo to exit.
    ///
    /// The runtime does not shut down before that task has finished, even if the caller returns early with an error.
    /// The agent's errors are not reported here, because the agent logs them itself.
    fn watch(&self, mut sudo: Child) -> Agent {
        let input = sudo.stdin.take();
        // The runtime drops this task when the agent has exited.
        tokio::spawn(keep_running(Pid::from_raw(sudo.id().cast_signed())));

        let is_killed = Arc::clone(&self.is_agent_killed);
        let exit = tokio::task::spawn_blocking(move || {
            let status = sudo.wait()?;
            is_killed.store(status.signal().is_some(), Ordering::Relaxed);
            Ok(status)
        });
        Agent { input, exit }
    }

    fn start_program(&self) -> io::Result<ChildProcess> {
        let Config { command, run, .. } = self.config;
        // A script may exit and leave its engine running. The agent is not that engine's parent, so it would not notice
        // the engine, and would free the model's memory. The program therefore inherits a lock that keeps the load
        // alive.
        let _joined = if self.config.in_memory { join_load(&self.config.files.model_dir) } else { None };

        let program =
            ChildProcess::start(command, &run.variables, &RUN_VARIABLES, OnParentDeath::Kill, |_| ())?;
        Ok(program.ok_or(io::ErrorKind::InvalidInput)?)
    }

    fn are_files_lost(&self) -> bool {
        self.is_agent_killed.load(Ordering::Relaxed) && self.shown.are_lost()
    }

    async fn wait_for_lost_files(&self) {
        while !self.are_files_lost() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Agent {
    /// Waits for the agent to exit, and returns its status.
    ///
    /// If the agent `is_needed`, it may finish its work, unless this process receives a shutdown signal. Otherwise the
    /// agent is told to stop at once.
    async fn wait(mut self, is_needed: bool, signals: &mut Signals) -> Option<ExitStatus> {
        let mut signal_status = None;
        if is_needed {
            tokio::select! {
                exited = &mut self.exit => return exited.ok()?.ok(),
                signal = next_shutdown(signals) => signal_status = Some(ExitStatus::from_raw(signal as i32)),
            }
        }

        drop(self.input);
        let status = self.exit.await.ok()?.ok()?;

        // An agent that was told to stop always reports SIGINT. Report the signal that this process received instead.
        if status.success() { Some(status) } else { signal_status.or(Some(status)) }
    }
}

async fn next_shutdown(signals: &mut Signals) -> Signal {
    loop {
        let caught = signals.next().await;
        if caught.is_shutdown() {
            return caught.0;
        }
    }
}

/// Sends SIGCONT to sudo whenever it stops.
///
/// sudo stops along with its child. While it is stopped, it would not notice that the child continues or exits.
async fn keep_running(sudo: Pid) {
    let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Ok(WaitStatus::Stopped(..)) = waitid(Id::Pid(sudo), flags) {
            // Although sudo runs as root, any process of the same session may send it SIGCONT (kill(2)).
            kill(sudo, Signal::SIGCONT).ok();
        }
    }
}
