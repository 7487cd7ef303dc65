//! The bytes of a range of an object, lent to the consumer piece by piece.
//!
//! The bytes come from a connection or a file into `piece_buffer`. With plain HTTP, a [`Sink`] can receive them without
//! a buffer.
//!
//! A body that ends early, stalls or stays below the minimum rate is an error. After an error, and when a body is
//! dropped before its end, the connection is closed, because the next response could not be told from the rest of the
//! body.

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

/// Timeout for the end of a chunked body.
const CHUNKS_TIMEOUT: Duration = Duration::from_millis(50);
/// Bytes of a term to wait for at once, so that a fast connection does not wake up for each packet.
const TERM_BATCH: usize = 256 << 10;
/// Minimum rate in bytes per second, measured over 1.5 request timeouts of waiting. Below it, another connection does
/// better. It is far below the lowest throttle that OSS lets a user set, 100 KiB/s (`x-oss-traffic-limit`), even if 50
/// requests share that.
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
    /// See [`Body::object_digest`] and [`Body::has_checksums`].
    pub(super) digest: (Option<Digest>, bool),
    pub(super) term: Option<Box<TermReader>>,
}

/// Unpacks a body that is a term of Xet, and reports invalid chunks of the file `key`.
pub(super) struct TermReader {
    pub(super) decoder: Decoder,
    pub(super) xet: Arc<Xet>,
    pub(super) key: String,
}

/// A range while it is received. An error is final. If a future is dropped, no byte is lost: the next call continues.
#[derive(Default)]
pub struct Body<'a> {
    /// Where the connection is returned after the whole body. `None` if it cannot serve another request.
    idle: Option<&'a mut Option<Stream>>,
    /// How long the server may stay silent.
    request_timeout: Duration,
    target: String,
    /// None after the whole body was received and the connection returned, or after an error.
    stream: Option<Stream>,
    /// The file that is read in place of a connection.
    file: Option<FileReader>,
    /// Present if the body arrives in chunks, until the last one has ended.
    chunks: Option<ChunkedDecoder>,
    term: Option<Box<TermReader>>,
    digest: Option<Digest>,
    has_checksums: bool,
    pieces: PieceBuffer,
    /// Bytes that were not received yet.
    remaining: u64,
    min_rate: MinRateCheck,
    /// Start of the wait for the next bytes, which goes on if its future is dropped.
    waiting_since: Option<Instant>,
    /// None after the request has ended.
    observed: Option<ObservedRequest>,
}

/// Measures the rate of the body. Only time spent waiting for the network counts, not the consumer's.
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
        let Received { response, length, digest: (digest, has_checksums), term } = received;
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

    /// The next `length` bytes of a file.
    pub(super) fn from_file(file: FileReader, length: u64, observed: ObservedRequest) -> Self {
        Self {
            file: Some(file),
            observed: Some(observed),
            remaining: length,
            has_checksums: true,
            ..Self::default()
        }
    }

    /// Whether another request would reveal nothing more about the digest of the object.
    #[must_use]
    pub fn has_checksums(&self) -> bool {
        self.has_checksums
    }

    /// Digest of the whole object, if the response included it.
    #[must_use]
    pub fn object_digest(&self) -> Option<&Digest> {
        self.digest.as_ref()
    }

    /// Lends the next bytes from a buffer: `max`, or as many as remain in the buffer (2 MiB) or the range. Returns
    /// `None` at the end of the range.
    pub async fn next(&mut self, max: usize) -> Result<Option<&[u8]>> {
        self.fill(max).await?;
        self.finish_if_received();
        Ok(self.pieces.lend(max))
    }

    /// Waits for the bytes that `next` returns for the same `max`; `next` then returns at once.
    pub async fn fill(&mut self, max: usize) -> Result<()> {
        loop {
            let wanted = self.pieces.missing(max, self.remaining);
            if wanted == 0 || self.file.is_some() && !self.received().is_empty() {
                break;
            }
            if let Err(error) = self.receive(wanted).await {
                return Err(self.fail(error));
            }
        }

        if self.remaining == 0
            && let (Some(chunks), Some(stream)) = (self.chunks.take(), &mut self.stream)
        {
            // Without the end of the chunks, the next response could not be found.
            let idle = self.idle.take();
            let finished = timeout(CHUNKS_TIMEOUT, chunks.finish(stream)).await;
            if matches!(finished, Ok(Ok(()))) {
                self.idle = idle;
            }
        }
        Ok(())
    }

    /// Waits for the first of these bytes, and receives those that are available. A consumer that takes them at once
    /// holds no buffer while it waits.
    pub async fn fill_some(&mut self, max: usize) -> Result<()> {
        let wanted = self.pieces.missing(max, self.remaining);
        if wanted == 0 || !self.pieces.received().is_empty() {
            return Ok(());
        }
        self.receive(wanted).await.map_err(|error| self.fail(error))
    }

    /// Announces that no call will ask for more bytes at once, so that a small buffer may do.
    pub fn limit_pieces(&mut self, bytes: usize) {
        self.pieces.limit_pieces(bytes);
    }

    /// Whether [`Self::receive_into`] is possible.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.chunks.is_none() && self.term.is_none() && self.stream.as_ref().is_some_and(Stream::is_plain)
    }

    /// Passes the next bytes to `sink`: at least one and at most `max`, as many as arrive soon. Returns 0 at the end of
    /// the range. Only for a body that [`Self::is_plain`], and not while [`Self::received`] returns bytes.
    pub async fn receive_into(&mut self, sink: &mut impl Sink, max: usize) -> Result<usize> {
        let count = self.try_receive_into(sink, max).await.map_err(|error| self.fail(error))?;
        self.finish_if_received();
        Ok(count)
    }

    /// Number of bytes that have arrived and were not lent yet.
    #[must_use]
    pub fn buffered(&self) -> usize {
        let unread = self.stream.as_ref().map_or(0, Stream::unread_bytes);
        self.pieces.received().len() + unread + self.term.as_ref().map_or(0, |term| term.decoder.pending)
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

    /// What TCP has received since the last sample of the connection. `None` after the end of the body.
    pub fn tcp_sample(&mut self) -> Option<TcpSample> {
        self.stream.as_mut()?.sample()
    }

    /// Limits the receive window of the connection to this many bytes, or lifts the limit.
    pub fn limit_window(&mut self, bytes: Option<u32>) {
        if let Some(stream) = self.stream.as_mut() {
            stream.limit_window(bytes);
        }
    }

    /// Receives at most `wanted` bytes into the buffer. A file fills the whole buffer.
    async fn receive(&mut self, wanted: usize) -> Result<()> {
        if let Some(file) = &mut self.file {
            let count = file.read(&mut self.pieces, self.remaining).await?;
            return self.record(Ok(Ok(count))).map(|_| ());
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

    /// Receives chunks of a term until one contains bytes of the range, and puts at most `wanted` of them into the
    /// buffer.
    async fn unpack(&mut self, wanted: usize) -> Result<()> {
        while let (Some(term), Some(stream)) = (&mut self.term, &mut self.stream) {
            if let Some(bytes) = term.decoder.take(wanted) {
                self.pieces.push(bytes);
                self.remaining -= bytes.len() as u64;
                // Do not reuse the connection if the rest of this response would precede the next one.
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

            let received = timeout(self.request_timeout, stream.receive(term.decoder.room())).await;
            if let Ok(Ok(count)) = received
                && let Err(reason) = term.decoder.advance(count)
            {
                let error = Error::protocol(&self.target, format!("Xet: {reason}"));
                term.xet.on_failure(&term.key, &error);
                return Err(error);
            }

            self.record(received)?;
            // Dropping the start of a term may take long, and the socket may never run empty.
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

    /// Records received bytes, and returns their number.
    fn record(&mut self, received: Result<io::Result<usize>, Elapsed>) -> Result<usize> {
        let waited = self.waiting_since.take().map_or(Duration::ZERO, |since| since.elapsed());
        let count = match received {
            Ok(Ok(0)) => return Err(self.short_body()),
            Ok(Ok(count)) => count,
            Ok(Err(error)) => return Err(Error::transport(&self.target, "receiving the body", error)),
            Err(_) => return Err(self.stalled(0, self.request_timeout)),
        };

        if self.term.is_none() {
            self.remaining = self.remaining.saturating_sub(count as u64);
        }
        if let Some(observed) = &mut self.observed {
            observed.on_bytes(count as u64);
        }

        match self.min_rate.record(count as u64, waited) {
            Some(bytes) => Err(self.stalled(bytes, self.min_rate.window)),
            None => Ok(count),
        }
    }

    /// Ends the request after an error: neither the connection nor the bytes in the buffer are used.
    fn fail(&mut self, error: Error) -> Error {
        if let Some(term) = &self.term {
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

    /// Ends the request, and returns the connection, after the last byte.
    fn finish_if_received(&mut self) {
        if self.remaining > 0 {
            return;
        }
        if let Some(mut observed) = self.observed.take() {
            observed.finish();
        }
        if let Some((stream, idle)) = self.stream.take().zip(self.idle.take()) {
            *idle = Some(stream);
        }
    }

    fn short_body(&self) -> Error {
        Error::ShortBody { target: self.target.clone(), missing: self.remaining }
    }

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

    /// Adds bytes that took `waited`. If a window ends below the minimum rate, returns the bytes of the window.
    fn record(&mut self, bytes: u64, waited: Duration) -> Option<u64> {
        self.bytes = self.bytes.saturating_add(bytes);
        self.waited = self.waited.saturating_add(waited);
        if self.waited < self.window {
            return None;
        }

        let bytes = std::mem::take(&mut self.bytes);
        self.waited = Duration::ZERO;
        (bytes < MIN_BYTES_PER_SECOND.saturating_mul(self.window.as_secs())).then_some(bytes)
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
