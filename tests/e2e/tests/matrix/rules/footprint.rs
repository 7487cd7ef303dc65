//! Rule 6: `run` has the same processes and files for root and for a user.
//!
//! Both play the cell on nodes of their own, and the footprints are compared. Helpers come and go, so a footprint has only
//! what no timing changes.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context, ensure};
use e2e::events::Event;
use serde_json::Value;

use super::{expect_finding, names_below, visible_names_below};
use crate::matrix::cell::{Cell, Entrance, History, Place, Program, SourceKind, User};
use crate::matrix::entrance::{SERVER_DONE, Start};
use crate::matrix::node::Node;
use crate::parallel::on_new_thread;

/// Where an agent keeps its state. No user can write there.
const AGENTS_FOLDERS: [&str; 2] = ["/var/lib/ossc", "/run/ossc"];

/// What a cell has shown of itself.
#[derive(Debug, Default)]
pub(in crate::matrix) struct Footprint {
    /// For each start whose program has got its model, what was true meanwhile.
    starts: Vec<BTreeSet<&'static str>>,
    /// The files that are left.
    files: BTreeSet<String>,
}

impl Footprint {
    /// Adds a start whose program has made this report, and still runs.
    pub(in crate::matrix) fn add_start(
        &mut self,
        node: &Node,
        start: &Start<'_>,
        report: &Event,
    ) -> anyhow::Result<()> {
        let number = |name| report.field(name).and_then(Value::as_i64).context("an incomplete report");
        let folder = Path::new(report.str_field("folder"));

        let facts = [
            ("the command has become the program", number("pid")? == i64::from(start.pid()?.as_raw())),
            ("the program has the library", !report.str_field("preloaded").is_empty()),
            ("a process holds readers in the kernel", has_fanotify_group(node)?),
            ("the folder is a mount", folder.metadata()?.dev() != node.models().metadata()?.dev()),
        ];
        self.starts.push(facts.into_iter().filter_map(|(fact, is_true)| is_true.then_some(fact)).collect());
        Ok(())
    }

    /// Adds the files of a node whose processes have ended.
    pub(in crate::matrix) fn add_files(&mut self, node: &Node) -> anyhow::Result<()> {
        let mut paths = visible_names_below(&node.models())?;
        for folder in AGENTS_FOLDERS {
            paths.extend(names_below(Path::new(folder))?);
        }

        for path in &paths {
            let name = path.strip_prefix(node.models()).unwrap_or(path).to_string_lossy();
            self.files.insert(without_numbers(&name));
        }
        Ok(())
    }

    /// Fails unless root's footprint equals the user's.
    pub(in crate::matrix) fn compare(root: &Self, user: &Self) -> anyhow::Result<()> {
        ensure!(
            root.starts == user.starts,
            "root's starts are {:?}, but a user's {:?}",
            root.starts,
            user.starts
        );
        ensure!(
            root.files == user.files,
            "only root has the files {:?}, and only a user has {:?}",
            root.files.difference(&user.files).collect::<Vec<_>>(),
            user.files.difference(&root.files).collect::<Vec<_>>()
        );
        Ok(())
    }
}

fn has_fanotify_group(node: &Node) -> anyhow::Result<bool> {
    // A process may have exited since the listing.
    let descriptors = |pid| fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let is_group = |entry: fs::DirEntry| {
        fs::read_link(entry.path()).is_ok_and(|target| target == Path::new("anon_inode:[fanotify]"))
    };
    Ok(node.processes()?.into_iter().flat_map(descriptors).any(is_group))
}

/// Leaves out the words that have a digit. They are dates, counters, or hashes of the user and the port.
fn without_numbers(name: &str) -> String {
    let words = name.split_inclusive(|letter: char| !letter.is_alphanumeric());
    words.map(|word| if word.contains(char::is_numeric) { "#" } else { word }).collect()
}

#[test]
fn control_finds_an_agent_and_its_files() -> anyhow::Result<()> {
    let footprint = |user, place| {
        on_new_thread(move || {
            let (entrance, source) = (Entrance::RunFolder, SourceKind::Bucket);
            let cell =
                Cell { entrance, source, place, user, history: History::First, program: Program::Engine };
            let node = Node::new(source)?;
            let mut start = Start::begin(&node, cell)?;
            let report = start.wait_for_report(SERVER_DONE)?.context("no report")?;

            let mut footprint = Footprint::default();
            footprint.add_start(&node, &start, &report)?;
            start.end()?;
            footprint.add_files(&node)?;
            Ok(footprint)
        })
    };

    let user = footprint(User::Ordinary, Place::MemoryWithCopy)?;
    let mut agent = footprint(User::Root, Place::CopyDir)?;
    expect_finding(Footprint::compare(&agent, &user), "the folder is a mount")?;

    agent.starts.clone_from(&user.starts);
    expect_finding(Footprint::compare(&agent, &user), "only root has the files")
}
