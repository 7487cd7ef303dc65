//! Bench: how the time grows with ten times the JSON keys, traced files or objects.
//!
//! Each case runs with a small and a large input. A cost that grows with the square shows as a ratio far above ten. The report is
//! docs/bench/scaling.md.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::{Map, json};
use xtask::cmd;
use xtask::server::{Dialect, KEY_ID, KEY_SECRET, Server, Settings};

use super::table::{median, sorted};
use super::{Args, PREFIX, agent, select, turns};
use crate::bench_pages::Conditions;

/// The large input of a case is this many times the small one.
const GROWTH: usize = 10;
/// The large input may take this many times as long as the small one.
const MAX_RATIO: f64 = 12.0;
/// All objects have this size, so that no size tells a changed object from another one.
const OBJECT_BYTES: usize = 4096;
/// The smallest file that `trace` takes for weights.
const WEIGHTS_BYTES: u64 = 64 << 10;
/// Leaves out the log line for each file.
const QUIET: &str = "--log-level=error";

/// What a case runs.
#[derive(Debug, Clone, Copy)]
enum Work {
    /// Downloads one file from a registry, with so many other logins in Docker's configuration.
    Logins,
    /// Traces a program that opens so many files of weights.
    TraceFound,
    /// The same, with their folder as `--path`.
    TraceNamed,
    /// Loads so many objects into an empty directory, and then again after each of them has changed.
    Update(Loader),
}

#[derive(Debug, Clone, Copy)]
enum Loader {
    Download,
    Agent,
}

#[derive(Debug)]
pub(super) struct Case {
    name: &'static str,
    work: Work,
    /// The size of the small input.
    count: usize,
    /// The label of each time that the case measures.
    rows: &'static [&'static str],
}

const CASES: [Case; 5] = [
    Case { name: "json", work: Work::Logins, count: 20_000, rows: &["logins in Docker's `config.json`"] },
    Case { name: "trace-found", work: Work::TraceFound, count: 1600, rows: &["weights that `trace` finds"] },
    Case { name: "trace-path", work: Work::TraceNamed, count: 1600, rows: &["files below `trace --path`"] },
    Case {
        name: "update-download",
        work: Work::Update(Loader::Download),
        count: 1000,
        rows: &["objects of a first `download`", "objects of its update"],
    },
    Case {
        name: "update-agent",
        work: Work::Update(Loader::Agent),
        count: 1000,
        rows: &["objects of the agent's first load", "objects of its update"],
    },
];

/// The cases whose names begin with one of `prefixes`, or all.
pub(super) fn cases(prefixes: &[String]) -> Result<Vec<&'static Case>> {
    select(&CASES, |case| case.name, prefixes)
}

/// Runs the measurement and returns the report.
pub(super) fn report(args: &Args, conditions: &Conditions, scratch: &Path) -> Result<String> {
    let bench = match args.agent.first() {
        Some(agent) => Bench { agent: std::path::absolute(agent)?, server_build: "debug", scratch },
        None => Bench { agent: agent::release_build(), server_build: "release", scratch },
    };
    let rounds = args.rounds();

    let mut table = String::new();
    for case in cases(&args.columns)? {
        table += &bench.measure(case, rounds)?;
    }

    Ok(format!(
        "## Ten times the input\n\n\
         Written by `cargo xtask bench --scaling`. Medians of {rounds} interleaved rounds, from the start of the process to its exit.\n\n\
         {conditions}\n\
         | input | small | seconds | large | seconds | ratio | at most {MAX_RATIO} |\n|---|---|---|---|---|---|---|\n{table}"
    ))
}

struct Bench<'a> {
    agent: PathBuf,
    /// The directory below `target` with the test server.
    server_build: &'static str,
    scratch: &'a Path,
}

/// The files and servers of one case and size.
struct Input {
    count: usize,
    folder: PathBuf,
    /// One for each version of the source.
    servers: Vec<Server>,
}

impl Bench<'_> {
    /// Returns the rows of a case. Its two sizes take turns.
    fn measure(&self, case: &Case, rounds: usize) -> Result<String> {
        let inputs = [self.prepare(case, case.count)?, self.prepare(case, case.count * GROWTH)?];
        let mut samples = [Vec::new(), Vec::new()];

        for round in 0..rounds {
            for size in turns(round, inputs.len()) {
                let input = &inputs[size];
                // These stay until the end, because removing them would keep the disk busy during the next run.
                let directory = input.folder.join(format!("round-{round}"));
                fs::create_dir(&directory)?;

                let seconds = self.run(case.work, input, &directory)?;
                eprintln!("round {round}, {} with {}: {seconds:.2?} s", case.name, input.count);
                samples[size].push(seconds);
            }
        }

        let mut rows = String::new();
        for (row, label) in case.rows.iter().enumerate() {
            let [small, large] =
                samples.each_ref().map(|rounds| median(&sorted(rounds.iter().map(|seconds| seconds[row]))));
            let ratio = large / small;
            let verdict = if ratio <= MAX_RATIO { "yes" } else { "**no**" };

            rows += &format!(
                "| {label} | {} | {small:.2} | {} | {large:.2} | {ratio:.1} | {verdict} |\n",
                inputs[0].count, inputs[1].count
            );
        }
        Ok(rows)
    }

    fn prepare(&self, case: &Case, count: usize) -> Result<Input> {
        let folder = self.scratch.join(format!("{}-{count}", case.name));
        fs::create_dir(&folder)?;

        let mut servers = Vec::new();
        match case.work {
            Work::Logins => {
                let registry = self.serve(&folder.join("model"), Dialect::Registry, 1, "v1")?;
                write_logins(&folder.join("config.json"), &registry, count)?;
                servers.push(registry);
            }
            Work::TraceFound | Work::TraceNamed => write_weights(&folder.join("weights"), count)?,
            Work::Update(_) => {
                for version in ["v1", "v2"] {
                    servers.push(self.serve(&folder.join(version), Dialect::Oss, count, version)?);
                }
            }
        }
        Ok(Input { count, folder, servers })
    }

    /// Writes the objects of a version into `directory`, and starts a server for them.
    fn serve(&self, directory: &Path, dialect: Dialect, count: usize, version: &str) -> Result<Server> {
        let model = directory.join(PREFIX);
        fs::create_dir_all(&model)?;
        for number in 0..count {
            fs::write(model.join(object_name(number)), object_text(number, version))?;
        }

        let directory = Some(directory.to_owned());
        Server::start(&Settings { directory, dialect, build: Some(self.server_build), ..Settings::default() })
    }

    /// Runs a case once in an empty directory. Returns the seconds of each of its rows.
    fn run(&self, work: Work, input: &Input, directory: &Path) -> Result<Vec<f64>> {
        match work {
            Work::Logins => {
                let mut download = self.command(directory);
                download.args(["download", &input.servers[0].url(PREFIX), "model", QUIET]);
                Ok(vec![time(download.env("DOCKER_CONFIG", &input.folder))?])
            }
            Work::TraceFound => Ok(vec![self.trace(input, &[], directory)?]),
            Work::TraceNamed => Ok(vec![self.trace(input, &["--path", "../weights"], directory)?]),
            Work::Update(loader) => {
                let first = self.load(loader, &input.servers[0], directory)?;
                expect_version(directory, input.count, "v1")?;

                let update = self.load(loader, &input.servers[1], directory)?;
                expect_version(directory, input.count, "v2")?;
                Ok(vec![first, update])
            }
        }
    }

    fn trace(&self, input: &Input, options: &[&str], directory: &Path) -> Result<f64> {
        let mut trace = self.command(directory);
        trace.args(["trace", "--format", "json", "--output", "trace.json"]).args(options);
        // A single process would open the files faster than the trace can record them.
        trace.args(["--", "sh", "-c", "find ../weights -type f | xargs -n 20 head -q -c 0"]);
        let seconds = time(&mut trace)?;

        let records = fs::read_to_string(directory.join("trace.json"))?;
        let files = records.lines().filter(|line| line.contains(r#""type":"file_summary""#)).count();
        ensure!(files == input.count, "the trace has {files} files instead of {}", input.count);
        Ok(seconds)
    }

    fn load(&self, loader: Loader, server: &Server, directory: &Path) -> Result<f64> {
        let mut load = self.command(directory);
        load.envs(server.environment(PREFIX));
        match loader {
            Loader::Download => load.args(["download", &server.url(PREFIX), "model"]),
            Loader::Agent => {
                fs::create_dir_all(directory.join("model"))?;
                load.args(["--exit-when-complete", "--model-dir", "model", "--state-dir", "state"])
            }
        };
        time(load.arg(QUIET))
    }

    fn command(&self, directory: &Path) -> Command {
        let mut command = cmd::die_with_parent(&self.agent);
        command.current_dir(directory).env_remove("SUDO_UID").stdout(Stdio::null());
        command
    }
}

/// Runs a command after the disk has stored all earlier writes, and returns its seconds.
fn time(command: &mut Command) -> Result<f64> {
    cmd::run_quietly(&mut Command::new("sync"))?;

    let started = Instant::now();
    cmd::run_quietly(command)?;
    Ok(started.elapsed().as_secs_f64())
}

fn object_name(number: usize) -> String {
    format!("{number:05}.bin")
}

fn object_text(number: usize, version: &str) -> String {
    format!("{version} {number:<width$}", width = OBJECT_BYTES - version.len() - 1)
}

fn expect_version(directory: &Path, count: usize, version: &str) -> Result<()> {
    for number in 0..count {
        let path = directory.join("model").join(object_name(number));
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        ensure!(text == object_text(number, version), "{} is not of {version}", path.display());
    }
    Ok(())
}

/// Writes a configuration of Docker with the login for `registry`, and `count` others.
fn write_logins(path: &Path, registry: &Server, count: usize) -> Result<()> {
    let mut logins = Map::new();
    for number in 0..count {
        logins.insert(format!("registry-{number}.example.com"), json!({"auth": "dTpw"}));
    }

    let host = registry.endpoint().trim_start_matches("http://");
    logins.insert(host.to_owned(), json!({"username": KEY_ID, "password": KEY_SECRET}));
    Ok(fs::write(path, json!({"auths": logins}).to_string())?)
}

/// Creates sparse files of one size.
fn write_weights(folder: &Path, count: usize) -> Result<()> {
    fs::create_dir(folder)?;
    for number in 0..count {
        fs::File::create(folder.join(object_name(number)))?.set_len(WEIGHTS_BYTES)?;
    }
    Ok(())
}
