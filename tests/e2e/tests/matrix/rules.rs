//! Checks the rules of the manual that hold after every cell, whatever its history.
//!
//! | rule | check |
//! |---|---|
//! | 1. A whole model or an error | `whole`: each visible file equals its object, also after a power cut |
//! | 2. A start keeps its version | `history::upload`: a second start follows an upload, while the first program runs |
//! | 4. ossc deletes only what it wrote | `planted`: the user's files and edits are still there |
//! | 5. What is private stays private | `private`: a stranger can read nothing, and no output has a secret |
//! | 6. Root changes nothing unless asked | `footprint`: `run` has the same processes and files for root and for a user |
//!
//! Rule 3 is `failing_source`, and the history `outage`. Each check has a control beside it, which breaks the rule and expects the finding.

pub(super) mod footprint;
pub(super) mod planted;
pub(super) mod private;
mod whole;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

use self::planted::Planted;
use super::node::Node;
use super::oracle::Oracle;

/// The folder in which ossc hides its records and incomplete files.
const STATE_DIR: &str = ".ossc";

/// Judges what a cell has left, when all its processes have ended. The node then loses its power.
pub(super) fn check_node(node: &Node, oracle: &Oracle<'_>, planted: &Planted) {
    oracle.note(whole::check(node, planted).context("rule 1"));
    oracle.note(planted.check(node).context("rule 4"));
    oracle.note(private::check(node).context("rule 5"));
    oracle.note(whole::check_after_power_cut(node, planted).context("rule 1, after a power cut"));
}

/// All that is no folder below `folder`, also links that lead nowhere.
fn names_below(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        // A running load may have removed it.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => bail!("list {}: {error}", folder.display()),
    };

    let mut names = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            names.extend(names_below(&entry.path())?);
        } else {
            names.push(entry.path());
        }
    }
    Ok(names)
}

/// The same without ossc's own state.
fn visible_names_below(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut names = names_below(folder)?;
    names.retain(|name| !name.iter().any(|part| part == STATE_DIR));
    Ok(names)
}

/// Ends a control: fails unless a check has failed with these words.
pub(super) fn expect_finding(result: anyhow::Result<()>, words: &str) -> anyhow::Result<()> {
    let finding = format!("{:#}", result.err().with_context(|| format!("the check has missed \"{words}\""))?);
    ensure!(finding.contains(words), "the check has found something else: {finding}");
    Ok(())
}
