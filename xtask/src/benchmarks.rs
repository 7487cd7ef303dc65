//! Forwards `cargo xtask bench` and `cargo xtask cluster` to the crate in xtask/bench.
//!
//! That crate is about as large as this one, so cargo compiles it only when one of its commands runs. It parses the
//! arguments and prints the help itself.

use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;

use anyhow::{Context, Result};

use crate::cmd;

/// Summary of `bench` in the help of both programs.
pub const ABOUT_BENCH: &str = "Measure how long users wait for a model, with the agent and other tools, and write docs/bench/README.md (root)";
/// Summary of `cluster` in the help of both programs.
pub const ABOUT_CLUSTER: &str =
    "Load a model on many nodes that share blocks, each in a network namespace behind a limited link (root)";

/// Accepts any arguments, including `--help`.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    _arguments: Vec<OsString>,
}

/// Replaces this process with the benchmarks, which receive the same command line. Returns only if that fails.
pub(crate) fn run() -> Result<()> {
    let mut cargo = cmd::cargo(&["run", "--package=xtask-bench", "--manifest-path"]);
    cargo.arg(cmd::root().join("Cargo.toml"));
    cargo.arg("--").args(env::args_os().skip(1));

    // Paths in the arguments are relative to the developer's directory.
    cargo.current_dir(env::current_dir().context("cannot find the current directory")?);

    Err(cargo.exec()).context("cannot run cargo")
}
