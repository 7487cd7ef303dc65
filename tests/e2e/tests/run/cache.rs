//! Tests of a cache with many models, on a disk of its own.

mod names;
mod room;
mod sharing;
mod storm;

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{Agent, AgentCommand, AgentOutput, TIMEOUT, exit};
use e2e::origin::from_store;
use e2e::scratch::{FileSystem, Scratch};
use e2e::user;
use oss_server::{Dialect, Object, Operation, Server};
use serde_json::Value;

use super::machine::{Machine, WAIT_IN_SHELL, on_own_address, wait_for_line};
use super::url_cache::{agent, expect};

const LINE_BYTES: usize = 64;
/// The weights of a model are this many equal lines.
const LINES: usize = 1 << 16;
const MODEL_BYTES: u64 = (LINES * LINE_BYTES) as u64;
/// Room for three models, and not for four.
const FOR_THREE: u64 = MODEL_BYTES * 7 / 2;
const WEIGHTS: &str = "model.bin";

/// A user whose engine prints its folder, and the text of its weights before and after it waits for `WAIT_FOR`.
struct Site {
    machine: Machine,
    disk: Scratch,
    budget: Option<u64>,
}

/// What limits the cache to three models.
#[derive(Debug, Clone, Copy)]
enum Limit {
    Disk,
    Budget,
}

impl Site {
    fn new(dialect: Dialect, disk: Scratch) -> anyhow::Result<Self> {
        let machine = from_store(dialect, || Machine::new(on_own_address(), Vec::new()))?;
        // uniq opens its file with freopen(3).
        let read = format!("uniq -c \"$2\"/{WEIGHTS} | xargs");
        let script =
            format!("#!/bin/sh -e\necho \"$2\"\ntest -d \"$2\" || exit 0\n{read}\n{WAIT_IN_SHELL}\n{read}\n");
        machine.install("vllm", &script)?;
        user::allow_writes(disk.path())?;
        Ok(Self { machine, disk, budget: None })
    }

    fn roomy(dialect: Dialect) -> anyhow::Result<Self> {
        Self::new(dialect, Scratch::mounted(FileSystem::Ext4, 128 << 20)?)
    }

    fn for_three(limit: Limit) -> anyhow::Result<Self> {
        let mut site = Self::roomy(Dialect::S3)?;
        match limit {
            Limit::Budget => site.budget = Some(FOR_THREE),
            Limit::Disk => site.leave_free(FOR_THREE)?,
        }
        Ok(site)
    }

    /// Fills the disk up to these bytes.
    fn leave_free(&self, bytes: u64) -> anyhow::Result<()> {
        let disk = nix::sys::statvfs::statvfs(self.disk.path())?;
        let length = disk.blocks_available() * disk.fragment_size() - bytes;
        let filler = self.disk.path().join("filler");
        e2e::scratch::run(Command::new("fallocate").args(["-l", &length.to_string()]).arg(filler))
    }

    fn server(&self) -> &Server {
        self.machine.site.origin().server()
    }

    fn root(&self) -> PathBuf {
        self.disk.path().join("cache")
    }

    fn url(&self, model: &str) -> String {
        let origin = self.machine.site.origin().path();
        let scheme = origin.split(':').next().unwrap_or_default();
        format!("{scheme}://{}/{model}", self.server().bucket())
    }

    /// Gives a model weights whose lines have this text.
    fn upload(&self, model: &str, text: &str) {
        let line = format!("{text:width$}\n", width = LINE_BYTES - 1);
        self.server().put(&format!("{model}/{WEIGHTS}"), Object::bytes(line.repeat(LINES)));
    }

    fn variables(&self) -> Vec<(&'static str, String)> {
        let root = ("OSSC_CACHE_DIR", self.root().display().to_string());
        std::iter::once(root).chain(self.budget.map(|bytes| ("OSSC_CACHE_SIZE", bytes.to_string()))).collect()
    }

    /// A `run` of the engine on the URL of a model.
    fn serve(&self, model: &str) -> AgentCommand {
        let start = self.machine.run().env_remove("OSSC_FROM").env_remove("OSS_PATH").envs(self.variables());
        start.command(["vllm", "serve", &self.url(model)])
    }

    /// Runs the engine to its end, and checks the text of its weights.
    fn expect(&self, start: &AgentCommand, text: &str) -> anyhow::Result<AgentOutput> {
        let ended = start.run()?;
        expect_text(&ended, text)?;
        self.machine.wait_until_idle().map(|()| ended)
    }

    /// Uploads models whose weights have their names as text, and starts them in this order.
    fn start_new(&self, models: &[&str]) -> anyhow::Result<()> {
        for model in models {
            self.upload(model, model);
            self.expect(&self.serve(model), model)?;
        }
        Ok(())
    }

    /// Runs another subcommand, checks its status, and returns all that it prints.
    fn command(&self, words: &[&str], status: i32) -> anyhow::Result<String> {
        expect(agent(&self.machine, words)?.envs(self.variables()), status)
    }

    fn entries(&self) -> anyhow::Result<Vec<Value>> {
        Ok(serde_json::from_str(&self.command(&["cache", "ls", "--json"], exit::OK)?)?)
    }

    /// Checks the texts of the weights of all complete entries.
    fn expect_cached(&self, texts: &[&str]) -> anyhow::Result<()> {
        let mut found = BTreeSet::new();
        for entry in self.entries()?.iter().filter(|entry| entry["complete"] == true) {
            let folder = Path::new(entry["model_dir"].as_str().context("no folder")?);
            found.insert(fs::read_to_string(folder.join(WEIGHTS))?[..LINE_BYTES].trim().to_owned());
        }
        ensure!(found.iter().eq(BTreeSet::from_iter(texts)), "the cache has {found:?}, and not {texts:?}");
        Ok(())
    }

    /// The bytes that the store has sent since the last call.
    fn take_fetched(&self) -> anyhow::Result<u64> {
        let log = self.server().log();
        ensure!(log.wait_idle(TIMEOUT), "a response has not ended");
        let sent = log.select(|entry| entry.operation == Operation::Get).iter().map(|entry| entry.sent).sum();
        log.clear();
        Ok(sent)
    }

    /// The space that the cache takes.
    fn stored(&self) -> u64 {
        let mut files = HashMap::new();
        let mut paths = vec![self.root()];
        while let Some(path) = paths.pop() {
            let Ok(metadata) = path.symlink_metadata() else { continue };
            files.insert(metadata.ino(), metadata.blocks() * 512);
            if metadata.is_dir() {
                paths.extend(fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()));
            }
        }
        files.values().sum()
    }
}

/// Checks that the engine has twice read whole weights with this text.
fn expect_text(ended: &AgentOutput, text: &str) -> anyhow::Result<()> {
    ended.expect_status(exit::OK)?;
    let wanted = format!("{LINES} {text}");
    let lines: Vec<_> = ended.output.lines().skip(1).collect();
    ensure!(lines == [&wanted, &wanted], "not {text}: {}\n{}", ended.output, ended.log_text());
    Ok(())
}

fn folder_of(ended: &AgentOutput) -> PathBuf {
    ended.output.lines().next().unwrap_or_default().into()
}

/// Waits until the engine has read its weights for the first time.
fn wait_for_weights(running: &Agent) -> anyhow::Result<()> {
    wait_for_line(running, &LINES.to_string())
}
