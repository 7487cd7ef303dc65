//! Tests of the scheduler. They cover its decisions and the lookup of a block; `tests/simulation` has those of whole
//! clusters.

mod block_lookup;
mod choosing;

use std::num::NonZeroU32;
use std::time::Duration;

use crate::cluster_state::PeerAnnouncement;
use crate::id::ObjectId;
use crate::origin_limit::OriginReport;
use crate::{PeerConfig, Security, TestHooks};

/// Settings of a node without seeds, which listens on a free port.
pub(crate) fn config() -> PeerConfig {
    PeerConfig {
        listen: "127.0.0.1:0".parse().unwrap(),
        is_automatic: false,
        seeds: Vec::new(),
        advertise: None,
        cluster: "cluster".parse().unwrap(),
        node: None,
        zone: None,
        weight: 1.0,
        serve_rate: None,
        serve_slots: NonZeroU32::MIN,
        linger: Duration::ZERO,
        sources: Vec::new(),
        manifest: None,
        security: Security::Insecure,
        test_hooks: TestHooks::default(),
    }
}

/// Announcement of a node that has just started, with the words of its bitmap for each object.
pub(crate) fn announcement(name: &str, haves: Vec<(ObjectId, Vec<u64>)>) -> PeerAnnouncement {
    PeerAnnouncement {
        name: name.parse().unwrap(),
        weight: 1.0,
        age: Duration::ZERO,
        draining: false,
        avoids_receiver: false,
        queue: 0,
        haves,
        zone: None,
        origin: OriginReport::default(),
    }
}
