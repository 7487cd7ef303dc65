//! Exact checks of the bytes that the test server sends to a cluster.

use std::ops::RangeInclusive;

use anyhow::{bail, ensure};

use crate::agent::{AgentOutput, REQUEST_STALLED};
use crate::cluster::Cluster;
use crate::events::named;

/// Bytes that the server sent during a load, and how many it may send.
#[derive(Debug)]
pub struct Traffic {
    sent: u64,
    allowed: RangeInclusive<u64>,
    has_stalls: bool,
}

impl Traffic {
    /// The agents must log at the level `debug`.
    #[must_use]
    pub fn of(cluster: &Cluster, agents: &[AgentOutput], limit: u64) -> Self {
        let has_stalls = agents.iter().any(|agent| named(&agent.log, REQUEST_STALLED).next().is_some());
        Self { sent: cluster.origin().bytes_sent(), allowed: cluster.origin().size()..=limit, has_stalls }
    }
}

/// Checks the traffic of a load to the byte. A busy machine delays a response at times, and the agent requests its bytes again.
/// Such a load proves nothing, and is repeated.
pub fn check_traffic(load: impl Fn() -> anyhow::Result<Traffic>) -> anyhow::Result<()> {
    for _ in 0..10 {
        let Traffic { sent, allowed, has_stalls } = load()?;
        if allowed.contains(&sent) {
            return Ok(());
        }
        ensure!(has_stalls, "the server sent {sent} bytes, not {allowed:?}");
    }
    bail!("each load had a stalled request")
}
