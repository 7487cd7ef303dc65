//! Decides when a request takes a whole term of Xet, and when it gives up.
//!
//! A term has fewer bytes than its blocks, but one connection must read all of its 64 MiB in order. That saves time only
//! on a full link, and costs time at the end, when the file's hash has to catch up with the last terms. Such a request
//! therefore returns its blocks to plain requests as soon as it holds up a reader or the load.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::connection::Connection;
use super::context::FetchContext;
use ossc_base::{Extent, Priority};
use ossc_modeldir::File;

/// Size of a full term (huggingface.co/docs/xet/xorb).
const TERM_BYTES: u64 = 64 << 20;
/// Share of the bytes of BF16 weights that Xet saves (docs/bench/xet.md).
const SAVING: f64 = 0.13;
/// Bytes per second of SHA-256 on a processor that has no instructions for it.
const HASH_RATE: f64 = 400e6;
/// Bytes per second that such a processor receives, unpacks, writes and hashes, with time to spare.
const MAX_RATE_PER_THREAD: f64 = 125e6;
/// Most connections with terms, each of which holds a chunk of 128 KiB.
const MAX_CONNECTIONS: u32 = 256;
/// Longest wait for Xet's list of terms: as a share of the load's time, and in seconds.
const MAX_WAIT: (f64, f64) = (0.02, 2.0);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Seconds that the last terms may lose by leaving the link partly idle, beyond the time of one block.
const MAX_LOST_TIME: f64 = 0.2;

/// The bytes that a load has received, and the time of the first.
#[derive(Default)]
pub(super) struct Throughput(AtomicU64, OnceLock<Instant>);

impl Throughput {
    pub(super) fn add(&self, bytes: u64) {
        self.1.get_or_init(Instant::now);
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }

    fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// How to fetch an extent.
pub(super) enum Choice {
    /// As it is, or with a term.
    Fetch(Option<TermRequest>),
    /// The extent is in the queue again, because a term may take it.
    GivenBack,
}

/// A request that has a whole term.
pub(super) struct TermRequest {
    priority: Priority,
    /// Bytes per second of the load before the request.
    rate: f64,
    /// When the load last kept that rate, and its bytes then.
    on_time: (Instant, u64),
}

/// Extends `extent` to the end of a term that begins in it, if that saves time.
pub(super) async fn choose(
    shared: &FetchContext,
    source: &impl Connection,
    file: &File,
    extent: &mut Extent,
    priority: Priority,
) -> Choice {
    let (object, layout, queue) = (file.object(), file.layout(), &shared.queue);
    let Some(xet) = source.xet(object).filter(|_| queue.has_no_peers()) else { return Choice::Fetch(None) };
    let range = layout.range_of_blocks(extent.blocks.clone());
    if xet.is_required(object) {
        // The next extent drops what this one takes of its term, which is less than a block.
        let end = xet.term_end(object, (range.start() + TERM_BYTES).min(object.size - 1)).unwrap_or(0);
        queue.extend(extent, end.div_ceil(layout.block_size().bytes()), priority);
        return Choice::Fetch(None);
    }
    let received = shared.throughput.bytes();
    let (rate, size) = (
        shared
            .throughput
            .1
            .get()
            .map_or(f64::INFINITY, |since| received as f64 / since.elapsed().as_secs_f64()),
        received + queue.missing_bytes(),
    );
    let (is_link_full, connections) = shared.connections.with(|path| (path.is_link_full(), path.limit()));
    if !is_link_full
        || !saves_time(size, rate, connections, shared.threads)
        || shared.checksums.has_mismatched(file.id())
        || queue.has_short_read()
    {
        return Choice::Fetch(None);
    }
    let max_wait = (MAX_WAIT.0 * size as f64 / rate).min(MAX_WAIT.1);
    let must_wait =
        || xet.prepare(object, range.start()).is_some_and(|since| since.elapsed().as_secs_f64() < max_wait);
    if must_wait() {
        give_back(shared, extent, priority);
        while must_wait() && !queue.has_short_read() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        return Choice::GivenBack;
    }
    let Some(term) = xet.term_in(object, range) else { return Choice::Fetch(None) };
    // The block in which the term ends belongs to the next extent.
    let end = if term.end() == object.size { u64::MAX } else { term.end() / layout.block_size().bytes() };
    let is_extended = queue.extend(extent, end, priority);
    Choice::Fetch(is_extended.then(|| TermRequest { priority, rate, on_time: (Instant::now(), received) }))
}

/// Whether terms shorten a load of `size` bytes over a full link of `rate` bytes per second.
fn saves_time(size: u64, rate: f64, connections: u32, threads: u32) -> bool {
    let unhashed = size.min(u64::from(connections) * TERM_BYTES) / 2;
    rate <= MAX_RATE_PER_THREAD * f64::from(threads)
        && connections <= MAX_CONNECTIONS
        && SAVING * size as f64 / rate > unhashed as f64 / HASH_RATE
}

/// Returns an extent to the queue, where planned blocks keep their turn.
fn give_back(shared: &FetchContext, extent: &Extent, priority: Priority) {
    shared.queue.give_back(extent);
    if priority == Priority::Planned {
        shared.queue.with_scheduler(|scheduler| scheduler.plan_first(extent.file, extent.blocks.clone()));
    }
}

impl TermRequest {
    /// Returns the `remaining` blocks to the queue if a reader, peers or idle connections need them. True if it did.
    pub(super) fn preempt(&mut self, shared: &FetchContext, remaining: &Extent, block_bytes: u64) -> bool {
        let (queue, bytes) = (&shared.queue, shared.throughput.bytes());
        let lost = self.on_time.0.elapsed().as_secs_f64() - (bytes - self.on_time.1) as f64 / self.rate;
        let is_behind = lost > 0.0 && queue.has_idle_connections();
        if !is_behind {
            self.on_time = (Instant::now(), bytes);
        }
        let is_late = is_behind && lost > MAX_LOST_TIME + block_bytes as f64 / self.rate;
        let is_needed = is_late || queue.has_short_read() || !queue.has_no_peers();
        if is_needed {
            give_back(shared, remaining, self.priority);
        }
        is_needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_are_for_links_that_are_slower_than_the_processors() {
        for (gigabytes, megabytes_per_second, connections, threads, expected) in [
            (1, 12.5, 64, 1, true),
            (16, 120.0, 32, 2, true),
            (2, 300.0, 64, 8, false),
            (140, 600.0, 16, 2, false),
            (140, 600.0, 16, 8, true),
            (140, 25.0, 900, 8, false),
            (664, 12_500.0, 64, 64, false),
        ] {
            let found = saves_time(gigabytes << 30, megabytes_per_second * 1e6, connections, threads);
            assert_eq!(found, expected, "{gigabytes} GB at {megabytes_per_second} MB/s");
        }
    }
}
