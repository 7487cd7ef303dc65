//! `cargo xtask kubernetes`: tests the chart and the CSI driver in a real cluster. This file only builds the programs.
//! `tests/kubernetes` starts the cluster and has the tests.

use std::env;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::server::Server;
use crate::{build, cmd, setup, toolchain};

/// The releases whose installations the tests can upgrade, and their commits. `OSSC_PREVIOUS_RELEASE` names one; the default is the first.
const RELEASES: [(&str, &str); 5] = [
    ("0.1.0", "d038c667"),
    ("0.2.0", "5091a1dd"),
    ("0.3.0", "798d18f1"),
    ("0.4.0", "66ec6533"),
    ("0.5.0", "3d6ce203"),
];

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
    let (version, commit) = previous_release()?;
    tests.env("OSSC_PREVIOUS_RELEASE", version).env("OSSC_PREVIOUS_COMMIT", commit);
    if !args.stop {
        let release = cmd::root().join("target/release");
        Server::build()?;
        tests.env("OSSC_SERVER", release.join("oss-server"));
        if env::var_os("OSSC_AGENT").is_none() {
            build::build()?;
            tests.env("OSSC_AGENT", release.join("ossc-agent"));
        }
        if env::var_os("OSSC_PREVIOUS_AGENT").is_none() {
            tests.env("OSSC_PREVIOUS_AGENT", previous_agent(commit)?);
        }
    }
    cmd::run(&mut tests)
}

fn previous_release() -> Result<(&'static str, &'static str)> {
    let Ok(wanted) = env::var("OSSC_PREVIOUS_RELEASE") else { return Ok(RELEASES[0]) };
    let found = RELEASES.into_iter().find(|(version, _)| *version == wanted);
    found.with_context(|| {
        format!("OSSC_PREVIOUS_RELEASE is {wanted}; use one of {:?}", RELEASES.map(|it| it.0))
    })
}

/// Builds the agent of a release from the history of the repository, unless the cache folder has it.
fn previous_agent(commit: &str) -> Result<PathBuf> {
    let agent = toolchain::tools_dir().join(format!("ossc-agent-{commit}"));
    if agent.is_file() {
        return Ok(agent);
    }
    // Outside of this workspace, whose settings do not apply to that build.
    let sources =
        tempfile::tempdir_in(toolchain::tools_dir()).context("cannot create a folder for sources")?;
    let archive = sources.path().join("sources.tar");
    let mut git = Command::new("git");
    git.args(["archive", "--output"]).arg(&archive).arg(commit).current_dir(cmd::root());
    cmd::run_quietly(&mut git).context("the tests need the whole history: run `git fetch --unshallow`")?;
    cmd::run_quietly(Command::new("tar").arg("-xf").arg(&archive).current_dir(sources.path()))?;
    let mut cargo = cmd::cargo(&["build", "--locked", "--package=ossc-agent", "--target-dir=target"]);
    cmd::run(cargo.current_dir(sources.path()))?;
    fs::rename(sources.path().join("target/debug/ossc-agent"), &agent)
        .with_context(|| format!("cannot create {}", agent.display()))?;
    Ok(agent)
}
