//! Receives a range of an object, and passes it to the caller piece by piece.
//!
//! Each piece is *lent* rather than copied: the caller receives a slice of the body's buffer, and the slice is valid
//! until the caller's next call.
//!
//! The bytes come from a connection or from a file, and pass through a [`PieceBuffer`]. If the connection uses no TLS
//! and the body has no encoding, a [`Sink`] can instead receive the bytes directly from the socket.
//!
//! The body may also be a term of [Xet](crate::xet), whose possibly compressed chunks this module unpacks while it
//! receives them.
//!
//! A body that ends early, stalls or stays below the minimum rate is an error. The connection is closed after an error,
//! and also when a body is dropped before its end. If the connection were reused, the unread rest of the body would be
//! mistaken for the next response.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use tokio::time::error::Elapsed;
use tokio::time::timeout;

use super::directory::FileReader;
use super::error::{Error, Result};
use super::response::ResponseHead;
use super::xet::Xet;
use super::xet::decoder::Decoder;
use ossc_base::{Digest, TcpSample};
use ossc_http::Sink;
use ossc_http::chunked::ChunkedDecoder;
use ossc_http::dial::Stream;
use ossc_http::piece_buffer::PieceBuffer;
use ossc_http::request_observer::ObservedRequest;

/// How long to wait for the empty chunk that ends a body in HTTP's chunked encoding.
const LAST_CHUNK_TIMEOUT: Duration = Duration::from_millis(50);
/// Number of bytes of a Xet term that the socket should collect before it wakes the task. Without batching, the task
/// would wake up for each packet of a fast connection.
const TERM_BATCH: usize = 256 << 10;
/// Minimum rate of a body, in bytes per second. Below this rate, another connection is likely to be faster.
///
/// Only the time spent waiting for the network counts. With a request timeout of 20 s, for example, the rate is checked
/// after every 30 s of waiting.
///
/// The minimum is so low that a deliberate bandwidth limit does not trigger it. The lowest limit that OSS lets a user
/// set is 100 KiB/s (`x-oss-traffic-limit`). Even if 50 requests share that limit, each request receives 2 KiB/s.
const MIN_BYTES_PER_SECOND: u64 = 2 << 10;

/// A response whose head has been received, and whose body is still to come.
pub(super) struct Response {
    pub(super) stream: Stream,
    pub(super) head: ResponseHead,
    pub(super) observed: ObservedRequest,
}

/// A response that was checked against its request.
pub(super) struct Received {
    pub(super) response: Response,
    /// Number of bytes of the object that the body delivers.
    pub(super) length: u64,
    /// The value of [`Body::object_digest`].
    pub(super) digest: Option<Digest>,
    /// The value of [`Body::has_checksums`].
    pub(super) has_checksums: bool,
    /// Set if the body is a Xet term.
    pub(super) term: Option<Box<TermReader>>,
}

/// The state for unpacking a body that is a Xet term.
pub(super) struct TermReader {
    pub(super) decoder: Decoder,
    /// The Xet storage of the repository, to which invalid chunks are reported.
    pub(super) xet: Arc<Xet>,
    /// The key of the file that the term belongs to.
    pub(super) key: String,
}

/// The body of a range request while it is being received.
///
/// After an error, the body cannot be read further. If the future of a method is dropped, no byte is lost, and the next
/// call continues at the same position.
#[derive(Default)]
pub struct Body<'a> {
    /// The place in which the caller keeps its idle connection. The connection goes back there after the last byte.
    /// `None` if the connection cannot be reused.
    idle: Option<&'a mut Option<Stream>>,
    /// How long the server may stay silent.
    request_timeout: Duration,
    /// URL of the object, for messages.
    target: String,
    /// The connection. `None` after an error, and after the whole body was received.
    stream: Option<Stream>,
    /// The file to read instead of a connection, if the source is a directory.
    file: Option<FileReader>,
    /// The decoder for HTTP's chunked encoding, if the body uses it. `None` after the last chunk.
    chunks: Option<ChunkedDecoder>,
    term: Option<Box<TermReader>>,
    digest: Option<Digest>,
    has_checksums: bool,
    /// The buffer for bytes that were received but not lent yet.
    pieces: PieceBuffer,
    /// Number of bytes of the range that were not received yet.
    remaining: u64,
    min_rate: MinRateCheck,
    /// When the current wait for bytes began. It is stored here so that the time keeps counting if the waiting future
    /// is dropped.
    waiting_since: Option<Instant>,
    /// The record of the request for metrics and logs. `None` after the request has ended.
    observed: Option<ObservedRequest>,
}

/// Measures the rate of the body. Only the time spent waiting for the network counts, not the time that the consumer
/// takes.
#[derive(Debug, Default)]
struct MinRateCheck {
    bytes: u64,
    waited: Duration,
    /// Waiting time over which the rate is measured.
    window: Duration,
}

impl<'a> Body<'a> {
    /// Wraps a response. The connection is returned to `idle` after the last byte.
    pub(super) fn new(
        idle: &'a mut Option<Stream>,
        target: String,
        received: Received,
        request_timeout: Duration,
    ) -> Self {
        let Received { response, length, digest, has_checksums, term } = received;
        let Response { stream, head, observed } = response;
        Self {
            idle: head.keep_alive.then_some(idle),
            request_timeout,
            target,
            stream: Some(stream),
            chunks: head.is_chunked().then(ChunkedDecoder::default),
            term,
            digest,
            has_checksums,
            remaining: length,
            min_rate: MinRateCheck::new(request_timeout * 3 / 2),
            observed: Some(observed),
            ..Self::default()
        }
    }

    /// Creates a body that consists of the next `length` bytes of a file.
    pub(super) fn from_file(file: FileReader, length: u64, observed: ObservedRequest) -> Self {
        Self {
            file: Some(file),
            observed: Some(observed),
            remaining: length,
            // A file has no checksums that a further request could reveal.
            has_checksums: true,
            ..Self::default()
        }
    }

    /// Whether the response included all checksums that the source has.
    ///
    /// If so, another request would reveal nothing more about the object's digest.
    #[must_use]
    pub fn has_checksums(&self) -> bool {
        self.has_checksums
    }

    /// Digest of the whole object, if the response included it.
    #[must_use]
    pub fn object_digest(&self) -> Option<&Digest> {
        self.digest.as_ref()
    }

    /// Lends the next `max` bytes, or fewer if the buffer (2 MiB) or the range ends first. Returns `None` at the end of
    /// the range.
    pub async fn next(&mut self, max: usize) -> Result<Option<&[u8]>> {
        self.fill(max).await?;
        self.finish_if_received();
        Ok(self.pieces.lend(max))
    }

    /// Receives bytes into the buffer until a call of [`Self::next`] with the same `max` can return without waiting.
    pub async fn fill(&mut self, max: usize) -> Result<()> {
        loop {
            let wanted = self.pieces.missing(max, self.remaining);
            // A read from a file overwrites the buffer. So do not read again until the bytes in the buffer have been
            // lent.
            let has_unlent_file_bytes = self.file.is_some() && !self.received().is_empty();
            if wanted == 0 || has_unlent_file_bytes {
                break;
            }
            if let Err(error) = self.receive(wanted).await {
                return Err(self.fail(error));
            }
        }

        if self.remaining == 0
            && let (Some(chunks), Some(stream)) = (self.chunks.take(), &mut self.stream)
        {
            // All data has arrived, but a chunked body still ends with an empty chunk. Reuse the connection only if
            // that chunk arrives, because otherwise the start of the next response could not be found. The slot `idle`
            // is taken out first, and is put back only on success.
            let idle = self.idle.take();
            let finished = timeout(LAST_CHUNK_TIMEOUT, chunks.finish(stream)).await;
            if matches!(finished, Ok(Ok(()))) {
                self.idle = idle;
            }
        }
        Ok(())
    }

    /// Like [`Self::fill`], but waits only for the first byte, and receives whatever is available.
    ///
    /// If the consumer takes the bytes immediately after each call, no buffer is occupied during the wait for the
    /// network.
    pub async fn fill_some(&mut self, max: usize) -> Result<()> {
        let wanted = self.pieces.missing(max, self.remaining);
        if wanted == 0 || !self.pieces.received().is_empty() {
            return Ok(());
        }
        self.receive(wanted).await.map_err(|error| self.fail(error))
    }

    /// Promises that no later call asks for more than `bytes` at once. If `bytes` is small enough, the body then uses a
    /// smaller buffer.
    pub fn limit_pieces(&mut self, bytes: usize) {
        self.pieces.limit_pieces(bytes);
    }

    /// Whether the bytes on the socket are the object's bytes, without any encoding. Only then is
    /// [`Self::receive_into`] possible.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.chunks.is_none() && self.term.is_none() && self.stream.as_ref().is_some_and(Stream::is_plain)
    }

    /// Passes the next bytes to `sink`, and returns their number. Returns 0 at the end of the range.
    ///
    /// This waits for at least one byte, and passes as many bytes as arrive within a short time, up to `max`. Call it
    /// only if [`Self::is_plain`] is true and [`Self::received`] is empty.
    pub async fn receive_into(&mut self, sink: &mut impl Sink, max: usize) -> Result<usize> {
        let count = self.try_receive_into(sink, max).await.map_err(|error| self.fail(error))?;
        self.finish_if_received();
        Ok(count)
    }

    /// Number of bytes that have arrived and were not lent yet.
    #[must_use]
    pub fn buffered(&self) -> usize {
        let unread = self.stream.as_ref().map_or(0, Stream::unread_bytes);
        let in_decoder = self.term.as_ref().map_or(0, |term| term.decoder.pending);
        self.pieces.received().len() + unread + in_decoder
    }

    /// Whether all bytes were lent.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.remaining == 0 && self.received().is_empty()
    }

    /// Bytes that [`Self::fill`] has received and [`Self::next`] has not lent yet.
    #[must_use]
    pub fn received(&self) -> &[u8] {
        self.pieces.received()
    }

    /// Returns the connection's TCP statistics for the time since the previous sample. Returns `None` after the end of
    /// the body.
    pub fn tcp_sample(&mut self) -> Option<TcpSample> {
        self.stream.as_mut()?.sample()
    }

    /// Limits the TCP receive window of the connection to `bytes`. `None` removes the limit.
    pub fn limit_window(&mut self, bytes: Option<u32>) {
        if let Some(stream) = self.stream.as_mut() {
            stream.limit_window(bytes);
        }
    }

    /// Receives at most `wanted` bytes into the buffer. A read from a file ignores `wanted` and fills the whole buffer.
    async fn receive(&mut self, wanted: usize) -> Result<()> {
        if let Some(file) = &mut self.file {
            let count = file.read(&mut self.pieces, self.remaining).await?;
            // `record` expects the result of a read with a timeout. The outer `Ok` means no timeout, and the inner `Ok`
            // means no I/O error.
            self.record(Ok(Ok(count)))?;
            return Ok(());
        }
        if self.term.is_some() {
            return self.unpack(wanted).await;
        }

        self.wait_readable(wanted).await?;
        let Some(stream) = &mut self.stream else { return Err(self.short_body()) };
        let received = match &mut self.chunks {
            Some(chunks) => {
                timeout(self.request_timeout, self.pieces.receive_chunked(stream, chunks, wanted)).await
            }
            None => timeout(self.request_timeout, self.pieces.receive(stream, wanted)).await,
        };
        self.record(received).map(|_| ())
    }

    /// Receives the chunks of a Xet term until a chunk contains bytes of the range. Puts at most `wanted` of these
    /// bytes into the buffer.
    async fn unpack(&mut self, wanted: usize) -> Result<()> {
        while let (Some(term), Some(stream)) = (&mut self.term, &mut self.stream) {
            if let Some(bytes) = term.decoder.take(wanted) {
                self.pieces.push(bytes);
                self.remaining -= bytes.len() as u64;
                // `packed_left` counts the bytes of the response that are still to come. If the range ends before the
                // response does, do not reuse the connection: those bytes would precede the next response.
                if self.remaining == 0 && term.decoder.packed_left > 0 {
                    self.idle = None;
                }
                return Ok(());
            }

            self.waiting_since.get_or_insert_with(Instant::now);
            if stream.unread_bytes() == 0 {
                let batch = usize::try_from(term.decoder.packed_left).unwrap_or(usize::MAX).min(TERM_BATCH);
                let waited = stream.wait_readable(batch).await;
                waited.map_err(|error| Error::transport(&self.target, "receiving the body", error))?;
            }

            let room = term.decoder.room();
            let received = match &mut self.chunks {
                Some(chunks) => timeout(self.request_timeout, chunks.receive(stream, room)).await,
                None => timeout(self.request_timeout, stream.receive(room)).await,
            };
            // Pass the new bytes to the decoder, which fails if they are not valid chunks. A timeout or a failed read
            // is handled by `record` below.
            if let Ok(Ok(count)) = received
                && let Err(reason) = term.decoder.advance(count)
            {
                let error = Error::protocol(&self.target, format!("Xet: {reason}"));
                // Let later requests fall back from Xet to plain HTTP, where that is possible.
                term.xet.on_failure(&term.key, &error);
                return Err(error);
            }

            self.record(received)?;
            // Let other tasks run. Discarding the chunks before the range may take long, and this loop never yields if
            // the socket always has data.
            tokio::task::coop::consume_budget().await;
        }
        Err(self.short_body())
    }

    async fn try_receive_into(&mut self, sink: &mut impl Sink, max: usize) -> Result<usize> {
        let max = max.min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        if max == 0 {
            return Ok(0);
        }

        self.wait_readable(max).await?;
        let Some(stream) = &mut self.stream else { return Err(self.short_body()) };
        let received = timeout(self.request_timeout, stream.receive_into(sink, max)).await;
        self.record(received)
    }

    async fn wait_readable(&mut self, bytes: usize) -> Result<()> {
        self.waiting_since.get_or_insert_with(Instant::now);
        let Some(stream) = &mut self.stream else { return Err(self.short_body()) };
        let waited = stream.wait_readable(bytes).await;
        waited.map_err(|error| Error::transport(&self.target, "receiving the body", error))
    }

    /// Evaluates the result of one read, updates the counters, and returns the number of bytes.
    ///
    /// The outer error of `received` is a timeout, and the inner error is a failed read. This function also fails if
    /// the body has ended early or is too slow.
    fn record(&mut self, received: Result<io::Result<usize>, Elapsed>) -> Result<usize> {
        let waited = self.waiting_since.take().map_or(Duration::ZERO, |since| since.elapsed());
        let count = match received {
            Ok(Ok(0)) => return Err(self.short_body()),
            Ok(Ok(count)) => count,
            Ok(Err(error)) => return Err(Error::transport(&self.target, "receiving the body", error)),
            Err(_) => return Err(self.stalled(0, self.request_timeout)),
        };

        // For a term, `count` is a number of compressed bytes. `unpack` subtracts the unpacked bytes instead.
        if self.term.is_none() {
            self.remaining = self.remaining.saturating_sub(count as u64);
        }
        if let Some(observed) = &mut self.observed {
            observed.on_bytes(count as u64);
        }

        // `min_rate.record` returns a value only if the body is too slow: the number of bytes in the last window.
        match self.min_rate.record(count as u64, waited) {
            Some(bytes) => Err(self.stalled(bytes, self.min_rate.window)),
            None => Ok(count),
        }
    }

    /// Ends the request after an error. Closes the connection and discards the bytes in the buffer.
    fn fail(&mut self, error: Error) -> Error {
        if let Some(term) = &self.term {
            // Logs only the first failure of Xet.
            term.xet.report(&error);
        }
        self.stream = None;
        self.file = None;
        self.pieces = PieceBuffer::default();
        match self.observed.take() {
            Some(mut observed) => observed.fail(error),
            None => error,
        }
    }

    /// If the last byte was received, ends the request and returns the connection for reuse.
    fn finish_if_received(&mut self) {
        if self.remaining > 0 {
            return;
        }
        if let Some(mut observed) = self.observed.take() {
            observed.finish();
        }
        let stream = self.stream.take();
        let idle = self.idle.take();
        if let (Some(stream), Some(idle)) = (stream, idle) {
            *idle = Some(stream);
        }
    }

    fn short_body(&self) -> Error {
        Error::ShortBody { target: self.target.clone(), missing: self.remaining }
    }

    /// Builds the error for a body that delivered only `bytes` within the time `window`.
    fn stalled(&self, bytes: u64, window: Duration) -> Error {
        Error::Stalled { target: self.target.clone(), bytes, seconds: window.as_secs() }
    }
}

impl fmt::Debug for Body<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Body")
            .field("target", &self.target)
            .field("missing", &self.remaining)
            .finish_non_exhaustive()
    }
}

impl MinRateCheck {
    fn new(window: Duration) -> Self {
        Self { window, ..Self::default() }
    }

    /// Records that `bytes` arrived after a wait of `waited`.
    ///
    /// When the waits add up to `window`, this function checks the rate and starts a new measurement. If the rate was
    /// too low, it returns the number of bytes that arrived during the measurement.
    fn record(&mut self, bytes: u64, waited: Duration) -> Option<u64> {
        self.bytes = self.bytes.saturating_add(bytes);
        self.waited = self.waited.saturating_add(waited);
        if self.waited < self.window {
            return None;
        }

        let bytes = std::mem::take(&mut self.bytes);
        self.waited = Duration::ZERO;
        let min_bytes = MIN_BYTES_PER_SECOND.saturating_mul(self.window.as_secs());
        if bytes < min_bytes { Some(bytes) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn min_rate_check_reports_a_stall_but_not_a_slow_link() {
        let run = |bytes: u64| {
            let mut min_rate = MinRateCheck::new(Duration::from_secs(30));
            (0..60).find_map(|_| min_rate.record(bytes, Duration::from_secs(1)))
        };
        assert_eq!(run(1), Some(30));
        assert_eq!(run(3 << 10), None);
    }
}
