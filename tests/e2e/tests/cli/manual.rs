//! Runs the commands of the manual in a shell, as they are printed.
//!
//! Names of models, hosts, keys and paths are replaced by those of the test, and each engine by a script that copies its
//! model. Services, containers and the commands for a cluster are left to `tests/kubernetes`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use e2e::agent::Build;
use e2e::origin::{ModelFile, Origin, REPOSITORY, from_store};
use e2e::process::wait_for_run_helpers;
use e2e::scratch::{FileSystem, Scratch};
use e2e::{python, user};
use oss_server::{Config, Dialect};

use crate::MIB;

/// Subcommands that end by themselves and need no running agent.
const RUNNABLE: [&str; 7] = ["run", "download", "cache", "verify", "peers", "manifest", "warm"];
/// Copies the model at the path in its arguments, or the one in the hub's cache after `-hf`, or else the one that the
/// hub's client finds.
const ENGINE: &str = r#"#!/bin/sh -e
for word; do case $word in "$HOME"/*) model=$word; esac; done
cached=$HOME/.cache/huggingface/hub/models--org--name
[ "$1" != -hf ] || model=$cached/snapshots/$(cat "$cached/refs/main")
find='import sys, huggingface_hub; print(huggingface_hub.snapshot_download(sys.argv[1]))'
[ "$model" ] || model=$("$PYTHON" -c "$find" "$REPOSITORY")
[ -d "$model" ] || model=${model%/*}
mkdir "$HOME/read"
cp -L "$model"/* "$HOME/read"
"#;

/// A user's machine, and one model in each kind of store.
struct Machine {
    disk: Scratch,
    hub: Origin,
    /// The hub for llama.cpp, which has a GGUF file.
    gguf_hub: Origin,
    modelscope: Origin,
    s3: Origin,
    oss: Origin,
    azure: Origin,
    registry: Origin,
    /// The `export` lines so far.
    exports: String,
}

impl Machine {
    fn new() -> anyhow::Result<Self> {
        let origin = |store| {
            let files = [("model.safetensors", MIB), ("config.json", 700)];
            let files = files.map(|(name, size)| ModelFile::synthetic(name, size)).into();
            from_store(store, || Origin::start(Config::default(), files))
        };
        let gguf = vec![ModelFile::synthetic("model-Q4_K_M.gguf", MIB)];
        let machine = Self {
            disk: Scratch::mounted(FileSystem::Ext4, 256 * MIB)?,
            hub: origin(Dialect::HuggingFace)?,
            gguf_hub: from_store(Dialect::HuggingFace, || Origin::start(Config::default(), gguf))?,
            modelscope: origin(Dialect::ModelScope)?,
            s3: origin(Dialect::S3)?,
            oss: origin(Dialect::Oss)?,
            azure: origin(Dialect::Azure)?,
            registry: origin(Dialect::Registry)?,
            exports: String::new(),
        };
        fs::create_dir(machine.home())?;
        chown(machine.home(), Some(user::ID), Some(user::ID))?;
        let programs = machine.programs();
        fs::create_dir(&programs)?;
        std::os::unix::fs::symlink(Build::UnderTest.binary()?.canonicalize()?, programs.join("ossc-agent"))?;
        for name in ["vllm", "llama-server", "python3"] {
            // A child process writes the file: a descriptor that another thread's child inherits would make it busy.
            let script = r#"printf %s "$0" > "$1""#;
            e2e::scratch::run(Command::new("sh").args(["-c", script, ENGINE]).arg(programs.join(name)))?;
            fs::set_permissions(programs.join(name), Permissions::from_mode(0o755))?;
        }
        Ok(machine)
    }

    fn home(&self) -> PathBuf {
        self.disk.path().join("home")
    }

    fn programs(&self) -> PathBuf {
        self.disk.path().join("bin")
    }

    /// Replaces the examples of a page by the servers and paths of the test.
    fn filled_in(&self, line: &str) -> anyhow::Result<String> {
        let mut line = line.replace("qwen3/v2", "qwen3/").replace("s3://my-bucket/qwen3/", &self.s3.path());
        line = line.replace("s3://my-bucket/qwen3", self.s3.path().trim_end_matches('/'));
        line = line.replace("s3://models/library/", &self.s3.path());
        line = line.replace("oss://my-bucket/qwen3/", &self.oss.path());
        line = line.replace("http://minio.example:9000", &self.s3.server().endpoint());
        line = line.replace("oss-cn-hangzhou-internal.aliyuncs.com", &self.oss.server().endpoint());
        let at = |store: &Origin| format!("{} --endpoint {}", store.path(), store.server().endpoint());
        line = line.replace("az://my-container/qwen3/", &at(&self.azure));
        line = line.replace("gs://my-bucket/qwen3/", &at(&self.s3).replace("s3://", "gs://"));
        line = line.replace("oci://registry.example/org/qwen3:v1", &self.registry.path());
        for (name, value) in [&self.s3, &self.oss, &self.azure].into_iter().flat_map(Origin::environment) {
            line = line.replace(&format!("{name}=..."), &format!("{name}={value}"));
        }
        for model in ["Qwen/Qwen3-8B", "openai-community/gpt2", "ggml-org/gemma-3-1b-it-GGUF"] {
            line = line.replace(model, REPOSITORY);
        }
        // The page on downloads has filled this directory.
        line = line.replace("/shared/models/qwen3", "~/data/qwen3");
        line = line.replace(" /data/", " ~/data/").replace(" /srv/", " ~/models/");
        line = line.replace(" /models/", " ~/models/").replace("=/models/", "=~/models/");
        ensure!(!["...", ".com", ".example"].iter().any(|rest| line.contains(rest)), "not replaced: {line}");
        Ok(line)
    }

    /// Runs the commands of a page, and returns their number.
    fn follow(&mut self, page: &str) -> anyhow::Result<usize> {
        let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(page))?;
        let blocks = text.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
        // `agent_guide.rs` runs the blocks that set up an agent.
        let blocks = blocks.filter(|block| !block.contains("HTTP_SOURCE_IP="));
        let mut count = 0;
        for line in blocks.collect::<String>().replace("\\\n", " ").lines() {
            let words: Vec<_> = line.split_whitespace().collect();
            match words[..] {
                ["export", ..] => self.exports = format!("{}{}\n", self.exports, self.filled_in(line)?),
                ["ossc-agent", subcommand, ..] if RUNNABLE.contains(&subcommand) => {
                    self.run(line).with_context(|| format!("{page}: {line}"))?;
                    count += 1;
                }
                _ => {}
            }
        }
        Ok(count)
    }

    /// Runs a command as an ordinary user, or as root if it asks for that. Checks what its engine has read.
    fn run(&self, line: &str) -> anyhow::Result<()> {
        let mut directories = python::directories();
        directories.extend(Build::UnderTest.binary()?.parent().map(Path::to_owned));
        let mut shell = if line.contains("--sudo") {
            Command::new("bash")
        } else {
            user::command_with("bash", &directories)?
        };
        shell.args(["-ec", &format!("{}{}", self.exports, self.filled_in(line)?)]).current_dir(self.home());
        shell.env_clear().env("HOME", self.home()).env("OSSC_STATE_DIR", self.disk.path().join("state"));
        shell.env("PATH", format!("{}:/usr/bin:/bin", self.programs().display()));
        shell.env("PYTHON", python::interpreter()?).env("REPOSITORY", REPOSITORY);
        let hub = if line.contains(" -hf ") { &self.gguf_hub } else { &self.hub };
        shell.envs(hub.environment().into_iter().filter(|(name, _)| name.starts_with("HF_")));
        shell.envs(
            self.modelscope.environment().into_iter().filter(|(name, _)| name.starts_with("MODELSCOPE_")),
        );
        shell.envs(self.registry.environment().into_iter().filter(|(name, _)| name.starts_with("DOCKER_")));
        shell.env("HF_HUB_DISABLE_XET", "1").env("AWS_EC2_METADATA_DISABLED", "true");
        // A page that sets no endpoint must not reach AWS.
        shell.env("AWS_ENDPOINT_URL", "http://127.0.0.1:9");
        let output = shell.stdin(Stdio::null()).output()?;
        let log = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success() && !log.contains("alone"), "{}: {log}", output.status);
        if line.starts_with("ossc-agent run") {
            wait_for_run_helpers(&self.home())?;
            let read = self.home().join("read");
            for (file, target) in hub.files().iter().zip(hub.targets(&read)) {
                target.verify_file(file.size)?;
            }
            fs::remove_dir_all(read)?;
            let has_url = line.contains("serve s3://");
            ensure!(
                !has_url || self.home().join(".cache/ossc/models").exists(),
                "the URL was not loaded: {log}"
            );
        }
        Ok(())
    }
}

#[test]
fn the_commands_of_the_readmes_work_slow() -> anyhow::Result<()> {
    for readme in ["README.md", "README.zh-CN.md"] {
        let mut machine = Machine::new()?;
        // The first screen assumes a shell in which the `aws` command works.
        let keys = "export AWS_ACCESS_KEY_ID=... AWS_SECRET_ACCESS_KEY=... AWS_ENDPOINT_URL=http://minio.example:9000\n";
        machine.exports = machine.filled_in(keys)?;

        let count = machine.follow(readme)?;
        ensure!(count >= 5, "{readme} has only {count} commands");
    }
    Ok(())
}

#[test]
fn the_commands_of_the_first_model_page_work_slow() -> anyhow::Result<()> {
    let count = Machine::new()?.follow("docs/start/first-model.md")?;
    ensure!(count >= 5, "only {count} commands");
    Ok(())
}

#[test]
fn the_commands_of_the_guides_work_slow() -> anyhow::Result<()> {
    let mut machine = Machine::new()?;
    // The first page sets the keys, and loads the model that the last ones need.
    for guide in
        ["buckets", "registries", "releases", "download", "hubs", "engines", "shares", "peers", "tuning"]
    {
        ensure!(machine.follow(&format!("docs/guides/{guide}.md"))? > 0, "{guide} has no commands");
    }
    Ok(())
}
