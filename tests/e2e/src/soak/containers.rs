//! Containers of a test node, which share a `/run`: the keeper service, and supervised agents.
//!
//! `step` uses it for plans with [`super::Plan::in_containers`].

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};

use super::checks::child;
use crate::agent::{Agent, AgentCommand, Build, TIMEOUT};
use crate::eventually::eventually;
use crate::process::Process;
use crate::scratch::{self, FileSystem, Scratch};
use crate::test_node::TestNode;

/// Runs a program as process 1 of a container.
const UNSHARE: [&str; 6] = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];
/// Runs a program with `$1` as `/run`.
const BIND_RUN: [&str; 4] = ["sh", "-c", r#"mount --bind "$1" /run && shift && exec "$@""#, "-"];
/// Process name of the supervisor.
const SUPERVISOR: &str = "ossc-supervisor";

pub(super) struct Containers {
    service: Option<Process>,
    /// `/run` of the node, in memory.
    run: Scratch,
}

impl Containers {
    pub(super) fn new() -> anyhow::Result<Self> {
        Ok(Self { service: None, run: Scratch::mounted(FileSystem::Tmpfs, 1 << 20)? })
    }

    /// A command prefix that runs a program in a container.
    fn wrapper(&self) -> Vec<String> {
        let words = UNSHARE.into_iter().chain(BIND_RUN).map(String::from);
        words.chain([self.run.path().display().to_string()]).collect()
    }

    fn command(&self, subcommand: &str) -> anyhow::Result<Command> {
        let words = self.wrapper();
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).arg(Build::UnderTest.binary()?).arg(subcommand);
        Ok(command)
    }

    pub(super) fn supervised(&self, agent: AgentCommand) -> AgentCommand {
        agent.wrapped_by(self.wrapper()).subcommand("supervise")
    }

    /// The path at which programs read the model.
    pub(super) fn link(&self, node: &TestNode) -> anyhow::Result<PathBuf> {
        Ok(self.run.path().join("ossc").join(node.model_dir().canonicalize()?.strip_prefix("/")?))
    }

    pub(super) fn has_service(&self) -> bool {
        self.service.is_some()
    }

    /// Starts the keeper service. Returns the pipe with its log.
    pub(super) fn start_service(&mut self) -> anyhow::Result<std::process::ChildStderr> {
        let mut command = self.command("keeper")?;
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let log = self.service.insert(Process::spawn(&mut command)?).child().stderr.take();

        let socket = self.run.path().join("ossc/keeper.sock");
        eventually(|| fs::metadata(&socket).context("the keeper service does not listen"))?;
        log.context("the log of the keeper service")
    }

    /// Kills the keeper service, empties `/run` and hides incomplete files, as a boot does. No agent may run.
    pub(super) fn reset(&mut self, node: &TestNode) -> anyhow::Result<()> {
        self.service = None;

        // The last processes in the container may still remove their own entries.
        let links = self.run.path().join("ossc");
        eventually(|| {
            fs::remove_dir_all(&links).ok();
            ensure!(!links.exists(), "{} cannot be removed", links.display());
            Ok(())
        })?;
        scratch::run(self.command("hide")?.arg("--state-dir").arg(node.state_dir()))?;

        for (file, target) in node.origin().files().iter().zip(node.targets()) {
            if target.path().exists() {
                target.verify_file(file.size).context("an incomplete file is visible after a boot")?;
            }
        }
        Ok(())
    }
}

/// Sends SIGTERM to the container of an agent, and SIGKILL after `grace_period`. Returns whether SIGKILL was needed.
pub(super) fn stop(container: &mut Agent, grace_period: Duration) -> anyhow::Result<bool> {
    let outer = container.process().pid()?;
    // The container may just have started.
    let first = eventually(|| child(outer, SUPERVISOR))?;
    kill(first, Signal::SIGTERM)?;

    // The container may end just before the signal.
    let is_killed = container.process().wait(grace_period).is_err() && kill(first, Signal::SIGKILL).is_ok();
    container.process().wait(TIMEOUT)?;
    Ok(is_killed)
}

/// Kills the agent in a container. Returns false if there is none, because the supervisor is between two agents.
pub(super) fn kill_agent(container: &mut Agent) -> anyhow::Result<bool> {
    let agent = child(container.process().pid()?, SUPERVISOR).and_then(|first| child(first, "ossc-agent"));
    Ok(agent.is_ok_and(|agent| kill(agent, Signal::SIGKILL).is_ok()))
}
