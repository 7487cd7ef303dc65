//! Rule 2: a second start follows an upload, while the first program runs.
//!
//! Each history that has a program passes one of its starts to this module. The first program has read its model, and
//! keeps at most one shard mapped. Its worker opens all files again after the second start.

use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};

use super::Play;
use crate::matrix::cell::{Cell, Entrance, History, Place, Program, SourceKind, User};
use crate::matrix::entrance::{SERVER_DONE, Start};
use crate::matrix::model::{LAST_SHARD, SHARDS, Version};
use crate::matrix::node::{Node, TIME_LIMIT, retry};
use crate::matrix::oracle::{Expected, Oracle};
use crate::matrix::rules::{self, private};

impl Play<'_> {
    /// Runs a start that must fetch none of the shards that are already `here`, and an upload during it.
    pub(super) fn start_with_upload(&self, here: &[&str]) -> anyhow::Result<()> {
        let mut start = Start::begin(self.node, self.cell)?;
        let folder = self.serve(&mut start, Version::One)?;
        self.oracle.note(self.oracle.traffic(here));
        self.upload_during(start, &folder)
    }

    /// Uploads version two while `first` serves version one from `folder`. Returns when some start has got version two,
    /// and all have ended.
    pub(super) fn upload_during(&self, first: Start<'_>, folder: &Path) -> anyhow::Result<()> {
        self.oracle.note(private::check(self.node).context("rule 5, while the program runs"));
        self.planted.in_model(self.cell, folder)?;

        self.node.source.publish(Version::Two)?;
        if self.cell.history == History::Update {
            self.oracle.outdated_model(self.cell);
        }

        let expected = expected_beside(self.cell);
        // Dropping a start would kill the helpers that it has left.
        let _second = self.start_beside(&first, expected).context("rule 2, the second start")?;
        check_worker(self.oracle, first).context("rule 2, the first start")?;
        self.node.source.take_sent()?;

        if expected == Expected::Model(Version::Two) {
            return Ok(());
        }
        if self.cell.entrance == Entrance::RunHub {
            // The client of the second start may have fetched files, and syncs none.
            self.node.sync()?;
        }
        if !client_fills_disk(self.cell) {
            self.later_start().context("rule 2, a later start")?;
        }
        Ok(())
    }

    /// Runs a start when no program uses version one any more.
    fn later_start(&self) -> anyhow::Result<()> {
        let mut start = Start::begin(self.node, self.cell.after_upload())?;
        self.serve(&mut start, Version::Two)?;
        ensure!(start.end()?, "the program has its model, but the start has ended with an error");

        // A file that has expired is fetched again.
        if self.cell.history != History::ExpiredFile {
            self.oracle.note(self.oracle.traffic(self.kept(&SHARDS[1..2])));
        }
        Ok(())
    }

    /// Runs a second start to its end, while the first one goes on.
    fn start_beside<'n>(&self, first: &Start<'n>, expected: Expected) -> anyhow::Result<Start<'n>> {
        let mut second = first.begin_another()?;

        let has_model = if expected == Expected::Model(Version::Two) {
            self.serve(&mut second, Version::Two)?;
            true
        } else {
            let report = second.wait_for_report(SERVER_DONE)?;
            self.oracle.reading(second.cell, report, expected)?.is_some()
        };
        if expected == Expected::Error {
            self.oracle.note(self.oracle.logged(&second, "hint").context("rule 2, the refusal"));
        }
        if !has_model && expected == Expected::ModelOrError(Version::One) {
            let has_lost_file = || {
                ensure!(self.node.transcript().contains("file_failed"), "an error, but no file was lost");
                Ok(())
            };
            retry(TIME_LIMIT, has_lost_file)?;
        }

        ensure!(second.end_program()? == has_model, "its status contradicts what its program has got");
        Ok(second)
    }
}

/// What a second start gets while a program runs on the earlier version.
fn expected_beside(cell: Cell) -> Expected {
    match cell.entrance {
        // The processes of a folder share the version that is in use, and a claim has that of its driver's start.
        Entrance::Connector => expected_of_replaced_version(cell),
        Entrance::Volume if cell.has_copy_dir() => expected_of_replaced_version(cell),
        _ if cell.has_model_dir() => Expected::Error,
        _ if client_fills_disk(cell) => Expected::ModelOrError(Version::Two),
        // Both starts name the same `--copy-dir`.
        _ if cell.has_copy_dir() => Expected::ModelOrError(Version::Two),
        _ => Expected::Model(Version::Two),
    }
}

/// What a process gets that stays on version one after the upload.
///
/// The source no longer has the bytes of a file that expires, which it may do at any moment
/// (docs/reference/model-directory.md). Even then, the process gets no file of version two.
fn expected_of_replaced_version(cell: Cell) -> Expected {
    if cell.history == History::ExpiredFile {
        Expected::ModelOrError(Version::One)
    } else {
        Expected::Model(Version::One)
    }
}

/// Whether the hub's client in the second start takes the rest of the disk, because the first has the folder in memory.
fn client_fills_disk(cell: Cell) -> bool {
    cell.entrance == Entrance::RunHub && cell.place == Place::MemoryWithoutRoom
}

/// Fails unless the worker of this start reads version one, and ends the start.
fn check_worker(oracle: &Oracle<'_>, mut start: Start<'_>) -> anyhow::Result<()> {
    let expected = expected_of_replaced_version(start.cell);
    let may_fail = expected != Expected::Model(Version::One);

    let report = start.run_worker()?;
    oracle.reading(start.cell, report, expected)?;
    ensure!(start.end()? || may_fail, "the program has its model, but the start has ended with an error");
    Ok(())
}

#[test]
fn control_finds_a_shard_that_was_replaced_under_a_program() -> anyhow::Result<()> {
    let cell = Cell {
        entrance: Entrance::Download,
        source: SourceKind::Bucket,
        place: Place::Disk,
        user: User::Ordinary,
        history: History::First,
        program: Program::Engine,
    };
    let node = Node::new(cell.source)?;
    let mut start = Start::begin(&node, cell)?;
    start.wait_for_report(SERVER_DONE)?;

    let shard = Version::Two.files().iter().find(|file| file.name == LAST_SHARD).context("no such shard")?;
    fs::write(node.model_dir().join(LAST_SHARD), &shard.bytes)?;
    rules::expect_finding(check_worker(&Oracle::new(&node), start), "is not version One")
}
