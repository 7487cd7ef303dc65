//! Limits how many blocks this node sends to peers at once, and how fast.
//!
//! Each block that a peer requests becomes an *upload*, which waits for a free *slot* in the order of the requests. If
//! too many uploads are queued, for this peer or in total, the peer is told to try again later.
//!
//! A few additional slots are reserved for the urgent blocks that a reader on the peer waits for, so that these blocks
//! never queue behind blocks that are only prefetched.

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::Name;
use super::cluster_state::per_peer;
use ossc_base::lock;
use ossc_flow::{TokenBucket, transfer_time};

/// Number of slots that are reserved for urgent blocks, in addition to the configured slots.
const URGENT_SLOTS: usize = 4;
/// Maximum number of blocks that wait for a slot or are being sent, for all peers together. Further requests are
/// refused.
const MAX_QUEUED: u32 = 256;

/// Upload slots and rate limiter.
#[derive(Debug)]
pub(super) struct UploadSlots {
    /// The slots that any upload may use.
    general_slots: Arc<Semaphore>,
    /// The slots that only urgent uploads may use.
    urgent: Arc<Semaphore>,
    /// Blocks that wait for a slot or are being sent.
    queued: AtomicU32,
    /// Bytes of the blocks that were sent completely.
    sent_bytes: AtomicU64,
    /// For each peer, the number of its blocks that wait for a slot or are being sent.
    by_peer: Mutex<HashMap<Name, u32>>,
    /// The rate limit in bytes per second, and the token bucket that enforces it.
    rate: Option<(u64, Mutex<TokenBucket>)>,
    /// If set, no new uploads are accepted.
    closed: AtomicBool,
    /// Notified when an upload ends.
    ended: Notify,
}

/// Permit for one upload. When it is created, it reserves a place in the queue. After [`Self::wait_for_slot`], it also
/// holds a slot. Dropping the permit releases both.
#[derive(Debug)]
pub(super) struct UploadPermit {
    slots: Arc<UploadSlots>,
    peer: Name,
    urgent: bool,
    /// The slot, once the upload has obtained one.
    permit: Option<OwnedSemaphorePermit>,
}

impl UploadSlots {
    /// `slots` limits the number of concurrent uploads, and `rate` their bytes per second.
    pub(super) fn new(slots: NonZeroU32, rate: Option<u64>) -> Self {
        Self {
            general_slots: Arc::new(Semaphore::new(slots.get() as usize)),
            urgent: Arc::new(Semaphore::new(URGENT_SLOTS)),
            queued: AtomicU32::new(0),
            sent_bytes: AtomicU64::new(0),
            closed: AtomicBool::new(false),
            ended: Notify::new(),
            by_peer: Mutex::default(),
            // The bucket has a capacity of zero, so an idle period does not allow a burst afterwards.
            rate: rate.map(|rate| (rate, Mutex::new(TokenBucket::new(Duration::ZERO, Instant::now())))),
        }
    }

    /// Number of blocks that wait for a slot or are being sent.
    pub(super) fn queue(&self) -> u32 {
        self.queued.load(Ordering::Relaxed)
    }

    /// Bytes of the blocks that were sent completely.
    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    /// Counts a block that was sent completely.
    pub(super) fn record_sent(&self, bytes: u64) {
        self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns a permit for an upload to this peer. Returns `None` if this peer, or all peers together, already have
    /// too many uploads, or if [`Self::drain`] was called.
    pub(super) fn try_acquire(self: &Arc<Self>, peer: &Name, urgent: bool) -> Option<UploadPermit> {
        if self.closed.load(Ordering::Acquire) {
            return None;
        }

        let mut by_peer = lock(&self.by_peer);
        let count = by_peer.entry(peer.clone()).or_default();
        // `per_peer()` is the number of requests that a node normally sends to one peer at a time. Accept twice as
        // many, which leaves room for the peer's urgent requests.
        if *count >= 2 * per_peer() || self.queue() >= MAX_QUEUED {
            return None;
        }

        *count += 1;
        self.queued.fetch_add(1, Ordering::Relaxed);
        Some(UploadPermit { slots: Arc::clone(self), peer: peer.clone(), urgent, permit: None })
    }

    /// Stops accepting uploads, and waits up to `timeout` for the running uploads to end.
    pub(super) async fn drain(&self, timeout: Duration) {
        self.closed.store(true, Ordering::Release);

        let idle = async {
            loop {
                // Subscribe before checking the queue, so that an upload that ends in between is not missed.
                let ended = self.ended.notified();
                if self.queue() == 0 {
                    return;
                }
                ended.await;
            }
        };
        let has_timed_out = tokio::time::timeout(timeout, idle).await.is_err();
        if has_timed_out {
            tracing::debug!(
                event = "peer_uploads_aborted",
                queue = self.queue(),
                "uploads to peers did not finish in time and are aborted"
            );
        }
    }

    /// Waits until `bytes` more may be sent.
    pub(super) async fn throttle(&self, bytes: usize) {
        let Some((rate, bucket)) = &self.rate else { return };
        // The bucket counts time instead of bytes. Charge it the time that these bytes take at the allowed rate. The
        // result is how long to wait.
        let wait = lock(bucket).reserve(transfer_time(bytes as u64, *rate), Instant::now());
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }
}

impl UploadPermit {
    /// Waits for a free slot.
    pub(super) async fn wait_for_slot(&mut self) {
        let general_slot = Arc::clone(&self.slots.general_slots).acquire_owned();
        // An urgent upload takes whichever kind of slot becomes free first.
        let permit = if self.urgent {
            tokio::select! {
                permit = Arc::clone(&self.slots.urgent).acquire_owned() => permit,
                permit = general_slot => permit,
            }
        } else {
            general_slot.await
        };
        // The semaphores are never closed, so acquiring a permit cannot fail.
        self.permit = permit.ok();
    }
}

impl Drop for UploadPermit {
    fn drop(&mut self) {
        self.slots.queued.fetch_sub(1, Ordering::Relaxed);

        let mut by_peer = lock(&self.slots.by_peer);
        if let Some(count) = by_peer.get_mut(&self.peer) {
            *count -= 1;
            if *count == 0 {
                by_peer.remove(&self.peer);
            }
        }

        self.slots.ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOTS: NonZeroU32 = NonZeroU32::new(16).unwrap();

    #[tokio::test]
    async fn slots_are_limited_per_peer_and_reserved_for_urgent_blocks() {
        let slots = Arc::new(UploadSlots::new(SLOTS, None));
        let names: Vec<Name> = (0..3).map(|at| format!("n{at}").parse().unwrap()).collect();
        let mut held = Vec::new();
        for name in &names {
            let permits: Vec<_> =
                (0..=2 * per_peer()).filter_map(|_| slots.try_acquire(name, false)).collect();
            assert_eq!(permits.len(), 2 * per_peer() as usize);
            held.extend(permits);
        }
        assert_eq!(slots.queue(), 3 * 2 * per_peer());
        for permit in held.iter_mut().take(SLOTS.get() as usize) {
            permit.wait_for_slot().await;
        }
        let urgent: Name = "urgent".parse().unwrap();
        for _ in 0..URGENT_SLOTS {
            let mut permit = slots.try_acquire(&urgent, true).unwrap();
            permit.wait_for_slot().await;
            held.push(permit);
        }
        held.clear();
        assert_eq!((slots.queue(), lock(&slots.by_peer).len()), (0, 0));
    }

    #[tokio::test]
    async fn drain_waits_for_running_uploads_and_accepts_no_new_ones() {
        let slots = Arc::new(UploadSlots::new(SLOTS, None));
        let name: Name = "n".parse().unwrap();
        let permit = slots.try_acquire(&name, false).unwrap();
        let mut drain = std::pin::pin!(slots.drain(Duration::from_secs(600)));
        let mut poll = async || {
            std::future::poll_fn(|cx| std::task::Poll::Ready(drain.as_mut().poll(cx).is_ready())).await
        };
        assert!(!poll().await);
        assert!(slots.try_acquire(&name, true).is_none());
        drop(permit);
        assert!(poll().await);
    }
}
