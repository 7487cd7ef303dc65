//! Buffers the received bytes of an HTTP body, and lends them out piece by piece.
//!
//! The body comes from an object store or from another node. Its consumer repeats three steps: it asks how many bytes
//! are `missing`, it `receive`s them, and it borrows them with `lend`. The borrowed slice is a *piece*, which the
//! consumer can write to a file without another copy.
//!
//! Hundreds of connections may be waiting at once, and a large buffer for each would waste memory. So a connection
//! takes a buffer from its thread's pool only when the kernel has bytes for it. The buffer returns to the pool when all
//! its bytes were lent and the consumer asks for the next piece.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::Poll;

use super::buffer_pool::{LARGE_BYTES, PooledBuffer, SMALL_BYTES};
use super::chunked::ChunkedDecoder;
use super::dial::Stream;
use ossc_sys::file::ALIGNMENT;

/// Holds the piece that was lent last, and the received bytes that were not lent yet.
#[derive(Default)]
pub struct PieceBuffer {
    /// The buffer. It is held only while it contains bytes.
    buffer: Option<PooledBuffer>,
    /// Bytes in the buffer that were not lent yet: `start..end`.
    start: usize,
    end: usize,
    /// Whether the next buffer from the pool will be a small buffer.
    is_small: bool,
}

impl PieceBuffer {
    /// Announces that no piece will be larger than `bytes`, so that a small buffer can be used if it is large enough.
    pub fn limit_pieces(&mut self, bytes: usize) {
        self.is_small = bytes <= SMALL_BYTES;
    }

    /// Bytes that fit into the buffer.
    pub fn capacity(&self) -> usize {
        let next_capacity = if self.is_small { SMALL_BYTES } else { LARGE_BYTES };
        self.buffer.as_ref().map_or(next_capacity, |buffer| buffer.len())
    }

    /// Returns how many more bytes must be received before [`Self::lend`] can return `max` bytes.
    ///
    /// The result is lower if the buffer would fill up or the body would end first. `remaining` is the number of bytes
    /// of the body that were not received yet.
    pub fn missing(&mut self, max: usize, remaining: u64) -> usize {
        // If all bytes were lent, return the buffer to the pool.
        if self.start == self.end {
            self.buffer = None;
            self.start = 0;
            self.end = 0;
        }

        let received = self.end - self.start;
        let available = usize::try_from(remaining).unwrap_or(usize::MAX).saturating_add(received);
        let room = self.capacity() - self.start;
        // A piece has at least one byte even if `max` is 0, as in `lend`, so that the consumer always makes progress.
        let piece_length = max.max(1).min(room).min(available);
        piece_length.saturating_sub(received)
    }

    /// Receives at most `wanted` of the available bytes, and waits only if there are none.
    ///
    /// `wanted` is what [`Self::missing`] returned. Returns 0 at the end of the stream. If the future is dropped, no
    /// byte is lost.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn receive(&mut self, stream: &mut Stream, wanted: usize) -> io::Result<usize> {
        // The first bytes of the body arrived with the response's headers, so `end` may lie inside a page. End the
        // next read at a page boundary, so that the kernel copies all later bytes to aligned addresses. With TLS, the
        // kernel does not copy into this buffer.
        let to_page_end = self.end.next_multiple_of(ALIGNMENT) - self.end;
        let must_align = to_page_end > 0 && stream.is_plain();
        let wanted = if must_align { wanted.min(to_page_end) } else { wanted };

        loop {
            // Poll the read exactly once. Awaiting it would hold the buffer while no bytes are available. The outer
            // `Poll::Ready` makes this `await` return at once, with the read's own `Poll` as its value.
            let polled = {
                let mut receive = pin!(stream.receive(self.room(wanted)));
                poll_fn(|cx| Poll::Ready(receive.as_mut().poll(cx))).await
            };
            if let Poll::Ready(count) = polled {
                let count = count?;
                self.end += count;
                return Ok(count);
            }

            // No bytes are available. Return an empty buffer to the pool for the duration of the wait.
            if self.end == 0 {
                self.buffer = None;
            }
            stream.io.socket().readable().await?;
        }
    }

    /// Like [`Self::receive`], for a body with `Transfer-Encoding: chunked`.
    pub async fn receive_chunked(
        &mut self,
        stream: &mut Stream,
        chunks: &mut ChunkedDecoder,
        wanted: usize,
    ) -> io::Result<usize> {
        let count = chunks.receive(stream, self.room(wanted)).await?;
        self.end += count;
        Ok(count)
    }

    /// Appends bytes that did not come directly from the socket, such as decompressed bytes. There must be no more
    /// bytes than [`Self::missing`] returned.
    pub fn push(&mut self, bytes: &[u8]) {
        self.room(bytes.len()).copy_from_slice(bytes);
        self.end += bytes.len();
    }

    /// Replaces the buffer with a buffer that was filled elsewhere. All bytes of the old buffer must have been lent.
    pub fn replace(&mut self, buffer: PooledBuffer, received: std::ops::Range<usize>) {
        self.buffer = Some(buffer);
        self.start = received.start;
        self.end = received.end;
    }

    /// The next `wanted` free bytes of the buffer. Takes a buffer from the pool if none is held.
    fn room(&mut self, wanted: usize) -> &mut [u8] {
        let capacity = self.capacity();
        let buffer = self.buffer.get_or_insert_with(|| PooledBuffer::acquire(capacity));
        buffer.get_mut(self.end..self.end + wanted).unwrap_or_default()
    }

    /// The bytes that were not lent yet.
    #[must_use]
    pub fn received(&self) -> &[u8] {
        self.buffer.as_ref().and_then(|buffer| buffer.get(self.start..self.end)).unwrap_or_default()
    }

    /// Lends the next bytes, at most `max`; `None` if there are none.
    pub fn lend(&mut self, max: usize) -> Option<&[u8]> {
        let limit = self.start.saturating_add(max.max(1));
        let lent = self.start..self.end.min(limit);
        self.start = lent.end;

        let bytes = self.buffer.as_ref()?.get(lent)?;
        if bytes.is_empty() { None } else { Some(bytes) }
    }
}
