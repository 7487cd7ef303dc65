//! Holds this node's view of the nodes that download the same model.
//!
//! [`super::scheduler::PeerScheduler`] decides where to get each block. It owns and updates four tables:
//!
//! - `PeerTable` lists the nodes.
//! - `SharedFiles` records which node holds which block.
//! - `Ownership` determines which node reads which block from the origin.
//! - `InFlight` records what this node is fetching.
//!
//! This module does no I/O.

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

/// Returns how many blocks this machine requests from one peer at a time ([`Settings::per_peer`]).
///
/// The value is 4 with up to 48 CPUs, 16 with 96 CPUs, and 40 with 192 CPUs. With 40 requests, a single peer can fill
/// half of such a large machine's link. The limits on uploads and on idle connections are multiples of this value.
pub(super) fn per_peer() -> u32 {
    // `scaled(n)` is n with up to 48 CPUs, and grows in proportion to the CPUs beyond that. Scaling 12 and subtracting
    // 8 starts at 4 too, but grows three times as fast as `scaled(4)` would.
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
    /// Maximum number of concurrent requests for blocks that no peer is known to hold yet.
    ///
    /// Such a request waits until the responsible node has read the block from the origin. Meanwhile the request
    /// occupies one of the `peer_slots`, which could fetch an available block instead.
    pub max_speculative: u32,
    /// Maximum number of blocks requested from one peer at a time.
    pub per_peer: u32,
    /// The zone of this node, such as a cloud's availability zone. Blocks are shared only within a zone. All nodes
    /// without a zone count as one zone.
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
