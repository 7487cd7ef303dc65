//! Tests of containers and machines that end in the middle of a load. `docker stop` kills after 10 s, and an eviction
//! perhaps after 2 s. Readers outside the container get an error or a short read, never zeros.

use std::fs::{File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use e2e::agent::{AGENT_DIED, ALL_COMPLETE, Agent, AgentCommand, FILES_VISIBLE, TIMEOUT, exit};
use e2e::origin::shards;
use e2e::reader::{Outcome, Reader};
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use oss_server::Config;

use crate::recovery::keeper::{FILE, held_reader, keepers, site, wait_keeper_exit};
use crate::service::container::child;

/// Time between SIGTERM and SIGKILL of a `docker stop`.
const DOCKER_STOP: Duration = Duration::from_secs(10);
/// The same of an eviction that allows little.
const EVICTION: Duration = Duration::from_secs(2);
/// Names of process 1: of the image, and of a container that starts the agent itself.
const FIRST_PROCESSES: [&str; 2] = ["ossc-supervisor", "ossc-agent"];
/// Script that runs the agent as a child, which gets SIGTERM.
const PASS_ON_SIGTERM: &str = r#""$0" "$@" & trap "kill $!" TERM; while kill -0 $!; do wait; done"#;
/// Script that replaces `systemctl` by the program `$1` and executes the rest.
const WITH_SYSTEMCTL: &str = r#"mount --bind "$1" /usr/bin/systemctl && shift && exec "$@""#;

/// A node behind a link on which the requests in flight need many seconds.
fn slow_site() -> anyhow::Result<TestNode> {
    TestNode::new(FileSystem::Ext4, Config { rate: 4_000_000, ..Config::default() }, shards(2, FILE))
}

/// The agent in a container, whose process 1 has this name.
fn in_container(site: &TestNode, process_1: &str) -> AgentCommand {
    let apart = site.agent().wrapped_by(["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    if process_1 == "ossc-supervisor" { apart.subcommand("supervise") } else { apart }
}

/// Ends a container as its runtime does: SIGTERM to its first process, and SIGKILL if it has not ended in time. Returns
/// whether it had.
fn stop(agent: &mut Agent, first: Pid, patience: Duration) -> anyhow::Result<bool> {
    let killed_at = Instant::now() + patience;
    kill(first, Signal::SIGTERM)?;
    while Instant::now() < killed_at && agent.process().is_running()? {
        thread::sleep(Duration::from_millis(10));
    }
    let has_ended = !agent.process().is_running()?;
    if !has_ended {
        kill(first, Signal::SIGKILL)?;
        agent.process().wait(TIMEOUT)?;
    }
    Ok(has_ended)
}

fn expect_error(reader: Reader) -> anyhow::Result<()> {
    match reader.wait(TIMEOUT)? {
        Outcome::Errno(_) => Ok(()),
        other => bail!("{other:?}"),
    }
}

/// Loads what is missing.
fn finish_load(site: &TestNode) -> anyhow::Result<()> {
    let next = site.agent().spawn()?;
    next.wait_for(ALL_COMPLETE)?;
    next.terminate()?.expect_status(exit::OK)?;
    site.verify_files()
}

#[test]
fn docker_stop_fails_readers_and_ends_in_time_slow() -> anyhow::Result<()> {
    for process_1 in FIRST_PROCESSES {
        let site = site()?;
        let mut agent = in_container(&site, process_1).spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        let reader = held_reader(&site, &agent)?;
        let first = child(agent.process().pid()?, process_1)?;
        ensure!(stop(&mut agent, first, DOCKER_STOP)?, "{process_1} had to be killed");
        expect_error(reader)?;
        wait_keeper_exit(&site)?;
        finish_load(&site)?;
    }
    Ok(())
}

#[test]
fn an_eviction_behind_a_slow_link_shows_no_zeros() -> anyhow::Result<()> {
    let site = slow_site()?;
    let mut agent = in_container(&site, FIRST_PROCESSES[0]).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let reader = held_reader(&site, &agent)?;
    let first = child(agent.process().pid()?, FIRST_PROCESSES[0])?;
    stop(&mut agent, first, EVICTION)?;
    expect_error(reader)?;
    for target in site.targets() {
        ensure!(!target.path().exists(), "{} is visible without a gate", target.path().display());
    }
    wait_keeper_exit(&site)
}

/// The containers have the host's pid namespace. Without it, open(2) waits for the whole file.
#[test]
fn a_file_that_stays_open_ends_early_and_holds_nobody_up_slow() -> anyhow::Result<()> {
    let site = site()?;
    // A shell with the name of the process that `docker run --init` starts.
    let tini = site.scratch_dir().join("tini");
    std::fs::copy("/bin/sh", &tini)?;
    let tini = [tini.to_str().context("a path in UTF-8")?, "-c", PASS_ON_SIGTERM];
    for container in [site.agent().subcommand("supervise"), site.agent().wrapped_by(tini)] {
        let mut agent = container.spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        let open = File::open(site.targets()[1].path())?;
        let first = agent.process().pid()?;
        ensure!(stop(&mut agent, first, DOCKER_STOP)?, "the container had to be killed");
        let end = |bytes: &mut [u8]| open.read_at(bytes, FILE - 64);
        ensure!(end(&mut [0; 64])? == 0, "bytes behind the end of the file");
        // The next load has another file for that name.
        let next = site.agent().spawn()?;
        next.wait_for(FILES_VISIBLE)?;
        ensure!(end(&mut [0; 64])? == 0, "the file grew again for a program that nothing holds");
        next.interrupt()?.expect_status(exit::OK)?;
        wait_keeper_exit(&site)?;
    }
    finish_load(&site)
}

/// The supervisor ends the wait of the keeper for another agent.
#[test]
fn a_container_is_stopped_while_its_agent_is_dead() -> anyhow::Result<()> {
    let site = site()?;
    let mut agent = in_container(&site, FIRST_PROCESSES[0]).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let reader = held_reader(&site, &agent)?;
    let supervisor = child(agent.process().pid()?, FIRST_PROCESSES[0])?;
    kill(child(supervisor, "ossc-agent")?, Signal::SIGKILL)?;
    agent.wait_for(AGENT_DIED)?;
    ensure!(stop(&mut agent, supervisor, DOCKER_STOP)?, "the supervisor had to be killed");
    expect_error(reader)?;
    wait_keeper_exit(&site)
}

/// The program that the agent started ignores SIGTERM.
#[test]
fn a_command_that_does_not_end_leaves_no_zeros_to_other_readers() -> anyhow::Result<()> {
    let site = slow_site()?;
    let ignore = ["sh", "-c", "trap '' TERM; echo trapped; sleep 1000"];
    let mut agent = in_container(&site, FIRST_PROCESSES[0]).command(ignore).spawn()?;
    agent.output().wait_for("the trap", TIMEOUT, |event| event.line() == "trapped")?;
    let reader = held_reader(&site, &agent)?;
    let first = child(agent.process().pid()?, FIRST_PROCESSES[0])?;
    ensure!(!stop(&mut agent, first, EVICTION)?, "the command ended");
    expect_error(reader)?;
    wait_keeper_exit(&site)
}

#[test]
fn a_machine_that_shuts_down_is_not_held_up() -> anyhow::Result<()> {
    let site = site()?;
    let systemctl = site.scratch_dir().join("systemctl");
    std::fs::write(&systemctl, "#!/bin/sh\necho stopping\nexit 1\n")?;
    std::fs::set_permissions(&systemctl, Permissions::from_mode(0o755))?;
    let systemctl = systemctl.to_str().context("a path in UTF-8")?;
    let mut agent = site
        .agent()
        .wrapped_by(["unshare", "--mount", "sh", "-c", WITH_SYSTEMCTL, "-", systemctl])
        .spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let reader = held_reader(&site, &agent)?;
    let open = File::open(site.targets()[0].path())?;
    agent.hand_over()?;
    expect_error(reader)?;
    ensure!(
        !agent.log().snapshot().iter().any(|event| event.name() == "agent_detached"),
        "a restart is expected"
    );
    // In its last step, systemd ends all processes that are left.
    let [keeper] = keepers(&site.model_dir())?[..] else { bail!("not one keeper") };
    kill(keeper, Signal::SIGTERM)?;
    wait_keeper_exit(&site)?;
    ensure!(open.read_at(&mut [0; 64], FILE - 64)? == 0, "bytes behind the end of the file");
    Ok(())
}
