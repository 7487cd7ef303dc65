//! Receives the body of a response, and writes its bytes into the file.
//!
//! The body is received in [chunks](crate::buffers). Each chunk is added to the block's checksum and written right away,
//! while it is still in the CPU cache. A fully written block is *committed*, which lets programs read it. The slices of a
//! [`Part`](crate::parts::Part) become readable one by one instead.

use std::io;
use std::os::fd::BorrowedFd;
use std::time::Instant;

use super::{PartRequest, PeerBlock, Sender, Transfer};
use crate::connection::Body;
use crate::error::RequestError;
use crate::progress::BlockState;
use crate::queue::AfterBlock;
use ossc_base::{ByteRange, Layout};
use ossc_modeldir::{Error as FileError, File, ReceiveError};
use ossc_origin::Sink;
use ossc_peer::BodyError;
use ossc_sys::crc64::Crc64;
use ossc_sys::file::ALIGNMENT;

/// A large chunk is received in steps. A step waits for this many bytes, and then adds them to the checksum.
const STEP_BYTES: usize = 256 << 10;

impl Transfer<'_> {
    /// Receives a body that begins at the next missing byte. Returns `Break` if the file failed, was evicted or lost
    /// bytes, or if the load is shutting down.
    pub(crate) async fn receive(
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
    pub(super) fn count_bytes(&self, sender: &Sender<'_>, bytes: usize) {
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
