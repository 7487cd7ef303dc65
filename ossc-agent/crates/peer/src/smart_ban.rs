//! Smart ban: finds the peers that sent wrong blocks with matching checksums.
//!
//! The checksum of each block is verified when the block arrives, so the network cannot change a block unnoticed.
//! However, a node may have read, stored or forged wrong bytes, and computed the checksum from these bytes. The
//! checksum of the whole file then shows that some block is wrong.
//!
//! To find the wrong block, this node asks peers for their checksums of all blocks. Blocks whose checksums differ are
//! suspects. If no checksum differs, all blocks from peers are suspects. The suspects are read again from the origin
//! (the store that the model comes from). If a block then turns out different, the nodes that read and sent it are
//! quarantined, which means that no more blocks are taken from them.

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
/// Timeout for a peer's list of checksums. The list has one line of 40 bytes per block, and may have 42 000 lines.
const CHECKSUMS_TIMEOUT: Duration = Duration::from_secs(2);

impl Peers {
    /// Chooses the blocks to read again from the origin, after a file's checksum has turned out wrong. Called by
    /// `fetch`, which invalidates and refetches these blocks.
    ///
    /// Returns no blocks if no block came from a peer, or if suspects were chosen for the file before.
    pub async fn suspect_blocks(&self, file: FileId) -> Vec<BlockIndex> {
        let inner = &self.inner;
        // The blocks of this file that came from peers, each with the nodes that read and sent it.
        let received: Vec<_> = {
            let provenance = lock(&inner.provenance);
            provenance
                .iter()
                .filter(|((block_file, _), _)| *block_file == file)
                .map(|((_, block), nodes)| (*block, nodes.clone()))
                .collect()
        };

        let is_first_time = !lock(&inner.suspects).contains_key(&file);
        // Either refetching the suspects did not repair the file, or no block came from a peer. The whole file is
        // then fetched again, and only from the origin.
        if !is_first_time || received.is_empty() {
            let blocks = inner.store.file(file).map_or(0, |file| file.layout().block_count());
            inner.scheduler().origin_only.extend((0..blocks).map(|block| (file, BlockIndex(block))));
            return Vec::new();
        }

        let disputed = inner.disputed(file).await;
        let suspect_all = !received.iter().any(|(block, _)| disputed.contains(block));
        let suspects: Vec<_> = received
            .into_iter()
            .filter(|(block, _)| suspect_all || disputed.contains(block))
            .filter_map(|(block, provenance)| {
                let crc64 = inner.store.file(file)?.block_crc64(block)?;
                Some(SuspectBlock { block, crc64, provenance })
            })
            .collect();

        let blocks: Vec<_> = suspects.iter().map(|suspect| suspect.block).collect();
        inner.scheduler().origin_only.extend(blocks.iter().map(|block| (file, *block)));
        lock(&inner.suspects).insert(file, suspects);
        blocks
    }
}

impl PeerContext {
    /// The blocks for which a peer reports a different checksum.
    async fn disputed(self: &Arc<Self>, file: FileId) -> BTreeSet<BlockIndex> {
        let mut peers: Vec<SocketAddr> = lock(&self.addresses).values().copied().collect();
        fastrand::shuffle(&mut peers);

        let object = self.scheduler().files.object(file);
        let (Some(object), Some(stored)) = (object, self.store.file(file)) else { return BTreeSet::new() };
        let line = format!("GET /v1/o/{object}/digests");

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

    /// Quarantines the nodes that read or sent a suspect block, if the origin has just delivered different bytes for
    /// that block.
    pub(super) fn quarantine_senders(&self, file: FileId, blocks: std::ops::Range<u32>) {
        let senders: Vec<BlockProvenance> = {
            let mut suspects_by_file = lock(&self.suspects);
            let Some(suspects) = suspects_by_file.get_mut(&file) else { return };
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
            lock(&self.hashes).remove(&(file, block));
        }

        for BlockProvenance { fetched_by, sender } in senders {
            self.quarantine(&fetched_by);
            self.quarantine(&sender);
        }
    }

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

/// Parses a line of a `digests` reply, and returns its block and checksum. The third word, which names the node that
/// read the block, is ignored.
pub(super) fn digest(line: &str) -> Option<(BlockIndex, u64)> {
    let mut words = line.split(' ');
    let block = words.next()?.parse().ok()?;
    Some((BlockIndex(block), u64::from_str_radix(words.next()?, 16).ok()?))
}
