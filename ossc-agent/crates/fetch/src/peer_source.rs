//! Fetches an extent from peers, or reports that the origin must be read. `worker` asks this module first for each
//! extent. Without peers, every extent comes from the origin. `queue` uses `peer` as well, to choose the next block.
//! This module also passes the decisions of the connection controller on to `peer`.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::block_checks::BlockChecks;
use super::connection::RequestError;
use super::context::{FetchContext, ShutdownPhase};
use super::queue::AfterBlock;
use super::scheduler::BlockPicker;
use super::transfer::{Sender, Transfer, TransferError};
use ossc_base::{BlockIndex, FileId, Priority};
use ossc_modeldir::File;
use ossc_peer::{BlockBody, BodyError, FetchSource, OriginLease, PeerMode, Peers};
use ossc_sys::crc64::Crc64;

/// Most blocks from peers that are kept in memory until they are checked, each of up to 16 MiB.
pub(super) const BLOCK_BUFFERS: usize = 2;
/// Bytes of such a block that are received at once.
const PIECE_BYTES: usize = 256 << 10;
/// After longer waits for the bandwidth limit, bytes arrive in bursts, which say nothing about their senders.
const MAX_BANDWIDTH_WAIT: Duration = Duration::from_millis(500);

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
    file: &File,
    transfer: &mut Transfer<'_>,
    priority: Priority,
    phase: &mut watch::Receiver<ShutdownPhase>,
) -> PeerFetch {
    let Some(peers) = &shared.peers else { return PeerFetch::ReadOrigin(None) };
    let extent = transfer.remaining().clone();
    if extent.blocks.len() != 1 || peers.mode() != PeerMode::Sharing {
        return PeerFetch::ReadOrigin(Some(peers.register_origin_read(extent.file, extent.blocks)));
    }
    let block = transfer.block();
    let mut fetch = peers.fetch(extent.file, block, priority == Priority::Demand);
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
        // The unchecked bytes of a peer must not replace slices that a reader has. A part writes its slices before it ends.
        let received =
            match shared.queue.begin_peer_block(extent.file, block) && file.ready().slices(block).is_none() {
                true => transfer.receive(&mut *body, Sender::Peer(checks)).await,
                false => receive_checked(shared, file, block, &mut body, checks).await,
            };
        shared.queue.end_peer_block(extent.file, block);
        match received {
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
                let cause = if let TransferError::Connection(error) = &error {
                    error.cause.downcast_ref()
                } else {
                    None
                };
                // All other errors count as a truncated body.
                fetch.received(body, Err(cause.unwrap_or(&truncated())));
                transfer.restart_block();
            }
        }
    }
}

/// Receives a block into memory, and writes it once it is checked.
async fn receive_checked(
    shared: &FetchContext,
    file: &File,
    block: BlockIndex,
    body: &mut BlockBody,
    mut checks: BlockChecks,
) -> Result<AfterBlock, TransferError> {
    let _permit = shared.block_buffers.acquire().await;
    let length = usize::try_from(file.layout().range_of(block).len()).unwrap_or_default();
    let (mut bytes, mut crc64) = (Vec::with_capacity(length), Crc64::new(file.object().polynomial));
    while bytes.len() < length {
        let max = PIECE_BYTES.min(length - bytes.len());
        shared.acquire_bandwidth(max, || shared.queue.is_awaited(file.id(), block)).await;
        body.fill(max).await.map_err(RequestError::from)?;
        let piece = body.next(max).await.and_then(|piece| piece.ok_or_else(truncated));
        let piece = piece.map_err(RequestError::from)?;
        crc64.update(piece);
        bytes.extend_from_slice(piece);
        if let Some(corruption) = checks.check(piece, crc64.value(), bytes.len() == length) {
            return Err(RequestError::from(corruption).into());
        }
    }
    file.write_block_if_missing(block, &bytes, crc64.value()).map_err(TransferError::Write)?;
    shared.queue.record_peer_block(file.id(), block);
    let flow = shared.queue.block_ready(file.id(), block);
    shared.release_readers_of_parts(file);
    shared.on_block_ready(file);
    Ok(flow)
}

fn truncated() -> BodyError {
    BodyError::Transport(std::io::ErrorKind::UnexpectedEof.into())
}

impl FetchContext {
    /// Tells the queue and `peer` how many connections the controller allows for the object store.
    pub(super) fn set_active_connections(&self, active: u32) {
        self.queue.set_connections(active.max(self.min_shares));
        if let Some(peers) = &self.peers {
            let left_by_peers = self.connections.reserved().start.saturating_sub(self.peer_slots);
            peers.set_origin_slots(active.min(left_by_peers).min(self.max_origin_reads).max(1));
            self.queue.wake();
        }
    }

    /// The number whose role a connection has while there are peers: `peer_slots` more connections are active then.
    pub(super) fn number_among_peers(&self, number: u32) -> u32 {
        let is_reserved = self.connections.reserved().contains(&number);
        if is_reserved { number } else { number.saturating_sub(self.peer_slots) }
    }

    /// Whether a connection whose request has failed should leave its blocks to the others, because fewer may read.
    pub(super) fn is_surplus(&self, number: u32) -> bool {
        match &self.peers {
            Some(peers) if !self.queue.has_no_peers() => peers.has_surplus_reads(),
            _ => self.connections.is_surplus(number),
        }
    }

    /// Waits until the bandwidth limit allows `bytes`. `is_awaited` returns whether a reader waits for them.
    pub(super) async fn acquire_bandwidth(&self, bytes: usize, is_awaited: impl Fn() -> bool) {
        let began = self.peers.as_ref().map(|peers| (peers, Instant::now()));
        self.rate_limiter.acquire(bytes as u64, is_awaited).await;
        if let Some((peers, _)) = began.filter(|(_, began)| began.elapsed() > MAX_BANDWIDTH_WAIT) {
            peers.on_bandwidth_limited();
        }
    }

    /// About how many bytes this node has yet to request from the object store.
    pub(super) fn missing_origin_bytes(&self) -> u64 {
        self.queue.missing_bytes() / self.peers.as_ref().map_or(1, Peers::owner_count)
    }

    /// Has this node and its peers read less, because the object store throttles requests.
    pub(super) fn on_throttled(&self) {
        self.connections.with(|path| path.on_throttled(Instant::now()));
        if let Some(peers) = &self.peers {
            peers.on_throttled();
        }
    }
}
