//! Tests of the agent in a container. It runs as packaging/container starts it: in its own pid namespace, whose process 1
//! restarts it when it dies, and with readers outside.

use std::process::Command;

use anyhow::{bail, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, AgentCommand, FILES_VISIBLE, TIMEOUT, exit};
use e2e::eventually::eventually;
use e2e::origin::shards;
use e2e::reader::Outcome;
use e2e::scratch::{FileSystem, run, unshare_mount_namespace};
pub(crate) use e2e::soak::checks::child;
use e2e::test_node::TestNode;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use oss_server::Config;

use crate::MIB;
use crate::recovery::keeper::{held_reader, site, wait_keeper_exit};

/// The agent as in the container image: in its own pid namespace, under its supervisor.
pub(crate) fn agent_in_container(site: &TestNode) -> AgentCommand {
    let apart = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"];
    site.agent().wrapped_by(apart).subcommand("supervise")
}

/// Process 1 of the container.
pub(crate) fn init(agent: &mut Agent) -> anyhow::Result<Pid> {
    child(agent.process().pid()?, "ossc-supervisor")
}

#[test]
fn supervisor_restarts_a_killed_agent_and_keeps_its_readers_slow() -> anyhow::Result<()> {
    let site = site()?;
    let mut agent = agent_in_container(&site).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let reader = held_reader(&site, &agent)?;
    let init = init(&mut agent)?;
    kill(child(init, "ossc-agent")?, Signal::SIGKILL)?;
    agent.wait_for("readers_taken_over")?;
    reader.expect_correct(TIMEOUT)?;
    agent.wait_for(ALL_COMPLETE)?;
    kill(init, Signal::SIGTERM)?;
    agent.wait()?.expect_status(exit::OK)?;
    site.verify_files()?;
    wait_keeper_exit(&site)
}

#[test]
fn stopped_container_fails_readers_and_leaves_no_holes() -> anyhow::Result<()> {
    let site = site()?;
    let mut agent = agent_in_container(&site).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let reader = held_reader(&site, &agent)?;
    kill(init(&mut agent)?, Signal::SIGTERM)?;
    match reader.wait(TIMEOUT)? {
        Outcome::Errno(_) => {}
        other => bail!("{other:?}"),
    }
    agent.wait()?.expect_status(exit::OK)?;
    for (file, target) in site.origin().files().iter().zip(site.targets()) {
        // Nothing holds readers any more, so only complete files may be visible.
        if target.path().exists() {
            target.verify_file(file.size)?;
        }
    }
    wait_keeper_exit(&site)
}

#[test]
fn supervisor_exits_when_the_agent_cannot_start() -> anyhow::Result<()> {
    let site = site()?;
    agent_in_container(&site).option("--oss-path", "nonsense").run()?.expect_status(exit::USAGE)
}

/// The set-up of docs/guides/kubernetes.md: one container mounts the tmpfs. The container of the agent sees it, and so does a
/// later container that has the directory as a volume.
#[test]
fn a_model_in_memory_is_mounted_by_one_container_and_read_by_another() -> anyhow::Result<()> {
    unshare_mount_namespace()?;
    let site = TestNode::new(
        FileSystem::Ext4,
        Config { rate: 20_000_000, ..Config::default() },
        shards(2, 20 * MIB),
    )?;
    let (models, volume) = (site.model_dir().display().to_string(), site.scratch_dir().display().to_string());
    // The directory of the node. Mounts below it propagate to all containers, and from privileged ones.
    run(Command::new("mount").args(["--bind", &models, &models]))?;
    run(Command::new("mount").args(["--make-shared", &models]))?;
    let init =
        format!("mkdir {models}/model && mount -t tmpfs -o huge=within_size,mode=755 tmpfs {models}/model");
    run(Command::new("unshare").args(["--mount", "--propagation", "unchanged", "sh", "-c", &init]))?;

    let agent = site
        .agent()
        .env("MODEL_DIR", format!("{models}/model"))
        .wrapped_by(["unshare", "--mount", "--propagation", "slave"])
        .spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let sums = format!(
        "mount --bind -o ro {models}/model {volume} && cd {volume} && exec {} sha256sum *.bin",
        e2e::user::SETPRIV.join(" ")
    );
    let read = Command::new("unshare").args(["--mount", "sh", "-c", &sums]).output()?;
    ensure!(read.status.success(), "{}", String::from_utf8_lossy(&read.stderr));
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    for (file, target) in
        site.origin().files().iter().zip(site.origin().targets(&site.model_dir().join("model")))
    {
        target.verify_file(file.size)?;
    }
    // The reader saw the same bytes during the load.
    let again =
        Command::new("sh").args(["-c", &format!("cd {models}/model && exec sha256sum *.bin")]).output()?;
    ensure!(read.stdout == again.stdout && !read.stdout.is_empty(), "other bytes during the load");
    eventually(|| run(Command::new("umount").args(["-R", &models])))
}
