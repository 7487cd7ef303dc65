//! The command line of `cargo xtask`. Most commands are implemented by the module of the same name.

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

use crate::{
    benchmarks, build, cmd, demo, deny, dist, ebpf, fuzz, kubernetes, lint, picture, releases, setup, soak,
    stores, test, tidy, vm,
};

/// Tasks for developers of ossc.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", disable_help_subcommand = true)]
pub(crate) enum Command {
    /// Install missing dependencies (packages, eBPF toolchain, Python of the tests), and print what is installed
    Setup,
    /// Compile the release agent to target/release/ossc-agent
    Build,
    /// Compile the eBPF programs and update the object file in the source tree, which other builds use
    Ebpf,
    /// Load a real model with llama.cpp through the agent from a local test server (uses sudo; no cloud account)
    Demo(demo::Args),
    /// Set up, build, lint and run the tests (uses sudo; continuous integration runs this)
    Test(test::Args),
    /// Build a release, and record what it stores, which `test` opens with today's program (root)
    Record(releases::Args),
    /// Build packages of the release agent in target/dist: .deb, .rpm and .tar.gz
    Dist(dist::Args),
    /// Build packages, wheels, the chart and the image of a tag for both architectures, and print or run the uploads (root)
    Release(dist::release::Args),
    /// Check licences and sources of all dependencies against .deny.toml
    Deny,
    /// Check formatting, clippy lints, Python files and the project's own rules for the source tree
    Lint,
    /// Write the names of all log events to docs/reference/log-events.txt, which `lint` compares with the code
    LogEvents,
    /// Trace a start of llama-server during its download, and draw docs/reference/trace.png (root; needs micromamba)
    Picture,
    /// Run the fuzzers of tests/fuzz on all parsers of external input (nightly Rust)
    Fuzz(fuzz::Args),
    /// Load models with random readers, faults, kills and evictions, and check all guarantees (root)
    Soak(soak::Args),
    #[command(about = benchmarks::ABOUT_BENCH)]
    Bench(benchmarks::Args),
    /// Load a model from S3 servers of other projects while llama.cpp reads it (root; part of `test --all`)
    Stores(stores::Options),
    #[command(about = benchmarks::ABOUT_CLUSTER)]
    Cluster(benchmarks::Args),
    /// Test the Helm chart and the CSI driver in a Kubernetes cluster with three nodes (root; needs micromamba)
    Kubernetes(kubernetes::Args),
    /// Test the agent on several kernels, in emulated machines and on this one, and write docs/reference/kernels.md (root)
    Vm(vm::Args),
}

/// Parses the command line, and runs the command.
pub fn run() -> Result<()> {
    match Command::parse() {
        Command::Setup => setup::setup(),
        Command::Build => build::build(),
        Command::Ebpf => ebpf::ebpf(),
        Command::Demo(args) => demo::demo(&args),
        Command::Test(args) => test::test(&args),
        Command::Record(args) => releases::record(&args),
        Command::Dist(args) => dist::dist(&args),
        Command::Release(args) => dist::release::release(&args),
        Command::Deny => deny::deny(),
        Command::Lint => lint::lint(),
        Command::LogEvents => tidy::write_log_events(&cmd::root()),
        Command::Picture => picture::picture(),
        Command::Fuzz(args) => fuzz::fuzz(&args),
        Command::Soak(args) => soak::soak(&args),
        Command::Bench(_) | Command::Cluster(_) => benchmarks::run(),
        Command::Stores(options) => stores::stores(&options),
        Command::Kubernetes(args) => kubernetes::kubernetes(&args),
        Command::Vm(args) => vm::vm(&args),
    }
}

/// Prints the error, if there is one, and returns the exit status.
pub fn finish(outcome: Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}
