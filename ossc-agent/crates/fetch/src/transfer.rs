//! Receives the response to a download request, and writes its bytes into the file.
//!
//! A file is divided into *blocks*, normally of 2 to 16 MiB. The scheduler gives a connection an *extent*, which is a
//! run of adjacent blocks. The connection requests the extent from the object store, or from a *peer* (another node
//! that loads the same model).
//!
//! The body of the response is received in *chunks* of up to 2 MiB. Each chunk is added to the block's checksum and
//! written right away, while it is still in the CPU cache. A fully written block is *committed*, which lets programs
//! read it. If a response breaks off, the next try starts at the next missing byte, and continues the checksum. The
//! module `worker` decides whether to retry.
//!
//! Two kinds of request differ from this:
//!
//! - A program may wait for only a few bytes of a block. A request can then fetch just that *part* of the block. A part
//!   consists of fixed-size *slices*, and each slice is readable as soon as it is written.
//! - Hugging Face's Xet storage serves a file in compressed ranges, the *terms*. Each term needs a request of its own.

mod slow_requests;

use std::io;
use std::os::fd::BorrowedFd;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use tokio::time::timeout;

use super::buffers::{Chunks, MIN_CHUNK_SIZE};
use super::connection::{Body, Connection};
use super::context::FetchContext;
use super::error::{Cause, FetchError, RequestError, write_errno};
use super::nic_balancer::RxSnapshot;
use super::parts::Part;
use super::progress::BlockState;
use super::queue::AfterBlock;
use super::request_meter::RequestMeter;
use super::retry::{Failure, Step, Stop, Verdict};
use super::stall_detector::{Timeout, WaitKind};
use super::terms::{TermRequest, xet_is_slower};
use ossc_base::{BlockIndex, ByteRange, Extent, Layout};
use ossc_modeldir::{Error as FileError, File, ReceiveError};
use ossc_origin::Sink;
use ossc_peer::BodyError;
use ossc_sys::crc64::Crc64;
use ossc_sys::file::ALIGNMENT;

/// A large chunk is received in steps. A step waits for this many bytes, and then adds them to the checksum.
const STEP_BYTES: usize = 256 << 10;

/// Number of consecutive stalls at which a stall counts as a failed request. Earlier stalls are retried at once.
///
/// A request *stalls* if its response makes no progress for too long (see `stall_detector`).
const MAX_CONSECUTIVE_STALLS: u32 = 6;

/// The timeout of a part, as a multiple of the stall timeout.
///
/// A request for whole blocks counts as stalled only if later requests are served before it. The stall detector
/// cannot make that comparison for a part, so a part has a fixed timeout instead.
const PART_TIMEOUTS: u32 = 2;
/// Replaces `PART_TIMEOUTS` at the start of a load that continues an interrupted one.
///
/// All connections then fetch parts of the same block. On a slow link, a part may wait for seconds behind the others.
const RESUMING_PART_TIMEOUTS: u32 = 4;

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

    /// Chooses the size of the next chunks. Large chunks are used only if the connection `is_fast`.
    ///
    /// Large chunks help the page cache. They are therefore never used for a streamed file, whose blocks bypass the
    /// page cache and stay in memory only until they are consumed.
    pub(super) fn choose_chunk_size(&mut self, is_fast: bool) {
        // Release the current buffer first, so that it can be acquired again.
        self.chunks = Chunks::UNBUFFERED;
        self.chunks = self.shared.buffers.acquire(is_fast && !self.file.is_streamed());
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

    /// Fetches the remaining blocks over the connection `source`, which goes through the NIC with the number `nic`.
    /// `is_new_connection` means that `source` may have to connect first.
    ///
    /// One request is normally enough. With Xet terms, this function sends one request for each term.
    pub(super) async fn fetch(
        &mut self,
        source: &mut impl Connection,
        nic: usize,
        mut is_new_connection: bool,
    ) -> Result<AfterBlock, RequestError> {
        let shared = self.shared;
        loop {
            let has_term = self.term.is_some();
            if has_term {
                source.accept_term();
                is_new_connection = true;
            }

            let result = tokio::select! {
                biased;
                result = self.request(source, nic, is_new_connection) => result,
                () = xet_is_slower(shared), if has_term => {
                    self.abandon_term();
                    Ok(AfterBlock::Continue)
                }
            };
            // After a failure, mark the current term as the transfer's last term. Otherwise the retries of all
            // following terms would add up, and that many retries would pause the use of Xet.
            if result.is_err()
                && let Some(term) = &mut self.term
            {
                term.is_last = true;
            }

            let after = result?;
            if after == AfterBlock::Break || self.position == self.end {
                return Ok(after);
            }
        }
    }

    /// Gives up the Xet term. The next request fetches only the rest of the current block, as plain bytes.
    fn abandon_term(&mut self) {
        if let Some(term) = self.term.take() {
            term.abandon(self.shared, &mut self.remaining);
            let block_bytes = self.layout.block_size().bytes();
            self.end = self.end.min(u64::from(self.remaining.blocks.end) * block_bytes);
        }
    }

    /// Sends one request, whose body may end where a Xet term ends.
    async fn request(
        &mut self,
        source: &mut impl Connection,
        nic: usize,
        is_new_connection: bool,
    ) -> Result<AfterBlock, RequestError> {
        let FetchContext { stall_detector, nics, connections, .. } = self.shared;
        let mut meter = RequestMeter::start(connections, is_new_connection);
        self.latency = Duration::ZERO;
        let sent_at = Instant::now();
        let rx_before = nics.snapshot();
        let response_timeout = stall_detector.timeout(self.consecutive_stalls, is_new_connection);

        let mut body = {
            let mut wait = stall_detector.track(WaitKind::Response, response_timeout);
            // A dial is an attempt to connect. `check_dial` below reports the attempts that get no answer.
            let dials = if is_new_connection { source.dial_stats(self.file.object()) } else { None };
            let end = match &self.term {
                Some(term) if !term.is_last => term.end,
                _ => self.end,
            };

            let mut response = pin!(source.get(self.file.object(), ByteRange::new(self.position, end)));
            loop {
                if let Ok(response) = timeout(response_timeout.duration, &mut response).await {
                    let body = response?;
                    wait.complete();
                    break body;
                }

                // The response is late. `silent` means that this NIC has received nothing since the request was sent,
                // although another NIC has received bytes.
                let silent = nics.has_no_rx_since(nic, sent_at);
                if !silent && let Some(dials) = &dials {
                    self.check_dial(dials.overdue(), sent_at.elapsed())?;
                }
                let has_progress = false;
                if wait.is_stalled(has_progress, silent) {
                    return Err(RequestError::Stalled { silent });
                }
            }
        };

        meter.on_response(&mut body);
        self.latency = sent_at.elapsed();
        // Reporting 0 bytes records that the NIC works, without adding to its throughput.
        nics.on_bytes(nic, 0, Instant::now());
        if !is_new_connection {
            stall_detector.record_latency(self.latency);
        }

        // The stall detector has a shorter, speculative timeout, which must not apply to the chunks of a body. A new
        // connection never gets that timeout, so this call declares the connection as new.
        let timeout = stall_detector.timeout(self.consecutive_stalls, /* is_new_connection */ true);
        let request = OriginRequest { nic, timeout, sent_at, start: self.position, rx_before, meter };
        let result = self.receive(&mut body, Sender::Origin(request)).await;
        if result.is_err() {
            // The bytes that were received for an unwritten chunk are lost. The next try uses small chunks, so that
            // it loses fewer bytes if it fails too.
            self.chunks.size = MIN_CHUNK_SIZE;
        } else if let (Ok(AfterBlock::Continue), Some(term)) = (&result, &self.term) {
            // Discard a short rest of the term, so that the connection can serve the next request. This is skipped
            // after a `Break`, because `fetch` may cancel this wait and would then lose the `Break`.
            term.drain(&mut body, self.position).await;
        }
        result
    }

    /// Fetches a part of the first remaining block, and nothing else.
    ///
    /// `is_resuming` means that the load continues an interrupted one, and for now fetches parts instead of extents
    /// (see [`FetchContext::is_resuming`]).
    pub(super) async fn fetch_part(
        &mut self,
        source: &mut impl Connection,
        part: &Part,
        is_new_connection: bool,
        is_resuming: bool,
    ) -> Result<AfterBlock, RequestError> {
        let FetchContext { stall_detector, connections, .. } = self.shared;
        self.position = part.range.start();
        self.end = part.range.end();
        let is_fast = false;
        self.choose_chunk_size(is_fast);

        let timeouts = if is_resuming { RESUMING_PART_TIMEOUTS } else { PART_TIMEOUTS };
        // These arguments select the plain stall timeout: no earlier stalls, and no speculative timeout.
        let stall_timeout =
            stall_detector.timeout(/* consecutive_stalls */ 0, /* is_new_connection */ true);
        let limit = stall_timeout.duration.saturating_mul(timeouts);
        // A part normally reports its speed only if no reader waits for it, and the round trip to the store is long
        // (`rtt` is then `Some`). With a short round trip, the whole part is in the kernel's buffer before the timing
        // begins, so the speed would be wrong.
        //
        // A resuming load measures every part. It may have no other requests, and needs the speed to decide when to
        // return to extents.
        let is_measured = is_resuming || (!part.is_awaited && connections.with(|path| path.rtt().is_some()));
        // The meter does not count a new connection as busy before `on_response`. An unmeasured part never calls
        // `on_response`, so declaring its connection as new keeps it out of that count.
        let mut meter = RequestMeter::start(connections, is_new_connection || !is_measured);

        let sent_at = Instant::now();
        let response = timeout(limit, source.get(self.file.object(), part.range)).await;
        let mut body = response.unwrap_or(Err(RequestError::Stalled { silent: false }))?;
        self.latency = sent_at.elapsed();
        if is_measured {
            meter.on_response(&mut body);
        } else {
            // Remove any limit that an earlier request has set on the connection's TCP receive window.
            body.limit_window(None);
        }

        let request = PartRequest { part, timeout: limit, meter, is_measured };
        self.receive(&mut body, Sender::Part(request)).await
    }

    /// Receives a body that begins at the next missing byte. Returns `Break` if the file failed, was evicted or lost
    /// bytes, or if the load is shutting down.
    pub(super) async fn receive(
        &mut self,
        body: &mut impl Body,
        mut sender: Sender<'_>,
    ) -> Result<AfterBlock, RequestError> {
        // The response's headers may carry the checksum of the whole file.
        self.shared.checksums.on_response(self.file, body);
        body.limit_pieces(usize::try_from(self.chunks.size).unwrap_or(usize::MAX));
        self.allowed = 0;

        while self.position < self.end {
            self.wait_for_room().await;

            let start = self.position;
            // The kernel can move bytes from the socket into the file if the body is not encrypted and the file is in
            // memory with huge pages. Parts and buffered blocks from peers never take this shortcut.
            let may_go_direct =
                matches!(sender, Sender::Origin(_) | Sender::Peer(PeerBlock { held: None, .. }));
            if may_go_direct && body.is_plain() && self.file.takes_from_sockets() {
                self.receive_into_file(body, &mut sender).await?;
            } else {
                self.receive_chunk(body, &mut sender).await?;
            }
            self.record_arrival(start);

            if let Sender::Part(_) = sender {
                continue;
            }
            // Bytes that an earlier try has fetched too do not restart the timeout of the block's readers.
            if self.is_failing && self.shared.tries.is_further(self.step(), self.position) {
                self.set_failing(false);
            }
            let is_block_written = self.position == self.block_end();
            let after_block = if is_block_written { self.commit(&sender) } else { AfterBlock::Continue };
            if after_block == AfterBlock::Break {
                return Ok(AfterBlock::Break);
            }

            let Sender::Origin(request) = &sender else { continue };
            self.consecutive_stalls = 0;
            self.adapt_term()?;

            if self.position < self.end {
                if body.is_finished() {
                    break;
                }
                // These two checks end the request if it is too slow, or must make way for other requests.
                self.check_speed(request, self.position)?;
                self.check_preemption(request)?;
                // Let the tasks that fetch parts for readers run. If the thread is slower than the link, this task
                // would otherwise never yield before its request ends.
                if self.shared.queue.has_part_demand() {
                    tokio::task::yield_now().await;
                }
            }
        }
        Ok(AfterBlock::Continue)
    }

    /// At a block boundary, lets a Xet term extend or shorten the remaining blocks. Fails if the term gave all blocks
    /// back to the queue.
    fn adapt_term(&mut self) -> Result<(), RequestError> {
        let block_bytes = self.layout.block_size().bytes();
        if let Some(term) = &mut self.term
            && self.position.is_multiple_of(block_bytes)
        {
            if !term.adapt(self.shared, self.file, &mut self.remaining) {
                return Err(RequestError::Preempted);
            }
            self.end = (u64::from(self.remaining.blocks.end) * block_bytes).min(self.file.size());
        }
        Ok(())
    }

    /// Waits until the reader of a streamed file requests the next block.
    ///
    /// The wait is needed only if the server does not support ranges (`connection` is then `None`). Such a server
    /// sends the whole file in one response, and blocks that the reader has not requested yet would fill the memory.
    async fn wait_for_room(&self) {
        let file = self.file;
        let block = self.block();

        if self.connection.is_none() && file.is_streamed() {
            // There is no need to wait in two cases. If the block is already ready, its bytes are discarded and take
            // no memory. If the file's generation has changed, the transfer ends after this block anyway.
            let is_needless = || file.ready().is_ready(block) || file.generation() != self.generation;
            self.shared.queue.requested(file.id(), block, is_needless).await;
        }
    }

    /// Records the bytes between `start` and the current position as arrived, and marks the slices that they
    /// complete.
    fn record_arrival(&self, start: u64) {
        // The limiter measures the download, to decide how many Xet terms may be fetched at a time.
        self.shared.term_limiter.on_bytes(self.position - start, self.term.is_some());

        // `arrived` lets the progress report include blocks that are only partly written.
        let last_boundary = self.position - self.position % Layout::SLICE_BYTES;
        let filled = ByteRange::new(start, start.max(last_boundary));
        let slices = self.layout.slices_of(self.block(), filled);
        self.shared
            .arrived
            .with(|blocks| *blocks.entry((self.file.id(), self.block())).or_default() |= slices);
    }

    /// Counts bytes from the object store for the NIC, the request's meter and the peers. Does nothing for parts and
    /// for blocks from peers.
    fn count_bytes(&self, sender: &Sender<'_>, bytes: usize) {
        if let Sender::Origin(request) = sender {
            let now = Instant::now();
            self.shared.nics.on_bytes(request.nic, bytes as u64, now);
            request.meter.on_bytes(bytes as u64, now);
            if let Some(peers) = &self.shared.peers {
                peers.on_origin_bytes(bytes as u64);
            }
        }
    }

    /// Size of the next chunk, at most `chunk_size` bytes. A chunk ends at a multiple of `chunk_size` in the file, so
    /// that the page cache can use large folios (runs of contiguous pages).
    fn next_chunk(&self, chunk_size: u64) -> usize {
        let missing = self.end - self.position;
        let to_chunk_boundary = chunk_size - self.position % chunk_size;
        usize::try_from(missing.min(to_chunk_boundary)).unwrap_or(usize::MAX)
    }

    /// Receives the next bytes straight into the file, which is in memory.
    async fn receive_into_file(
        &mut self,
        body: &mut impl Body,
        sender: &mut Sender<'_>,
    ) -> Result<(), RequestError> {
        // The first bytes of the body arrived together with the response's headers, so the position may lie inside a
        // page. In that case, receive only up to the next page boundary, so that later chunks are aligned. See
        // `ossc_sys::file::AlignedBuffer`.
        let is_aligned = self.position.is_multiple_of(ALIGNMENT as u64);
        let max = self.next_chunk(if is_aligned { self.chunks.size } else { ALIGNMENT as u64 });

        // Fewer bytes may arrive than are allowed. The unused allowance carries over to the next call.
        if self.allowed < max {
            self.acquire_bandwidth(max - self.allowed, sender).await;
            self.allowed = max;
        }

        let mut sink = FileSink { file: self.file, offset: self.position, error: None };
        let received = self.wait(body, async |body| body.receive_into(&mut sink, max).await, sender).await;
        if let Some(error) = sink.error {
            return Err(error.into());
        }
        let count = received?;
        if count == 0 {
            return Err(self.short_body());
        }

        self.allowed = self.allowed.saturating_sub(count);
        self.count_bytes(sender, count);

        let is_added = self.file.add_to_checksum(self.position, count, &mut self.crc64);
        if !is_added {
            self.restart_block();
            return Err(RequestError::LostBytes);
        }
        // Once another source has completed the file, the file accepts no more bytes. The checksum is then
        // incomplete, and must not be verified. It is also unreliable after the file has lost bytes, which changes
        // the generation. An empty slice suffices, because a block that needs a BLAKE3 hash never takes this path.
        if !self.file.is_complete() && self.file.generation() == self.generation {
            self.verify_peer_bytes(sender, &[], count, self.crc64.value())?;
        }

        self.position += count as u64;
        Ok(())
    }

    /// Receives the next chunk, adds it to the checksum, and writes it to the file.
    async fn receive_chunk(
        &mut self,
        body: &mut impl Body,
        sender: &mut Sender<'_>,
    ) -> Result<(), RequestError> {
        let mut max = self.next_chunk(self.chunks.size);
        // Without a permit to buffer bytes, the request must not wait for a whole chunk. It waits for any bytes, and
        // shrinks the chunk to the bytes that have arrived.
        if !self.chunks.has_buffer() {
            self.wait(body, async |body| body.fill_some(max).await, sender).await?;
            max = body.received().len().clamp(1, max);
        }

        let mut crc64 = self.crc64;
        // Number of bytes of this chunk that are already included in `crc64`.
        let mut checksummed = 0;
        loop {
            // If more than one step has arrived already, receive it all at once. Each recv(2) makes TCP send an
            // acknowledgement, which costs more than a checksum of bytes that have left the CPU's nearest caches.
            let until = (checksummed + STEP_BYTES).max(body.buffered()).min(max);
            self.acquire_bandwidth(until - checksummed, sender).await;
            self.wait(body, async |body| body.fill(until).await, sender).await?;
            self.count_bytes(sender, until - checksummed);

            // Add the bytes of each step to the checksum while they are in the CPU cache. The last bytes of the chunk
            // are added after the loop.
            let Some(bytes) = body.received().get(checksummed..until) else { break };
            if until == max {
                break;
            }
            crc64.update(bytes);
            checksummed = until;
        }

        let Some(bytes) = body.next(max).await? else { return Err(self.short_body()) };
        if let Sender::Part(request) = sender {
            return self.write_part(request, bytes);
        }

        // Update the checksum before the write, which evicts these bytes from the CPU cache.
        crc64.update(bytes.get(checksummed..).unwrap_or_default());
        self.verify_peer_bytes(sender, bytes, bytes.len(), crc64.value())?;

        let end = self.position + bytes.len() as u64;
        if let Sender::Peer(PeerBlock { held: Some(held), .. }) = sender {
            held.extend_from_slice(bytes);
            if end == self.block_end() {
                self.file.write_block_if_missing(self.block(), held, crc64.value())?;
            }
        } else {
            self.write_chunk(bytes).await?;
        }

        self.position = end;
        self.crc64 = crc64;
        Ok(())
    }

    /// Writes the next bytes of a block. For a file on a disk, this may wait for the file's other writers.
    async fn write_chunk(&self, bytes: &[u8]) -> Result<(), FileError> {
        if self.file.has_parallel_writes() {
            return self.file.write_at(self.position, bytes);
        }

        // If another task is writing to the file, try a write through a memory mapping, which does not wait for that
        // task. Otherwise queue for pwrite(2). Each permit counts this task as a writer until the write is done.
        let slots = &self.shared.write_slots;
        if let Some(_permit) = slots.overflow(self.file.id())
            && self.file.write_overflow(self.position, bytes)
        {
            return Ok(());
        }

        let _permit = slots.acquire(self.file.id(), self.chunks.has_buffer()).await;
        self.file.write_at(self.position, bytes)
    }

    /// Writes the next bytes of a part, and releases the readers of the slices that are fully written. The checksum
    /// of a block with parts is computed from the file.
    fn write_part(&mut self, request: &PartRequest<'_>, bytes: &[u8]) -> Result<(), RequestError> {
        let shared = self.shared;
        let count = bytes.len() as u64;

        let completes_block =
            self.file.write_part(self.generation, request.part.range.start(), self.position, bytes)?;
        if completes_block {
            shared.block_ready(self.file, self.block(), BlockState::Origin);
        }
        self.position += count;

        if request.is_measured {
            request.meter.on_bytes(count, Instant::now());
            shared.stall_detector.record_progress();
        }
        shared.release_readers_of_parts(self.file);
        Ok(())
    }

    /// Verifies a block from a peer once its last byte arrives. Does nothing for other senders.
    ///
    /// `count` is the number of new bytes. `bytes` contains the new bytes if the hash needs them. `found` is the
    /// block's checksum up to the end of the new bytes.
    fn verify_peer_bytes(
        &self,
        sender: &mut Sender<'_>,
        bytes: &[u8],
        count: usize,
        found: u64,
    ) -> Result<(), BodyError> {
        let Sender::Peer(block) = sender else { return Ok(()) };

        let ends_block = self.position + count as u64 == self.block_end();
        if ends_block && block.crc64 != found {
            return Err(BodyError::Corrupt { promised: block.crc64, found });
        }

        let Some((expected, hasher)) = &mut block.hash else { return Ok(()) };
        hasher.update(bytes);
        if ends_block {
            let found = hasher.finalize();
            if found != *expected {
                return Err(BodyError::Forged { expected: *expected, found });
            }
        }
        Ok(())
    }

    /// Waits until the rate limits allow `bytes` more bytes.
    async fn acquire_bandwidth(&self, bytes: usize, sender: &Sender<'_>) {
        let is_from_origin = !matches!(sender, Sender::Peer(_));
        let is_awaited = || match sender {
            Sender::Part(request) => request.part.is_awaited,
            Sender::Origin(_) | Sender::Peer(_) => self.is_awaited(),
        };
        self.shared.acquire_bandwidth(bytes as u64, is_from_origin, is_awaited).await;
    }

    /// The body ended although the response promised the whole range.
    fn short_body(&self) -> RequestError {
        RequestError::ShortBody { at: self.position, missing: self.end - self.position }
    }

    /// Waits until `receive` takes bytes from a body, or until the body stalls or is too slow. `receive` may be
    /// cancelled and called again.
    async fn wait<B: Body, T>(
        &self,
        body: &mut B,
        mut receive: impl AsyncFnMut(&mut B) -> Result<T, RequestError>,
        sender: &Sender<'_>,
    ) -> Result<T, RequestError> {
        // `tracked` is `Some` only for a request for whole blocks, because the stall detector compares only the waits
        // of such requests. `limit` is the time after which the loop below checks for a stall, and `buffered` is the
        // number of bytes that the body had buffered at the last check.
        let (meter, limit, mut buffered, mut tracked) = match sender {
            Sender::Origin(request) => {
                let wait = self.shared.stall_detector.track(WaitKind::Chunk, request.timeout);
                (&request.meter, request.timeout.duration, body.received().len(), Some((request, wait)))
            }
            Sender::Part(request) => (&request.meter, request.timeout, body.buffered(), None),
            Sender::Peer(_) => return receive(body).await,
        };

        let mut last_progress = Instant::now();
        loop {
            // Give up a connection that is far slower than the others. A part may always be given up, but a request
            // for whole blocks only if `may_replace_straggler` allows it.
            let is_part = tracked.is_none();
            let may_give_up = is_part || self.may_replace_straggler();
            if may_give_up && meter.is_trickling() {
                return Err(RequestError::Straggler { blames_nic: false });
            }

            let arrived_before = meter.arrived();
            if let Some(received) = meter.wait(body, &mut receive, limit).await {
                if received.is_ok()
                    && let Some((_, wait)) = tracked
                {
                    wait.complete();
                }
                return received;
            }

            let buffered_before = std::mem::replace(&mut buffered, body.buffered());
            // Bytes that arrive behind a lost TCP segment count as progress too, because a new connection would have
            // to fetch them again.
            let has_progress = buffered > buffered_before || meter.arrived() > arrived_before;
            if has_progress {
                // Record the progress without counting bytes. They are counted once they are taken from the body.
                self.count_bytes(sender, 0);
                last_progress = Instant::now();
            }

            if let Some((request, wait)) = &mut tracked {
                let silent = self.shared.nics.has_no_rx_since(request.nic, last_progress);
                if wait.is_stalled(has_progress, silent) {
                    return Err(RequestError::Stalled { silent });
                }
                self.check_speed(request, self.position + buffered as u64)?;
            } else if !has_progress {
                return Err(RequestError::Stalled { silent: false });
            }
        }
    }

    /// Commits the first remaining block, which is fully written, so that readers can read it.
    fn commit(&mut self, sender: &Sender<'_>) -> AfterBlock {
        let block = self.block();
        let is_committed = self.file.commit_if_current(self.generation, block, self.crc64.value());
        if !is_committed {
            // The file was evicted, or its bytes were lost, since the transfer began.
            self.give_back();
            return AfterBlock::Break;
        }

        self.crc64 = Crc64::new(self.file.object().polynomial);
        self.remaining.blocks.start += 1;

        let source = if let Sender::Peer(_) = sender { BlockState::Peer } else { BlockState::Origin };
        self.shared.block_ready(self.file, block, source)
    }

    /// Returns the remaining blocks to the queue, so that another connection fetches them.
    pub(super) fn give_back(&self) {
        self.shared.queue.give_back(&self.remaining);
    }

    /// The step of the load that this transfer is at.
    pub(super) fn step(&self) -> Step {
        Step::Block(self.file.id(), self.block())
    }

    /// Counts a failed try of the first remaining block, and returns the wait before the next try.
    ///
    /// Returns `None` if that was the last try. The remaining blocks are then back in the queue.
    pub(super) fn on_failure(&mut self, error: RequestError) -> Option<Duration> {
        let tries = &self.shared.tries;
        let has_progressed = self.take_progress();
        if has_progressed {
            tries.reset_count(self.step());
        }

        // A store that answers, and then fails to send any new bytes, is not down.
        let has_answered = !self.latency.is_zero();
        let failure = match error.failure() {
            Failure::Outage if has_answered && !has_progressed => Failure::LostBytes,
            failure => failure,
        };
        if !matches!(failure, Failure::Refused | Failure::DiskFull | Failure::Unwritable) {
            self.mark_failing(&error);
        }

        match tries.on_failure(self.step(), failure, self.position) {
            Verdict::Retry(wait) => Some(wait),
            Verdict::Stop(stop) => {
                self.stop(stop, error);
                None
            }
        }
    }

    /// Whether the transfer has made progress since the last call that returned true.
    ///
    /// Progress is a finished block, or at least one small chunk. A source that sends a few bytes for each connection
    /// would otherwise keep a load going for years.
    fn take_progress(&mut self) -> bool {
        let has_finished_block = self.layout.range_of(self.block()).start() > self.last_progress;
        let has_progressed = has_finished_block || self.position >= self.last_progress + MIN_CHUNK_SIZE;
        if has_progressed {
            self.last_progress = self.position;
        }
        has_progressed
    }

    /// Ends the transfer after its last try. If readers keep waiting, the blocks go back to the queue. Otherwise the
    /// first block fails, unless it has already arrived in another way.
    fn stop(&self, stop: Stop, error: RequestError) {
        if let RequestError::Write(source) = &error {
            self.record_write_error(source);
        }
        if !self.is_in_flight() {
            return self.give_back();
        }

        self.shared.report_last_try(self.file.id(), stop, &error);
        if stop.readers_wait {
            self.shared.queue.back_off(&self.remaining, stop.pause);
        } else {
            self.fail(error, stop.pause);
        }
    }

    /// Fails the first remaining block. Its readers receive an errno, and the failure is logged once.
    fn fail(&self, error: RequestError, pause: Duration) {
        let shared = self.shared;
        let key = self.file.object().key.clone();
        let range = self.failed_range();

        let failure = FetchError::new(match error {
            RequestError::Write(source) => Cause::Write { key, range, source },
            source => Cause::Origin { key, range, source },
        });
        // This file may never be verified now, so other files must stop waiting for its verification.
        shared.checksums.unavailable.with(|files| files.insert(self.file.id()));

        let errno = FetchError::ERRNO;
        let cause = failure.error_chain();
        // Each new demand retries the block. Only the first failure is logged as an error, so that the retries do not
        // repeat the message.
        let is_first_failure = shared.queue.fail_extent(&self.remaining, &failure, pause);
        if is_first_failure {
            tracing::error!(
                event = "block_failed",
                %errno,
                cause,
                "block failed; the readers that wait for it get an error"
            );
        } else {
            tracing::debug!(
                event = "block_failed",
                %errno,
                cause,
                "block failed; the readers that wait for it get an error"
            );
        }
    }

    /// Records that the first remaining block could not be written. If the disk is full, notifies
    /// `watchers::full_disk`.
    fn record_write_error(&self, error: &FileError) {
        let errno = write_errno(error);
        self.shared.write_error.get_or_init(|| errno);
        // The block's written bytes no longer count as progress.
        self.shared.arrived.with(|blocks| blocks.remove(&(self.file.id(), self.block())));
        if errno == Errno::ENOSPC {
            self.shared.disk_full.notify_one();
        }
    }

    /// Counts a stalled request. Returns false if `MAX_CONSECUTIVE_STALLS` is reached, in which case the stall counts
    /// as a failure.
    pub(super) fn count_stall(&mut self) -> bool {
        self.stalls += 1;
        self.consecutive_stalls += 1;
        self.consecutive_stalls < MAX_CONSECUTIVE_STALLS
    }

    /// Records that a request failed and is retried.
    pub(super) fn mark_failing(&mut self, error: &RequestError) {
        self.shared.record_failure(error);
        self.set_failing(true);
    }

    fn set_failing(&mut self, is_failing: bool) {
        self.is_failing = is_failing;

        let file = self.remaining.file;
        let block = self.remaining.blocks.start;
        let since = is_failing.then(Instant::now);
        self.shared
            .queue
            .with_scheduler(|scheduler| scheduler.change(file, |file| file.set_failing(block, since)));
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

/// Puts the bytes of one block straight into a file in memory, in order.
struct FileSink<'a> {
    file: &'a File,
    /// Offset of the next byte.
    offset: u64,
    /// Why the write to the file failed. The body then reports an error, too.
    error: Option<FileError>,
}

impl FileSink<'_> {
    fn fail(&mut self, error: FileError) -> io::Error {
        self.error = Some(error);
        io::Error::other("cannot write the bytes to the file")
    }
}

impl Sink for FileSink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(self.offset, bytes).map_err(|error| self.fail(error))?;
        self.offset += bytes.len() as u64;
        Ok(())
    }

    fn receive(&mut self, socket: BorrowedFd<'_>, max: usize) -> io::Result<usize> {
        let count = self.file.receive_at(socket, self.offset, max).map_err(|error| match error {
            ReceiveError::Socket(error) => error,
            ReceiveError::File(error) => self.fail(error),
        })?;
        self.offset += count as u64;
        Ok(count)
    }
}
