//! Bench: how long a program waits for the shards that it maps during a load.
//!
//! `awaited` measures one shard on a full link, and `order` a second start that follows the learned order. This file
//! starts the program, xtask/bench/mapper.c, with `ossc-agent run`.

mod awaited;
mod order;

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Read as _};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use tempfile::TempDir;
use xtask::agent_log::{Event, LOAD_COMPLETED};
use xtask::cmd::{self, ChildGuard};
use xtask::server::Server;

use super::table::sorted;
use super::{Args, PREFIX, agent, compile, engines, select, table};
use crate::bench_pages::{self, Conditions, STARTS};

/// User and group `nobody`.
const NOBODY: u32 = 65534;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A table of the page.
#[derive(Debug)]
pub(super) enum Case {
    Awaited(&'static awaited::Link),
    Order,
}

const CASES: [Case; 4] = [
    Case::Awaited(&awaited::SLOW_STORE),
    Case::Awaited(&awaited::SLOW_TCP),
    Case::Awaited(&awaited::GIGABIT_TCP),
    Case::Order,
];

/// Where the program waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Kernel,
    Library,
}

impl Way {
    const ALL: [Self; 2] = [Self::Kernel, Self::Library];

    fn title(self) -> &'static str {
        match self {
            Self::Kernel => "in the kernel, with the probes",
            Self::Library => "in the library, without root",
        }
    }
}

/// What the program does.
#[derive(Debug, Clone, Copy)]
struct Mapper<'a> {
    /// Its time before the first file, and between two files.
    start_ms: u32,
    work_ms: u32,
    files: &'a [String],
    /// Whether it keeps running until the load is complete.
    outlives_load: bool,
}

/// The seconds of one start.
#[derive(Debug, Clone, Copy)]
struct Times {
    waited: f64,
    /// `None` if the program did not wait for the end of the load.
    load: Option<f64>,
}

/// The programs, in a folder that every user can enter.
struct Bench {
    public: TempDir,
    /// Directory below `target` with the test server.
    server_build: Option<&'static str>,
    rounds: usize,
}

/// The cases whose names begin with one of `names`, or all.
pub(super) fn cases(names: &[String]) -> Result<Vec<&'static Case>> {
    let name = |case: &Case| match case {
        Case::Awaited(link) => link.name,
        Case::Order => "order",
    };
    select(&CASES, name, names)
}

/// Runs the measurement and returns the report.
pub(super) fn report(args: &Args, conditions: &Conditions) -> Result<String> {
    let public =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir_in("/var/tmp")?;
    let agent = args.agent.first().cloned().unwrap_or_else(agent::release_build);
    fs::copy(agent, public.path().join("ossc-agent"))?;
    fs::copy(compile("mapper.c")?, public.path().join("mapper"))?;
    let server_build = (!args.agent.is_empty()).then_some("debug");
    let bench = Bench { public, server_build, rounds: args.rounds() };

    let mut text = String::new();
    for case in cases(&args.columns)? {
        let section = match case {
            Case::Awaited(link) => awaited::section(&bench, link, conditions)?,
            Case::Order => order::section(&bench, conditions)?,
        };
        bench_pages::publish(STARTS, &section, conditions)?;
        text += &section;
    }
    Ok(text)
}

impl Bench {
    /// An empty home for the starts of one way. It holds the model and the learned order.
    fn home(&self, way: Way) -> Result<TempDir> {
        let home = tempfile::tempdir_in(self.public.path())?;
        if way == Way::Library {
            chown(home.path(), Some(NOBODY), Some(NOBODY))?;
        }
        Ok(home)
    }

    /// Starts the program with an empty model directory, and waits until all processes of ossc have ended.
    fn start(&self, way: Way, home: &Path, server: &Server, mapper: Mapper<'_>) -> Result<Times> {
        let model_dir = home.join("model");
        let mut command = cmd::die_with_parent(self.public.path().join("ossc-agent"));
        command.args(["run", "--no-warm", "--on-disk", "--log-format=json", "--log-level=info"]);
        match way {
            Way::Kernel => command.arg("--sudo"),
            Way::Library => command.arg("--ld-preload=on").uid(NOBODY).gid(NOBODY),
        };

        let files: Vec<PathBuf> = mapper.files.iter().map(|name| model_dir.join(name)).collect();
        command.arg(self.public.path().join("mapper"));
        command.args([mapper.start_ms, mapper.work_ms].map(|ms| ms.to_string())).args(files);
        command.env_clear().envs(server.environment(PREFIX)).env("PATH", "/usr/bin:/bin");
        command.env("HOME", home).env("MODEL_DIR", &model_dir).env("OSSC_STATE_DIR", home.join("state"));
        command.current_dir(home).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

        let began = Timestamp::now();
        let mut process = ChildGuard::spawn(&mut command)?;
        let child = process.child();
        let mut log = BufReader::new(child.stderr.take().context("`run` has no log")?);
        let load = mapper.outlives_load.then(|| end_of_load(&mut log)).transpose()?;

        drop(child.stdin.take());
        let mut rest = String::new();
        log.read_to_string(&mut rest)?;
        let output = std::io::read_to_string(child.stdout.take().context("`run` has no output")?)?;
        let status = child.wait()?;
        ensure!(status.success(), "`run` failed: {status}\n{rest}");

        while engines::process_with(&[format!("HOME={}\0", home.display())]).is_some() {
            thread::sleep(POLL_INTERVAL);
        }
        fs::remove_dir_all(&model_dir)?;

        let waited = output.trim().parse().context("the program printed no time")?;
        Ok(Times { waited, load: load.map(|end| end.duration_since(began).as_secs_f64()) })
    }
}

/// Reads the log up to the end of the load, and returns the time of that.
fn end_of_load(log: &mut impl BufRead) -> Result<Timestamp> {
    let mut text = String::new();
    for line in log.lines() {
        let line = line?;
        if let Some(event) = Event::parse(&line).filter(|event| event.is(LOAD_COMPLETED)) {
            return Ok(event.timestamp);
        }
        text += &format!("{line}\n");
    }
    anyhow::bail!("the load did not complete:\n{text}")
}

fn median(seconds: &[f64]) -> f64 {
    table::median(&sorted(seconds.iter().copied()))
}

/// The median, with the shortest and the longest time.
fn cell(seconds: &[f64]) -> String {
    let shortest = seconds.iter().copied().fold(f64::INFINITY, f64::min);
    let longest = seconds.iter().copied().fold(0.0, f64::max);
    format!("{:.2} ({shortest:.2}-{longest:.2})", median(seconds))
}
