//! The categories into which a program's startup time is divided.
//!
//! `ossc-agent trace` reports where the time of a [start](crate::start) goes. Each category, such as "waiting for the
//! disk", is one *row* of the report.

use std::ops::{Index, IndexMut};

use serde::{Serialize, Serializer};

/// A category of startup time. [`Self::label`] says what each variant means.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Row {
    Model,
    Disk,
    Memory,
    Network,
    Lock,
    Device,
    Pipe,
    Kernel,
    Child,
    Sleep,
    Processor,
    /// Computing, before the program first accessed the model's weights.
    BeforeWeights,
    /// Computing, after that first access.
    Afterwards,
    #[default]
    Idle,
}

impl Row {
    /// All rows, in the order of their declaration.
    pub(super) const ALL: [Self; 14] = [
        Self::Model,
        Self::Disk,
        Self::Memory,
        Self::Network,
        Self::Lock,
        Self::Device,
        Self::Pipe,
        Self::Kernel,
        Self::Child,
        Self::Sleep,
        Self::Processor,
        Self::BeforeWeights,
        Self::Afterwards,
        Self::Idle,
    ];

    /// The rows that are measured directly from the states of threads.
    ///
    /// The other rows come from samples of what sleeping threads wait for. If a sample shows the object of a wait,
    /// time moves from the measured row to the row for that kind of object.
    pub(super) const MEASURED: [Self; 6] =
        [Self::Model, Self::Disk, Self::Processor, Self::BeforeWeights, Self::Afterwards, Self::Idle];

    /// The label that is shown to users.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Model => "waiting for the model",
            Self::Disk => "waiting for the disk",
            Self::Memory => "waiting for memory",
            Self::Network => "waiting for the network",
            Self::Lock => "waiting for a lock",
            Self::Device => "waiting for a device",
            Self::Pipe => "waiting for a pipe",
            Self::Kernel => "held by the kernel",
            Self::Child => "waiting for a child process",
            Self::Sleep => "sleeping",
            Self::Processor => "waiting for a CPU",
            Self::BeforeWeights => "computing before the weights",
            Self::Afterwards => "computing afterwards",
            Self::Idle => "idle",
        }
    }
}

/// The time in each [`Row`], in nanoseconds.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Times([u64; Row::ALL.len()]);

impl Times {
    pub(super) fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Returns the whole computing time, before and after the first access to weights.
    pub(super) fn computing(&self) -> u64 {
        self[Row::BeforeWeights] + self[Row::Afterwards]
    }

    pub(super) fn add(&mut self, other: &Self) {
        for row in Row::ALL {
            self[row] += other[row];
        }
    }

    /// Adds up the times of these intervals.
    pub(super) fn sum(intervals: &[Interval]) -> Self {
        let mut sum = Self::default();
        for interval in intervals {
            sum.add(&interval.times);
        }
        sum
    }
}

impl Index<Row> for Times {
    type Output = u64;

    fn index(&self, row: Row) -> &u64 {
        &self.0[row as usize]
    }
}

impl IndexMut<Row> for Times {
    fn index_mut(&mut self, row: Row) -> &mut u64 {
        &mut self.0[row as usize]
    }
}

impl Serialize for Times {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(Row::ALL.iter().zip(self.0).filter(|(_, ns)| *ns > 0))
    }
}

/// A short period within a start. Its length is the sum of its `times`.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Interval {
    pub(super) begin_ns: u64,
    #[serde(rename = "rows_ns")]
    pub(super) times: Times,
    /// The time of each thread that runs or waits for a CPU, summed over these threads.
    #[serde(skip)]
    pub(super) thread_times: Times,
}

impl Interval {
    pub(super) fn end_ns(&self) -> u64 {
        self.begin_ns + self.times.total()
    }
}

/// Returns `ns * part / whole`, rounded down and without overflow in the multiplication.
///
/// A `whole` of 0 is treated as 1. If the result does not fit into a `u64`, `ns` is returned.
pub(super) fn share(ns: u64, part: u64, whole: u64) -> u64 {
    let share = u128::from(ns) * u128::from(part) / u128::from(whole.max(1));
    u64::try_from(share).unwrap_or(ns)
}
