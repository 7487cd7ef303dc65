//! A seeded differential test of the three promises of `run`.
//!
//! 1. The model stays in the cache, where the hub's tools see it.
//! 2. The program gets the same commit and bytes as alone, and so does its next start without `run`.
//! 3. `run` may fetch files that an unknown program does not need, but none twice unless it is killed.
//!
//! Each case is a program with its repository, a client, a state of the cache, a caller, and a course of the start. The program then
//! starts again without `run`, online or offline. `OSSC_TEST_CASES` asks for more cases.

mod buckets;
mod case;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, AgentOutput};
use e2e::eventually::eventually;
use nix::sys::signal::{Signal, kill};
use oss_server::{Fault, Operation, Rule, RuleHandle};

use self::case::{Case, Course, Program, cases, restore_cache};
use super::cache_contents::expect_seen_by_tools;
use super::engines::{self, Engine};
use super::lifetime::BLOCK_BYTES;
use super::llama;
use super::machine::{Client, Machine, SHARDS, WEIGHT_BYTES, WITH_GATE, wait_for_end_of_load};
use super::partial_files::idle_log;
use super::sudo::run_as_sudoer;
use crate::recovery::crash_storm::{SEED_VARIABLE, env_number};

/// What a start of the program has done.
#[derive(Debug)]
struct Start {
    /// If it has succeeded.
    output: Option<String>,
    /// Names of the weights that the hub has sent, twice if agent and client got one.
    weights: Vec<String>,
    bytes: u64,
}

impl Start {
    /// The bytes are those of the requests `since`.
    fn of(machine: &Machine, output: Option<&str>, since: Instant) -> anyhow::Result<Self> {
        let log = idle_log(machine)?;
        let weights = machine.sent_weights(&[true, false]);
        let entries = log.select(|entry| {
            entry.operation == Operation::Get && entry.started >= since && weights.contains(&entry.key)
        });
        let bytes = entries.iter().map(|entry| entry.sent).sum();
        Ok(Self { output: output.map(|text| text.trim().to_owned()), weights, bytes })
    }

    /// Starts the program without `run`. Also returns its messages.
    fn alone(machine: &Machine, program: Program, is_offline: bool) -> anyhow::Result<(Self, String)> {
        machine.site.origin().server().log().clear();
        let offline = if is_offline { ["HF_HUB_OFFLINE=1", "LLAMA_OFFLINE=1"].as_slice() } else { &[] };
        let (since, ended) = (Instant::now(), machine.alone(&[offline, &program.command()].concat())?);
        let (output, messages) = (String::from_utf8(ended.stdout)?, String::from_utf8_lossy(&ended.stderr));
        // The status of a start script says nothing about its engine.
        let has_succeeded = ended.status.success() && !messages.contains("Traceback");
        Ok((Self::of(machine, has_succeeded.then_some(&output), since)?, messages.into_owned()))
    }
}

/// Owner, group, mode and size of these files of the cache, the same of their folders, and whether they are of today.
fn attributes(machine: &Machine, names: &[&str]) -> anyhow::Result<String> {
    let snapshot = Path::new("snapshots").join(fs::read_to_string(machine.model().join("refs/main"))?);
    let mut find = Command::new("find");
    find.args(["-L", ".", "blobs", "refs", "refs/main"])
        .arg(&snapshot)
        .args(names.iter().map(|it| snapshot.join(it)));
    find.args(["-maxdepth", "0", "-printf", r"\n%p %U %G %m %y", "-type", "f", "-printf", " %s"]);
    let output = find.args(["-mtime", "-1", "-printf", " today"]).current_dir(machine.model()).output()?;
    ensure!(output.status.success(), "{output:?}");
    // The files of hf_xet's shared store are read-only. Those of a load are outside of it, and have the mode of any other blob.
    Ok(String::from_utf8(output.stdout)?.replace(" 444 f", " 644 f"))
}

/// Checks that the snapshot has each of these weights.
fn expect_named(machine: &Machine, commit: &str, weights: &[String]) -> anyhow::Result<()> {
    let snapshot = machine.model().join("snapshots").join(commit);
    let lost: Vec<_> = weights.iter().filter(|name| !snapshot.join(name).exists()).collect();
    ensure!(lost.is_empty(), "not in the snapshot: {lost:?}");
    Ok(())
}

/// The bytes that `run` may move for the weights of a start `alone`. hf_xet gets whole files in compressed chunks, and
/// ossc may fetch the same files uncompressed.
fn needed_bytes(machine: &Machine, client: Client, commit: &str, alone: &Start) -> u64 {
    if !matches!(client, Client::OldWithXet | Client::NewestWithXet) {
        return alone.bytes;
    }
    let snapshot = machine.model().join("snapshots").join(commit);
    let files = alone.weights.iter().flat_map(|name| fs::metadata(snapshot.join(name)));
    alone.bytes.max(files.map(|file| file.len()).sum())
}

/// Waits until the program only waits for `go`, or until it is clear that it starts after the download.
fn wait_until_ready(running: &Agent, go: &Path) -> anyhow::Result<()> {
    eventually(|| {
        let is_later = running.log().snapshot().iter().any(|line| line.str_field("way") == "download_first");
        ensure!(is_later || go.with_extension("ready").exists(), "the program has not started");
        Ok(())
    })
}

/// Starts the program with `run`, and waits for all processes. Also returns when the hub began to send weights.
fn start_with_run(machine: &Machine, case: Case) -> anyhow::Result<(AgentOutput, Instant)> {
    let (faults, go) = (machine.site.origin().server().faults(), machine.home().join("go"));
    let start = if case.has_gate { run_as_sudoer(machine)?.arg(WITH_GATE) } else { machine.run() };
    let mut start = start.option("--block-size", BLOCK_BYTES.to_string()).env("WAIT_FOR", &go);
    if case.program.needs_from() {
        start = start.option("--from", machine.site.origin().path());
    }
    let start = start.command(case.program.command());
    let (Course::DuringLoad(delay) | Course::DownloadKilled(delay) | Course::Stopped(delay)) = case.course
    else {
        let (since, running) = (Instant::now(), start.spawn()?);
        if case.course == Course::AfterLoad {
            wait_for_end_of_load(&running)?;
        }
        fs::write(go, "")?;
        return Ok((running.wait()?, since));
    };
    // The hub withholds the weights until the program is ready, and then needs a third of a second for each file.
    let stalls = ["*.safetensors", "*.gguf", "*.bin"].map(|pattern| faults.add(Machine::stall(pattern)));
    let slow = faults.add(Rule::new(Fault::Drip { rate: WEIGHT_BYTES * 3 }).operation(Operation::Get));
    let start =
        start.option("--threads", "1").option("--connections", "1").option("--reader-timeout", "3600");
    let mut running = start.spawn()?;
    wait_until_ready(&running, &go)?;
    let since = Instant::now();
    stalls.into_iter().for_each(RuleHandle::remove);
    if let Course::DownloadKilled(_) = case.course {
        fs::write(&go, "")?;
    }
    std::thread::sleep(delay);
    match case.course {
        Course::Stopped(_) => running.process().signal(Signal::SIGTERM)?,
        // It may have ended already.
        Course::DownloadKilled(_) => {
            machine
                .processes("loader")?
                .into_iter()
                .for_each(|pid| kill(pid, Signal::SIGKILL).unwrap_or_default());
        }
        _ => fs::write(go, "")?,
    }
    let ended = running.wait()?;
    slow.remove();
    Ok((ended, since))
}

/// Compares the program with and without `run`. Returns how many more bytes of weights a `run` without a kill has moved.
fn compare(case: Case) -> anyhow::Result<u64> {
    let machine = case.prepare()?;
    let (alone, messages) = Start::alone(&machine, case.program, false)?;
    let names: Vec<_> = match case.program {
        Program::Download => vec!["config.json", SHARDS[0], SHARDS[1], "pytorch_model.bin"],
        _ => alone
            .output
            .iter()
            .flat_map(|it| it.lines())
            .filter_map(|line| Some(line.split_once(' ')?.0))
            .collect(),
    };
    ensure!(alone.output.is_some() && !names.is_empty(), "the program fails alone: {messages}");
    let (made, is_stopped) = (attributes(&machine, &names)?, matches!(case.course, Course::Stopped(_)));
    let branch = || fs::read_to_string(machine.model().join("refs/main"));
    let commit = branch()?;
    let needed = needed_bytes(&machine, case.client, &commit, &alone);
    if is_stopped {
        restore_cache(&machine)?;
    }
    let (later_alone, _) = Start::alone(&machine, case.program, case.is_later_offline)?;

    restore_cache(&machine)?;
    let (ended, since) = start_with_run(&machine, case)?;
    machine.wait_until_idle()?;
    let (log, mut excess) = (ended.log_text(), 0);
    ensure!(ended.status.success() != is_stopped, "{}\n{log}", ended.status);
    if !matches!(case.course, Course::DownloadKilled(_)) {
        expect_seen_by_tools(&machine).with_context(|| log.clone())?;
    }
    if !is_stopped {
        let (with, found) = (Start::of(&machine, Some(&ended.output), since)?, attributes(&machine, &names)?);
        ensure!(with.output == alone.output, "{with:?}\nis not\n{alone:?}\n{log}");
        ensure!(found == made, "{found}\nis not{made}\n{log}");
        ensure!(branch()? == commit, "the branch names another commit\n{log}");
        if !matches!(case.course, Course::DownloadKilled(_)) {
            let is_twice = with.weights.windows(2).any(|pair| pair[0] == pair[1]);
            let unneeded = with.weights.iter().filter(|name| !alone.weights.contains(name)).count() as u64;
            let allowed = if case.program.needs_from() { unneeded } else { 0 };
            ensure!(
                !is_twice && with.weights.len() as u64 <= alone.weights.len() as u64 + allowed,
                "{with:?} instead of {alone:?}\n{log}"
            );
            excess = with.bytes.saturating_sub(needed + allowed * WEIGHT_BYTES);
        }
        // Only a whole model gets all of its names.
        if ended.log.iter().any(|line| line.name() == ALL_COMPLETE) {
            expect_named(&machine, &commit, &with.weights).with_context(|| log.clone())?;
        }
    }
    let (later, messages) = Start::alone(&machine, case.program, case.is_later_offline)?;
    // After a stop, the cache may have more than it had before.
    let is_better = is_stopped && later.output == alone.output;
    ensure!(
        (later.output == later_alone.output || is_better) && later.bytes <= later_alone.bytes,
        "a later start has {later:?}\ninstead of {later_alone:?}\n{messages}\n{log}"
    );
    Ok(excess)
}

/// Runs a case until `run` has moved no more bytes than its files have. On a busy machine, a request may stall and be repeated.
fn check(case: Case) -> anyhow::Result<()> {
    let mut excesses = Vec::new();
    while let excess @ 1.. = compare(case)? {
        excesses.push(excess);
        ensure!(excesses.len() < 5, "`run` has moved more bytes of weights each time: {excesses:?}");
    }
    Ok(())
}

/// Checks `count` cases, also after a failure.
fn check_cases(programs: &[Program], clients: &[Client], count: u64) -> anyhow::Result<()> {
    let (seed, count) = (env_number(SEED_VARIABLE, 1)?, env_number("OSSC_TEST_CASES", count)?);
    let failure = |case| check(case).err().map(|error| format!("{case:?}: {error:#}"));
    let failures: Vec<_> =
        cases(seed, programs, clients).take(count.try_into()?).filter_map(failure).collect();
    let result = format!("{} of {count} cases of {SEED_VARIABLE}={seed} differ", failures.len());
    ensure!(failures.is_empty(), "{}\n\n{result}", failures.join("\n\n"));
    println!("{result}");
    Ok(())
}

#[test]
fn a_program_does_the_same_as_without_run_slow() -> anyhow::Result<()> {
    use {Client as C, Program as P};
    let programs = [
        P::Plain,
        P::Mistral,
        P::Diffusers,
        P::Gguf,
        P::Checkpoints,
        P::IdenticalFiles,
        P::LikeSglang,
        P::CacheFirst,
        P::StartScript,
        P::Download,
        P::OneShard,
        P::OfflineJob,
    ];
    check_cases(&programs, &[C::Oldest, C::OldWithXet, C::Newest, C::NewestWithXet], 12)
}

#[test]
fn llama_cpp_does_the_same_as_without_run_slow() -> anyhow::Result<()> {
    llama::install()?;
    check_cases(&llama::ROWS.each_ref().map(Program::Llama), &[Client::Newest], 30)
}

#[test]
fn real_loaders_do_the_same_as_without_run_slow() -> anyhow::Result<()> {
    engines::install()?;
    let programs = [Engine::Sglang, Engine::Vllm, Engine::Transformers].map(Program::Real);
    check_cases(&programs, &[Client::Newest, Client::NewestWithXet], 6)
}
