//! Tests of loads without a reader: exit statuses, patterns, and files that stay.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use e2e::agent::{Build, FILES_VISIBLE, TIMEOUT, exit};
use e2e::origin::{ModelFile, shards};
use e2e::process::Process;
use e2e::scratch::FileSystem;
use e2e::status_client::run_subcommand;
use e2e::test_node::TestNode;
use nix::sys::signal::Signal;
use oss_server::{Config, Fault, Operation, Rule};

use crate::MIB;
use crate::recovery::keeper::wait_keeper_exit;

const SHARD: u64 = 5 * MIB + 3;
/// What shells report for a program that SIGINT has ended.
const INTERRUPTED: i32 = 130;

/// Exit status if some files cannot be loaded.
const MISSING: i32 = 10;

/// A node whose model has weights, a configuration and a file that the agent leaves out by default.
fn site() -> anyhow::Result<TestNode> {
    let mut files = shards(2, SHARD);
    files.push(ModelFile::synthetic("config.json", 700));
    files.push(ModelFile::synthetic("tokenizer.json", 3 * MIB));
    files.push(ModelFile::synthetic(".gitattributes", 70));
    TestNode::new(FileSystem::Ext4, Config::default(), files)
}

/// Loads the files that these options choose.
fn download(site: &TestNode, options: &[&str]) -> anyhow::Result<()> {
    let command = options.iter().fold(site.agent().arg("--exit-when-complete"), |all, word| all.arg(word));
    command.run()?.expect_status(exit::OK)?;
    wait_keeper_exit(site)
}

#[test]
fn an_interrupted_download_is_no_success_slow() -> anyhow::Result<()> {
    let site = site()?;
    let stall = || Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
    for (signal, status) in [(Signal::SIGTERM, 143), (Signal::SIGINT, INTERRUPTED)] {
        let held = site.origin().server().faults().add(stall());
        let start = site.agent().arg("--exit-when-complete").option("--restart-deadline", "0");
        let mut agent = start.spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        agent.process().signal(signal)?;
        agent.wait()?.expect_status(status)?;
        held.remove();
    }
    let held = site.origin().server().faults().add(stall());
    let agent = site.agent().arg("--exit-when-complete").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    ensure!(run_subcommand(&site.model_dir(), &["cancel"])?.status.success());
    agent.wait()?.expect_status(INTERRUPTED)?;
    held.remove();
    // Without the flag, the agent is a service, and a stop is its normal end.
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    agent.interrupt()?.expect_status(exit::OK)
}

#[test]
fn files_that_patterns_leave_out_stay_as_they_are() -> anyhow::Result<()> {
    let site = site()?;
    download(&site, &["--include", "*.json", "--include", ".gitattributes"])?;
    // A download that is stopped, and of which the next one leaves out the weights.
    let stall = Fault::Stall { after: None, time: None };
    let held = site.origin().server().faults().add(Rule::new(stall).operation(Operation::Get).skip(1));
    let start =
        site.agent().option("--threads", "1").option("--connections", "1").option("--block-size", "2M");
    let agent = start.spawn()?;
    ensure!(held.wait_held(1, TIMEOUT), "no reply was held");
    agent.interrupt()?.expect_status(exit::OK)?;
    held.remove();
    wait_keeper_exit(&site)?;
    download(&site, &["--exclude", "*.bin"])?;
    download(&site, &["--include", "config.json"])?;
    site.origin().server().log().clear();
    download(&site, &["--include", "*.bin"])?;
    site.verify_files()?;
    let sent = site.origin().bytes_sent();
    ensure!(sent < 2 * SHARD, "{sent} bytes were sent, although some blocks of the weights were there");
    // `verify` with the same patterns does not take the other files for leftovers.
    let mut verify = Command::new(Build::UnderTest.binary()?);
    verify.env_clear().envs(site.origin().environment()).env("MODEL_DIR", site.model_dir());
    let output = verify.args(["verify", "--include", "config.json"]).output()?;
    ensure!(output.status.success(), "{output:?}");
    // A start without OSS serves all of them.
    download(&site, &["--offline"])?;

    // An object that is gone from the bucket loses its file, whatever the patterns are.
    let gone = &site.origin().files()[3];
    site.origin().server().delete(&gone.key());
    download(&site, &["--include", "*.bin"])?;
    ensure!(!site.model_dir().join(&gone.name).exists(), "{} is still there", gone.name);
    ensure!(fs::metadata(site.model_dir().join("config.json"))?.len() == 700);
    Ok(())
}

#[test]
fn waiting_for_a_load_ends_when_the_rest_cannot_be_loaded() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(3, MIB))?;
    let wait = || -> anyhow::Result<Process> {
        let mut command = Command::new(Build::UnderTest.binary()?);
        command.env_clear().env("MODEL_DIR", site.model_dir()).stdin(Stdio::null()).stderr(Stdio::piped());
        Process::spawn(command.args(["status", "--ready", "complete", "--wait"]))
    };
    let mut waiting = wait()?;
    let mut messages = BufReader::new(waiting.child().stderr.take().context("its errors")?);
    let mut first = String::new();
    messages.read_line(&mut first)?;
    ensure!(first.contains("waiting: no agent serves"), "{first}");
    let refused = &site.origin().files()[1];
    let fault = Fault::Error { status: 403, code: "AccessDenied".to_owned() };
    let rule = site.origin().server().faults().add(Rule::new(fault).key(&refused.key()).method("GET"));
    let agent = site.agent().spawn()?;
    ensure!(waiting.wait(TIMEOUT)?.code() == Some(MISSING));
    let mut rest = String::new();
    messages.read_to_string(&mut rest)?;
    ensure!(rest.contains(&format!("{} cannot be fetched: ", refused.name)), "{rest}");
    agent.interrupt()?.expect_status(exit::OK)?;
    rule.remove();
    // An agent that ends with the load is no reason to wait for ever.
    let held = site
        .origin()
        .server()
        .faults()
        .add(Rule::new(Fault::Stall { after: None, time: None }).method("GET").key(&refused.key()));
    let agent = site.agent().arg("--exit-when-complete").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let mut waiting = wait()?;
    let mut messages = BufReader::new(waiting.child().stderr.take().context("its errors")?);
    messages.read_line(&mut first)?;
    ensure!(first.contains("waiting: not complete"), "{first}");
    held.remove();
    agent.wait()?.expect_status(exit::OK)?;
    ensure!(waiting.wait(TIMEOUT)?.success());
    Ok(())
}
