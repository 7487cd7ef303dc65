//! Bench: cold and warm starts of real engines from a slow disk.
//!
//! The report is in docs/bench/starts.md.

use std::collections::hash_map::{Entry, HashMap};
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use xtask::cmd;
use xtask::server::{Dialect, Server, Settings};

use super::columns::{NetworkPath, distant};
use super::mount::Mount;
use super::slow_disk::SlowDisk;
use super::table::{median, sorted};
use super::{PREFIX, agent, engines, first_token, page, select, turns};
use crate::bench_pages::{self, Conditions, STARTS};

/// The link needs 20 s for the model, with one connection or with many.
const HUB: NetworkPath = distant(100, 60, 27);
const REPOSITORY: &str = "openai-community/gpt2";
const NOBODY: u32 = 65534;

/// The program that a table starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Engine {
    /// A script, whose model is in memory.
    Transformers,
    /// `vllm serve`, whose model is on the hub.
    Vllm,
}

/// The record that a start finds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Start {
    WithoutOssc,
    First,
    Recorded,
    RecordedAsRoot,
    /// It names files of the environment that no engine reads.
    Stale,
}

/// Whether the page cache is empty, the start, and its name.
type Case = (bool, Start, &'static str);

/// Each start with ossc is compared with the first row.
const RECORDED: &[Case] = &[
    (false, Start::WithoutOssc, "warm, without ossc"),
    (false, Start::Recorded, "warm, with the record"),
    (true, Start::Recorded, "cold, with the record"),
    (true, Start::RecordedAsRoot, "cold, with the record, as root"),
];
const UNRECORDED: &[Case] = &[
    (true, Start::WithoutOssc, "cold, without ossc"),
    (true, Start::First, "cold, first start"),
    (true, Start::Stale, "cold, with a stale record"),
];
const FROM_HUB: &[Case] =
    &[(true, Start::WithoutOssc, "cold, without ossc"), (true, Start::Recorded, "cold, with the record")];

/// The name of a table on the command line, its heading, its engine and its cases.
const TABLES: [(&str, &str, Engine, &[Case]); 3] = [
    ("transformers-recorded", "transformers with a record", Engine::Transformers, RECORDED),
    ("transformers-unrecorded", "transformers without a useful record", Engine::Transformers, UNRECORDED),
    ("first-command", "`vllm serve` with the model on a distant hub", Engine::Vllm, FROM_HUB),
];

/// The files of all starts.
struct Machine {
    /// On the slow disk, and root's.
    environment: PathBuf,
    home: PathBuf,
    model: PathBuf,
    hub: Server,
}

/// Seconds until the first token. Processor seconds and MiB from disks of the process that reads ahead.
type Sample = [f64; 3];

/// Measures the tables whose names begin with one of `names`, or all, and replaces them in the page. Returns them.
pub(super) fn report(names: &[String], rounds: usize, conditions: &Conditions) -> Result<String> {
    let (tables, (installed, bucket)) = (select(&TABLES, |table| table.0, names)?, engines::install_vllm()?);
    // An ordinary user may not reach the target folder.
    let scratch =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir_in("/var/tmp")?;
    let (disk, memory) = (
        SlowDisk::start(scratch.path(), 8, Some(1_000_000_000))?,
        Mount::tmpfs(scratch.path().join("model"), "mode=755")?,
    );
    let environment = disk.path().join("environment");
    cmd::run(Command::new("cp").arg("-a").arg(&installed).arg(&environment))?;
    cmd::run(Command::new("cp").arg("-rT").arg(bucket.join(PREFIX)).arg(memory.path()))?;
    fs::copy(agent::release_build(), environment.join("bin/ossc-agent"))?;
    engines::copy_vllm_command(&installed, &environment, &environment.join("bin/vllm"))?;
    fs::write(environment.join("answer.py"), first_token::TRANSFORMERS)?;
    let (directory, repository) = (Some(memory.path().to_owned()), Some(REPOSITORY.to_owned()));
    let hub =
        Server::start(&Settings { directory, repository, dialect: Dialect::HuggingFace, ..HUB.settings() })?;
    let machine =
        Machine { environment, home: disk.path().join("home"), model: memory.path().to_owned(), hub };
    let (mut records, mut report) = (HashMap::new(), String::new());
    for (name, heading, engine, cases) in tables {
        if let Entry::Vacant(record) = records.entry(*engine) {
            machine.measure(*engine, (true, Start::First, ""), None)?;
            record.insert(machine.saved_record()?);
        }
        let mut samples = vec![Vec::new(); cases.len()];
        for (round, turn) in
            (0..rounds).flat_map(|round| turns(round, cases.len()).map(move |turn| (round, turn)))
        {
            let sample = machine.measure(*engine, cases[turn], records.get(engine))?;
            eprintln!("{name}, round {round}, {}: {sample:.2?}", cases[turn].2);
            samples[turn].push(sample);
        }
        let columns =
            format!("{rounds} rounds, seconds | ratio | processor, s | read, MiB |\n|---|---|---|---|---|");
        let section = format!("### {heading}\n\n{conditions}\n| | {columns}\n{}\n", rows(cases, &samples));
        bench_pages::publish(STARTS, &section, conditions)?;
        report += &section;
    }
    Ok(report)
}

fn rows(cases: &[Case], samples: &[Vec<Sample>]) -> String {
    let (mut rows, mut without) = (String::new(), f64::NAN);
    for ((_, start, name), samples) in cases.iter().zip(samples) {
        let [seconds, processor, read] =
            [0, 1, 2].map(|at| median(&sorted(samples.iter().map(|sample| sample[at]))));
        rows += &format!("| {name} | {} |", page::seconds(samples.iter().map(|sample| sample[0])));
        if *start == Start::WithoutOssc {
            (without, rows) = (seconds, rows + " | | |\n");
        } else {
            rows += &format!(" {:.2} | {processor:.2} | {read:.0} |\n", seconds / without);
        }
    }
    rows
}

impl Machine {
    fn records(&self) -> PathBuf {
        self.home.join(".local/state/ossc/starts")
    }

    /// The path and the contents of the only record.
    fn saved_record(&self) -> Result<(PathBuf, Value)> {
        let path = fs::read_dir(self.records())?.next().context("the start has left no record")??.path();
        Ok((path.clone(), serde_json::from_slice(&fs::read(path)?)?))
    }

    /// Gives the user of a start a new home folder with its record.
    fn prepare_home(&self, start: Start, record: Option<&(PathBuf, Value)>) -> Result<u32> {
        cmd::run_quietly(Command::new("rm").arg("-rf").arg(&self.home))?;
        fs::create_dir_all(self.records())?;
        if let Some((path, mut record)) = record.cloned().filter(|_| start != Start::First) {
            if start == Start::Stale {
                let headers = cmd::output(
                    Command::new("find").arg(&self.environment).args(["-type", "f", "-name", "*.h"]),
                )?;
                record["steps"] = headers.lines().map(|path| json!([path, 0])).collect();
            }
            fs::write(path, record.to_string())?;
        }
        let user = if start == Start::RecordedAsRoot { 0 } else { NOBODY };
        for path in cmd::output(Command::new("find").arg(&self.home))?.lines() {
            chown(path, Some(user), Some(user))?;
        }
        Ok(user)
    }

    fn measure(
        &self,
        engine: Engine,
        (is_cold, start, _): Case,
        record: Option<&(PathBuf, Value)>,
    ) -> Result<Sample> {
        let (user, port) = (self.prepare_home(start, record)?, first_token::free_port()?);
        let is_script = engine == Engine::Transformers;
        let model = if is_script { self.model.to_string_lossy() } else { REPOSITORY.into() };
        let program = if is_script {
            format!("python3 {}/answer.py {model}", self.environment.display())
        } else {
            format!("vllm serve {model} --host 127.0.0.1 --port {port} --max-model-len 512 --enforce-eager")
        };
        let mut command = Command::new("/usr/bin/env");
        command
            .args(["ossc-agent", "run"].iter().filter(|_| start != Start::WithoutOssc))
            .args(program.split(' '));
        command.env_clear().env("PATH", format!("{}/bin:/usr/bin:/bin", self.environment.display()));
        command.env("HOME", &self.home).env("TMPDIR", &self.home).env("HF_ENDPOINT", self.hub.endpoint());
        command.envs([
            ("VLLM_NO_USAGE_STATS", "1"),
            ("VLLM_CPU_KVCACHE_SPACE", "1"),
            ("HF_HUB_DISABLE_XET", "1"),
        ]);
        let log = self.model.with_file_name("log");
        command.uid(user).gid(user).process_group(0).current_dir(&self.home).stderr(fs::File::create(&log)?);
        command.stdout(if is_script {
            Stdio::piped()
        } else {
            fs::File::options().append(true).open(&log)?.into()
        });
        cmd::run_quietly(&mut Command::new("sync"))?;
        if is_cold {
            fs::write("/proc/sys/vm/drop_caches", "3")?;
        }
        let (began, mut child) = (Instant::now(), command.spawn()?);
        let answered = first_token::wait(&mut child, port, &model).map(|_| began.elapsed().as_secs_f64());
        let [processor, read] =
            self.readahead_process().and_then(|process| usage(&process)).unwrap_or_default();
        cmd::run_quietly(Command::new("kill").args(["-KILL", "--", &format!("-{}", child.id())])).ok();
        child.wait()?;
        while self.readahead_process().is_some() {
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok([answered.with_context(|| fs::read_to_string(log).unwrap_or_default())?, processor, read])
    }

    /// Its folder in /proc.
    fn readahead_process(&self) -> Option<PathBuf> {
        engines::process_with(&[
            "OSSC_RUN_ROLE=readahead".to_owned(),
            format!("HOME={}", self.home.display()),
        ])
    }
}

/// Processor seconds and MiB from disks (proc_pid_stat(5), proc_pid_io(5)).
fn usage(process: &Path) -> Option<[f64; 2]> {
    let (stat, io) =
        (fs::read_to_string(process.join("stat")).ok()?, fs::read_to_string(process.join("io")).ok()?);
    let ticks: f64 =
        stat.rsplit(')').next()?.split_whitespace().skip(11).take(2).flat_map(str::parse::<f64>).sum();
    let bytes: f64 = io.lines().find_map(|line| line.strip_prefix("read_bytes: "))?.parse().ok()?;
    Some([ticks / 100.0, bytes / f64::from(1 << 20)])
}
