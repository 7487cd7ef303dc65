//! Runs programs that use a model, and finds the time at which they were done.
//!
//! They are the reader of the bench (`xtask/bench/reader.c`, compiled once into target/bench) and two inference servers
//! (`xtask/bench/answer.py`). Each prints a line of JSON.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use serde::Deserialize;
use xtask::cmd;

use super::compile;

/// What the programs print.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) struct Done {
    /// When the program was done, in seconds since 1970.
    pub(super) ended: f64,
    /// Bytes that it read. The servers do not count them.
    #[serde(default)]
    pub(super) bytes: Option<u64>,
}

/// The compiled reader program.
#[derive(Debug)]
pub(super) struct Reader(PathBuf);

impl Reader {
    /// Compiles the program.
    pub(super) fn compile() -> Result<Self> {
        Ok(Self(compile("reader.c")?))
    }

    /// Command that reads these files: `once` with read(2), or `mapped`.
    pub(super) fn command(&self, mode: &str, files: &[PathBuf]) -> Command {
        let mut command = cmd::die_with_parent(&self.0);
        command.arg(mode).args(files);
        command
    }
}

/// Runs a program, and finds its figures among what it prints.
pub(super) fn run(program: &mut Command) -> Result<Done> {
    let output = cmd::output(program)?;
    let printed = output.lines().find_map(|line| serde_json::from_str(line).ok());
    printed.context("the program that uses the model printed no figures")
}
