//! The promises that each start keeps, whatever its entrance.
//!
//! 1. The program reads whole files of one version, the named one, or gets an error in time.
//! 2. Nothing that is already on the node is fetched again.
//! 3. `status`, its `--ready`, `cancel`, `verify` and `cache ls` agree with what the program sees.
//!
//! A first start also does what its row in the manual's table says.

use std::cell::RefCell;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use e2e::agent::exit;
use e2e::events::Event;
use serde_json::Value;

use super::cell::{Cell, Entrance, History};
use super::entrance::{Start, wanted_files};
use super::model::{FIRST_GGUF_SHARD, SHARD_BYTES, SHARDS, Version};
use super::node::{Ended, Node, Running, TIME_LIMIT, retry};
use super::table::Folder;
use super::volume;
use crate::kubelet;

/// Exit status of `verify` for a file that differs.
const DIFFERS: i32 = 7;
/// Exit status of `verify` for a file that is incomplete.
const INCOMPLETE: i32 = 8;
/// Exit status for a load that is absent, is not ready, or refuses.
const NOT_YET: i32 = 9;
/// What ossc may read of a shard that it has: its header, or a byte that proves the key.
const PROBE_BYTES: u64 = 128 << 10;
/// The time within which a command reports what the program has already seen.
const REPORT_LIMIT: Duration = Duration::from_secs(10);

/// What the program must get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expected {
    Model(Version),
    Error,
    /// Either outcome is right: the client of a hub falls back to what it can do without ossc.
    ModelOrError(Version),
}

/// Judges the starts of one cell.
pub(super) struct Oracle<'a> {
    node: &'a Node,
    /// The broken promises after which the history can go on.
    findings: RefCell<Vec<String>>,
}

impl<'a> Oracle<'a> {
    pub(super) fn new(node: &'a Node) -> Self {
        Self { node, findings: RefCell::default() }
    }

    /// Notes a broken promise.
    pub(super) fn note(&self, result: anyhow::Result<()>) {
        if let Err(error) = result {
            self.findings.borrow_mut().push(format!("{error:#}"));
        }
    }

    pub(super) fn verdict(self) -> anyhow::Result<()> {
        let findings = self.findings.into_inner();
        ensure!(findings.is_empty(), "{}\n{}", findings.join("; also: "), self.node.transcript());
        Ok(())
    }

    /// Judges the report of the server or its worker, or the lack of one. Returns the folder if it has read the model.
    pub(super) fn reading(
        &self,
        cell: Cell,
        report: Option<Event>,
        expected: Expected,
    ) -> anyhow::Result<Option<String>> {
        let error =
            report.as_ref().map_or("it has not started, or was killed", |report| report.str_field("error"));
        let successful_report = if error.is_empty() { report.as_ref() } else { None };

        match (successful_report, expected) {
            (None, Expected::Model(_)) => bail!("the program has no model: {error}"),
            (None, _) => Ok(None),
            (Some(report), Expected::Error) => {
                bail!("the program got no error, but {:?}", versions(cell, report))
            }
            (Some(report), Expected::Model(version) | Expected::ModelOrError(version)) => {
                let found = versions(cell, report);
                let is_whole = found.iter().all(|(_, versions)| versions.contains(&version));
                ensure!(is_whole, "{} is not version {version:?}: {found:?}", report.name());
                Ok(Some(report.str_field("folder").to_owned()))
            }
        }
    }

    /// Fails unless ossc prints these words during a start.
    pub(super) fn logged(&self, start: &Start<'_>, words: &str) -> anyhow::Result<()> {
        retry(REPORT_LIMIT, || {
            ensure!(start.log().contains(words), "no \"{words}\" in the log");
            Ok(())
        })
    }

    /// Judges where the program has found its first shard.
    pub(super) fn place(&self, report: &Event, folder: Folder, is_in_memory: bool) -> anyhow::Result<()> {
        let found = Path::new(report.str_field("folder"));
        let node = self.node;
        let is_right = match folder {
            Folder::ModelDir => found == node.model_dir(),
            Folder::UrlCache => found.starts_with(node.url_cache()),
            Folder::HubCache => found.starts_with(node.hub_cache()),
            Folder::Volume => found.starts_with(kubelet::PODS),
        };
        ensure!(is_right, "the files are in {}, but the manual has {folder:?}", found.display());

        let is_on_disk =
            report.field("device").and_then(Value::as_u64) == Some(node.disk().metadata()?.dev());
        ensure!(
            is_in_memory != is_on_disk,
            "files on the disk: {is_on_disk}, but the manual has the opposite"
        );
        Ok(())
    }

    /// Judges what the source has sent since the last call. It must not send the shards that were already `here`, and
    /// must send the others only once.
    pub(super) fn traffic(&self, here: &[&str]) -> anyhow::Result<()> {
        for (shard, sent) in SHARDS.iter().zip(self.node.source.take_sent()?) {
            ensure!(
                !here.contains(shard) || sent <= PROBE_BYTES,
                "{sent} bytes of {shard} were fetched again"
            );
            ensure!(sent < 2 * SHARD_BYTES as u64, "{shard} was fetched twice: {sent} bytes");
        }
        Ok(())
    }

    /// The words by which a user names the load to `status` and `cancel`.
    fn load_name(&self, cell: Cell) -> anyhow::Result<String> {
        Ok(match cell.entrance {
            Entrance::Volume => format!("--model-dir={}", volume::copy()?.0),
            _ if cell.has_model_dir() => format!("--model-dir={}", self.node.model_dir().display()),
            _ => self.node.source.url(),
        })
    }

    fn ask_load(&self, cell: Cell, words: &[&str]) -> anyhow::Result<Ended> {
        self.node.ask(cell.user, &[words, &[&self.load_name(cell)?]].concat())
    }

    /// The status of a load that lacks its last byte.
    pub(super) fn status_of_running_load(&self, cell: Cell) -> anyhow::Result<Value> {
        let ask = || {
            let status = self.ask_load(cell, &["status", "--json"])?;
            ensure!(status.status.success(), "status finds no load: {}", status.status);
            Ok(serde_json::from_str::<Value>(&status.output)?)
        };
        let status = retry(REPORT_LIMIT, ask)?;

        let [ready, total] = ["ready", "total"].map(|field| status["bytes"][field].as_u64());
        ensure!(
            status["state"] == "loading" && ready < total,
            "status is {} with {ready:?} of {total:?} bytes",
            status["state"]
        );
        Ok(status)
    }

    /// Judges the commands while the load lacks its last byte. Returns a `status` that waits for the end of the load.
    pub(super) fn running_load(&self, cell: Cell, has_program: bool) -> anyhow::Result<Running> {
        let is_agent = self.status_of_running_load(cell)?["agent"]["kind"] == "agent";
        let ready =
            |state| Ok::<_, anyhow::Error>(self.ask_load(cell, &["status", "--ready", state])?.status.code());
        ensure!(ready("complete")? == Some(NOT_YET), "status --ready complete succeeds during the load");

        // A download is ready only at its end, also if the preloaded library serves its program.
        let visible = if is_agent && has_program { exit::OK } else { NOT_YET };
        ensure!(ready("visible")? == Some(visible), "status --ready visible does not end with {visible}");

        self.note(self.verify(cell, &[INCOMPLETE, exit::LOCAL], Duration::ZERO).context("during the load"));
        self.note(self.no_complete_entry(cell).context("during the load"));

        let mut command = self.node.command(cell.user, "ossc-agent");
        command.args(["status", "--ready", "complete", "--wait", &self.load_name(cell)?]);
        let waiting = self.node.spawn(&mut command)?;
        waiting.log.wait_for("waiting", TIME_LIMIT, |line| line.line().contains("waiting"))?;
        Ok(waiting)
    }

    /// Judges the `status` of [`Self::running_load`] when the program has the model.
    pub(super) fn awaited_load(&self, mut wait: Running) -> anyhow::Result<()> {
        let status = wait.process.wait(REPORT_LIMIT).context("status --wait goes on after the load")?;
        ensure!(status.success(), "status --wait has ended with {status}, but the program has the model");
        Ok(())
    }

    /// Runs `cancel`. Returns whether it has ended the load. Only an agent with a program may refuse.
    pub(super) fn cancel(&self, cell: Cell) -> anyhow::Result<bool> {
        let may_refuse = self.status_of_running_load(cell)?["agent"]["kind"] == "agent" && cell.is_run();
        match self.ask_load(cell, &["cancel"])?.status.code() {
            Some(exit::OK) => Ok(true),
            Some(NOT_YET) if may_refuse => Ok(false),
            status => bail!("cancel has ended with {status:?}"),
        }
    }

    /// Judges the commands while a program has the source's version in this folder. They report on the disk's copy, if
    /// there is one.
    pub(super) fn whole_model(&self, cell: Cell, folder: &str, is_stored: bool) {
        let statuses: &[_] = if is_stored { &[exit::OK] } else { &[exit::OK, INCOMPLETE] };
        self.note(self.verify(cell, statuses, REPORT_LIMIT).context("the program has the model"));
        if cell.is_in_url_cache() {
            self.note(retry(REPORT_LIMIT, || self.check_cache_entry(cell, folder, is_stored)));
        }
    }

    /// Checks that `cache ls` lists the program's model in this folder, with the right state.
    fn check_cache_entry(&self, cell: Cell, folder: &str, is_stored: bool) -> anyhow::Result<()> {
        let entries = self.cache_entries(cell)?;
        let entry = entries.iter().find(|entry| entry["model_dir"] == folder);
        let entry = entry.with_context(|| format!("cache ls lacks the program's {folder}: {entries:?}"))?;

        let may_be_incomplete =
            !is_stored && (entry["in_memory"] == true || cell.history == History::ExpiredFile);
        ensure!(
            entry["complete"] == true || may_be_incomplete,
            "cache ls has the program's model as incomplete"
        );

        let is_in_use = entry["in_use"] == true;
        ensure!(is_in_use, "cache ls has the program's model as unused");
        Ok(())
    }

    /// Judges the commands while a program has an earlier version than the source.
    pub(super) fn outdated_model(&self, cell: Cell) {
        self.note(
            self.verify(cell, &[DIFFERS, INCOMPLETE], Duration::ZERO).context("the source has a new version"),
        );
    }

    /// Judges the commands after a first start that has failed.
    pub(super) fn no_model(&self, cell: Cell) {
        let statuses = [INCOMPLETE, DIFFERS, exit::LOCAL];
        self.note(self.verify(cell, &statuses, Duration::ZERO).context("no program has got the model"));
        self.note(self.no_complete_entry(cell).context("no program has got the model"));
    }

    /// Judges the commands while a program has wrong bytes that the client of its hub has fetched.
    pub(super) fn damaged_copy(&self, cell: Cell) {
        self.note(
            self.verify(cell, &[DIFFERS, INCOMPLETE], Duration::ZERO)
                .context("the program has a damaged shard"),
        );
    }

    fn verify(&self, cell: Cell, statuses: &[i32], limit: Duration) -> anyhow::Result<()> {
        // The driver has no copy after a refusal.
        let folder = match volume::copy() {
            Ok((folder, _)) if cell.entrance == Entrance::Volume => folder,
            _ => self.node.model_dir().display().to_string(),
        };
        let url = self.node.source.url();
        let first_shard = format!("{}/{FIRST_GGUF_SHARD}", url.trim_end_matches('/'));
        let has_folder = cell.has_model_dir() || cell.entrance == Entrance::Volume;
        let model: &[&str] = if has_folder {
            &["--from", &url, "--model-dir", &folder]
        } else if cell.program.reads_gguf() {
            &[&first_shard]
        } else {
            &[&url]
        };

        // Only reading finds the damage in a file of a hub's client. Elsewhere `--deep` could change what the next
        // start does.
        let options: &[_] =
            if cell.history == History::DamagedObject { &["--json", "--deep"] } else { &["--json"] };

        let ask = || self.node.ask(cell.user, &[&["verify"], options, model].concat());
        let is_right = |ended: &Ended| ended.status.code().is_some_and(|code| statuses.contains(&code));
        // The program can have its files before ossc has stored them.
        let settled = || {
            let ended = ask()?;
            ensure!(is_right(&ended) || ended.status.code() != Some(INCOMPLETE), "incomplete");
            Ok(ended)
        };
        let ended = retry(limit, settled).or_else(|_| ask())?;

        if statuses.contains(&exit::OK) && cell.history != History::ExpiredFile && !ended.status.success() {
            let finding = first_finding(&ended.output);
            ensure!(
                finding.contains("complete in memory"),
                "verify has ended with {}: {finding}",
                ended.status
            );
        }
        ensure!(
            is_right(&ended),
            "verify has ended with {}, not with one of {statuses:?}: {}",
            ended.status,
            first_finding(&ended.output)
        );
        Ok(())
    }

    fn no_complete_entry(&self, cell: Cell) -> anyhow::Result<()> {
        let entries = if cell.is_in_url_cache() { self.cache_entries(cell)? } else { Vec::new() };
        ensure!(
            entries.iter().all(|entry| entry["complete"] == false),
            "cache ls has a complete model: {entries:?}"
        );
        Ok(())
    }

    fn cache_entries(&self, cell: Cell) -> anyhow::Result<Vec<Value>> {
        let listed = self.node.ask(cell.user, &["cache", "ls", "--json"])?;
        serde_json::from_str(&listed.output)
            .with_context(|| format!("cache ls has printed {}", listed.output))
    }
}

/// For each file, the versions whose bytes match those that the program read.
fn versions(cell: Cell, report: &Event) -> Vec<(&'static str, Vec<Version>)> {
    let of_file = |name| {
        let sum = report.field("sums").and_then(|sums| sums[name].as_u64());
        let has_bytes = |version: &Version| {
            version.files().iter().any(|file| file.name == name && Some(file.crc32.into()) == sum)
        };
        (name, [Version::One, Version::Two].into_iter().filter(has_bytes).collect())
    };
    wanted_files(cell).map(of_file).collect()
}

/// What the JSON of `verify` says of the first file that is not in order.
fn first_finding(output: &str) -> String {
    let report: Value = serde_json::from_str(output).unwrap_or_default();
    let file = report["files"].as_array().into_iter().flatten().find(|file| file["status"] != "ok");
    file.map(|file| format!("{} {}", file["name"], file["findings"][0]["what"])).unwrap_or_default()
}
