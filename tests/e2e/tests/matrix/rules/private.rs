//! Checks rule 5. A stranger can read nothing of a cell, and no output has a secret.
//!
//! The stranger is a user who is in none of the cell's groups, and knows each name. Each file is really tried, because
//! the modes do not show what an ACL allows.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use e2e::scratch::run;
use nix::sys::stat::Mode;
use oss_server::ACCESS_KEY_SECRET;

use super::{expect_finding, names_below};
use crate::matrix::cell::{SourceKind, User};
use crate::matrix::node::{HOMES, Node, TIME_LIMIT};

/// The umask of a cell's commands.
pub(in crate::matrix) const UMASK: Mode = Mode::S_IRWXG.union(Mode::S_IRWXO);
/// The umask of the service, whose group is that of its program.
pub(in crate::matrix) const UMASK_OF_SERVICE: Mode = Mode::S_IWGRP.union(Mode::S_IRWXO);

const STRANGER: [&str; 3] = ["--reuid=12345", "--regid=12345", "--clear-groups"];

/// Each source's key is the secret. A registry also gets it behind its user's name in Base64, which ends like this.
const MARKS: [&str; 2] = [ACCESS_KEY_SECRET, "U0tURVNUU0VSVkVSU0VDUkVUMDAwMQ"];

pub(in crate::matrix) fn check(node: &Node) -> anyhow::Result<()> {
    check_files(node)?;
    check_outputs(node)
}

fn check_files(node: &Node) -> anyhow::Result<()> {
    let mut stranger = Command::new("setpriv");
    let script = r#"for file; do if test -f "$file" -a -r "$file"; then echo "$file"; fi; done"#;
    stranger.args(STRANGER).args(["sh", "-c", script, "sh"]);
    for folder in [&node.models(), Path::new(HOMES), Path::new("/var/lib")] {
        stranger.args(names_below(folder)?);
    }

    let output = stranger.output()?;
    ensure!(output.status.success(), "the stranger has failed: {output:?}");
    ensure!(output.stdout.is_empty(), "a stranger can read {}", String::from_utf8_lossy(&output.stdout));
    Ok(())
}

/// Searches what the commands have printed, and the command lines of the running processes, which all users can read.
fn check_outputs(node: &Node) -> anyhow::Result<()> {
    let mut texts = node.outputs();
    for pid in node.processes()? {
        // The process may have exited since the listing.
        texts.push(fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default());
    }

    for line in texts.iter().flat_map(|text| text.lines()) {
        ensure!(!MARKS.iter().any(|mark| line.contains(mark)), "a secret is in `{line}`");
    }
    Ok(())
}

#[test]
fn control_finds_an_open_file_and_a_printed_secret() -> anyhow::Result<()> {
    let mut node = Node::new(SourceKind::Bucket)?;
    node.umask = UMASK;
    let folder = node.model_dir().display().to_string();
    ensure!(node.ask(User::Ordinary, &["download", &node.source.url(), &folder])?.status.success());
    check(&node)?;

    run(Command::new("chmod").args(["-R", "o+rX", &folder]))?;
    expect_finding(check_files(&node), "a stranger can read")?;

    let printing = node.spawn(&mut node.command(User::Ordinary, "env"))?;
    printing.output.wait_for_end(TIME_LIMIT);
    expect_finding(check_outputs(&node), "a secret is in")
}
