//! This node's view of the cluster, on which the scheduler bases its decisions.
//!
//! It consists of `PeerTable` (the nodes), `SharedFiles` (who holds which block), `Ownership` (who reads which block
//! from the origin) and `InFlight` (what this node is fetching). Pure. [`super::scheduler::PeerScheduler`] owns and
//! updates it.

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

/// [`Settings::per_peer`] on this machine: 40 with 192 CPUs, so that a single peer fills half of its link. The limits
/// on uploads and on idle connections are multiples of it.
pub(super) fn per_peer() -> u32 {
    ossc_sys::processors::scaled(3 * PER_PEER) - 2 * PER_PEER
}

/// Limits of this node, and its zone. Other limits are constants beside the code that they limit. All of them come from
/// simulations.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Maximum number of concurrent origin reads: the limit of the connection controller.
    pub origin_slots: u32,
    /// Maximum number of blocks requested from peers at a time.
    pub peer_slots: u32,
    /// Maximum number of requests for blocks that no peer is known to hold yet. Such a request waits for the owner's
    /// read and occupies a slot that an available block could use.
    pub max_speculative: u32,
    /// Maximum number of blocks requested from one peer at a time.
    pub per_peer: u32,
    /// Zone of this node. Blocks are shared only with nodes of the same zone; nodes without a zone form one of their
    /// own.
    pub zone: Option<Name>,
    /// Blocks are requested from any holder. If false, only from owners, to measure how much worse that is.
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
