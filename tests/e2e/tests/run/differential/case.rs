//! The cases of the differential test, and the machine of each.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use e2e::origin::REPOSITORY;
use e2e::scratch::run;
use oss_server::{Config, HubConfig, Object, synthetic};

use crate::run::engines::{self, Engine};
use crate::run::lifetime::{BLOCK_BYTES, HF_DOWNLOAD};
use crate::run::llama::{self, Row};
use crate::run::machine::{Client, Machine, SHARDS, WEIGHT_BYTES};
use crate::run::programs::SGLANG;

/// A repository, and the program that reads it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    Plain,
    Mistral,
    Diffusers,
    Gguf,
    Checkpoints,
    IdenticalFiles,
    /// With weights outside of the index.
    LikeSglang,
    /// With weights that the load leaves out.
    CacheFirst,
    /// It leaves the engine in the background, and ends.
    StartScript,
    /// The real `hf download`.
    Download,
    /// It reads a part of the model.
    OneShard,
    /// It keeps its client offline.
    OfflineJob,
    /// The real llama.cpp.
    Llama(&'static Row),
    /// The real loader of an engine.
    Real(Engine),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cache {
    Empty,
    Half,
    /// As `Half`, with the partial file of a client that was killed.
    Partial,
    OtherCommit,
    Edited,
    ReadOnly,
    OfTeam,
}

/// When the program begins to ask for its files. The times count from the first byte of the weights.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Course {
    AtOnce,
    AfterLoad,
    DuringLoad(Duration),
    /// At once, and the download is killed.
    DownloadKilled(Duration),
    /// Never, because it gets SIGTERM.
    Stopped(Duration),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Case {
    pub(super) program: Program,
    pub(super) client: Client,
    pub(super) cache: Cache,
    /// With `--sudo`, and a setting that needs the agent.
    pub(super) has_gate: bool,
    pub(super) course: Course,
    /// The later start without `run` has no hub.
    pub(super) is_later_offline: bool,
}

/// A seeded sequence of cases, in which the programs take turns.
pub(super) fn cases(seed: u64, programs: &[Program], clients: &[Client]) -> impl Iterator<Item = Case> {
    use Cache as C;
    // An empty cache is the usual one.
    let caches = [
        C::Empty,
        C::Empty,
        C::Empty,
        C::Half,
        C::Partial,
        C::OtherCommit,
        C::Edited,
        C::ReadOnly,
        C::OfTeam,
    ];
    let mut random = fastrand::Rng::with_seed(seed);
    programs.iter().cycle().map(move |&program| {
        let (client, cache) = (clients[random.usize(..clients.len())], caches[random.usize(..caches.len())]);
        // The command of the oldest client always writes `refs/main`, so it fails on a read-only cache.
        let fails_alone = (program, client, cache) == (Program::Download, Client::Oldest, C::ReadOnly);
        let client = if fails_alone { Client::Newest } else { client };
        let is_whole = matches!(cache, C::Edited | C::ReadOnly);
        let cache = if program == Program::OfflineJob && !is_whole { C::OtherCommit } else { cache };
        let (has_gate, delay) = (random.u8(..3) == 0, Duration::from_millis(random.u64(..700)));
        let course = match random.u8(..6) {
            0 => Course::AtOnce,
            1 => Course::AfterLoad,
            2 if !has_gate && !matches!(program, Program::Llama(_)) => Course::DownloadKilled(delay),
            3 if program != Program::StartScript => Course::Stopped(delay),
            _ => Course::DuringLoad(delay),
        };
        Case { program, client, cache, has_gate, course, is_later_offline: random.bool() }
    })
}

impl Program {
    fn create(self) -> anyhow::Result<Machine> {
        let hub = HubConfig { stored_from: BLOCK_BYTES, xet: true, ..HubConfig::default() };
        let config = Config { hub, ..Config::default() };
        let further: &[_] = match self {
            Self::Llama(row) => return row.create(),
            Self::Real(engine) => return engines::create(config, engine),
            Self::Gguf => return Machine::with_files(config, &["m-Q4_K_M.gguf", "m-Q8_0.gguf"]),
            Self::Diffusers => {
                let unet = [
                    "unet/diffusion_pytorch_model.safetensors",
                    "unet/diffusion_pytorch_model.fp16.safetensors",
                ];
                let machine = Machine::with_files(config, &[unet[0], unet[1], "single-file.safetensors"])?;
                machine.put("model_index.json", r#"{"unet": ["diffusers", "UNet2DConditionModel"]}"#);
                return Ok(machine);
            }
            Self::Plain
            | Self::IdenticalFiles
            | Self::Download
            | Self::StartScript
            | Self::OneShard
            | Self::OfflineJob => &["pytorch_model.bin"],
            Self::LikeSglang => &["mtp.safetensors"],
            Self::CacheFirst => &["model.onnx"],
            Self::Mistral => &["consolidated.safetensors"],
            Self::Checkpoints => {
                &["checkpoint-500/model.safetensors", "optimizer.pt", "model-00001-of-00003.safetensors"]
            }
        };
        let machine = Machine::with_shards(config, further)?;
        match self {
            Self::Mistral => machine.put("params.json", "{}"),
            Self::IdenticalFiles => {
                machine.put_object(SHARDS[1], Object::synthetic(synthetic::seed_of(SHARDS[0]), WEIGHT_BYTES));
            }
            Self::StartScript => machine.install("start", "#!/bin/sh\nvllm serve org/name &\n")?,
            Self::OfflineJob => {
                machine.install("job.sh", "#!/bin/sh\nexport HF_HUB_OFFLINE=1\nexec vllm serve org/name\n")?
            }
            _ => {}
        }
        Ok(machine)
    }

    pub(super) fn command(self) -> Vec<&'static str> {
        match self {
            Self::Gguf => vec!["vllm", "serve", "org/name:Q8_0"],
            Self::Llama(row) => vec!["llama-cli", "-hf", row.argument],
            Self::Diffusers => vec!["vllm", "pipeline", REPOSITORY],
            Self::OneShard => vec!["vllm", "shard", REPOSITORY],
            Self::OfflineJob => vec!["env", "HF_HUB_OFFLINE=1", "job.sh"],
            Self::CacheFirst => vec!["cache-first"],
            Self::StartScript => vec!["start"],
            Self::Real(Engine::Transformers) => vec!["application"],
            Self::LikeSglang | Self::Real(Engine::Sglang) => SGLANG.into(),
            Self::Download => HF_DOWNLOAD.into(),
            _ => vec!["vllm", "serve", REPOSITORY],
        }
    }

    /// Whether it is a script of the user, in which `run` finds no model.
    pub(super) fn needs_from(self) -> bool {
        matches!(
            self,
            Self::Diffusers
                | Self::CacheFirst
                | Self::StartScript
                | Self::OneShard
                | Self::OfflineJob
                | Self::Real(Engine::Transformers)
        )
    }
}

fn shell(machine: &Machine, script: &str) -> anyhow::Result<()> {
    run(Command::new("sh").args(["-ec", script]).current_dir(machine.home()))
}

/// Brings the cache back to the state of its case.
pub(super) fn restore_cache(machine: &Machine) -> anyhow::Result<()> {
    machine.site.origin().server().log().clear();
    shell(machine, "rm -rf .cache; cp -a before .cache")
}

impl Case {
    /// A machine whose cache the real client has brought into its state.
    pub(super) fn prepare(self) -> anyhow::Result<Machine> {
        let machine = self.program.create()?.with_client(self.client);
        if !matches!(self.cache, Cache::Empty | Cache::OfTeam) {
            let online = if self.program == Program::OfflineJob { Program::Plain } else { self.program };
            let filled = machine.alone(&online.command())?;
            ensure!(filled.status.success(), "{}", String::from_utf8_lossy(&filled.stderr));
        }
        let model = ".cache/huggingface/hub/models--org--name";
        let last = format!("last=$(find -L {model}/snapshots -type f -size +256k | sort | tail -n 1)");
        let remove = format!("rm $(realpath $last); find {model} -xtype l -delete");
        let suffix = if let Program::Llama(_) = self.program { "downloadInProgress" } else { "incomplete" };
        let script = match self.cache {
            Cache::Empty | Cache::OtherCommit => "mkdir -p .cache; chown nobody .cache".to_owned(),
            Cache::Half => format!("{last}; {remove}"),
            Cache::Partial => format!(
                "{last}; partial={model}/blobs/$(basename $(readlink $last)).{suffix}; head -c 256K $last > $partial; \
                 chown --reference {model} $partial; {remove}"
            ),
            Cache::Edited => format!(
                "for file in {model}/snapshots/*/config.json; do ! test -e $file || echo ' ' >> $file; done"
            ),
            Cache::ReadOnly => "chown -R root:root .cache".to_owned(),
            Cache::OfTeam => {
                "mkdir -p .cache/huggingface/hub; chown -R 4711:65534 .cache; chmod -R 2775 .cache".to_owned()
            }
        };
        if self.cache == Cache::OtherCommit {
            machine.put("generation_config.json", "{}");
            let changed = match self.program {
                Program::Llama(_) => llama::other_model(&machine)?,
                Program::Real(_) => engines::other_shard()?,
                _ => Object::synthetic(1, WEIGHT_BYTES),
            };
            machine.put_object(&machine.site.origin().files().last().context("no file")?.name, changed);
        }
        shell(&machine, &format!("{script}; cp -a .cache before"))?;
        Ok(machine)
    }
}
