//! Holds the manual's rule for a failing source against each entrance that it names.
//!
//! The two sentences of the manual are the only source of what is expected. Each entrance loads the model once, and
//! then meets each trouble in turn.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde_json::json;

use super::cell::{Cell, Entrance, History, Place, Program, SourceKind, User};
use super::entrance::{SERVER_DONE, Start};
use super::model::Version;
use super::node::{Node, TIME_LIMIT, retry};
use super::oracle::{Expected, Oracle};
use super::source::Trouble;
use super::volume;
use crate::parallel;

const PAGE: &str = include_str!("../../../../docs/reference/versions.md");
const REQUEST_TIMEOUT_SEC: u64 = 4;
/// How long a slow source takes for its listing.
const DELAY: Duration = Duration::from_millis(1500);
/// The event of the warning about a copy.
const WARNING: &str = "recorded_model_used";

/// What a sentence of the manual promises for a source that fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Promise {
    UsesCopy,
    Fails,
}

/// How a test goes through an entrance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Command {
    OfMatrix(Entrance),
    /// `ossc-agent -- PROGRAM`.
    Agent,
    ExitWhenComplete,
    Verify,
}

/// The entrances by their names in the manual.
const ENTRANCES: [(&str, Command); 11] = [
    ("a Kubernetes volume", Command::OfMatrix(Entrance::Volume)),
    ("`run`", Command::OfMatrix(Entrance::RunUrl)),
    ("`run`", Command::OfMatrix(Entrance::RunFolder)),
    ("the agent", Command::Agent),
    ("the service", Command::OfMatrix(Entrance::Service)),
    ("Connector mode", Command::OfMatrix(Entrance::Connector)),
    ("`download --cache`", Command::OfMatrix(Entrance::DownloadCache)),
    ("the Python package", Command::OfMatrix(Entrance::Python)),
    ("`download` into a folder", Command::OfMatrix(Entrance::Download)),
    ("`--exit-when-complete`", Command::ExitWhenComplete),
    ("`verify`", Command::Verify),
];

struct Case {
    command: Command,
    promise: Promise,
}

#[test]
fn each_entrance_does_what_the_manual_says_if_the_source_fails_slow() -> anyhow::Result<()> {
    let failed = parallel::failures(&cases()?, Case::play)?;
    ensure!(failed.is_empty(), "these entrances break the rule: {failed:?}");
    Ok(())
}

/// Reads the two sentences. Fails unless they name exactly the [`ENTRANCES`].
fn cases() -> anyhow::Result<Vec<Case>> {
    let page = Vec::from_iter(PAGE.split_whitespace()).join(" ");
    let mut named = Vec::new();
    for (opening, promise) in [
        ("**What serves a program uses its copy** (", Promise::UsesCopy),
        ("**What fetches fails, and leaves the copy as it is** (", Promise::Fails),
    ] {
        let (_, rest) = page.split_once(opening).with_context(|| format!("the manual lacks {opening}"))?;
        let (list, _) = rest.split_once(')').context("the list of entrances has no end")?;
        named.extend(list.split(", ").map(|name| (name, promise)));
    }

    for (name, _) in &named {
        ensure!(ENTRANCES.iter().any(|(known, _)| known == name), "no test goes through {name}");
    }
    let case_of = |(name, command)| match named.iter().find(|(in_manual, _)| *in_manual == name) {
        Some(&(_, promise)) => Ok(Case { command, promise }),
        None => bail!("the manual's rule does not name {name}"),
    };
    ENTRANCES.into_iter().map(case_of).collect()
}

impl Case {
    fn play(&self) -> anyhow::Result<()> {
        let mut node = Node::new(SourceKind::Bucket)?;
        node.request_timeout_sec = REQUEST_TIMEOUT_SEC;
        node.install_connector(&json!({"logFormat": "json", "requestTimeoutSec": REQUEST_TIMEOUT_SEC}))?;

        let oracle = Oracle::new(&node);
        oracle.note(self.meet_troubles(&node, &oracle));
        oracle.verdict()
    }

    fn meet_troubles(&self, node: &Node, oracle: &Oracle<'_>) -> anyhow::Result<()> {
        let source = &node.source;
        if self.command == Command::Verify {
            let download = Self { command: Command::OfMatrix(Entrance::Download), ..*self };
            download.start(node, oracle, Expected::Model(Version::One))?;
        }
        self.start(node, oracle, Expected::Model(Version::One)).context("the first load")?;

        // What fetches repeats its request to a silent source for minutes, which `store::faults` tests.
        let silence = (self.promise == Promise::UsesCopy).then_some(Trouble::Silent);
        for trouble in [Trouble::Down, Trouble::Empty, Trouble::HalfUploaded].into_iter().chain(silence) {
            source.publish(Version::Two)?;
            source.cause(trouble)?;
            self.start_on_failing_source(node, oracle, trouble).with_context(|| format!("{trouble:?}"))?;
        }

        // `verify` loads nothing, so it can only confirm the first version.
        let current = if self.command == Command::Verify { Version::One } else { Version::Two };
        source.publish(current)?;
        source.cause(Trouble::Slow(DELAY))?;
        let log = self.start(node, oracle, Expected::Model(current)).context("Slow")?;
        ensure!(!log.contains(WARNING), "a slow source counts as down");

        source.publish(current)?;
        source.cause(Trouble::RefusesKey)?;
        self.start(node, oracle, Expected::Error).map(drop).context("RefusesKey")
    }

    fn start_on_failing_source(
        &self,
        node: &Node,
        oracle: &Oracle<'_>,
        trouble: Trouble,
    ) -> anyhow::Result<()> {
        if self.promise == Promise::Fails {
            self.start(node, oracle, Expected::Error)?;
            let reader = Start::on_folder(node, self.cell(), &[])?;
            return self
                .conclude(reader, oracle, Expected::Model(Version::One))
                .map(drop)
                .context("the copy");
        }

        let log = self.start(node, oracle, Expected::Model(Version::One))?;
        let warnings = log.matches(WARNING).count();
        ensure!(warnings == 1, "{warnings} warnings about the copy");

        let timeout = format!("timed out after {REQUEST_TIMEOUT_SEC} s");
        ensure!(
            !matches!(trouble, Trouble::Silent) || log.contains(&timeout),
            "another timeout than the setting"
        );
        Ok(())
    }

    /// Goes through the entrance once, and returns the log.
    fn start(&self, node: &Node, oracle: &Oracle<'_>, expected: Expected) -> anyhow::Result<String> {
        let cell = self.cell();
        let load = format!("--from {} --model-dir {}", node.source.url(), node.model_dir().display());
        let script = match self.command {
            Command::OfMatrix(_) => return self.conclude(Start::begin(node, cell)?, oracle, expected),
            Command::Agent => format!(r#"exec ossc-agent {load} --no-observe -- "$@""#),
            Command::ExitWhenComplete => {
                format!(r#"ossc-agent {load} --no-observe --exit-when-complete; exec "$@""#)
            }
            Command::Verify => format!(r#"ossc-agent verify {load} >&2; exec "$@""#),
        };
        self.conclude(Start::on_folder(node, cell, &["sh", "-ec", &script, "sh"])?, oracle, expected)
    }

    /// Judges what the program reads, ends the start, and returns the log.
    fn conclude(
        &self,
        mut start: Start<'_>,
        oracle: &Oracle<'_>,
        expected: Expected,
    ) -> anyhow::Result<String> {
        let report = start.wait_for_report(SERVER_DONE)?;
        let folder = oracle.reading(start.cell, report, expected)?;

        if folder.is_some() && self.command == Command::OfMatrix(Entrance::Volume) {
            retry(TIME_LIMIT, || {
                let (_, percent) = volume::copy()?;
                ensure!(percent == 100, "the driver's copy is incomplete");
                Ok(())
            })?;
        }

        let log = start.log();
        ensure!(start.end()? == folder.is_some(), "the exit status does not match what the program has read");
        Ok(log)
    }

    fn cell(&self) -> Cell {
        let (entrance, user) = match self.command {
            Command::OfMatrix(entrance @ (Entrance::Service | Entrance::Volume)) => (entrance, User::Root),
            Command::OfMatrix(entrance) => (entrance, User::Ordinary),
            Command::Agent | Command::ExitWhenComplete => (Entrance::Download, User::Root),
            Command::Verify => (Entrance::Download, User::Ordinary),
        };
        let place = if entrance == Entrance::Connector { Place::MemoryWithCopy } else { Place::Disk };
        Cell {
            entrance,
            source: SourceKind::Bucket,
            place,
            user,
            history: History::Outage,
            program: Program::Engine,
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.command)
    }
}
