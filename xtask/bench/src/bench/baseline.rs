//! Runs the baseline program of the bench, `xtask/bench/baseline.c`. It only receives bytes and writes them to files.
//! The program is compiled once into target/bench, and runs once for each sample.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result};
use serde::Deserialize;
use xtask::cmd;
use xtask::server::{BUCKET, Server};

use super::table::Sample;
use super::{PREFIX, Workload, compile};

/// How the program receives bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Into buffers from malloc(3), as most programs do.
    Buffers,
    /// Into buffers that begin at a page, to which the kernel copies faster.
    AlignedBuffers,
    /// The same, from a server with TLS.
    Tls,
    /// Into mappings of the files.
    Mappings,
}

/// Output of the program.
#[derive(Debug, Deserialize)]
struct BaselineResult {
    seconds: f64,
    cpu_seconds: f64,
}

/// The compiled baseline program.
#[derive(Debug)]
pub(super) struct Baseline {
    program: PathBuf,
}

impl Baseline {
    /// Compiles the program.
    pub(super) fn compile() -> Result<Self> {
        let program = compile("baseline.c").context(
            "cannot compile the baseline program; it needs OpenSSL's headers (Debian's libssl-dev)",
        )?;
        Ok(Self { program })
    }

    /// Loads the files once, and removes them.
    pub(super) fn run(
        &self,
        server: &Server,
        workload: Workload,
        buffer_kib: u32,
        directory: &Path,
        mode: Mode,
    ) -> Result<Sample> {
        let authority = server.endpoint().split_once("://").map_or("", |(_, authority)| authority);
        let (address, port) = authority.split_once(':').context("the server's address has no port")?;
        let mode = match mode {
            Mode::Buffers => None,
            Mode::AlignedBuffers => Some("aligned"),
            Mode::Tls => Some("tls"),
            Mode::Mappings => Some("mapping"),
        };
        let mut command = cmd::die_with_parent(&self.program);
        command
            .args([
                address.to_owned(),
                port.to_owned(),
                format!("/{BUCKET}/{PREFIX}"),
                workload.connections.to_string(),
                workload.bytes().to_string(),
                workload.files.to_string(),
            ])
            .arg(directory)
            .arg(buffer_kib.to_string())
            .args(mode);
        let printed: BaselineResult = serde_json::from_str(&cmd::output(command.stdin(Stdio::null()))?)
            .context("the baseline program printed no figures")?;
        Ok(Sample { seconds: printed.seconds, cpu_seconds: printed.cpu_seconds, max_rss: None })
    }
}
