//! Tests `ossc-agent doctor` with and without lockdown, and a load under lockdown.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, FILES_VISIBLE, TIMEOUT, exit};
use e2e::doctor::{self, DoctorReport};
use e2e::origin::shards;
use e2e::reader::Outcome;
use e2e::scratch::{FileSystem, run};
use e2e::test_node::TestNode;
use oss_server::Config;

use super::features::Kernel;
use crate::reader_command;

/// Size of the only file.
const SHARD: u64 = 4 << 20;
const LOCKDOWN: &str = "/sys/kernel/security/lockdown";
/// Lockdown mode in which nothing may read kernel memory, not even eBPF programs.
const CONFIDENTIALITY: &str = "confidentiality";

#[test]
fn the_doctor_detects_each_problem_and_no_other_slow() -> anyhow::Result<()> {
    let undetected = doctor::undetected_problems();
    ensure!(undetected.is_empty(), "the doctor does not detect: {}", undetected.join("; "));
    expect_report(&site()?, "ok")
}

#[test]
fn the_json_of_the_doctor_names_each_probe_that_lacks_btf_or_tracefs() -> anyhow::Result<()> {
    const PROBE: &str = "syscalls:sys_exit_openat";

    // Without BTF no probe is tried, so tracefs comes first.
    let features =
        [("tracefs", &["/sys/kernel/tracing", "/sys/kernel/debug"][..]), ("BTF", &["/sys/kernel/btf"])];
    for (feature, folders) in features {
        let site = site()?;
        // Only the processes of this test see these mounts.
        for folder in folders.iter().filter(|folder| Path::new(folder).is_dir()) {
            run(Command::new("mount").args(["-t", "tmpfs", "none", folder]))?;
        }

        let report = DoctorReport::run(&site, &[])?;
        for name in [feature, PROBE] {
            let check = report.check(name)?;
            ensure!(check["verdict"] == "warn", "{check}");
        }

        let text = String::from_utf8(doctor::command(&site, &["--measure=0"])?.output()?.stdout)?;
        ensure!(text.contains(feature) && !text.contains(PROBE), "{text}");
    }
    Ok(())
}

#[test]
#[ignore = "needs a kernel that accepts the lock"]
fn the_doctor_finds_the_lock_that_an_agent_gets() -> anyhow::Result<()> {
    let report = DoctorReport::run(&site()?, &[])?;
    let check = report.check("kernel lock")?;
    ensure!(check["verdict"] == "ok", "{check}");
    Ok(())
}

#[test]
#[ignore = "lockdown lasts until the next reboot (kernel_lockdown(7))"]
fn a_load_works_under_lockdown() -> anyhow::Result<()> {
    ensure!(
        std::env::var_os("OSSC_TEST_LOCKDOWN").is_some(),
        "this must be the last test of an emulated machine"
    );
    std::fs::write(LOCKDOWN, CONFIDENTIALITY).with_context(|| format!("write to {LOCKDOWN}"))?;
    let site = site()?;
    expect_report(&site, "warn")?;
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let outcome = reader_command("pread", &site.scratch_dir()).ops(1).run(&site.targets(), TIMEOUT)?;
    ensure!(outcome == Outcome::Correct, "a reader under lockdown: {outcome:?}");
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    site.verify_files()
}

fn site() -> anyhow::Result<TestNode> {
    TestNode::new(FileSystem::Ext4, Config::default(), shards(1, SHARD))
}

/// Expects no failure, the gate of this kernel, and this verdict on lockdown and eBPF.
fn expect_report(site: &TestNode, verdict: &str) -> anyhow::Result<()> {
    let report = DoctorReport::run(site, &[])?;
    let failed: Vec<_> = report.checks()?.iter().filter(|check| check["verdict"] == "fail").collect();
    ensure!(failed.is_empty(), "{failed:?}");
    let (gate, expected) = (report.check("gate")?, Kernel::running()?.gate(FileSystem::Ext4));
    ensure!(gate["seen"].as_str().is_some_and(|seen| seen.starts_with(expected)), "not {expected}: {gate}");
    for name in ["lockdown", "eBPF"] {
        let check = report.check(name)?;
        ensure!(check["verdict"] == verdict, "not {verdict}: {check}");
    }
    Ok(())
}
