//! Tests of updates: a program finds a whole checkpoint of one version, or an error.

mod directories;
mod failures;
mod mirror;
mod nfs;
mod other_models;
mod releases;
mod reuse;
mod rollback;
mod sequences;
mod shares;
mod urls;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use e2e::agent::{AgentCommand, FILE_COMPLETE, TIMEOUT, exit};
use e2e::origin::{PREFIX, from_store};
use e2e::scratch::{FileSystem, Scratch};
use e2e::test_node::TestNode;
use e2e::user;
use oss_server::{Config, Dialect, Fault, Log, Object, Operation, Rule};

use crate::MIB;
use crate::download::MISSING;
use crate::recovery::keeper::wait_keeper_exit;

const INDEX: &str = "model.safetensors.index.json";
const CONFIG: &str = "config.json";
const SINGLE: &str = "model.safetensors";
/// Skips the checks of an update, whose request for the header of resized weights a test would stall instead of their bytes.
const UNCHECKED: &str = "--force-update";

/// Names and contents of files.
type Files = BTreeMap<String, String>;

fn shard(number: usize, count: usize) -> String {
    format!("model-{number:05}-of-{count:05}.safetensors")
}

/// A checkpoint with an index, or without shards as one file. Each file differs from that of any other version.
fn checkpoint(version: &str, shards: usize) -> Files {
    let names: Vec<_> = (1..=shards).map(|number| shard(number, shards)).collect();
    let weight_map: BTreeMap<_, _> = names.iter().map(|name| (name, name)).collect();
    let index = serde_json::json!({"metadata": {"version": version}, "weight_map": weight_map});
    let others = [CONFIG.to_owned()].into_iter().chain((shards == 0).then(|| SINGLE.to_owned()));
    let files =
        names.iter().cloned().chain(others).map(|name| (name.clone(), format!("{name} of {version}")));
    files.chain((shards > 0).then(|| (INDEX.to_owned(), index.to_string()))).collect()
}

fn without(files: &Files, names: &[&str]) -> Files {
    files.clone().into_iter().filter(|(name, _)| !names.contains(&name.as_str())).collect()
}

fn only(files: &Files, names: &[&str]) -> Files {
    files.clone().into_iter().filter(|(name, _)| names.contains(&name.as_str())).collect()
}

fn with(files: &Files, name: &str, text: &str) -> Files {
    files.clone().into_iter().chain([(name.to_owned(), text.to_owned())]).collect()
}

/// The visible files of a directory and of its folders.
fn files_in(dir: &Path) -> anyhow::Result<Files> {
    let mut files = Files::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !entry.file_type()?.is_dir() {
            files.insert(name, fs::read_to_string(entry.path())?);
        } else if !name.starts_with(".ossc") {
            files.extend(
                files_in(&entry.path())?.into_iter().map(|(below, text)| (format!("{name}/{below}"), text)),
            );
        }
    }
    Ok(files)
}

/// A node whose source has one version at a time.
struct Site {
    node: TestNode,
    /// The beginning of the keys.
    prefix: &'static str,
    uploaded: Files,
    /// A directory that is the source in place of the server.
    share: Option<PathBuf>,
}

impl Site {
    fn new(store: Dialect) -> anyhow::Result<Self> {
        Self::on(FileSystem::Ext4, store)
    }

    fn on(file_system: FileSystem, store: Dialect) -> anyhow::Result<Self> {
        let disk = Scratch::mounted(file_system, 64 * MIB)?;
        let node = from_store(store, || TestNode::on_disk(disk, Config::default(), Vec::new()))?;
        chown(node.model_dir(), Some(user::ID), Some(user::ID))?;
        Ok(Self {
            node,
            prefix: if store.is_hub() { "" } else { PREFIX },
            uploaded: Files::new(),
            share: None,
        })
    }

    /// A bucket with these files, which the user has downloaded.
    fn with_download(files: &Files) -> anyhow::Result<Self> {
        let mut site = Self::new(Dialect::Oss)?;
        site.upload(files);
        site.download().run()?.expect_status(exit::OK)?;
        Ok(site)
    }

    /// Leaves the source with exactly these files, and clears its log.
    fn upload(&mut self, files: &Files) {
        let server = self.node.origin().server();
        for name in self.uploaded.keys().filter(|name| !files.contains_key(*name)) {
            server.delete(&format!("{}{name}", self.prefix));
        }
        for (name, text) in files.iter().filter(|(name, text)| self.uploaded.get(*name) != Some(text)) {
            server.put(&format!("{}{name}", self.prefix), Object::bytes(text.clone()));
        }
        self.idle_log().clear();
        self.uploaded.clone_from(files);
    }

    fn download_from(&self, url: &str) -> AgentCommand {
        self.node.agent().subcommand("download").arg(url).arg(self.node.model_dir()).wrapped_by(user::SETPRIV)
    }

    /// `download` as the user.
    fn download(&self) -> AgentCommand {
        self.download_from(&self.url())
    }

    /// Adds the program that prints the configuration.
    fn with_reader(&self, start: AgentCommand) -> AgentCommand {
        start.command([Path::new("cat"), &self.node.model_dir().join(CONFIG)])
    }

    fn run_as_user(&self) -> AgentCommand {
        self.with_reader(self.agent().subcommand("run").wrapped_by(user::SETPRIV))
    }

    fn expect(&self, expected: &Files) -> anyhow::Result<()> {
        expect_in(&self.node.model_dir(), expected)
    }

    /// The log of the server when no request runs. The server records a response after its client has got it.
    fn idle_log(&self) -> &Log {
        let log = self.node.origin().server().log();
        assert!(log.wait_idle(TIMEOUT), "a request is still running");
        log
    }

    /// Names of the files of which bytes were sent since the log was cleared.
    fn fetched(&self) -> BTreeSet<String> {
        let sent = self.idle_log().select(|it| it.operation == Operation::Get && it.sent > 0);
        sent.into_iter().map(|entry| entry.key.trim_start_matches(self.prefix).to_owned()).collect()
    }

    /// Starts a download, and stops it when all of its files but `stalled` are complete. Calls `meanwhile` before that.
    fn interrupt(
        &self,
        download: &AgentCommand,
        stalled: &str,
        meanwhile: impl Fn() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let server = self.node.origin().server();
        let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
        let held = server.faults().add(stall.key(&format!("*{stalled}")));
        let running = download.clone().arg(UNCHECKED).spawn()?;
        for name in self.uploaded.keys().filter(|name| *name != stalled) {
            running.log().wait_for(name, TIMEOUT, |line| {
                line.name() == FILE_COMPLETE && line.str_field("file") == name
            })?;
        }
        meanwhile()?;
        running.terminate()?.expect_status(143)?;
        self.idle_log().clear();
        held.remove();
        meanwhile()
    }
}

fn expect_in(dir: &Path, expected: &Files) -> anyhow::Result<()> {
    let found = files_in(dir)?;
    ensure!(found == *expected, "{found:.80?}\nis not\n{expected:.80?}");
    Ok(())
}

#[test]
fn files_that_the_source_has_lost_are_removed_and_others_stay() -> anyhow::Result<()> {
    let mut site = Site::with_download(&checkpoint("v1", 0))?;
    let origin = site.node.origin();
    origin.server().put("models/adapter/adapter.bin", Object::bytes("of another URL"));
    site.download_from(&origin.path().replace("test/", "adapter/")).run()?.expect_status(exit::OK)?;
    fs::write(site.node.model_dir().join("notes"), "mine")?;
    let others =
        [("adapter.bin", "of another URL"), ("notes", "mine")].map(|(a, b)| (a.to_owned(), b.to_owned()));
    let (three, one) = (checkpoint("v3", 3), with(&checkpoint("v4", 0), SINGLE, &"v4".repeat(500)));
    for (version, start) in [
        (checkpoint("v2", 2), site.download()),
        (three, site.run_as_user()),
        (with(&one, "README.md", "v4"), site.download()),
        // Nothing is missing of this one.
        (one, site.download()),
    ] {
        site.upload(&version);
        start.run()?.expect_status(exit::OK)?;
        site.expect(&version.into_iter().chain(others.clone()).collect())?;
        let hidden = fs::read_dir(site.node.model_dir().join(".ossc/incoming"))?.count();
        ensure!(hidden == 0, "{hidden} files of the old version take space");
    }
    Ok(())
}

#[test]
fn weights_from_another_url_replace_those_of_the_same_name_in_any_number_of_shards() -> anyhow::Result<()> {
    let site = Site::with_download(&checkpoint("v1", 0))?;
    let origin = site.node.origin();
    for (folder, shards) in [("v2", 2), ("v3", 3), ("v4", 0)] {
        let version = checkpoint(folder, shards);
        for (name, text) in &version {
            origin.server().put(&format!("models/{folder}/{name}"), Object::bytes(text.clone()));
        }
        site.download_from(&origin.path().replace("test/", &format!("{folder}/")))
            .run()?
            .expect_status(exit::OK)?;
        site.expect(&version)?;
    }
    Ok(())
}

#[test]
fn an_update_of_one_shard_leaves_no_outdated_one_beside_it() -> anyhow::Result<()> {
    let (mut site, new) = (Site::with_download(&checkpoint("v1", 2))?, checkpoint("v2", 2));
    site.upload(&new);
    site.download().option("--exclude", shard(2, 2)).run()?.expect_status(exit::OK)?;
    site.expect(&without(&new, &[&shard(2, 2)]))
}

#[test]
fn files_that_stay_from_an_earlier_version_are_named() -> anyhow::Result<()> {
    let mut site = Site::with_download(&checkpoint("v1", 2))?;
    site.upload(&checkpoint("v2", 2));
    site.download()
        .option("--include", "*.json")
        .run()?
        .expect_event("excluded_file_outdated", &["-of-00002"])?;
    Ok(())
}

#[test]
fn a_repository_removes_only_its_own_files_from_a_directory() -> anyhow::Result<()> {
    let (mut site, mut other) = (Site::new(Dialect::HuggingFace)?, Site::new(Dialect::ModelScope)?);
    site.upload(&checkpoint("v1", 0));
    other.upload(&Files::from([("vocab.txt".to_owned(), "words".to_owned())]));
    let of_other =
        other.node.agent().subcommand("download").arg(other.node.origin().path()).arg(site.node.model_dir());
    for download in [site.download(), of_other.wrapped_by(user::SETPRIV)] {
        download.run()?.expect_status(exit::OK)?;
    }
    site.expect(&site.uploaded.clone().into_iter().chain(other.uploaded.clone()).collect())?;
    site.upload(&checkpoint("v2", 2));
    site.download().run()?.expect_status(exit::OK)?;
    site.expect(&site.uploaded.clone().into_iter().chain(other.uploaded).collect())
}

#[test]
fn an_update_shows_the_old_version_until_the_new_one_is_complete() -> anyhow::Result<()> {
    let (old, new) = (checkpoint("v1", 3), checkpoint("v2", 3));
    let mut site = Site::with_download(&old)?;
    site.upload(&new);
    site.interrupt(&site.download(), &shard(3, 3), || site.expect(&old))?;
    // Another download in between must not forget whose the old files are.
    site.node.origin().server().put("empty", Object::bytes(""));
    let single = site.node.origin().path().replace(PREFIX, "empty");
    site.download_from(&single).run()?.expect_status(exit::OK)?;
    fs::remove_file(site.node.model_dir().join("empty"))?;
    site.download().run()?.expect_status(exit::OK)?;
    site.expect(&new)?;
    let fetched = site.fetched();
    ensure!(fetched.iter().all(|name| *name == shard(3, 3) || name == INDEX), "fetched again: {fetched:?}");

    site.upload(&checkpoint("v3", 3));
    site.interrupt(&site.download(), &shard(1, 3), || site.expect(&new))?;
    // The source takes the update back.
    site.upload(&new);
    for _ in 0..2 {
        site.download().run()?.expect_status(exit::OK)?;
    }
    site.expect(&new)?;
    site.node.agent().subcommand("verify").run()?.expect_status(exit::OK)?;

    let mut configured = new;
    configured.insert(CONFIG.to_owned(), "a longer context".to_owned());
    site.upload(&configured);
    site.download().run()?.expect_status(exit::OK)?;
    ensure!(site.fetched() == BTreeSet::from([CONFIG.to_owned()]), "fetched: {:?}", site.fetched());
    site.expect(&configured)
}

#[test]
fn a_snapshot_of_modelscope_keeps_its_version_until_the_new_one_is_complete() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::ModelScope)?;
    let cache = site.node.model_dir();
    let download = site
        .node
        .agent()
        .subcommand("download")
        .arg(site.node.origin().path())
        .env("MODELSCOPE_CACHE", &cache);
    let (snapshot, old) = (cache.join("models/org--name/snapshots/master"), checkpoint("v1", 2));
    site.upload(&old);
    download.run()?.expect_status(exit::OK)?;
    site.upload(&checkpoint("v2", 2));
    site.interrupt(&download, &shard(2, 2), || expect_in(&snapshot, &old))?;
    download.run()?.expect_status(exit::OK)?;
    // An update reads the index before it changes anything.
    ensure!(
        site.fetched() == BTreeSet::from([shard(2, 2), INDEX.to_owned()]),
        "fetched: {:?}",
        site.fetched()
    );
    expect_in(&snapshot, &site.uploaded)
}

#[test]
fn a_snapshot_of_modelscope_loses_the_files_that_the_hub_has_dropped() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::ModelScope)?;
    let snapshot = site.node.model_dir().join("models/org--name/snapshots/master");
    let start = site.node.agent().env_remove("MODEL_DIR").env("MODELSCOPE_CACHE", site.node.model_dir());
    let download = start.clone().subcommand("download").arg(site.node.origin().path());
    let agent = start.arg("--exit-when-complete");
    let own = Files::from([("notes.txt".to_owned(), "mine".to_owned())]);
    fs::create_dir_all(&snapshot)?;
    fs::write(snapshot.join("notes.txt"), "mine")?;
    for (version, start) in [
        (checkpoint("v1", 0), &download),
        (checkpoint("v2", 2), &download),
        (with(&checkpoint("v3", 0), "README.md", "v3"), &agent),
        (checkpoint("v3", 0), &download),
    ] {
        site.upload(&version);
        start.run()?.expect_status(exit::OK)?;
        expect_in(&snapshot, &version.into_iter().chain(own.clone()).collect())?;
        agent.clone().arg("--offline").run()?.expect_status(exit::OK)?;
        // The caches of releases have only ready files.
        fs::remove_file(snapshot.join("../../.ossc-files")).ok();
    }
    Ok(())
}

#[test]
fn a_first_download_shows_no_shard_before_the_index() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    site.upload(&checkpoint("v1", 2));
    site.interrupt(&site.download(), INDEX, || site.expect(&Files::new()))?;
    site.download().run()?.expect_status(exit::OK)?;
    site.expect(&site.uploaded)
}

#[test]
fn a_kill_at_any_step_of_the_switch_leaves_no_mixture_slow() -> anyhow::Result<()> {
    let mut site = Site::with_download(&checkpoint("v0", 2))?;
    let mut partial_states = 0;
    // strace counts each system call by itself.
    let (mut calls, mut nth) = (vec!["renameat2", "renameat"], 1);
    for step in 1.. {
        let Some(call) = calls.last() else { break };
        let (old, new) = (site.uploaded.clone(), checkpoint(&format!("v{step}"), 2));
        site.upload(&new);
        // Only renames into the model directory and out of it count.
        let (dir, kill) = (site.node.model_dir(), format!("inject={call}:signal=SIGKILL:when={nth}"));
        let strace = ["strace", "-f", "-qq", "-o", "/dev/null", "-e", &kill, "-P", &dir.to_string_lossy()]
            .map(str::to_owned);
        let killed =
            site.download().wrapped_by([&strace[..], &user::SETPRIV.map(str::to_owned)].concat()).run()?;
        let found = files_in(&dir)?;
        let is_part_of = |version: &Files| found.iter().all(|(name, text)| version.get(name) == Some(text));
        ensure!(is_part_of(&old) || is_part_of(&new), "at step {step}: {found:?}");
        let is_whole = found == old || found == new;
        ensure!(
            is_whole || found.contains_key(INDEX) && !found.contains_key(CONFIG),
            "at step {step}: {found:?}"
        );
        partial_states += usize::from(!is_whole);
        site.idle_log().clear();
        site.download().run()?.expect_status(exit::OK)?;
        site.expect(&new)?;
        ensure!(site.fetched().iter().all(|name| name == INDEX), "at step {step}: {:?}", site.fetched());
        nth += 1;
        if killed.status.success() {
            calls.pop();
            nth = 1;
        }
    }
    ensure!(partial_states >= 5, "only {partial_states} kills fell into the switch");
    Ok(())
}

#[test]
fn a_half_uploaded_checkpoint_replaces_no_whole_one() -> anyhow::Result<()> {
    let (old, new) = (checkpoint("v1", 2), checkpoint("v2", 3));
    let mut site = Site::with_download(&old)?;
    let (second, third) = (shard(2, 3), shard(3, 3));
    let index_first =
        without(&old, &[INDEX]).into_iter().chain([(INDEX.to_owned(), new[INDEX].clone())]).collect();
    for (half, named) in [
        (without(&new, &[&second, &third]), third.as_str()),
        (without(&new, &[&third, INDEX]), "one of 3 shards"),
        (index_first, &second),
        (without(&old, &[&shard(1, 2)]), &shard(1, 2)),
        (only(&new, &[CONFIG]), "no weights"),
        (with(&new, &third, ""), &third),
        (with(&without(&new, &[&third]), INDEX, "{"), "one of 3 shards"),
        (old.clone().into_iter().chain(only(&new, &[CONFIG, &second])).collect(), "one of 3 shards"),
    ] {
        site.upload(&half);
        for start in [site.download(), site.node.agent().arg("--exit-when-complete")] {
            let ended = start.run()?;
            ended.expect_status(MISSING)?;
            ensure!(ended.log_text().contains(named), "{}", ended.log_text());
            site.expect(&old)?;
        }
    }
    site.upload(&without(&new, &[&third]));
    for start in [site.run_as_user(), site.with_reader(site.node.agent())] {
        let ended = start.run()?;
        ended.expect_event("recorded_model_used", &[&third])?;
        ensure!(ended.output.trim() == old[CONFIG], "{}", ended.output);
    }
    site.expect(&old)?;
    site.upload(&new);
    site.node.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    site.expect(&new)?;
    wait_keeper_exit(&site.node)
}

#[test]
fn a_first_load_with_absent_shards_is_refused() -> anyhow::Result<()> {
    let (mut site, whole, last) = (Site::new(Dialect::Oss)?, checkpoint("v1", 3), shard(3, 3));
    for names in [&[&*last][..], &[&*last, INDEX]] {
        site.upload(&without(&whole, names));
        for start in [site.download(), site.run_as_user(), site.node.agent()] {
            let ended = start.run()?;
            ended.expect_status(MISSING)?;
            ensure!(ended.log_text().contains("not a whole model"), "{}", ended.log_text());
            site.expect(&Files::new())?;
        }
    }

    site.upload(&without(&whole, &[&last]));
    site.download().option("--exclude", INDEX).run()?.expect_status(exit::OK)?;
    // Neither shards that a pattern leaves out nor the index of another format are a fault.
    let mut whole = whole;
    whole.insert(
        "pytorch_model.bin.index.json".to_owned(),
        r#"{"weight_map": {"a": "pytorch_model-1.bin"}}"#.to_owned(),
    );
    site.upload(&whole);
    site.node
        .agent()
        .arg("--exit-when-complete")
        .option("--exclude", &last)
        .run()?
        .expect_status(exit::OK)?;
    site.expect(&without(&whole, &[&last]))?;
    wait_keeper_exit(&site.node)
}

#[test]
fn a_half_written_checkpoint_beside_the_model_is_no_fault() -> anyhow::Result<()> {
    let files = with(&checkpoint("v1", 2), &format!("checkpoint-5/{}", shard(1, 2)), "of the next step");
    Site::with_download(&files)?.expect(&files)
}

#[test]
fn a_start_replaces_no_file_that_a_program_uses() -> anyhow::Result<()> {
    let (old, new) = (checkpoint("v1", 2), checkpoint("v2", 2));
    let mut site = Site::with_download(&old)?;
    let expect_refusal = |site: &Site| {
        for start in [site.download(), site.run_as_user(), site.node.agent().arg("--exit-when-complete")] {
            let ended = start.run()?;
            ended.expect_status(exit::LOCAL)?;
            ensure!(ended.log_text().contains("its own folder"), "{}", ended.log_text());
        }
        site.expect(&old)
    };

    // This program has no file open.
    let run = site.agent().subcommand("run").wrapped_by(user::SETPRIV);
    let first = run.command(["sh", "-c", "echo started; exec sleep 600"]).spawn()?;
    first.output().wait_for("the program", TIMEOUT, |line| line.line() == "started")?;
    site.upload(&new);
    expect_refusal(&site)?;
    first.terminate()?;

    // ossc has not started this one.
    let shard = fs::File::open(site.node.model_dir().join(shard(1, 2)))?;
    expect_refusal(&site)?;
    drop(shard);

    site.node.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    site.expect(&new)
}

#[test]
fn a_run_beside_an_agent_starts_no_program_on_outdated_weights() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    site.upload(&checkpoint("v1", 2));
    let first = site.node.agent().spawn()?;
    first.wait_for(e2e::agent::ALL_COMPLETE)?;
    let second = site.with_reader(site.node.agent().subcommand("run"));
    let same = second.run()?;
    ensure!(!same.log_text().contains("served_version_outdated"), "{}", same.log_text());
    site.upload(&with(&checkpoint("v1", 2), "README.md", "a new text"));
    let warned = second.run()?;
    warned.expect_event("served_version_outdated", &["earlier or partial version"])?;
    warned.expect_status(exit::OK)?;
    site.upload(&checkpoint("v2", 2));
    let refused = second.run()?;
    refused.expect_event("agent_failed", &["earlier version", "stop that process first"])?;
    refused.expect_status(exit::LOCAL)?;
    first.terminate()?.expect_status(exit::OK)?;
    wait_keeper_exit(&site.node)
}
