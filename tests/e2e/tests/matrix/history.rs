//! The steps of each history, and what the manual lets the program expect after them.

mod upload;

use std::cell::RefCell;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, ensure};

use super::cell::{Cell, Entrance, History, Place, SourceKind, User};
use super::entrance::{self, FIRST_SHARD_READ, SERVER_DONE, Start};
use super::model::{LAST_SHARD, SHARD_BYTES, SHARDS, Version};
use super::node::{Node, TIME_LIMIT, retry};
use super::oracle::{Expected, Oracle};
use super::rules::footprint::Footprint;
use super::rules::planted::Planted;
use super::rules::{self, private};
use super::source::{Hold, Trouble};
use super::table::{Outcome, Row};
use super::volume;

/// A cell on its node.
struct Play<'a> {
    cell: Cell,
    row: Row,
    node: &'a Node,
    oracle: &'a Oracle<'a>,
    planted: Planted,
    footprint: RefCell<Footprint>,
}

/// Runs a cell. The calling thread stays in the namespaces of its node.
pub(super) fn play(cell: Cell) -> anyhow::Result<Footprint> {
    let row = Row::of(cell)?;
    let mut node = Node::new(cell.source)?;
    entrance::prepare(&node, cell)?;
    node.umask = private::UMASK;

    let planted = Planted::default();
    planted.before_cell(&node, cell)?;
    if cell.program.reads_gguf() {
        node.source.add_gguf_series()?;
    }
    if cell.place == Place::MemoryWithoutRoom {
        node.fill_disk()?;
    }

    let oracle = Oracle::new(&node);
    let play = Play { cell, row, node: &node, oracle: &oracle, planted, footprint: RefCell::default() };
    let played = play.run();

    let mut footprint = play.footprint.take();
    if played.is_ok() {
        footprint.add_files(&node)?;
        rules::check_node(&node, &oracle, &play.planted);
    }
    oracle.note(played);
    oracle.verdict()?;
    Ok(footprint)
}

impl Play<'_> {
    fn run(&self) -> anyhow::Result<()> {
        // No history follows a start that ossc cannot serve.
        if self.row.outcome == Outcome::NotServed {
            return self.unserved_start();
        }

        match self.cell.history {
            History::First => self.first_start(),
            History::ColdCopy => self.start_on_cold_copy(),
            History::Update => self.start_after_update(),
            History::Outage => self.start_during_outage(),
            History::RefusedKey => self.start_with_refused_key(),
            History::DamagedObject if self.cell.entrance == Entrance::RunHub && !self.cell.has_agent() => {
                self.damaged_start_of_hub_client()
            }
            History::DamagedObject => self.start_before_and_after_repair(),
            History::Kill | History::Cancel => self.interrupted_start(),
            History::ExpiredFile => self.start_with_eviction(),
            History::OtherEntrance | History::Image => self.start_on_earlier_copy(),
        }
    }

    /// Starts on a copy that is only on a slow disk, and then on one in the page cache.
    fn start_on_cold_copy(&self) -> anyhow::Result<()> {
        self.whole_start(self.cell, Version::One, &[])?;
        self.node.cool_slow_disk()?;
        let mut start = Start::begin(self.node, self.cell)?;
        self.serve(&mut start, Version::One)?;
        self.oracle.note(self.oracle.logged(&start, "the disk has are downloaded again"));
        self.finish(start, Version::One)?;
        self.node.source.take_sent()?;
        self.node.warm_disk()?;
        self.start_with_upload(&SHARDS).context("on the warm copy")
    }

    /// Starts on version two, and again when the source has gone back to version one.
    fn start_after_update(&self) -> anyhow::Result<()> {
        self.node.source.publish(Version::Two)?;
        let mut start = Start::begin(self.node, self.cell)?;
        let folder = self.serve(&mut start, Version::Two)?;

        // The client of a hub would get this edit when version two returns.
        if self.cell.has_model_dir() || self.cell.is_in_url_cache() {
            self.planted.in_model(self.cell, &folder)?;
        }
        self.finish(start, Version::Two)?;

        self.node.source.take_sent()?;
        self.node.source.publish(Version::One)?;
        self.start_with_upload(self.kept(&SHARDS[1..2])).context("the update")
    }

    /// Loads both versions, and starts again while the source is down.
    fn start_during_outage(&self) -> anyhow::Result<()> {
        self.start_with_upload(&[])?;

        // `--copy-dir` does not replace a registry with compressed layers (docs/reference/sources.md).
        let needs_registry = self.cell.has_copy_dir() && self.cell.source == SourceKind::Modelcar;
        if self.cell.has_copy_dir() && !needs_registry {
            self.node.empty_memory()?;
        }
        self.node.source.cause(Trouble::Down)?;

        // `download` into a directory promises the source's version, which nobody knows during an outage.
        let starts_on_copy = self.has_copy()
                    && self.cell.entrance != Entrance::Download
                    && !(needs_registry && self.cell.is_run())
                    // The copy does not name its commit (docs/reference/versions.md).
                    && !(self.cell.has_copy_dir() && self.cell.entrance == Entrance::RunHub);
        self.troubled_start(if starts_on_copy { Expected::Model(Version::Two) } else { Expected::Error })
    }

    /// Loads both versions, and starts again while the source refuses the key.
    fn start_with_refused_key(&self) -> anyhow::Result<()> {
        self.start_with_upload(&[])?;
        self.node.source.cause(Trouble::RefusesKey)?;
        // The client of a hub decides by itself whether it takes its cache.
        let has_client = self.cell.entrance == Entrance::RunHub;
        self.troubled_start(if has_client { Expected::ModelOrError(Version::Two) } else { Expected::Error })
    }

    /// Starts while an object is damaged, and again after it is repaired.
    fn start_before_and_after_repair(&self) -> anyhow::Result<()> {
        self.node.source.cause(Trouble::Damaged)?;
        self.damaged_start()?;
        self.node.source.publish(Version::One)?;
        self.oracle.no_model(self.cell);
        self.node.source.take_sent()?;
        self.start_with_upload(&[]).context("after the repair")
    }

    /// Lets the program finish after a shard was evicted.
    fn start_with_eviction(&self) -> anyhow::Result<()> {
        let mut start = Start::begin(self.node, self.cell)?;
        let folder = self.serve(&mut start, Version::One)?;
        let is_eviction = |line: &str| line.contains("file_evicted") && line.contains(LAST_SHARD);
        start.wait("an eviction", |start| start.log().lines().any(is_eviction).then_some(()))?;

        let report = start.run_worker()?;
        self.oracle
            .reading(self.cell, report, Expected::Model(Version::One))
            .context("after the eviction")?;
        self.upload_during(start, &folder)
    }

    /// Starts on a copy that another entrance or an image has provided.
    fn start_on_earlier_copy(&self) -> anyhow::Result<()> {
        self.make_copy().context("the earlier copy")?;

        // Only its owner can update a copy of root. In the cache of URLs, each user has separate versions.
        let cell = self.cell;
        let is_of_root = cell.history == History::Image || cell.entrance == Entrance::Download;
        if is_of_root && !cell.has_agent() && !cell.is_in_url_cache() {
            self.whole_start(cell, Version::One, self.kept(&SHARDS))?;
            if cell.user == User::Ordinary {
                self.node.hand_over_models()?;
            }
        }
        self.start_with_upload(self.kept(&SHARDS))
    }

    /// Whether the model stays on the node after the program exits.
    fn has_copy(&self) -> bool {
        self.cell.place != Place::MemoryWithoutRoom
            || matches!(self.cell.entrance, Entrance::Service | Entrance::Volume)
    }

    /// Those of the shards of an earlier start that the next one must not fetch.
    fn kept<'s>(&self, shards: &'s [&'s str]) -> &'s [&'s str] {
        // An empty tmpfs is filled from `--copy-dir` and from the store at the same time (docs/guides/tuning.md).
        let is_tmpfs_empty =
            self.cell.is_run() || matches!(self.cell.history, History::OtherEntrance | History::Image);
        if !self.has_copy() || self.cell.has_copy_dir() && is_tmpfs_empty { &[] } else { shards }
    }

    /// Waits until the server has read this version, and until ossc has stored what it is going to store. Returns the
    /// server's folder.
    fn serve(&self, start: &mut Start<'_>, version: Version) -> anyhow::Result<PathBuf> {
        let cell = start.cell;
        let report = start.wait_for_report(SERVER_DONE)?;
        let folder =
            self.oracle.reading(cell, report.clone(), Expected::Model(version))?.context("no folder")?;
        if cell.is_run() {
            self.footprint.borrow_mut().add_start(self.node, start, &report.context("no report")?)?;
        }

        // `verify` counts an evicted file as incomplete, and a file may expire at any moment.
        self.oracle.whole_model(cell, &folder, self.has_copy() && cell.history != History::ExpiredFile);

        let needs_copy =
            cell.history == History::Outage || cell.history == History::First && version == Version::One;
        if cell.has_copy_dir() && needs_copy {
            start.wait("the copy", |start| start.log().contains("disk_copy_completed").then_some(()))?;
        }
        if cell.entrance == Entrance::Volume && cell.history == History::Outage {
            retry(TIME_LIMIT, || {
                let (_, percent) = volume::copy()?;
                ensure!(percent == 100, "the driver's copy is incomplete");
                Ok(())
            })?;
        }
        Ok(folder.into())
    }

    /// Makes the late worker read this version, and ends the start.
    fn finish(&self, mut start: Start<'_>, version: Version) -> anyhow::Result<()> {
        let read = start
            .run_worker()
            .and_then(|report| self.oracle.reading(start.cell, report, Expected::Model(version)));
        let has_succeeded = start.end()?;

        read.context("the worker")?;
        ensure!(has_succeeded, "the program has its model, but the start has ended with an error");
        Ok(())
    }

    /// Runs a start that must read this version, and must fetch none of the shards that are already `here`.
    fn whole_start(&self, cell: Cell, version: Version, here: &[&str]) -> anyhow::Result<()> {
        let mut start = Start::begin(self.node, cell)?;
        self.serve(&mut start, version)?;
        self.finish(start, version)?;
        self.oracle.note(self.oracle.traffic(here));
        Ok(())
    }

    /// A start while something is wrong with the source.
    fn troubled_start(&self, expected: Expected) -> anyhow::Result<()> {
        let start = Start::begin(self.node, self.cell)?;
        self.conclude(start, expected).with_context(|| format!("with {:?}", self.cell.history))
    }

    /// Checks what the program of a start reads, and ends the start.
    fn conclude(&self, mut start: Start<'_>, expected: Expected) -> anyhow::Result<()> {
        let report = start.wait_for_report(SERVER_DONE)?;
        let folder = self.oracle.reading(self.cell, report, expected)?;
        if let (Some(_), Expected::Model(version) | Expected::ModelOrError(version)) = (folder, expected) {
            return self.finish(start, version);
        }
        ensure!(!start.end()?, "the program has no model, but the start has succeeded");
        Ok(())
    }

    /// Behind the kernel's gate, a reader can use bytes before their file is verified (docs/concepts/guarantees.md). No
    /// later one can.
    fn damaged_start(&self) -> anyhow::Result<()> {
        let cell = self.cell;
        let mut start = Start::begin(self.node, cell)?;
        let mut report = start.wait_for_report(SERVER_DONE)?;

        if cell.has_agent() && report.as_ref().is_some_and(|report| report.str_field("error").is_empty()) {
            self.oracle.logged(&start, "the source is damaged")?;
            report = start.run_worker()?;
        }
        self.oracle.reading(cell, report, Expected::Error).context("with a damaged object")?;
        ensure!(!start.end()?, "the program has no model, but the start has succeeded");
        Ok(())
    }

    /// The client of a hub fetches what ossc has given up, and compares no checksum (docs/reference/run.md).
    fn damaged_start_of_hub_client(&self) -> anyhow::Result<()> {
        self.node.source.cause(Trouble::Damaged)?;
        let mut start = Start::begin(self.node, self.cell)?;
        let report = start.wait_for_report(SERVER_DONE)?;
        self.oracle.logged(&start, "the source is damaged")?;
        self.node.source.publish(Version::One)?;
        if report.is_some_and(|report| report.str_field("error").is_empty()) {
            self.oracle.damaged_copy(self.cell);
        }
        start.end()?;

        // The damaged file is the client's, so only the user can remove it.
        fs::remove_dir_all(self.node.hub_cache().join("models--org--name"))?;
        self.node.source.take_sent()?;
        self.start_with_upload(&[]).context("after the repair")
    }

    fn unserved_start(&self) -> anyhow::Result<()> {
        let mut start = Start::begin(self.node, self.cell)?;
        let report = start.wait_for_report(SERVER_DONE)?;
        self.oracle.reading(self.cell, report, Expected::Error).context("the manual has no start")?;
        self.expect_message(&start)?;
        start.end().map(drop)
    }

    fn expect_message(&self, start: &Start<'_>) -> anyhow::Result<()> {
        match self.row.message {
            Some(message) => self.oracle.logged(start, message),
            None => Ok(()),
        }
    }

    /// Begins a first start, and returns while its load lacks the last byte. A program that starts at once has read a
    /// shard by then.
    fn held_start(&self) -> anyhow::Result<(Start<'_>, Hold<'_>, bool)> {
        let hold = self.node.source.hold()?;
        let mut start = Start::begin(self.node, self.cell)?;
        if start.wait("a request for the last byte", |_| hold.is_reached().then_some(()))?.is_none() {
            self.oracle.reading(self.cell, start.report(SERVER_DONE)?, Expected::Model(Version::One))?;
        }

        let is_at_once = matches!(self.row.outcome, Outcome::Served { is_at_once: true, .. });
        if is_at_once {
            start
                .wait_for_report(FIRST_SHARD_READ)?
                .context("the manual has a start at once, but it has ended")?;
        }

        Ok((start, hold, is_at_once))
    }

    fn first_start(&self) -> anyhow::Result<()> {
        let (mut start, hold, is_at_once) = self.held_start()?;
        let waiting_status = self.oracle.running_load(self.cell, is_at_once);
        let has_started = start.report(FIRST_SHARD_READ)?.is_some();
        ensure!(
            has_started == is_at_once,
            "the manual has a start after the download, but the program has a shard"
        );
        drop(hold);

        let served_folder = self.serve(&mut start, Version::One)?;
        self.oracle.note(waiting_status.and_then(|status| self.oracle.awaited_load(status)));
        if let (Some(report), Outcome::Served { is_in_memory, folder, .. }) =
            (start.report(FIRST_SHARD_READ)?, self.row.outcome)
        {
            self.oracle.note(self.oracle.place(&report, folder, is_in_memory));
        }
        self.oracle.note(self.expect_message(&start));
        self.upload_during(start, &served_folder)
    }

    /// A first start that is killed or cancelled when it has all but the last shard, and the next start.
    fn interrupted_start(&self) -> anyhow::Result<()> {
        let cell = self.cell;
        let (start, hold, _) = self.held_start()?;
        retry(TIME_LIMIT, || self.expect_first_shards())?;

        let is_ended = if cell.history == History::Cancel {
            self.oracle.cancel(cell)?
        } else {
            // A keeper holds readers for the next agent. When a container exits, both die, and so does the program.
            self.node.kill(if cell.has_agent() { "" } else { "ossc" })?;
            true
        };
        drop(hold);

        // The client of a hub fetches the rest itself.
        let has_client = cell.has_hub_locks();
        let expected = match cell.entrance {
            // The next call of its tree starts the load again (docs/guides/migrating.md).
            Entrance::Connector if cell.history == History::Kill => Expected::ModelOrError(Version::One),
            // The client fetches a file whose link it has not followed yet.
            Entrance::RunHub if is_ended && !cell.has_hub_locks() => Expected::ModelOrError(Version::One),
            _ if is_ended && !has_client => Expected::Error,
            _ => Expected::Model(Version::One),
        };
        self.conclude(start, expected).with_context(|| format!("after the {:?}", cell.history))?;
        if expected == Expected::Error {
            self.oracle.no_model(cell);
        }
        self.node.source.take_sent()?;
        if cell.entrance == Entrance::RunHub {
            // The client syncs nothing.
            self.node.sync()?;
        }

        // A load that ends before all files are in memory keeps none of them, unless its tmpfs stays
        // (docs/reference/run.md).
        let is_in_memory = matches!(self.row.outcome, Outcome::Served { is_in_memory: true, .. });
        let has_tmpfs =
            cell.history == History::Kill && matches!(cell.entrance, Entrance::Service | Entrance::Volume);
        let here = if is_in_memory && !has_tmpfs { &[] } else { &SHARDS[..2] };
        self.start_with_upload(here).context("the next start")
    }

    /// Fails until the running load has all shards but the last one.
    fn expect_first_shards(&self) -> anyhow::Result<()> {
        if self.cell.source == SourceKind::Modelcar {
            // A layer counts when its index is stored.
            let names =
                Command::new("find").arg(self.node.models()).args(["-name", "*.layer"]).output()?.stdout;
            for shard in &SHARDS[..2] {
                ensure!(
                    String::from_utf8_lossy(&names).contains(&self.node.source.key_of(shard)?),
                    "{shard} is not unpacked"
                );
            }
            return Ok(());
        }

        let status = self.oracle.status_of_running_load(self.cell)?;
        let files = status["files"].as_array().into_iter().flatten();
        let complete = files
            .filter(|file| file["state"] == "complete" && file["size"].as_u64() > Some(SHARD_BYTES as u64));
        ensure!(complete.count() == 2, "the other shards are incomplete");
        Ok(())
    }

    /// Puts the model where the cell's entrance looks for it: through a neighbouring entrance, or as the build of an
    /// image does.
    fn make_copy(&self) -> anyhow::Result<()> {
        if self.cell.history == History::Image || self.cell.has_copy_dir() {
            self.download_as_root()
        } else {
            self.start_through_neighbour()
        }
    }

    /// Downloads the model as root, and packs it into an image if the history calls for one.
    fn download_as_root(&self) -> anyhow::Result<()> {
        let cell = self.cell;
        let node = self.node;
        let folder = if cell.has_copy_dir() { node.copy_dir() } else { node.model_dir() };
        let target =
            if cell.has_copy_dir() || cell.has_model_dir() { &folder.to_string_lossy() } else { "--cache" };

        if cell.entrance == Entrance::Python && cell.history == History::Image {
            self.whole_start(Cell { user: User::Root, ..cell }, Version::One, &[])?;
        } else {
            let download = node.ask(User::Root, &["download", &node.source.url(), target])?;
            ensure!(download.status.success(), "download has failed");
        }
        node.source.take_sent()?;

        if cell.history == History::Image {
            // The service runs on a machine, whose image is its disk.
            node.pack_image(cell.entrance != Entrance::Service)?;
        }
        Ok(())
    }

    /// Loads the model onto the disk through another entrance that uses the same folder.
    fn start_through_neighbour(&self) -> anyhow::Result<()> {
        let cell = self.cell;
        let (entrance, user) = match (cell.entrance, cell.source) {
            (Entrance::Download, _) => (Entrance::Service, User::Root),
            (Entrance::Service, _) => (Entrance::Download, User::Ordinary),
            (Entrance::RunFolder, _) => (Entrance::Download, cell.user),
            (Entrance::Connector, _) => (Entrance::RunFolder, cell.user),
            (Entrance::DownloadCache, SourceKind::Hub) => (Entrance::RunHub, cell.user),
            (Entrance::DownloadCache, SourceKind::Share) => (Entrance::Python, cell.user),
            (Entrance::DownloadCache, _) => (Entrance::RunUrl, cell.user),
            _ => (Entrance::DownloadCache, cell.user),
        };

        self.whole_start(Cell { entrance, user, place: Place::Disk, ..cell }, Version::One, &[])
    }
}
