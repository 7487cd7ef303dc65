//! The real loaders of SGLang, vLLM and transformers, and a tiny model for them.

use std::fs;
use std::path::Path;
use std::process::Command;

use e2e::origin::{ModelFile, from_store};
use e2e::scratch::run;
use oss_server::{Config, Dialect, Object};

use super::conda::{self, PREFIX};
use super::machine::{Machine, SHARDS};

/// PyPI has PyTorch only with the libraries of GPUs.
const PACKAGES: [&str; 4] = ["python=3.12", "pytorch=2.13.0=cpu_*", "torchvision=0.28.0=cpu_*", "pip"];
const VLLM: &str = include_str!("../../../../xtask/bench/vllm.txt");
/// SGLang, and what its loader imports besides the packages of vLLM.
const SGLANG: [&str; 7] = [
    "sglang==1.0.1",
    "distro==1.9.0",
    "gguf==0.19.0",
    "meteorjson==3.13.0",
    "nvidia-ml-py==13.620.70",
    "xxhash==4.1.0",
    "zstandard==0.26.0",
];
/// Where the installation has the files of the model, and another version of its last shard.
const MODEL: &str = "model";
const OTHER_SHARD: &str = "other.safetensors";
const WRITE_MODEL: &str = "
import torch
from safetensors.torch import load_file, save_file
from transformers import GPT2Config, GPT2LMHeadModel
torch.manual_seed(1)
model = GPT2LMHeadModel(GPT2Config(vocab_size=1400, n_positions=512, n_embd=64, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0))
model.save_pretrained('model', max_shard_size=400_000)
torch.save(model.state_dict(), 'model/pytorch_model.bin')
save_file({'mtp.weight': torch.rand(75_000)}, 'model/mtp.safetensors')
last = load_file('model/model-00002-of-00002.safetensors')
save_file({name: tensor + 1 for name, tensor in last.items()}, 'other.safetensors', {'format': 'pt'})
";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Engine {
    Sglang,
    Vllm,
    Transformers,
}

/// Installs the engines and their model (5 GB), unless they are there, and mounts them for this test.
pub(super) fn install() -> anyhow::Result<()> {
    let pins: Vec<_> = VLLM.lines().filter(|line| line.contains("==")).chain(SGLANG).collect();
    conda::install("engines", &PACKAGES, &[&pins[..], &[WRITE_MODEL]].concat(), |folder| {
        let python = || Command::new(folder.join("bin/python3"));
        run(python().args(["-m", "pip", "install", "--quiet", "--no-deps"]).args(&pins))?;
        run(python().args(["-c", WRITE_MODEL]).current_dir(folder))
    })
}

/// A machine whose program of this engine prints the files and the tensors that it has loaded.
pub(super) fn create(config: Config, engine: Engine) -> anyhow::Result<Machine> {
    let others = ["config.json", "model.safetensors.index.json", "mtp.safetensors", "pytorch_model.bin"];
    let file = |name: &&str| ModelFile::from_file(name, Path::new(PREFIX).join(MODEL).join(name));
    let files = others.iter().chain(&SHARDS).map(file).collect::<anyhow::Result<_>>()?;
    let machine = from_store(Dialect::HuggingFace, || Machine::new(config, files))?;
    let name = match engine {
        Engine::Sglang => "sglang",
        Engine::Vllm => "vllm",
        Engine::Transformers => "application",
    };
    machine.install(name, &format!("#!{PREFIX}/bin/python3\n{}", include_str!("loaders.py")))?;
    Ok(machine)
}

/// The last shard with other values.
pub(super) fn other_shard() -> anyhow::Result<Object> {
    Ok(Object::bytes(fs::read(Path::new(PREFIX).join(OTHER_SHARD))?))
}
