//! Helpers for running other programs. They run cargo in the root of the workspace, terminate child processes together
//! with xtask, and check for the root user. [`run`] prints each command line first, so that a developer can repeat it.
//! Errors name the program and its status. Standard error is never captured.

use std::env;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::signal::{self, Signal};
use nix::unistd::{Pid, Uid};

/// Time between SIGTERM and SIGKILL for a child. The agent shuts down in well under a second, but a loaded machine with
/// two cores needs a margin.
const TERM_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which a terminating child is polled. The standard library has no wait with a timeout.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Environment variable that is set for each run of cargo, with its value.
static BUILD_VARIABLE: OnceLock<(&str, PathBuf)> = OnceLock::new();

/// Sets an environment variable for all later builds. Only the first call has an effect.
pub(crate) fn set_build_variable(name: &'static str, value: PathBuf) {
    BUILD_VARIABLE.get_or_init(|| (name, value));
}

/// The root of the workspace.
pub fn root() -> PathBuf {
    let xtask = Path::new(env!("CARGO_MANIFEST_DIR"));
    xtask.parent().unwrap_or(xtask).to_path_buf()
}

/// The cargo that runs xtask, in the root of the workspace. The variables that describe the package of xtask are
/// removed. Otherwise the build scripts that read them (that of aws-lc) and all their dependents would be compiled again
/// whenever a developer switches between xtask and plain cargo.
pub fn cargo(arguments: &[&str]) -> Command {
    like_cargo(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()), arguments)
}

/// A program that runs cargo, with the directory and the environment of [`cargo`].
pub(crate) fn like_cargo(program: impl AsRef<OsStr>, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).current_dir(root());
    for (name, _) in env::vars_os() {
        let is_package_variable = name
            .to_str()
            .is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_"));
        if is_package_variable {
            command.env_remove(name);
        }
    }
    command.envs(BUILD_VARIABLE.get().map(|(name, value)| (name, value)));
    command
}

/// Prints the command line, and runs it with the standard output of xtask. Fails unless the exit status is 0.
pub fn run(command: &mut Command) -> Result<()> {
    eprintln!("$ {}", command_line(command));
    run_quietly(command)
}

/// Runs a program without printing the command line. Fails unless the exit status is 0.
pub fn run_quietly(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("cannot start {}", command_line(command)))?;
    check_status(status, command)
}

/// Runs a program without printing the command line, and returns its standard output. Fails unless the exit status is
/// 0.
pub fn output(command: &mut Command) -> Result<String> {
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("cannot start {}", command_line(command)))?;
    check_status(output.status, command)?;
    String::from_utf8(output.stdout)
        .with_context(|| format!("the output of {} is not UTF-8", command_line(command)))
}

/// Fails unless `status`, with which `command` exited, is 0.
pub fn check_status(status: ExitStatus, command: &Command) -> Result<()> {
    if !status.success() {
        bail!("{} failed: {status}", command_line(command));
    }
    Ok(())
}

/// Finds a program in the PATH, or in the `sbin` folders, which are not in the PATH of every user.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let folders = env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    folders.map(|folder| folder.join(program)).find(|path| path.is_file())
}

/// The command line as a developer would type it, without the path of the program.
pub(crate) fn command_line(command: &Command) -> String {
    let program = Path::new(command.get_program());
    let mut line = program.file_name().unwrap_or(program.as_os_str()).to_string_lossy().into_owned();
    for argument in command.get_args() {
        line.push(' ');
        line.push_str(&argument.to_string_lossy());
    }
    line
}

/// Fails unless xtask runs as root. The agent holds readers through fanotify and loads eBPF programs.
pub fn require_root(command: &str) -> Result<()> {
    if !Uid::effective().is_root() {
        bail!(
            "`cargo xtask {command}` needs root, because the agent holds readers through fanotify and loads eBPF \
             programs. Run: sudo env \"PATH=$PATH\" \"RUSTUP_HOME=$HOME/.rustup\" cargo xtask {command}"
        );
    }
    Ok(())
}

/// A command whose process does not outlive xtask, even if xtask is killed. The kernel sends the process SIGTERM when
/// its parent exits. setpriv(1) of util-linux requests this signal, then executes the program.
pub fn die_with_parent(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "TERM", "--"]).arg(program);
    command
}

/// Child process that is terminated when this is dropped: first with SIGTERM, after a timeout with SIGKILL.
#[derive(Debug)]
pub struct ChildGuard {
    child: Child,
}

impl ChildGuard {
    /// Starts the command.
    pub fn spawn(command: &mut Command) -> Result<Self> {
        let child = command.spawn().with_context(|| format!("cannot start {}", command_line(command)))?;
        Ok(Self { child })
    }

    /// The process, to access its pipes and its status.
    pub fn child(&mut self) -> &mut Child {
        &mut self.child
    }

    /// Terminates the process. It is not an error if the process has exited already.
    fn terminate(&mut self) -> io::Result<()> {
        if self.child.try_wait()?.is_some() {
            return Ok(());
        }
        let pid = i32::try_from(self.child.id()).map_err(io::Error::other)?;
        signal::kill(Pid::from_raw(pid), Signal::SIGTERM)?;
        let deadline = Instant::now() + TERM_TIMEOUT;
        while Instant::now() < deadline {
            if self.child.try_wait()?.is_some() {
                return Ok(());
            }
            thread::sleep(POLL_INTERVAL);
        }
        self.child.kill()?;
        self.child.wait().map(drop)
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if let Err(error) = self.terminate() {
            eprintln!(
                "xtask: cannot terminate child process {}, which may still run: {error}",
                self.child.id()
            );
        }
    }
}
