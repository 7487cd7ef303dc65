//! Fetches a block from another node, or reports that the store must be read.
//!
//! Several nodes that load the same model are *peers*. They exchange blocks, so that not every node reads everything
//! from the *origin*, the store that has the model.
//!
//! The module `worker` downloads *extents*, which are runs of adjacent blocks. It offers each extent to this module
//! before it reads the origin. Without peers, every extent comes from the origin.

use super::buffers::Speed;
use super::context::ShutdownPhase;
use super::error::RequestError;
use super::transfer::{PeerBlock, Sender, Transfer};
use ossc_base::Priority;
use ossc_peer::{BodyError, FetchSource, OriginLease, PeerMode};

/// Result of a fetch from peers.
pub(super) enum PeerFetch {
    /// The caller must read the blocks from the origin. If there is a lease, the caller must hold it during the read.
    /// The lease tells peers that this node is reading these blocks, so that they wait instead of reading them too.
    ReadOrigin(Option<OriginLease>),
    /// The extent has arrived or failed, or the load is shutting down.
    Done,
}

/// Fetches an extent from peers, if the extent is a single block and a peer can send it.
pub(super) async fn fetch_from_peers(transfer: &mut Transfer<'_>, priority: Priority) -> PeerFetch {
    let shared = transfer.shared;
    let file = transfer.file;
    let block = transfer.block();

    let Some(peers) = &shared.peers else { return PeerFetch::ReadOrigin(None) };
    let blocks = transfer.remaining.blocks.clone();
    // Peers send only single blocks, and only in the mode `Sharing`. Otherwise just announce the read of the origin.
    if blocks.len() != 1 || peers.mode() != PeerMode::Sharing {
        return PeerFetch::ReadOrigin(Some(peers.register_origin_read(file.id(), blocks)));
    }

    // `Priority::Demand` means that a process is blocked until this block arrives.
    let mut fetch = peers.fetch(file.id(), block, priority == Priority::Demand);
    loop {
        let source = tokio::select! {
            source = fetch.next() => source,
            () = shared.reached(ShutdownPhase::Draining) => return PeerFetch::Done,
        };
        let mut body = match source {
            FetchSource::Body(body) => body,
            FetchSource::Origin(lease) => return PeerFetch::ReadOrigin(Some(lease)),
        };

        // Use large chunks. Small chunks only serve to show the progress of a slow sender, and a slow peer is
        // abandoned anyway.
        transfer.choose_chunk_size(Speed::Fast);

        // Small ranges of this block, called *parts*, may have been fetched separately. Programs may already be reading
        // them. A peer's unverified bytes must not overwrite a part, so such a block is buffered until it is verified.
        //
        // `begin_peer_block` prevents new parts, and returns false if parts are still running. `slices` finds the bytes
        // of parts that have ended. No part is missed, because a part writes its bytes before it ends.
        let has_running_parts = !shared.queue.begin_peer_block(file.id(), block);
        let has_parts = has_running_parts || file.ready().slices(block).is_some();
        // The permits limit how many whole blocks are buffered at once.
        let _permit = if has_parts { shared.block_buffers.acquire().await.ok() } else { None };
        let buffer = if has_parts {
            let capacity = usize::try_from(transfer.remaining_range().len()).unwrap_or(0);
            Some(Vec::with_capacity(capacity))
        } else {
            None
        };
        let sender = Sender::Peer(PeerBlock {
            crc64: body.block_crc64(),
            // Pair the expected hash with a new hasher for the arriving bytes.
            hash: body.expected_hash().map(|expected| (expected, Box::default())),
            held: buffer,
        });

        let received = tokio::select! {
            biased;
            received = transfer.receive(&mut *body, sender) => Some(received),
            () = fetch.overdue() => None,
        };
        shared.queue.end_peer_block(file.id(), block);

        // `None` means that the peer took too long. Start the block again with the next source.
        let Some(received) = received else {
            transfer.restart_block();
            continue;
        };
        let error = match received {
            Ok(_) => {
                fetch.received(body, Ok(()));
                return PeerFetch::Done;
            }
            // The fault is on this machine, so the peer is not to blame, and another source would not help.
            Err(error @ (RequestError::Write(_) | RequestError::LostBytes)) => {
                // The peers must no longer count the block as being fetched when it is handed out again.
                drop((body, fetch));
                if let Some(wait) = transfer.on_failure(error) {
                    // The wait ends early if the load shuts down.
                    tokio::time::timeout(wait, shared.reached(ShutdownPhase::Draining)).await.ok();
                    transfer.give_back();
                }
                return PeerFetch::Done;
            }
            Err(RequestError::Peer(error)) => error,
            // All other errors count as a truncated body.
            Err(_) => BodyError::Transport(std::io::ErrorKind::UnexpectedEof.into()),
        };

        tracing::debug!(
            event = "peer_block_failed",
            trouble = ?error,
            "cannot receive a block from a peer; trying the next source"
        );
        fetch.received(body, Err(&error));
        transfer.restart_block();
    }
}
