//! Sends a router requests for ten times as many models as its disk holds.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::process::Command;
use std::sync::RwLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;
use xtask::{cmd, toolchain};

use super::site::{Models, Router, Site, give_to_user};
use crate::bench::mount::Mount;

const PREFIX: &str = "storm";
const MODELS: u64 = 30;
const MODEL_BYTES: u64 = 16 << 20;
/// Room for three models and the file system's own data, but not for a fourth.
const DISK_BYTES: u64 = MODEL_BYTES * 15 / 4;
const REQUESTS: usize = 100;
const CLIENTS: usize = 3;
const OPTIONS: [&str; 4] = ["--models-max", "3", "--threads", "1"];
const TOKENS: u32 = 20;
/// The router refuses requests for a model while it unloads that.
const UNLOAD_TIME: Duration = Duration::from_millis(200);
const MAX_REPEATS: u32 = 60;

pub(super) fn measure(site: &Site, _rounds: usize) -> Result<String> {
    let local = site.folder()?;
    let names: Vec<_> = (0..MODELS).map(|number| format!("m{number:02}")).collect();
    write_models(local.path(), &names)?;
    site.upload(local.path(), PREFIX)?;

    let scratch = site.folder()?;
    let image = scratch.path().join("image");
    File::create(&image)?.set_len(DISK_BYTES)?;
    cmd::run_quietly(
        Command::new("mkfs.ext4").args(["-qm0", "-b4096", "-N2048", "-O^has_journal"]).arg(&image),
    )?;
    let disk = Mount::image(scratch.path().join("home"), &image)?;
    give_to_user(disk.path())?;

    let order = seeded_order(&names);
    let (expected, local_repeats) =
        ask(&site.router(Models::Folder(local.path()), scratch.path(), &OPTIONS)?, &order)?;

    let router = site.router(Models::Library(PREFIX), disk.path(), &OPTIONS)?;
    let answered =
        ask(&router, &order).and_then(|answers| Ok((answers, router.complete(&names[0], TOKENS)?)));
    let (log, requests) = router.finish()?;
    let failures: Vec<_> =
        log.lines().filter(|line| line.contains("ossc-agent: ") && line.contains("cannot")).collect();
    ensure!(failures.is_empty(), "ossc has failed: {failures:#?}");
    let ((answers, repeats), last_answer) = answered.context("with ossc")?;
    ensure!(answers == expected, "the answers differ from those of the local files");

    let misses_of = |name: &String| log.lines().filter(|line| is_miss(line, name)).count();
    let misses: usize = names.iter().map(misses_of).sum();
    let share_of = |name: &String| {
        fetched(&requests, name) as f64 / (misses_of(name).max(1) as f64 * MODEL_BYTES as f64)
    };
    let largest_share = names.iter().map(share_of).fold(0.0, f64::max);

    let restarted = site.router(Models::Library(PREFIX), disk.path(), &OPTIONS)?;
    ensure!(restarted.complete(&names[0], TOKENS)? == last_answer, "the answer differs after a restart");
    let after_restart = fetched(&restarted.finish()?.1, "");

    Ok(format!(
        "{CLIENTS} clients send {REQUESTS} requests in a seeded order, to a router with `--models-max 3`. Each model has {} MiB, and the \
         disk {} MiB. All answers equal those from local files.\n\n\
         | | |\n|---|---|\n\
         | downloads | {misses} |\n\
         | bytes fetched for a model, at most, per download and size | {largest_share:.3} |\n\
         | bytes fetched for a cached model after a restart | {after_restart} |\n\
         | requests repeated because the router unloaded their model, with ossc and with local files | {repeats} and {local_repeats} |\n",
        MODEL_BYTES >> 20,
        DISK_BYTES >> 20,
    ))
}

/// Writes tiny models that answer differently. Random bytes after the last tensor give them their size.
fn write_models(folder: &std::path::Path, names: &[String]) -> Result<()> {
    let paths: Vec<_> = names.iter().map(|name| folder.join(format!("{name}.gguf"))).collect();
    let script = cmd::root().join("tests/e2e/tests/run/tiny_gguf.py");
    cmd::run_quietly(Command::new(toolchain::venv_python()?).arg(script).args(&paths))?;

    for path in paths {
        let mut file = File::options().append(true).open(path)?;
        let mut padding = File::open("/dev/urandom")?.take(MODEL_BYTES - file.metadata()?.len());
        io::copy(&mut padding, &mut file)?;
    }
    Ok(())
}

/// The model of each request, from Knuth's linear congruential generator.
fn seeded_order(names: &[String]) -> Vec<&str> {
    let next = |state: &u64| {
        Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407))
    };
    let states = std::iter::successors(Some(1), next).skip(1).take(REQUESTS);
    states.map(|state| names[(state >> 33) as usize % names.len()].as_str()).collect()
}

/// Sends the requests. Returns the answer to each, and how often one had to be repeated.
fn ask(router: &Router, order: &[&str]) -> Result<(BTreeMap<usize, String>, usize)> {
    let next = AtomicUsize::new(0);
    let repeats = AtomicUsize::new(0);
    // The router fails a request if it unloads that model for another client, also with local files. Such a request is
    // repeated while the other clients wait.
    let turn = RwLock::new(());
    let ask_one = |model| {
        let shared = turn.read();
        let first_try = router.complete(model, TOKENS);
        drop(shared);

        first_try.or_else(|_| {
            let _alone = turn.write();
            let repeat = || {
                std::thread::sleep(UNLOAD_TIME);
                repeats.fetch_add(1, Relaxed);
                router.complete(model, TOKENS)
            };
            (1..MAX_REPEATS).fold(repeat(), |answer, _| answer.or_else(|_| repeat()))
        })
    };
    let client = || -> Result<Vec<_>> {
        let turns = std::iter::repeat_with(|| next.fetch_add(1, Relaxed)).take_while(|at| *at < order.len());
        turns.map(|at| Ok((at, ask_one(order[at])?))).collect()
    };

    let answers = std::thread::scope(|scope| -> Result<_> {
        let mut answers = BTreeMap::new();
        for thread in [(); CLIENTS].map(|()| scope.spawn(client)) {
            answers.extend(thread.join().map_err(|_| anyhow!("a client has panicked"))??);
        }
        Ok(answers)
    })?;
    Ok((answers, repeats.load(Relaxed)))
}

/// Whether a line of the log announces a download of this model.
fn is_miss(line: &str, name: &str) -> bool {
    line.contains("ossc-agent: downloading") && line.contains(&format!(" of {name}.gguf"))
}

/// The bytes that ossc has received of the objects whose keys contain `name`.
fn fetched(requests: &[Value], name: &str) -> u64 {
    let is_wanted = |request: &&Value| {
        request["operation"] == "get" && request["key"].as_str().is_some_and(|key| key.contains(name))
    };
    requests.iter().filter(is_wanted).filter_map(|request| request["bytes"].as_u64()).sum()
}
