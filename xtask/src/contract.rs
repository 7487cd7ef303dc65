//! `cargo xtask contract`: runs the contract of a release on that release.
//!
//! That shows that the contract says what the release did. `cargo xtask test` runs the same contract on today's program.

use std::path::{self, PathBuf};

use anyhow::{Context, Result};

use crate::{cmd, releases, setup, test};

/// The Python package in the tree of a release.
const PYTHON_PACKAGE: &str = "packaging/python/ossc_agent";

/// Arguments of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The version of the release, such as 0.5.0
    version: String,
    /// Use this agent of the release, instead of building one from the history of the repository
    #[arg(long, value_name = "PATH")]
    agent: Option<PathBuf>,
}

pub(crate) fn contract(args: &Args) -> Result<()> {
    let release = releases::find(releases::with_contract(), &args.version).context("no such contract")?;
    cmd::require_root("contract")?;
    setup::tests()?;

    let agent = match &args.agent {
        Some(agent) => path::absolute(agent).context("invalid --agent")?,
        None => release.agent()?,
    };
    let sources = tempfile::tempdir().context("cannot create a folder for the Python package")?;
    release.extract(PYTHON_PACKAGE, sources.path())?;

    let mut nextest = test::nextest("all", &agent)?;
    nextest.env("OSSC_TEST_PYTHON_PACKAGE", sources.path().join(PYTHON_PACKAGE));
    nextest.args(["--test=main", "--no-capture"]);
    cmd::run(nextest.arg(format!("contracts::{}", release.contract_test())))
}
