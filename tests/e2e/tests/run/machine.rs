//! A user's machine with a home directory, an engine and a store.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, AgentCommand, TIMEOUT};
use e2e::events::Event;
use e2e::eventually::eventually;
use e2e::origin::{ModelFile, from_store, shards};
use e2e::scratch::{FileSystem, Scratch};
use e2e::test_node::TestNode;
use e2e::{python, user};
use nix::unistd::Pid;
use oss_server::{Config, Dialect, Entry, Fault, Object, Operation, Rule};

/// Size of a file of weights: several blocks.
pub(super) const WEIGHT_BYTES: u64 = 300_000;
/// The shards of a plain repository.
pub(super) const SHARDS: [&str; 2] = ["model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors"];
/// A setting that needs the agent, so that a privileged `run` holds the readers of a hub's model in the kernel.
pub(super) const WITH_GATE: &str = "--http=127.0.0.1:0";
/// The event of the line that names the way.
pub(super) const WAY_CHOSEN: &str = "way_chosen";

pub(super) struct Machine {
    pub(super) site: TestNode,
}

impl Machine {
    /// With a plain repository on a hub, and these further weights.
    pub(super) fn with_hub(further: &[&str]) -> anyhow::Result<Self> {
        let machine = Self::with_weights(&[&SHARDS, further].concat())?;
        let index = format!(r#"{{"weight_map": {{"a": "{}", "b": "{}"}}}}"#, SHARDS[0], SHARDS[1]);
        machine.put("model.safetensors.index.json", &index);
        machine.put("config.json", r#"{"model_type": "llama"}"#);
        Ok(machine)
    }

    /// With a repository of only these weights.
    pub(super) fn with_weights(names: &[&str]) -> anyhow::Result<Self> {
        let files = names.iter().map(|name| ModelFile::synthetic(name, WEIGHT_BYTES)).collect();
        from_store(Dialect::HuggingFace, || Self::new(Config::default(), files))
    }

    /// With two files in a bucket.
    pub(super) fn with_bucket() -> anyhow::Result<Self> {
        Self::new(Config::default(), shards(2, WEIGHT_BYTES))
    }

    pub(super) fn new(config: Config, files: Vec<ModelFile>) -> anyhow::Result<Self> {
        let disk = Scratch::mounted(FileSystem::Ext4, 256 << 20)?;
        let machine = Self { site: TestNode::on_disk(disk, config, files)? };
        for directory in [machine.home(), machine.site.model_dir()] {
            fs::create_dir_all(&directory)?;
            chown(&directory, Some(user::ID), Some(user::ID))?;
        }
        let interpreter = python::interpreter()?.into_string().ok().context("path of Python")?;
        machine.install("vllm", &format!("#!{interpreter}\n{}", include_str!("engine.py")))?;
        for name in ["sglang", "cache-first"] {
            machine.install(name, &format!("#!{interpreter}\n{}", include_str!("programs.py")))?;
        }
        let client = Path::new(&interpreter).with_file_name("hf");
        machine.install("hf", &format!("#!/bin/sh\nexec {} \"$@\"\n", client.display()))?;
        Ok(machine)
    }

    /// Adds a text to the repository, in a new commit.
    pub(super) fn put(&self, name: &str, text: &str) {
        self.site.origin().server().put(name, Object::bytes(text));
    }

    /// Installs a program for the user.
    pub(super) fn install(&self, name: &str, script: &str) -> anyhow::Result<()> {
        let path = self.site.scratch_dir().join(name);
        fs::write(&path, script)?;
        Ok(fs::set_permissions(&path, Permissions::from_mode(0o755))?)
    }

    pub(super) fn home(&self) -> PathBuf {
        self.site.disk().path().join("home")
    }

    /// The cache of the hub's client.
    pub(super) fn cache(&self) -> PathBuf {
        self.home().join(".cache/huggingface/hub")
    }

    /// The folder of the model in that cache.
    pub(super) fn model(&self) -> PathBuf {
        self.cache().join("models--org--name")
    }

    /// Waits until the cache has at least this number of blobs.
    pub(super) fn wait_for_blobs(&self, count: usize) -> anyhow::Result<()> {
        eventually(|| {
            let found = fs::read_dir(self.model().join("blobs"))?.count();
            ensure!(found >= count, "{found} blobs");
            Ok(())
        })
    }

    fn variables(&self) -> [(&'static str, String); 4] {
        let path = format!("{}:/usr/bin:/bin", self.site.scratch_dir().display());
        [
            ("HOME", self.home().display().to_string()),
            ("PATH", path),
            ("HF_HUB_DISABLE_XET", "1".to_owned()),
            ("HF_HUB_DISABLE_PROGRESS_BARS", "1".to_owned()),
        ]
    }

    /// `ossc-agent run` as root. Only a bucket is named by settings.
    pub(super) fn run_as_root(&self) -> AgentCommand {
        let run = self.site.agent().subcommand("run").with_python().envs(self.variables());
        if self.site.origin().path().starts_with("hf:") {
            run.env_remove("MODEL_DIR").env_remove("OSSC_FROM").env_remove("OSSC_INCLUDE")
        } else {
            run
        }
    }

    /// `ossc-agent run` as the user.
    pub(super) fn run(&self) -> AgentCommand {
        self.run_as_root().wrapped_by(user::SETPRIV)
    }

    /// Runs a program as the user, without the agent.
    pub(super) fn alone(&self, words: &[&str]) -> anyhow::Result<Output> {
        let mut command: Command = user::command_with("/usr/bin/env", &python::directories())?;
        command.args(words).env_clear().envs(self.site.origin().environment()).envs(self.variables());
        command.current_dir(self.home()).output().context("start the program")
    }

    /// The rule by which the store sends no byte of a file whose name matches.
    pub(super) fn stall(pattern: &str) -> Rule {
        Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get).key(pattern)
    }

    /// Sorted names of the weights that were sent, to the agent or else to the client, which asks for no range. A name is there
    /// twice if both got the file.
    pub(super) fn sent_weights(&self, to_agent: &[bool]) -> Vec<String> {
        let is_weight = |entry: &Entry| {
            entry.operation == Operation::Get && entry.sent > 0 && !entry.key.ends_with(".json")
        };
        let entries = self.site.origin().server().log().select(is_weight);
        let mut sent: Vec<_> =
            entries.into_iter().map(|entry| (entry.key, entry.range_header.is_some())).collect();
        sent.sort();
        sent.dedup();
        sent.into_iter().filter(|(_, is_agent)| to_agent.contains(is_agent)).map(|(name, _)| name).collect()
    }

    /// The processes of the agent's program on this machine whose role begins with `role`.
    pub(super) fn processes(&self, role: &str) -> anyhow::Result<Vec<Pid>> {
        let marks = [format!("OSSC_RUN_ROLE={role}"), format!("HOME={}\0", self.home().display())];
        let is_marked = |pid: &i32| {
            let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            marks.iter().all(|mark| String::from_utf8_lossy(&environment).contains(mark))
        };
        let pids =
            fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        Ok(pids.filter(is_marked).map(Pid::from_raw).collect())
    }

    /// Waits until `run` has left no process.
    pub(super) fn wait_until_idle(&self) -> anyhow::Result<()> {
        eventually(|| {
            let left = self.processes("")?;
            ensure!(left.is_empty(), "processes are left: {left:?}");
            Ok(())
        })
    }
}

/// Waits until the program has printed a line with this beginning.
pub(super) fn wait_for_line(run: &Agent, start: &str) -> anyhow::Result<()> {
    run.output().wait_for(start, TIMEOUT, |line| line.line().starts_with(start)).map(drop)
}

/// Waits for the line that names the way, which must be this one.
pub(super) fn expect_way(run: &Agent, way: &str) -> anyhow::Result<()> {
    let chosen = run.wait_for(WAY_CHOSEN)?;
    ensure!(chosen.str_field("way") == way, "not {way}: {}", chosen.line());
    Ok(())
}

/// Waits until the load of `run` has ended, or has turned out to be needless.
pub(super) fn wait_for_end_of_load(run: &Agent) -> anyhow::Result<()> {
    let is_end =
        |line: &Event| line.name() == ALL_COMPLETE || ["present", "alone"].contains(&line.str_field("way"));
    run.log().wait_for("the end of the load", TIMEOUT, is_end).map(drop)
}
