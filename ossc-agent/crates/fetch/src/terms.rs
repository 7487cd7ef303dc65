//! Decides when a request takes a whole term of Xet, and when it gives up.
//!
//! A term has fewer bytes than its blocks, but one connection must read all of its 64 MiB in order. That saves time
//! only on a full link, and costs time at the end, when the file's hash has to catch up with the last terms. Few terms
//! therefore run at a time, and each returns its blocks to plain requests as soon as it holds up a reader or the load.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::connection::Connection;
use super::context::FetchContext;
use super::sync::Lock;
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
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Seconds that the last terms may lose by leaving the link partly idle, beyond the time of one block.
const MAX_LOST_TIME: f64 = 0.2;
/// Terms at a time: two, or one for so many missing bytes, since a long load can afford more.
const MIN_TERMS: (u32, u64) = (2, 512 << 20);
/// A measurement of the rate lasts for so many bytes, within these limits in seconds.
const WINDOW: (f64, f64, f64) = (16e6, 0.5, 5.0);
/// More terms run at a time if the rate falls below this share of the best one.
const MIN_UTILIZATION: f64 = 0.9;

/// Measures a load, and lets only as many terms run at a time as keep the link full.
#[derive(Default)]
pub(super) struct TermLimiter {
    /// About how many bytes have crossed the link, and when the first did.
    bytes: AtomicU64,
    began: OnceLock<Instant>,
    /// Each running term has a clone.
    permit: Arc<()>,
    state: Lock<Limit>,
}

#[derive(Default)]
struct Limit {
    /// The start of the current measurement, in seconds and bytes of the load.
    window: (f64, u64),
    best_rate: f64,
    /// Terms that the link has turned out to need.
    needed: u32,
}

impl Limit {
    /// The number of terms that may run, when the load has `bytes` after `seconds`.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the conversion saturates")]
    fn update(&mut self, seconds: f64, bytes: u64, running: u32, missing: u64) -> u32 {
        let least = u32::try_from(missing / MIN_TERMS.1).unwrap_or(u32::MAX).max(MIN_TERMS.0);
        let elapsed = seconds - self.window.0;
        if elapsed >= (WINDOW.0 * seconds / bytes as f64).clamp(WINDOW.1, WINDOW.2) {
            let rate = bytes.saturating_sub(self.window.1) as f64 / elapsed;
            (self.window, self.best_rate) = ((seconds, bytes), self.best_rate.max(rate));
            if running >= self.needed.max(least) && rate < MIN_UTILIZATION * self.best_rate {
                self.needed = (f64::from(running) * self.best_rate / rate).ceil() as u32;
            }
        }
        self.needed.max(least)
    }
}

impl TermLimiter {
    /// Counts written bytes. Those of a term were about an eighth fewer on the link.
    pub(super) fn on_bytes(&self, bytes: u64, is_term: bool) {
        self.began.get_or_init(Instant::now);
        self.bytes.fetch_add(if is_term { bytes - bytes / 8 } else { bytes }, Ordering::Relaxed);
    }

    fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn seconds(&self) -> f64 {
        self.began.get().map_or(0.0, |began| began.elapsed().as_secs_f64())
    }

    fn running(&self) -> u32 {
        u32::try_from(Arc::strong_count(&self.permit) - 1).unwrap_or(u32::MAX)
    }

    fn limit(&self, missing: u64) -> u32 {
        self.state.with(|limit| limit.update(self.seconds(), self.bytes(), self.running(), missing))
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
    _permit: Arc<()>,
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
    let limiter = &shared.term_limiter;
    let (received, missing) = (limiter.bytes(), queue.missing_bytes());
    let (rate, size) = (received as f64 / limiter.seconds(), received + missing);
    let (is_link_full, connections) = shared.connections.with(|path| (path.is_link_full(), path.limit()));
    let terms = limiter.limit(missing).min(connections);
    // The last bytes come in short requests, while the slowest terms end and are hashed.
    let is_ending = missing as f64 / rate < (2 * u64::from(terms) * TERM_BYTES) as f64 / HASH_RATE;
    if !saves_time(size, rate, terms, shared.threads)
        || is_ending
        || !is_link_full
        || shared.checksums.has_mismatched(file.id())
        || queue.has_short_read()
    {
        return Choice::Fetch(None);
    }
    let is_query_due = |since: Instant| {
        let waited = since.elapsed().as_secs_f64();
        waited < MAX_WAIT.1 && (limiter.running() > 0 || waited < MAX_WAIT.0 * size as f64 / rate)
    };
    let must_wait = || match xet.term_in(object, range) {
        Some(_) => limiter.running() >= limiter.limit(queue.missing_bytes()),
        None => source.xet(object).is_some() && xet.prepare(object, range.start()).is_some_and(is_query_due),
    };
    if must_wait() {
        give_back(shared, extent, priority);
        while must_wait() && !queue.has_short_read() && !queue.is_endgame() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        return Choice::GivenBack;
    }
    let Some(term) = xet.term_in(object, range) else { return Choice::Fetch(None) };
    // The block in which the term ends belongs to the next extent.
    let end = if term.end() == object.size { u64::MAX } else { term.end() / layout.block_size().bytes() };
    let is_extended = queue.extend(extent, end, priority);
    Choice::Fetch(is_extended.then(|| TermRequest {
        priority,
        rate,
        on_time: (Instant::now(), received),
        _permit: Arc::clone(&limiter.permit),
    }))
}

/// Whether terms shorten a load of `size` bytes over a full link of `rate` bytes per second. Finding out how
/// many `connections` they need may cost one measurement.
fn saves_time(size: u64, rate: f64, connections: u32, threads: u32) -> bool {
    let unhashed = size.min(u64::from(connections) * TERM_BYTES) / 2;
    rate <= MAX_RATE_PER_THREAD * f64::from(threads)
        && connections <= MAX_CONNECTIONS
        && SAVING * size as f64 / rate > unhashed as f64 / HASH_RATE + WINDOW.1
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
        let (queue, bytes) = (&shared.queue, shared.term_limiter.bytes());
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
    fn more_terms_run_only_if_those_at_the_limit_leave_the_link_idle() {
        let (mut limit, mut bytes) = (Limit::default(), 0);
        for (second, megabytes, running, missing, expected) in [
            (1.0, 100, 0, 0, 2),
            (2.0, 95, 2, 0, 2),
            (3.0, 10, 1, 0, 2),
            (4.0, 20, 2, 0, 10),
            (5.0, 99, 10, 8 << 30, 16),
        ] {
            bytes += megabytes * 1_000_000;
            assert_eq!(limit.update(second, bytes, running, missing), expected, "second {second}");
        }
    }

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
