//! The rows among which the time of a start is divided.

use std::ops::{Index, IndexMut};

use serde::{Serialize, Serializer};

/// What the time of a start went to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Row {
    Model,
    Disk,
    Memory,
    Network,
    Lock,
    Device,
    Child,
    Sleep,
    Processor,
    BeforeWeights,
    Afterwards,
    Idle,
}

impl Row {
    /// All rows, in the order of their declaration.
    pub(super) const ALL: [Self; 12] = [
        Self::Model,
        Self::Disk,
        Self::Memory,
        Self::Network,
        Self::Lock,
        Self::Device,
        Self::Child,
        Self::Sleep,
        Self::Processor,
        Self::BeforeWeights,
        Self::Afterwards,
        Self::Idle,
    ];

    /// The rows that follow from the states of threads. The others are split off from `Disk` and `Idle`.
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
            Self::Child => "waiting for a child process",
            Self::Sleep => "sleeping",
            Self::Processor => "waiting for a CPU",
            Self::BeforeWeights => "computing before the weights",
            Self::Afterwards => "computing afterwards",
            Self::Idle => "idle",
        }
    }
}

/// Nanoseconds of each [`Row`].
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Times([u64; Row::ALL.len()]);

impl Times {
    pub(super) fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    /// The time of computing, before the weights and afterwards.
    pub(super) fn computing(&self) -> u64 {
        self[Row::BeforeWeights] + self[Row::Afterwards]
    }

    pub(super) fn add(&mut self, other: &Self) {
        for row in Row::ALL {
            self[row] += other[row];
        }
    }

    /// The times of these intervals, where the rest of `duration_ns` is idle.
    pub(super) fn sum(intervals: &[Interval], duration_ns: u64) -> Self {
        let mut sum = Self::default();
        for interval in intervals {
            sum.add(&interval.times);
        }

        sum[Row::Idle] += duration_ns.saturating_sub(sum.total());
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

/// A short part of a start. It lasts as long as its times together.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Interval {
    pub(super) begin_ns: u64,
    #[serde(rename = "rows_ns")]
    pub(super) times: Times,
    /// The name of what the program waited for during most of it.
    #[serde(skip)]
    pub(super) waited_for: Option<String>,
}

impl Interval {
    pub(super) fn new(begin_ns: u64, times: Times) -> Self {
        Self { begin_ns, times, waited_for: None }
    }

    pub(super) fn end_ns(&self) -> u64 {
        self.begin_ns + self.times.total()
    }
}

/// The share `part / whole` of a time, rounded down.
pub(super) fn share(ns: u64, part: u64, whole: u64) -> u64 {
    let share = u128::from(ns) * u128::from(part) / u128::from(whole.max(1));
    u64::try_from(share).unwrap_or(ns)
}
