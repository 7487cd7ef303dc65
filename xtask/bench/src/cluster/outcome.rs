//! The result of one scenario of a cluster, and whether it keeps its limits.

use super::reader::ReaderTimes;
use super::scenario::{PassLimits, Scenario};

/// Limits for sequential readers: time for all bytes and for the first 1 %, relative to the load time of their node.
const MAX_READER_END: f64 = 1.03;
const MAX_READER_FIRST: f64 = 0.02;
/// Limit for the slowest node of one engine, relative to its fastest one.
const MAX_SPREAD: f64 = 1.1;

/// Result of a scenario.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) scenario: Scenario,
    /// Load time of a single node in the same run, in seconds.
    pub(crate) alone: f64,
    /// Load time of each complete node in seconds, and whether it counts for the limits.
    pub(crate) took: Vec<(f64, bool)>,
    /// Bytes that the server sent.
    pub(crate) sent: u64,
    /// Size of the model in bytes.
    pub(crate) model: u64,
    /// Seconds since the start of the load, and bytes sent until then.
    pub(crate) timeline: Vec<(f64, f64)>,
    /// Sums of the counters of all agents.
    pub(crate) counts: Vec<(String, u64)>,
    /// Result of the reader of each node, and the load time of the node.
    pub(crate) readers: Vec<(ReaderTimes, f64)>,
}

impl Outcome {
    /// Load times of the nodes that count for the limits.
    pub(crate) fn seconds(&self) -> Vec<f64> {
        self.took.iter().filter(|(_, counts)| *counts).map(|(seconds, _)| *seconds).collect()
    }

    pub(crate) fn mean(&self) -> f64 {
        let seconds = self.seconds();
        seconds.iter().sum::<f64>() / seconds.len().max(1) as f64
    }

    pub(crate) fn slowest(&self) -> f64 {
        self.seconds().into_iter().fold(0.0, f64::max)
    }

    /// Mean and maximum time of the readers for all bytes, and mean time for the first 1 %. All are relative to the
    /// load time of the node.
    pub(crate) fn reader_ratios(&self) -> Option<[f64; 3]> {
        let ratios: Vec<_> =
            self.readers.iter().map(|(times, load)| (times.end / load, times.first / load)).collect();
        let count = ratios.len() as f64;
        (!ratios.is_empty()).then(|| {
            [
                ratios.iter().map(|(end, _)| end).sum::<f64>() / count,
                ratios.iter().map(|(end, _)| *end).fold(0.0, f64::max),
                ratios.iter().map(|(_, first)| first).sum::<f64>() / count,
            ]
        })
    }

    /// Bytes that the server sent, relative to the size of the model.
    pub(crate) fn origin(&self) -> f64 {
        self.sent as f64 / self.model as f64
    }

    /// Whether the result is within the limits of the scenario. `None` if it has no limits.
    pub(crate) fn is_within_limits(&self, nodes: u8) -> Option<bool> {
        let PassLimits { mean, origin } = self.scenario.pass_limits(nodes)?;
        let in_order = self
            .reader_ratios()
            .is_none_or(|[end, _, first]| end <= MAX_READER_END && first <= MAX_READER_FIRST);
        let fastest = self.seconds().into_iter().fold(f64::INFINITY, f64::min);
        let is_even = self.scenario != Scenario::Key || self.slowest() <= fastest * MAX_SPREAD;
        Some(is_even && in_order && self.mean() / self.alone <= mean && self.origin() <= origin)
    }

    /// Summary for the terminal.
    pub(crate) fn line(&self) -> String {
        let alone = self.alone;
        let counts: Vec<_> = self
            .counts
            .iter()
            .filter(|(_, count)| *count > 0)
            .map(|(name, count)| format!("{name} {count}"))
            .collect();
        format!(
            "{}: mean {:.2} s ({:.3}), slowest {:.2} s ({:.3}), {:.3} models read from OSS until {:.2} s{}\n\
             \x20   {}",
            self.scenario,
            self.mean(),
            self.mean() / alone,
            self.slowest(),
            self.slowest() / alone,
            self.origin(),
            self.timeline.last().map_or(0.0, |(at, _)| *at),
            self.reader_ratios().map_or(String::new(), |[end, slowest, first]| format!(
                "; readers end at {end:.3} of the load time, the slowest at {slowest:.3}, and have 1 % at {first:.3}"
            )),
            counts.join(", "),
        )
    }
}
