//! Bench: reads a model that is complete on a disk but not in memory. Programs read it with the agent and without it.
//! The report is in docs/bench/starts.md.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use xtask::cmd;
use xtask::server::{BUCKET, Server, Settings};

use super::agent::{Agent, Options};
use super::engines::Engine;
use super::reader::{self, Reader};
use super::slow_disk::SlowDisk;
use super::table::{median, sorted};
use super::{PREFIX, reset_page_cache};
use crate::bench_pages::Conditions;

const CONNECTIONS: u32 = 8;
/// Number and size of the parallel reads that measure the maximum speed of a disk.
const PARALLEL: usize = 32;
const PIECE: usize = 1 << 20;
/// Targets: speed relative to the maximum of the disk, and speedup of a mapped reader on the slow disk.
const TARGET_RATIOS: (f64, f64) = (0.9, 2.5);

/// Modes of the reader program, and their names in the report. Without a mode, llama.cpp loads the model.
const READERS: [(Option<&str>, &str); 3] = [
    (Some("mapped"), "mapped, page by page"),
    (Some("once"), "read in order, 4 MiB per call"),
    (None, "llama.cpp until it answers"),
];

/// Times of one round, in seconds.
#[derive(Debug, Clone, Copy, Default)]
struct Round {
    /// With parallel reads.
    maximum_speed: f64,
    /// For each reader: without the agent, and with it, from the start of the agent on.
    readers: [(f64, f64); READERS.len()],
    /// llama.cpp with files in the page cache.
    cached_llama: f64,
}

/// Runs the measurement and returns the report.
pub(super) fn report(rounds: usize, conditions: &Conditions, scratch: &Path) -> Result<String> {
    let reader = Reader::compile()?;
    let bucket = scratch.join("bucket");
    let model = Engine::llama(bucket.clone())?;
    let slow = SlowDisk::start(&scratch.join("slow"), 4, None)?;
    let disks = [("Disk with a latency of 1 ms", slow.path()), ("Disk of this machine", scratch.join("own"))];
    let mut sections = String::new();
    for (name, directory) in &disks {
        fs::create_dir_all(directory)?;
        let endpoint = load(&bucket, directory)?;
        let mut results = Vec::new();
        for round in 0..=rounds {
            let result = run_round(&reader, &model, directory, &endpoint)?;
            eprintln!("{name}, round {round}: {result:?}");
            // The first round is the warm-up.
            results.extend((round > 0).then_some(result));
        }
        sections += &section(name, model.bytes, &results);
    }
    Ok(format!(
        "## Warm starts\n\n\
         Written by `cargo xtask bench --warm`. Medians of {rounds} interleaved rounds after a warm-up.\n\n\
         {conditions}\n\
         {:.2} GB in {} files are complete on the disk, but not in memory. The maximum speed of the disk is \
         measured with {PARALLEL} threads that only read 1 MiB at a time. With the agent, the time runs from the start \
         of its process to the end of the reader. llama.cpp also needs time of its own. Targets: {} of the maximum speed, and {} times the speed \
         of a mapped reader without the agent on the slow disk.\n{sections}",
        model.bytes as f64 / 1e9,
        model.files.len(),
        TARGET_RATIOS.0,
        TARGET_RATIOS.1
    ))
}

/// Loads the model with the agent. Returns the endpoint to which the copy belongs.
fn load(bucket: &Path, directory: &Path) -> Result<String> {
    let settings = Settings { directory: Some(bucket.to_owned()), public: true, ..Settings::default() };
    let server = Server::start(&settings)?;
    let options =
        Options { program: None, connections: Some(CONNECTIONS), sources: "", keeps_running: false };
    let mut agent = Agent::start(&server, options, directory)?;
    agent.wait_complete()?;
    agent.wait_exit()?;
    Ok(server.endpoint().to_owned())
}

fn run_round(reader: &Reader, model: &Engine, directory: &Path, endpoint: &str) -> Result<Round> {
    let models = directory.join("models");
    let files: Vec<PathBuf> = model.files.iter().map(|name| models.join(name)).collect();
    let mut round = Round::default();
    {
        let _memory = reset_page_cache(model.bytes)?;
        round.maximum_speed = read_parallel(&files)?;
    }
    for ((mode, _), (without_agent, with_agent)) in READERS.iter().zip(&mut round.readers) {
        let program = || match mode {
            Some(mode) => reader.command(mode, &files),
            None => model.command(&models),
        };
        let run = |command: &mut Command| -> Result<f64> {
            let began = Timestamp::now().as_duration().as_secs_f64();
            Ok(reader::run(command)?.ended - began)
        };
        {
            let _memory = reset_page_cache(model.bytes)?;
            *without_agent = run(&mut program())?;
        }
        if mode.is_none() {
            round.cached_llama = run(&mut program())?;
        }
        let _memory = reset_page_cache(model.bytes)?;
        let mut agent = cmd::die_with_parent(cmd::root().join("target/release/ossc-agent"));
        agent.args(["--offline", "--oss-path", &format!("oss://{BUCKET}/{PREFIX}")]);
        agent.args(["--oss-endpoint", endpoint, "--log-level", "error", "--model-dir"]);
        agent.arg(&models).arg("--state-dir").arg(directory.join("state"));
        let program = program();
        *with_agent = run(agent.arg("--").arg(program.get_program()).args(program.get_args()))?;
    }
    Ok(round)
}

/// Reads all files with parallel reads. Returns the seconds.
fn read_parallel(files: &[PathBuf]) -> Result<f64> {
    let opened =
        files.iter().map(File::open).collect::<Result<Vec<_>, _>>().context("cannot open the model")?;
    let mut pieces = Vec::new();
    for file in &opened {
        let length = file.metadata().context("cannot read the size of a file")?.len();
        pieces.extend((0..length).step_by(PIECE).map(|at| (file, at)));
    }
    let (next, began) = (AtomicUsize::new(0), Instant::now());
    let read = || -> Result<()> {
        let mut buffer = vec![0; PIECE];
        while let Some((file, at)) = pieces.get(next.fetch_add(1, Ordering::Relaxed)) {
            file.read_at(&mut buffer, *at)?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..PARALLEL).map(|_| scope.spawn(read)).collect();
        let ended = threads.into_iter().map(|thread| thread.join().unwrap_or(Ok(())));
        ended.collect::<Result<Vec<_>>>()
    })?;
    ensure!(next.load(Ordering::Relaxed) > files.len(), "nothing was read");
    Ok(began.elapsed().as_secs_f64())
}

fn section(name: &str, bytes: u64, results: &[Round]) -> String {
    let of = |value: &dyn Fn(&Round) -> f64| median(&sorted(results.iter().map(value)));
    let speed = |seconds: f64| bytes as f64 / 1e9 / seconds;
    let maximum_speed = of(&|round| round.maximum_speed);
    let mut text = format!(
        "\n### {name}\n\n\
         | reader | without the agent, GB/s | with the agent, GB/s | speedup | of the maximum |\n\
         |---|---|---|---|---|\n| maximum speed: {PARALLEL} parallel reads | {:.2} | - | - | 1.00 |\n",
        speed(maximum_speed)
    );
    for (at, (_, reader)) in READERS.iter().enumerate() {
        let (without_agent, with_agent) =
            (of(&|round| round.readers[at].0), of(&|round| round.readers[at].1));
        text += &format!(
            "| {reader} | {:.2} | {:.2} | {:.2} | {:.2} |\n",
            speed(without_agent),
            speed(with_agent),
            without_agent / with_agent,
            maximum_speed / with_agent
        );
    }
    text += &format!(
        "| llama.cpp, files in the page cache | {:.2} | - | - | - |\n",
        speed(of(&|round| round.cached_llama))
    );
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_are_compared_with_the_maximum_and_with_themselves() {
        let readers = [(8.0, 2.0), (1.0, 1.0), (5.0, 4.0)];
        let text =
            section("Disk", 1_000_000_000, &[Round { maximum_speed: 1.0, readers, cached_llama: 2.0 }]);
        assert!(text.contains(
            "answers | 0.20 | 0.25 | 1.25 | 0.25 |\n| llama.cpp, files in the page cache | 0.50 |"
        ));
        assert!(text.contains("| mapped, page by page | 0.12 | 0.50 | 4.00 | 0.50 |"), "{text}");
    }
}
