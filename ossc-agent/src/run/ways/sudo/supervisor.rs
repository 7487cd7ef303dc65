//! Runs the user's program for `ossc-agent run --sudo`, beside an agent that runs as root.
//!
//! The agent needs root to block the program's reads until their bytes have arrived. The program must not run as root,
//! so the launcher starts it. This module is the launcher's code that waits for both processes.
//!
//! If the agent is killed, the incomplete files may disappear, or their missing bytes may read as zeros. The program
//! has then *lost* its files. The launcher kills it, so that it does not continue with a wrong model.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ChildStdin, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::task::JoinHandle;

use crate::agent::RUN_VARIABLES;
use crate::agent::dependents::{Evidence, has_joined_program, join_load};
use crate::error::Error;
use crate::run::abandoned_load::{ShownFiles, withdraw_abandoned_load};
use crate::sudo::keep_running;
use ossc_base::error_chain;
use ossc_config::{Config, HubClient};
use ossc_sys::command::{ChildProcess, OnParentDeath, shell_status};
use ossc_sys::signals::Signals;

/// How often to poll the files of an agent that was killed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs the program beside the agent that `sudo` has started. Returns the status with which `run` exits.
///
/// # Errors
/// If the program cannot be started, or if it has lost files because the agent was killed.
pub(super) fn run(sudo: Child, config: &Config) -> Result<ExitStatus, Error> {
    let command = config.command_to_start()?;
    let supervisor =
        Supervisor { config, command, shown: ShownFiles::list(config), is_agent_killed: Arc::default() };

    let status =
        ossc_sys::wait::event_loop().and_then(|runtime| runtime.block_on(supervisor.supervise(sudo)));
    let status = status.map_err(|source| {
        let program = config.command.first().map(|word| word.to_string_lossy().into_owned());
        Error::Command { program: program.unwrap_or_default(), source }
    })?;

    if supervisor.are_files_lost() {
        // Hide the incomplete files of the killed agent, so that no later program reads their holes.
        if let Err(error) = withdraw_abandoned_load(config) {
            tracing::warn!(event = "incomplete_hide_failed", "{}", error_chain(&error));
        }
        return Err(Error::AgentKilled { url: config.url() });
    }
    Ok(status)
}

struct Supervisor<'a> {
    config: &'a Config,
    command: Vec<OsString>,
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

        // A program may read its model through the client of a hub such as Hugging Face. If such a program succeeds,
        // the agent goes on to complete the model. `run` then exits with the agent's status, so that it fails if the
        // model cannot be completed.
        let has_hub_client = self.config.hub_client() != HubClient::None;
        let uses_agent_status =
            status.success() && !is_stopped && has_hub_client && !agent.exit.is_finished();

        // Tell the agent that the program has exited. The agent may keep running for other programs. The write fails if
        // the agent has exited already, which is harmless.
        if let Some(input) = &mut agent.input {
            input.write_all(&[shell_status(status)]).ok();
        }

        // Decide whether to let the agent finish or to stop it. The program of another `run` may have joined this
        // download, and then still needs it. Only the agent knows whether any other processes read the model, so
        // `has_programs` assumes that some do.
        let has_joined_program = has_joined_program(&self.config.files.model_dir);
        let evidence = Evidence { is_stopped, has_joined_program, has_programs: true, ..Evidence::default() };
        let is_agent_needed = evidence.need().is_some();
        let agent_status = agent.wait(is_agent_needed, &mut signals).await;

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
        tokio::spawn(keep_running(sudo.id()));

        let is_killed = Arc::clone(&self.is_agent_killed);
        let exit = tokio::task::spawn_blocking(move || {
            let status = sudo.wait()?;
            is_killed.store(status.signal().is_some(), Ordering::Relaxed);
            Ok(status)
        });
        Agent { input, exit }
    }

    fn start_program(&self) -> io::Result<ChildProcess> {
        // The program may be a script that exits and leaves an inference engine running. The agent is not that engine's
        // parent, so it would not notice the engine, and would free the model's memory. To prevent that, the program
        // inherits the lock `_joined`, which keeps the agent running.
        let _joined = if self.config.in_memory { join_load(&self.config.files.model_dir) } else { None };

        // `RUN_VARIABLES` are removed from the program's environment. The last argument, a callback that receives the
        // process id, is not needed. The result is `None` if the command is empty.
        let program = ChildProcess::start(
            &self.command,
            &self.config.run.variables,
            &RUN_VARIABLES,
            OnParentDeath::Kill,
            |_| (),
        )?;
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
    /// Waits for the agent to exit, and returns its status. Returns `None` if the wait fails.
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

        // Closing the agent's standard input tells it to stop.
        drop(self.input);
        let status = self.exit.await.ok()?.ok()?;

        if status.success() {
            return Some(status);
        }
        // An agent that was told to stop always reports SIGINT. If this process received a signal, report that instead.
        Some(signal_status.unwrap_or(status))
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
