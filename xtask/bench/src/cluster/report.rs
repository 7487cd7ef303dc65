//! Report of cluster runs: tables, and a section of docs/bench/cluster.md with its plots.

use std::fs;

use anyhow::{Context, Result};
use xtask::cmd;

use super::Args;
use super::outcome::Outcome;
use crate::bench_pages::{self, CLUSTER, Conditions};
use crate::plot::{Chart, Mark, Series};

/// Directory of the plots.
const DIRECTORY: &str = "docs/bench";

/// Counters of the agents in bytes, and their names in the report.
const BYTE_COUNTERS: [(&str, &str); 6] = [
    ("owner", "owner"),
    ("backup", "backup"),
    ("fallback", "fallback"),
    ("no_peers", "no peers"),
    ("refetch", "refetched"),
    ("peers", "from peers"),
];
/// Counters of requests and responses.
const REQUEST_COUNTERS: [&str; 9] = [
    "asked_owner",
    "asked_holder",
    "hedged",
    "redirected",
    "not_yet",
    "not_here",
    "busy",
    "failed",
    "corrupt",
];

/// Results of the runs of a cluster.
pub(crate) struct Report<'a> {
    args: &'a Args,
    outcomes: Vec<Outcome>,
}

impl<'a> Report<'a> {
    pub(crate) fn new(args: &'a Args) -> Self {
        Self { args, outcomes: Vec::new() }
    }

    pub(crate) fn add(&mut self, outcome: Outcome) {
        self.outcomes.push(outcome);
    }

    /// Scenarios that exceeded their limits.
    pub(crate) fn failed(&self) -> Vec<String> {
        let failed =
            self.outcomes.iter().filter(|outcome| outcome.is_within_limits(self.args.nodes) == Some(false));
        failed.map(|outcome| outcome.scenario.to_string()).collect()
    }

    /// Formats the results as a Markdown table, which is also printed to the terminal.
    pub(crate) fn table(&self) -> String {
        let mut table =
            "| load | mean / one node | slowest / one node | OSS bytes / model | readers: end, 1 % \
                         | limits: mean, OSS | |\n\
                         |---|---|---|---|---|---|---|\n"
                .to_owned();
        for outcome in &self.outcomes {
            let limit = |value: f64| if value.is_finite() { format!("{value:.2}") } else { "-".to_owned() };
            let limits = outcome
                .scenario
                .pass_limits(self.args.nodes)
                .map_or("-".to_owned(), |limits| format!("{}, {}", limit(limits.mean), limit(limits.origin)));
            let readers = outcome.reader_ratios().map_or("-".to_owned(), |[end, slowest, first]| {
                format!("{end:.3} (slowest {slowest:.3}), {first:.3}")
            });
            let verdict = match outcome.is_within_limits(self.args.nodes) {
                None => "",
                Some(true) => "passed",
                Some(false) => "failed",
            };
            table += &format!(
                "| {} | {:.3} ({:.2} s) | {:.3} | {:.3} | {readers} | {limits} | {verdict} |\n",
                outcome.scenario,
                outcome.mean() / outcome.alone,
                outcome.mean(),
                outcome.slowest() / outcome.alone,
                outcome.origin(),
            );
        }
        table
    }

    /// Table of the agents' counters. Bytes are relative to the size of the model.
    pub(crate) fn counts(&self) -> String {
        let mut table = format!(
            "| load | {} | {} |\n|{}\n",
            BYTE_COUNTERS.map(|(_, column)| column).join(" | "),
            REQUEST_COUNTERS.map(|name| name.replace('_', " ")).join(" | "),
            "---|".repeat(1 + BYTE_COUNTERS.len() + REQUEST_COUNTERS.len())
        );
        for outcome in &self.outcomes {
            let count = |name: &str| {
                outcome.counts.iter().find(|(known, _)| known == name).map_or(0, |(_, count)| *count)
            };
            let bytes = BYTE_COUNTERS
                .iter()
                .map(|(name, _)| format!("{:.3}", count(name) as f64 / outcome.model as f64));
            let requests = REQUEST_COUNTERS.iter().map(|name| count(name).to_string());
            let cells: Vec<_> = bytes.chain(requests).collect();
            table += &format!("| {} | {} |\n", outcome.scenario, cells.join(" | "));
        }
        table
    }

    /// Writes the section and its plots.
    pub(crate) fn write(&self, conditions: &Conditions) -> Result<()> {
        let directory = cmd::root().join(DIRECTORY);
        let name = format!("cluster-{}", self.args.nodes);
        let (completion, origin_plot) = (format!("{name}-completion.svg"), format!("{name}-origin.svg"));
        let write = |name: &str, text: String| {
            fs::write(directory.join(name), text).with_context(|| format!("cannot write {name}"))
        };
        let Args { nodes, link, origin, sink, block, connections, .. } = self.args;
        let model = self.args.model_bytes() >> 20;
        let section = format!(
            "### {nodes} nodes\n\n{conditions}\n\
             Written by `{} --model {model} --write` with the scenarios of the table. Each node has a link of {link} \
             Mbit/s and at most {connections} connections, and receives at most {sink} Mbit/s. The store has a link of \
             {origin} Mbit/s. The model has {model} MiB in blocks of {block} KiB.\n\n{}\n\
             ![Load time of each node]({completion})\n\n![Bytes from OSS over time]({origin_plot})\n\n{}",
            self.args.command(),
            self.table(),
            self.counts(),
        );
        write(&completion, self.completion())?;
        write(&origin_plot, self.origin())?;
        bench_pages::publish(CLUSTER, &section, conditions)
    }

    fn completion(&self) -> String {
        let mut chart = Chart::new("Load time of each node", "relative to a single node", "");
        for (row, outcome) in self.outcomes.iter().enumerate() {
            let points =
                outcome.seconds().into_iter().map(|seconds| (seconds / outcome.alone, row as f64)).collect();
            chart.add(Series { name: outcome.scenario.to_string(), mark: Mark::Rows, points });
        }
        chart.svg()
    }

    fn origin(&self) -> String {
        let mut chart = Chart::new("Bytes from OSS", "time relative to a single node", "models");
        for outcome in &self.outcomes {
            let model = outcome.model as f64;
            let points =
                outcome.timeline.iter().map(|(at, bytes)| (at / outcome.alone, bytes / model)).collect();
            chart.add(Series { name: outcome.scenario.to_string(), mark: Mark::Line, points });
        }
        chart.svg()
    }
}
