//! Tests of starts with a model directory that already contains files. Files of an earlier load are kept, resumed or
//! renamed, and the directory then contains the model.

mod comparison;
mod evict;
mod full_disk;
mod hostile;
pub(crate) mod in_memory;
mod modes;
pub(crate) mod verify;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::process::Command;
use std::time::SystemTime;

use anyhow::{Context, bail, ensure};
use e2e::agent::{ALL_COMPLETE, FILES_VISIBLE, TIMEOUT, exit};
use e2e::eventually::eventually;
use e2e::origin::{ModelFile, shards};
use e2e::scratch::{FileSystem, Scratch, run, unshare_mount_namespace};
use e2e::test_node::TestNode;
use nix::mount::{MsFlags, mount};
use oss_server::{Config, Fault, Object, Operation, Rule};

use crate::MIB;
use crate::recovery::keeper::wait_keeper_exit;

const SHARD: u64 = 6 * MIB + 99;

/// A node whose model was loaded completely by an earlier agent.
fn node_with_loaded_model() -> anyhow::Result<TestNode> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(3, SHARD))?;
    run_until_complete(&site)?;
    Ok(site)
}

fn run_until_complete(site: &TestNode) -> anyhow::Result<()> {
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    wait_keeper_exit(site)
}

/// Names of files in the model directory, with their inode numbers.
fn names(site: &TestNode) -> anyhow::Result<BTreeSet<(String, u64)>> {
    let mut names = BTreeSet::new();
    for entry in fs::read_dir(site.model_dir())? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name != ".ossc" {
            names.insert((name, entry.metadata()?.ino()));
        }
    }
    Ok(names)
}

/// Checks that no bytes of an object were requested since the server's log was cleared.
fn expect_no_fetch(site: &TestNode) -> anyhow::Result<()> {
    let fetched = site.origin().request_count(Operation::Get);
    ensure!(fetched == 0, "{fetched} requests for ready bytes");
    Ok(())
}

#[test]
fn a_touched_model_is_there_after_a_start_that_fails_and_after_one_that_does_not() -> anyhow::Result<()> {
    let site = node_with_loaded_model()?;
    let before = names(&site)?;
    for target in site.targets() {
        File::options().write(true).open(target.path())?.set_modified(SystemTime::now())?;
    }
    for (variable, value, status) in [
        ("OSS_ACCESS_KEY_SECRET", "wrong", exit::REFUSED),
        ("OSS_ENDPOINT", "http://127.0.0.9:9", exit::NETWORK),
    ] {
        site.agent().env(variable, value).arg("--exit-when-complete").run()?.expect_status(status)?;
        ensure!(names(&site)? == before, "after a start that ended with {status}: {:?}", names(&site)?);
        site.verify_files()?;
    }
    site.origin().server().log().clear();
    // First without OSS.
    site.agent().arg("--offline").arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    run_until_complete(&site)?;
    ensure!(names(&site)? == before, "other files: {:?}", names(&site)?);
    expect_no_fetch(&site)?;
    site.verify_files()
}

#[test]
fn an_edited_file_is_kept_offline_and_set_aside_else() -> anyhow::Result<()> {
    let site = node_with_loaded_model()?;
    let edited = site.targets()[0].path().to_owned();
    fs::write(&edited, "mine")?;
    let ended = site.agent().arg("--offline").arg("--exit-when-complete").run()?;
    ended.expect_status(exit::OK)?;
    ended.expect_event("edited_file_kept", &[&site.origin().files()[0].name])?;
    ensure!(fs::read(&edited)? == b"mine");
    run_until_complete(&site)?;
    site.verify_files()?;
    let aside =
        names(&site)?.into_iter().find(|(name, _)| name.contains(".edited-")).context("no renamed file")?;
    ensure!(fs::read(site.model_dir().join(aside.0))? == b"mine");
    Ok(())
}

#[test]
fn files_of_a_replaced_model_are_removed() -> anyhow::Result<()> {
    let site = node_with_loaded_model()?;
    let (server, old) = (site.origin().server(), site.origin().files());
    let one = ModelFile::synthetic("model.safetensors", 2 * SHARD);
    for file in old {
        server.delete(&file.key());
    }
    server.put(&one.key(), Object::synthetic(5, one.size));
    server.set_rate(4_000_000);
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let visible: Vec<_> = names(&site)?.into_iter().map(|(name, _)| name).collect();
    ensure!(visible == [one.name.clone()], "{visible:?}");
    server.set_rate(0);
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    let hidden = fs::read_dir(site.model_dir().join(".ossc/incoming"))?.count();
    ensure!(hidden == 0, "{hidden} files of the old version are left, although the new one is complete");
    Ok(())
}

#[test]
fn a_directory_that_another_tool_filled_is_taken_over() -> anyhow::Result<()> {
    let site = node_with_loaded_model()?;
    // The same files as after `ossutil cp`.
    let filled = site.scratch_dir().join("filled");
    run(Command::new("cp").arg("-r").args([site.model_dir(), filled.clone()]))?;
    fs::remove_dir_all(filled.join(".ossc"))?;
    let start = || site.agent().env("MODEL_DIR", &filled).arg("--exit-when-complete");
    site.origin().server().log().clear();
    for _ in 0..2 {
        start().run()?.expect_status(exit::OK)?;
    }
    expect_no_fetch(&site)?;
    ensure!(site.origin().request_count(Operation::Head) == 3, "each checksum is requested once");
    // Files with other bytes are all named in the first error, and kept.
    fs::remove_dir_all(filled.join(".ossc"))?;
    let files = site.origin().files();
    for file in &files[..2] {
        fs::remove_file(filled.join(&file.name))?;
        fs::write(filled.join(&file.name), "mine")?;
    }
    let ended = start().run()?;
    ended.expect_status(exit::LOCAL)?;
    ensure!(files[..2].iter().all(|file| ended.log_text().contains(&file.name)), "{}", ended.log_text());
    ensure!(fs::read(filled.join(&files[0].name))? == b"mine");
    Ok(())
}

#[test]
fn the_time_of_a_file_is_that_of_its_object_while_it_is_filled() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(1, 32 * MIB))?;
    let stall = Fault::Stall { after: None, time: None };
    let held = site.origin().server().faults().add(Rule::new(stall).operation(Operation::Get).skip(2));
    let agent = site.agent().option("--threads", "1").option("--connections", "1").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let target = &site.targets()[0];
    let modified = || -> anyhow::Result<SystemTime> { Ok(fs::metadata(target.path())?.modified()?) };
    // Returns after the agent has written the first bytes. The server holds the others.
    File::open(target.path())?.read_exact_at(&mut [0], 0)?;
    ensure!(held.wait_held(1, TIMEOUT), "no reply was held");
    let loading = modified()?;
    held.release();
    agent.wait_for(ALL_COMPLETE)?;
    let complete = modified()?;
    ensure!(loading == complete, "{loading:?} during the load, {complete:?} afterwards");
    agent.terminate()?.expect_status(exit::OK)
}

#[test]
fn flipped_bytes_with_another_time_are_set_aside_and_loaded_again() -> anyhow::Result<()> {
    let site = node_with_loaded_model()?;
    File::options().write(true).open(site.targets()[2].path())?.write_all_at(b"x", SHARD - 1)?;
    site.origin().server().log().clear();
    run_until_complete(&site)?;
    site.verify_files()?;
    let fetched: u64 = site.origin().bytes_sent();
    ensure!(fetched < 2 * SHARD, "{fetched} bytes were fetched for one file of {SHARD}");
    Ok(())
}

/// Walks through the model directory as another user. Returns the first program that fails, with its errors.
fn walk_as_other_user(site: &TestNode) -> anyhow::Result<Option<String>> {
    let copies = Scratch::directory()?;
    let passable = fs::Permissions::from_mode(0o777);
    for directory in [site.disk().path().parent().context("a parent")?, copies.path()] {
        fs::set_permissions(directory, passable.clone())?;
    }
    for program in ["find .", "tar -cf /dev/null .", "cp -r . "] {
        let mut walk = Command::new("setpriv");
        walk.args(["--reuid=65534", "--regid=65534", "--clear-groups"]).args(program.split_whitespace());
        if program.starts_with("cp") {
            walk.arg(copies.path());
        }
        let output = walk.current_dir(site.model_dir()).output()?;
        if !output.status.success() {
            return Ok(Some(format!("{program}: {}", String::from_utf8_lossy(&output.stderr))));
        }
    }
    Ok(None)
}

#[test]
fn other_users_walk_through_a_complete_model_only_slow() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(3, SHARD))?;
    let stall = Fault::Stall { after: None, time: None };
    let held = site.origin().server().faults().add(Rule::new(stall).operation(Operation::Get).skip(1));
    let agent = site.agent().spawn()?;
    ensure!(held.wait_held(1, TIMEOUT), "no reply was held");
    agent.interrupt()?.expect_status(exit::OK)?;
    held.remove();
    let refused = walk_as_other_user(&site)?.unwrap_or_default();
    ensure!(refused.contains(".ossc"), "another user reaches hidden files: {refused}");
    let agent = site.agent().spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let walk = || match walk_as_other_user(&site)? {
        None => Ok(()),
        Some(error) => bail!("{error}"),
    };
    eventually(walk)?;
    agent.terminate()?.expect_status(exit::OK)?;
    walk()?;
    // Earlier versions left the directory closed.
    fs::set_permissions(site.model_dir().join(".ossc"), fs::Permissions::from_mode(0o700))?;
    run_until_complete(&site)?;
    walk()
}

/// A killed ossfs leaves such a mount behind.
#[test]
fn disconnected_fuse_mount_is_reported() -> anyhow::Result<()> {
    unshare_mount_namespace()?;
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(1, SHARD))?;
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_raw_fd());
    let (kind, flags) = (Some("fuse.ossfs"), MsFlags::empty());
    mount(Some("ossfs"), &site.model_dir(), kind, flags, Some(options.as_str()))?;
    drop(device);
    let start = || site.agent().arg("--exit-when-complete").run();
    let ended = start()?;
    ended.expect_status(exit::LOCAL)?;
    ensure!(ended.log_text().contains("unmount it: umount -l"), "{}", ended.log_text());
    run(Command::new("umount").arg("-l").arg(site.model_dir()))?;
    start()?.expect_status(exit::OK)?;
    site.verify_files()
}
