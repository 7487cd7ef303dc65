//! Turns the parallel download of a container image's layers into sequential streams of bytes.
//!
//! A layer is an archive, and its decoder needs the bytes in order. The [fetcher](ossc_fetch) uses many connections,
//! and delivers the blocks in any order. So each layer's reader asks the fetcher only for a *window* of blocks ahead of
//! its position. If the next block has not arrived, the reader demands it, which makes the block urgent.
//!
//! A layer is never stored. Its blocks stay in memory until they are read, so the windows bound the memory. The fetcher
//! is the same as for ordinary files, so retries, rate limits and metrics work as in any other download.

use std::io::{self, BufRead, Read};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, channel, sync_channel};
use std::thread;
use std::time::Duration;

use tokio::sync::mpsc::unbounded_channel;

use crate::error::Result;
use crate::runtime::IDLE_TIMEOUT;
use ossc_base::{BlockIndex, Object};
use ossc_fetch::{FetchError, Fetcher};
use ossc_modeldir::{File, ModelFiles, StreamedBlock, UnpackedFiles};
use ossc_origin::Client;
use ossc_spec::LoadSpec;
use ossc_sys::sha256::Sha256;
use ossc_telemetry::metrics::RequestMetrics;

/// The maximum number of layers that are unpacked at a time. More would not be faster, because this many decoders
/// already consume blocks faster than the network delivers them.
pub(super) const MAX_PARALLEL_LAYERS: usize = 8;
/// The total number of 2 MiB blocks in all windows. At a round trip of 100 ms, these 48 MiB allow 480 MiB/s, which is
/// more than a gzip decoder consumes.
const MAX_BLOCKS: NonZeroU32 = NonZeroU32::new(24).unwrap();
/// The smallest window: one block is decoded while the next one arrives.
const MIN_WINDOW: u64 = 2;

/// The layers that a load unpacks, and their fetcher.
#[derive(Debug)]
pub struct LayerStreams {
    /// One file for each layer, which keeps its blocks only in memory. These files do not lock the model directory.
    pub model: Arc<ModelFiles>,
    /// The fetcher that downloads the layers.
    pub fetcher: Fetcher,
    /// Counts the requests to the source.
    pub requests: RequestMetrics,
    /// The sources of the load, for messages.
    pub(super) url: String,
}

impl LayerStreams {
    /// Starts the fetch threads. The caller must read the `layers` in the given order, [`MAX_PARALLEL_LAYERS`] at a
    /// time.
    pub(super) fn start(
        spec: &LoadSpec,
        client: &Client,
        files: &UnpackedFiles,
        layers: Vec<Object>,
    ) -> Result<Self> {
        let model = Arc::new(files.streams(layers)?);
        let settings = ossc_fetch::FetchConfig {
            // Use at most one connection per block. Additional connections would often be idle, and TCP slows a
            // connection down after it was idle (RFC 5681, section 4.1).
            max_connections: spec.fetch.max_connections.min(MAX_BLOCKS),
            // Give up early: no program is blocked on the files yet, so a failure loses nothing.
            reader_timeout: Some(spec.fetch.reader_timeout.unwrap_or(IDLE_TIMEOUT).min(IDLE_TIMEOUT)),
            // If the store refuses a request, fail at once instead of waiting for better credentials.
            refusal_timeout: Duration::ZERO,
            ..spec.fetch.clone()
        };

        // The fetcher gets no peers (`None`), and a channel for its events that has no receiver. The events are not
        // needed, because a `LayerReader` learns of a failure from the result of its own request.
        let fetcher =
            Fetcher::start(&settings, Arc::clone(&model), client.clone(), None, unbounded_channel().0)?;
        Ok(Self { model, fetcher, requests: client.metrics(), url: spec.urls() })
    }

    /// Lets `consume` read a layer from its start, while another thread hashes the layer.
    ///
    /// Returns whether the layer's digest matches, and the result of `consume`. The first value is meaningful only if
    /// `consume` succeeded.
    pub(super) fn read<T, E>(
        &self,
        layer: &File,
        consume: impl FnOnce(&mut LayerReader<'_>) -> Result<T, E>,
    ) -> Result<(bool, Result<T, E>)> {
        // Discard the blocks of any earlier attempt to read this layer.
        layer.rewind();

        // The channel has no buffer, so blocks cannot pile up in memory if hashing is slower than decoding.
        let (hasher, blocks) = sync_channel::<Arc<StreamedBlock>>(0);
        let hash = move || {
            let mut hash = Sha256::default();
            for block in blocks {
                hash.update(&block);
            }
            hash.finish()
        };
        let failed = || ossc_sys::Error::context("run the thread that hashes a layer");
        let hashing = thread::Builder::new().name("ossc-layer".into()).spawn(hash).map_err(failed())?;

        let mut reader = LayerReader {
            streams: self,
            layer,
            hasher,
            next: 0,
            planned: 0,
            current: None,
            position: 0,
            failure: None,
        };

        let consumed = consume(&mut reader);
        if consumed.is_ok() {
            // Read to the end, because the digest also covers any bytes after the end of the archive. The result can be
            // ignored, because the reader keeps any error in `failure`.
            io::copy(&mut reader, &mut io::sink()).ok();
        }
        if let Some(failure) = reader.failure.take() {
            return Err(failure.to_origin_error(&self.url).into());
        }

        // Dropping the reader closes the channel, which lets the hashing thread finish.
        drop(reader);
        let computed_digest = hashing.join().map_err(|_| io::Error::other("it panicked")).map_err(failed())?;
        let matches_digest =
            layer.object().digest.as_ref().is_some_and(|digest| *digest.value() == *computed_digest);
        Ok((matches_digest, consumed))
    }

    /// The number of blocks in this layer's window, given the other layers that are being read.
    fn window_of(&self, layer: &File) -> u32 {
        let active = self.model.files().iter().filter(|file| !file.is_complete()).take(MAX_PARALLEL_LAYERS);
        window(layer.size(), &Vec::from_iter(active.map(|file| file.size())))
    }
}

/// The number of blocks that a layer of this size may have in memory.
///
/// `active` holds the sizes of the layers that are being read. Each layer receives [`MIN_WINDOW`] blocks. The rest of
/// [`MAX_BLOCKS`] is divided in proportion to the sizes, so that the layers finish at the same time.
fn window(size: u64, active: &[u64]) -> u32 {
    let shared = u64::from(MAX_BLOCKS.get()).saturating_sub(MIN_WINDOW * active.len() as u64);
    let total_size = active.iter().sum::<u64>().max(size).max(1);
    let share = size.saturating_mul(shared) / total_size;
    u32::try_from(MIN_WINDOW + share).unwrap_or(MAX_BLOCKS.get())
}

/// Reads the bytes of a layer in order.
///
/// A failed download looks like an early end of the layer. `LayerStreams::read` then finds the error in `failure`.
#[derive(Debug)]
pub(super) struct LayerReader<'a> {
    streams: &'a LayerStreams,
    layer: &'a File,
    /// Passes each block to the thread that computes the layer's digest.
    hasher: SyncSender<Arc<StreamedBlock>>,
    /// The index of the block after `current`.
    next: u32,
    /// The index of the first block that the fetcher has not been asked for.
    planned: u32,
    current: Option<Arc<StreamedBlock>>,
    /// Bytes of `current` that are consumed.
    position: usize,
    failure: Option<FetchError>,
}

impl LayerReader<'_> {
    /// Moves the window on, and waits for the next block. Returns `None` at the end of the layer, or after a failure.
    fn next_block(&mut self) -> Option<Arc<StreamedBlock>> {
        let fetcher = &self.streams.fetcher;
        let id = self.layer.id();
        let layout = self.layer.layout();

        let end = self.next.saturating_add(self.streams.window_of(self.layer)).min(layout.block_count());
        for block in self.planned..end {
            // The callback `drop` ignores the outcome. If the block fails, the loop below requests it again.
            fetcher.plan_then(id, layout.range_of(BlockIndex(block)), Box::new(drop));
        }
        self.planned = self.planned.max(end);

        // The window is empty only at the end of the layer.
        while self.next < end && self.failure.is_none() {
            if let Some(block) = self.layer.take_block(BlockIndex(self.next)).map(Arc::new) {
                self.next += 1;
                // Sending fails only if the hashing thread has panicked, which `LayerStreams::read` reports.
                self.hasher.send(Arc::clone(&block)).ok();
                return Some(block);
            }

            // The block has not arrived yet. Demand it, wait for the outcome, and then try again.
            let (done, result) = channel();
            fetcher.demand(
                id,
                layout.range_of(BlockIndex(self.next)),
                Box::new(move |outcome| drop(done.send(outcome))),
            );
            let Ok(outcome) = result.recv() else { return None };
            self.failure = outcome.err();
        }
        None
    }
}

impl BufRead for LayerReader<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.current.as_ref().is_none_or(|block| self.position == block.len()) {
            // Drop the current block first, because the next block may need its memory.
            self.current = None;
            self.current = self.next_block();
            self.position = 0;
        }
        Ok(self.current.as_ref().and_then(|block| block.get(self.position..)).unwrap_or_default())
    }

    fn consume(&mut self, count: usize) {
        self.position += count;
    }
}

impl Read for LayerReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layers_share_the_blocks_by_size() {
        let windows = |sizes: &[u64]| Vec::from_iter(sizes.iter().map(|size| window(*size, sizes)));
        assert_eq!(windows(&[1000]), [24]);
        assert_eq!(windows(&[750, 250, 0]), [15, 6, 2]);
        assert_eq!(windows(&[7; MAX_PARALLEL_LAYERS]), [3; MAX_PARALLEL_LAYERS]);
    }
}
