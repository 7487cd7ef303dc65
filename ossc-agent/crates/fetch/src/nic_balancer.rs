//! Distributes download connections over the network interfaces (NICs), and avoids faulty NICs.
//!
//! All working NICs carry about the same number of connections. A fast NIC still moves more bytes, because a connection
//! takes its next blocks as soon as it has finished the previous blocks. At the end of a download, requests on a slow
//! NIC move to a fast NIC.
//!
//! Each NIC has a [circuit breaker](ossc_flow::CircuitBreaker), which takes the NIC out of use in two cases:
//! - Several requests in a row fail, and the NIC receives nothing in between.
//! - Several requests in a row are far slower than the requests on other NICs.
//!
//! The breaker then opens, provided that another NIC works. The faulty NIC is now *down*, and its connections move to
//! the NICs that are *up*. After a pause, one connection tries the NIC again. If that *trial* succeeds, the breaker
//! closes, and the NIC is up again.
//!
//! This module only keeps the counts and chooses NICs. `worker` calls it, and the crate `http` binds the sockets. With
//! one NIC, or none configured, connections never move.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::progress::NicStats;
use super::sync::Lock;
use ossc_base::Backoff;
use ossc_flow::CircuitBreaker;

/// Number of consecutive failures on a NIC that open its breaker. The failures of all its connections count. One
/// failure is not enough, because a single connection may fail by chance.
const FAILURE_THRESHOLD: u32 = 2;
/// Initial state of a NIC's breaker. Once the breaker opens, it stays open for 1 s. Each failed trial doubles that
/// time, up to 8 s. The NIC counts as down until a request through it succeeds.
///
/// The breaker's own limit is 1 failure, because this module reports a failure to the breaker only after
/// `FAILURE_THRESHOLD` is reached.
const CLOSED_BREAKER: CircuitBreaker =
    CircuitBreaker::new(Backoff::new(Duration::from_secs(1), Duration::from_secs(8)), 1);

/// State of all NICs, by number.
pub(super) struct NicBalancer {
    nics: Lock<Vec<NicState>>,
    rx: Vec<RxCounter>,
    /// The instant from which `RxCounter` measures its times.
    epoch: Instant,
}

#[derive(Debug, Clone)]
struct NicState {
    /// Active connections through this NIC.
    connections: u32,
    consecutive_failures: u32,
    last_failure: Instant,
    breaker: CircuitBreaker,
}

/// Bytes received through a NIC.
#[derive(Debug, Default)]
struct RxCounter {
    bytes: AtomicU64,
    /// When the last byte was received, in nanoseconds since `NicBalancer::epoch`. It is 0 if no byte was received.
    last: AtomicU64,
}

/// Bytes received through each NIC up to a point in time; empty if there is only one NIC.
#[derive(Debug)]
pub(super) struct RxSnapshot(Vec<u64>);

/// How a request through a NIC failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NicFailure {
    /// The connection broke, or received nothing for too long.
    Broken,
    /// The request was far slower than those through other NICs.
    Slow,
}

impl NicState {
    fn is_up(&self) -> bool {
        !self.breaker.has_reached_max_failures()
    }

    /// Whether the NIC is down, but the breaker's pause is over, so that one connection may try the NIC.
    fn is_half_open(&self, now: Instant) -> bool {
        // `is_closed` only says that the pause is over. The NIC stays down until a request succeeds.
        !self.is_up() && self.breaker.is_closed(now)
    }
}

impl NicBalancer {
    /// `count` is the number of configured NICs. Without any, there is one entry for the NIC that the kernel chooses.
    pub(super) fn new(count: usize, now: Instant) -> Self {
        let count = count.max(1);
        let nic =
            NicState { connections: 0, consecutive_failures: 0, last_failure: now, breaker: CLOSED_BREAKER };
        let rx = (0..count).map(|_| RxCounter::default()).collect();
        Self { nics: Lock::new(vec![nic; count]), rx, epoch: now }
    }

    /// Whether more than one NIC is configured.
    pub(super) fn has_several(&self) -> bool {
        self.rx.len() > 1
    }

    /// Counts the bytes of a response body that a NIC has received.
    ///
    /// The headers of a response are reported with `bytes` = 0, which updates only the time of the last reception.
    pub(super) fn on_bytes(&self, nic: usize, bytes: u64, now: Instant) {
        if !self.has_several() {
            return;
        }

        let Some(counter) = self.rx.get(nic) else { return };
        counter.bytes.fetch_add(bytes, Ordering::Relaxed);
        counter.last.store(self.nanos(now), Ordering::Relaxed);
    }

    /// Current counters, for `fastest_other`.
    pub(super) fn snapshot(&self) -> RxSnapshot {
        if !self.has_several() {
            return RxSnapshot(Vec::new());
        }
        RxSnapshot(self.rx.iter().map(|counter| counter.bytes.load(Ordering::Relaxed)).collect())
    }

    /// Bytes that a NIC has received since the snapshot.
    fn received(&self, nic: usize, since: &RxSnapshot) -> Option<u64> {
        let total = self.rx.get(nic)?.bytes.load(Ordering::Relaxed);
        let before = *since.0.get(nic)?;
        Some(total.saturating_sub(before))
    }

    /// Among the working NICs other than `own`, finds the NIC that has received the most bytes per connection since
    /// the snapshot. Returns its number and its bytes per connection.
    pub(super) fn fastest_other(&self, own: usize, since: &RxSnapshot) -> Option<(usize, u64)> {
        self.nics.with(|nics| {
            others_up(nics, own)
                .filter_map(|(at, nic)| {
                    Some((at, self.received(at, since)? / u64::from(nic.connections.max(1))))
                })
                .max_by_key(|(_, bytes)| *bytes)
        })
    }

    /// Whether the NIC `other` has received at least a quarter more than `own` since the snapshot.
    pub(super) fn is_faster(&self, other: usize, own: usize, since: &RxSnapshot) -> bool {
        let other_bytes = self.received(other, since).unwrap_or(0);
        let own_bytes = self.received(own, since).unwrap_or(0);
        // This tests `other_bytes * 4/5 > own_bytes`, which is equivalent to `other_bytes > own_bytes * 5/4`.
        let margin = other_bytes / 5;
        other_bytes - margin > own_bytes
    }

    /// Whether the NIC `own` has received nothing after `since`, while another NIC has received bytes.
    pub(super) fn has_no_rx_since(&self, own: usize, since: Instant) -> bool {
        let since = self.nanos(since);
        let has_received = |nic: usize| self.last_rx(nic) > since;
        !has_received(own) && (0..self.rx.len()).any(|other| other != own && has_received(other))
    }

    /// When a NIC last received a byte, in nanoseconds since `self.epoch`.
    fn last_rx(&self, nic: usize) -> u64 {
        self.rx.get(nic).map_or(0, |counter| counter.last.load(Ordering::Relaxed))
    }

    fn nanos(&self, time: Instant) -> u64 {
        u64::try_from(time.saturating_duration_since(self.epoch).as_nanos()).unwrap_or(u64::MAX)
    }

    /// Connections and state of each NIC.
    pub(super) fn stats(&self) -> Vec<NicStats> {
        let stats_of = |nic: &NicState| NicStats { connections: nic.connections, is_up: nic.is_up() };
        self.nics.with(|nics| nics.iter().map(stats_of).collect())
    }

    /// Chooses the NIC of a new connection, which is the `nth` connection of its thread.
    ///
    /// The connections of each thread use all NICs in turn. A thread's connections usually fetch the same file, so each
    /// file is spread over all NICs. Otherwise the failures of one file would all hit one NIC, and that NIC would seem
    /// faulty.
    pub(super) fn assign(&self, nth: u32, thread: u32, threads: u32) -> usize {
        self.nics.with(|nics| {
            // Each thread starts at a different NIC, so that the first connections are spread over the NICs too.
            let nics_per_thread = nics.len().div_ceil(threads.max(1) as usize);
            let first_nic = thread as usize * nics_per_thread;
            let at = (first_nic + nth as usize) % nics.len();
            add_connection(nics, at);
            at
        })
    }

    /// Stops counting a connection that becomes inactive. Otherwise the NIC would seem busy, and the active
    /// connections would avoid it.
    pub(super) fn release(&self, nic: usize) {
        self.nics.with(|nics| remove_connection(nics, nic));
    }

    /// Adds a connection that becomes active again.
    pub(super) fn reattach(&self, nic: usize) {
        self.nics.with(|nics| add_connection(nics, nic));
    }

    /// Records a complete request, and closes the breaker. Returns true if the breaker was open.
    pub(super) fn on_success(&self, nic: usize) -> bool {
        self.nics.with(|nics| {
            let Some(nic) = nics.get_mut(nic) else { return false };
            nic.consecutive_failures = 0;
            let was_down = !nic.is_up();
            nic.breaker.on_success();
            was_down
        })
    }

    /// Records a failed request. Returns true if this failure opens the breaker.
    pub(super) fn on_failure(&self, own: usize, failure: NicFailure, now: Instant) -> bool {
        let own_last_rx = self.last_rx(own);
        self.nics.with(|nics| {
            // A broken request is blamed on this NIC only if another NIC has received bytes more recently. Otherwise
            // the fault probably lies elsewhere. A slow request was already compared with other NICs, so any other
            // NIC that is up is enough.
            let others_work = others_up(nics, own)
                .any(|(at, _)| failure == NicFailure::Slow || self.last_rx(at) > own_last_rx);

            let Some(nic) = nics.get_mut(own) else { return false };
            // If the NIC has received bytes since its last failure, this failure starts a new series.
            if failure == NicFailure::Broken && own_last_rx > self.nanos(nic.last_failure) {
                nic.consecutive_failures = 0;
            }
            nic.consecutive_failures += 1;
            nic.last_failure = now;

            if !others_work || nic.consecutive_failures < FAILURE_THRESHOLD {
                return false;
            }

            let was_up = nic.is_up();
            nic.breaker.on_failure(now);
            was_up
        })
    }

    /// Moves a connection to another NIC after a failure, if another NIC works. Returns the connection's NIC.
    pub(super) fn fail_over(&self, own: usize) -> usize {
        self.nics.with(|nics| {
            let target = others_up(nics, own).min_by_key(|(_, nic)| nic.connections);
            match target {
                Some((to, _)) => move_connection(nics, own, to),
                None => own,
            }
        })
    }

    /// Moves a connection from the NIC `own` to the NIC `to`.
    pub(super) fn move_to(&self, own: usize, to: usize) {
        self.nics.with(|nics| move_connection(nics, own, to));
    }

    /// Moves a connection to a NIC whose breaker is half-open (the NIC is down, but due to be tried again), and
    /// returns that NIC. For the other connections, the breaker stays open until this connection's request fails or
    /// succeeds.
    pub(super) fn begin_trial(&self, own: usize, now: Instant) -> Option<usize> {
        if !self.has_several() {
            return None;
        }
        self.nics.with(|nics| {
            let (at, nic) = nics.iter_mut().enumerate().find(|(_, nic)| nic.is_half_open(now))?;
            // Recording a failure opens the breaker again, which keeps the other connections away during the trial.
            nic.breaker.on_failure(now);
            Some(move_connection(nics, own, at))
        })
    }

    /// Chooses the NIC of a connection between two requests. The connection moves to a NIC whose breaker is
    /// half-open, away from a NIC that is down, or to a NIC with fewer connections.
    pub(super) fn rebalance(&self, own: usize, now: Instant) -> usize {
        if let Some(nic) = self.begin_trial(own, now) {
            return nic;
        }
        self.nics.with(|nics| {
            let target = least_loaded(nics);
            let connections = |at: usize| nics.get(at).map_or(0, |nic| nic.connections);
            let is_up = nics.get(own).is_some_and(NicState::is_up);
            // A difference of one connection is tolerated, because a move would only reverse it.
            let is_balanced = connections(own) <= connections(target) + 1;
            if is_up && is_balanced {
                return own;
            }
            move_connection(nics, own, target)
        })
    }
}

/// The NICs other than `own` that are up, with their numbers.
fn others_up(nics: &[NicState], own: usize) -> impl Iterator<Item = (usize, &NicState)> {
    nics.iter().enumerate().filter(move |(at, nic)| *at != own && nic.is_up())
}

/// The NIC with the fewest connections among the NICs that are up. If all NICs are down, all are considered.
fn least_loaded(nics: &[NicState]) -> usize {
    // `false` sorts before `true`, so the NICs that are up come first.
    let least = nics.iter().enumerate().min_by_key(|(_, nic)| (!nic.is_up(), nic.connections));
    least.map_or(0, |(at, _)| at)
}

fn add_connection(nics: &mut [NicState], at: usize) {
    if let Some(nic) = nics.get_mut(at) {
        nic.connections += 1;
    }
}

fn remove_connection(nics: &mut [NicState], at: usize) {
    if let Some(nic) = nics.get_mut(at) {
        nic.connections = nic.connections.saturating_sub(1);
    }
}

fn move_connection(nics: &mut [NicState], from: usize, to: usize) -> usize {
    remove_connection(nics, from);
    add_connection(nics, to);
    to
}

#[cfg(test)]
mod tests {
    use super::NicFailure::{Broken, Slow};
    use super::*;

    const STEP: Duration = Duration::from_millis(100);

    #[test]
    fn connections_are_dealt_out_evenly_and_stay() {
        let now = Instant::now();
        let nics = NicBalancer::new(2, now);
        assert_eq!([0, 1, 2, 3, 4].map(|nth| nics.assign(nth, 0, 1)), [0, 1, 0, 1, 0]);
        assert_eq!([0, 1].map(|own| nics.rebalance(own, now)), [0, 1]);
        let one = NicBalancer::new(0, now);
        assert_eq!(
            [one.assign(0, 1, 2), one.assign(1, 1, 2), one.rebalance(0, now), one.fail_over(0)],
            [0; 4]
        );
        assert!([0; 3].iter().all(|_| !one.on_failure(0, Broken, now)));
        assert!(!one.has_no_rx_since(0, now) && one.fastest_other(0, &one.snapshot()).is_none());
    }

    #[test]
    fn a_nic_is_faster_only_by_a_clear_lead_since_the_snapshot() {
        let now = Instant::now();
        let nics = NicBalancer::new(3, now);
        nics.on_bytes(1, 9000, now);
        let since = nics.snapshot();
        for (nic, bytes) in [(0, 1000), (1, 1200), (2, 1300)] {
            nics.on_bytes(nic, bytes, now);
        }
        assert_eq!([0, 1, 2].map(|other| nics.is_faster(other, 0, &since)), [false, false, true]);
    }

    #[test]
    fn each_thread_goes_through_all_nics_and_the_first_connections_do() {
        for (count, threads) in [(2, 2), (4, 2), (3, 2), (2, 4), (4, 4), (8, 2)] {
            let nics = NicBalancer::new(count, Instant::now());
            // The order in which the threads start does not matter.
            let by_thread: Vec<Vec<usize>> = (0..threads)
                .rev()
                .map(|thread| (0..8).map(|nth| nics.assign(nth, thread, threads)).collect())
                .collect();
            let different =
                |nics: Vec<usize>| nics.into_iter().collect::<std::collections::HashSet<_>>().len();
            assert!(by_thread.iter().all(|nics| different(nics.clone()) == count), "{by_thread:?}");
            let first = by_thread.iter().flat_map(|nics| nics.iter().take(count.div_ceil(threads as usize)));
            assert_eq!(different(first.copied().collect()), count, "{by_thread:?}");
        }
    }

    #[test]
    fn active_connections_are_rebalanced_evenly() {
        let now = Instant::now();
        let nics = NicBalancer::new(2, now);
        let mut own = [0, 1, 2, 3, 4, 5, 6, 7].map(|nth| nics.assign(nth, 0, 1));
        // All connections leave one NIC, half of them become inactive, and the others return to it.
        own.iter_mut().filter(|own| **own == 1).for_each(|own| *own = nics.fail_over(1));
        assert_eq!(own, [0; 8]);
        own[4..].iter().for_each(|own| nics.release(*own));
        let active = own[..4].iter_mut().map(|own| nics.rebalance(*own, now));
        assert_eq!(active.collect::<Vec<_>>(), [1, 1, 0, 0]);
        nics.reattach(0);
        assert_eq!(nics.stats().iter().map(|nic| nic.connections).collect::<Vec<_>>(), [3, 2]);
    }

    #[test]
    fn breaker_opens_for_a_dead_nic_and_half_opens_later() {
        let begin = Instant::now();
        let (nics, start) = (NicBalancer::new(2, begin), begin + STEP);
        for nth in 0..4 {
            nics.assign(nth, 0, 1);
        }
        nics.on_bytes(1, 1, start);
        assert!(!nics.on_failure(0, Broken, start));
        assert_eq!(nics.fail_over(0), 1, "the connection that failed moves, the other one not yet");
        assert!(nics.on_failure(0, Broken, start), "two failures in a row");
        assert_eq!(nics.fail_over(0), 1);
        assert_eq!(nics.rebalance(1, start), 1);
        let due = start + Duration::from_secs(1);
        assert_eq!(nics.rebalance(1, due), 0, "one connection tries the NIC");
        assert_eq!(nics.rebalance(1, due), 1, "only one connection tries the NIC");
        assert!(!nics.on_failure(0, Broken, due));
        assert_eq!(nics.fail_over(0), 1);
        let due = due + Duration::from_secs(2);
        assert_eq!(nics.rebalance(1, due), 0);
        assert!(nics.on_success(0), "the NIC works again");
        assert_eq!(
            [nics.rebalance(1, due), nics.rebalance(1, due), nics.rebalance(0, due)],
            [0, 1, 0],
            "the connections are balanced again"
        );
    }

    #[test]
    fn breaker_stays_closed_while_a_nic_receives() {
        let begin = Instant::now();
        let nics = NicBalancer::new(2, begin);
        // Every second request fails, on both NICs.
        for step in 1..50 {
            let now = begin + STEP * step;
            nics.on_bytes(0, 1, now);
            nics.on_bytes(1, 1, now + STEP / 2);
            assert!(!nics.on_failure(0, Broken, now + STEP / 2), "step {step}");
            assert!(!nics.on_failure(1, Broken, now + STEP / 2), "step {step}");
        }
        // The first NIC receives nothing any more.
        let (before, now) = (begin + STEP * 49, begin + STEP * 60);
        nics.on_bytes(1, 1, now);
        assert!(nics.has_no_rx_since(0, before) && !nics.has_no_rx_since(1, before));
        assert!(nics.on_failure(0, Broken, now));
    }

    #[test]
    fn breaker_stays_closed_when_all_nics_fail() {
        let begin = Instant::now();
        let nics = NicBalancer::new(2, begin);
        nics.assign(0, 0, 1);
        for nic in [0, 1, 0, 1, 0, 1] {
            assert!(!nics.on_failure(nic, Broken, begin + STEP));
        }
        assert!(!nics.has_no_rx_since(0, begin) && !nics.has_no_rx_since(1, begin));
        assert_eq!(nics.fail_over(0), 1, "the connection still tries another NIC");
    }

    #[test]
    fn breaker_opens_for_a_slow_nic_that_still_receives() {
        let begin = Instant::now();
        let nics = NicBalancer::new(2, begin);
        for nth in 0..4 {
            nics.assign(nth, 0, 1);
        }
        let since = nics.snapshot();
        nics.on_bytes(0, 10, begin + STEP);
        nics.on_bytes(1, 400, begin + STEP);
        assert_eq!(nics.fastest_other(0, &since), Some((1, 200)));
        assert_eq!(nics.fastest_other(1, &since), Some((0, 5)));
        assert_eq!(nics.fastest_other(0, &nics.snapshot()), Some((1, 0)));
        assert!(!nics.on_failure(0, Slow, begin + STEP));
        nics.on_bytes(0, 10, begin + STEP * 2);
        assert!(nics.on_failure(0, Slow, begin + STEP * 2));
    }
}
