//! Tests how an agent reports the kernel lock, and that loads work without it.
//!
//! The folder `kernel` checks what the lock does.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, FILES_VISIBLE, exit};
use e2e::doctor::DoctorReport;
use e2e::events::named;
use e2e::eventually::eventually;
use e2e::origin::shards;
use e2e::scratch::{FileSystem, run};
use e2e::status_client::{http_address, metrics, run_subcommand, status};
use e2e::test_node::TestNode;
use oss_server::{Config, Fault, Operation, Rule};

use crate::MIB;

/// Events of an agent that has a lock, and of one that has none.
const ATTACHED: &str = "kernel_lock_attached";
const MISSING: &str = "kernel_lock_missing";
/// Where the locks are, if the kernel supports them.
const LOCKS: &str = "/sys/fs/bpf";
/// End of the error of a kernel that forbids all programs of a lock. A program that the verifier rejects, or that does not
/// answer, is a fault of the agent.
const LOCKDOWN: &str = "(kernel_lockdown(7))";

#[test]
fn agent_has_a_lock_unless_the_kernel_refuses_all_such_programs_slow() -> anyhow::Result<()> {
    let missing = load_with("bpf")?;
    let is_refusal = |error: &String| error.ends_with(LOCKDOWN);
    ensure!(missing.as_ref().is_none_or(is_refusal), "the kernel is not why there is no lock: {missing:?}");
    Ok(())
}

#[test]
fn agent_loads_without_a_bpf_file_system_and_says_how_to_mount_one_slow() -> anyhow::Result<()> {
    let missing = load_with("tmpfs")?;
    ensure!(
        missing.as_ref().is_some_and(|error| error.contains("mount -t bpf bpf /sys/fs/bpf")),
        "{missing:?}"
    );
    Ok(())
}

/// Loads a model with a new file system of this type at [`LOCKS`], and returns why the agent has no lock. One log line, the
/// status, the metrics, the doctor and that file system agree, and nothing is left there after the load.
fn load_with(file_system: &str) -> anyhow::Result<Option<String>> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, MIB))?;
    // In the mount namespace of this test.
    run(Command::new("mount").args(["-t", file_system, file_system, LOCKS]))?;
    let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get).key("*.bin");
    let stall = site.origin().server().faults().add(stall);
    let agent = site.agent().arg("--http=127.0.0.1:0").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let log = agent.log().snapshot();
    let has_lock = named(&log, ATTACHED).count() == 1;
    let missing: Vec<_> = named(&log, MISSING).map(|event| event.str_field("error")).collect();
    ensure!(missing.len() == usize::from(!has_lock), "not one line about the lock: {missing:?}");
    ensure!(locks_of(&site.model_dir())? == usize::from(has_lock), "{LOCKS} and the log differ");

    let port = http_address(&agent)?;
    let lock = status(port)?["kernel_lock"].clone();
    ensure!(lock["attached"] == has_lock && lock["error"].as_str() == missing.first().copied(), "{lock}");
    ensure!(
        metrics(port)?["ossc_kernel_lock_missing"] == f64::from(u8::from(!has_lock)),
        "the metric differs"
    );
    let text = run_subcommand(&site.model_dir(), &["status"])?;
    let text = String::from_utf8(text.stdout)?;
    ensure!(text.contains("no kernel lock") != has_lock, "{text}");
    let report = DoctorReport::run(&site, &[])?;
    ensure!(report.check("kernel lock")?["verdict"] == if has_lock { "ok" } else { "warn" }, "{report:?}");

    stall.remove();
    agent.wait_for(ALL_COMPLETE)?;
    eventually(|| {
        ensure!(status(port)?["kernel_lock"].is_null(), "a complete model needs no lock");
        Ok(())
    })?;
    ensure!(locks_of(&site.model_dir())? == 0, "a lock is left after the load");
    site.verify_files()?;
    agent.terminate()?.expect_status(exit::OK)?;
    Ok(missing.first().map(|error| (*error).to_owned()))
}

/// Number of locks of a model directory.
fn locks_of(model_dir: &Path) -> anyhow::Result<usize> {
    let about = nix::sys::stat::stat(model_dir).context("examine the model directory")?;
    let prefix = format!("ossc-{:x}-{:x}-", about.st_dev, about.st_ino);
    let entries = std::fs::read_dir(LOCKS)?;
    Ok(entries.flatten().filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix)).count())
}
