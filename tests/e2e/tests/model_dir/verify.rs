//! Tests of `ossc-agent verify`. The command reports which files are complete, incomplete or wrong, with and without a
//! running agent.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::{Command, Output};

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Build, FILES_VISIBLE, TIMEOUT, exit};
use e2e::origin::{PREFIX, shards};
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::{Config, Fault, Object, Operation, Rule};
use serde_json::Value;

use crate::MIB;
use crate::recovery::keeper::wait_keeper_exit;

const SHARD: u64 = 24 * MIB + 99;
/// Rate limit of the server in bytes per second, so that a load can be checked while it runs.
const RATE: u64 = 10_000_000;
/// Exit statuses of `verify`.
pub(crate) const DIFFERENT: i32 = 7;
pub(crate) const INCOMPLETE: i32 = 8;

pub(crate) fn verify(site: &TestNode, arguments: &[&str]) -> anyhow::Result<Output> {
    let mut command = Command::new(Build::UnderTest.binary()?);
    command.env_clear().envs(site.origin().environment()).env("MODEL_DIR", site.model_dir());
    command.arg("verify").args(arguments).output().context("run ossc-agent verify")
}

/// Checks the exit status with JSON output, as a table and with `--deep`. Returns the table of `--deep`.
fn expect(site: &TestNode, status: i32, deep_status: i32) -> anyhow::Result<String> {
    expect_with(site, &[], status, deep_status)
}

/// The same with further options.
fn expect_with(site: &TestNode, options: &[&str], status: i32, deep_status: i32) -> anyhow::Result<String> {
    let mut text = String::new();
    for (arguments, status) in [(&["--json"] as &[_], status), (&[], status), (&["--deep"], deep_status)] {
        let output = verify(site, &[options, arguments].concat())?;
        text = String::from_utf8_lossy_owned(output.stdout);
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.code() == Some(status), "{arguments:?}: {}\n{text}{errors}", output.status);
    }
    Ok(text)
}

fn expect_output(text: &str, parts: &[&str]) -> anyhow::Result<()> {
    let missing: Vec<_> = parts.iter().filter(|part| !text.contains(**part)).collect();
    ensure!(missing.is_empty(), "no {missing:?} in\n{text}");
    Ok(())
}

/// A node whose model was loaded completely by an earlier agent.
fn node_with_loaded_model() -> anyhow::Result<TestNode> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(3, SHARD))?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    wait_keeper_exit(&site)?;
    expect(&site, 0, 0)?;
    Ok(site)
}

#[test]
pub(crate) fn verify_reports_the_progress_of_a_load_slow() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config { rate: RATE, ..Config::default() }, shards(3, SHARD))?;
    let output = verify(&site, &["--json"])?;
    ensure!(output.status.code() == Some(INCOMPLETE), "{output:?}");
    expect_output(&String::from_utf8_lossy(&output.stdout), &["never loaded"])?;

    let agent = site.agent().few_connections().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    site.wait_sent_percent(40, TIMEOUT)?;
    let output = verify(&site, &["--json", "--deep"])?;
    let report: Value = serde_json::from_slice(&output.stdout)?;
    ensure!(output.status.code() == Some(INCOMPLETE), "{report:#}");
    let files = report["files"].as_array().context("files")?;
    let ready: u64 = files.iter().filter_map(|file| file["ready"].as_u64()).sum();
    ensure!(files.len() == 3 && ready > 0 && report["status"] == "incomplete", "{report:#}");

    // After a stop, the incomplete files are hidden, and the loaded bytes are still correct.
    agent.interrupt()?.expect_status(exit::OK)?;
    wait_keeper_exit(&site)?;
    let text = expect(&site, INCOMPLETE, INCOMPLETE)?;
    expect_output(&text, &["bytes are loaded", "let ossc-agent finish the load"])?;

    site.origin().server().set_rate(0);
    let agent = site.agent().spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let text = expect(&site, 0, 0)?;
    expect_output(&text, &["3 of 3 files", "agrees", "every byte was read again"])?;
    agent.terminate()?.expect_status(exit::OK)?;
    expect(&site, 0, 0)?;
    site.verify_files()
}

#[test]
fn verify_detects_a_flipped_byte() -> anyhow::Result<()> {
    let site = node_with_loaded_model()?;
    let target = site.targets().swap_remove(1);
    let file = File::options().read(true).write(true).open(target.path())?;
    let modified = file.metadata()?.modified()?;
    let (place, mut byte) = (5 * MIB, [0]);
    file.read_exact_at(&mut byte, place)?;
    file.write_all_at(&[!byte[0]], place)?;
    // A disk error does not change the modification time either.
    file.set_modified(modified)?;
    file.sync_all()?;
    let text = expect(&site, 0, DIFFERENT)?;
    expect_output(
        &text,
        &[
            "00002",
            "bytes 4194304..6291456 changed since they were loaded",
            "fetches the file again",
            "2 of 3",
        ],
    )?;

    // Following the advice repairs the file.
    expect_output(&expect(&site, DIFFERENT, DIFFERENT)?, &["found wrong bytes"])?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    expect(&site, 0, 0)?;
    site.verify_files()?;

    fs::remove_file(target.path())?;
    expect_output(&expect(&site, INCOMPLETE, INCOMPLETE)?, &["its file is gone"])
}

#[test]
fn verify_detects_modified_files() -> anyhow::Result<()> {
    let site = node_with_loaded_model()?;
    let paths: Vec<_> = site.targets().iter().map(|target| target.path().to_owned()).collect();
    let [written, cut, copied] = &paths[..] else { anyhow::bail!("three files") };
    File::options().write(true).open(written)?.write_all_at(b"x", 0)?;
    File::options().write(true).open(cut)?.set_len(SHARD - 1)?;
    let copy = copied.with_extension("copy");
    fs::copy(copied, &copy)?;
    fs::rename(copy, copied)?;
    fs::write(site.model_dir().join("notes"), "mine")?;
    let text = expect(&site, DIFFERENT, DIFFERENT)?;
    expect_output(
        &text,
        &[
            "was written to",
            "bytes, not 25165923",
            "did not create",
            "0 of 3",
            "\"notes\" is not part of the model",
        ],
    )?;

    // The next load repairs the files.
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    expect_output(&expect(&site, 0, 0)?, &["\"notes\" is not part of the model", "3 of 3"])?;
    ensure!(fs::read(site.model_dir().join("notes"))? == b"mine");
    site.verify_files()
}

#[test]
pub(crate) fn verify_detects_changed_objects() -> anyhow::Result<()> {
    let site = node_with_loaded_model()?;
    let server = site.origin().server();
    let keys: Vec<_> = site.origin().files().iter().map(e2e::origin::ModelFile::key).collect();
    server.put(&keys[0], Object::synthetic(77, SHARD));
    server.delete(&keys[1]);
    server.put(&format!("{PREFIX}new.bin"), Object::synthetic(78, MIB));
    // Without that option, the missing shard would end the comparison.
    let text = expect_with(&site, &["--force-update"], DIFFERENT, DIFFERENT)?;
    ensure!(!text.lines().any(|row| row.contains("different") && row.ends_with("agrees")), "{text}");
    expect_output(&text, &["the source has version", "no longer in the source", "never loaded", "1 of 4"])
}

#[test]
fn verify_detects_corrupt_ready_files() -> anyhow::Result<()> {
    let site = node_with_loaded_model()?;
    for entry in fs::read_dir(site.model_dir().join(".ossc/ready"))? {
        let path = entry?.path();
        let mut bytes = fs::read(&path)?;
        bytes[10] ^= 1;
        fs::write(&path, bytes)?;
    }
    let text = expect(&site, INCOMPLETE, INCOMPLETE)?;
    expect_output(&text, &["cannot be used: its checksum is wrong", "0 of 3"])
}

#[test]
fn verify_uses_the_source_and_proxy_settings_slow() -> anyhow::Result<()> {
    let site = node_with_loaded_model()?;
    site.origin().server().log().clear();
    let output = verify(&site, &["--nic", "127.0.0.9"])?;
    ensure!(output.status.code() == Some(0), "{output:?}");
    let requests = site.origin().server().log().select(|_| true);
    ensure!(!requests.is_empty(), "there were no requests");
    for request in requests {
        ensure!(request.peer.ip().to_string() == "127.0.0.9", "from another address: {request:#?}");
    }
    // Nothing listens on this port.
    let output = verify(&site, &["--origin-proxy", "http://127.0.0.9:9"])?;
    expect_output(&String::from_utf8_lossy(&output.stderr), &["proxy 127.0.0.9:9"])?;
    ensure!(output.status.code() == Some(exit::NETWORK), "{output:?}");
    Ok(())
}

#[test]
fn a_deep_comparison_asks_for_several_checksums_at_once() -> anyhow::Result<()> {
    const OBJECTS: usize = 8;
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(OBJECTS, 1000))?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Head);
    let held = site.origin().server().faults().add(stall);
    let mut command = Command::new(Build::UnderTest.binary()?);
    command.env_clear().envs(site.origin().environment()).env("MODEL_DIR", site.model_dir());
    command.args(["verify", "--deep", "--request-timeout", &TIMEOUT.as_secs().to_string()]);
    let output = std::thread::spawn(move || command.output());
    let are_concurrent = held.wait_held(OBJECTS as u64, TIMEOUT);
    held.release();
    let output = output.join().ok().context("the wait for verify panicked")??;
    ensure!(are_concurrent && output.status.success(), "{output:?}");
    Ok(())
}
