//! Tests of containers that mount a part of a model whose load is never finished.
//!
//! The container has a file and a subfolder, as with `subPath` or `docker run -v`. The kernel lock is off, and the keeper service
//! sees neither the container's processes nor its mounts.

use std::fs::{self, File};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, FILES_VISIBLE, TIMEOUT, exit};
use e2e::events::EventLog;
use e2e::origin::ModelFile;
use e2e::process::Process;
use e2e::scratch::{FileSystem, Scratch};
use e2e::test_node::TestNode;
use e2e::user;
use nix::sys::signal::{Signal, kill};
use oss_server::{Config, Fault, Operation, Rule, RuleHandle};

use super::{Node, supervisor};
use crate::MIB;

/// No other test has these names. The keeper knows a mount by the name of its file.
const WEIGHTS: &str = "text/mounted-in-a-container.bin";
const CONFIG: &str = "text/config.json";
const SIZE: u64 = 2 * MIB;
/// Script that mounts the file `$1` as `file`, and its folder as `folder`.
const MOUNT: &str = r#"mount --bind -o ro "$1" file && mount --bind -o ro "${1%/*}" folder &&
    echo mounted >&2 && exec sleep inf"#;
/// Scripts that read the two mounts. The second one knows no name.
const READ_FILE: &str = "cat file";
const READ_FOLDER: &str = "cat folder/*";

#[derive(Debug, Clone, Copy)]
enum User {
    Ordinary,
    Root,
}

/// A container with both mounts.
struct Container {
    process: Process,
    directory: Scratch,
}

impl Container {
    fn start(node: &Node) -> anyhow::Result<Self> {
        let directory = Scratch::directory()?;
        user::allow_writes(directory.path())?;
        File::create(directory.path().join("file"))?;
        fs::create_dir(directory.path().join("folder"))?;
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", MOUNT, "-"]).arg(node.0.model_dir().join(WEIGHTS));
        let mut process = Process::spawn(command.current_dir(directory.path()).stderr(Stdio::piped()))?;
        let log = EventLog::read_from(process.child().stderr.take().context("standard error")?);
        log.wait_for("the mounts", TIMEOUT, |line| line.line() == "mounted")?;
        Ok(Self { process, directory })
    }

    fn run(&self, reader: User, script: &str) -> anyhow::Result<Output> {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--target", &self.process.pid()?.to_string()]);
        if matches!(reader, User::Ordinary) {
            command.args(user::SETPRIV);
        }
        let script = format!(r#"cd "$1" || exit 2; {script}"#);
        Ok(command.args(["sh", "-c", &script, "-"]).arg(self.directory.path()).output()?)
    }

    /// The script must fail, without a byte of the weights.
    fn expect_error(&self, reader: User, script: &str) -> anyhow::Result<()> {
        let Output { status, stdout, .. } = self.run(reader, script)?;
        let length = stdout.len();
        ensure!(status.code() == Some(1) && length < 100, "{reader:?}, {script}: {length} bytes, {status}");
        Ok(())
    }

    /// Checks what holds without any process of ossc. Root finds the file empty, as docs/reference/readers.md says.
    fn expect_errors_without_a_keeper(&self) -> anyhow::Result<()> {
        self.expect_error(User::Ordinary, READ_FILE)?;
        self.expect_error(User::Ordinary, READ_FOLDER)?;
        self.expect_error(User::Root, READ_FOLDER)?;
        let length = self.run(User::Root, READ_FILE)?.stdout.len();
        ensure!(length == 0, "root has read {length} bytes");
        Ok(())
    }

    /// Another agent loads the model, which then is in the mounted folder.
    fn expect_model_from_next_agent(&self, node: &Node) -> anyhow::Result<()> {
        let mut next = node.agent("120")?;
        next.wait_for(ALL_COMPLETE)?;
        stop(&mut next)?;
        node.0.verify_files()?;
        let Output { status, stdout, .. } = self.run(User::Ordinary, READ_FOLDER)?;
        let files = [CONFIG, WEIGHTS].map(|name| fs::read(node.0.model_dir().join(name)).unwrap_or_default());
        ensure!(status.success() && stdout == files.concat(), "{} other bytes, {status}", stdout.len());
        Ok(())
    }
}

/// Runs a test on a disk and in memory. Its store sends no weights until the test removes the rule.
fn on_each_file_system(test: impl Fn(&Node, RuleHandle<'_>) -> anyhow::Result<()>) -> anyhow::Result<()> {
    for disk in [Scratch::directory()?, Scratch::mounted(FileSystem::Tmpfs, 64 * MIB)?] {
        let files = vec![ModelFile::synthetic(CONFIG, 50), ModelFile::synthetic(WEIGHTS, SIZE)];
        let node = Node::on(TestNode::on_disk(disk, Config::default(), files)?)?;
        let stall = Rule::new(Fault::Stall { after: Some(0), time: None }).operation(Operation::Get);
        let stall = node.0.origin().server().faults().add(stall.key("*.bin"));
        test(&node, stall)?;
    }
    Ok(())
}

/// Ends the container of an agent with its own process ids.
fn stop(agent: &mut Agent) -> anyhow::Result<()> {
    kill(supervisor(agent)?, Signal::SIGTERM)?;
    let status = agent.process().wait(TIMEOUT)?;
    ensure!(status.code() == Some(exit::OK), "the agent's container exited with {status}");
    Ok(())
}

/// As after `helm uninstall`, or on a node that loses its label.
#[test]
fn mounts_fail_when_agent_and_keeper_service_have_left_slow() -> anyhow::Result<()> {
    on_each_file_system(|node, stall| {
        let service = node.keeper()?;
        let mut agent = node.agent("120")?;
        let container = Container::start(node)?;
        stop(&mut agent)?;
        service.stop()?;
        container.expect_errors_without_a_keeper()?;
        stall.remove();
        container.expect_model_from_next_agent(node)
    })
}

/// As after an upgrade to an image that does not exist.
#[test]
fn mounts_fail_for_root_too_while_the_keeper_service_runs_slow() -> anyhow::Result<()> {
    on_each_file_system(|node, stall| {
        let service = node.keeper()?;
        let mut agent = node.agent("1")?;
        let container = Container::start(node)?;
        kill(supervisor(&mut agent)?, Signal::SIGKILL)?;
        service.wait_for("takeover_timed_out")?;
        container.expect_error(User::Ordinary, READ_FILE)?;
        service.wait_for("incomplete_file_truncated")?;
        for reader in [User::Ordinary, User::Root] {
            container.expect_error(reader, READ_FILE)?;
            container.expect_error(reader, READ_FOLDER)?;
        }
        stall.remove();
        container.expect_model_from_next_agent(node)?;
        container.expect_error(User::Root, READ_FILE)?;
        drop(container);
        service.wait_until_unused()?;
        service.stop()
    })
}

/// As after `docker stop` on a machine without the keeper service.
#[test]
fn mounts_fail_when_the_only_container_has_stopped_slow() -> anyhow::Result<()> {
    for has_host_pids in [false, true] {
        on_each_file_system(|node, stall| {
            let mut agent = if has_host_pids { node.agent_with_host_pids()? } else { node.agent("120")? };
            agent.wait_for(FILES_VISIBLE)?;
            let container = Container::start(node)?;
            if has_host_pids {
                agent.hand_over()?;
            } else {
                stop(&mut agent)?;
            }
            container.expect_errors_without_a_keeper()?;
            stall.remove();
            container.expect_model_from_next_agent(node)
        })?;
    }
    Ok(())
}

/// The next agent must not take a placeholder for a file of another program, nor leave it in its model.
#[test]
fn a_model_without_the_missing_file_has_no_placeholder() -> anyhow::Result<()> {
    on_each_file_system(|node, _| {
        stop(&mut node.agent("120")?)?;
        let weights = node.0.model_dir().join(WEIGHTS);
        ensure!(weights.is_symlink(), "the weights have no placeholder");
        let next = node.0.agent().option("--exclude", "*.bin").arg("--exit-when-complete");
        next.run()?.expect_status(exit::OK)?;
        ensure!(
            !weights.is_symlink() && node.0.model_dir().join(CONFIG).is_file(),
            "the model is not as listed"
        );
        Ok(())
    })
}
