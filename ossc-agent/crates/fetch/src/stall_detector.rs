//! Detects download requests that have stalled, so that they can be retried on another connection.
//!
//! A retry hides a slow server or a dead network path. It is cheap, because it asks only for the bytes that have not
//! arrived yet. The module `transfer` closes the stalled connection first, so no byte is written twice.
//!
//! A request first waits for its response, and then for each chunk of the body. Each of these periods is a *wait*. A
//! request is stalled if a wait times out, and a comparison with the other requests confirms the stall.
//!
//! # Timeouts
//!
//! Each wait uses one of two timeouts:
//! - The *speculative timeout* is a few times the recent latency. It catches the one response in a hundred that takes a
//!   hundred times longer than usual. It may also hit a healthy request, so a budget limits such retries.
//! - The *stall timeout* is longer, and has no budget. It grows when all waits are long, as on a narrow path that many
//!   connections share.
//!
//! The crate `origin` enforces its own timeouts in addition.
//!
//! # Confirming a stall
//!
//! If a shared limit slows all requests down, or a server answers them one by one, a retry is useless. So a timeout
//! counts only if one of these conditions holds:
//! - The wait was *overtaken* by a later wait of the same kind. For example, 10 other waits were in flight when it
//!   began, and 11 have completed since. At least one of the 11 must have begun later.
//! - A later wait has completed, and this wait has timed out several times without a byte. This weaker test is for the
//!   end of a download, when too few waits are left for the count above. Without the test, several dead connections
//!   would be replaced only one at a time.
//! - The request's network interface (NIC) receives nothing, while another NIC does.
//! - The request is the last of the download: all earlier waits have completed, and no later request can overtake it.
//! - No connection has received anything for several timeouts in a row. One timeout is not enough, because the server
//!   or this machine has probably paused, and more requests would not help.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::sync::Lock;

/// Default stall timeout. A dead path is detected within twice this time.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_millis(750);
/// Number of timeouts in a row after which a request is retried even without clear proof that it was overtaken.
///
/// A *global stall* is a timeout during which no connection received anything. With only one or two requests in flight,
/// their silence says little about the server, so two or three global stalls are enough.
const MAX_GLOBAL_STALLS: u64 = 4;
/// The speculative timeout is `(average latency + average deviation) * SPECULATIVE_TIMEOUT_FACTOR`.
const SPECULATIVE_TIMEOUT_FACTOR: u32 = 8;
/// Number of latency samples that are required before the speculative timeout is used.
const MIN_SAMPLES: u32 = 16;
/// The stall timeout is at least this many times the average wait for a response. It is also at least the average
/// wait for a chunk.
const STALL_TIMEOUT_LATENCY_FACTOR: u32 = 4;
/// One request in this many may be retried speculatively.
const RETRY_BUDGET_RATIO: u32 = 20;
/// Size of the budget for speculative retries. One retry costs `RETRY_BUDGET_RATIO`, so the budget allows a burst of
/// four retries.
const RETRY_BUDGET: u32 = 4 * RETRY_BUDGET_RATIO;

/// Tracks the latencies and progress of all connections, so that a request can be compared with the others. The
/// crates `origin` and `peer` also enforce minimum rates, but they judge each response by itself.
#[derive(Debug, Default)]
pub(super) struct StallDetector {
    stall_timeout: Duration,
    state: Lock<State>,
    responses: WaitStats,
    chunks: WaitStats,
    /// Counts progress that completes no wait: a wait that received only some of its bytes before its timeout, or
    /// bytes of a request whose waits are not tracked.
    partial_progress: AtomicU64,
}

/// What a request waits for. Only waits of one kind are compared, because chunks may arrive while responses are queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitKind {
    Response,
    Chunk,
}

/// What a request has received during a timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Received {
    Nothing,
    Bytes,
}

/// Waits of one kind, of all connections.
#[derive(Debug, Default)]
struct WaitStats {
    in_flight: AtomicU64,
    /// Waits that ended with a response or a chunk.
    completed: AtomicU64,
    /// Number of waits that have begun. Each wait is numbered by this counter, from 1.
    begun: AtomicU64,
    /// The highest number of a completed wait.
    latest_completed: AtomicU64,
    /// Moving average of the durations of the waits, in nanoseconds. The update is not atomic, so one of two waits
    /// that end at the same time may be left out.
    ewma_nanos: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    /// Moving average of the latency.
    ewma_latency: Duration,
    /// Moving average of the distance from `ewma_latency`.
    deviation: Duration,
    samples: u32,
    /// Used part of the budget for speculative retries. Each such retry adds `RETRY_BUDGET_RATIO`, and each response
    /// subtracts 1.
    used_budget: u32,
}

/// Timeout of one wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Timeout {
    pub(super) duration: Duration,
    speculative: bool,
}

impl StallDetector {
    pub(super) fn new(stall_timeout: Duration) -> Self {
        Self { stall_timeout, ..Self::default() }
    }

    /// Returns the stall timeout for the next wait of a request that has stalled `consecutive_stalls` times.
    pub(super) fn stall_timeout(&self, consecutive_stalls: u32) -> Timeout {
        // On a slow path, even healthy waits are long. `ewma` is their moving average.
        let slow_path_timeout =
            self.responses.ewma().saturating_mul(STALL_TIMEOUT_LATENCY_FACTOR).max(self.chunks.ewma());
        // The timeout doubles with each stall.
        let backoff_factor = 1_u32.checked_shl(consecutive_stalls).unwrap_or(u32::MAX);
        let duration = self.stall_timeout.max(slow_path_timeout).saturating_mul(backoff_factor);
        Timeout { duration, speculative: false }
    }

    /// Returns the timeout for a response, which is the speculative timeout if that is allowed and shorter.
    ///
    /// The first wait on a new connection includes the time to connect, so it never gets the speculative timeout.
    pub(super) fn timeout(&self, consecutive_stalls: u32, is_new_connection: bool) -> Timeout {
        let stall_timeout = self.stall_timeout(consecutive_stalls);
        let speculative_timeout = self.state.with(|state| {
            let is_allowed = consecutive_stalls == 0
                && !is_new_connection
                && state.samples >= MIN_SAMPLES
                && state.used_budget + RETRY_BUDGET_RATIO <= RETRY_BUDGET;
            is_allowed.then(|| (state.ewma_latency + state.deviation) * SPECULATIVE_TIMEOUT_FACTOR)
        });

        match speculative_timeout {
            Some(duration) if duration < stall_timeout.duration => Timeout { duration, speculative: true },
            _ => stall_timeout,
        }
    }

    /// Records the latency of a response on an existing connection.
    pub(super) fn record_latency(&self, latency: Duration) {
        self.state.with(|state| {
            state.samples = state.samples.saturating_add(1);
            state.used_budget = state.used_budget.saturating_sub(1);

            if state.samples == 1 {
                state.ewma_latency = latency;
                state.deviation = latency / 2;
                return;
            }

            // These are the weights with which TCP estimates round trips (RFC 6298 section 2.3).
            state.deviation = state.deviation * 3 / 4 + state.ewma_latency.abs_diff(latency) / 4;
            state.ewma_latency = state.ewma_latency * 7 / 8 + latency / 8;
        });
    }

    /// Records bytes of a request whose waits are not tracked.
    pub(super) fn record_progress(&self) {
        self.partial_progress.fetch_add(1, Ordering::Relaxed);
    }

    /// Starts to track a wait.
    pub(super) fn track(&self, kind: WaitKind, timeout: Timeout) -> PendingWait<'_> {
        let stats = match kind {
            WaitKind::Response => &self.responses,
            WaitKind::Chunk => &self.chunks,
        };
        let number = stats.begun.fetch_add(1, Ordering::Relaxed) + 1;
        PendingWait {
            detector: self,
            stats,
            timeout,
            in_flight_before: stats.in_flight.fetch_add(1, Ordering::Relaxed),
            began: Instant::now(),
            completed_before: stats.completed.load(Ordering::Relaxed),
            total_progress_before: self.total_progress(),
            global_stalls: 0,
            number,
            begun_before: number,
            own_stalls: 0,
        }
    }

    /// Returns the number of waits in flight, of both kinds and on all connections.
    fn in_flight(&self) -> u64 {
        self.responses.in_flight.load(Ordering::Relaxed) + self.chunks.in_flight.load(Ordering::Relaxed)
    }

    /// A number that grows with every response and with all received bytes.
    pub(super) fn total_progress(&self) -> u64 {
        self.responses.completed.load(Ordering::Relaxed)
            + self.chunks.completed.load(Ordering::Relaxed)
            + self.partial_progress.load(Ordering::Relaxed)
    }
}

/// One wait that is being tracked.
#[derive(Debug)]
pub(super) struct PendingWait<'a> {
    detector: &'a StallDetector,
    /// The counters for all waits of the same kind as this wait.
    stats: &'a WaitStats,
    timeout: Timeout,
    began: Instant,
    /// Number of other waits of the same kind that were in flight when this wait began.
    in_flight_before: u64,
    /// Number of waits of the same kind that were complete when this wait began.
    completed_before: u64,
    /// `StallDetector::total_progress` when the current timeout began.
    total_progress_before: u64,
    /// Timeouts in a row without progress on any connection.
    global_stalls: u64,
    /// The sequence number of this wait among the waits of its kind.
    number: u64,
    /// The highest sequence number that existed when this wait began or last made progress. A wait with a higher number
    /// counts as a later wait.
    begun_before: u64,
    /// Timeouts in a row in which this wait made no progress.
    own_stalls: u64,
}

impl PendingWait<'_> {
    /// Called after each timeout. Returns whether the request is stalled and should be retried.
    ///
    /// `is_silent` means that the request's NIC received nothing, while another NIC did.
    pub(super) fn is_stalled(&mut self, received: Received, is_silent: bool) -> bool {
        let has_progress = received == Received::Bytes;
        let total_progress = self.detector.total_progress();
        let others_progress = total_progress != self.total_progress_before;
        self.total_progress_before = total_progress;
        self.global_stalls = if has_progress || others_progress { 0 } else { self.global_stalls + 1 };

        let completed = self.stats.completed.load(Ordering::Relaxed);
        let in_flight = self.stats.in_flight.load(Ordering::Relaxed);
        if has_progress {
            self.detector.record_progress();
            // At the next timeout, this request's own progress must not count as progress of another request.
            self.total_progress_before += 1;
            // Restart the comparison with the other waits, as if this wait began now.
            self.in_flight_before = in_flight.saturating_sub(1);
            self.completed_before = completed;
            self.begun_before = self.stats.begun.load(Ordering::Relaxed);
            self.own_stalls = 0;
            return false;
        }

        let served = completed.saturating_sub(self.completed_before);
        self.own_stalls += 1;
        let was_later_wait_served = self.stats.latest_completed.load(Ordering::Relaxed) > self.begun_before;
        let is_clearly_overtaken = served > self.in_flight_before;
        let is_probably_overtaken = was_later_wait_served && self.own_stalls >= MAX_GLOBAL_STALLS;
        let is_overtaken = is_clearly_overtaken || is_probably_overtaken;

        let is_alone = in_flight == 1;
        // The request is the last of the load: all earlier waits were served, and nothing else receives bytes.
        let is_last_request =
            is_alone && served > 0 && served == self.in_flight_before && self.global_stalls > 0;

        // With few waits in flight, fewer silent timeouts are required: two for one wait, three for two waits, and
        // otherwise `MAX_GLOBAL_STALLS`.
        let max_global_stalls = self.detector.in_flight().saturating_add(1).min(MAX_GLOBAL_STALLS);
        let is_stalled =
            is_overtaken || is_last_request || is_silent || self.global_stalls >= max_global_stalls;

        // Charge the coming retry to the budget for speculative retries.
        if is_stalled && self.timeout.speculative {
            self.detector
                .state
                .with(|state| state.used_budget = RETRY_BUDGET.min(state.used_budget + RETRY_BUDGET_RATIO));
        }
        is_stalled
    }

    /// Ends the wait, because the response or the chunk has arrived.
    pub(super) fn complete(self) {
        self.stats.latest_completed.fetch_max(self.number, Ordering::Relaxed);
        self.stats.record(self.began.elapsed());
    }
}

impl WaitStats {
    fn record(&self, duration: Duration) {
        self.completed.fetch_add(1, Ordering::Relaxed);

        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let average = self.ewma_nanos.load(Ordering::Relaxed);
        // Each new duration has a weight of 1/8 in the exponentially weighted moving average (EWMA).
        self.ewma_nanos.store(average - average / 8 + nanos / 8, Ordering::Relaxed);
    }

    fn ewma(&self) -> Duration {
        Duration::from_nanos(self.ewma_nanos.load(Ordering::Relaxed))
    }
}

impl Drop for PendingWait<'_> {
    fn drop(&mut self) {
        self.stats.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::Received::{Bytes, Nothing};
    use super::*;

    /// A wait for a response that arrives at once.
    fn complete_another_wait(detector: &StallDetector) {
        detector.track(WaitKind::Response, detector.timeout(0, true)).complete();
    }

    #[test]
    fn speculative_timeout_follows_the_ewma_latency() {
        let detector = StallDetector::new(STALL_TIMEOUT);
        assert_eq!(
            detector.timeout(0, false),
            Timeout { duration: STALL_TIMEOUT, speculative: false },
            "without samples"
        );
        for _ in 0..MIN_SAMPLES {
            detector.record_latency(Duration::from_millis(10));
        }
        let timeout = detector.timeout(0, false);
        assert!(timeout.speculative && timeout.duration < Duration::from_millis(90), "{timeout:?}");
        assert!(!detector.timeout(0, true).speculative && !detector.timeout(1, false).speculative);
        for _ in 0..100 {
            detector.record_latency(Duration::from_millis(40));
        }
        let timeout = detector.timeout(0, false);
        assert!(timeout.speculative && timeout.duration > Duration::from_millis(300), "{timeout:?}");
        for _ in 0..100 {
            detector.record_latency(Duration::from_secs(1));
        }
        assert!(!detector.timeout(0, false).speculative, "a slow path is no reason to retry");
    }

    #[test]
    fn speculative_retries_have_a_budget_and_stall_timeouts_double() {
        let detector = StallDetector::new(STALL_TIMEOUT);
        for _ in 0..MIN_SAMPLES {
            detector.record_latency(Duration::ZERO);
        }
        let mut tries = 0;
        while let timeout @ Timeout { speculative: true, .. } = detector.timeout(0, false) {
            let mut wait = detector.track(WaitKind::Response, timeout);
            complete_another_wait(&detector);
            assert!(wait.is_stalled(Nothing, false));
            tries += 1;
        }
        assert_eq!(tries, 4);
        let timeouts: Vec<_> = (0..7).map(|stalls| detector.timeout(stalls, false).duration).collect();
        assert_eq!(timeouts, [1, 2, 4, 8, 16, 32, 64].map(|times| STALL_TIMEOUT * times));
    }

    #[test]
    fn stall_timeout_widens_on_a_slow_path() {
        let detector = StallDetector::new(STALL_TIMEOUT);
        let stall_timeout = |stalls| detector.timeout(stalls, true).duration;
        for _ in 0..100 {
            detector.chunks.record(Duration::from_millis(2700));
        }
        let chunk = Duration::from_millis(2700);
        assert!(stall_timeout(0) > chunk * 9 / 10 && stall_timeout(0) <= chunk, "{:?}", stall_timeout(0));
        assert_eq!(stall_timeout(1), stall_timeout(0) * 2);
        for _ in 0..100 {
            detector.responses.record(Duration::from_secs(1));
        }
        assert!(stall_timeout(0) > Duration::from_millis(3600), "{:?}", stall_timeout(0));
        for _ in 0..100 {
            detector.responses.record(STALL_TIMEOUT / 5);
            detector.chunks.record(Duration::ZERO);
        }
        assert_eq!(stall_timeout(0), STALL_TIMEOUT);
    }

    #[test]
    fn progressing_requests_and_global_stalls_are_waited_for() {
        let detector = StallDetector::new(STALL_TIMEOUT);
        let track = || detector.track(WaitKind::Response, detector.timeout(0, true));
        for (others, timeouts) in [(0, 2), (1, 3), (2, 4), (90, 4)] {
            let _others: Vec<_> = (0..others).map(|_| track()).collect();
            let mut wait = track();
            let stalled = (1..).find(|_| wait.is_stalled(Nothing, false));
            assert_eq!(stalled, Some(timeouts), "no request makes progress, with {others} others in flight");
        }
        let mut progressing = track();
        let stalled = [Bytes, Bytes, Bytes, Bytes, Bytes, Nothing].map(|received| {
            complete_another_wait(&detector);
            progressing.is_stalled(received, false)
        });
        assert_eq!(stalled, [false, false, false, false, false, true], "others overtake it");
        assert!(track().is_stalled(Nothing, true), "its NIC receives nothing");
    }

    #[test]
    fn the_last_request_stalls_when_all_before_it_are_served() {
        let detector = StallDetector::new(STALL_TIMEOUT);
        let track = || detector.track(WaitKind::Response, detector.timeout(0, true));
        let others: Vec<_> = (0..3).map(|_| track()).collect();
        let mut last = track();
        others.into_iter().for_each(PendingWait::complete);
        assert!(!last.is_stalled(Nothing, false), "the server may have just turned to it");
        assert!(last.is_stalled(Nothing, false));
    }

    #[test]
    fn partial_chunks_count_as_progress_for_other_requests() {
        let detector = StallDetector::new(STALL_TIMEOUT);
        let track = |kind| detector.track(kind, detector.timeout(0, true));
        let (mut slow, mut waiting) = (track(WaitKind::Chunk), track(WaitKind::Response));
        for _ in 0..3 * MAX_GLOBAL_STALLS {
            assert!(!slow.is_stalled(Bytes, false));
            assert!(!waiting.is_stalled(Nothing, false), "bytes still arrive");
        }
        let stalled = [Nothing; 3].map(|received| waiting.is_stalled(received, false));
        assert_eq!(stalled, [false, false, true], "no bytes arrive any more");
    }

    #[test]
    fn queued_requests_are_waited_for_and_overtaken_ones_are_stalled() {
        let detector = StallDetector::new(STALL_TIMEOUT);
        let track = |kind| detector.track(kind, detector.timeout(0, true));
        // With a shared limit, sixteen requests are served in turn, one per timeout, and then queue up again.
        let mut queue: std::collections::VecDeque<_> = (0..16).map(|_| track(WaitKind::Response)).collect();
        for round in 0..100 {
            queue.pop_front().unwrap().complete();
            // Chunks that arrive all the time do not count for responses.
            track(WaitKind::Chunk).complete();
            queue.push_back(track(WaitKind::Response));
            for (position, waiting) in queue.iter_mut().enumerate() {
                assert!(!waiting.is_stalled(Nothing, false), "round {round}, position {position}");
            }
        }
        // The first request is no longer served.
        let mut skipped = queue.pop_front().unwrap();
        let mut timeouts = 0;
        while !skipped.is_stalled(Nothing, false) {
            queue.pop_front().unwrap().complete();
            queue.push_back(track(WaitKind::Response));
            timeouts += 1;
        }
        // The 15 other requests began before it. The next one to complete began later.
        assert_eq!(timeouts, 1);
    }

    #[test]
    fn dead_connections_at_the_end_of_a_load_are_replaced_together() {
        let detector = StallDetector::new(STALL_TIMEOUT);
        let track = || detector.track(WaitKind::Chunk, detector.timeout(0, true));
        let _others: Vec<_> = (0..20).map(|_| track()).collect();
        let mut dead: Vec<_> = (0..10).map(|_| track()).collect();
        let mut timeouts = 0;
        while !dead.is_empty() {
            timeouts += 1;
            // Their timeouts end at different times, and each replacement is served at once.
            dead.retain_mut(|wait| {
                let is_stalled = wait.is_stalled(Nothing, false);
                if is_stalled {
                    track().complete();
                }
                !is_stalled
            });
        }
        assert_eq!(timeouts, MAX_GLOBAL_STALLS);
    }
}
