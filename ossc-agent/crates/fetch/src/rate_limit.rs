//! Rate limiters for the bytes received per second.
//!
//! There are two limits. The first applies to all connections together, and is meant for machines that share their
//! link. The second applies to the bytes that a whole cluster reads from the object store, and each node keeps to its
//! share of that limit.
//!
//! Before a connection receives a chunk of bytes, it reserves the next free time slot and waits for it.
//!
//! A chunk that a reader waits for may skip the queue. The chunk's original slot then stays empty, so the mean rate
//! stays the same. The other chunks keep their slots, so for a moment bytes may arrive at up to twice the rate.
//!
//! The limit applies when bytes are taken from a socket. The kernel's receive buffers therefore fill once at full
//! speed before the limit takes effect.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use tokio::time::sleep_until;

use super::sync::{Lock, Signal};
use ossc_flow::{TokenBucket, transfer_time};

/// How long a time slot that went unused remains available. A task that wakes up late can thus catch up, so that the
/// mean rate is exact.
const MAX_BURST: Duration = Duration::from_millis(50);
/// Upper limit for a wait. It is longer than any load, and only keeps sums within the range of `Instant`.
const MAX_DELAY: Duration = Duration::from_nanos(u64::MAX >> 8);

/// Rate limiter; without a rate, it never waits.
#[derive(Debug)]
pub(super) struct RateLimiter {
    bytes_per_second: Option<NonZeroU64>,
    bucket: Lock<TokenBucket>,
    /// A second bucket with the same rate, for the chunks that a reader waits for. These chunks queue only behind
    /// each other.
    priority_bucket: Lock<TokenBucket>,
    /// Notified when a reader begins to wait.
    priority_changed: Signal,
}

impl RateLimiter {
    pub(super) fn new(bytes_per_second: Option<NonZeroU64>, now: Instant) -> Self {
        // Each bucket starts empty, and is full after `MAX_BURST`. So a load does not begin with a burst.
        let bucket = || Lock::new(TokenBucket::new(MAX_BURST, now + MAX_BURST));
        Self {
            bytes_per_second,
            bucket: bucket(),
            priority_bucket: bucket(),
            priority_changed: Signal::default(),
        }
    }

    pub(super) fn is_limited(&self) -> bool {
        self.bytes_per_second.is_some()
    }

    /// Makes the tasks that wait for a slot check again whether a reader waits for their chunk. Called whenever a
    /// reader begins to wait.
    pub(super) fn recheck_priority(&self) {
        if self.is_limited() {
            self.priority_changed.notify_all();
        }
    }

    /// Waits until `bytes` may be received. `share` returns the fraction of the limit that applies, which is above 0
    /// and at most 1. `is_awaited` returns whether a reader currently waits for these bytes.
    pub(super) async fn acquire(
        &self,
        bytes: u64,
        share: impl FnOnce() -> f64,
        is_awaited: impl Fn() -> bool,
    ) {
        let Some(rate) = self.bytes_per_second else { return };

        let now = Instant::now();
        let time = shared_transfer_time(bytes, rate, share());
        let slot = now + self.bucket.with(|bucket| bucket.reserve(time, now));
        if slot <= now {
            return;
        }

        // Wait for the slot, or until a reader waits for the bytes.
        let check = || match Instant::now() {
            // The slot has come.
            now if slot <= now => Ok(None),
            // A reader waits, so reserve an earlier slot below.
            now if is_awaited() => Ok(Some(now)),
            // Keep waiting, at most until the slot.
            _ => Err(Some(slot)),
        };
        let Some(now) = self.priority_changed.wait_until(check).await else { return };

        let priority_delay = self.priority_bucket.with(|bucket| bucket.reserve(time, now));
        let priority_slot = slot.min(now + priority_delay);
        if priority_slot > now {
            sleep_until(priority_slot.into()).await;
        }
    }
}

/// Time that `bytes` take at this share of the rate.
fn shared_transfer_time(bytes: u64, rate: NonZeroU64, share: f64) -> Duration {
    let seconds = transfer_time(bytes, rate.get()).as_secs_f64() / share;
    Duration::try_from_secs_f64(seconds).map_or(MAX_DELAY, |time| time.min(MAX_DELAY))
}

/// Maximum number of concurrent requests for blocks of this size, under a limit in bytes per second.
///
/// The store fills the socket buffer of each request at full speed, regardless of the limit. The number of requests
/// is therefore chosen so that all sockets together buffer only as many bytes as the limit allows in a few seconds.
pub(super) fn max_reads(bytes_per_second: NonZeroU64, block_bytes: u64) -> u32 {
    /// How many seconds' worth of bytes the sockets may buffer.
    const SECONDS: u64 = 4;
    /// About the largest receive window by default (`tcp_rmem`, tcp(7)).
    const WINDOW_BYTES: u64 = 4 << 20;
    /// Lower limit for the result. With fewer concurrent requests, some nodes of a cluster fail to use their share of
    /// the rate.
    const MIN_READS: u32 = 12;

    // A socket buffers at most one block, and at most one receive window.
    let reads = bytes_per_second.get().saturating_mul(SECONDS) / block_bytes.clamp(1, WINDOW_BYTES);
    u32::try_from(reads).unwrap_or(u32::MAX).max(MIN_READS)
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::{Pin, pin};
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::Poll;

    use super::*;
    use ossc_base::{BlockSize, Layout};
    use ossc_peer::cluster_state::{PeerAnnouncement, Settings};
    use ossc_peer::scheduler::PeerScheduler;
    use ossc_peer::{Name, ObjectId};

    #[test]
    fn a_share_takes_longer_up_to_a_limit() {
        let time = |share| shared_transfer_time(100, NonZeroU64::new(1000).unwrap(), share);
        assert_eq!([time(1.0), time(0.25)].map(|time| time.as_millis()), [100, 400]);
        assert_eq!(time(f64::MIN_POSITIVE), MAX_DELAY);
    }

    #[tokio::test]
    async fn awaited_chunk_jumps_the_queue_and_its_slot_stays_unused() {
        let begin = Instant::now();
        let limiter = RateLimiter::new(NonZeroU64::new(1000), begin);
        let awaited = AtomicBool::new(false);
        // An hour, so that delays of the machine do not matter.
        let hour = Duration::from_secs(3600);
        limiter.bucket.with(|bucket| bucket.reserve(hour, begin));
        let mut chunk = pin!(limiter.acquire(1000, || 1.0, || awaited.load(Ordering::Relaxed)));
        assert!(!poll_once(chunk.as_mut()).await);
        limiter.recheck_priority();
        assert!(!poll_once(chunk.as_mut()).await, "no reader waits for this chunk");
        awaited.store(true, Ordering::Relaxed);
        limiter.recheck_priority();
        assert!(poll_once(chunk.as_mut()).await);
        let wait = |bucket: &Lock<TokenBucket>| bucket.with(|bucket| bucket.reserve(Duration::ZERO, begin));
        assert_eq!(wait(&limiter.bucket), hour + Duration::from_secs(1), "its slot stays unused");
        let next = wait(&limiter.priority_bucket);
        assert!(next >= Duration::from_secs(1), "awaited chunks together keep to the limit");
    }

    async fn poll_once(mut future: Pin<&mut impl Future<Output = ()>>) -> bool {
        poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx).is_ready())).await
    }

    /// A node that reads at its full share of the limit.
    struct Node {
        name: Name,
        scheduler: PeerScheduler,
        bucket: TokenBucket,
        weight: f64,
        /// When it receives its next chunk; `None` while the node is absent.
        next: Option<Instant>,
    }

    #[test]
    fn cluster_rate_limit_holds_while_nodes_join_and_leave() {
        const RATE: NonZeroU64 = NonZeroU64::new(100_000_000).unwrap();
        const CHUNK: u64 = 1 << 19;
        let object = ObjectId::from_bytes([7; 16]);
        let layout = Layout::new(100 * BlockSize::MIN_AUTOMATIC.bytes(), BlockSize::MIN_AUTOMATIC).unwrap();
        let begin = Instant::now();
        let mut nodes: Vec<Node> = [1.0, 1.0, 3.0, 0.5]
            .iter()
            .zip(["a", "b", "c", "d"])
            .map(|(weight, name)| {
                let name: Name = name.parse().unwrap();
                let files = vec![(object, layout)];
                let scheduler =
                    PeerScheduler::new(Settings::default(), name.clone(), *weight, files, 1, begin);
                Node {
                    name,
                    scheduler,
                    bucket: TokenBucket::new(MAX_BURST, begin + MAX_BURST),
                    weight: *weight,
                    next: None,
                }
            })
            .collect();
        let announce = |nodes: &mut Vec<Node>, now| {
            let states: Vec<_> =
                nodes.iter().map(|node| (node.name.clone(), node.weight, node.next)).collect();
            for node in nodes.iter_mut() {
                for (name, weight, next) in &states {
                    if next.is_none() {
                        node.scheduler.on_peer_gone(name);
                        continue;
                    }
                    let haves = vec![(object, vec![0; 2])];
                    let (name, weight, age) = (name.clone(), *weight, Duration::from_secs(9));
                    node.scheduler.on_announcement(
                        PeerAnnouncement {
                            name,
                            weight,
                            age,
                            draining: false,
                            avoids_receiver: false,
                            queue: 0,
                            haves,
                            zone: None,
                            origin: Default::default(),
                        },
                        now,
                    );
                }
            }
        };
        // Start of each phase, in seconds, and the nodes that are present. The last entry is the end.
        let phases = [
            (0, vec![0]),
            (2, vec![0, 1]),
            (4, vec![0, 1, 2, 3]),
            (7, vec![1, 2]),
            (9, vec![1]),
            (11, vec![]),
        ];
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut bytes = 0;
        for (phase, following) in phases.iter().zip(&phases[1..]) {
            let (start, end) = (at(phase.0), at(following.0));
            for (number, node) in nodes.iter_mut().enumerate() {
                node.next = phase.1.contains(&number).then(|| node.next.unwrap_or(start));
            }
            announce(&mut nodes, start);
            let sum: f64 = phase.1.iter().map(|number| nodes[*number].scheduler.origin_share()).sum();
            assert!((sum - 1.0).abs() < 1e-9, "{sum}");
            while let Some(node) = nodes
                .iter_mut()
                .filter(|node| node.next.is_some_and(|next| next < end))
                .min_by_key(|node| node.next)
            {
                let now = node.next.unwrap();
                let time = shared_transfer_time(CHUNK, RATE, node.scheduler.origin_share());
                node.next = Some(now + node.bucket.reserve(time, now) + Duration::from_nanos(1));
                bytes += CHUNK;
            }
            // At each change, a node may have a chunk in flight and unused time from `MAX_BURST`.
            let slack = nodes.len() as u64 * (2 * CHUNK + RATE.get() / 20);
            let granted = RATE.get() * following.0;
            assert!(
                bytes <= granted + slack && bytes + slack >= granted,
                "{bytes} of {granted} after {phase:?}"
            );
        }
    }
}
