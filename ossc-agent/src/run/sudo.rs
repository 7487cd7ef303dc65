//! `run --sudo`: starts the agent through sudo, and the program without it.
//!
//! The command sudo gets only the path of this program and the word `elevate`, so its treatment of the environment does not matter. Arguments,
//! environment and umask follow in one line on the agent's standard input. The agent writes a line when the files are visible.
//! It ends when the pipe closes, which the kernel does if this process is killed.
//!
//! sudo stops its whole process group a second time after Ctrl-Z, so it gets a group of its own. There it cannot ask for a
//! password: a first call without a request does that.

use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};

use nix::sys::stat::{Mode, umask};
use serde::{Deserialize, Serialize};

use crate::agent::READY_LINE;
use crate::error::Error;
use ossc_config::Process;
use ossc_sys::command::{ChildProcess, shell_status};
use ossc_sys::signals::Signals;
use ossc_sys::systemd;

/// Longest request. Arguments and environment have at most 6 MiB together (execve(2)), and JSON takes 4 bytes for each.
const MAX_REQUEST_BYTES: u64 = 32 << 20;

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
        let (name, role) = Process::RunElevated(std::process::id()).variable();
        let environment = std::env::vars_os().filter(is_passed).chain([(name.into(), role.into())]).collect();
        let mask = umask(Mode::empty());
        umask(mask);
        Self { arguments: std::env::args_os().skip(1).collect(), environment, umask: mask.bits() }
    }
}

/// Why there is no elevated agent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("cannot start sudo")]
    Start(#[from] io::Error),
    #[error("sudo or the agent exited with status {0}")]
    Exited(u8),
}

/// An agent that holds the readers of the model.
pub(crate) struct ElevatedAgent(Child);

impl ElevatedAgent {
    /// Starts the agent, and waits until the files are visible. sudo may ask for a password on the terminal.
    pub(crate) fn start() -> Result<Self, Failure> {
        let mut request = serde_json::to_vec(&Request::of_process()).map_err(io::Error::from)?;
        request.push(b'\n');
        let program = std::env::current_exe()?;
        let login = Command::new("sudo")
            .arg("--")
            .arg(&program)
            .arg("elevate")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .status()?;
        if !login.success() {
            return Err(Failure::Exited(shell_status(login)));
        }
        let mut command = Command::new("sudo");
        command.args(["-n", "--"]).arg(program).arg("elevate").process_group(0);
        let mut sudo = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let is_sent = sudo.stdin.as_mut().is_some_and(|pipe| pipe.write_all(&request).is_ok());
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
    pub(crate) fn run(self, words: &[OsString]) -> Result<ExitStatus, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let program = words.first().map(|word| word.to_string_lossy().into_owned()).unwrap_or_default();
        runtime
            .and_then(|runtime| runtime.block_on(self.supervise(words)))
            .map_err(|source| Error::Command { program, source })
    }

    async fn supervise(mut self, words: &[OsString]) -> io::Result<ExitStatus> {
        let mut pipe = self.0.stdin.take();
        // The agent reports its errors itself. The runtime waits for this task, also after an error.
        let mut agent = tokio::task::spawn_blocking(move || self.0.wait());
        let mut signals = Signals::listen()?;
        let mut program = ChildProcess::start(words, &[], |_| ())?.ok_or(io::ErrorKind::InvalidInput)?;
        let status = program.wait_forwarding(&mut signals).await;
        // The agent may continue for programs that remain. The write fails if it has ended already.
        pipe.iter_mut().for_each(|pipe| pipe.write_all(&[shell_status(status)]).unwrap_or_default());
        tokio::select! {
            _ = &mut agent => {}
            () = async { while !signals.next().await.is_shutdown() {} } => {}
        }
        Ok(status)
    }
}

/// `ossc-agent elevate`: executes this program again with the settings of the launcher. Without a request, does nothing.
pub(crate) fn elevate() -> io::Result<()> {
    let mut line = Vec::new();
    let read = io::stdin().lock().take(MAX_REQUEST_BYTES).read_until(b'\n', &mut line);
    if matches!(read, Ok(0)) {
        return Ok(());
    }
    let execute = || -> io::Result<io::Error> {
        read?;
        let request: Request = serde_json::from_slice(&line).map_err(|_| io::ErrorKind::InvalidData)?;
        umask(Mode::from_bits_truncate(request.umask));
        let mut command = Command::new(std::env::current_exe()?);
        // New entries of a hub's cache belong to this user.
        let caller = ["SUDO_UID", "SUDO_GID"].map(|name| Some((name, std::env::var_os(name)?)));
        command.args(request.arguments).env_clear().envs(request.environment);
        Ok(command.envs(caller.into_iter().flatten()).exec())
    };
    let (Ok(source) | Err(source)) = execute();
    Err(source)
}
