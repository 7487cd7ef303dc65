//! State of the cluster as this node knows it, from which the scheduler decides. It consists of `PeerTable` (the nodes),
//! `SharedFiles` (who has which block), `Ownership` (who reads which block from the origin) and `InFlight` (what this
//! node is fetching). Pure. [`super::scheduler::PeerScheduler`] owns and updates it.

mod in_flight;
mod ownership;
mod peer_table;
mod shared_files;

use std::time::Duration;

pub(super) use self::in_flight::{BlockSource, InFlight};
pub(super) use self::ownership::Ownership;
pub(super) use self::peer_table::{Node, PeerTable};
pub(super) use self::shared_files::SharedFiles;
use super::id::{Name, ObjectId};
use super::origin_limit::OriginReport;
use ossc_base::{BlockIndex, FileId};

/// How long a node that joins others owns no blocks, until all nodes know it.
const JOIN_DELAY: Duration = Duration::from_millis(1500);

/// Index of a node in the table; 0 is this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeIndex(pub(super) u16);

impl NodeIndex {
    /// This node.
    pub const ME: Self = Self(0);

    pub(super) fn get(self) -> usize {
        self.0.into()
    }
}

/// A block of a file.
pub type BlockId = (FileId, BlockIndex);

/// Limits of this node, and its zone. Other limits are constants beside the code that they limit. All of them come from
/// simulations.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Most blocks read from the origin at a time: the limit of the connection controller.
    pub origin_slots: u32,
    /// Most blocks requested from peers at a time.
    pub peer_slots: u32,
    /// Most of these requests for blocks that no peer is known to have yet. Such a request waits for the owner's read
    /// and occupies a slot that an available block could use.
    pub max_speculative: u32,
    /// Most blocks requested from one peer at a time.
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
            per_peer: 4,
            zone: None,
            any_holder: true,
        }
    }
}

/// Announcement of a node: its properties and its blocks.
#[derive(Debug, Clone)]
pub struct PeerAnnouncement {
    /// Name of the node.
    pub name: Name,
    /// Network speed, as a weight.
    pub weight: f64,
    /// Time since the start of its load.
    pub age: Duration,
    /// The node stops soon, or is a slow sender: it still serves blocks, but must not own any.
    pub draining: bool,
    /// It avoids the node that gets the announcement, as a slow sender.
    pub avoids_receiver: bool,
    /// Length of its upload queue, in blocks.
    pub queue: u32,
    /// Blocks that it has: a bitmap of each object, whose lowest bit is the first block.
    pub haves: Vec<(ObjectId, Vec<u64>)>,
    /// Zone of the node, if it has one.
    pub zone: Option<Name>,
    /// What it reads from the origin. Nodes of earlier versions do not report it.
    pub origin: Option<OriginReport>,
}
