//! This node's view of the cluster, on which the scheduler bases its decisions.
//!
//! The view consists of four tables. `PeerTable` lists the nodes. `SharedFiles` records which node holds which block.
//! `Ownership` determines which node reads which block from the origin (the store that the model comes from).
//! `InFlight` records what this node is fetching.
//!
//! This module does no I/O. [`super::scheduler::PeerScheduler`] owns and updates the tables.

mod in_flight;
mod ownership;
mod peer_table;
mod shared_files;

pub(super) use self::in_flight::{BlockSource, InFlight};
pub(super) use self::ownership::Ownership;
pub use self::peer_table::PeerAnnouncement;
pub(super) use self::peer_table::{Node, PeerTable};
pub(super) use self::shared_files::SharedFiles;
use super::id::Name;
pub use super::id::{BlockId, NodeIndex};

/// [`Settings::per_peer`] on a machine with up to 48 CPUs.
pub(super) const PER_PEER: u32 = 4;

/// [`Settings::per_peer`] on this machine.
///
/// The value is 4 with up to 48 CPUs, and grows by 12 for every further 48 CPUs. That gives 40 with 192 CPUs, which is
/// enough for a single peer to fill half of such a machine's link. The limits on uploads and on idle connections are
/// multiples of this number.
pub(super) fn per_peer() -> u32 {
    // `scaled` multiplies 12 by the number of CPUs divided by 48, but by at least 1. With 48 CPUs, the result is 12 -
    // 8, and with 192 CPUs it is 48 - 8.
    ossc_sys::processors::scaled(3 * PER_PEER) - 2 * PER_PEER
}

/// Limits of this node, and its zone.
///
/// Other limits are constants next to the code that they apply to. The values of all limits come from simulations.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Maximum number of concurrent origin reads. The crate `fetch` keeps adapting this number to the network.
    pub origin_slots: u32,
    /// Maximum number of blocks requested from peers at a time.
    pub peer_slots: u32,
    /// Maximum number of concurrent requests for blocks that no peer is known to hold yet. The number is limited
    /// because such a request waits until the responsible node has read the block from the origin. Meanwhile, it
    /// occupies one of the `peer_slots`, which a block that is already available could use.
    pub max_speculative: u32,
    /// Maximum number of blocks requested from one peer at a time.
    pub per_peer: u32,
    /// Zone of this node. Blocks are shared only with nodes of the same zone. All nodes without a zone count as one
    /// zone.
    pub zone: Option<Name>,
    /// Whether blocks are requested from any node that holds them. If false, a block is requested only from the node
    /// that is responsible for it. That mode exists only for comparison in measurements.
    pub any_holder: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            origin_slots: 4,
            peer_slots: 16,
            max_speculative: 4,
            per_peer: PER_PEER,
            zone: None,
            any_holder: true,
        }
    }
}
