//! Tests that an update which fails leaves the old version.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{AgentCommand, FILES_VISIBLE, exit};
use e2e::scratch::{FileSystem, Scratch, run, unmount};
use e2e::user;
use nix::sys::signal::Signal;
use oss_server::{Dialect, Fault, Operation, Rule};

use super::directories::{give_to_team, member};
use super::{Files, SINGLE, Site, checkpoint, expect_in, shard, with, without};
use crate::MIB;
use crate::download::MISSING;
use crate::recovery::keeper::wait_keeper_exit;

/// Refuses the bytes of an object.
pub(super) fn denial(name: &str) -> Rule {
    let fault = Fault::Error { status: 403, code: "AccessDenied".to_owned() };
    Rule::new(fault).operation(Operation::Get).key(&format!("*{name}"))
}

/// A checkpoint of 3 MiB.
fn large(version: &str) -> Files {
    let mut files = checkpoint(version, 0);
    files.insert(SINGLE.to_owned(), version.repeat(3 << 19));
    files
}

#[test]
fn the_old_version_gives_up_its_space_only_if_that_frees_it() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    let dir = site.node.model_dir();
    let options = format!("size=5m,mode=755,uid={}", user::ID);
    run(Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(&dir))?;
    let (old, new) = (large("v1"), large("v2"));
    site.upload(&old);
    site.download().run()?.expect_status(exit::OK)?;
    site.upload(&new);
    let expect_refusal = |start: AgentCommand, words| {
        let ended = start.run()?;
        ended.expect_status(exit::LOCAL)?;
        site.expect(&old)?;
        ensure!(ended.log_text().contains(words), "{}", ended.log_text());
        Ok(())
    };
    fs::hard_link(dir.join(SINGLE), dir.join(".ossc/backup"))?;
    expect_refusal(site.download(), "which is open in a program")?;
    fs::remove_file(dir.join(".ossc/backup"))?;
    let engine = File::open(dir.join(SINGLE))?;
    expect_refusal(site.download(), "a running program uses")?;
    expect_refusal(
        site.node.agent().arg("--exit-when-complete").arg("--force-update"),
        "which is open in a program",
    )?;
    drop(engine);
    site.node.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    site.expect(&new)?;
    wait_keeper_exit(&site.node)?;
    unmount(&dir)
}

#[test]
fn the_old_version_stays_if_another_user_may_have_it_open() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    let dir = site.node.model_dir();
    run(Command::new("mount").args(["-t", "tmpfs", "-o", "size=5m", "tmpfs"]).arg(&dir))?;
    give_to_team(&dir)?;
    site.upload(&large("v1"));
    site.download().wrapped_by(member(1)).run()?.expect_status(exit::OK)?;
    let engine = File::open(dir.join(SINGLE))?;
    site.upload(&large("v2"));
    site.download().wrapped_by(member(2)).run()?.expect_status(exit::LOCAL)?;
    site.expect(&large("v1"))?;
    drop(engine);
    unmount(&dir)
}

#[test]
fn the_old_version_stays_if_a_clone_has_its_blocks() -> anyhow::Result<()> {
    let (mut site, disk) = (Site::new(Dialect::Oss)?, Scratch::mounted(FileSystem::Xfs, 320 * MIB)?);
    let dir = disk.path().join("model");
    let download = site.node.agent().subcommand("download").arg(site.node.origin().path()).arg(&dir);
    site.upload(&large("v1"));
    download.run()?.expect_status(exit::OK)?;
    run(Command::new("cp").arg("--reflink=always").arg(dir.join(SINGLE)).arg(disk.path()))?;
    let space = nix::sys::statvfs::statvfs(&dir)?;
    let ballast = (space.blocks_available() * space.fragment_size()).saturating_sub(2 * MIB);
    run(Command::new("fallocate").arg(format!("--length={ballast}")).arg(disk.path().join("ballast")))?;
    site.upload(&large("v2"));
    download.run()?.expect_status(exit::LOCAL)?;
    expect_in(&dir, &large("v1"))
}

#[test]
fn the_old_version_keeps_its_space_if_the_new_one_cannot_be_read() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    let (dir, options) = (site.node.model_dir(), format!("size=5m,mode=755,uid={}", user::ID));
    run(Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(&dir))?;
    site.upload(&large("v1"));
    site.download().run()?.expect_status(exit::OK)?;
    site.upload(&large("v2"));
    let denied = site.node.origin().server().faults().add(denial(SINGLE));
    for start in [site.download(), site.node.agent().arg("--exit-when-complete")] {
        let ended = start.run()?;
        ensure!(!ended.status.success() && ended.log_text().contains("AccessDenied"), "{}", ended.log_text());
        site.expect(&large("v1"))?;
    }
    denied.remove();
    unmount(&dir)
}

#[test]
fn a_branch_of_a_hub_keeps_its_whole_commit() -> anyhow::Result<()> {
    let (mut site, old, new) = (Site::new(Dialect::HuggingFace)?, checkpoint("v1", 2), checkpoint("v2", 3));
    let start = site.node.agent().env_remove("MODEL_DIR").env("HF_HUB_CACHE", site.node.model_dir());
    let download = start.clone().subcommand("download").arg(site.node.origin().path());
    let agent = start.arg("--exit-when-complete");
    let model = site.node.model_dir().join("models--org--name");
    let expect =
        |files| expect_in(&model.join("snapshots").join(fs::read_to_string(model.join("refs/main"))?), files);
    site.upload(&without(&old, &[&shard(2, 2)]));
    download.run()?.expect_status(MISSING)?;
    site.upload(&old);
    download.run()?.expect_status(exit::OK)?;
    let expect_failures = || {
        [&download, &agent]
            .into_iter()
            .try_for_each(|start| start.run()?.expect_status(MISSING).and(expect(&old)))
    };
    site.upload(&without(&new, &[&shard(3, 3)]));
    expect_failures()?;
    site.upload(&new);
    let denied = site.node.origin().server().faults().add(denial(&shard(3, 3)));
    expect_failures()?;
    denied.remove();
    agent.run()?.expect_status(exit::OK)?;
    expect(&new)
}

#[test]
fn root_returns_the_cache_to_its_user_after_a_signal_in_the_start() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::HuggingFace)?;
    let start = site.node.agent().env_remove("MODEL_DIR").env("HF_HUB_CACHE", site.node.model_dir());
    let download =
        start.clone().subcommand("download").arg(site.node.origin().path()).wrapped_by(user::SETPRIV);
    site.upload(&checkpoint("v1", 0));
    download.run()?.expect_status(exit::OK)?;
    site.upload(&checkpoint("v2", 0));
    let stall = site.node.origin().server().faults().add(Rule::new(Fault::Stall { after: None, time: None }));
    let agent = start.spawn()?;
    ensure!(stall.wait_held(1, e2e::agent::TIMEOUT), "no request");
    agent.terminate()?;
    stall.remove();
    download.run()?.expect_status(exit::OK)
}

#[test]
fn a_kill_of_root_leaves_no_folder_that_locks_the_user_out() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::HuggingFace)?;
    let start = site.node.agent().env_remove("MODEL_DIR").env("HF_HUB_CACHE", site.node.model_dir());
    let download = start.subcommand("download").arg(site.node.origin().path());
    site.upload(&checkpoint("v1", 0));
    let strace = ["strace", "-f", "-qq", "-o", "/dev/null", "-e", "inject=fchownat:signal=SIGKILL"];
    ensure!(!download.clone().wrapped_by(strace).run()?.status.success(), "no kill");
    download.wrapped_by(user::SETPRIV).run()?.expect_status(exit::OK)
}

#[test]
fn a_download_waits_for_the_keeper_of_a_killed_agent_slow() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    site.upload(&checkpoint("v1", 2));
    let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
    let held = site.node.origin().server().faults().add(stall.key(&format!("*{}", shard(2, 2))));
    let mut agent = site.node.agent().option("--takeover-deadline", "2").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    agent.process().signal(Signal::SIGKILL)?;
    agent.wait_for(e2e::agent::AGENT_DIED)?;
    held.remove();
    site.download().wrapped_by([""; 0]).run()?.expect_status(exit::OK)?;
    site.expect(&site.uploaded)?;
    wait_keeper_exit(&site.node)
}

#[test]
fn a_team_updates_what_a_member_has_loaded_with_sudo() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    let dir = site.node.model_dir();
    give_to_team(&dir)?;
    chown(&dir, Some(user::ID), None)?;
    let download = site.node.agent().subcommand("download").arg(site.node.origin().path()).arg(&dir);
    let id = user::ID.to_string();
    let with_sudo = download.clone().env("SUDO_UID", &id).env("SUDO_GID", &id);
    for (version, start) in [
        ("v1", with_sudo.clone()),
        ("v2", download.clone().wrapped_by(member(2))),
        ("v3", with_sudo),
        ("v4", download.wrapped_by(member(2))),
    ] {
        site.upload(&Files::from([("sub/a".to_owned(), version.to_owned())]));
        start.run()?.expect_status(exit::OK)?;
        ensure!(fs::read_to_string(dir.join("sub/a"))? == version, "not {version}");
    }
    Ok(())
}

#[test]
fn a_member_continues_after_the_kill_of_another() -> anyhow::Result<()> {
    for (mode, is_cache) in [(0o2775, true), (0o775, false)] {
        let mut site = Site::new(Dialect::HuggingFace)?;
        let dir = site.node.model_dir();
        give_to_team(&dir)?;
        fs::set_permissions(&dir, Permissions::from_mode(mode))?;
        let start =
            site.node.agent().env_remove("MODEL_DIR").env("HF_HUB_CACHE", &dir).subcommand("download");
        let start = if is_cache { start.arg(site.node.origin().path()) } else { site.download() };
        let with_umask = ["sh", "-c", r#"umask 002; exec "$@""#, "sh"].map(str::to_owned);
        let of = |number| start.clone().wrapped_by([member(number), with_umask.clone()].concat());
        site.upload(&with(&checkpoint("v1", 2), "sub/a", "v1"));
        let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
        let held = site.node.origin().server().faults().add(stall.key(&format!("*{}", shard(2, 2))));
        let mut killed = of(1).spawn()?;
        ensure!(held.wait_held(1, e2e::agent::TIMEOUT), "no request");
        killed.process().signal(Signal::SIGKILL)?;
        killed.wait()?;
        held.remove();
        of(2).run()?.expect_status(exit::OK)?;
        site.upload(&with(&checkpoint("v2", 2), "sub/a", "v2"));
        if is_cache {
            let agent = site.node.agent().env_remove("MODEL_DIR").env("HF_HUB_CACHE", &dir);
            agent.arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
            site.upload(&with(&checkpoint("v2", 2), "sub/a", "v3"));
            of(3).run()?.expect_status(exit::OK)?;
        }
        of(1).run()?.expect_status(exit::OK)?;
        let model = dir.join("models--org--name");
        let commit = fs::read_to_string(model.join("refs/main"));
        expect_in(&commit.map_or(dir, |commit| model.join("snapshots").join(commit)), &site.uploaded)?;
    }
    Ok(())
}

#[test]
fn a_download_with_sudo_leaves_the_directory_to_its_user() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    let dir = site.node.model_dir().join("models/x");
    let download = site.node.agent().subcommand("download").arg(site.node.origin().path()).arg(&dir);
    let id = user::ID.to_string();
    site.upload(&checkpoint("v1", 0));
    download.clone().env("SUDO_UID", &id).env("SUDO_GID", &id).run()?.expect_status(exit::OK)?;
    site.upload(&checkpoint("v2", 2));
    let as_user = download.wrapped_by(user::SETPRIV);
    as_user.run()?.expect_status(exit::OK)?;
    expect_in(&dir, &site.uploaded)?;
    // That of another user is not this one's to remove.
    for path in [dir.join(".ossc"), dir.clone()] {
        chown(path, Some(0), Some(0))?;
    }
    site.upload(&checkpoint("v3", 0));
    let refused = as_user.run()?;
    refused.expect_status(exit::LOCAL)?;
    ensure!(refused.log_text().contains("may not write in it"), "{}", refused.log_text());
    Ok(())
}
