//! A seeded differential test: a program does the same with `run` as without it.
//!
//! Each case is a repository with its program, a state of the cache, a caller, a moment of the start, and perhaps a kill of the
//! download. The program then starts again without `run`, online or offline. Each repository occurs once in nine cases.
//! `OSSC_TEST_CASES` asks for more.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use e2e::agent::TIMEOUT;
use e2e::origin::REPOSITORY;
use e2e::scratch::run;
use nix::sys::signal::{Signal, kill};
use oss_server::{Fault, Object, Operation, Rule, synthetic};

use super::lifetime::HF_DOWNLOAD;
use super::llama::{self, Row};
use super::machine::{Machine, SHARDS, WEIGHT_BYTES, WITH_GATE, wait_for_end_of_load};
use super::programs::SGLANG;
use super::sudo::run_as_sudoer;
use crate::crash_storm::{SEED_VARIABLE, env_number};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Repository {
    Plain,
    Mistral,
    Diffusers,
    Gguf,
    Checkpoints,
    IdenticalFiles,
    /// With weights outside of the index.
    ReadBySglang,
    /// With weights that the load leaves out.
    TriedInCacheFirst,
    /// Read by the real `hf download`.
    Downloaded,
    /// Read by the real llama.cpp.
    Llama(&'static Row),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cache {
    Empty,
    Half,
    OtherCommit,
    Edited,
    ReadOnly,
    OfTeam,
}

#[derive(Debug, Clone, Copy)]
struct Case {
    repository: Repository,
    cache: Cache,
    /// With `--sudo`, and readers wait in the kernel.
    has_sudo: bool,
    /// The program begins when the load has ended.
    is_late: bool,
    /// The later start without `run` has no hub.
    is_later_offline: bool,
    /// When the download is killed.
    kill_after: Option<Duration>,
}

impl Repository {
    fn create(self) -> anyhow::Result<Machine> {
        let machine = match self {
            Self::Plain | Self::IdenticalFiles | Self::Downloaded => {
                Machine::with_hub(&["pytorch_model.bin"])?
            }
            Self::ReadBySglang => Machine::with_hub(&["mtp.safetensors"])?,
            Self::TriedInCacheFirst => Machine::with_hub(&["model.onnx"])?,
            Self::Mistral => Machine::with_hub(&["consolidated.safetensors"])?,
            Self::Checkpoints => Machine::with_hub(&[
                "checkpoint-500/model.safetensors",
                "optimizer.pt",
                "model-00001-of-00003.safetensors",
            ])?,
            Self::Llama(row) => row.create()?,
            Self::Gguf => Machine::with_weights(&["m-Q4_K_M.gguf", "m-Q8_0.gguf"])?,
            Self::Diffusers => Machine::with_weights(&[
                "unet/diffusion_pytorch_model.safetensors",
                "unet/diffusion_pytorch_model.fp16.safetensors",
                "single-file.safetensors",
            ])?,
        };
        match self {
            Self::Mistral => machine.put("params.json", "{}"),
            Self::Diffusers => {
                machine.put("model_index.json", r#"{"unet": ["diffusers", "UNet2DConditionModel"]}"#)
            }
            Self::IdenticalFiles => {
                let first = Object::synthetic(synthetic::seed_of(SHARDS[0]), WEIGHT_BYTES);
                machine.site.origin().server().put(SHARDS[1], first);
            }
            _ => {}
        }
        Ok(machine)
    }

    fn command(self) -> Vec<&'static str> {
        match self {
            Self::Gguf => vec!["vllm", "serve", "org/name:Q8_0"],
            Self::Llama(row) => vec!["llama-cli", "-hf", row.argument],
            // Scripts of the user, which the agent does not know.
            Self::Diffusers => vec!["vllm", "pipeline", REPOSITORY],
            Self::TriedInCacheFirst => vec!["cache-first"],
            Self::ReadBySglang => SGLANG.into(),
            Self::Downloaded => HF_DOWNLOAD.into(),
            _ => vec!["vllm", "serve", REPOSITORY],
        }
    }
}

fn shell(machine: &Machine, script: &str) -> anyhow::Result<()> {
    run(Command::new("sh").args(["-ec", script]).current_dir(machine.home()))
}

/// Brings the cache into its state with the real client, and keeps a copy of it.
fn prepare(machine: &Machine, case: Case) -> anyhow::Result<()> {
    if !matches!(case.cache, Cache::Empty | Cache::OfTeam) {
        let filled = machine.alone(&case.repository.command())?;
        ensure!(filled.status.success(), "{filled:?}");
    }
    let model = ".cache/huggingface/hub/models--org--name";
    let last = format!("last=$(find {model}/snapshots -type l | sort | tail -n 1)");
    let script = match case.cache {
        Cache::Empty | Cache::OtherCommit => "mkdir -p .cache; chown nobody .cache".to_owned(),
        Cache::Half => format!("{last}; blob=$(realpath $last); rm $blob; find {model} -xtype l -delete"),
        Cache::Edited => format!(
            "for file in {model}/snapshots/*/config.json; do ! test -e $file || echo ' ' >> $file; done"
        ),
        Cache::ReadOnly => "chown -R root:root .cache".to_owned(),
        Cache::OfTeam => {
            "mkdir -p .cache/huggingface/hub; chown -R 4711:65534 .cache; chmod -R 2775 .cache".to_owned()
        }
    };
    if case.cache == Cache::OtherCommit {
        machine.put("generation_config.json", "{}");
        let changed = match case.repository {
            Repository::Llama(_) => llama::other_model(machine)?,
            _ => Object::synthetic(1, WEIGHT_BYTES),
        };
        machine
            .site
            .origin()
            .server()
            .put(&machine.site.origin().files().last().context("no file")?.name, changed);
    }
    shell(machine, &format!("{script}; cp -a .cache before"))
}

/// Owner, group, mode and size of each of these files of the cache, and of their folders.
fn attributes(machine: &Machine, names: &[&str]) -> anyhow::Result<String> {
    let model = machine.cache().join("models--org--name");
    let snapshot = Path::new("snapshots").join(fs::read_to_string(model.join("refs/main"))?);
    let mut stat = Command::new("stat");
    stat.args(["-L", "-c", "%n %u %g %a %F", ".", "blobs", "refs", "refs/main"]).arg(&snapshot);
    let output = stat.args(names.iter().map(|name| snapshot.join(name))).current_dir(model).output()?;
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs a case until `run` has moved no more bytes than the client alone. On a busy machine, a request may stall and be repeated.
fn check(case: Case) -> anyhow::Result<()> {
    let mut excesses = Vec::new();
    while let excess @ 1.. = compare(case)? {
        excesses.push(excess);
        ensure!(excesses.len() < 5, "`run` has moved more bytes of weights each time: {excesses:?}");
    }
    Ok(())
}

/// Bytes of weights that the hub has sent since its log was cleared.
fn sent_bytes(machine: &Machine) -> u64 {
    let entries = machine.site.origin().server().log().select(|entry| entry.operation == Operation::Get);
    let weights = machine.sent_weights(&[true, false]);
    entries.iter().filter(|entry| weights.contains(&entry.key)).map(|entry| entry.sent).sum()
}

/// Starts the program again, without `run`. Returns its output if it succeeds, and the weights that it has fetched.
fn start_later(machine: &Machine, case: Case) -> anyhow::Result<(Option<String>, Vec<String>)> {
    machine.site.origin().server().log().clear();
    let offline = if case.is_later_offline { "HF_HUB_OFFLINE=1" } else { "HF_HUB_OFFLINE=0" };
    let ended = machine.alone(&[vec![offline], case.repository.command()].concat())?;
    let output = ended.status.success().then(|| String::from_utf8_lossy(&ended.stdout).into_owned());
    Ok((output, machine.sent_weights(&[true, false])))
}

/// Compares the program with and without `run`. Returns how many more bytes of weights a `run` without a kill has moved.
fn compare(case: Case) -> anyhow::Result<u64> {
    let machine = case.repository.create()?;
    let server = machine.site.origin().server();
    prepare(&machine, case)?;
    server.log().clear();
    let alone = machine.alone(&case.repository.command())?;
    let expected = String::from_utf8(alone.stdout)?;
    let names: Vec<_> = match case.repository {
        Repository::Downloaded => vec!["config.json", SHARDS[0], SHARDS[1], "pytorch_model.bin"],
        _ => expected.lines().filter_map(|line| Some(line.split_once(' ')?.0)).collect(),
    };
    ensure!(alone.status.success() && !names.is_empty(), "{}", String::from_utf8_lossy(&alone.stderr));
    let (needed, made) = (machine.sent_weights(&[true, false]), attributes(&machine, &names)?);
    let needed_bytes = sent_bytes(&machine);
    let later_alone = start_later(&machine, case)?;

    shell(&machine, "rm -r .cache; mv before .cache")?;
    server.log().clear();
    // A download that is killed takes some tenths of a second.
    let slow = Rule::new(Fault::Drip { rate: WEIGHT_BYTES * 3 }).operation(Operation::Get);
    let _slow = case.kill_after.map(|_| server.faults().add(slow));
    let mut start = if case.has_sudo { run_as_sudoer(&machine)?.arg(WITH_GATE) } else { machine.run() }
        .command(case.repository.command());
    if matches!(case.repository, Repository::Diffusers | Repository::TriedInCacheFirst) {
        start = start.option("--from", machine.site.origin().path());
    }
    let go = machine.site.scratch_dir().join("go");
    let running = start.env("WAIT_FOR", &go).spawn()?;
    if case.is_late {
        wait_for_end_of_load(&running)?;
    }
    fs::write(go, "")?;
    if let Some(delay) = case.kill_after {
        running.output().wait_for("the start", TIMEOUT, |_| true)?;
        std::thread::sleep(delay);
        // It may have ended already.
        machine
            .processes("downloader")?
            .into_iter()
            .for_each(|pid| kill(pid, Signal::SIGKILL).unwrap_or_default());
    }
    let ended = running.wait()?;
    machine.wait_until_idle()?;
    let log = ended.log_text();
    ensure!(ended.status == alone.status, "{}\n{log}", ended.status);
    ensure!(ended.output.trim() == expected.trim(), "{}\nis not\n{expected}\n{log}", ended.output);
    let (sent, found) = (machine.sent_weights(&[true, false]), attributes(&machine, &names)?);
    ensure!(case.kill_after.is_some() || sent.len() <= needed.len(), "{sent:?} instead of {needed:?}\n{log}");
    ensure!(found == made, "{found}\nis not\n{made}\n{log}");
    let excess =
        if case.kill_after.is_some() { 0 } else { sent_bytes(&machine).saturating_sub(needed_bytes) };
    let later = start_later(&machine, case)?;
    ensure!(later == later_alone, "a later start has {later:?}\ninstead of {later_alone:?}\n{log}");
    Ok(excess)
}

#[test]
fn a_program_does_the_same_as_without_run() -> anyhow::Result<()> {
    use {Cache as C, Repository as R};
    let seed = env_number(SEED_VARIABLE, 1)?;
    let mut random = fastrand::Rng::with_seed(seed);
    let repositories = [
        R::Plain,
        R::Mistral,
        R::Diffusers,
        R::Gguf,
        R::Checkpoints,
        R::IdenticalFiles,
        R::ReadBySglang,
        R::TriedInCacheFirst,
        R::Downloaded,
    ];
    let mut caches = [C::Empty, C::Half, C::OtherCommit, C::Edited, C::ReadOnly, C::OfTeam];
    for _ in 0..env_number("OSSC_TEST_CASES", 9)?.div_ceil(9) {
        random.shuffle(&mut caches);
        for (repository, cache) in repositories.into_iter().zip(caches.into_iter().cycle()) {
            let kill_after = (random.u8(..3) == 0).then(|| Duration::from_millis(random.u64(..500)));
            // A gate shows the chosen weights at once, and that program would take them for all.
            let has_sudo = kill_after.is_none() && repository != R::TriedInCacheFirst && random.bool();
            // `hf download` does not wait.
            let is_late = kill_after.is_none() && repository != R::Downloaded && random.bool();
            let case =
                Case { repository, cache, has_sudo, is_late, is_later_offline: random.bool(), kill_after };
            check(case).with_context(|| format!("{case:?} of {SEED_VARIABLE}={seed}"))?;
        }
    }
    Ok(())
}

#[test]
fn llama_cpp_does_the_same_as_without_run() -> anyhow::Result<()> {
    llama::install()?;
    for row in &llama::ROWS {
        for cache in [Cache::Empty, Cache::Half, Cache::OtherCommit, Cache::ReadOnly, Cache::OfTeam] {
            for has_sudo in [false, true] {
                let case = Case {
                    repository: Repository::Llama(row),
                    cache,
                    has_sudo,
                    is_late: false,
                    is_later_offline: false,
                    kill_after: None,
                };
                check(case).with_context(|| format!("{case:?}"))?;
            }
        }
    }
    Ok(())
}
