//! Tests of the model that a PROGRAM names, and of its files.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, exit};
use e2e::scratch::{FileSystem, Scratch, run};
use oss_server::{Config, Dialect, Object, Server};

use crate::MIB;

/// An engine that prints the files of the model as it finds them in the cache.
const ENGINE: &str = "#!/bin/sh
cd ${HF_HUB_CACHE:?}/models--*/snapshots/* && find -L . -type f | cut -c 3-
";
const INDEX: &str = r#"{"weight_map": {"a": "model-1.safetensors", "b": "model-2.safetensors"}}"#;
const PIPELINE: &str = r#"{"unet": ["diffusers", "UNet"], "vae": ["diffusers", "Autoencoder"]}"#;
const SHARDS: &str = "model-1.safetensors model-2.safetensors model.safetensors.index.json";

/// A public repository, and a machine with engines.
struct Site {
    hub: Server,
    disk: Scratch,
}

impl Site {
    fn new(dialect: Dialect, repository: &str, files: &str) -> anyhow::Result<Self> {
        let hub = Server::start(Config {
            dialect,
            bucket: repository.to_owned(),
            public: true,
            ..Config::default()
        })?;
        for name in files.split_whitespace() {
            let text = match name {
                "model.safetensors.index.json" => INDEX,
                "model_index.json" => PIPELINE,
                name => name,
            };
            hub.put(name, Object::bytes(text));
        }
        let disk = Scratch::mounted(FileSystem::Tmpfs, 64 * MIB)?;
        for name in ["vllm", "llama-server", "script"] {
            fs::write(disk.path().join(name), ENGINE)?;
            fs::set_permissions(disk.path().join(name), Permissions::from_mode(0o755))?;
        }
        Ok(Self { hub, disk })
    }

    /// The agent with this PROGRAM, and with an empty cache.
    fn agent(&self, command: &str) -> anyhow::Result<AgentCommand> {
        let cache = tempfile::tempdir_in(self.disk.path())?.keep();
        let agent = AgentCommand::new(self.disk.path()).env("HF_HUB_CACHE", cache).arg("--no-observe");
        let hubs = ["HF_ENDPOINT", "MODELSCOPE_ENDPOINT"].map(|name| (name, self.hub.endpoint()));
        Ok(agent.envs(hubs).command(command.split(' ')))
    }
}

/// Checks that the engine finds exactly these files.
fn expect_files(agent: &AgentCommand, files: &str) -> anyhow::Result<()> {
    let ended = agent.run()?;
    ended.expect_status(exit::OK)?;
    let [mut found, mut wanted] =
        [ended.output.as_str(), files].map(|text| Vec::from_iter(text.split_whitespace()));
    found.sort_unstable();
    wanted.sort_unstable();
    ensure!(found == wanted, "{found:?}, not {wanted:?}:\n{}", ended.log_text());
    Ok(())
}

/// Checks that a PROGRAM gets the files of `read` from a repository that has those of `unread`, too.
fn expect_choice(command: &str, read: &str, unread: &str) -> anyhow::Result<()> {
    let site = Site::new(Dialect::HuggingFace, "org/name", &format!("{read} {unread}"))?;
    let agent = site.agent(command)?;
    let agent = if command == "./script" { agent.option("--from", "hf://org/name") } else { agent };
    expect_files(&agent, read).context(command.to_owned())
}

#[test]
fn vllm_gets_the_consolidated_weights_of_mistral() -> anyhow::Result<()> {
    expect_choice("./vllm serve org/name", "consolidated.safetensors params.json", SHARDS)?;
    expect_choice("./vllm serve org/name --load-format hf", SHARDS, "consolidated.safetensors")
}

#[test]
fn checkpoints_and_shards_outside_the_index_are_left_to_the_client() -> anyhow::Result<()> {
    let unread = "checkpoint-500/model.safetensors checkpoint-500/optimizer.pt optimizer.pt";
    expect_choice(
        "./vllm serve org/name",
        &format!("config.json {SHARDS}"),
        &format!("model-3.safetensors {unread}"),
    )?;
    // A script may start SGLang, which reads all safetensors.
    expect_choice("./script", &format!("config.json model-3.safetensors {SHARDS}"), unread)
}

#[test]
fn weights_of_diffusers_with_variants_are_left_to_the_client() -> anyhow::Result<()> {
    let read = "model_index.json unet/config.json vae/diffusion_pytorch_model.safetensors";
    let unread = "all.safetensors unet/diffusion_pytorch_model.safetensors unet/diffusion_pytorch_model.fp16.safetensors";
    expect_choice("./script", read, unread)
}

#[test]
fn an_offline_program_gets_the_files_that_it_cannot_fetch() -> anyhow::Result<()> {
    let read = format!("config.json README.md pooling/config.json voices.npy {SHARDS}");
    let site = Site::new(Dialect::HuggingFace, "org/name", &format!("{read} pytorch_model.bin"))?;
    for command in [
        "env HF_HUB_OFFLINE=1 ./script",
        "env TRANSFORMERS_OFFLINE=true ./vllm serve org/name",
        "sh -c HF_HUB_OFFLINE=1;./script",
    ] {
        expect_files(&site.agent(command)?.option("--from", "hf://org/name"), &read).context(command)?;
    }
    expect_files(&site.agent("env HF_HUB_OFFLINE=1 ./vllm serve org/name")?, &read)
}

#[test]
fn llama_cpp_gets_its_usual_quantization_and_no_draft_model() -> anyhow::Result<()> {
    expect_choice("./llama-server -hf org/name", "m-Q8_0.gguf", "m-Q4_0.gguf")?;
    expect_choice("./llama-server -hf org/name", "m-Q4_K_M.gguf", "eagle3-m-Q4_K_M.gguf mtp-m-Q4_K_M.gguf")
}

#[test]
fn an_index_that_is_too_large_is_not_read() -> anyhow::Result<()> {
    let site = Site::new(Dialect::HuggingFace, "org/name", "config.json model-1.safetensors")?;
    site.hub.put("model.safetensors.index.json", Object::synthetic(1, 41 * MIB));
    expect_files(&site.agent("./vllm serve org/name")?, "config.json")?;
    ensure!(site.hub.log().count(|entry| entry.key.contains("index")) == 0, "the index was requested");
    Ok(())
}

#[test]
fn usual_command_lines_name_the_model() -> anyhow::Result<()> {
    let site = Site::new(Dialect::HuggingFace, "gpt2", "model.safetensors")?;
    fs::write(site.disk.path().join("serve.yaml"), "port: 8000\nmodel: gpt2\n")?;
    let other_cache = format!("env HF_HUB_CACHE={}/other ./vllm serve gpt2", site.disk.path().display());
    for command in [
        "./vllm serve gpt2",
        "./vllm serve --port 8000 gpt2",
        "env CUDA_HOME=/cuda ./vllm serve gpt2",
        "./vllm serve --config serve.yaml",
        &other_cache,
    ] {
        expect_files(&site.agent(command)?, "model.safetensors").context(command.to_owned())?;
    }
    Ok(())
}

#[test]
fn vllm_reads_from_modelscope_with_a_1() -> anyhow::Result<()> {
    let site = Site::new(Dialect::ModelScope, "org/name", "model.safetensors")?;
    fs::write(site.disk.path().join("vllm"), "#!/bin/sh\n")?;
    let ended = site.agent("./vllm serve org/name")?.env("VLLM_USE_MODELSCOPE", "1").run()?;
    ended.expect_status(exit::OK)?;
    ended.expect_event("model_named_by_command", &["ms://org/name"])
}

#[test]
fn a_command_without_a_model_gets_the_reason() -> anyhow::Result<()> {
    let site = Site::new(Dialect::HuggingFace, "org/name", "")?;
    for (command, reason) in [
        ("./script", "script is not a known engine"),
        ("./vllm serve org/name --load-format dummy", "--load-format"),
    ] {
        let log = site.agent(command)?.run()?.log_text();
        ensure!(log.contains(reason) && log.contains("--from"), "{log}");
    }
    Ok(())
}

#[test]
fn the_example_as_the_default_configuration_file_is_not_in_the_way() -> anyhow::Result<()> {
    let site = Site::new(Dialect::HuggingFace, "org/name", "model.safetensors")?;
    let [upper, work] = ["upper", "work"].map(|name| site.disk.path().join(name));
    fs::create_dir_all(upper.join("oss-connector"))?;
    fs::create_dir(&work)?;
    fs::write(
        upper.join("oss-connector/config.json"),
        include_str!("../../../../packaging/examples/config.json"),
    )?;
    // The disk has given this test a mount namespace of its own.
    let layers = format!("lowerdir=/etc,upperdir={},workdir={}", upper.display(), work.display());
    run(Command::new("mount").args(["-t", "overlay", "-o", &layers, "overlay", "/etc"]))?;
    expect_files(&site.agent("./vllm serve org/name")?, "model.safetensors")?;
    expect_files(&site.agent("./script")?.env("OSSC_FROM", "hf://org/name"), "model.safetensors")
}
