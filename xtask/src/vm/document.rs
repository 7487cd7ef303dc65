//! Writes the table of results in docs/reference/kernels.md. The text around the table is written by hand.
//!
//! `cargo xtask vm` updates the table after a run without failures on x86-64. `cargo xtask lint` checks that the table has one
//! row for each kernel and file system, but not the contents of the rows.

use std::fs;

use anyhow::{Context, Result};

use super::report::{Line, Seen};
use super::{KernelChoice, expect};
use crate::cmd;

/// Path of the document in the source tree.
pub(crate) const PATH: &str = "docs/reference/kernels.md";

const BEGIN: &str = "<!-- results -->\n";
const END: &str = "<!-- /results -->\n";
const HEAD: &str = "| kernel | file system | version | readers wait in | readers of a load | reads | \
     page faults | probes missing |\n|---|---|---|---|---|---|---|---|\n";
/// Number of columns after kernel and file system.
const COLUMNS: usize = 6;

/// Updates the table in the document.
pub(crate) fn write(results: &[(KernelChoice, Vec<Line>)]) -> Result<()> {
    let path = cmd::root().join(PATH);
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let (before, _, after) = split(&text).with_context(|| format!("{PATH} has no {BEGIN}...{END}"))?;
    let text = format!("{before}{BEGIN}{}{END}{after}", table(results));
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    println!("vm: wrote {PATH}");
    Ok(())
}

/// Checks that the document has the right rows. An error describes the problem.
pub(crate) fn check_form(text: &str) -> Result<(), String> {
    let (_, found, _) = split(text).ok_or("the comments around the results are missing")?;
    let wanted = table(&KernelChoice::ALL.map(|choice| (choice, Vec::new())));
    let Some(rows) = found.strip_prefix(HEAD) else {
        return Err(format!("the results should begin with {HEAD}"));
    };
    let names = |line: &str| line.split('|').take(3).map(|cell| cell.trim().to_owned()).collect::<Vec<_>>();
    let wanted: Vec<_> = wanted.lines().skip(2).map(names).collect();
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

fn table(results: &[(KernelChoice, Vec<Line>)]) -> String {
    let mut text = HEAD.to_owned();
    for (choice, lines) in results {
        for file_system in expect::FILE_SYSTEMS {
            let cells = Row::of(lines, file_system).cells().join(" | ");
            text.push_str(&format!("| {} | {file_system} | {cells} |\n", choice.name()));
        }
    }
    text
}

/// Results on one kernel and file system.
#[derive(Debug, Default)]
struct Row {
    version: String,
    gate: String,
    readers: String,
    reads: String,
    faults: String,
    missing: String,
}

impl Row {
    fn of(lines: &[Line], on: &str) -> Self {
        let version = expect::version(lines).unwrap_or_default().to_owned();
        let mut row = Self { version, ..Self::default() };
        for line in lines {
            match line {
                Line::Readers(readers) if readers.file_system == on => {
                    row.gate.clone_from(&readers.gate);
                    row.readers = format!("{} kinds, {} wrong", readers.kinds.len(), readers.not_right.len());
                    if !readers.refused.is_empty() {
                        row.readers.push_str(&format!("; refused: {}", readers.refused.join(", ")));
                    }
                }
                Line::Trace(trace) if trace.file_system == on => match trace.pattern.as_str() {
                    expect::FAULTS => row.faults = seen(trace.seen),
                    expect::READS => row.reads = seen(trace.seen),
                    _ => {}
                },
                Line::Probes(probes) if probes.file_system == on => {
                    let none = probes.missing.is_empty();
                    row.missing = if none { "none".to_owned() } else { probes.missing.join(", ") };
                }
                _ => {}
            }
        }
        row
    }

    fn cells(self) -> [String; COLUMNS] {
        [self.version, self.gate, self.readers, self.reads, self.faults, self.missing]
    }
}

fn seen(seen: Seen) -> String {
    match seen {
        Seen::Exact => "to the byte",
        Seen::Pages => "to the page",
        Seen::Windows => "to the fault-around window",
        Seen::Nothing => "no",
        Seen::Wrong => "wrong",
    }
    .to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_form_is_that_of_the_kernels_that_are_checked() {
        let rows = table(&KernelChoice::ALL.map(|choice| (choice, Vec::new())))
            .replace(" |  |", " | x |")
            .replace(" |  |", " | x |");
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
