//! Tests of a boot: incomplete files after a reset, and a network that comes late.
//!
//! A reset is played: agent and keeper are killed at once, so that nothing holds readers any more, and `/run` is empty.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, Build, FILES_VISIBLE, TIMEOUT, exit};
use e2e::eventually::eventually;
use e2e::fake_systemd::FakeSystemd;
use e2e::origin::{PREFIX, from_store, shards};
use e2e::scratch::{FileSystem, Scratch, run, unshare_mount_namespace};
use e2e::status_client::run_subcommand;
use e2e::test_node::TestNode;
use nix::sys::signal::{Signal, kill};
use oss_server::{Config, Dialect, Fault, Object, Operation, Rule};

use crate::recovery::keeper::{held_reader, keepers, kill_agent, site, wait_keeper_exit};
use crate::{MIB, reader_command};

/// Size of each file on a small disk, and rate limit of the server in bytes per second. A load takes some seconds.
const SHARD: u64 = 8 * MIB + 55;
const RATE: u64 = 16_000_000;
/// xfsprogs refuses less than 300 MiB.
const DISK_BYTES: u64 = 320 * MIB;

/// Mounts an empty `/run`, as at boot, in the mount namespace of the test.
fn empty_run() -> anyhow::Result<()> {
    unshare_mount_namespace()?;
    run(Command::new("mount").args(["-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run"]))
}

/// The path at which programs read a model that may be incomplete after a reset.
fn link_to(model_dir: &Path) -> anyhow::Result<PathBuf> {
    Ok(Path::new("/run/ossc").join(model_dir.canonicalize()?.strip_prefix("/")?))
}

/// Ends agent and keeper as a reset does.
fn reset(site: &TestNode, agent: Agent) -> anyhow::Result<()> {
    end_processes(site, agent)?;
    empty_run()
}

fn end_processes(site: &TestNode, mut agent: Agent) -> anyhow::Result<()> {
    let [keeper] = keepers(&site.model_dir())?[..] else { bail!("not one keeper") };
    // A stopped agent cannot start a new keeper.
    agent.process().signal(Signal::SIGSTOP)?;
    kill(keeper, Signal::SIGKILL)?;
    kill_agent(&mut agent)?;
    wait_keeper_exit(site)
}

fn hide_command(site: &TestNode) -> anyhow::Result<Command> {
    let mut command = Command::new(Build::UnderTest.binary()?);
    command.arg("hide").arg("--state-dir").arg(site.state_dir());
    Ok(command)
}

/// Runs `ossc-agent hide`, as `ossc-hide.service` does, and returns its messages.
fn hide(site: &TestNode) -> anyhow::Result<String> {
    let output = hide_command(site)?.output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stderr)?)
}

#[test]
fn a_reader_that_starts_before_the_agent_finds_no_incomplete_file_slow() -> anyhow::Result<()> {
    let site = site()?;
    empty_run()?;
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let link = link_to(&site.model_dir())?;
    ensure!(fs::read_link(&link)? == site.model_dir().canonicalize()?);
    reset(&site, agent)?;
    ensure!(site.targets().iter().all(|target| target.path().exists()), "the reset has hidden the files");
    ensure!(!link.exists(), "the link has survived the reset");

    hide(&site)?;
    ensure!(!site.targets().iter().any(|target| target.path().exists()), "incomplete files are visible");
    ensure!(!link.exists(), "a link to a model that is not there");
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let reader = reader_command("pread", &site.scratch_dir()).spawn(&site.origin().targets(&link))?;
    reader.expect_correct(TIMEOUT)?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    site.verify_files()?;

    // A complete model needs no agent.
    empty_run()?;
    hide(&site)?;
    ensure!(link.exists(), "no link to a complete model");
    site.verify_files()
}

/// `systemctl soft-reboot` ends all processes, but keeps `/run`.
#[test]
fn an_evicted_file_and_the_link_are_hidden_after_a_soft_reboot() -> anyhow::Result<()> {
    let site = site()?;
    empty_run()?;
    let agent = site.agent().spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let (evicted, kept) = (&site.targets()[0], &site.targets()[1]);
    // Another test may start a process at this moment, which has the file open until it executes its program.
    eventually(|| {
        let name = site.origin().files()[0].name.as_str();
        let output = run_subcommand(&site.model_dir(), &["evict", name])?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    })?;
    end_processes(&site, agent)?;
    let link = link_to(&site.model_dir())?;
    ensure!(evicted.path().exists() && link.exists(), "nothing to hide");
    hide(&site)?;
    ensure!(!evicted.path().exists(), "an emptied file is visible");
    ensure!(kept.path().exists() && !link.exists(), "the link leads to a part of the model");
    Ok(())
}

#[test]
fn files_that_an_agent_or_its_keeper_guards_stay_visible_slow() -> anyhow::Result<()> {
    let site = site()?;
    let mut agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let reader = held_reader(&site, &agent)?;
    let expect_visible = || -> anyhow::Result<()> {
        let messages = hide(&site)?;
        ensure!(messages.contains("an agent or its keeper"), "{messages}");
        ensure!(site.targets().iter().all(|target| target.path().exists()), "a guarded file was hidden");
        Ok(())
    };
    expect_visible()?;
    kill_agent(&mut agent)?;
    expect_visible()?;
    let next = site.agent().spawn()?;
    reader.expect_correct(TIMEOUT)?;
    next.wait_for(ALL_COMPLETE)?;
    next.terminate()?.expect_status(exit::OK)
}

#[test]
fn hiding_goes_on_after_a_directory_that_is_gone_and_a_record_that_is_damaged() -> anyhow::Result<()> {
    let site = site()?;
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    reset(&site, agent)?;
    let records = site.state_dir().join("model-dirs");
    std::os::unix::fs::symlink("/not/mounted", records.join("0"))?;
    fs::write(records.join("1"), "damaged")?;
    let output = hide_command(&site)?.output()?;
    let messages = String::from_utf8(output.stderr)?;
    ensure!(!output.status.success(), "the damaged record is not reported by the exit status");
    ensure!(
        messages.contains("/not/mounted: no model found") && messages.contains("model-dirs/1"),
        "{messages}"
    );
    ensure!(!site.targets().iter().any(|target| target.path().exists()), "incomplete files are visible");
    Ok(())
}

/// A container that was started too early has an empty directory in place of the link. The next one gets the model.
#[test]
fn the_link_replaces_an_empty_directory_and_goes_with_the_model() -> anyhow::Result<()> {
    let site = site()?;
    empty_run()?;
    let link = link_to(&site.model_dir())?;
    fs::create_dir_all(&link)?;
    let volume = site.scratch_dir().join("volume");
    fs::create_dir(&volume)?;
    run(Command::new("mount").arg("--bind").args([&link, &volume]))?;
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    ensure!(fs::read_link(&link)? == site.model_dir().canonicalize()?);
    agent.interrupt()?.expect_status(exit::OK)?;
    ensure!(!link.exists(), "a link to a model whose files are hidden");
    fs::create_dir_all(link.join("of/somebody"))?;
    let agent = site.agent().spawn()?;
    agent.wait_for("model_link_failed")?;
    agent.wait_for(FILES_VISIBLE)?;
    agent.interrupt()?.expect_status(exit::OK)
}

/// The disk of a node that lost its power: a copy of the image, taken at one moment of the load.
#[test]
fn after_a_power_loss_no_incomplete_file_is_visible_slow() -> anyhow::Result<()> {
    for file_system in [FileSystem::Ext4, FileSystem::Xfs, FileSystem::Btrfs] {
        let outer = Scratch::mounted(FileSystem::Xfs, 8 << 30)?;
        let disk = Scratch::mounted_in(outer.path(), file_system, DISK_BYTES)?;
        let image = disk.image().context("the image of the disk")?;
        let site = TestNode::on_disk(disk, Config { rate: RATE, ..Config::default() }, shards(8, SHARD))?;
        let agent = site.agent().spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        let mut copies = Vec::new();
        for percent in [0, 30, 60, 90] {
            site.wait_sent_percent(percent, TIMEOUT)?;
            // Any other program does this, too. The file systems then write all names, but not the content of all files.
            let other = File::create(site.scratch_dir().join("other"))?;
            other.write_all_at(b"content", 0)?;
            other.sync_all()?;
            let copy = outer.path().join(format!("at-{percent}"));
            run(Command::new("cp").arg("--reflink=always").args([&image, &copy]))?;
            copies.push(copy);
        }
        agent.interrupt()?.expect_status(exit::OK)?;
        wait_keeper_exit(&site)?;
        let site = site.without_disk()?;
        let mut found = 0;
        for copy in copies {
            let disk = Scratch::from_image(&copy, file_system)?;
            let model_dir = disk.path().join("model");
            found += site.origin().targets(&model_dir).iter().filter(|target| target.path().exists()).count();
            run(Command::new(Build::UnderTest.binary()?).arg("hide").arg(&model_dir))?;
            for (file, target) in site.origin().files().iter().zip(site.origin().targets(&model_dir)) {
                if target.path().exists() {
                    let checked = target.verify_file(file.size);
                    checked.with_context(|| format!("{file_system:?}, {}", copy.display()))?;
                }
            }
        }
        ensure!(found > 0, "{file_system:?}: no file was visible after any power loss");
    }
    Ok(())
}

/// Resolves names only by this file, which is mounted at /etc/hosts in the mount namespace of the test.
fn own_hosts_file(site: &TestNode) -> anyhow::Result<PathBuf> {
    let hosts = site.scratch_dir().join("hosts");
    let services = site.scratch_dir().join("nsswitch.conf");
    fs::write(&hosts, "")?;
    fs::write(&services, "hosts: files\n")?;
    for (file, at) in [(&hosts, "/etc/hosts"), (&services, "/etc/nsswitch.conf")] {
        run(Command::new("mount").arg("--bind").arg(file).arg(at))?;
    }
    Ok(hosts)
}

#[test]
fn a_service_waits_for_a_late_network_slow() -> anyhow::Result<()> {
    let site = site()?;
    let hosts = own_hosts_file(&site)?;
    let endpoint = site.origin().server().endpoint().replace("127.0.0.1", "late.test");
    let start = || site.agent().env("OSS_ENDPOINT", &endpoint);
    // Somebody waits for these.
    start().run()?.expect_status(exit::NETWORK)?;
    let manager = FakeSystemd::start()?;
    start().under_systemd(&manager).arg("--exit-when-complete").run()?.expect_status(exit::NETWORK)?;

    let service = start().under_systemd(&manager).spawn()?;
    service.wait_for("network_awaited")?;
    manager.wait_for("the reason of the wait", TIMEOUT, |messages, _| {
        messages.iter().any(|text| text.contains("STATUS=waiting for the network"))
            && messages.iter().any(|text| text.contains("EXTEND_TIMEOUT_USEC="))
    })?;
    let container =
        start().subcommand("supervise").env("MODEL_DIR", site.scratch_dir().join("model")).spawn()?;
    container.wait_for("network_awaited")?;
    fs::write(&hosts, "127.0.0.1 late.test test-bucket.late.test\n")?;
    for agent in [service, container] {
        agent.wait_for(ALL_COMPLETE)?;
        agent.terminate()?.expect_status(exit::OK)?;
    }
    site.verify_files()
}

#[test]
fn a_service_ends_at_once_when_waiting_cannot_help() -> anyhow::Result<()> {
    let site = site()?;
    let manager = FakeSystemd::start()?;
    let start = site.agent().under_systemd(&manager);
    start.clone().env("OSS_ACCESS_KEY_SECRET", "wrong").run()?.expect_status(exit::REFUSED)?;
    start.env("OSS_PATH", "oss://no-such-bucket/model/").run()?.expect_status(exit::REFUSED)
}

/// A service starts with the complete files of an earlier load if it cannot reach OSS.
#[test]
fn a_complete_model_needs_no_network_at_boot_slow() -> anyhow::Result<()> {
    let site = site()?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    let manager = FakeSystemd::start()?;
    site.origin().server().set_refusing(true)?;
    let agent = site.agent().under_systemd(&manager).spawn()?;
    agent.wait_for("recorded_model_used")?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    site.verify_files()
}

/// A node whose complete model is one version behind its store, which has gained a `config.json`.
fn outdated_site() -> anyhow::Result<TestNode> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(1, MIB))?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    site.origin().server().put(&format!("{PREFIX}config.json"), Object::bytes("{}"));
    Ok(site)
}

#[test]
fn a_download_into_the_cache_of_a_hub_waits_for_a_slow_listing_slow() -> anyhow::Result<()> {
    let create = || TestNode::new(FileSystem::Ext4, Config::default(), shards(1, MIB));
    let site = from_store(Dialect::HuggingFace, create)?;
    let download = site.agent().subcommand("download").arg(site.origin().path()).arg("--cache");
    let download = download.env("HF_HUB_CACHE", site.model_dir());
    download.run()?.expect_status(exit::OK)?;

    site.origin().server().put(&format!("{PREFIX}config.json"), Object::bytes("{}"));
    let stall = Fault::Stall { after: None, time: Some(Duration::from_secs(9)) };
    let delay = site.origin().server().faults().add(Rule::new(stall).operation(Operation::List).nth(1));
    let ended = download.run()?;

    ensure!(delay.hits() == 1, "the listing was not delayed");
    ensure!(ended.output.contains("2 files"), "{}{}", ended.output, ended.log_text());
    ended.expect_status(exit::OK)
}

#[test]
fn a_service_with_a_copy_ends_after_status_401_as_after_403() -> anyhow::Result<()> {
    let site = outdated_site()?;
    let manager = FakeSystemd::start()?;
    let service = site.agent().under_systemd(&manager);

    for (status, code) in [(401, "Unauthorized"), (403, "AccessDenied")] {
        let refusal =
            site.origin().server().faults().add(Rule::new(Fault::Error { status, code: code.into() }));
        service.run()?.expect_status(exit::REFUSED)?;
        refusal.remove();
    }
    site.verify_files()
}
