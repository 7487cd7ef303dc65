//! Tests of the scheduler. They cover its decisions and the lookup of a block; `tests/simulation` has those of whole
//! clusters.

mod block_lookup;
mod choosing;

use std::time::Duration;

use crate::cluster_state::PeerAnnouncement;
use crate::id::ObjectId;
use crate::origin_limit::OriginReport;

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
