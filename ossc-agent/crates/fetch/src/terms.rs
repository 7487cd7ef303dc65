//! Decides when to download compressed pieces of a file from Hugging Face's storage, Xet.
//!
//! A connection takes an [extent](ossc_base::Extent) from the queue. It can fetch the extent with a *plain request* for
//! the uncompressed bytes. If the file is in Xet, the connection can instead fetch a term, a compressed piece of the
//! file of up to 64 MiB.
//!
//! A term transfers fewer bytes, but one connection must read the whole term in order. So a term saves time only if the
//! network link is the bottleneck. Terms also cost time at the end of the load. A file is hashed in order, so terms
//! that arrive in parallel leave bytes to be hashed afterwards.
//!
//! For these reasons, few terms run at a time (see `term_limiter`). They run in different files if the order of the
//! load allows it, and a connection continues with the next term of its file.
//!
//! A term's blocks go back to the queue, for plain requests, as soon as the term delays the load or a reader. All terms
//! end if Xet turns out slower than plain requests (see `faster_way`). Terms are also not chosen while
//! [peers](ossc_peer) share the download block by block.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::connection::{Body, Connection};
use super::context::FetchContext;
use super::faster_way::FetchWay;
use super::sync::Lock;
use ossc_base::{BlockIndex, Extent, FileId, Priority};
use ossc_modeldir::File;
use ossc_origin::Xet;

/// Size of a full term (huggingface.co/docs/xet/xorb).
const TERM_BYTES: u64 = 64 << 20;
/// Fraction of the bytes of BF16 weights that Xet's compression saves (docs/bench/sources.md).
const SAVING: f64 = 0.13;
/// Bytes per second of SHA-256 on a CPU without SHA instructions.
const HASH_RATE: f64 = 400e6;
/// Bytes per second that a CPU without SHA instructions can receive, unpack, write and hash, with time to spare.
const MAX_RATE_PER_THREAD: f64 = 125e6;
/// Maximum number of connections that fetch terms. Each of them holds a chunk of 128 KiB.
const MAX_CONNECTIONS: u32 = 256;
/// Longest wait for Xet's list of terms. Other requests use the link during the wait.
const MAX_QUERY_WAIT: Duration = Duration::from_secs(1);
/// Number of files after the current file whose terms are listed in advance.
const PREPARED_FILES: usize = 2;
/// How often a waiting connection checks whether it may start a term.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often a running term checks whether Xet is still the faster way.
const COMPARE_INTERVAL: Duration = Duration::from_millis(50);
/// Seconds that the load may lose because its last terms leave the link partly idle.
///
/// `is_late` adds the time for one block to this value. Beyond that sum, a term gives half of its blocks to idle
/// connections.
const MAX_LOST_TIME: f64 = 0.02;
/// Seconds that the change from plain requests to terms may cost.
const CHANGE_TIME: f64 = 0.5;
/// Maximum number of bytes past an extent that are read and discarded to keep the term's connection open.
///
/// On a fast network, these bytes are already on their way. A new connection would take seconds to reach the same
/// speed.
const MAX_DRAIN_BYTES: u64 = 2 << 20;
/// Timeout for draining these bytes.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(150);

/// How to fetch an extent.
pub(super) enum Choice {
    /// Fetch the extent now: as this term, or with a plain request if the value is `None`.
    Fetch(Option<TermRequest>),
    /// The extent was returned to the queue, so that a later request can fetch its blocks as part of a term.
    GivenBack,
}

/// A request for a whole term.
pub(super) struct TermRequest {
    xet: Arc<Xet>,
    priority: Priority,
    /// The file offset at which the term ends. Terms are not aligned to blocks, so this offset lies in the block after
    /// the extent, except for the file's last term.
    pub(super) end: u64,
    /// If set, the request does not continue with the next term.
    pub(super) is_last: bool,
    /// Start of the period over which `is_late` measures the time that is lost to an idle link.
    on_time_at: Instant,
    /// Bytes that the load had received at `on_time_at`.
    on_time_bytes: u64,
    file: FileId,
    /// The file of each running term, shared with `TermLimiter`. This request removes its own entry when it is dropped.
    running: Arc<Lock<Vec<FileId>>>,
}

/// Spreads the running terms over the files, by swapping `extent` for a block of a file with fewer running terms.
///
/// `extent` must be background work, which no reader waits for.
///
/// A file is hashed in order, so only the first of its running terms can be hashed as it arrives. The bytes of the
/// other terms must be hashed later, which takes additional time.
pub(super) fn balance_files(shared: &FetchContext, extent: &mut Extent) {
    let running = shared.term_limiter.files.with(|files| files.clone());
    if !running.contains(&extent.file) || !shared.queue.has_no_peers() {
        return;
    }

    shared.queue.with_scheduler(|scheduler| {
        // The lowest rank wins, so the file with the fewest running terms. Among files without a term, the first wins.
        // Among other files with equally many terms, the file with the most blocks left wins.
        let rank = |rest: &Extent| match running.iter().filter(|file| **file == rest.file).count() {
            0 => (0, Reverse(0)),
            terms => (terms, Reverse(rest.blocks.len())),
        };
        // `background` yields the missing blocks of each file. Looking at one file more than there are running terms is
        // enough to find a file without a term, if there is any.
        let best = scheduler.background(None, Instant::now()).take(running.len() + 1).min_by_key(rank);

        if let Some(Extent { file, blocks }) = best
            && file != extent.file
            && let Some(blocks) = scheduler.change(file, |file| file.claim(blocks, 1)).flatten()
        {
            let replaced = std::mem::replace(extent, Extent { file, blocks });
            scheduler.give_back(&replaced);
        }
    });
}

/// Decides whether to fetch `extent` as a term. If a term saves time, extends `extent` to the end of that term.
///
/// Blocks that an earlier term has given back are fetched with plain requests.
pub(super) async fn choose(
    shared: &FetchContext,
    source: &impl Connection,
    file: &File,
    extent: &mut Extent,
    priority: Priority,
) -> Choice {
    let object = file.object();
    let layout = file.layout();
    let queue = &shared.queue;

    let Some(xet) = source.xet(object) else { return Choice::Fetch(None) };
    if !queue.has_no_peers() {
        return Choice::Fetch(None);
    }

    let range = layout.range_of_blocks(extent.blocks.clone());
    if xet.is_required(object) {
        // The hub refuses to serve this file over plain HTTP, so even an ordinary request reads from Xet. Extend the
        // extent to the end of a term, rounded up to a whole block. The next extent then begins less than a block into
        // the following term, and has to discard only those bytes. If the terms are not known yet, `end` is 0, and the
        // extent stays as it is.
        let end = xet.term_end(object, (range.start() + TERM_BYTES).min(object.size - 1)).unwrap_or(0);
        queue.extend(extent, end.div_ceil(layout.block_size().bytes()), priority);
        return Choice::Fetch(None);
    }
    if useful_terms(shared, file).is_none() {
        return Choice::Fetch(None);
    }

    let limiter = &shared.term_limiter;
    let is_at_limit =
        |requests: u32| limiter.limit(&shared.connections, queue).is_some_and(|terms| requests >= terms);
    // While Xet lists the terms, this connection would be idle. Wait for the list only if the other connections can
    // use the link meanwhile. That is assumed if twice the number of busy connections reaches the limit on terms.
    let may_wait_for_list = |since: Instant| {
        since.elapsed() < MAX_QUERY_WAIT && is_at_limit(2 * shared.connections.busy.load(Ordering::Relaxed))
    };
    // If the extent's term is known, wait while the maximum number of terms is running. Otherwise ask Xet for the
    // list of terms, and wait for that list if `may_wait_for_list` allows it.
    let must_wait = || match xet.compressed_term_at(object, range.end() - 1) {
        Some(_) => is_at_limit(limiter.running()),
        None => {
            source.xet(object).is_some() && xet.prepare(object, range.start()).is_some_and(may_wait_for_list)
        }
    };

    if must_wait() {
        // Return the blocks before waiting, and let only one connection poll at a time. The wait ends early if a reader
        // waits for a short range, or if no blocks are left to hand out (the *endgame*).
        give_back(shared, extent, priority);
        let _turn = limiter.turn.lock().await;
        while !queue.has_short_read() && !queue.is_endgame() {
            tokio::time::sleep(POLL_INTERVAL).await;
            if !must_wait() {
                break;
            }
        }
        return Choice::GivenBack;
    }

    let Some(end) = extend_to_term(shared, &xet, file, extent, range.end() - 1, priority) else {
        return Choice::Fetch(None);
    };

    let request = TermRequest::start(shared, xet, file.id(), end, priority);
    prepare_next_files(shared, source, file);
    Choice::Fetch(Some(request))
}

/// Returns how many terms may run at once, or `None` if plain requests are better for this file.
fn useful_terms(shared: &FetchContext, file: &File) -> Option<u32> {
    let limiter = &shared.term_limiter;
    let queue = &shared.queue;

    let rate = limiter.bytes() as f64 / limiter.seconds();
    let size = limiter.bytes() + queue.missing_bytes();
    let terms = limiter.limit(&shared.connections, queue)?;

    // Terms must save time, and none of these may hold: the last terms have already left the link idle, the file has
    // had a wrong checksum, a reader waits for a short range, or plain requests were measured to be faster.
    let is_useful = saves_time(size, rate, terms, shared.threads)
        && !limiter.is_ending.load(Ordering::Relaxed)
        && !shared.checksums.has_mismatched(file.id())
        && !queue.has_short_read()
        && limiter.faster_way(FetchWay::Plain) == FetchWay::Xet;
    is_useful.then_some(terms)
}

/// Completes when Xet has turned out slower than plain requests.
///
/// Each request for a term races against this future. A check after each block would not do, because a slow term may
/// take very long to finish a block.
pub(super) async fn xet_is_slower(shared: &FetchContext) {
    while shared.term_limiter.faster_way(FetchWay::Xet) == FetchWay::Xet {
        tokio::time::sleep(COMPARE_INTERVAL).await;
    }
}

/// Adds the missing blocks of the compressed term at `offset` to an extent. Returns the term's end, or `None` if no
/// block was added.
fn extend_to_term(
    shared: &FetchContext,
    xet: &Xet,
    file: &File,
    extent: &mut Extent,
    offset: u64,
    priority: Priority,
) -> Option<u64> {
    let end = xet.compressed_term_at(file.object(), offset)?.end();
    let block_bytes = file.layout().block_size().bytes();

    // The block in which the term ends belongs to the next extent. The last term of a file has no next extent, so
    // `u64::MAX` extends the extent to the end of the file.
    let end_block = if end == file.size() { u64::MAX } else { end / block_bytes };
    if !shared.queue.extend(extent, end_block, priority) {
        return None;
    }

    // The extent may end before the term does, because another request may have claimed some of the blocks. In that
    // case, the request ends one block after the extent.
    Some(end.min((u64::from(extent.blocks.end) + 1) * block_bytes))
}

/// Asks for the terms of the next files in advance, so that no connection sits idle and loses its speed while these
/// terms are listed.
fn prepare_next_files(shared: &FetchContext, source: &impl Connection, file: &File) {
    for next in shared.model.files().iter().skip(file.id().index() + 1).take(PREPARED_FILES) {
        let first_missing = shared.queue.with_scheduler(|scheduler| {
            scheduler.file(next.id())?.missing_in(0..next.layout().block_count()).next()
        });
        if let Some(xet) = source.xet(next.object())
            && let Some(block) = first_missing
        {
            xet.prepare(next.object(), next.layout().range_of(block).start());
        }
    }
}

/// Whether terms shorten a load of `size` bytes over a full link of `rate` bytes per second.
fn saves_time(size: u64, rate: f64, connections: u32, threads: u32) -> bool {
    // At the end of the load, about half of the bytes of the last terms are not hashed yet.
    let unhashed = size.min(u64::from(connections) * TERM_BYTES) / 2;
    let saved_seconds = SAVING * size as f64 / rate;
    let added_seconds = unhashed as f64 / HASH_RATE + CHANGE_TIME;
    let threads_keep_up = rate <= MAX_RATE_PER_THREAD * f64::from(threads);

    threads_keep_up && connections <= MAX_CONNECTIONS && saved_seconds > added_seconds
}

/// Whether a reader waits for a short range, or for work that the connection of these blocks could take.
fn keeps_reader_waiting(shared: &FetchContext, remaining: &Extent) -> bool {
    let awaited = shared.queue.awaited();
    let is_awaited = awaited.contains(remaining.file, BlockIndex(remaining.blocks.start));
    shared.queue.has_short_read() || (awaited.has_work() && !is_awaited)
}

/// Returns an extent to the queue.
///
/// Blocks with the priority `Planned`, which readers will probably need soon, go to the front of the planned ranges.
/// They thus keep their place.
fn give_back(shared: &FetchContext, extent: &Extent, priority: Priority) {
    shared.queue.give_back(extent);
    if priority == Priority::Planned {
        shared.queue.with_scheduler(|scheduler| scheduler.plan_first(extent.file, extent.blocks.clone()));
    }
}

impl TermRequest {
    /// Counts a term that ends at `end` as running, until the request is dropped.
    fn start(shared: &FetchContext, xet: Arc<Xet>, file: FileId, end: u64, priority: Priority) -> Self {
        let limiter = &shared.term_limiter;
        limiter.begin_comparison(shared.queue.missing_bytes());
        limiter.files.with(|files| files.push(file));
        // Keep enough connections open for the number of terms that are needed to fill this network path.
        let needed_terms = limiter.for_path();
        shared.connections.with(|controller| controller.keep_at_least(needed_terms));

        Self {
            xet,
            priority,
            end,
            is_last: false,
            on_time_at: Instant::now(),
            on_time_bytes: limiter.bytes(),
            file,
            running: Arc::clone(&limiter.files),
        }
    }

    /// Adjusts the `remaining` blocks of the request. Called after each block.
    ///
    /// If no block remains, the next term may be added. Otherwise some or all blocks may go back to the queue. Returns
    /// false if all blocks went back, which happens when a reader waits for other bytes or a peer has appeared.
    pub(super) fn adapt(&mut self, shared: &FetchContext, file: &File, remaining: &mut Extent) -> bool {
        let blocks = remaining.blocks.clone();
        if blocks.is_empty() {
            if self.may_continue(shared, file)
                && let Some(end) = extend_to_term(shared, &self.xet, file, remaining, self.end, self.priority)
            {
                self.end = end;
            }
        } else if keeps_reader_waiting(shared, remaining) || !shared.queue.has_no_peers() {
            give_back(shared, remaining, self.priority);
            return false;
        } else if blocks.len() > 1 && self.is_late(shared, file.layout().block_size().bytes()) {
            // Idle connections take the second half (work stealing).
            shared.term_limiter.is_ending.store(true, Ordering::Relaxed);
            remaining.blocks.end = blocks.start.midpoint(blocks.end);
            let second_half = Extent { file: self.file, blocks: remaining.blocks.end..blocks.end };
            give_back(shared, &second_half, self.priority);
        }
        true
    }

    /// Ends the term. Returns the `remaining` blocks to the queue, except for the first, which may be partly written.
    pub(super) fn abandon(self, shared: &FetchContext, remaining: &mut Extent) {
        let blocks = remaining.blocks.start + 1..remaining.blocks.end;
        if !blocks.is_empty() {
            remaining.blocks.end = blocks.start;
            give_back(shared, &Extent { file: self.file, blocks }, self.priority);
        }
    }

    /// Whether the next term of the file is as urgent as any other work, and the running terms are within their limit.
    fn may_continue(&self, shared: &FetchContext, file: &File) -> bool {
        !self.is_last
            && shared.queue.has_no_peers()
            && useful_terms(shared, file).is_some_and(|terms| shared.term_limiter.running() <= terms)
            // The counts are the queued blocks that readers wait for, that are planned, and that are background work.
            && matches!(shared.queue.with_scheduler(|scheduler| scheduler.queued()), [0, 0, _])
    }

    /// Whether the last terms of the load have left the link partly idle for longer than `MAX_LOST_TIME` allows.
    ///
    /// The lost time is the elapsed time minus the time that the received bytes would have taken on a full link. The
    /// measurement restarts whenever the load is not behind, and after each result of true.
    fn is_late(&mut self, shared: &FetchContext, block_bytes: u64) -> bool {
        let bytes = shared.term_limiter.bytes();
        let rate = shared.term_limiter.full_rate();
        let seconds_at_full_rate = (bytes - self.on_time_bytes) as f64 / rate;
        let lost_seconds = self.on_time_at.elapsed().as_secs_f64() - seconds_at_full_rate;

        let is_behind = lost_seconds > 0.0 && shared.queue.has_idle_connections();
        let is_late = is_behind && lost_seconds > MAX_LOST_TIME + block_bytes as f64 / rate;
        if !is_behind || is_late {
            self.on_time_at = Instant::now();
            self.on_time_bytes = bytes;
        }
        is_late
    }

    /// Reads and discards the rest of the term from `position` on, if the rest is short. The connection can then
    /// serve the next request.
    pub(super) async fn drain(&self, body: &mut impl Body, position: u64) {
        if self.end.saturating_sub(position) <= MAX_DRAIN_BYTES {
            let rest = async { while let Ok(Some(_)) = body.next(usize::MAX).await {} };
            // A timeout can be ignored. It only costs the connection, and the next request opens a new connection.
            tokio::time::timeout(DRAIN_TIMEOUT, rest).await.ok();
        }
    }
}

impl Drop for TermRequest {
    fn drop(&mut self) {
        self.running.with(|files| {
            if let Some(index) = files.iter().position(|file| *file == self.file) {
                files.swap_remove(index);
            }
        });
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
