//! Tests that no name leads to zeros after a power loss. The machine has systemd-tmpfiles, but no package of ossc.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, bail, ensure};
use e2e::agent::{AGENT_DIED, ALL_COMPLETE, FILES_VISIBLE, TIMEOUT, exit};
use e2e::eventually::eventually;
use e2e::origin::shards;
use e2e::scratch::{BOOT_RULES, FileSystem, Scratch, run};
use e2e::status_client::run_subcommand;
use e2e::test_node::TestNode;
use nix::sys::signal::Signal;
use oss_server::{Config, Fault, Operation, Rule};

use super::keeper::{kill_with_keeper, wait_keeper_exit};
use crate::MIB;
use crate::readers::engine::{Engine, Named};

const SHARD: u64 = 4 * MIB;

#[test]
fn a_boot_removes_only_the_incomplete_file_with_pid_slow() -> anyhow::Result<()> {
    lose_power(Named::ByPid)
}

#[test]
fn a_boot_removes_only_the_incomplete_file_with_cgroup_slow() -> anyhow::Result<()> {
    lose_power(Named::ByCgroup)
}

fn lose_power(named: Named) -> anyhow::Result<()> {
    let site = stalled_site()?;
    let [complete, incomplete] = &site.targets()[..] else { bail!("not two files") };
    let mut engine = Engine::start(complete.path())?;
    let mut agent = engine.name_to(site.agent(), named)?.spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let rule = rules()?.pop().context("files are visible without a rule")?;
    engine.run("open(path, 'rb').read()")?;
    eventually(|| {
        ensure!(!fs::read_to_string(&rule)?.contains("-00001-of-"), "the complete file is still listed");
        Ok(())
    })?;

    // The disk has stored the names when the power fails.
    nix::unistd::syncfs(File::open(site.model_dir())?)?;
    let image = site.state_dir().join("after-the-power-loss");
    run(Command::new("cp").arg(site.disk().image().context("no image")?).arg(&image))?;
    kill_with_keeper(&mut agent, &site.model_dir())?;

    let rebooted = Scratch::from_image(&image, FileSystem::Ext4)?;
    run(Command::new("mount").arg("--bind").arg(rebooted.path().join("model")).arg(site.model_dir()))?;
    let has_zeros = incomplete.path().exists() && incomplete.verify_file(SHARD).is_err();
    let booted = run(Command::new("systemd-tmpfiles").args(["--remove", "--boot"]).arg(&rule));
    let is_left = incomplete.path().exists();
    let verified = complete.verify_file(SHARD);
    run(Command::new("umount").arg(site.model_dir()))?;

    booted?;
    ensure!(has_zeros, "the power loss has left no zeros, so this test cannot fail");
    ensure!(!is_left, "the incomplete file has survived the boot");
    verified?;
    expect_no_rule()
}

/// A rule that stayed would remove whatever has these names at the next boot.
#[test]
fn no_end_of_a_load_leaves_a_rule_slow() -> anyhow::Result<()> {
    let site = stalled_site()?;
    let start = || -> anyhow::Result<_> {
        let agent = site.agent().option("--takeover-deadline", "0").spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        ensure!(rules()?.len() == 1, "not one rule");
        Ok(agent)
    };

    start()?.interrupt()?;
    expect_no_rule().context("after SIGINT")?;
    wait_keeper_exit(&site)?;

    let mut agent = start()?;
    agent.process().signal(Signal::SIGKILL)?;
    agent.process().wait(TIMEOUT)?;
    agent.wait_for(AGENT_DIED)?;
    wait_keeper_exit(&site)?;
    expect_no_rule().context("after the keeper's end")?;

    kill_with_keeper(&mut start()?, &site.model_dir())?;
    wait_keeper_exit(&site)?;
    let hidden = run_subcommand(&site.model_dir(), &["hide", &site.model_dir().to_string_lossy()])?;
    expect_no_rule().with_context(|| format!("after {hidden:?}"))?;

    let agent = start()?;
    site.origin().server().faults().clear();
    agent.wait_for(ALL_COMPLETE)?;
    eventually(expect_no_rule).context("after a complete load")?;
    agent.terminate()?.expect_status(exit::OK)
}

/// A node whose store sends only the first of two files. It has a folder of rules of its own.
fn stalled_site() -> anyhow::Result<TestNode> {
    let disk = Scratch::mounted(FileSystem::Ext4, 64 * MIB)?;
    let site = TestNode::on_disk(disk, Config::default(), shards(2, SHARD))?;
    let stall = Fault::Stall { after: None, time: None };
    site.origin().server().faults().add(Rule::new(stall).operation(Operation::Get).key("*-00002-of-*"));
    Ok(site)
}

fn rules() -> anyhow::Result<Vec<PathBuf>> {
    fs::read_dir(BOOT_RULES)?.map(|entry| Ok(entry?.path())).collect()
}

fn expect_no_rule() -> anyhow::Result<()> {
    let rules = rules()?;
    ensure!(rules.is_empty(), "{rules:?} is left");
    Ok(())
}
