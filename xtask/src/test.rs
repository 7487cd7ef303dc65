//! `cargo xtask test`: sets up, lints, builds and tests. It stops at the first step that fails, except that the
//! end-to-end tests also run after failed unit tests, so that one run shows all failures.
//!
//! cargo-nextest runs each test in a process of its own. Its profiles in `.config/nextest.toml` select the tests, and
//! limit their time and how many run at once.
//!
//! The end-to-end tests run the release agent, as users do, except with `--quick` or names. Some tests need a switch
//! that release builds do not have, for example one that turns the gate off to prove that a test can fail. These tests
//! run a debug agent. The paths of both agents, and of the Python with the official SDKs, are in `OSSC_*` variables.

mod changed;
mod open_path;
mod slowest;

use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};

use crate::steps::Steps;
use crate::vm::KernelChoice;
use crate::{build, cmd, ebpf, lint, setup, stores, sudo, toolchain, vm};

/// Arguments of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run all tests that are not marked as slow, with a debug agent
    #[arg(long, group = "scope")]
    quick: bool,
    /// Also run the tests that are marked as long, other S3 servers as `stores` does, and other kernels as `vm` does
    #[arg(long, group = "scope")]
    all: bool,
    /// Also run the longer checks that the changes since this commit need [default: HEAD]
    #[arg(long, group = "scope", value_name = "COMMIT", num_args = 0..=1, default_missing_value = "HEAD")]
    changed: Option<String>,
    /// Only print these checks
    #[arg(long, requires = "changed")]
    list: bool,
    /// Run only the end-to-end tests whose names contain one of these, with a debug agent
    #[arg(group = "scope")]
    names: Vec<String>,
    /// Run the named tests with the release agent
    #[arg(long, requires = "names")]
    release: bool,
    /// Run the named tests this many times, to find a race
    #[arg(long, value_name = "TIMES", requires = "names")]
    repeat: Option<NonZero<u32>>,
}

/// Parallel end-to-end tests per processor. Most of the time they wait for limited links, or for timeouts of the agent.
const THREADS: usize = 3;

pub(crate) fn test(args: &Args) -> Result<()> {
    if let Some(commit) = &args.changed {
        return changed::test(commit, args.list);
    }
    if args.all {
        cmd::require_root("test --all")?;
    }
    let is_named = !args.names.is_empty();
    setup::ubuntu::check()?;
    sudo::authorize(
        "for missing packages and for the tests, which mount file systems and load eBPF programs",
    )?;
    let (count, profile, agent) = match args {
        _ if is_named && args.release => (3, "all", "release"),
        _ if is_named => (3, "all", "debug"),
        Args { quick: true, .. } => (4, "quick", "debug"),
        Args { all: true, .. } => (6, "all", "release"),
        Args { .. } => (4, "default", "release"),
    };
    let (mut steps, mut runner) = (Steps::new(count), Runner { profile, agent, reports: String::new() });
    let outcome = match args {
        _ if is_named => named(&mut steps, &mut runner, args),
        Args { quick: true, .. } => quick(&mut steps, &mut runner),
        Args { .. } => full(&mut steps, &mut runner, args),
    };
    eprint!("{}", slowest::table(&runner.reports));
    steps.print();
    outcome
}

fn full(steps: &mut Steps, runner: &mut Runner, args: &Args) -> Result<()> {
    let prepare = || {
        setup::setup()?;
        if args.all {
            setup::machines()?;
        }
        ebpf::check().and_then(|()| build::tests())
    };
    // Neither downloads nor the last crates of a build use all processors. The second build has something to do only if this
    // machine's compiler gives other eBPF programs.
    steps
        .run("set-up and builds", || setup::alongside(prepare, build::build).and_then(|()| build::build()))?;
    steps.run("lint", lint::lint)?;
    let unit = steps.run("unit tests", || runner.unit());
    steps.run("end-to-end tests", || runner.end_to_end(&[])).and(unit)?;
    if args.all {
        steps.run("S3 servers", || stores::stores(&stores::Options::default()))?;
        steps.run("kernels", || vm::run(&KernelChoice::INTEGRATION, &release_agent()))?;
    }
    Ok(())
}

fn quick(steps: &mut Steps, runner: &mut Runner) -> Result<()> {
    steps.run("set-up", setup::tests)?;
    steps.run("debug build", build::tests)?;
    let unit = steps.run("unit tests", || runner.unit());
    steps.run("end-to-end tests", || runner.end_to_end(&[])).and(unit)
}

fn named(steps: &mut Steps, runner: &mut Runner, args: &Args) -> Result<()> {
    steps.run("set-up", setup::tests)?;
    let release = || if args.release { build::build() } else { Ok(()) };
    steps.run("build", || build::debug(&["ossc-agent"]).and_then(|()| release()))?;
    let repeat = args.repeat.map(|times| format!("--stress-count={times}"));
    let selection: Vec<_> = repeat.iter().chain(&args.names).map(String::as_str).collect();
    steps.run("end-to-end tests", || runner.end_to_end(&selection))
}

fn release_agent() -> PathBuf {
    cmd::root().join("target/release/ossc-agent")
}

/// The command that runs the tests of a profile in `.config/nextest.toml` with this agent.
pub(crate) fn nextest(profile: &str, agent: &Path) -> Result<Command> {
    let mut command = cmd::like_cargo(setup::nextest()?, &["nextest", "run", "--profile", profile]);
    command.args(build::WORKSPACE_PACKAGES);
    command
        .env("OSSC_AGENT", agent)
        .env("OSSC_AGENT_DEBUG", cmd::root().join("target/debug/ossc-agent"))
        .env("OSSC_TEST_PYTHON", toolchain::venv_python()?)
        .env("OSSC_TEST_MODEL", toolchain::test_model());
    Ok(command)
}

/// Runs tests with cargo-nextest.
struct Runner {
    /// Profile in `.config/nextest.toml`.
    profile: &'static str,
    /// Build of the agent under test.
    agent: &'static str,
    /// The JUnit reports of all runs so far.
    reports: String,
}

impl Runner {
    /// Runs all but the end-to-end tests.
    fn unit(&mut self) -> Result<()> {
        self.run(1, "not binary_id(e2e::main)", &["--tests"])
    }

    fn end_to_end(&mut self, selection: &[&str]) -> Result<()> {
        self.run(THREADS, "all()", &[&["--test=main"], selection].concat())
    }

    fn run(&mut self, threads_per_processor: usize, filter: &str, selection: &[&str]) -> Result<()> {
        let target = cmd::root().join("target");
        let threads = threads_per_processor * thread::available_parallelism().map_or(1, NonZero::get);
        let mut command = nextest(self.profile, &target.join(self.agent).join("ossc-agent"))?;
        command.arg(format!("--test-threads={threads}"));
        command.arg(format!("--filterset={filter}")).args(selection);
        // A run that fails before its first test writes no report, and must not show that of an earlier run.
        let path = target.join("nextest").join(self.profile).join("junit.xml");
        fs::remove_file(&path).ok();
        eprintln!("$ {}", cmd::command_line(&command));
        let mut command = sudo::as_root(open_path::to(&cmd::root(), command))?;
        let status = command.status().context("cannot start cargo-nextest")?;

        let report = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()));
        let recorded = report.map(|report| self.reports += &report);
        ensure!(status.success(), "cargo-nextest failed: {status}");
        recorded
    }
}
