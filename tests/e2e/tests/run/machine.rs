//! A user's machine with a home directory, an engine and a store.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, AgentCommand, TIMEOUT};
use e2e::events::Event;
use e2e::eventually::eventually;
use e2e::origin::{ModelFile, from_store, shards};
use e2e::process::{kill_together, run_helpers, wait_for_exiting, wait_for_run_helpers};
use e2e::scratch::{FileSystem, Scratch};
use e2e::test_node::TestNode;
use e2e::{python, user};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use oss_server::{Config, Dialect, Entry, Fault, Object, Operation, Rule, synthetic};

use crate::recovery::keeper::keepers;

/// Size of a file of weights: several blocks.
pub(super) const WEIGHT_BYTES: u64 = 300_000;
/// The shards of a plain repository.
pub(super) const SHARDS: [&str; 2] = ["model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors"];
/// A setting that needs the agent, so that `run --sudo` holds the readers of a hub's model in the kernel.
pub(super) const WITH_GATE: &str = "--expire-time=86400";
/// Has a script wait for the file that `WAIT_FOR` names, as the programs in Python do.
pub(super) const WAIT_IN_SHELL: &str = r#"if test -n "$WAIT_FOR"; then touch "$WAIT_FOR.ready"; until test -e "$WAIT_FOR"; do sleep 0.01; done; fi"#;
/// The event of the line that names the way.
pub(super) const WAY_CHOSEN: &str = "way_chosen";

/// The huggingface_hub of the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Client {
    /// 0.23, which continues partial files.
    Oldest,
    /// 0.36, with hf_xet.
    OldWithXet,
    Newest,
    NewestWithXet,
}

pub(super) struct Machine {
    pub(super) site: TestNode,
    client: Client,
}

impl Machine {
    pub(super) fn with_client(self, client: Client) -> Self {
        Self { client, ..self }
    }

    /// With a plain repository on a hub, and these further weights.
    pub(super) fn with_hub(further: &[&str]) -> anyhow::Result<Self> {
        Self::with_shards(Config::default(), further)
    }

    /// The same with these settings of the hub.
    pub(super) fn with_shards(config: Config, further: &[&str]) -> anyhow::Result<Self> {
        let machine = Self::with_files(config, &[&SHARDS, further].concat())?;
        let index = format!(r#"{{"weight_map": {{"a": "{}", "b": "{}"}}}}"#, SHARDS[0], SHARDS[1]);
        machine.put("model.safetensors.index.json", &index);
        machine.put("config.json", r#"{"model_type": "llama"}"#);
        Ok(machine)
    }

    /// With a repository of only these weights.
    pub(super) fn with_weights(names: &[&str]) -> anyhow::Result<Self> {
        Self::with_files(Config::default(), names)
    }

    /// The same with these settings of the hub.
    pub(super) fn with_files(config: Config, names: &[&str]) -> anyhow::Result<Self> {
        let files = names.iter().map(|name| ModelFile::synthetic(name, WEIGHT_BYTES)).collect();
        let machine = from_store(Dialect::HuggingFace, || Self::new(config, files))?;
        for name in names {
            machine.put_object(name, Object::synthetic(synthetic::seed_of(name), WEIGHT_BYTES));
        }
        Ok(machine)
    }

    /// With two files in a bucket.
    pub(super) fn with_bucket() -> anyhow::Result<Self> {
        Self::new(Config::default(), shards(2, WEIGHT_BYTES))
    }

    pub(super) fn new(config: Config, files: Vec<ModelFile>) -> anyhow::Result<Self> {
        let disk = Scratch::mounted(FileSystem::Ext4, 256 << 20)?;
        let machine = Self { site: TestNode::on_disk(disk, config, files)?, client: Client::Newest };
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
        // The command has another name in the old clients.
        let old = r#"old=${PYTHONPATH%%:*}/bin/huggingface-cli; ! test -e "$old" || exec "$old" "$@""#;
        machine.install(
            "hf",
            &format!("#!/bin/sh\n{WAIT_IN_SHELL}\n{old}\nexec {} \"$@\"\n", client.display()),
        )?;
        Ok(machine)
    }

    /// Adds a text to the repository, in a new commit.
    pub(super) fn put(&self, name: &str, text: &str) {
        self.put_object(name, Object::bytes(text));
    }

    /// Adds a file to the repository, in a commit of long ago.
    pub(super) fn put_object(&self, name: &str, object: Object) {
        self.site
            .origin()
            .server()
            .put(name, object.last_modified(UNIX_EPOCH + Duration::from_secs(1_600_000_000)));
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
            let found = fs::read_dir(self.model().join("blobs"))?.flatten();
            let found = found.filter(|blob| blob.path().extension().is_none()).count();
            ensure!(found >= count, "{found} blobs");
            Ok(())
        })
    }

    fn variables(&self) -> [(&'static str, String); 5] {
        let path = format!("{}:/usr/bin:/bin", self.site.scratch_dir().display());
        let folders: &[_] = match self.client {
            Client::Oldest => &["0.23"],
            Client::OldWithXet => &["0.36", "xet"],
            Client::Newest => &[],
            Client::NewestWithXet => &["xet"],
        };
        let folder = |name| python::hub_clients().join(name).display().to_string();
        [
            ("PYTHONPATH", folders.iter().map(folder).collect::<Vec<_>>().join(":")),
            ("HOME", self.home().display().to_string()),
            ("PATH", path),
            ("HF_HUB_DISABLE_XET", u8::from(!folders.contains(&"xet")).to_string()),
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

    /// `ossc-agent run` as root, who asks for an agent.
    pub(super) fn run_with_agent(&self) -> AgentCommand {
        self.run_as_root().arg("--sudo")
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

    /// Sorted names of the weights that were sent, to the agent or else to the client, whose ranges have no end. A name is there
    /// twice if both got the file.
    pub(super) fn sent_weights(&self, to_agent: &[bool]) -> Vec<String> {
        let is_weight = |entry: &Entry| {
            entry.operation == Operation::Get && entry.sent > 0 && !entry.key.ends_with(".json")
        };
        let entries = self.site.origin().server().log().select(is_weight);
        let is_agent = |entry: &Entry| {
            entry.range_header.as_ref().is_some_and(|range| !range.ends_with('-'))
                && !entry.query.contains("xorb")
        };
        let mut sent: Vec<_> = entries.iter().map(|entry| (entry.key.clone(), is_agent(entry))).collect();
        sent.sort();
        sent.dedup();
        sent.into_iter().filter(|(_, is_agent)| to_agent.contains(is_agent)).map(|(name, _)| name).collect()
    }

    /// The processes of the agent's program on this machine whose role begins with `role`.
    pub(super) fn processes(&self, role: &str) -> anyhow::Result<Vec<Pid>> {
        run_helpers(&self.home(), role)
    }

    /// The folders in /proc of the threads that run this phase of a loader, such as `timer`.
    pub(super) fn phase_threads(&self, phase: &str) -> anyhow::Result<Vec<PathBuf>> {
        let loaders = self.processes("loader")?;
        Ok(loaders.into_iter().flat_map(|pid| threads_named(pid, &format!("ossc-{phase}"))).collect())
    }

    /// The agent of `run --sudo`. Its keeper has the same role.
    pub(super) fn elevated_agent(&self) -> anyhow::Result<Pid> {
        let is_agent = |pid: &Pid| {
            fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|words| words.contains("\0--sudo\0"))
        };
        self.processes("elevated")?.into_iter().find(is_agent).context("no agent runs")
    }

    /// Stops the agent of `run --sudo`, and does `action` once sudo has stopped with it. Meanwhile `run` cannot continue sudo.
    pub(super) fn with_stopped_sudo(
        &self,
        running: &mut Agent,
        action: impl FnOnce(Pid) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let field = |pid: &str, at| -> anyhow::Result<String> {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
            Ok(stat.split(' ').nth(at).context("a short stat")?.to_owned())
        };
        let wait_stopped =
            |pid: &str| eventually(|| (field(pid, 2)? == "T").then_some(()).context("it runs"));
        let agent = self.elevated_agent()?;
        running.process().signal(Signal::SIGSTOP)?;
        wait_stopped(&running.process().pid()?.to_string())?;
        kill(agent, Signal::SIGSTOP)?;
        wait_stopped(&field(&agent.to_string(), 3)?)?;
        action(agent)?;
        running.process().signal(Signal::SIGCONT)
    }

    /// Kills `run` and its processes, so that none of them sees the end of another.
    pub(super) fn kill_all(&self, running: &mut Agent) -> anyhow::Result<()> {
        let mut processes = self.processes("")?;
        processes.extend(keepers(&self.model().join("ossc"))?);
        // The command sudo stops with its child, and might stay so for ever.
        let sudo_of = |pid: &Pid| {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
            let parent: i32 = stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()?;
            let name = fs::read_to_string(format!("/proc/{parent}/comm")).ok()?;
            (name == "sudo\n").then_some(Pid::from_raw(parent))
        };
        processes.extend(processes.iter().filter_map(sudo_of).collect::<Vec<_>>());
        processes.push(running.process().pid()?);
        kill_together(&processes)
    }

    /// Waits until only the program, its timer and the process that reads its files ahead are left.
    pub(super) fn wait_until_load_is_gone(&self) -> anyhow::Result<()> {
        eventually(|| {
            let beside = [self.processes("readahead")?, self.processes("loader")?].concat();
            let left = self.processes("")?;
            ensure!(left.iter().all(|pid| beside.contains(pid)), "processes are left: {left:?}");

            for phase in ["library", "locks", "oom", "serve", "cleaner"] {
                ensure!(self.phase_threads(phase)?.is_empty(), "the phase {phase} still runs");
            }
            Ok(())
        })?;
        wait_for_exiting()
    }

    /// Waits until `run` has left no process.
    pub(super) fn wait_until_idle(&self) -> anyhow::Result<()> {
        wait_for_run_helpers(&self.home())
    }
}

/// The folders in /proc of a process's threads with this name. A thread without a name has that of its creator.
pub(super) fn threads_named(process: Pid, name: &str) -> Vec<PathBuf> {
    let threads = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let has_name =
        |thread: &PathBuf| fs::read_to_string(thread.join("comm")).is_ok_and(|it| it.trim_end() == name);
    threads.map(|thread| thread.path()).filter(has_name).collect()
}

/// The settings of a store that can refuse connections. No other test takes the port of its address meanwhile.
pub(super) fn on_own_address() -> Config {
    let [_, _, high, low] = std::process::id().to_be_bytes();
    Config { listen: ([127, 2, high, low], 0).into(), ..Config::default() }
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
