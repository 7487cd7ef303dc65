//! `run --sudo`: starts the agent through sudo, and the program without it.
//!
//! [`crate::sudo`] starts the process. Arguments, environment and umask follow through its socket. The agent writes a
//! line when the files are visible. It exits when its standard input closes, as it does if this process is killed.

use std::env;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{Mode, umask};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use super::abandoned_load::{ShownFiles, withdraw_abandoned_load};
use super::role::Role;
use crate::agent::dependents::{Evidence, has_joined_program, join_load};
use crate::agent::{READY_LINE, RUN_VARIABLES};
use crate::error::Error;
pub(crate) use crate::sudo::Failure;
use crate::sudo::{self, Elevated, Task};
use ossc_config::{Config, HubClient};
use ossc_sys::command::{ChildProcess, OnParentDeath, shell_status};
use ossc_sys::file::FileSystem;
use ossc_sys::privileges::Capability;
use ossc_sys::signals::Signals;
use ossc_sys::systemd;

/// Longest request. Arguments and environment have at most 6 MiB together (execve(2)), and JSON takes 4 bytes for each.
const MAX_REQUEST_BYTES: u64 = 32 << 20;
/// Interval of looks at sudo, and at a load whose agent has ended before the program.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The settings of the launcher.
#[derive(Serialize, Deserialize)]
struct Request {
    arguments: Vec<OsString>,
    environment: Vec<(OsString, OsString)>,
    umask: u32,
}

impl Request {
    fn of_process() -> Self {
        // The libraries of the engine's environment are not for root, and the service manager expects the program.
        let is_passed = |(name, _): &(OsString, OsString)| {
            !name.as_bytes().starts_with(b"LD_") && !systemd::ENV_VARS.iter().any(|variable| name == variable)
        };
        let (name, role) = Role::Elevated(std::process::id()).variable();
        let environment = env::vars_os().filter(is_passed).chain([(name.into(), role.into())]).collect();
        let mask = umask(Mode::empty());
        umask(mask);
        Self { arguments: env::args_os().skip(1).collect(), environment, umask: mask.bits() }
    }

    fn receive(socket: UnixStream) -> io::Result<Self> {
        // The error of the parser may quote a key.
        serde_json::from_reader(BufReader::new(socket.take(MAX_REQUEST_BYTES)))
            .map_err(|_| io::ErrorKind::InvalidData.into())
    }
}

/// An agent that holds the readers of the model.
pub(crate) struct ElevatedAgent(Child);

impl ElevatedAgent {
    /// Starts the agent, and waits until the files are visible. sudo may ask for a password on the terminal.
    pub(crate) fn start() -> Result<Self, Failure> {
        let Elevated { process: mut sudo, mut socket } = sudo::start(Task::Run)?;
        let request = serde_json::to_vec(&Request::of_process()).map_err(io::Error::from)?;
        let is_sent = socket.write_all(&request).is_ok();
        drop(socket);

        if let Some(mut output) = sudo.stdout.take().filter(|_| is_sent).map(BufReader::new) {
            // Other lines are those of `--audit-path -`.
            let mut line = Vec::new();
            while output.read_until(b'\n', &mut line)? > 0 {
                if line == READY_LINE.as_bytes() {
                    std::thread::Builder::new().spawn(move || io::copy(&mut output, &mut io::stdout()))?;
                    return Ok(Self(sudo));
                }
                io::stdout().write_all(&std::mem::take(&mut line)).ok();
            }
        }
        Err(Failure::Exited(shell_status(sudo.wait()?)))
    }

    /// Runs the program, and waits until it and the agent have ended.
    ///
    /// # Errors
    /// If the program cannot be started, or if the agent was killed, so that it may have missed files or read holes.
    pub(crate) fn run(self, config: &Config) -> Result<ExitStatus, Error> {
        let runtime = ossc_sys::wait::event_loop();
        let program =
            config.command.first().map(|word| word.to_string_lossy().into_owned()).unwrap_or_default();
        let (is_killed, shown) = (Arc::new(AtomicBool::new(false)), ShownFiles::of(config));
        let status = runtime
            .and_then(|runtime| runtime.block_on(self.supervise(config, &is_killed, &shown)))
            .map_err(|source| Error::Command { program, source })?;
        if is_killed.load(Ordering::Relaxed) && shown.are_lost() {
            if let Err(error) = withdraw_abandoned_load(config) {
                tracing::warn!(event = "incomplete_hide_failed", "{}", ossc_base::error_chain(&error));
            }
            return Err(Error::AgentKilled { url: config.url() });
        }
        Ok(status)
    }

    /// Sets `is_killed` if a signal ends the agent. sudo passes that end on (sudo(8), EXIT VALUE).
    async fn supervise(
        mut self,
        config: &Config,
        is_killed: &Arc<AtomicBool>,
        shown: &ShownFiles,
    ) -> io::Result<ExitStatus> {
        let (mut pipe, sudo) = (self.0.stdin.take(), Pid::from_raw(self.0.id().cast_signed()));
        // The agent reports its errors itself. The runtime waits for this task, also after an error.
        let killed = Arc::clone(is_killed);
        let record = move |status: &ExitStatus| killed.store(status.signal().is_some(), Ordering::Relaxed);
        let mut agent = tokio::task::spawn_blocking(move || self.0.wait().inspect(record));
        let mut signals = Signals::listen()?;
        // The agent is not the parent of an engine that a script leaves behind, and would free its memory.
        let joined = config.in_memory.then(|| join_load(&config.files.model_dir));
        let mut program = ChildProcess::start(
            &config.command,
            &config.run.variables,
            &RUN_VARIABLES,
            OnParentDeath::Kill,
            |_| (),
        )?
        .ok_or(io::ErrorKind::InvalidInput)?;
        drop(joined);
        // The runtime drops this task when the agent has ended.
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue_if_stopped(sudo);
            }
        });
        let abandoned = async {
            while !(is_killed.load(Ordering::Relaxed) && shown.are_lost()) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let (status, is_stopped) = tokio::select! {
            ended = program.wait_forwarding(&mut signals) => ended,
            () = abandoned => {
                program.forward_signal(Signal::SIGKILL);
                (program.wait().await, true)
            }
        };
        // The agent completes a hub's model after a program that has succeeded, and `run` fails if it cannot.
        let is_agent_decisive =
            status.success() && !is_stopped && config.hub_client() != HubClient::None && !agent.is_finished();
        // The agent may continue for programs that remain. The write fails if it has ended already.
        if let Some(pipe) = &mut pipe {
            pipe.write_all(&[shell_status(status)]).unwrap_or_default();
        }
        let has_joined_program = has_joined_program(&config.files.model_dir);
        // Only the agent knows the other programs.
        let is_unneeded =
            Evidence { is_stopped, has_joined_program, has_programs: true, ..Evidence::default() }
                .need()
                .is_none();
        let mut last = None;
        let of_agent = tokio::select! {
            ended = &mut agent => ended,
            () = async { while !is_unneeded && !last.insert(signals.next().await).is_shutdown() {} } => {
                drop(pipe);
                agent.await
            }
        };
        // The closed pipe ends the agent as SIGINT does, whichever signal this process has got.
        let own = last.filter(|last| last.is_shutdown()).map(|last| ExitStatus::from_raw(last.0 as i32));
        let of_agent = of_agent.ok().and_then(Result::ok).filter(|_| is_agent_decisive);
        Ok(of_agent.map_or(status, |ended| own.filter(|_| !ended.success()).unwrap_or(ended)))
    }
}

/// The end of a message about what only an agent can do. It names `--sudo` only where that can work.
pub(crate) fn advice(config: &Config) -> &'static str {
    let existing =
        config.files.model_dir.ancestors().find_map(|path| File::open(path).and_then(FileSystem::of).ok());
    let can_hold_readers = config.in_memory || !matches!(existing, Some(FileSystem::Other(_)));
    if can_hold_readers && sudo::can_provide(Capability::CAP_SYS_ADMIN) {
        "if you may use sudo, add --sudo to start it during the download"
    } else {
        "readers cannot wait in the kernel here"
    }
}

/// The command sudo stops with its child, and would then notice neither that it continues nor that it ends.
fn continue_if_stopped(sudo: Pid) {
    let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    if let Ok(WaitStatus::Stopped(..)) = waitid(Id::Pid(sudo), flags) {
        // Any process of the session may send this signal (kill(2)).
        kill(sudo, Signal::SIGCONT).ok();
    }
}

/// In `ossc-agent elevate`: executes this program again with the settings of the launcher.
pub(crate) fn elevate(socket: UnixStream) -> io::Result<()> {
    let execute = || -> io::Result<io::Error> {
        let request = Request::receive(socket)?;
        umask(Mode::from_bits_truncate(request.umask));
        let mut command = Command::new(env::current_exe()?);
        // New entries of a hub's cache belong to this user.
        let caller = ["SUDO_UID", "SUDO_GID"].map(|name| Some((name, env::var_os(name)?)));
        command.args(request.arguments).env_clear().envs(request.environment);
        Ok(command.envs(caller.into_iter().flatten()).exec())
    };
    let (Ok(source) | Err(source)) = execute();
    Err(source)
}
