//! Starts the built agent as an operator does. Flags and environment variables configure it, and a signal stops it.
//!
//! The tests use [`AgentCommand`] to describe how to start the agent; [`Agent`] is the running one. Its environment
//! inherits only PATH from the machine, and its state is in a directory that the test provides. Dropping an agent kills
//! it and everything that it started.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nix::sys::signal::Signal;

use crate::events::{Event, EventLog, named, text};
use crate::fake_systemd::FakeSystemd;
use crate::process::Process;
use crate::{python, sys, user};

/// How long a test waits for the agent. It is many times longer than any step takes on a loaded machine, so only a
/// hanging agent reaches it.
pub const TIMEOUT: Duration = Duration::from_secs(120);

// Events that several tests wait for, by the field `event` of their log lines.

/// The files can be opened.
pub const FILES_VISIBLE: &str = "files_visible";
/// A reader waits for bytes.
pub const READER_HELD: &str = "reader_held";
/// A held reader continues, because its bytes have arrived.
pub const READER_RELEASED: &str = "reader_released";
/// One file is complete.
pub const FILE_COMPLETE: &str = "file_completed";
/// Every file is complete.
pub const ALL_COMPLETE: &str = "load_completed";
/// The gate has chosen how it holds readers.
pub const GATE_CHOSEN: &str = "gate_chosen";
/// The eBPF probes observe file accesses.
pub const PROBES_ATTACHED: &str = "probes_attached";
/// A stalled request was replaced by a new one. Logged at level debug.
pub const REQUEST_STALLED: &str = "request_stalled";
/// Logged by the keeper when the agent has died.
pub const AGENT_DIED: &str = "agent_died";
/// The agent has started a new keeper.
pub const KEEPER_RESTARTED: &str = "keeper_restarted";
/// The agent exits with an error, which is the message.
pub const AGENT_FAILED: &str = "agent_failed";

/// Documented exit statuses.
pub mod exit {
    /// Success, or ended on request.
    pub const OK: i32 = 0;
    /// An internal error of the agent.
    pub const INTERNAL: i32 = 1;
    /// Invalid command line or configuration.
    pub const USAGE: i32 = 2;
    /// OSS refused a request: signature, permission, not found.
    pub const REFUSED: i32 = 3;
    /// The local file system: space, type, a file in the way.
    pub const LOCAL: i32 = 4;
    /// The kernel or the privileges lack what the gate needs.
    pub const KERNEL: i32 = 5;
    /// OSS could not be reached.
    pub const NETWORK: i32 = 6;
}

/// A build of the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Build {
    /// The build under test: `OSSC_AGENT`, else the one beside this test, else the debug or release build.
    UnderTest,
    /// A build with debug assertions, which has the test switches: `OSSC_AGENT_DEBUG`, or the debug build.
    Debug,
}

impl Build {
    /// Path of the binary.
    pub fn binary(self) -> anyhow::Result<PathBuf> {
        let variable = match self {
            Self::UnderTest => "OSSC_AGENT",
            Self::Debug => "OSSC_AGENT_DEBUG",
        };
        if let Some(path) = std::env::var_os(variable) {
            let path = PathBuf::from(path);
            // The agent starts in another working directory.
            return path.canonicalize().with_context(|| format!("{variable} names {}", path.display()));
        }

        // Cargo keeps this file in the folder of each profile, such as target/debug.
        let test = std::env::current_exe().context("own path")?;
        let profile = test.ancestors().find(|folder| folder.join(".cargo-lock").exists());
        let profile = profile.context("the target folder")?;
        let target = profile.parent().context("the target folder")?;
        let candidates = match self {
            Self::UnderTest => vec![profile.to_owned(), target.join("debug"), target.join("release")],
            Self::Debug => vec![target.join("debug")],
        };

        let found = candidates.iter().map(|folder| folder.join("ossc-agent")).find(|path| path.is_file());
        found.with_context(|| {
            format!("no ossc-agent below {}: run `cargo xtask build`, or set {variable}", target.display())
        })
    }
}

/// The flag that limits how long the keeper of a killed agent runs.
const TAKEOVER_DEADLINE_FLAG: &str = "--takeover-deadline";
/// Its value unless a test sets one. It is longer than any test needs to start the next agent, but short, because the
/// keeper of an agent that a failing test killed runs that long after the test.
const DEFAULT_TAKEOVER_SECONDS: &str = "30";

/// How to start an agent.
#[derive(Debug, Clone)]
pub struct AgentCommand {
    build: Build,
    arguments: Vec<OsString>,
    environment: BTreeMap<OsString, OsString>,
    command: Vec<OsString>,
    /// Whether the PROGRAM is a Python program of the ordinary user.
    has_engine: bool,
    /// Whether the agent chooses the takeover deadline.
    has_own_deadline: bool,
    state: PathBuf,
    /// Program and arguments in front of the agent's program, which they execute.
    wrapper: Vec<OsString>,
    /// The subcommand, if it is not a load.
    subcommand: Option<&'static str>,
    /// Descriptors that a service manager passes to the agent, by name.
    inherited_fds: Vec<(String, Arc<OwnedFd>)>,
}

impl AgentCommand {
    /// An agent that keeps its state, and its working directory, in `state`.
    #[must_use]
    pub fn new(state: &Path) -> Self {
        Self {
            build: Build::UnderTest,
            arguments: Vec::new(),
            environment: BTreeMap::new(),
            command: Vec::new(),
            has_engine: false,
            has_own_deadline: false,
            state: state.to_owned(),
            wrapper: Vec::new(),
            subcommand: None,
            inherited_fds: Vec::new(),
        }
    }

    /// Leaves the takeover deadline to the agent.
    #[must_use]
    pub fn with_own_deadline(self) -> Self {
        Self { has_own_deadline: true, ..self }
    }

    /// Uses another build.
    #[must_use]
    pub fn build(mut self, build: Build) -> Self {
        self.build = build;
        self
    }

    /// Adds `--name value`.
    #[must_use]
    pub fn option(self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.arg(name).arg(value)
    }

    /// Limits the agent to the 8 connections that a load starts with. On a busy machine the first response is late, and
    /// the agent would open 32 or more, whose blocks cover most of a small model.
    #[must_use]
    pub fn few_connections(self) -> Self {
        self.option("--threads", "2").option("--connections", "4")
    }

    /// Adds one argument as it is.
    #[must_use]
    pub fn arg(mut self, argument: impl AsRef<OsStr>) -> Self {
        self.arguments.push(argument.as_ref().to_owned());
        self
    }

    /// Sets an environment variable. The last value counts.
    #[must_use]
    pub fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.environment.insert(name.into(), value.as_ref().to_owned());
        self
    }

    /// Sets several environment variables.
    #[must_use]
    pub fn envs<T: AsRef<OsStr>>(self, variables: impl IntoIterator<Item = (&'static str, T)>) -> Self {
        variables.into_iter().fold(self, |command, (name, value)| command.env(name, value))
    }

    /// Leaves an environment variable unset.
    #[must_use]
    pub fn env_remove(mut self, name: &str) -> Self {
        self.environment.remove(OsStr::new(name));
        self
    }

    /// Adds `-- PROGRAM`.
    #[must_use]
    pub fn command<T: AsRef<OsStr>>(mut self, command: impl IntoIterator<Item = T>) -> Self {
        self.command = command.into_iter().map(|word| word.as_ref().to_owned()).collect();
        self
    }

    /// Lets the ordinary user run the Python of the tests in the PROGRAM.
    #[must_use]
    pub fn with_python(mut self) -> Self {
        self.has_engine = true;
        self
    }

    /// Adds a PROGRAM that runs Python with these arguments as the ordinary user.
    pub fn engine<T: AsRef<OsStr>>(self, arguments: impl IntoIterator<Item = T>) -> anyhow::Result<Self> {
        let program = user::SETPRIV.map(OsString::from).into_iter().chain([python::interpreter()?]);
        let arguments = arguments.into_iter().map(|word| word.as_ref().to_owned());
        Ok(self.with_python().command(program.chain(arguments)))
    }

    /// Starts the agent through another program, which changes its own limits or privileges and then executes the
    /// agent.
    #[must_use]
    pub fn wrapped_by<T: AsRef<OsStr>>(mut self, words: impl IntoIterator<Item = T>) -> Self {
        self.wrapper = words.into_iter().map(|word| word.as_ref().to_owned()).collect();
        self
    }

    /// Runs this subcommand with the arguments of a load.
    #[must_use]
    pub fn subcommand(mut self, task: &'static str) -> Self {
        self.subcommand = Some(task);
        self
    }

    /// Starts the agent as a service of this manager, with the descriptors that the manager stores now.
    #[must_use]
    pub fn under_systemd(mut self, manager: &FakeSystemd) -> Self {
        self.inherited_fds = manager.stored_fds();
        self.env("NOTIFY_SOCKET", manager.socket())
    }

    /// Starts the agent.
    pub fn spawn(&self) -> anyhow::Result<Agent> {
        let binary = self.build.binary()?;
        let own_directory = binary.parent().map(Path::to_owned);

        let mut command = self.launcher(binary);
        command.env_clear();
        if self.has_engine {
            user::expose(&mut command, &[python::directories(), Vec::from_iter(own_directory)].concat())?;
        }
        self.pass_inherited_fds(&mut command)?;
        self.set_environment(&mut command);
        self.add_arguments(&mut command);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());

        let mut process = Process::spawn(&mut command)?;
        let log = process.child().stderr.take().context("the agent's standard error")?;
        let output = process.child().stdout.take().context("the agent's standard output")?;
        Ok(Agent { process, log: EventLog::read_from(log), output: EventLog::read_from(output) })
    }

    /// The command that executes `binary`, either directly or through a wrapper.
    fn launcher(&self, binary: PathBuf) -> Command {
        if let Some((program, words)) = self.wrapper.split_first() {
            let mut command = Command::new(program);
            command.args(words).arg(binary);
            command
        } else if self.inherited_fds.is_empty() {
            Command::new(binary)
        } else {
            // LISTEN_PID must be the id of the process that uses the descriptors, which only that process knows.
            let mut command = Command::new("sh");
            command.args(["-c", "LISTEN_PID=$$ exec \"$0\" \"$@\""]).arg(binary);
            command
        }
    }

    /// Passes the service manager's descriptors to the agent, if there are any.
    fn pass_inherited_fds(&self, command: &mut Command) -> anyhow::Result<()> {
        if self.inherited_fds.is_empty() {
            return Ok(());
        }

        let names: Vec<_> = self.inherited_fds.iter().map(|(name, _)| name.as_str()).collect();
        command.env("LISTEN_FDS", names.len().to_string()).env("LISTEN_FDNAMES", names.join(":"));

        let descriptors: Vec<_> = self.inherited_fds.iter().map(|(_, fd)| fd.as_ref()).collect();
        sys::pass_fds(command, &descriptors).context("descriptors of the service manager")?;
        Ok(())
    }

    /// Sets the working directory and the environment. The test's variables override the defaults.
    fn set_environment(&self, command: &mut Command) {
        if let Some(path) = std::env::var_os("PATH") {
            command.env("PATH", path);
        }
        command.env("HOME", &self.state).env("OSSC_STATE_DIR", &self.state).current_dir(&self.state);

        // If a test names a model but no server, the agent must not contact AWS, this machine's metadata service or a
        // hub.
        let nowhere = ["AWS_ENDPOINT_URL", "HF_ENDPOINT", "MODELSCOPE_ENDPOINT"];
        command
            .envs(nowhere.map(|name| (name, "http://127.0.0.1:9")))
            .env("AWS_EC2_METADATA_DISABLED", "true");

        command.envs(&self.environment);
    }

    /// Adds the subcommand, the flags and the PROGRAM.
    fn add_arguments(&self, command: &mut Command) {
        command.args(self.subcommand).args(["--log-format", "json"]).args(&self.arguments);
        let has_agent = match self.subcommand {
            Some("download" | "verify") => false,
            Some("run") => self.arguments.iter().any(|argument| argument == "--sudo"),
            _ => true,
        };
        let has_deadline =
            self.has_own_deadline || self.arguments.iter().any(|argument| argument == TAKEOVER_DEADLINE_FLAG);
        if has_agent && !has_deadline {
            command.args([TAKEOVER_DEADLINE_FLAG, DEFAULT_TAKEOVER_SECONDS]);
        }
        if !self.command.is_empty() {
            command.arg("--").args(&self.command);
        }
    }

    /// Starts the agent and waits until it exits by itself.
    pub fn run(&self) -> anyhow::Result<AgentOutput> {
        self.spawn()?.wait()
    }
}

/// A running agent.
#[derive(Debug)]
pub struct Agent {
    process: Process,
    log: EventLog,
    output: EventLog,
}

/// An agent that has exited.
#[derive(Debug)]
pub struct AgentOutput {
    /// The exit status.
    pub status: ExitStatus,
    /// The whole log, including the standard error of a PROGRAM.
    pub log: Vec<Event>,
    /// The standard output of the agent and its PROGRAM.
    pub output: String,
}

impl AgentOutput {
    /// The log as text.
    #[must_use]
    pub fn log_text(&self) -> String {
        text(&self.log)
    }

    /// Returns an error with the log unless the agent exited with this status.
    pub fn expect_status(&self, status: i32) -> anyhow::Result<()> {
        if self.status.code() == Some(status) {
            return Ok(());
        }
        bail!("the agent exited with {}, not with {status}. Its log:\n{}", self.status, self.log_text())
    }

    /// Returns an error with the log unless it has an event with this name whose line contains all these values.
    pub fn expect_event(&self, name: &str, values: &[&str]) -> anyhow::Result<()> {
        let has_values = |event: &Event| values.iter().all(|value| event.line().contains(value));
        if named(&self.log, name).any(has_values) {
            return Ok(());
        }
        bail!("no event {name} with {values:?} in the agent's log:\n{}", self.log_text())
    }
}

impl Agent {
    /// Waits for an event with this name.
    pub fn wait_for(&self, name: &str) -> anyhow::Result<Event> {
        self.log.wait_for(name, TIMEOUT, |event| event.name() == name)
    }

    /// The log so far.
    #[must_use]
    pub fn log(&self) -> &EventLog {
        &self.log
    }

    /// The standard output so far, of the agent and its PROGRAM.
    #[must_use]
    pub fn output(&self) -> &EventLog {
        &self.output
    }

    /// The process, for signals and for its files in /proc.
    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    /// Sends SIGINT, and waits until the agent exits. Readers of incomplete files get an error.
    pub fn interrupt(self) -> anyhow::Result<AgentOutput> {
        self.process.signal(Signal::SIGINT)?;
        self.wait()
    }

    /// Sends SIGTERM, and waits until the agent exits. The keeper holds readers of incomplete files for the next agent,
    /// and still writes to the log of this one.
    pub fn hand_over(&mut self) -> anyhow::Result<()> {
        self.process.signal(Signal::SIGTERM)?;
        let status = self.process.wait(TIMEOUT)?;
        ensure!(status.code() == Some(exit::OK), "{status}. Its log:\n{}", text(&self.log.snapshot()));
        Ok(())
    }

    /// Sends SIGTERM, and waits until agent and keeper exit. If files are incomplete, the keeper first waits for
    /// another agent.
    pub fn terminate(self) -> anyhow::Result<AgentOutput> {
        self.process.signal(Signal::SIGTERM)?;
        self.wait()
    }

    /// Waits until the agent exits.
    pub fn wait(mut self) -> anyhow::Result<AgentOutput> {
        let status = match self.process.wait(TIMEOUT) {
            Ok(status) => status,
            Err(error) => bail!("{error:#}. Its log:\n{}", text(&self.log.snapshot())),
        };

        let output = text(&self.output.wait_for_end(TIMEOUT));
        Ok(AgentOutput { status, log: self.log.wait_for_end(TIMEOUT), output })
    }
}
