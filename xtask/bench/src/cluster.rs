//! `cargo xtask cluster`: tests peer-to-peer loading on many nodes, emulated on one machine. All nodes load the same
//! model and share its blocks. Each node is a real agent in its own network namespace, behind a link of limited speed.
//! The test server also has its own namespace and link. A single node runs first in the same environment, and its time
//! is the reference for all other runs. The model is synthetic, so nothing is downloaded, and everything is removed at
//! the end.
//!
//! The links have a thousandth of the speed of links in a data centre, in the same proportions: nodes there have 100
//! Gbit/s and write 66 Gbit/s. The links must be the bottleneck, not the few processors that all nodes share here. So
//! the programs are optimised like the release build, but have the test switches that some scenarios need.

pub(crate) mod net;
mod node;
mod outcome;
mod reader;
mod report;
mod scenario;
mod scenario_run;
mod simulate;

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, unshare};
use xtask::{build, cmd};

use self::report::Report;
use self::scenario::Scenario;
use self::scenario_run::ScenarioRun;
use crate::bench_pages::Conditions;

const MIB: u64 = 1 << 20;
/// Cargo profile of the programs.
const PROFILE: &str = "cluster";

/// Arguments of the command.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    /// Number of nodes
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u8).range(2..=200))]
    nodes: u8,
    /// Size of the model in MiB [default: 100 blocks per node]
    #[arg(long)]
    model: Option<u64>,
    /// Block size in KiB
    #[arg(long, default_value_t = 128)]
    block: u64,
    /// Speed of the link of each node in Mbit/s
    #[arg(long, default_value_t = 100)]
    link: u32,
    /// Speed of the server's link in Mbit/s
    #[arg(long, default_value_t = 100)]
    origin: u32,
    /// Time before each response of the server in milliseconds, as of a distant store
    #[arg(long, default_value_t = 0, conflicts_with = "write")]
    latency: u32,
    /// Maximum speed of each connection to the server in Mbit/s; 0 = limited only by the links
    #[arg(long, default_value_t = 0, conflicts_with = "write")]
    origin_connection: u32,
    /// Maximum speed at which a node receives data in Mbit/s; 0 = limited only by its link
    #[arg(long, default_value_t = 66)]
    sink: u32,
    /// Maximum number of connections of each node; the default is that of a node with its own machine
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(2..=256))]
    connections: u32,
    /// Scenario to run (repeatable), or `all`
    #[arg(long, default_value = "warm")]
    scenario: Vec<Scenario>,
    /// Write the section of docs/bench/cluster.md for this number of nodes, and its plots
    #[arg(long)]
    write: bool,
    /// Instead, simulate clusters with the scheduling code of the agent, in simulated time
    #[arg(long)]
    simulate: bool,
    /// Write the agents' logs to this directory, at level debug
    #[arg(long, value_name = "DIR")]
    logs: Option<PathBuf>,
    /// Measure this build of the agent. A release build has no test switches, and runs only spread, cold, key and the late nodes
    #[arg(long, value_name = "PROGRAM")]
    agent: Option<PathBuf>,
}

impl Args {
    /// Command line that repeats this run, without the size of the model.
    fn command(&self) -> String {
        let Self { nodes, block, link, origin, sink, connections, .. } = self;
        format!(
            "cargo xtask cluster --nodes {nodes} --block {block} --link {link} --origin {origin} --sink {sink} \
             --connections {connections}"
        )
    }

    /// Mbit/s at which a single node loads.
    fn speed(&self) -> u32 {
        self.link.min(self.origin).min(if self.sink > 0 { self.sink } else { u32::MAX })
    }

    fn model_bytes(&self) -> u64 {
        self.model.map_or(u64::from(self.nodes) * 100 * self.block * 1024, |mib| mib * MIB)
    }
}

/// Builds the programs and runs the scenarios.
pub(crate) fn cluster(args: &Args) -> Result<()> {
    if args.simulate {
        return simulate::simulate(args.write);
    }
    cmd::require_root("cluster")?;
    let scenarios = Scenario::expand(&args.scenario);
    if args.agent.is_some() {
        ensure!(
            !scenarios.iter().any(|it| it.is_warm()),
            "--agent runs only spread, cold, key and the late nodes"
        );
        build::debug(&["oss-server"])?;
    } else {
        cmd::run(&mut cmd::cargo(&["build", "--profile", PROFILE, "-p", "ossc-agent", "-p", "oss-server"]))?;
    }
    let target = cmd::root().join("target");
    let conditions = Conditions::observe(&target, args.write)?;
    mount_bpf_file_system()?;
    let mut report = Report::new(args);
    let single = run_scenario(args, Scenario::Single, None, &target)?;
    let alone = single.seconds().first().copied().context("the single node did not complete")?;
    report.add(single);
    // A scenario that breaks off must not cost the results of the others, which take minutes each.
    let mut broken = Vec::new();
    for scenario in scenarios {
        match run_scenario(args, scenario, Some(alone), &target) {
            Ok(outcome) => report.add(outcome),
            Err(error) => {
                eprintln!("{error:#}");
                broken.push(scenario.to_string());
            }
        }
    }
    println!("\n{}\n{}", report.table(), report.counts());
    let failed = report.failed();
    if conditions.is_published() {
        report.write(&conditions)?;
    }
    ensure!(broken.is_empty(), "not completed: {}", broken.join(", "));
    ensure!(failed.is_empty(), "limits exceeded: {}", failed.join(", "));
    Ok(())
}

/// Mounts a bpf file system that ends with this process, so that all agents share one kernel lock.
///
/// Without one, each agent attaches its own eBPF programs, and the kernel runs all of them for each system call.
fn mount_bpf_file_system() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNS).context("cannot create a mount namespace")?;
    cmd::run_quietly(Command::new("mount").args(["--make-rprivate", "/"]))?;
    cmd::run_quietly(Command::new("mount").args(["-t", "bpf", "bpf", "/sys/fs/bpf"]))
}

/// Runs a scenario in a new directory.
fn run_scenario(
    args: &Args,
    scenario: Scenario,
    alone: Option<f64>,
    target: &std::path::Path,
) -> Result<outcome::Outcome> {
    let scratch = tempfile::Builder::new().prefix("cluster-").tempdir_in(target);
    let scratch = scratch.with_context(|| format!("cannot create a directory in {}", target.display()))?;
    let outcome = ScenarioRun { args, scenario, alone, scratch: scratch.path() }.run();
    scratch.close().context("cannot remove the files of the nodes")?;
    let outcome = outcome.with_context(|| format!("scenario {scenario}"))?;
    println!("{}", outcome.line());
    Ok(outcome)
}
