//! Runs `ossc-agent doctor` on a test node, and on problems that it must detect.
//!
//! The tests of the doctor use it, also on other kernels.

use std::process::{Command, ExitStatus};

use anyhow::{Context, ensure};
use oss_server::{ACCESS_KEY_ID, ACCESS_KEY_SECRET, Config, Fault, Object, Operation, Rule};
use serde_json::Value;
use test_network::SERVER;
use test_network::links::{Links, address, nic};

use crate::agent::{Build, exit};
use crate::origin::{PREFIX, shards};
use crate::scratch::{FileSystem, Scratch};
use crate::test_node::TestNode;

/// Size of each file of the test nodes.
const SHARD: u64 = 4 << 20;

/// Report and exit status of the doctor.
#[derive(Debug)]
pub struct DoctorReport {
    /// The whole report.
    pub json: Value,
    /// 0 unless a check failed.
    pub status: ExitStatus,
}

/// The command that checks the model of this node, with these arguments after `doctor`.
pub fn command(node: &TestNode, arguments: &[&str]) -> anyhow::Result<Command> {
    let mut command = Command::new(Build::UnderTest.binary()?);
    command.arg("doctor").args(arguments).env_clear();
    command.envs(node.origin().environment()).env("MODEL_DIR", node.model_dir());
    Ok(command)
}

impl DoctorReport {
    /// Checks the model of this node, without measuring throughput.
    pub fn run(node: &TestNode, arguments: &[&str]) -> anyhow::Result<Self> {
        Self::from_command(command(node, &["--json", "--measure=0"])?.args(arguments))
    }

    /// Runs this command, which must print JSON.
    pub fn from_command(command: &mut Command) -> anyhow::Result<Self> {
        let output = command.output().context("run the doctor")?;
        let json = serde_json::from_slice(&output.stdout).with_context(|| format!("no JSON: {output:?}"))?;
        Ok(Self { json, status: output.status })
    }

    /// All checks of the report.
    pub fn checks(&self) -> anyhow::Result<&[Value]> {
        Ok(self.json["checks"].as_array().context("no list of checks")?)
    }

    /// The check with this name.
    pub fn check(&self, name: &str) -> anyhow::Result<&Value> {
        let mut checks = self.checks()?.iter();
        checks.find(|check| check["name"] == name).with_context(|| format!("no {name} in {:#}", self.json))
    }

    /// Returns an error unless the report has this finding and the exit status fits. A finding is the name of a check,
    /// its verdict, and a part of the text `seen`.
    pub fn expect_finding(&self, (name, verdict, words): (&str, &str, &str)) -> anyhow::Result<()> {
        let check = self.check(name)?;
        ensure!(check["verdict"] == verdict, "{check}");
        ensure!(check["seen"].as_str().is_some_and(|seen| seen.contains(words)), "{check}");
        ensure!(check["advice"].is_string() == (verdict != "ok"), "{check}");

        let status = if verdict == "fail" { exit::INTERNAL } else { exit::OK };
        ensure!(self.status.code() == Some(status), "{self:#?}");
        ensure!(!self.json.to_string().contains(ACCESS_KEY_SECRET), "a secret is in the report: {self:#?}");
        Ok(())
    }
}

/// A problem that prevents a load or slows it down.
struct Problem {
    name: &'static str,
    file_system: FileSystem,
    set_up: fn(&TestNode),
    /// Arguments after `doctor`.
    arguments: &'static [&'static str],
    /// The check that detects it, its verdict, and a part of the text `seen`.
    finding: (&'static str, &'static str, &'static str),
}

const PROBLEMS: &[Problem] = &[
    Problem {
        name: "no space",
        file_system: FileSystem::Ext4,
        set_up: |node| {
            node.origin().server().put(&format!("{PREFIX}huge.bin"), Object::tiled(1, 64 << 30));
        },
        arguments: &[],
        finding: ("free space", "fail", "GiB to be loaded"),
    },
    Problem {
        name: "a source that no NIC has",
        file_system: FileSystem::Ext4,
        set_up: |_| {},
        arguments: &["--nic", "192.0.2.77"],
        finding: ("source 192.0.2.77", "fail", "no NIC"),
    },
    Problem {
        name: "a clock an hour off",
        file_system: FileSystem::Ext4,
        set_up: |node| node.origin().server().set_clock_offset(3600),
        arguments: &[],
        finding: ("clock", "fail", "behind OSS"),
    },
    Problem {
        name: "an unknown key",
        file_system: FileSystem::Ext4,
        set_up: |node| node.origin().server().keys().remove(ACCESS_KEY_ID),
        arguments: &[],
        finding: ("list", "fail", "InvalidAccessKeyId"),
    },
    Problem {
        name: "a wrong secret",
        file_system: FileSystem::Ext4,
        set_up: |node| node.origin().server().keys().add(ACCESS_KEY_ID, "another secret"),
        arguments: &[],
        finding: ("list", "fail", "SignatureDoesNotMatch"),
    },
    Problem {
        name: "no permission to list",
        file_system: FileSystem::Ext4,
        set_up: |node| {
            let fault = Fault::Error { status: 403, code: "AccessDenied".to_owned() };
            node.origin().server().faults().add(Rule::new(fault).operation(Operation::List));
        },
        arguments: &[],
        finding: ("list", "fail", "AccessDenied"),
    },
    Problem {
        name: "no permission to read",
        file_system: FileSystem::Ext4,
        set_up: |node| {
            let fault = Fault::Error { status: 403, code: "AccessDenied".to_owned() };
            node.origin().server().faults().add(Rule::new(fault).operation(Operation::Get));
        },
        arguments: &[],
        finding: ("read", "fail", "AccessDenied"),
    },
    Problem {
        name: "memory for a disk",
        file_system: FileSystem::Tmpfs,
        set_up: |_| {},
        arguments: &[],
        finding: ("file system", "ok", "tmpfs"),
    },
    Problem {
        name: "a file system that cannot hold readers",
        file_system: FileSystem::Ramfs,
        set_up: |_| {},
        arguments: &[],
        finding: ("file system", "fail", "ramfs"),
    },
];

/// Sets up each problem once. Returns those that the doctor did not detect, with its report.
#[must_use]
pub fn undetected_problems() -> Vec<String> {
    let of_node = PROBLEMS.iter().map(|problem| (problem.name, check_problem(problem)));
    let of_machine = [("a missing capability", missing_capability()), ("a wrong route", wrong_route())];
    let outcomes = of_node.chain(of_machine);
    outcomes.filter_map(|(name, outcome)| Some(format!("{name}: {:#}", outcome.err()?))).collect()
}

fn missing_capability() -> anyhow::Result<()> {
    let node = TestNode::new(FileSystem::Ext4, Config::default(), shards(1, SHARD))?;
    let doctor = command(&node, &["--json", "--measure=0"])?;

    let mut restricted = Command::new("setpriv");
    restricted
        .arg("--bounding-set=-sys_ptrace")
        .arg(doctor.get_program())
        .args(doctor.get_args())
        .env_clear();
    restricted.envs(doctor.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let report = DoctorReport::from_command(&mut restricted)?;
    report.expect_finding(("privileges", "warn", "CAP_SYS_PTRACE (single reads that wait)"))?;

    let unrestricted = DoctorReport::run(&node, &[])?;
    // Otherwise open(2) waits on this kernel anyway.
    if unrestricted.check("gate")?["seen"].as_str().is_some_and(|seen| seen.starts_with("pre-content")) {
        report.expect_finding(("gate", "warn", "the agent lacks CAP_SYS_PTRACE"))?;
    }
    Ok(())
}

/// Packets from the address of one NIC leave by another NIC.
fn wrong_route() -> anyhow::Result<()> {
    let check = || {
        let links = Links::new(&[100, 100])?;
        let node = links.on_server(|| {
            let listen = format!("{SERVER}:0").parse().context("the server's address")?;
            TestNode::on_disk(Scratch::directory()?, Config { listen, ..Config::default() }, shards(2, SHARD))
        })??;

        let both = links.addresses();
        let name = format!("source {}", address(1));
        DoctorReport::run(&node, &["--nic", &both])?.expect_finding((&name, "ok", &nic(1)))?;

        links.forget_rule(1)?;
        let words = format!("{} has this address, but packets from it leave by {}", nic(1), nic(0));
        DoctorReport::run(&node, &["--nic", &both])?.expect_finding((&name, "fail", &words))
    };

    // In a new thread, because it enters another network namespace.
    std::thread::scope(|scope| scope.spawn(check).join()).map_err(|_| anyhow::anyhow!("it panicked"))?
}

fn check_problem(problem: &Problem) -> anyhow::Result<()> {
    let node = TestNode::new(problem.file_system, Config::default(), shards(2, SHARD))?;
    (problem.set_up)(&node);
    DoctorReport::run(&node, problem.arguments)?.expect_finding(problem.finding)
}
