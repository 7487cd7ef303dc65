//! Bench: what `run` adds to a start whose model is already complete.
//!
//! The engine is a shell script that opens each shard, because the start of a real one varies by more than `run` may
//! cost. The report is in docs/bench/starts.md.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xtask::cmd::{self, ChildGuard};
use xtask::server::{Dialect, REPOSITORY, Server, Settings, parse_log};

use super::table::{median, sorted};
use super::{Args, PREFIX, agent, engines, turns};
use crate::bench_pages::Conditions;

/// The time that `run` may add.
const TARGET_MS: f64 = 50.0;
const DEFAULT_ROUNDS: usize = 21;
const SHARDS: usize = 30;
const SHARD_BYTES: u64 = 2 << 20;
/// User and group `nobody`.
const ORDINARY_USER: u32 = 65534;
/// How long the engine serves, so that the requests of `run`'s helpers are counted, too.
const SERVING_TIME: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Leaves out the log line for each file.
const QUIET: &str = "--log-level=error";
/// Stands for vLLM. It prints the folder of its model when it has opened all shards, and serves until its input ends.
const ENGINE: &str = r#"#!/bin/sh -e
case $2 in /*) cd "$2" ;; *) cd "$HUB_SNAPSHOT" ;; esac
head -q -c 1 *.safetensors >/dev/null
pwd
read -r _ || true
"#;

/// How the command names its model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Naming {
    Url,
    Folder,
    Hub,
}

/// A row of the table.
struct Row {
    title: &'static str,
    naming: Naming,
    user: u32,
}

const ROWS: [Row; 6] = [
    Row { title: "a bucket's URL", naming: Naming::Url, user: ORDINARY_USER },
    Row { title: "`--from` and `--model-dir`", naming: Naming::Folder, user: ORDINARY_USER },
    Row { title: "a hub's name", naming: Naming::Hub, user: ORDINARY_USER },
    Row { title: "a bucket's URL, as root", naming: Naming::Url, user: 0 },
    Row { title: "`--from` and `--model-dir`, as root", naming: Naming::Folder, user: 0 },
    Row { title: "a hub's name, as root", naming: Naming::Hub, user: 0 },
];

/// The source and the home directory of a row.
struct Site<'a> {
    row: &'a Row,
    /// The folder with the agent and the engine.
    programs: &'a Path,
    home: PathBuf,
    server: Server,
    request_log: PathBuf,
}

/// One start of the engine.
struct Start {
    milliseconds: f64,
    requests: usize,
    /// Where the engine has found its model.
    folder: String,
}

/// Runs the measurement and returns the report.
pub(super) fn report(args: &Args, conditions: &Conditions) -> Result<String> {
    let rounds = args.rounds.map_or(DEFAULT_ROUNDS, |rounds| rounds as usize);
    let (agent, server_build) = match args.agent.first() {
        Some(agent) => (agent.clone(), "debug"),
        None => (agent::release_build(), "release"),
    };

    // An ordinary user may not reach the target folder.
    let public =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir_in("/var/tmp")?;
    let programs = public.path();
    fs::copy(agent, programs.join("ossc-agent"))?;
    fs::write(programs.join("vllm"), ENGINE)?;
    fs::set_permissions(programs.join("vllm"), Permissions::from_mode(0o755))?;

    let mut table = String::new();
    for (number, row) in ROWS.iter().enumerate() {
        let home = programs.join(format!("home-{number}"));
        table += &Site::new(row, programs, home, server_build)?.measure(rounds)?;
    }

    Ok(format!(
        "## A start with a complete copy\n\n\
         Written by `cargo xtask bench --complete`. Medians of {rounds} rounds, in which the engine alone and `run` take turns.\n\n\
         {conditions}\n\
         The engine is a shell script named `vllm`, and its time ends when it has opened {SHARDS} shards that are in the page cache. \
         The source is the test server on the same machine, so a distant one adds its latency for each request that the engine has to wait for. \
         The target is {TARGET_MS} ms, and no more requests than one listing takes. The table has the most requests of any round.\n\n\
         | the command has | alone, ms | with `run`, ms | added, ms | requests | of one listing | within the target |\n\
         |---|---|---|---|---|---|---|\n{table}"
    ))
}

impl<'a> Site<'a> {
    fn new(row: &'a Row, programs: &'a Path, home: PathBuf, server_build: &'static str) -> Result<Self> {
        fs::create_dir(&home)?;
        chown(&home, Some(row.user), Some(row.user))?;

        let (dialect, prefix) = match row.naming {
            Naming::Url | Naming::Folder => (Dialect::S3, PREFIX),
            Naming::Hub => (Dialect::HuggingFace, ""),
        };
        let shard = |number| (format!("{prefix}model-{number:05}-of-{SHARDS:05}.safetensors"), SHARD_BYTES);
        let request_log = home.with_extension("log");
        let server = Server::start(&Settings {
            synthetic: (1..=SHARDS).map(shard).collect(),
            dialect,
            public: row.naming == Naming::Hub,
            log: Some(request_log.clone()),
            build: Some(server_build),
            ..Settings::default()
        })?;

        Ok(Self { row, programs, home, server, request_log })
    }

    /// Loads the model, times the later starts, and returns the row of the table.
    fn measure(&self, rounds: usize) -> Result<String> {
        let listing_requests = self.listing_requests()?;
        if self.row.naming == Naming::Hub {
            // The script has no client that would wait for the files.
            cmd::output(self.command("ossc-agent").args(["download", &self.url(), QUIET]))?;
        }
        let folder = self.start(self.with_run()?)?.folder;

        let mut starts = [Vec::new(), Vec::new()];
        for round in 0..rounds {
            for turn in turns(round, starts.len()) {
                let command = if turn == 0 { self.alone(&folder) } else { self.with_run()? };
                starts[turn].push(self.start(command)?);
            }
        }

        let [alone, with_run] =
            starts.each_ref().map(|starts| median(&sorted(starts.iter().map(|start| start.milliseconds))));
        let added = with_run - alone;
        let requests = starts[1].iter().map(|start| start.requests).max().unwrap_or(0);
        let verdict = if added <= TARGET_MS && requests <= listing_requests { "yes" } else { "**no**" };

        let title = self.row.title;
        Ok(format!(
            "| {title} | {alone:.0} | {with_run:.0} | {added:.0} | {requests} | {listing_requests} | {verdict} |\n"
        ))
    }

    fn url(&self) -> String {
        match self.row.naming {
            Naming::Url | Naming::Folder => self.server.url(PREFIX),
            Naming::Hub => format!("hf://{REPOSITORY}"),
        }
    }

    /// The requests of a dry run into an empty folder, which lists the source and does nothing else.
    fn listing_requests(&self) -> Result<usize> {
        let mut dry_run = self.command("ossc-agent");
        cmd::output(dry_run.args(["download", "--dry-run", &self.url(), "empty", QUIET]))?;

        // The server logs a request after its response.
        thread::sleep(SERVING_TIME);
        self.requests()
    }

    fn requests(&self) -> Result<usize> {
        Ok(parse_log(&fs::read_to_string(&self.request_log)?)?.len())
    }

    fn alone(&self, folder: &str) -> Command {
        let mut command = self.command("vllm");
        command.args(["serve", folder]);
        command
    }

    fn with_run(&self) -> Result<Command> {
        let mut command = self.command("ossc-agent");
        command.arg("run");

        match self.row.naming {
            Naming::Url => command.args(["vllm", "serve", &self.url()]),
            Naming::Folder => {
                let folder = self.home.join("model");
                command.args(["--from", &self.url(), "--model-dir"]).arg(&folder);
                command.args(["vllm", "serve"]).arg(&folder)
            }
            Naming::Hub => command.args(["vllm", "serve", REPOSITORY]).env("HUB_SNAPSHOT", self.snapshot()?),
        };
        Ok(command)
    }

    /// The folder in which the hub's client would find the model.
    fn snapshot(&self) -> Result<PathBuf> {
        let name = format!("models--{}", REPOSITORY.replace('/', "--"));
        let model = self.home.join(".cache/huggingface/hub").join(name);
        let commit = fs::read_to_string(model.join("refs/main")).context("the hub's cache has no model")?;
        Ok(model.join("snapshots").join(commit))
    }

    fn command(&self, program: &str) -> Command {
        let mut command = cmd::die_with_parent(self.programs.join(program));
        command.uid(self.row.user).gid(self.row.user).current_dir(&self.home).env_clear();
        command.env("HOME", &self.home).env("OSSC_STATE_DIR", self.home.join("state"));
        command.env("PATH", format!("{}:/usr/bin:/bin", self.programs.display()));

        if self.row.naming == Naming::Hub {
            command.env("HF_ENDPOINT", self.server.endpoint());
        } else {
            command.envs(self.server.environment(PREFIX)).env_remove("OSSC_FROM");
        }
        command
    }

    /// Times a start until the engine has its model. Returns when all its processes have exited.
    fn start(&self, mut command: Command) -> Result<Start> {
        let log = self.home.with_extension("stderr");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(fs::File::create(&log)?);
        let earlier_requests = self.requests()?;

        let began = Instant::now();
        let mut process = ChildGuard::spawn(&mut command)?;
        let output = process.child().stdout.take().context("no standard output")?;
        let mut folder = String::new();
        BufReader::new(output).read_line(&mut folder)?;
        let milliseconds = began.elapsed().as_secs_f64() * 1000.0;
        ensure!(!folder.is_empty(), "the engine found no model: {}", fs::read_to_string(&log)?);

        thread::sleep(SERVING_TIME);
        // This closes the engine's input.
        process.child().wait()?;
        while engines::process_with(&[format!("HOME={}\0", self.home.display())]).is_some() {
            thread::sleep(POLL_INTERVAL);
        }

        let requests = self.requests()? - earlier_requests;
        Ok(Start { milliseconds, requests, folder: folder.trim_end().to_owned() })
    }
}
