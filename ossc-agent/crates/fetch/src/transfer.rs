//! Holds the state of one [`Extent`] while it is fetched, across all its requests.
//!
//! If a response breaks off, the next try starts at the next missing byte, and continues the block's checksum. The
//! submodules continue [`Transfer`]:
//!
//! - `request` sends the requests to the store. [`crate::peer_source`] asks peers.
//! - `body` receives and writes the bytes.
//! - `slow_requests` ends a request that stalls or is too slow.
//! - `failure` handles a request that has failed.

mod body;
mod failure;
mod request;
mod slow_requests;

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::buffers::{Chunks, Speed};
use super::context::FetchContext;
use super::nic_balancer::RxSnapshot;
use super::parts::Part;
use super::request_meter::RequestMeter;
use super::retry::Step;
use super::stall_detector::Timeout;
use super::terms::TermRequest;
use ossc_base::{BlockIndex, ByteRange, Extent, Layout};
use ossc_modeldir::File;
use ossc_sys::crc64::Crc64;

/// The sender of a body.
pub(super) enum Sender<'a> {
    /// The object store. Its request is abandoned if it stalls or is far slower than others.
    Origin(OriginRequest<'a>),
    /// The object store, which sends a part. The slices of the part become readable one by one.
    Part(PartRequest<'a>),
    /// A peer. The body enforces its own timeout, and the block is verified against the expected checksum.
    Peer(PeerBlock),
}

/// A request for a part, while its body is received.
pub(super) struct PartRequest<'a> {
    part: &'a Part,
    timeout: Duration,
    meter: RequestMeter<'a>,
    /// Whether the request reports its speed to the controller that chooses the number of connections.
    is_measured: bool,
}

/// A block from a peer while it arrives.
pub(super) struct PeerBlock {
    /// CRC-64/XZ from the peer.
    pub(super) crc64: u64,
    /// The block's expected BLAKE3 hash from a manifest, and a hasher over the bytes that have arrived so far.
    pub(super) hash: Option<(blake3::Hash, Box<blake3::Hasher>)>,
    /// A buffer for the bytes that have arrived so far. It is `Some` if the block may be written only after it is
    /// verified.
    pub(super) held: Option<Vec<u8>>,
}

/// A request to the object store, while its body is received.
pub(super) struct OriginRequest<'a> {
    /// Number of the network interface (NIC) that carries the request.
    nic: usize,
    timeout: Timeout,
    sent_at: Instant,
    /// Offset of the first requested byte.
    start: u64,
    /// The bytes that each NIC had received when the request was sent.
    rx_before: RxSnapshot,
    meter: RequestMeter<'a>,
    /// When the request checks again whether it must give way to readers.
    next_rival_check: Cell<Instant>,
}

/// The state of one extent while it is fetched, across all its requests.
pub(super) struct Transfer<'a> {
    /// The state that all connections share.
    pub(super) shared: &'a FetchContext,
    pub(super) file: &'a Arc<File>,
    layout: Layout,
    /// The size of the chunks, and the permit to buffer them. The block size is a multiple of the chunk size.
    chunks: Chunks<'a>,
    /// Blocks that are not committed yet.
    pub(super) remaining: Extent,
    /// Offset of the next missing byte. It lies in the first block of `remaining`, or equals `end`.
    pub(super) position: u64,
    end: u64,
    /// The value of `position` when [`Self::take_progress`] last found progress.
    last_progress: u64,
    /// Generation of the file before the first byte was written. The generation is a counter that changes when the
    /// file is evicted or loses bytes. A change tells the transfer that its earlier writes may be gone.
    generation: u32,
    /// Checksum of the first block of `remaining`, up to `position`.
    crc64: Crc64,
    /// Bytes of the current body that the rate limits have allowed and that have not arrived yet.
    allowed: usize,
    /// How long the last request waited for its response. It is zero if no response came.
    pub(super) latency: Duration,
    /// Number of all stalled requests. `consecutive_stalls` counts only the stalls since the last chunk arrived.
    stalls: u32,
    consecutive_stalls: u32,
    /// Whether the scheduler may have marked the first remaining block as failing, which means that its requests fail
    /// and are being retried. The transfer removes that mark as soon as new bytes arrive.
    ///
    /// The field starts as true, because an earlier transfer may have set the mark for the same block.
    is_failing: bool,
    /// Number of the connection, if this transfer may hand its remaining bytes over to another connection.
    ///
    /// It is `None`, for example, if the server does not support ranges. A second request would then have to restart at
    /// byte 0.
    connection: Option<u32>,
    /// Set if the extent covers a whole Xet term.
    pub(super) term: Option<TermRequest>,
}

impl<'a> Transfer<'a> {
    pub(super) fn new(
        shared: &'a FetchContext,
        file: &'a Arc<File>,
        extent: Extent,
        connection: Option<u32>,
    ) -> Self {
        let layout = file.layout();
        let range = layout.range_of_blocks(extent.blocks.clone());
        Self {
            shared,
            file,
            layout,
            chunks: Chunks::UNBUFFERED,
            remaining: extent,
            position: range.start(),
            end: range.end(),
            last_progress: range.start(),
            generation: file.generation(),
            crc64: Crc64::new(file.object().polynomial),
            allowed: 0,
            latency: Duration::ZERO,
            stalls: 0,
            consecutive_stalls: 0,
            is_failing: true,
            connection,
            term: None,
        }
    }

    /// Chooses the size of the next chunks. Large chunks are used only at a high `speed`.
    ///
    /// Large chunks help the page cache. They are therefore never used for a streamed file, whose blocks bypass the
    /// page cache and stay in memory only until they are consumed.
    pub(super) fn choose_chunk_size(&mut self, speed: Speed) {
        // Release the current buffer first, so that it can be acquired again.
        self.chunks = Chunks::UNBUFFERED;
        self.chunks = self.shared.buffers.acquire(if self.file.is_streamed() { Speed::Slow } else { speed });
        self.chunks.size = self.chunks.size.min(self.layout.block_size().bytes());
    }

    /// Restarts the first remaining block, so that it does not mix the bytes of two senders.
    pub(super) fn restart_block(&mut self) {
        self.position = self.layout.range_of(self.block()).start();
        self.last_progress = self.position;
        self.crc64 = Crc64::new(self.file.object().polynomial);
    }

    /// Whether the first remaining block has yet to arrive.
    ///
    /// The block may have been filled without this transfer: by a copy from a local disk, or by requests for its parts.
    pub(super) fn is_in_flight(&self) -> bool {
        self.shared
            .queue
            .with_scheduler(|scheduler| scheduler.is_in_flight(self.remaining.file, self.block()))
    }

    /// Skips to the first block that has yet to arrive. Returns false if there is no such block.
    ///
    /// A *hedge*, which is a second request for the same bytes, may have delivered blocks. They need no retry.
    pub(super) fn skip_hedged_blocks(&mut self) -> bool {
        while !self.is_in_flight() {
            self.remaining.blocks.start += 1;
            if self.remaining.blocks.is_empty() {
                return false;
            }
            self.restart_block();
        }
        true
    }

    /// Returns all remaining blocks except the first to the queue. The result is false if only one block remains.
    pub(super) fn keep_first_block(&mut self) -> bool {
        let rest = self.remaining.blocks.start + 1..self.remaining.blocks.end;
        if rest.is_empty() {
            return false;
        }

        self.remaining.blocks.end = rest.start;
        self.end = self.block_end();
        self.shared.queue.give_back(&Extent { file: self.remaining.file, blocks: rest });
        true
    }

    /// Returns the remaining blocks to the queue, so that another connection fetches them.
    pub(super) fn give_back(&self) {
        self.shared.queue.give_back(&self.remaining);
    }

    /// The step of the load that this transfer is at.
    pub(super) fn step(&self) -> Step {
        Step::Block(self.file.id(), self.block())
    }

    /// The first block that is not committed.
    pub(super) fn block(&self) -> BlockIndex {
        BlockIndex(self.remaining.blocks.start)
    }

    fn block_end(&self) -> u64 {
        self.layout.range_of(self.block()).end()
    }

    /// Whether a reader waits for the first block that is not committed.
    pub(super) fn is_awaited(&self) -> bool {
        self.shared.queue.is_awaited(self.remaining.file, self.block())
    }

    /// Missing bytes of the extent.
    pub(super) fn remaining_range(&self) -> ByteRange {
        ByteRange::new(self.position, self.end)
    }

    /// Missing bytes of the first block that is not committed.
    pub(super) fn failed_range(&self) -> ByteRange {
        ByteRange::new(self.position, self.block_end())
    }
}
