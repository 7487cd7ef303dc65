//! Timer tasks that watch a whole download, alongside the tasks of its connections.
//!
//! A connection sees only its own request. These tasks notice what no single request reveals:
//!
//! - `readers` fails the reads that have waited too long.
//! - `full_disk` resumes the download when the disk has space again.
//! - `dirty_pages` notices that the disk cannot keep up with the download.
//! - `hedging` speeds up the waiting readers once the network has been measured.
//! - `first_response` notices that the object store is far away.
//!
//! All tasks except [`first_response`] run until their thread ends.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nix::sys::statvfs::statvfs;
use tokio::time::sleep;

use super::context::FetchContext;
use super::error::{Cause, FetchError};
use ossc_flow::ConnectionController;
use ossc_origin::DialStats;

/// How often to poll the readers, and the free space of a full disk.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long requests must keep failing before a warning is logged. Most faults are over sooner.
const REPORT_AFTER: Duration = Duration::from_secs(10);
/// Free space that a full disk must have again before a retry is worthwhile. If the load has fewer bytes left to
/// fetch, space for those bytes is enough.
const MIN_FREE_BYTES: u64 = 64 << 20;
/// Shortest time between two checks by [`hedging`]. Each check scans the list of files.
const POLICY_INTERVAL: Duration = Duration::from_millis(100);
/// Resolution of tokio's timers.
const TICK: Duration = Duration::from_millis(1);

/// Times out readers whose bytes do not arrive, and logs when requests keep failing.
///
/// The timeout runs only while nothing arrives at all. While bytes arrive, a reader waits for its turn, however long
/// that takes. There is one exception: the timeout also runs while the requests for the reader's own bytes keep
/// failing.
pub(super) async fn readers(shared: Arc<FetchContext>, reader_timeout: Duration) {
    let mut known_progress = 0;
    let mut last_progress = Instant::now();
    let mut was_failing = false;

    loop {
        sleep(CHECK_INTERVAL).await;

        let now = Instant::now();
        let progress = shared.total_progress();
        if progress != known_progress {
            known_progress = progress;
            last_progress = now;
        }

        let failing_since = shared.queue.with_scheduler(|scheduler| scheduler.first_failing());
        let is_failing = failing_since.is_some_and(|since| now - since >= REPORT_AFTER);
        if is_failing != was_failing {
            was_failing = is_failing;
            report_failing_or_recovered(&shared, is_failing, reader_timeout);
        }

        // A reader can time out only if it began to wait before this time.
        let Some(deadline) = now.checked_sub(reader_timeout) else { continue };
        for (file, callbacks) in shared.queue.expire_readers(deadline, last_progress) {
            let Some(file) = shared.model.file(file) else { continue };
            let failure = FetchError::new(Cause::Timeout {
                key: file.object().key.clone(),
                seconds: reader_timeout.as_secs(),
                source: shared.last_failure.with(|last| last.clone()),
            });
            tracing::error!(
                event = "block_failed",
                errno = %FetchError::ERRNO,
                cause = failure.error_chain(),
                readers = callbacks.len(),
                "readers timed out waiting for data, and get an error"
            );

            for notify_reader in callbacks {
                notify_reader(Err(failure.clone()));
            }
        }
    }
}

fn report_failing_or_recovered(shared: &FetchContext, is_failing: bool, reader_timeout: Duration) {
    let readers = shared.queue.waiting_readers();
    if is_failing {
        tracing::warn!(
            event = "requests_failing",
            cause = shared.last_failure.with(|last| last.cause.clone()),
            readers,
            ?reader_timeout,
            "requests have been failing for {} s; retrying while readers wait up to the reader timeout",
            REPORT_AFTER.as_secs()
        );
    } else {
        tracing::info!(event = "requests_recovered", readers, "requests succeed again");
    }
}

/// Resumes a load as soon as its full disk has space again.
///
/// After a failed write, the file's requests pause for a long time, because each retry would download the bytes again.
/// Polling the free space costs nothing, and lets this task end that pause early.
pub(super) async fn full_disk(shared: Arc<FetchContext>) {
    let free_bytes = || {
        let space = statvfs(shared.model.model_dir()).ok()?;
        Some(space.blocks_available().saturating_mul(space.fragment_size()))
    };

    let mut pause = CHECK_INTERVAL;
    loop {
        shared.disk_full.notified().await;
        // Some file systems refuse writes while they report free space. The growing pause keeps the retries rare in
        // that case.
        sleep(pause).await;
        pause = pause.saturating_mul(2).min(shared.retry_policy.retry_pause);

        while free_bytes().is_some_and(|free| free < shared.queue.missing_bytes().min(MIN_FREE_BYTES)) {
            sleep(CHECK_INTERVAL).await;
        }
        shared.queue.end_backoffs();
    }
}

/// Polls whether the kernel slows down writers because too many pages are dirty.
///
/// The result goes to `write_slots`, which limits how many files are written at once. If the disk cannot keep up,
/// writing to more files would only take bandwidth from the most urgent file.
pub(super) async fn dirty_pages(shared: Arc<FetchContext>) {
    loop {
        // In the endgame, all blocks are already requested, so the kernel need not be asked.
        let is_throttled = !shared.queue.is_endgame() && ossc_sys::memory::throttles_writers();
        shared.write_slots.is_throttled.store(is_throttled, Ordering::Relaxed);
        sleep(CHECK_INTERVAL).await;
    }
}

/// Requests the bytes of the waiting readers a second time, as soon as that becomes allowed.
///
/// A reader may need only a small part of a large block that is in flight. A hedge for that part can arrive sooner.
/// Whether hedging is allowed depends on measurements of the network. Without this task, a reader that began to wait
/// before those measurements would not benefit.
///
/// A block is not hedged while its request is failing, so the task also tries again when such requests have recovered.
pub(super) async fn hedging(shared: Arc<FetchContext>) {
    let mut was_hedging = false;
    let mut known_failure = None;
    loop {
        // The policy depends on the block size. Take it from an incomplete file, because a complete file may have the
        // block size of an earlier load.
        let file = shared.model.files().iter().find(|file| !file.is_complete());
        let hedging = file.and_then(|file| shared.part_policy(file)).filter(|policy| policy.may_hedge);
        let first_failure = shared.queue.with_scheduler(|scheduler| scheduler.first_failing());
        if (!was_hedging || first_failure != known_failure)
            && let Some(policy) = hedging
        {
            shared.queue.request_parts_of_readers(policy);
        }
        was_hedging = hedging.is_some();
        known_failure = first_failure;

        sleep(POLICY_INTERVAL).await;
        // Check again only after a request has reported a new measurement of the network.
        shared.connections.measured.notified().await;
    }
}

/// Waits until the first response is overdue, and then tells the connection controller.
///
/// The controller decides how many connections are open. It takes a late response as a sign of a distant store, which
/// needs more connections. It ignores the report if a response has arrived in the meantime.
///
/// `dials` has the statistics of the connections so far. If the listing of the model's files was already late, the
/// store is presumed distant, and this function does not wait.
pub(super) async fn first_response(shared: Arc<FetchContext>, dials: Option<DialStats>) {
    let was_listing_late = dials.as_ref().is_some_and(DialStats::was_listing_late);

    // Wait in steps of one tick, and count at most two ticks for each step. A step takes longer only if this thread
    // is busy or waits for a CPU, and such a delay must not make the store seem distant.
    let mut waited = Duration::ZERO;
    while !was_listing_late && waited < ConnectionController::FIRST_RESPONSE_TIMEOUT {
        let began = Instant::now();
        sleep(TICK).await;
        waited += began.elapsed().min(2 * TICK);
    }

    let files = shared.model.files();
    let average_size = files.iter().map(|file| file.size()).sum::<u64>() / files.len().max(1) as u64;
    let rtt = dials.and_then(|dials| dials.min_rtt());
    shared.connections.with(|controller| controller.on_late_first_response(average_size, rtt));
}
