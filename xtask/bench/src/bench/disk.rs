//! Bench: starts llama.cpp on slow and small disks. The report is in docs/bench/disks.md.

use std::collections::HashMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;
use xtask::cmd::{self, ChildGuard};
use xtask::server::{Dialect, REPOSITORY, Server, Settings};
use xtask::setup;

use super::contenders::Tool;
use super::engines::{self, Engine};
use super::memory::MemoryReserve;
use super::mount::Mount;
use super::results::{Cell, Measured};
use super::slow_disk::SlowDisk;
use super::table::{median, sorted};
use super::{PREFIX, agent, first_token, quotes};
use crate::bench_pages::Conditions;

const LINK_SECONDS: u64 = 10;
const DIRTY_PERCENT: u64 = 30;
/// The title of each disk, its GiB, and how many times slower than the link it is.
const DISKS: [(&str, u32, u64); 3] =
    [("a sixth of the link", 4, 6), ("a thirtieth", 4, 30), ("smaller than the model", 1, 6)];
/// The word that selects only the first of the disks.
const FIRST_DISK: &str = "sixth";
const AS_USER: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";
const RUN: &str = "ossc-agent run";
/// The title of each start, whether root makes it, the words in front of the engine, and its kind. The READMEs quote the
/// first one and the last one.
const STARTS: [(&str, bool, &str, Kind); 7] = [
    ("`run` as a user", false, RUN, Kind::First),
    ("`run` as root", true, RUN, Kind::First),
    (
        "the Connector's line as a user",
        false,
        "env LD_PRELOAD=$BIN/libossc_preload.so ENABLE_CONNECTOR=1",
        Kind::First,
    ),
    ("`run` as a user, with a hub's name", false, RUN, Kind::Hub),
    ("`run` as a user, a second start with a cold page cache", false, RUN, Kind::Cold),
    (
        "`run --in-memory` as a user, an update of all shards",
        false,
        "ossc-agent run --in-memory",
        Kind::Update,
    ),
    (
        "download first, s5cmd",
        false,
        r#"sh -c 's5cmd --endpoint-url $AWS_ENDPOINT_URL cp "$OSSC_FROM*" $MODEL_DIR/ && exec "$@"' sh"#,
        Kind::S5cmd,
    ),
];
/// The keys of the second version.
const UPDATE_PREFIX: &str = "update/";
/// GiB of the disk for later starts, which has room for both versions.
const LATER_DISK_GIB: u32 = 8;
/// Part of the path of each file in memory, as /proc shows it.
const IN_MEMORY: &str = "memfd:ossc-model";
const POLL: Duration = Duration::from_millis(10);

/// What a start finds, and where its model is from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    First,
    Hub,
    /// This kind and the following ones run only at the speed of the first disk.
    Cold,
    Update,
    S5cmd,
}

/// One start of llama-server.
struct Start<'a> {
    /// The words in front of the engine.
    line: &'a str,
    /// The option that names its model.
    model: &'a str,
    variables: &'a [(&'a str, String)],
    home: &'a Path,
    /// What the processes of ossc get after the first token. Without a signal, they complete the copy.
    signal: Option<Signal>,
}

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
/// `words`: the names of the kinds of starts to measure, or none for all, and optionally [`FIRST_DISK`].
pub(super) fn report(
    rounds: usize,
    only_quoted: bool,
    words: &[String],
    agent: Option<&Path>,
    conditions: &Conditions,
    scratch: &Path,
) -> Result<String> {
    let disk_count = if words.iter().any(|word| word == FIRST_DISK) { 1 } else { DISKS.len() };
    let kinds = words.iter().filter(|word| *word != FIRST_DISK);
    let kinds = kinds.map(|name| Kind::from_str(name, true).map_err(anyhow::Error::msg));
    let kinds: Vec<Kind> = kinds.collect::<Result<_>>()?;
    // An ordinary user may reach neither the target folder nor the project's cache folder.
    let public =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir_in("/var/tmp")?;
    let (bin, engine) = (public.path(), Engine::llama(scratch.join("bucket"))?);
    let _llama = Mount::read_only(bin.join("llama"), &setup::llama()?)?;
    fs::copy(agent.unwrap_or(&agent::release_build()), bin.join("ossc-agent"))?;
    fs::copy(setup::contender_wheels()?.join("s5cmd/bin/s5cmd"), bin.join("s5cmd"))?;
    cmd::run(
        Command::new(bin.join("ossc-agent"))
            .args(["connector", "install"])
            .arg(bin.join("libossc_preload.so")),
    )?;
    let rate = engine.bytes / LINK_SECONDS;
    write_update(&engine)?;
    let start_server = |dialect, directory| {
        let (directory, public) = (Some(directory), dialect == Dialect::HuggingFace);
        let build = agent.map(|_| "debug");
        Server::start(&Settings {
            directory,
            rate: Some(rate),
            dialect,
            public,
            build,
            ..Settings::default()
        })
    };
    let oss = start_server(Dialect::Oss, engine.bucket.clone())?;
    let s3 = start_server(Dialect::S3, engine.bucket.clone())?;
    let hub = start_server(Dialect::HuggingFace, engine.bucket.join(PREFIX))?;
    let variables = |kind| match kind {
        Kind::First | Kind::Cold => oss.environment(PREFIX).to_vec(),
        Kind::Update => oss.environment(UPDATE_PREFIX).to_vec(),
        Kind::S5cmd => s3.environment(PREFIX).to_vec(),
        Kind::Hub => vec![("HF_ENDPOINT", hub.endpoint().to_owned())],
    };
    // A server computes the checksums of the files for their first load.
    for (kind, url) in [
        (Kind::First, oss.url(PREFIX)),
        (Kind::Update, oss.url(UPDATE_PREFIX)),
        (Kind::S5cmd, s3.url(PREFIX)),
        (Kind::Hub, format!("hf://{REPOSITORY}")),
    ] {
        let mut first = Command::new(bin.join("ossc-agent"));
        cmd::run(first.envs(variables(kind)).args(["download", &url]).arg(scratch.join("first")))?;
        fs::remove_dir_all(scratch.join("first"))?;
    }
    let start_disk = |(index, (_, gib, divisor))| {
        SlowDisk::start(&bin.join(format!("disk{index}")), gib, Some(rate * 8 / divisor))
    };
    let disks: Vec<_> =
        DISKS.into_iter().take(disk_count).enumerate().map(start_disk).collect::<Result<_>>()?;
    let _limit = DirtyLimit::set(engine.bytes / 100 * DIRTY_PERCENT)?;
    let later_disk = start_disk((DISKS.len(), ("", LATER_DISK_GIB, DISKS[0].2)))?;
    let later_home = new_home(&later_disk.path(), false)?;
    let (as_user, of_bucket) = (format!("{AS_USER} {RUN}"), variables(Kind::First));
    let in_folder = format!("-m $MODEL_DIR/{}", engine.files.first().context("no shard")?);
    // The first load, and after an update the return to its version.
    let loaded = Start {
        line: &as_user,
        model: &in_folder,
        variables: &of_bucket,
        home: later_home.path(),
        signal: None,
    };
    let mut samples = STARTS.map(|_| DISKS.map(|_| Vec::new()));
    for round in 0..rounds {
        for (column, disk) in disks.iter().enumerate() {
            for (row, ((title, is_root, words, kind), samples)) in STARTS.iter().zip(&mut samples).enumerate()
            {
                let is_quoted = column == 0 && (row == 0 || *kind == Kind::S5cmd);
                let is_wanted =
                    if only_quoted { is_quoted } else { kinds.is_empty() || kinds.contains(kind) };
                if !is_wanted || column > 0 && !matches!(kind, Kind::First | Kind::Hub) {
                    continue;
                }
                let (home, by_name) = (new_home(&disk.path(), *is_root)?, format!("-hf {REPOSITORY}"));
                let mut start = Start {
                    line: &format!("{} {words}", if *is_root { "" } else { AS_USER }),
                    model: if *kind == Kind::Hub { &by_name } else { &in_folder },
                    variables: &variables(*kind),
                    home: home.path(),
                    // The copy to the disk would take minutes.
                    signal: Some(Signal::SIGKILL),
                };
                if matches!(kind, Kind::Cold | Kind::Update) {
                    // Both starts need the first version. A cold start leaves it there for the update.
                    let has_cold_starts = kinds.is_empty() || kinds.contains(&Kind::Cold);
                    if *kind == Kind::Cold || !has_cold_starts {
                        measure(&loaded, &engine, bin)?;
                    }
                    drop_page_cache(&later_home.path().join("model"), &engine)?;
                    (start.home, start.signal) = (later_home.path(), Some(Signal::SIGTERM));
                }
                let times = measure(&start, &engine, bin)?;
                eprintln!("round {round}, {}, {title}: {times:.2?}", DISKS[column].0);
                samples[column].push(times);
            }
        }
    }
    if words.is_empty() {
        let cell = |(tool, row): (_, usize)| Cell {
            tool,
            seconds: samples[row][0].iter().map(|times| times[1]).collect(),
            memory_mib: None,
        };
        quotes::publish_column(
            conditions,
            Measured {
                name: quotes::SLOW_DISK.to_owned(),
                setting: format!("{:.1} GB, {} MB/s", engine.bytes as f64 / 1e9, rate / 1_000_000),
                link_seconds: Some(LINK_SECONDS as f64),
                machine: conditions.processor.clone(),
                date: conditions.date.clone(),
                load: conditions.load(),
                cells: [(Tool::Agent, 0), (Tool::S5cmd, STARTS.len() - 1)].map(cell).into(),
            },
        )?;
    }
    let cell = |all: &Vec<[f64; 2]>| match [0, 1].map(|at| median(&sorted(all.iter().map(|times| times[at]))))
    {
        _ if all.is_empty() => String::new(),
        [mapped, token] => format!("{:.2} ({token:.1} s)", mapped / LINK_SECONDS as f64),
    };
    let row = |((title, ..), samples): (&(&str, bool, &str, Kind), &[_; 3])| {
        format!("| {title} | {} |\n", samples.each_ref().map(cell).join(" | "))
    };
    Ok(format!(
        "## Slow and small disks\n\nWritten by `cargo xtask bench --disk`. Medians of {rounds} interleaved rounds.\n\n{conditions}\n\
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

/// Writes a second version of the model, in which the last weight of each shard differs.
fn write_update(engine: &Engine) -> Result<()> {
    fs::create_dir(engine.bucket.join(UPDATE_PREFIX))?;
    for name in &engine.files {
        let mut bytes = fs::read(engine.bucket.join(PREFIX).join(name))?;
        *bytes.last_mut().context("an empty shard")? ^= 1;
        fs::write(engine.bucket.join(UPDATE_PREFIX).join(name), bytes)?;
    }
    Ok(())
}

fn new_home(disk: &Path, is_root: bool) -> Result<TempDir> {
    let home = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir_in(disk)?;
    if !is_root {
        std::os::unix::fs::chown(home.path(), Some(65534), Some(65534))?;
    }
    Ok(home)
}

/// Fails unless the folder has all shards.
fn drop_page_cache(folder: &Path, engine: &Engine) -> Result<()> {
    for name in &engine.files {
        let shard =
            File::open(folder.join(name)).with_context(|| format!("the disk has no copy of {name}"))?;
        shard.sync_all()?;
        posix_fadvise(&shard, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    }
    Ok(())
}

/// Returns the seconds until llama-server has mapped its shards, and until its first token.
fn measure(start: &Start<'_>, engine: &Engine, bin: &Path) -> Result<[f64; 2]> {
    let &Start { line, model, variables, home, signal } = start;
    let (port, log) = (first_token::free_port()?, File::create(bin.join("log"))?);
    let mut command = cmd::die_with_parent("sh");
    command.args([
        "-c",
        &format!("exec {line} llama-server {model} --host 127.0.0.1 --port {port} --ctx-size 512"),
    ]);
    command.env_clear().envs(variables.iter().cloned()).env("HOME", home);
    if model.contains("MODEL_DIR") {
        command.env("MODEL_DIR", home.join("model"));
    }
    command
        .env("BIN", bin)
        .env("PATH", format!("{0}:{0}/llama/bin:/usr/bin:/bin", bin.display()))
        .current_dir(bin);
    engine.read_into_page_cache()?;
    let (_reserve, began) = (MemoryReserve::fill(engine.bytes)?, Instant::now());
    let mut process = ChildGuard::spawn(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log))?;
    while mapped_shards(process.child().id()).len() < engine.files.len() {
        ensure!(process.child().try_wait()?.is_none(), "{}", fs::read_to_string(bin.join("log"))?);
        thread::sleep(POLL);
    }
    let mapped = began.elapsed();
    // A cold file is mapped at once, and read later.
    let shards = mapped_shards(process.child().id());
    let is_timed = signal.is_some() && !line.contains("s5cmd");
    ensure!(
        !is_timed || shards.values().all(|line| line.contains(IN_MEMORY)),
        "a shard is not in memory: {}",
        fs::read_to_string(bin.join("log"))?
    );
    first_token::wait(process.child(), port, "")?;
    let token = began.elapsed();
    drop(process);
    while let Some(left) = engines::process_with(&[format!("HOME={}\0", home.display())]) {
        let pid = left.file_name().and_then(|name| name.to_str()?.parse().ok()).context("no process id")?;
        kill(Pid::from_raw(pid), signal).ok();
        thread::sleep(POLL);
    }
    Ok([mapped, token].map(|time| time.as_secs_f64()))
}

/// A line of /proc/PID/maps for each shard, by its inode.
fn mapped_shards(pid: u32) -> HashMap<String, String> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
    let shards = maps
        .lines()
        .filter(|line| line.contains(".gguf") || line.contains(IN_MEMORY) || line.contains("/blobs/"));
    // The fifth field is the inode (proc_pid_maps(5)).
    shards.filter_map(|line| Some((line.split_whitespace().nth(4)?.to_owned(), line.to_owned()))).collect()
}
