//! `run --sudo`: starts the agent through sudo, and the program without it.
//!
//! The command sudo gets only the path of this program and the word `elevate`, so its treatment of the environment does not matter. Arguments,
//! environment and umask follow through a Unix socket, because sudo may log the standard input (`log_input`, sudoers(5)). That pipe
//! carries the name of the socket. The agent writes a line when the files are visible. It ends when the pipe closes,
//! which the kernel does if this process is killed.
//!
//! sudo stops its whole process group a second time after Ctrl-Z, so it gets a group of its own. There it cannot ask for a
//! password: a first call without a request does that. sudo forgets the password before the program starts.

use std::env;
use std::ffi::OsString;
use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{Mode, umask};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::{Pid, geteuid};
use serde::{Deserialize, Serialize};

use super::abandoned_load::{ShownFiles, withdraw_abandoned_load};
use super::role::Role;
use crate::agent::dependents::{Evidence, has_joined_program, join_load};
use crate::agent::{READY_LINE, RUN_VARIABLES};
use crate::error::Error;
use ossc_config::{Config, HubClient};
use ossc_sys::command::{ChildProcess, OnParentDeath, shell_status};
use ossc_sys::file::FileSystem;
use ossc_sys::privileges::{self, Capability};
use ossc_sys::process::find_program;
use ossc_sys::signals::{Signals, defer_interrupt};
use ossc_sys::{systemd, unix_socket};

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

    /// Sends the request to the first process of root that connects to an abstract socket (unix(7)). Returns its name.
    fn offer(&self) -> io::Result<String> {
        let name = format!("ossc-run-{:016x}", RandomState::new().hash_one(std::process::id()));
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
        let request = serde_json::to_vec(self)?;
        let is_root = |peer: &UnixStream| unix_socket::peer_uid(peer.as_fd()).is_ok_and(|user| user == 0);
        let send = move || listener.incoming().map_while(Result::ok).find(is_root)?.write_all(&request).ok();
        std::thread::Builder::new().spawn(send)?;
        Ok(name)
    }

    fn receive(name: &str) -> io::Result<Self> {
        let socket = UnixStream::connect_addr(&SocketAddr::from_abstract_name(name)?)?;
        // The error of the parser may quote a key.
        serde_json::from_reader(BufReader::new(socket.take(MAX_REQUEST_BYTES)))
            .map_err(|_| io::ErrorKind::InvalidData.into())
    }
}

/// Why there is no elevated agent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("cannot start sudo")]
    Start(#[from] io::Error),
    #[error("sudo or the process that it started exited with status {0}")]
    Exited(u8),
}

/// An agent that holds the readers of the model.
pub(crate) struct ElevatedAgent(Child);

impl ElevatedAgent {
    /// Starts the agent, and waits until the files are visible. sudo may ask for a password on the terminal.
    pub(crate) fn start() -> Result<Self, Failure> {
        let started = Self::start_through_sudo();
        // sudo remembers a password for the whole terminal, so the program could become root.
        Command::new("sudo").arg("-k").stdin(Stdio::null()).status()?;
        started
    }

    fn start_through_sudo() -> Result<Self, Failure> {
        let program = env::current_exe()?;
        let mut login = Command::new("sudo");
        login.arg("--").arg(&program).arg("elevate").stdin(Stdio::null()).stdout(Stdio::null());
        // After Ctrl-C at its prompt, sudo can turn the echo on again only while this process keeps the terminal.
        let login = defer_interrupt(|| login.status())?;
        if !login.success() {
            return Err(Failure::Exited(shell_status(login)));
        }
        let socket = Request::of_process().offer()? + "\n";
        let mut command = Command::new("sudo");
        command.args(["-n", "--"]).arg(program).arg("elevate").process_group(0);
        let mut sudo = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let is_sent = sudo.stdin.as_mut().is_some_and(|pipe| pipe.write_all(socket.as_bytes()).is_ok());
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
    let has_sudo =
        find_program("sudo".as_ref(), &env::var_os("PATH").unwrap_or_default(), "".as_ref()).is_some();
    let existing =
        config.files.model_dir.ancestors().find_map(|path| File::open(path).and_then(FileSystem::of).ok());
    let can_hold_readers = config.in_memory || !matches!(existing, Some(FileSystem::Other(_)));
    if has_sudo && can_hold_readers && privileges::may_gain(Capability::CAP_SYS_ADMIN) && !geteuid().is_root()
    {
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

/// `ossc-agent elevate`: executes this program again with the settings of the launcher. Without a request, does nothing.
pub(crate) fn elevate() -> io::Result<()> {
    let mut socket = String::new();
    let read = io::stdin().lock().take(MAX_REQUEST_BYTES).read_line(&mut socket);
    if matches!(read, Ok(0)) {
        return Ok(());
    }
    let execute = || -> io::Result<io::Error> {
        read?;
        let request = Request::receive(socket.trim_end())?;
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
