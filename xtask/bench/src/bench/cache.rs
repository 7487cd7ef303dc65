//! Bench: starts from a cache that has other models. The report is in docs/bench/starts.md.
//!
//! One table has the start of a release whose weights the cache has under another prefix. The other shows whether a
//! start gets slower with the number of cached models.

use std::fs::{self, File, Permissions};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xtask::cmd::{self, ChildGuard};
use xtask::server::{Dialect, Server, Settings};
use xtask::{setup, toolchain};

use super::table::{median, sorted};
use super::{Args, agent, engines, turns};
use crate::bench_pages::Conditions;

/// 1 Gbit/s in bytes per second.
const RATE: u64 = 125_000_000;
const LATENCY_MS: u32 = 10;
const MANY_MODELS: usize = 2000;
const QUICK_MODELS: usize = 100;
/// A start of a few milliseconds needs more rounds than one of seconds.
const SHORT_ROUNDS: usize = 21;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Stands for an engine that needs no time.
const SCRIPT: &str = "#!/bin/sh -e\nhead -c 1 \"$2\" >/dev/null\necho read\n";

/// The programs and the folder of a measurement.
struct Bench<'a> {
    scratch: &'a Path,
    agent: PathBuf,
    server_build: &'static str,
}

/// Runs the measurements and returns the report.
pub(super) fn report(args: &Args, conditions: &Conditions, scratch: &Path) -> Result<String> {
    let (agent, server_build) = match args.agent.first() {
        Some(agent) => (agent.canonicalize()?, "debug"),
        None => (agent::release_build(), "release"),
    };
    let bench = Bench { scratch, agent, server_build };

    let rounds = args.rounds();
    let [with_ossc, with_s5cmd, restart] = bench.next_release(rounds)?;
    let models = if args.quick { QUICK_MODELS } else { MANY_MODELS };
    let [cached, new] = bench.many_models(models)?;

    let megabytes = toolchain::test_model().metadata()?.len() / 1_000_000;
    let share = with_ossc / with_s5cmd;
    let row =
        |title: &str, [one, many]: [f64; 2]| format!("| {title} | {:.0} | {:.0} |\n", one * 1e3, many * 1e3);
    Ok(format!(
        "## The next release\n\n\
         Written by `cargo xtask bench --cache`. Medians of {rounds} rounds, in which the contenders take turns.\n\n\
         {conditions}\n\
         Each release has a new prefix with the same GGUF file of {megabytes} MB, which the machine has from the last release. \
         The store is the test server, at 1 Gbit/s and {LATENCY_MS} ms. The time ends when llama-server reports that it is healthy.\n\n\
         | start | seconds |\n|---|---|\n\
         | `ossc-agent run llama-server -m URL` | {with_ossc:.2} |\n\
         | `s5cmd cp`, then llama-server | {with_s5cmd:.2} |\n\
         | llama-server on a local file | {restart:.2} |\n\n\
         ossc takes {share:.2} of the time of s5cmd and the engine.\n\n\
         A start of a cached model reads only the folder of its URL. One that loads a model also looks at all others, for equal files and for room. \
         These are medians of {SHORT_ROUNDS} rounds, in ms, for a script that opens a file of 256 KiB from a near store:\n\n\
         | the model is | beside no other | beside {models} others |\n|---|---|---|\n{}{}",
        row("cached", cached),
        row("new", new),
    ))
}

impl Bench<'_> {
    /// The seconds of a start with ossc, after s5cmd, and on a local file.
    fn next_release(&self, rounds: usize) -> Result<[f64; 3]> {
        let key = |release: usize| format!("release-{release}/model.gguf");
        let store = self.scratch.join("store");
        for release in 0..=rounds + 1 {
            let path = store.join(key(release));
            fs::create_dir_all(path.parent().context("no parent")?)?;
            fs::copy(toolchain::test_model(), path)?;
        }
        let settings =
            Settings { directory: Some(store), rate: Some(RATE), latency_ms: LATENCY_MS, ..self.settings() };
        let server = Server::start(&settings)?;

        let llama_server = setup::llama()?.join("bin/llama-server");
        let s5cmd = setup::contender_wheels()?.join("s5cmd/bin/s5cmd");
        let home = self.home("releases")?;
        let copy = home.join("copy.gguf");
        let start = |contender: usize, release: usize| {
            let url = server.url(&key(release));
            let began = Instant::now();
            if contender == 1 {
                let mut fetch = self.command(&s5cmd, &home, &server);
                cmd::run_quietly(fetch.args(["--endpoint-url", server.endpoint(), "cp", &url]).arg(&copy))?;
            }

            let mut engine =
                self.command(if contender == 0 { &self.agent } else { &llama_server }, &home, &server);
            match contender {
                0 => engine.arg("run").arg(&llama_server).args(["-m", &url]),
                1 => engine.arg("-m").arg(&copy),
                _ => engine.arg("-m").arg(toolchain::test_model()),
            };
            let seconds = until_healthy(engine, &home, began)?;
            fs::remove_file(&copy).ok();
            anyhow::Ok(seconds)
        };

        // The first release fills the cache.
        start(0, 0)?;
        let mut times = [Vec::new(), Vec::new(), Vec::new()];
        for round in 0..rounds {
            for turn in turns(round, times.len()) {
                times[turn].push(start(turn, round + 1)?);
            }
        }
        Ok(times.map(|times| median(&sorted(times.into_iter()))))
    }

    /// The seconds of the start of a cached and of a new model, each in an empty and in a full cache.
    fn many_models(&self, count: usize) -> Result<[[f64; 2]; 2]> {
        let key = |number: usize| format!("model-{number}.gguf");
        // Models of different sizes share nothing.
        let objects = (0..=count + SHORT_ROUNDS).map(|number| (key(number), (256 << 10) + number as u64));
        let server = Server::start(&Settings { synthetic: objects.collect(), ..self.settings() })?;

        let engine = self.scratch.join("llama-server");
        fs::write(&engine, SCRIPT)?;
        fs::set_permissions(&engine, Permissions::from_mode(0o755))?;

        // Each model gets a cache of its own first, because a load beside all the others takes longer.
        let homes = [self.home("empty")?, self.home("full")?];
        let root = homes[1].join(".cache/ossc/models");
        let staging = self.scratch.join("staging");
        fs::create_dir_all(&root)?;
        for number in SHORT_ROUNDS + 1..=SHORT_ROUNDS + count {
            let mut download = self.command(&self.agent, &homes[1], &server);
            download.env("OSSC_CACHE_DIR", &staging).args(["download", "--cache", "--quiet", "--no-fsync"]);
            let printed = cmd::output(download.arg(server.url(&key(number))))?;

            let folder = Path::new(printed.trim()).parent().context("no folder")?;
            fs::rename(folder, root.join(folder.file_name().context("no name")?))?;
        }
        cmd::run_quietly(&mut Command::new("sync"))?;

        let start = |home: &Path, number: usize| {
            let mut run = self.command(&self.agent, home, &server);
            until_line(run.arg("run").arg(&engine).args(["-m", &server.url(&key(number))]), home)
        };
        homes.iter().try_for_each(|home| start(home, 0).map(drop))?;

        let medians = |number_in: fn(usize) -> usize| {
            let mut times = [Vec::new(), Vec::new()];
            for round in 0..SHORT_ROUNDS {
                for turn in turns(round, times.len()) {
                    times[turn].push(start(&homes[turn], number_in(round))?);
                }
            }
            anyhow::Ok(times.map(|times| median(&sorted(times.into_iter()))))
        };
        Ok([medians(|_| 0)?, medians(|round| round + 1)?])
    }

    fn settings(&self) -> Settings {
        Settings { dialect: Dialect::S3, build: Some(self.server_build), ..Settings::default() }
    }

    fn home(&self, name: &str) -> Result<PathBuf> {
        let home = self.scratch.join(name);
        fs::create_dir(&home)?;
        Ok(home)
    }

    fn command(&self, program: &Path, home: &Path, server: &Server) -> Command {
        let mut command = cmd::die_with_parent(program);
        command.current_dir(self.scratch).env_clear().env("HOME", home).env("PATH", "/usr/bin:/bin");
        command.envs(server.environment("")).env_remove("OSSC_FROM");
        command
    }
}

/// Starts llama-server, and returns the seconds from `began` until it is healthy.
fn until_healthy(mut command: Command, home: &Path, began: Instant) -> Result<f64> {
    let sockets = tempfile::tempdir()?;
    let socket = sockets.path().join("llama.sock");
    let log = home.with_extension("log");
    command.arg("--host").arg(&socket).stdout(Stdio::null()).stderr(File::create(&log)?);
    let mut process = ChildGuard::spawn(&mut command)?;

    while !is_healthy(&socket) {
        ensure!(process.child().try_wait()?.is_none(), "the engine has ended: {}", fs::read_to_string(&log)?);
        thread::sleep(POLL_INTERVAL);
    }
    let seconds = began.elapsed().as_secs_f64();

    drop(process);
    wait_until_idle(home);
    Ok(seconds)
}

fn is_healthy(socket: &Path) -> bool {
    use std::io::Write as _;

    let Ok(mut stream) = std::os::unix::net::UnixStream::connect(socket) else { return false };
    let mut status = String::new();
    stream.write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n").is_ok()
        && BufReader::new(stream).read_line(&mut status).is_ok()
        && status.contains(" 200 ")
}

/// Returns the seconds until a command prints its first line.
fn until_line(command: &mut Command, home: &Path) -> Result<f64> {
    let log = home.with_extension("log");
    command.stdout(Stdio::piped()).stderr(File::create(&log)?);

    let began = Instant::now();
    let mut process = ChildGuard::spawn(command)?;
    let output = process.child().stdout.take().context("no standard output")?;
    let length = BufReader::new(output).read_line(&mut String::new())?;
    let seconds = began.elapsed().as_secs_f64();
    ensure!(length > 0, "the engine found no model: {}", fs::read_to_string(&log)?);

    process.child().wait()?;
    wait_until_idle(home);
    Ok(seconds)
}

fn wait_until_idle(home: &Path) {
    while engines::process_with(&[format!("HOME={}\0", home.display())]).is_some() {
        thread::sleep(POLL_INTERVAL);
    }
}
