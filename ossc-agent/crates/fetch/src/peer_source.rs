//! Fetches an extent from peers, or reports that the origin must be read.
//!
//! A *peer* is another node that loads the same model, and the *origin* is the store that the model comes from.
//! `worker` asks this module first for each extent (a run of adjacent blocks). Without peers, every extent comes from
//! the origin.

use super::context::ShutdownPhase;
use super::error::RequestError;
use super::transfer::{PeerBlock, Sender, Transfer};
use ossc_base::Priority;
use ossc_peer::{BodyError, FetchSource, OriginLease, PeerMode};

/// Result of a fetch from peers.
pub(super) enum PeerFetch {
    /// The caller must read the origin. It must hold the lease during the read, because the lease tells peers to wait
    /// for these blocks.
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
    if blocks.len() != 1 || peers.mode() != PeerMode::Sharing {
        return PeerFetch::ReadOrigin(Some(peers.register_origin_read(file.id(), blocks)));
    }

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

        // A slow peer is abandoned anyway, so there is no need for small chunks that show progress.
        let is_fast = true;
        transfer.choose_chunk_size(is_fast);

        // A peer's unverified bytes must not overwrite slices that readers can already read. A block of which parts
        // were fetched separately is therefore buffered until it is verified. The first check below finds parts that
        // are still running. A part writes its slices before it ends, so the second check finds the parts that have
        // ended.
        let has_running_parts = !shared.queue.begin_peer_block(file.id(), block);
        let has_parts = has_running_parts || file.ready().slices(block).is_some();
        let _permit = if has_parts { shared.block_buffers.acquire().await.ok() } else { None };
        let sender = Sender::Peer(PeerBlock {
            crc64: body.block_crc64(),
            hash: body.expected_hash().map(|expected| (expected, Box::default())),
            held: has_parts
                .then(|| Vec::with_capacity(transfer.remaining_range().len().try_into().unwrap_or(0))),
        });

        let received = tokio::select! {
            biased;
            received = transfer.receive(&mut *body, sender) => Some(received),
            () = fetch.overdue() => None,
        };
        shared.queue.end_peer_block(file.id(), block);

        let Some(received) = received else {
            transfer.restart_block();
            continue;
        };
        let error = match received {
            Ok(_) => {
                fetch.received(body, Ok(()));
                return PeerFetch::Done;
            }
            Err(error @ RequestError::Write(_)) => {
                transfer.fail(error);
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
