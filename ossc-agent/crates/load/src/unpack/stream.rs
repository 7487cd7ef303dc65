//! Fetches a layer in parallel ranges, and passes them on in order.

use std::cell::RefCell;
use std::io::{self, BufRead, Read};
use std::num::NonZeroU64;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use ring::digest::{Context, SHA256};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::error::{Error, Result};
use crate::runtime::{IDLE_TIMEOUT, runtime};
use ossc_base::{Backoff, ByteRange, Nic, Object, error_chain, lock};
use ossc_origin::{Client, Connection, Error as OriginError};
use ossc_spec::LoadSpec;

/// Bytes of a range, and most ranges of all layers in memory. At a round trip of 100 ms, they bring more than a decoder of gzip takes.
const RANGE_BYTES: usize = 2 << 20;
const MAX_RANGES: usize = 24;
/// A layer begins with ranges of this size, so that its decoder works while TCP is still in its slow start.
const FIRST_RANGE_BYTES: u64 = 256 << 10;
/// Pauses between the tries of a range.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(4));

/// The ranges of a layer. Each has half as many bytes as all before it, within the limits.
fn ranges_of(size: u64) -> impl Iterator<Item = ByteRange> {
    let at = move |start: u64| {
        let length =
            (start / 2).next_multiple_of(FIRST_RANGE_BYTES).clamp(FIRST_RANGE_BYTES, RANGE_BYTES as u64);
        (start < size).then(|| ByteRange::at(start, length).clip(size))
    };
    std::iter::successors(at(0), move |range| at(range.end()))
}

/// Connections of a layer among layers of `total` bytes. They end together then, and no connection is idle long enough to lose its
/// congestion window (RFC 5681, section 4.1).
pub(super) fn connections_for(size: u64, total: u64) -> usize {
    let share = size.saturating_mul(MAX_RANGES as u64).div_ceil(total.max(1));
    usize::try_from(share).unwrap_or(MAX_RANGES).max(2)
}

/// What the layers of a load share.
#[derive(Debug)]
pub(super) struct Streams {
    pub(super) client: Client,
    /// Bytes that have arrived.
    pub(super) fetched: AtomicU64,
    /// Bytes that were requested, for the rate limit.
    requested: AtomicU64,
    rate_limit: Option<NonZeroU64>,
    started: Instant,
    nics: Vec<Nic>,
    /// Most connections of a layer.
    connections: usize,
    /// How long a range may fail.
    timeout: Duration,
    /// A permit for each range in memory.
    memory: Arc<Semaphore>,
    buffers: Arc<BufferPool>,
    /// Closed when the load ends.
    stopped: watch::Receiver<()>,
}

/// The buffers that no piece uses. A new one would cost a page fault for each 4 KiB.
type BufferPool = Mutex<Vec<Vec<u8>>>;

/// The kind of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    Range,
    /// Its failures are logged.
    ReportingRange,
    /// The server may ignore the range, and send the whole layer.
    Rest,
}

/// The next bytes of a layer.
#[derive(Debug)]
struct Piece {
    bytes: Vec<u8>,
    pool: Arc<BufferPool>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Piece {
    fn drop(&mut self) {
        self.bytes.clear();
        lock(&self.pool).push(std::mem::take(&mut self.bytes));
    }
}

/// The bytes of a layer, in order. They end early after an error.
#[derive(Debug)]
pub(super) struct LayerReader {
    pieces: UnboundedReceiver<Piece>,
    current: Option<Piece>,
    position: usize,
}

impl BufRead for LayerReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.current.as_ref().is_none_or(|piece| self.position == piece.bytes.len()) {
            // The next piece may need the memory of this one.
            self.current = None;
            (self.current, self.position) = (self.pieces.blocking_recv(), 0);
        }
        Ok(self.current.as_ref().and_then(|piece| piece.bytes.get(self.position..)).unwrap_or_default())
    }

    fn consume(&mut self, count: usize) {
        self.position += count;
    }
}

impl Read for LayerReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}

/// The receiving end of a layer.
struct Sink {
    pieces: UnboundedSender<Piece>,
    /// That of ring is twice as fast as that of sha2 on a processor without SHA instructions.
    hasher: Context,
}

impl Sink {
    fn send(&mut self, piece: Piece) {
        self.hasher.update(&piece.bytes);
        // The fetch notices that the reader has gone.
        self.pieces.send(piece).ok();
    }
}

impl Streams {
    pub(super) fn new(spec: &LoadSpec, client: &Client, stopped: watch::Receiver<()>) -> Self {
        let settings = &spec.fetch;
        Self {
            client: client.clone(),
            fetched: AtomicU64::new(0),
            requested: AtomicU64::new(0),
            rate_limit: settings.bandwidth_limit.into_iter().chain(settings.origin_max_rate).min(),
            started: Instant::now(),
            nics: settings.nics.clone(),
            connections: MAX_RANGES.min(settings.max_connections.get() as usize),
            timeout: settings.reader_timeout.unwrap_or(IDLE_TIMEOUT).min(IDLE_TIMEOUT),
            memory: Arc::new(Semaphore::new(MAX_RANGES)),
            buffers: Arc::default(),
            stopped,
        }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.has_changed().is_err()
    }

    /// Fetches a layer on a further thread, while `consume` reads it. Also returns whether the layer has its digest, which is known only
    /// if `consume` succeeds.
    pub(super) fn read<T, E>(
        &self,
        layer: &Object,
        connections: usize,
        consume: impl FnOnce(&mut LayerReader) -> Result<T, E>,
    ) -> Result<(bool, Result<T, E>)> {
        let (sender, pieces) = unbounded_channel();
        let fetch = move || {
            let (mut stopped, closed) = (self.stopped.clone(), sender.clone());
            runtime()?.block_on(async {
                tokio::select! {
                    biased;
                    _ = stopped.changed() => Err(ossc_sys::Error::context("unpack a layer")(io::Error::from(io::ErrorKind::Interrupted)).into()),
                    () = closed.closed() => Ok(false),
                    result = self.fetch(layer, connections.min(self.connections), sender) => result.map_err(Error::from),
                }
            })
        };
        let failed = || ossc_sys::Error::context("run the thread that fetches a layer");
        thread::scope(|scope| {
            let fetching = thread::Builder::new()
                .name("ossc-layer".into())
                .spawn_scoped(scope, fetch)
                .map_err(failed())?;
            let mut reader = LayerReader { pieces, current: None, position: 0 };
            let consumed = consume(&mut reader);
            if consumed.is_ok() {
                // The digest also covers what follows the archive.
                io::copy(&mut reader, &mut io::sink()).ok();
            }
            drop(reader);
            let has_digest =
                fetching.join().map_err(|_| io::Error::other("it panicked")).map_err(failed())??;
            Ok((has_digest, consumed))
        })
    }

    /// Returns whether the bytes have the digest of the layer.
    async fn fetch(
        &self,
        layer: &Object,
        connections: usize,
        pieces: UnboundedSender<Piece>,
    ) -> Result<bool, OriginError> {
        let (mut sink, mut sent) = (Sink { pieces, hasher: Context::new(&SHA256) }, 0);
        let idle = RefCell::new(Vec::new());
        let fetch_range = async |(index, range): (usize, ByteRange), mut piece: Piece| {
            let nic = self.nics.get(index % self.nics.len().max(1)).cloned();
            let connection = idle.borrow_mut().pop();
            let mut connection = connection.unwrap_or_else(|| self.client.connection(nic));
            self.pace(range.len()).await;
            // One of the parallel ranges speaks for all.
            let request =
                if index.is_multiple_of(connections) { Request::ReportingRange } else { Request::Range };
            self.receive(&mut connection, layer, range, request, async |bytes| {
                piece.bytes.extend_from_slice(bytes)
            })
            .await?;
            idle.borrow_mut().push(connection);
            Ok(piece)
        };
        {
            // The permits are taken in the order of the ranges, so that the first one never waits for later ones.
            let ranges = stream::iter(ranges_of(layer.size).enumerate());
            let permitted = ranges.filter_map(async |range| Some((range, self.empty_piece().await?)));
            let mut ranges =
                pin!(permitted.map(|(range, piece)| fetch_range(range, piece)).buffered(connections));
            while let Some(piece) = ranges.next().await {
                match piece {
                    Ok(piece) => {
                        sent += piece.bytes.len() as u64;
                        sink.send(piece);
                    }
                    Err(OriginError::NoRanges { .. }) => break,
                    Err(error) => return Err(error),
                }
            }
        }
        // The rest is for a server without ranges.
        let send = async |bytes: &[u8]| {
            self.pace(bytes.len() as u64).await;
            if let Some(mut piece) = self.empty_piece().await {
                piece.bytes.extend_from_slice(bytes);
                sink.send(piece);
            }
        };
        self.receive(
            &mut self.client.connection(None),
            layer,
            ByteRange::new(sent, layer.size),
            Request::Rest,
            send,
        )
        .await?;
        Ok(layer.digest.as_ref().is_some_and(|digest| *digest.value() == *sink.hasher.finish().as_ref()))
    }

    async fn empty_piece(&self) -> Option<Piece> {
        let permit = Arc::clone(&self.memory).acquire_owned().await.ok()?;
        let bytes = lock(&self.buffers).pop().unwrap_or_else(|| Vec::with_capacity(RANGE_BYTES));
        Some(Piece { bytes, pool: Arc::clone(&self.buffers), _permit: permit })
    }

    /// Waits until the rate limit allows the bytes before these.
    async fn pace(&self, bytes: u64) {
        if let Some(rate) = self.rate_limit {
            let millis = self.requested.fetch_add(bytes, Ordering::Relaxed).saturating_mul(1000) / rate;
            tokio::time::sleep(Duration::from_millis(millis).saturating_sub(self.started.elapsed())).await;
        }
    }

    /// Passes the bytes of a range to `take`, and requests the rest again after a failure.
    async fn receive(
        &self,
        connection: &mut Connection,
        layer: &Object,
        mut range: ByteRange,
        request: Request,
        mut take: impl AsyncFnMut(&[u8]),
    ) -> Result<(), OriginError> {
        let (mut failures, mut last_byte) = (0, Instant::now());
        while !range.is_empty() {
            let attempt = async {
                if request == Request::Rest {
                    connection.accept_whole_object();
                }
                let mut body = connection.get(layer, range).await?;
                while let Some(piece) = body.next(RANGE_BYTES / 16).await? {
                    take(piece).await;
                    self.fetched.fetch_add(piece.len() as u64, Ordering::Relaxed);
                    range = ByteRange::new(range.start() + piece.len() as u64, range.end());
                    (failures, last_byte) = (0, Instant::now());
                }
                Ok::<_, OriginError>(())
            };
            let Err(error) = attempt.await else { break };
            if !error.is_retryable()
                || matches!(error, OriginError::NoRanges { .. })
                || last_byte.elapsed() > self.timeout
            {
                return Err(error);
            }
            if failures == 4 && request != Request::Range {
                tracing::warn!(
                    event = "requests_failing",
                    cause = error_chain(&error),
                    "requests for a layer fail; trying again"
                );
            }
            tokio::time::sleep(BACKOFF.delay(failures, 0.5)).await;
            failures += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_begin_small_and_cover_the_layer() {
        for size in [0, 1, FIRST_RANGE_BYTES, (100 << 20) + 7] {
            let mut end = 0;
            for range in ranges_of(size) {
                assert!(range.start() == end && (1..=RANGE_BYTES as u64).contains(&range.len()), "{range:?}");
                end = range.end();
            }
            assert_eq!(end, size);
        }
        let lengths = [0, 40].map(|index| ranges_of(1 << 30).nth(index).unwrap().len());
        assert_eq!(lengths, [FIRST_RANGE_BYTES, RANGE_BYTES as u64]);
    }

    #[test]
    fn layers_share_the_connections_by_size() {
        assert_eq!([1000, 250, 1].map(|size| connections_for(size, 1000)), [24, 6, 2]);
    }
}
