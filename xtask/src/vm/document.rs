//! Writes the table of results in docs/reference/kernels.md. The text around the table is written by hand.
//!
//! `cargo xtask vm` updates the table after a run without failures on x86-64. `cargo xtask lint` checks that the table has one
//! row for each kernel and file system, but not the contents of the rows.

use std::fs;

use anyhow::{Context, Result};

use super::KernelChoice;
use crate::cmd;

/// Path of the document in the source tree.
pub(crate) const PATH: &str = "docs/reference/kernels.md";

const BEGIN: &str = "<!-- results -->\n";
const END: &str = "<!-- /results -->\n";
const HEAD: &str = "| kernel | file system | version | readers wait in | readers of a load | reads | \
     page faults | probes missing |\n|---|---|---|---|---|---|---|---|\n";
/// Number of columns after kernel and file system.
const COLUMNS: usize = 6;
const FILE_SYSTEMS: [&str; 2] = ["ext4", "tmpfs"];
/// Begins a line of the tests that has a row without its kernel.
const ROW: &str = "row: ";

/// Updates the table from the output of the tests on each of [`KernelChoice::ALL`].
pub(crate) fn write(outputs: &[String]) -> Result<()> {
    let path = cmd::root().join(PATH);
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let (before, _, after) = split(&text).with_context(|| format!("{PATH} has no {BEGIN}...{END}"))?;
    let text = format!("{before}{BEGIN}{}{END}{after}", table(outputs));
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    println!("vm: wrote {PATH}");
    Ok(())
}

/// Checks that the document has the right rows. An error describes the problem.
pub(crate) fn check_form(text: &str) -> Result<(), String> {
    let (_, found, _) = split(text).ok_or("the comments around the results are missing")?;
    let Some(rows) = found.strip_prefix(HEAD) else {
        return Err(format!("the results should begin with {HEAD}"));
    };
    let names = |line: &str| line.split('|').take(3).map(|cell| cell.trim().to_owned()).collect::<Vec<_>>();
    let wanted: Vec<_> = example().lines().skip(2).map(names).collect();
    if rows.lines().map(names).collect::<Vec<_>>() != wanted {
        return Err(format!("the rows should be {wanted:?}"));
    }
    match rows.lines().find(|row| row.split('|').skip(3).take(COLUMNS).any(|cell| cell.trim().is_empty())) {
        Some(row) => Err(format!("this row is incomplete: {row}")),
        None => Ok(()),
    }
}

/// Splits the text into the parts before, between and after the comments.
fn split(text: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_once(BEGIN)?;
    let (between, after) = rest.split_once(END)?;
    Some((before, between, after))
}

fn table(outputs: &[String]) -> String {
    let mut text = HEAD.to_owned();
    for (choice, output) in KernelChoice::ALL.iter().zip(outputs) {
        for cells in output.lines().filter_map(|line| line.strip_prefix(ROW)) {
            text.push_str(&format!("| {} | {cells} |\n", choice.name()));
        }
    }
    text
}

/// A table with all rows, and `x` for each result.
fn example() -> String {
    let output = FILE_SYSTEMS.map(|name| format!("{ROW}{name}{}\n", " | x".repeat(COLUMNS))).concat();
    table(&KernelChoice::ALL.map(|_| output.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_form_is_that_of_the_kernels_that_are_checked() {
        let rows = example();
        let text = format!("# Kernels\n{BEGIN}{rows}{END}More.\n");
        assert_eq!(check_form(&text), Ok(()));
        let row = rows.lines().last().unwrap();
        for wrong in [
            text.replace(&format!("{row}\n"), ""),
            text.replace(row, &format!("{row}\n{row}")),
            text.replace("| 6.1 | ext4 | x |", "| 6.1 | ext4 | |"),
            text.replace("| 6.1 |", "| 5.4 |"),
            text.replace("page faults", "faults"),
            text.replace(END, ""),
        ] {
            assert_ne!(wrong, text);
            assert!(check_form(&wrong).is_err(), "{wrong}");
        }
    }
}
