//! Bench: loads a model from an emulated shared file system. The report is in docs/bench/sources.md.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use xtask::cmd::{self, ChildGuard};

use super::reader::{self, Reader};
use super::slow_disk::wait_for;
use super::table::{median, sorted};
use super::{Workload, reset_page_cache};
use crate::bench_pages::Conditions;

const WORKLOAD: Workload = Workload { files: 4, file_bytes: 192 << 20, connections: 0 };
/// Bytes per second of one stream, and of the share.
const RATES: (u64, u64) = (25_000_000, 100_000_000);

#[derive(Debug, Clone, Copy)]
enum Contender {
    /// So many agents, which are peers.
    Agents(u8),
    Copy,
    Rclone,
    MappedInPlace,
}

const CONTENDERS: [(Contender, &str); 5] = [
    (Contender::Agents(1), "ossc-agent"),
    (Contender::Agents(4), "ossc-agent on four nodes, until the last one has the model"),
    (Contender::Rclone, "`rclone copy`, 4 files with 4 streams each, no checksums"),
    (Contender::Copy, "`cp -r`"),
    (Contender::MappedInPlace, "a program that maps the files in place"),
];

/// Runs the measurement and returns the report. Another build of the `agent` is measured without the other tools.
pub(super) fn report(
    rounds: usize,
    agent: Option<&Path>,
    conditions: &Conditions,
    scratch: &Path,
) -> Result<String> {
    let mut contenders = CONTENDERS.to_vec();
    contenders.retain(|(contender, _)| agent.is_none() || matches!(contender, Contender::Agents(_)));
    let agent = agent.map_or_else(|| cmd::root().join("target/release/ossc-agent"), Path::to_owned);
    let (reader, files, share) = (Reader::compile()?, scratch.join("files"), scratch.join("share"));
    fs::create_dir_all(files.join("model"))?;
    fs::create_dir(&share)?;
    for name in WORKLOAD.names() {
        io::copy(
            &mut File::open("/dev/urandom")?.take(WORKLOAD.file_bytes),
            &mut File::create(files.join("model").join(name))?,
        )?;
    }
    let program = scratch.join("share-server");
    let mut compile = Command::new("cc");
    compile.args(["-O2", "-Wall", "-Wextra", "-Werror", "-I/usr/include/fuse3", "-o"]).arg(&program);
    cmd::run(compile.arg(cmd::root().join("xtask/bench/share.c")).arg("-lfuse3"))?;
    let mut table = String::new();
    let mut results = vec![Vec::new(); contenders.len()];
    for round in 0..rounds {
        for ((contender, name), results) in contenders.iter().zip(&mut results) {
            let _memory = reset_page_cache(4 * WORKLOAD.bytes())?;
            // The server has its files in memory.
            for name in WORKLOAD.names() {
                io::copy(&mut File::open(files.join("model").join(name))?, &mut io::sink())?;
            }
            let mut server = cmd::die_with_parent(&program);
            let _server = ChildGuard::spawn(
                server.arg(&files).arg(&share).args([RATES.0, RATES.1].map(|rate| rate.to_string())),
            )?;
            wait_for(&share.join("model"))?;
            let target = tempfile::tempdir_in(scratch)?;
            let seconds = measure(*contender, &agent, &reader, &share.join("model"), target.path())?;
            // The kernel keeps attributes for a second.
            let sent = cmd::output(
                Command::new("stat").args(["--cached=never", "--format=%s"]).arg(share.join(".sent")),
            )?;
            let read = sent.trim().parse::<f64>()? / WORKLOAD.bytes() as f64;
            eprintln!("round {round}, {name}: {seconds:.2} s, read {read:.2} times");
            results.push((seconds, read));
        }
    }
    let floor = WORKLOAD.bytes() as f64 / RATES.1 as f64;
    for ((_, name), results) in contenders.iter().zip(results) {
        let seconds = median(&sorted(results.iter().map(|result| result.0)));
        let read = median(&sorted(results.iter().map(|result| result.1)));
        table += &format!("| {name} | {seconds:.2} | {:.2} | {read:.2} |\n", floor / seconds);
    }
    Ok(format!(
        "## A shared file system\n\n\
         Written by `cargo xtask bench --share`. Medians of {rounds} interleaved rounds.\n\n\
         {conditions}\n\
         The share is a FUSE file system that answers after 1 ms. It gives an open file {} MB/s, and all together {} MB/s. \
         The model has {} files of {} MiB, for which the share needs {floor:.2} s. The four nodes are processes of this machine.\n\n\
         | | seconds | of the share's speed | times the share is read |\n|---|---|---|---|\n{table}",
        RATES.0 / 1_000_000,
        RATES.1 / 1_000_000,
        WORKLOAD.files,
        WORKLOAD.file_bytes >> 20,
    ))
}

/// Seconds until the contender has the whole model.
fn measure(contender: Contender, agent: &Path, reader: &Reader, model: &Path, target: &Path) -> Result<f64> {
    let began = Instant::now();
    match contender {
        Contender::Agents(nodes) => return load(agent, nodes, model, target),
        Contender::Copy => cmd::run_quietly(Command::new("cp").arg("-r").arg(model).arg(target))?,
        Contender::Rclone => {
            let options =
                ["copy", "--multi-thread-streams=4", "--multi-thread-cutoff=16M", "--ignore-checksum"];
            cmd::run_quietly(Command::new("rclone").args(options).arg(model).arg(target))?;
        }
        Contender::MappedInPlace => {
            let files: Vec<PathBuf> = WORKLOAD.names().iter().map(|name| model.join(name)).collect();
            reader::run(&mut reader.command("mapped", &files))?;
        }
    }
    Ok(began.elapsed().as_secs_f64())
}

fn load(program: &Path, nodes: u8, model: &Path, target: &Path) -> Result<f64> {
    let addresses: Vec<_> = (1..=nodes).map(|node| format!("127.99.0.{node}:7600")).collect();
    let (began, mut agents) = (Instant::now(), Vec::new());
    for address in &addresses {
        let mut agent = cmd::die_with_parent(program);
        agent.env_remove("SUDO_UID").arg("--from").arg(model).arg("--model-dir").arg(target.join(address));
        agent.arg("--state-dir").arg(target.join(format!("{address}-state"))).args(["--log-format", "json"]);
        if nodes > 1 {
            agent.args(["--insecure-peers", "--peers-listen", address, "--peers", &addresses.join(",")]);
        }
        agents.push(ChildGuard::spawn(agent.stderr(Stdio::piped()))?);
    }
    for agent in &mut agents {
        let log = BufReader::new(agent.child().stderr.as_mut().context("an agent has no log")?);
        ensure!(
            log.lines().map_while(Result::ok).any(|line| line.contains("\"load_completed\"")),
            "an agent has failed"
        );
    }
    Ok(began.elapsed().as_secs_f64())
}
