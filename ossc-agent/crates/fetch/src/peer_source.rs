//! Fetches an extent from peers, or reports that the origin must be read. `worker` asks this module first for each
//! extent. Without peers, every extent comes from the origin. `queue` uses `peer` as well, to choose the next block.

use tokio::sync::watch;

use super::block_checks::BlockChecks;
use super::context::{FetchContext, ShutdownPhase};
use super::queue::AfterBlock;
use super::scheduler::BlockPicker;
use super::transfer::{Sender, Transfer, TransferError};
use ossc_base::{BlockIndex, FileId, Priority};
use ossc_peer::{BodyError, FetchSource, OriginLease, PeerMode, Peers};

impl BlockPicker for Peers {
    fn claim(&self, blocks: &mut dyn Iterator<Item = (FileId, BlockIndex)>) -> Option<(FileId, BlockIndex)> {
        Self::claim_first(self, blocks)
    }

    fn choose(&self, blocks: &mut dyn Iterator<Item = (FileId, BlockIndex)>) -> Option<(FileId, BlockIndex)> {
        Self::pick_block(self, blocks)
    }
}

/// Result of a fetch from peers.
pub(super) enum PeerFetch {
    /// The caller must read the origin, and hold the lease meanwhile, which tells peers to wait for these blocks.
    ReadOrigin(Option<OriginLease>),
    /// The extent has arrived, or its file has failed.
    Done,
    /// The load is shutting down.
    Shutdown,
    /// The file cannot be written.
    WriteFailed(ossc_modeldir::Error),
}

/// Fetches an extent from peers, if it is a single block and they have it.
pub(super) async fn fetch_from_peers(
    shared: &FetchContext,
    transfer: &mut Transfer<'_>,
    priority: Priority,
    phase: &mut watch::Receiver<ShutdownPhase>,
) -> PeerFetch {
    let Some(peers) = &shared.peers else { return PeerFetch::ReadOrigin(None) };
    let extent = transfer.remaining().clone();
    // The unchecked bytes of a peer must not replace slices that a reader has. A part writes its slices before it ends.
    let is_whole = |block| {
        shared.queue.begin_sharing(extent.file, block)
            && shared.store.file(extent.file).is_some_and(|file| file.ready().slices(block).is_none())
    };
    if extent.blocks.len() != 1 || peers.mode() != PeerMode::Sharing || !is_whole(transfer.block()) {
        return PeerFetch::ReadOrigin(Some(peers.register_origin_read(extent.file, extent.blocks)));
    }
    let mut fetch = peers.fetch(extent.file, transfer.block(), priority == Priority::Demand);
    loop {
        let source = tokio::select! {
            source = fetch.next() => source,
            _ = phase.wait_for(|phase| *phase >= ShutdownPhase::Draining) => return PeerFetch::Shutdown,
        };
        let mut body = match source {
            FetchSource::Body(body) => body,
            FetchSource::Origin(lease) => return PeerFetch::ReadOrigin(Some(lease)),
        };
        // A peer that sends slowly is given up, so no progress of small chunks has to be seen.
        transfer.choose_chunk_size(true);
        let checks = BlockChecks::new(body.block_crc64(), body.expected_hash());
        match transfer.receive(&mut *body, Sender::Peer(checks)).await {
            Ok(AfterBlock::Continue | AfterBlock::Break) => {
                fetch.received(body, Ok(()));
                return PeerFetch::Done;
            }
            Err(TransferError::Write(error)) => return PeerFetch::WriteFailed(error),
            Err(error) => {
                tracing::debug!(
                    event = "peer_block_failed",
                    trouble = ?error,
                    "cannot receive a block from a peer; trying the next source"
                );
                let cause =
                    if let TransferError::Source(error) = &error { error.cause.downcast_ref() } else { None };
                // All other errors count as a truncated body.
                let truncated = BodyError::Transport(std::io::ErrorKind::UnexpectedEof.into());
                fetch.received(body, Err(cause.unwrap_or(&truncated)));
                transfer.restart_block();
            }
        }
    }
}
