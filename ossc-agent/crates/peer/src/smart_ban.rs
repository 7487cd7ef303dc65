//! Finds and bans the peers that sent wrong blocks with matching checksums ("smart ban").
//!
//! Each block is first read by some node from the origin.
//!
//! A block arrives with a checksum, so the network cannot change the block unnoticed. But the sender computes that
//! checksum itself. If the sender's own bytes are wrong, the checksum matches them. Only the origin's checksum of the
//! whole file then shows that some block is wrong.
//!
//! To find the wrong block, this node asks a few peers for their checksums of all blocks. If a peer's checksum of a
//! block differs from this node's, the block is a *suspect*. If no checksum differs, all blocks that came from peers
//! are suspects.
//!
//! The suspects are read again from the origin. If the origin delivers different bytes, two nodes are quarantined: the
//! node that first read the block, and the node that sent it. No more blocks are taken from a quarantined node.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::connection_pool::OutgoingRequest;
use super::context::{BlockProvenance, SuspectBlock};
use super::protocol::ResponseHead;
use super::{Name, PeerContext, Peers};
use ossc_base::{BlockIndex, FileId, lock};

/// Maximum number of peers that are asked for their checksums.
const MAX_PEERS_ASKED: usize = 3;
/// Timeout for a peer's list of checksums. The list has one line of 40 bytes per block, and a model of 664 GB has up to
/// 42,000 blocks.
const CHECKSUMS_TIMEOUT: Duration = Duration::from_secs(2);

impl Peers {
    /// Chooses the blocks to read again from the origin, after a file's checksum has turned out wrong.
    ///
    /// The caller discards these blocks and fetches them again. An empty result means that the whole file must be
    /// fetched again.
    pub async fn suspect_blocks(&self, file: FileId) -> Vec<BlockIndex> {
        let context = &self.inner;
        // The blocks of this file that came from peers, each with the nodes that read and sent it.
        let received: Vec<_> = {
            let provenance = lock(&context.provenance);
            provenance
                .iter()
                .filter(|((block_file, _), _)| *block_file == file)
                .map(|((_, block), nodes)| (*block, nodes.clone()))
                .collect()
        };

        let is_first_time = !lock(&context.suspects).contains_key(&file);
        // A second call for the same file means that refetching the suspects did not repair it. In that case, or if no
        // block came from a peer, there is nothing to single out. The whole file is then fetched again, and only from
        // the origin.
        if !is_first_time || received.is_empty() {
            let blocks = context.store.file(file).map_or(0, |file| file.layout().block_count());
            context.scheduler().origin_only.extend((0..blocks).map(|block| (file, BlockIndex(block))));
            return Vec::new();
        }

        let disputed = context.disputed_blocks(file).await;
        let is_any_disputed = received.iter().any(|(block, _)| disputed.contains(block));
        // Without a disputed block, there is no clue which of the received blocks is wrong.
        let suspect_all = !is_any_disputed;
        let suspects: Vec<_> = received
            .into_iter()
            .filter(|(block, _)| suspect_all || disputed.contains(block))
            .filter_map(|(block, provenance)| {
                let crc64 = context.store.file(file)?.block_crc64(block)?;
                Some(SuspectBlock { block, crc64, provenance })
            })
            .collect();

        let blocks: Vec<_> = suspects.iter().map(|suspect| suspect.block).collect();
        context.scheduler().origin_only.extend(blocks.iter().map(|block| (file, *block)));
        lock(&context.suspects).insert(file, suspects);
        blocks
    }
}

impl PeerContext {
    /// Asks a few random peers for their checksums of a file's blocks, and returns the blocks for which any answer
    /// differs from this node's checksum.
    async fn disputed_blocks(self: &Arc<Self>, file: FileId) -> BTreeSet<BlockIndex> {
        let mut peers: Vec<SocketAddr> = lock(&self.addresses).values().copied().collect();
        fastrand::shuffle(&mut peers);

        let object = self.scheduler().files.object(file);
        let (Some(object), Some(stored)) = (object, self.store.file(file)) else { return BTreeSet::new() };
        let line = format!("GET /v2/o/{object}/digests");

        let mut disputed = BTreeSet::new();
        for to in peers.into_iter().take(MAX_PEERS_ASKED) {
            let request = OutgoingRequest::get(to, &line, CHECKSUMS_TIMEOUT);
            let Ok((ResponseHead { status: 200, .. }, body)) = self.pool.exchange(request).await else {
                continue;
            };

            let text = String::from_utf8_lossy(&body);
            for (block, crc64) in text.lines().filter_map(digest) {
                if stored.block_crc64(block) != Some(crc64) {
                    disputed.insert(block);
                }
            }
        }
        disputed
    }

    /// Called when the fetch of `blocks` ends. If one of them is a suspect, and the origin has delivered different
    /// bytes for it, quarantines the nodes that read and sent the earlier copy.
    pub(super) fn quarantine_senders(&self, file: FileId, blocks: std::ops::Range<u32>) {
        let wrong_copies: Vec<BlockProvenance> = {
            let mut suspects_by_file = lock(&self.suspects);
            let Some(suspects) = suspects_by_file.get_mut(&file) else { return };
            // Take the suspects within `blocks` out of the list, because each suspect is judged only once.
            let refetched = suspects.extract_if(.., |suspect| blocks.contains(&suspect.block.0));
            let differs = |suspect: &SuspectBlock| {
                let current = self.store.file(file).and_then(|file| file.block_crc64(suspect.block));
                current.is_some_and(|crc64| crc64 != suspect.crc64)
            };
            refetched.filter(differs).map(|suspect| suspect.provenance).collect()
        };

        // These blocks now come from the origin, so what was recorded about their earlier copies no longer applies.
        for block in blocks.map(BlockIndex) {
            lock(&self.provenance).remove(&(file, block));
        }

        for BlockProvenance { fetched_by, sender } in wrong_copies {
            self.quarantine(&fetched_by);
            self.quarantine(&sender);
        }
    }

    /// Stops taking blocks from the node `name`. Does nothing if that node is unknown, or is this node.
    fn quarantine(&self, name: &Name) {
        let mut scheduler = self.scheduler();
        let Some(node) = scheduler.find(name) else { return };
        if *name == self.me {
            return;
        }

        let is_newly_quarantined = scheduler.quarantine(node);
        if is_newly_quarantined {
            tracing::error!(
                event = "peer_quarantined",
                node = %name,
                "peer sent a wrong block with a matching checksum; no more blocks are taken from it; \
                 hint: check that node"
            );
        }
    }
}

/// Parses one line of a peer's list of checksums, and returns the block and its checksum.
///
/// A line has the form `BLOCK CRC64 NODE`, with the checksum in hexadecimal. `NODE` is ignored.
pub(super) fn digest(line: &str) -> Option<(BlockIndex, u64)> {
    let mut words = line.split(' ');
    let block = words.next()?.parse().ok()?;
    Some((BlockIndex(block), u64::from_str_radix(words.next()?, 16).ok()?))
}
