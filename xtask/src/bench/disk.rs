//! Bench: starts llama.cpp on slow and small disks. The report is docs/bench/disk.md.

use std::collections::HashSet;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::contenders::Tool;
use super::engines::{self, Engine};
use super::memory::MemoryReserve;
use super::mount::Mount;
use super::results::{Cell, Measured, Results};
use super::slow_disk::SlowDisk;
use super::table::{median, sorted};
use super::{PREFIX, agent, first_token, machine, quotes};
use crate::cmd::{self, ChildGuard};
use crate::server::{Dialect, Server, Settings};
use crate::setup;

const LINK_SECONDS: u64 = 10;
const DIRTY_PERCENT: u64 = 30;
/// The title of each disk, its GiB, and how many times slower than the link it is.
const DISKS: [(&str, u32, u64); 3] =
    [("a sixth of the link", 4, 6), ("a thirtieth", 4, 30), ("smaller than the model", 1, 6)];
const AS_USER: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";
/// The title of each start, whether root makes it, and the words in front of the engine. The last one runs only on the first disk.
/// The READMEs quote it, and the first one.
const STARTS: [(&str, bool, &str); 4] = [
    ("`run` as a user", false, "ossc-agent run"),
    ("`run` as root", true, "ossc-agent run"),
    ("the Connector's line as a user", false, "env LD_PRELOAD=$BIN/libossc_preload.so ENABLE_CONNECTOR=1"),
    (
        "download first, s5cmd",
        false,
        r#"sh -c 's5cmd --endpoint-url $AWS_ENDPOINT_URL cp "$OSSC_FROM*" $MODEL_DIR/ && exec "$@"' sh"#,
    ),
];
const POLL: Duration = Duration::from_millis(10);

/// The machine's dirty limit, until this is dropped.
struct DirtyLimit {
    path: &'static str,
    before: String,
}

impl DirtyLimit {
    fn set(bytes: u64) -> Result<Self> {
        // Writing one of the two settings clears the other.
        let (absolute, relative) = ("/proc/sys/vm/dirty_bytes", "/proc/sys/vm/dirty_ratio");
        let path = if fs::read_to_string(absolute)?.trim() == "0" { relative } else { absolute };
        let before = fs::read_to_string(path)?;
        fs::write(absolute, bytes.to_string())?;
        Ok(Self { path, before })
    }
}

impl Drop for DirtyLimit {
    fn drop(&mut self) {
        fs::write(self.path, &self.before).ok();
    }
}

/// Runs the measurement and returns the report. `only_quoted`: only the starts that the READMEs quote.
pub(super) fn report(
    rounds: usize,
    only_quoted: bool,
    agent: Option<&Path>,
    load: &str,
    scratch: &Path,
) -> Result<String> {
    let machine = machine::describe(scratch, load)?;
    // An ordinary user may reach neither the target folder nor the project's cache folder.
    let public =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir_in("/var/tmp")?;
    let (bin, engine) = (public.path(), Engine::llama(scratch.join("bucket"))?);
    let _llama = Mount::read_only(bin.join("llama"), &engines::install_llama()?)?;
    fs::copy(agent.unwrap_or(&agent::release_build()), bin.join("ossc-agent"))?;
    fs::copy(setup::contender_wheels()?.join("s5cmd/bin/s5cmd"), bin.join("s5cmd"))?;
    cmd::run(
        Command::new(bin.join("ossc-agent"))
            .args(["connector", "install"])
            .arg(bin.join("libossc_preload.so")),
    )?;
    let rate = engine.bytes / LINK_SECONDS;
    let start_server = |dialect| {
        let server = Server::start(&Settings {
            directory: Some(engine.bucket.clone()),
            rate: Some(rate),
            dialect,
            build: agent.map(|_| "debug"),
            ..Settings::default()
        })?;
        // The server computes the checksums of the files for their first load.
        let mut first = Command::new(bin.join("ossc-agent"));
        cmd::run(
            first
                .envs(server.environment(PREFIX))
                .args(["download", &server.url(PREFIX)])
                .arg(scratch.join("first")),
        )?;
        fs::remove_dir_all(scratch.join("first"))?;
        anyhow::Ok(server)
    };
    let (oss, s3) = (start_server(Dialect::Oss)?, start_server(Dialect::S3)?);
    let start_disk = |(index, (_, gib, divisor))| {
        SlowDisk::start(&bin.join(format!("disk{index}")), gib, Some(rate * 8 / divisor))
    };
    let disks: Vec<_> = DISKS.into_iter().enumerate().map(start_disk).collect::<Result<_>>()?;
    let _limit = DirtyLimit::set(engine.bytes / 100 * DIRTY_PERCENT)?;
    let mut samples = STARTS.map(|_| DISKS.map(|_| Vec::new()));
    for round in 0..rounds {
        for (column, disk) in disks.iter().enumerate() {
            for (row, ((title, is_root, words), samples)) in STARTS.iter().zip(&mut samples).enumerate() {
                let is_last = row + 1 == STARTS.len();
                let is_quoted = column == 0 && (row == 0 || is_last);
                if !is_quoted && (only_quoted || is_last) {
                    continue;
                }
                let line = format!("{} {words}", if *is_root { "" } else { AS_USER });
                let times = measure(&line, &engine, if is_last { &s3 } else { &oss }, bin, &disk.path())?;
                eprintln!("round {round}, {}, {title}: {times:.2?}", DISKS[column].0);
                samples[column].push(times);
            }
        }
    }
    if rounds >= quotes::MIN_ROUNDS {
        let cell = |(tool, row): (_, usize)| Cell {
            tool,
            seconds: samples[row][0].iter().map(|times| times[1]).collect(),
            memory_mib: None,
        };
        let mut results = Results::read(&cmd::root())?;
        results.insert(Measured {
            name: quotes::SLOW_DISK.to_owned(),
            setting: format!("{:.1} GB, {} MB/s", engine.bytes as f64 / 1e9, rate / 1_000_000),
            link_seconds: Some(LINK_SECONDS as f64),
            machine: machine::hardware(scratch)?,
            date: machine::today(),
            load: load.to_owned(),
            cells: [(Tool::Agent, 0), (Tool::S5cmd, STARTS.len() - 1)].map(cell).into(),
        });
        quotes::publish(&cmd::root(), &results)?;
    }
    let cell = |all: &Vec<[f64; 2]>| match [0, 1].map(|at| median(&sorted(all.iter().map(|times| times[at]))))
    {
        _ if all.is_empty() => String::new(),
        [mapped, token] => format!("{:.2} ({token:.1} s)", mapped / LINK_SECONDS as f64),
    };
    let row = |((title, ..), samples): (&(&str, bool, &str), &[_; 3])| {
        format!("| {title} | {} |\n", samples.each_ref().map(cell).join(" | "))
    };
    Ok(format!(
        "# Slow and small disks\n\nWritten by `cargo xtask bench --disk`. Medians of {rounds} interleaved rounds.\n\n{machine}\n\
         llama-server reads {:.1} GB of random weights in {} shards, for which the link needs {LINK_SECONDS} s. The model directory and the home are on an emulated disk \
         with ext4, and the dirty limit is {DIRTY_PERCENT} % of the model. The first figure is the time until the engine has mapped all shards, as a multiple of the link's time. \
         The time until its first token is in brackets.\n\n| the disk | {} |\n|---|---|---|---|\n{}\n\
         On the first disk, a download that only waited for the disk would take up to 6 times the link's time.\n",
        engine.bytes as f64 / 1e9,
        engine.files.len(),
        DISKS.map(|disk| disk.0).join(" | "),
        STARTS.iter().zip(&samples).map(row).collect::<String>(),
    ))
}

/// Returns the seconds until llama-server has mapped its shards, and until its first token.
fn measure(line: &str, engine: &Engine, server: &Server, bin: &Path, disk: &Path) -> Result<[f64; 2]> {
    let home = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir_in(disk)?;
    if line.starts_with(AS_USER) {
        std::os::unix::fs::chown(home.path(), Some(65534), Some(65534))?;
    }
    let (port, log) = (first_token::free_port()?, File::create(bin.join("log"))?);
    let first = engine.files.first().context("no shard")?;
    let mut command = cmd::die_with_parent("sh");
    command.args([
        "-c",
        &format!(
            "exec {line} llama-server -m $MODEL_DIR/{first} --host 127.0.0.1 --port {port} --ctx-size 512"
        ),
    ]);
    command
        .env_clear()
        .envs(server.environment(PREFIX))
        .env("HOME", home.path())
        .env("MODEL_DIR", home.path().join("model"));
    command
        .env("BIN", bin)
        .env("PATH", format!("{0}:{0}/llama/bin:/usr/bin:/bin", bin.display()))
        .current_dir(bin);
    engine.read_into_page_cache()?;
    let (_reserve, began) = (MemoryReserve::fill(engine.bytes)?, Instant::now());
    let mut process = ChildGuard::spawn(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log))?;
    while mapped_shards(process.child().id()) < engine.files.len() {
        ensure!(process.child().try_wait()?.is_none(), "{}", fs::read_to_string(bin.join("log"))?);
        thread::sleep(POLL);
    }
    let mapped = began.elapsed();
    first_token::wait(process.child(), port, "")?;
    let token = began.elapsed();
    drop(process);
    // The copy to the disk would take minutes.
    while let Some(left) = engines::process_with(&[format!("HOME={}\0", home.path().display())]) {
        let pid = left.file_name().and_then(|name| name.to_str()?.parse().ok()).context("no process id")?;
        kill(Pid::from_raw(pid), Signal::SIGKILL).ok();
        thread::sleep(POLL);
    }
    Ok([mapped, token].map(|time| time.as_secs_f64()))
}

fn mapped_shards(pid: u32) -> usize {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
    let shards = maps.lines().filter(|line| line.contains("memfd:ossc-model") || line.ends_with(".gguf"));
    // The fifth field is the inode (proc_pid_maps(5)).
    shards.filter_map(|line| line.split_whitespace().nth(4)).collect::<HashSet<_>>().len()
}
