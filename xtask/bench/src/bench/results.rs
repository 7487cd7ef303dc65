//! Results of the comparison, as docs/bench/results.json keeps them.
//!
//! `page` and `quotes` are computed from this file alone. A run replaces only the columns that it has measured, so the
//! comparison can be repeated in parts.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::contenders::Tool;
use super::table::{median, sorted};

const FILE: &str = "docs/bench/results.json";

/// All measured columns.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Results {
    columns: Vec<Measured>,
}

/// A measured column.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Measured {
    /// Name of the column on the command line.
    pub(super) name: String,
    /// Model and path to the store, in a few words of no language.
    pub(super) setting: String,
    /// Time that the link needs for the model, if it has a limit.
    pub(super) link_seconds: Option<f64>,
    /// The processor of the machine. Only figures of one column are compared.
    pub(super) machine: String,
    pub(super) date: String,
    /// Other work of the machine when the command began.
    pub(super) load: String,
    pub(super) cells: Vec<Cell>,
}

/// All rounds of a tool.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Cell {
    pub(super) tool: Tool,
    /// Time of each round. Empty if the tool has failed.
    pub(super) seconds: Vec<f64>,
    /// Largest resident set of all rounds in MiB, if it is known.
    pub(super) memory_mib: Option<u64>,
}

impl Results {
    pub(super) fn read(root: &Path) -> Result<Self> {
        let text = fs::read(root.join(FILE)).with_context(|| format!("cannot read {FILE}"))?;
        serde_json::from_slice(&text).with_context(|| format!("cannot parse {FILE}"))
    }

    pub(super) fn write(&self, root: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(self)? + "\n";
        fs::write(root.join(FILE), text).with_context(|| format!("cannot write {FILE}"))
    }

    /// Adds a column or replaces it.
    pub(super) fn insert(&mut self, column: Measured) {
        self.columns.retain(|known| known.name != column.name);
        self.columns.push(column);
    }

    pub(super) fn column(&self, name: &str) -> Option<&Measured> {
        self.columns.iter().find(|column| column.name == name)
    }
}

impl Measured {
    pub(super) fn conditions(&self) -> String {
        format!("{}, {}, {}", self.machine, self.date, self.load)
    }

    pub(super) fn cell(&self, tool: Tool) -> Option<&Cell> {
        self.cells.iter().find(|cell| cell.tool == tool)
    }
}

impl Cell {
    /// Median in seconds. NaN if the tool has failed.
    pub(super) fn median(&self) -> f64 {
        median(&sorted(self.seconds.iter().copied()))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A column in which these tools took these times.
    pub(in crate::bench) fn measured(name: &str, cells: &[(Tool, &[f64])]) -> Measured {
        let cell = |&(tool, seconds): &(Tool, &[f64])| Cell {
            tool,
            seconds: seconds.to_vec(),
            memory_mib: Some(20),
        };
        Measured {
            name: name.to_owned(),
            setting: "1 x 1 MiB".to_owned(),
            link_seconds: Some(1.0),
            machine: "Z80".to_owned(),
            date: "2026-01-02".to_owned(),
            load: "1 % busy".to_owned(),
            cells: cells.iter().map(cell).collect(),
        }
    }

    #[test]
    fn a_run_keeps_the_other_columns() {
        let mut results = Results::default();
        for (name, seconds) in [("a", 1.0), ("b", 2.0), ("a", 3.0)] {
            results.insert(measured(name, &[(Tool::Agent, &[seconds])]));
        }
        let medians = ["a", "b"].map(|name| Some(results.column(name)?.cells[0].median()));
        assert_eq!(medians, [Some(3.0), Some(2.0)]);
    }
}
