//! Test scenarios of a cluster load, with their limits. A scenario defines which faults happen during the load. Its
//! limits define how much slower than a single node the cluster may be. Pure functions, without I/O.

use std::fmt;

use super::net::Handicap;

/// One way to load a model on many nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Scenario {
    /// All scenarios, one after the other
    All,
    /// One node without peers, as the reference for the others
    #[value(skip)]
    Single,
    /// All nodes are running and know each other, and start to load at the same time
    Warm,
    /// As `warm`, and a program on each node reads the model in order
    Readers,
    /// Nodes start one after the other, over a third of the load time
    Spread,
    /// Nodes start within two seconds
    Cold,
    /// As `cold`, with `run` without privileges, whose only settings are a key and the address of the first node
    Key,
    /// After a load as in `key`, one more node starts, and the first node is killed after a quarter of its load time
    Late,
    /// A late node, beside nodes whose --peers-serve-rate adds up to half of its speed alone
    LateCapped,
    /// A late node, beside nodes whose links add up to a fifth of its speed alone
    LateSlow,
    /// A late node, beside nodes whose full packets are lost
    LateMtu,
    /// Two nodes are killed after a quarter of the load time
    Kill,
    /// Two nodes are stopped with SIGSTOP after a quarter of the load time, and stay on the network
    Stop,
    /// Two nodes lose their link after a quarter of the load time
    Unplug,
    /// A tenth of the nodes has a quarter of the speed, and announces this
    Slow,
    /// As `warm`, but blocks come only from their owners, which must be slower
    OwnersOnly,
    /// One node sends corrupt blocks
    Liar,
    /// Half of the nodes cannot reach the other half for five seconds
    Partition,
    /// No node can reach another node
    NoPeers,
    /// As `warm`, but each node has its own path to the server, with an equal part of the speed
    OwnPaths,
}

/// Limits that a scenario must keep.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct PassLimits {
    /// Mean load time of the nodes that count, relative to a single node.
    pub(crate) mean: f64,
    /// Bytes that the server sends, relative to the size of the model.
    pub(crate) origin: f64,
}

impl Scenario {
    /// Replaces `all` by the list of all scenarios.
    pub(crate) fn expand(chosen: &[Self]) -> Vec<Self> {
        let all = [
            Self::Warm,
            Self::Readers,
            Self::Spread,
            Self::Cold,
            Self::Key,
            Self::Late,
            Self::LateCapped,
            Self::LateSlow,
            Self::LateMtu,
            Self::Kill,
            Self::Stop,
            Self::Unplug,
            Self::Slow,
            Self::OwnersOnly,
            Self::Liar,
            Self::Partition,
            Self::NoPeers,
            Self::OwnPaths,
        ];
        let one = |scenario: &Self| if *scenario == Self::All { all.to_vec() } else { vec![*scenario] };
        chosen.iter().flat_map(one).collect()
    }

    /// Limits of the scenario. `None` if it only serves for comparison.
    pub(crate) fn pass_limits(self, nodes: u8) -> Option<PassLimits> {
        let (mean, origin) = match self {
            Self::Warm | Self::Readers => (1.15, 1.02),
            Self::Spread => (1.10, 1.08),
            Self::Cold => (1.20, 1.15),
            Self::Key => (1.20, 1.10),
            Self::Late => (1.20, 0.05),
            Self::LateCapped | Self::LateSlow | Self::LateMtu => (1.10, 1.10),
            Self::Kill | Self::Stop | Self::Unplug => (1.20, 1.05),
            // The other nodes reject the share of the corrupting node, and read it from OSS again.
            Self::Liar => (1.20, 1.03 + 1.0 / f64::from(nodes)),
            Self::Slow => (1.15, 1.02),
            // The nodes own unequal numbers of blocks, and the one with the most takes longest.
            Self::OwnPaths => (1.40, 1.02),
            Self::Partition => (1.40, 1.30),
            // Each node reads the whole model from OSS.
            Self::NoPeers => (f64::INFINITY, 1.005 * f64::from(nodes)),
            Self::All | Self::Single | Self::OwnersOnly => return None,
        };
        Some(PassLimits { mean, origin })
    }

    /// Whether the agents start before the load.
    pub(crate) fn is_warm(self) -> bool {
        !matches!(self, Self::Single | Self::Spread | Self::Cold) && !self.uses_run()
    }

    /// Whether the nodes are `run` without privileges.
    pub(crate) fn uses_run(self) -> bool {
        self == Self::Key || self.is_late()
    }

    /// Whether the last node starts when the others are complete.
    pub(crate) fn is_late(self) -> bool {
        self == Self::Late || self.handicap().is_some()
    }

    /// What holds back the nodes beside a late one.
    pub(crate) fn handicap(self) -> Option<Handicap> {
        match self {
            Self::LateCapped => Some(Handicap::Cap),
            Self::LateSlow => Some(Handicap::SlowLink),
            Self::LateMtu => Some(Handicap::WrongMtu),
            _ => None,
        }
    }

    /// Nodes that fail during the load.
    pub(crate) fn failing_nodes(self, nodes: u8) -> Vec<u8> {
        match self {
            Self::Kill | Self::Stop | Self::Unplug => {
                vec![1, nodes - 1].into_iter().take(usize::from(nodes / 2)).collect()
            }
            Self::Late => vec![0],
            _ => Vec::new(),
        }
    }

    /// Nodes with slow links.
    pub(crate) fn slow_nodes(self, nodes: u8) -> std::ops::Range<u8> {
        match self {
            Self::Slow => 0..(nodes / 10).max(1),
            _ => 0..0,
        }
    }

    /// The node that sends corrupt blocks.
    pub(crate) fn corrupting_node(self) -> Option<u8> {
        (self == Self::Liar).then_some(1)
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::All => "all",
            Self::Single => "one node alone",
            Self::Warm => "warm, simultaneous start",
            Self::Readers => "warm, with sequential readers",
            Self::Spread => "starts spread over 1/3 of the time",
            Self::Cold => "cold, within 2 s",
            Self::Key => "cold, `run` with a key",
            Self::Late => "a late node, 1 killed at 25 %",
            Self::LateCapped => "a late node beside capped ones",
            Self::LateSlow => "a late node beside slow ones",
            Self::LateMtu => "a late node behind a wrong MTU",
            Self::Kill => "2 killed at 25 %",
            Self::Stop => "2 stopped at 25 %",
            Self::Unplug => "2 unplugged at 25 %",
            Self::Slow => "1 in 10 at a quarter of the speed",
            Self::OwnersOnly => "warm, owners only",
            Self::Liar => "one sends corrupt blocks",
            Self::Partition => "partitioned for 5 s",
            Self::NoPeers => "no peer reachable",
            Self::OwnPaths => "a path to the server for each node",
        })
    }
}
