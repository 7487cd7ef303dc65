//! `ossc-kernel-check`: tests which features of the agent work on the running kernel. It reports the results as JSON
//! lines.
//!
//! `cargo xtask vm` runs it in emulated machines with other kernels and on this machine, and knows the expected results
//! of each. It needs root, the agent (`OSSC_AGENT`) and a Python with safetensors (`OSSC_TEST_PYTHON`), like the
//! end-to-end tests, and uses parts of them. Its loads are small, because an emulated machine is about ten times
//! slower. A check that cannot be carried out is reported as a line too, and the next one still runs.

mod doctor;
mod failures;
mod lock;
mod node;
mod patterns;
mod readers;
mod report;
mod single_reads;
mod warm;

use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Parser;
use e2e::agent::Build;
use e2e::scratch::{FileSystem, Scratch};

use crate::report::{DOCTOR, LOCKED_DOWN, Line, NODE_CHECKS, Node, Probes, WARM};

/// Tests which features of the agent work on the running kernel
#[derive(Debug, Parser)]
struct Arguments {
    /// File for the report [default: standard output]
    #[arg(long)]
    output: Option<PathBuf>,
    /// Also test under kernel lockdown, which lasts until the next reboot: only for emulated machines
    #[arg(long)]
    lock_down: bool,
    /// Only check what needs the lock in the kernel, and kill agent and keeper this many times
    #[arg(long, value_name = "KILLS")]
    only_lock: Option<usize>,
    /// Only check the locks of a whole node, with this many models
    #[arg(long, value_name = "MODELS", conflicts_with = "only_lock")]
    only_node: Option<usize>,
    /// The agent of a release, which leaves locks for this one to take over and remove
    #[arg(long, value_name = "AGENT")]
    released: Option<PathBuf>,
}

/// File systems of the model directory: one on a disk and one in memory.
const FILE_SYSTEMS: [FileSystem; 2] = [FileSystem::Ext4, FileSystem::Tmpfs];
/// Size of the file system for the access patterns: the file, and space for metadata.
const PATTERN_DISK_BYTES: u64 = patterns::FILE_BYTES * 3;

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ossc-kernel-check: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let started = Instant::now();
    let reader = std::env::current_exe().context("own path")?.with_file_name("ossc-reader");
    ensure!(reader.is_file(), "{} is missing: `cargo build -p e2e`", reader.display());
    let mut report = ReportWriter::open(arguments)?;
    let banner = std::fs::read_to_string("/proc/version").context("the kernel's version")?;
    let version = version(&banner).with_context(|| format!("no version in {banner:?}"))?.to_owned();
    report.write_line(&Line::Kernel { version, locks_down: arguments.lock_down })?;
    if arguments.only_lock.is_none() {
        check_node(&mut report, arguments)?;
    }
    if arguments.only_node.is_some() {
        return report.write_line(&Line::End { ms: millis(started.elapsed()) });
    }
    let kills = arguments.only_lock.unwrap_or(lock::KILLS);
    for file_system in FILE_SYSTEMS {
        if arguments.only_lock.is_none() {
            check_file_system(&mut report, &reader, file_system)?;
        }
        let name = format!("single reads on {}", file_system.name());
        report.write_outcome(&name, single_reads::check(&reader, file_system).map(Line::SingleReads))?;
        let name = format!("kernel lock on {}", file_system.name());
        report.write_outcome(&name, lock::check(&reader, file_system, kills).map(Line::Lock))?;
    }
    if arguments.only_lock.is_some() {
        return report.write_line(&Line::End { ms: millis(started.elapsed()) });
    }
    report.write_outcome(WARM, warm::check().map(Line::Warm))?;
    report.write_outcome(DOCTOR, doctor::check().map(Line::Doctor))?;
    if arguments.lock_down {
        report.write_outcome(LOCKED_DOWN, doctor::check_under_lockdown(&reader).map(Line::Doctor))?;
    }
    report.write_line(&Line::End { ms: millis(started.elapsed()) })
}

/// Runs the checks of the locks of a whole node. Returns an error only if the report cannot be written.
fn check_node(report: &mut ReportWriter, arguments: &Arguments) -> anyhow::Result<()> {
    let models = arguments.only_node.unwrap_or(node::MODELS);
    for (name, check) in NODE_CHECKS.into_iter().zip(node::CHECKS) {
        let started = Instant::now();
        let missing = match check(node::Options { models, released: arguments.released.as_deref() }) {
            Ok(()) => Ok(String::new()),
            Err(error) => error.downcast().map(|node::NoLock(why)| why),
        };
        eprintln!("{name}: {:.1?}", started.elapsed());
        report.write_outcome(
            name,
            missing.map(|missing| Line::Node(Node { name: name.to_owned(), missing })),
        )?;
    }
    Ok(())
}

/// Runs all checks on one file system. Returns an error only if the report cannot be written.
fn check_file_system(
    report: &mut ReportWriter,
    reader: &Path,
    file_system: FileSystem,
) -> anyhow::Result<()> {
    let name = |check: &str| format!("{check} on {}", file_system.name());
    let mut missing = Vec::new();
    match Scratch::mounted(file_system, PATTERN_DISK_BYTES) {
        Ok(disk) => {
            for pattern in &patterns::PATTERNS {
                let outcome = patterns::check(&disk, file_system, pattern).map(|(line, probes)| {
                    missing.extend(probes);
                    Line::Trace(line)
                });
                report.write_outcome(&name(pattern.name), outcome)?;
            }
        }
        Err(error) => report.write_outcome(&name("trace"), Err(error))?,
    }
    match readers::check(reader, file_system) {
        Ok((readers, probes)) => {
            report.write_line(&Line::Readers(readers))?;
            missing.extend(probes.missing);
            missing.sort();
            missing.dedup();
            let file_system = file_system.name().to_owned();
            report.write_line(&Line::Probes(Probes { file_system, attached: probes.attached, missing }))?;
        }
        Err(error) => report.write_outcome(&name("readers"), Err(error))?,
    }
    report.write_outcome(
        &name("denied"),
        failures::check_denied_object(reader, file_system).map(Line::Denied),
    )?;
    report.write_outcome(
        &name("taken over"),
        failures::check_takeover(reader, file_system).map(Line::TakenOver),
    )
}

/// Writes the lines of the report.
struct ReportWriter {
    out: Box<dyn Write>,
}

impl ReportWriter {
    fn open(arguments: &Arguments) -> anyhow::Result<Self> {
        Build::UnderTest.binary()?;
        let out: Box<dyn Write> = match &arguments.output {
            Some(path) => Box::new(
                OpenOptions::new()
                    .write(true)
                    .create(true)
                    .truncate(true)
                    .open(path)
                    .with_context(|| format!("open {}", path.display()))?,
            ),
            None => Box::new(std::io::stdout()),
        };
        Ok(Self { out })
    }

    /// Writes each line at once, so that the report is complete up to the point where a machine hangs.
    fn write_line(&mut self, line: &Line) -> anyhow::Result<()> {
        let mut text = serde_json::to_string(line)?;
        text.push('\n');
        self.out.write_all(text.as_bytes()).and_then(|()| self.out.flush()).context("write the report")
    }

    fn write_outcome(&mut self, name: &str, outcome: anyhow::Result<Line>) -> anyhow::Result<()> {
        let line = outcome
            .unwrap_or_else(|error| Line::Broken { name: name.to_owned(), error: format!("{error:#}") });
        self.write_line(&line)
    }
}

/// The kernel version in /proc/version, such as "Linux version 6.18.44-custom (...". Debian's kernels have another
/// number there, and the version near the end: "Linux version 6.1.0-56-cloud-amd64 (...) ... Debian 6.1.192-2
/// (2026-11-16)".
fn version(banner: &str) -> Option<&str> {
    let debian = banner.rsplit_once(" Debian ").map(|(_, version)| version);
    let version = debian.or_else(|| banner.strip_prefix("Linux version "))?;
    version.split(['-', '+', ' ']).next()
}

/// A duration in whole milliseconds.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    #[test]
    fn kernel_version_is_parsed_from_proc_version() {
        for (banner, version) in [
            ("Linux version 6.18.44-custom (a@b) (gcc 12) #1 SMP", Some("6.18.44")),
            (
                "Linux version 6.1.0-56-cloud-amd64 (a@b) (Debian 2.40) #1 SMP Debian 6.1.192-2 (2026)",
                Some("6.1.192"),
            ),
            (
                "Linux version 6.12.117+deb12-cloud-amd64 (a@b) #1 SMP Debian 6.12.117-1~deb12u1 (2026)",
                Some("6.12.117"),
            ),
            ("something else", None),
        ] {
            assert_eq!(super::version(banner), version, "{banner}");
        }
    }
}
