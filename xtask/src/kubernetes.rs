//! `cargo xtask kubernetes`: tests the chart and the CSI driver in a real cluster. This file only builds the programs.
//! `tests/kubernetes` starts the cluster and has the tests.

use std::env;

use anyhow::{Context, Result};

use crate::releases::{self, RELEASES, Release};
use crate::server::Server;
use crate::{build, cmd, setup, toolchain};

/// Arguments of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run only the tests whose names contain one of these
    names: Vec<String>,
    /// Leave the cluster running, to look into it and for the next run
    #[arg(long)]
    keep: bool,
    /// Only remove a cluster that was kept
    #[arg(long)]
    stop: bool,
    /// Test the chart and the agent of the previous release, to see that a test can fail
    #[arg(long)]
    previous: bool,
}

/// Runs the tests. `OSSC_AGENT` and `OSSC_PREVIOUS_AGENT` name agents that are built already.
pub(crate) fn kubernetes(args: &Args) -> Result<()> {
    cmd::require_root("kubernetes")?;
    setup::kubernetes()?;
    let mut tests = cmd::die_with_parent(toolchain::venv_python()?);
    tests.arg(cmd::root().join("tests/kubernetes/run.py")).args(&args.names);
    for (option, is_set) in [("--keep", args.keep), ("--stop", args.stop), ("--previous", args.previous)] {
        if is_set {
            tests.arg(option);
        }
    }
    let previous = previous_release()?;
    tests.env("OSSC_PREVIOUS_RELEASE", previous.version).env("OSSC_PREVIOUS_COMMIT", previous.commit);
    if !args.stop {
        let release = cmd::root().join("target/release");
        Server::build()?;
        tests.env("OSSC_SERVER", release.join("oss-server"));
        if env::var_os("OSSC_AGENT").is_none() {
            build::build()?;
            tests.env("OSSC_AGENT", release.join("ossc-agent"));
        }
        if env::var_os("OSSC_PREVIOUS_AGENT").is_none() {
            tests.env("OSSC_PREVIOUS_AGENT", previous.agent()?);
        }
    }
    cmd::run(&mut tests)
}

/// The release whose installation the tests upgrade. `OSSC_PREVIOUS_RELEASE` names it, and the default is the last.
fn previous_release() -> Result<Release> {
    let Ok(version) = env::var("OSSC_PREVIOUS_RELEASE") else { return Ok(RELEASES[RELEASES.len() - 1]) };
    releases::find(&version).context("invalid OSSC_PREVIOUS_RELEASE")
}
