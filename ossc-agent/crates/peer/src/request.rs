//! Requests from one node to another: their results and their timing.
//!
//! A peer that is asked for a block may send it, or redirect the request to another node.

use std::time::Duration;

use super::id::{Name, ObjectId};
use ossc_base::BlockIndex;

/// Maximum number of consecutive redirects.
pub const MAX_HOPS: u8 = 2;

/// How long a peer may delay its answer while it reads the requested block from the origin. In all other cases, the
/// peer answers at once.
pub const HOLD_TIMEOUT: Duration = Duration::from_secs(1);

/// What a request asks the peer to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The peer is asked as the node that is responsible for the block. It should send the block, and first read it
    /// from the origin if necessary.
    Owner,
    /// The peer is asked as a node that may have the block. It should send the block, but not start to read it from the
    /// origin.
    Holder,
}

/// A well-formed request for a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockRequest {
    /// The requesting node.
    pub from: Name,
    /// The file of the model that contains the block.
    pub object: ObjectId,
    /// Block of the object.
    pub block: BlockIndex,
    /// What the request asks this node to do.
    pub role: Role,
    /// Number of redirects so far.
    pub hop: u8,
    /// Whether a process on the requesting node is blocked until this block arrives.
    pub urgent: bool,
}

/// Result of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestOutcome {
    /// The block arrived with the right checksum.
    Got,
    /// The peer neither has the block nor is reading it.
    NotHere,
    /// The peer is still fetching the block.
    NotYet,
    /// The peer named another node.
    Redirected(Name),
    /// The peer is overloaded, and asks for a retry after this delay.
    Busy(Duration),
    /// The connection failed, no reply arrived in time, or the reply was broken.
    Failed,
    /// The block arrived far more slowly than other blocks.
    TooSlow,
    /// The bytes did not match their checksum.
    Corrupt,
}

/// Interval between two rounds of polls. A poll asks another node which blocks it has.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of nodes that are polled in one round. Nodes that have just joined are all polled at once, whatever
/// their number.
pub const MAX_POLLS_PER_ROUND: usize = 8;

/// How long a peer whose replies time out counts as merely busy, and stays responsible for its blocks.
///
/// A killed peer is still detected at once, because the peer's host refuses connections instead of timing out.
pub(super) const BUSY_TIMEOUT: Duration = Duration::from_secs(4);

/// Minimum time that a node waits for peers before it reads a block from the origin itself.
///
/// On a slow network, the wait grows to eight times the average transfer time of a block. Such fallback reads are also
/// limited by a budget, so the node may have to wait longer.
pub(super) const FALLBACK_TIMEOUT: Duration = Duration::from_secs(5);
