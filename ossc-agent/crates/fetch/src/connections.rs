//! Decides how many connections a download uses, and what each may fetch.
//!
//! The best number of connections depends on the network. So all threads report their requests to the controller of the
//! crate `flow`, which derives the limit from these measurements. Connections are numbered from 0, and a connection is
//! *active* if its number is below the limit. Active connections download the model block by block.
//!
//! Meanwhile a reader may be blocked on bytes that have not arrived. Its block is split into [parts](crate::parts), so
//! that the block arrives sooner. *Spare* connections fetch nothing but such parts, so a reader need not wait for a
//! long request to end.
//!
//! The module `worker_threads` starts the task of a connection when the connection first becomes active or spare.

use std::ops::Range;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Instant;

use tokio::sync::{Notify, watch};

use super::sync::Lock;
use ossc_flow::ConnectionController;

/// Default maximum number of threads. The value is [`scaled`](ossc_sys::processors::scaled) up on machines with more
/// than 48 CPUs.
///
/// One thread can receive about 5 Gbit/s over https and write it to a file, even without large pages in the page cache.
pub(super) const MAX_THREADS: u32 = 16;
/// Number of spare connections. Model loaders read with up to 16 threads, so there are more spare connections than
/// reading threads.
const SPARE: u32 = 24;
/// Limits the *reserved* connections to 1/32 of the maximum, for example to 8 of 256.
///
/// A reserved connection is always spare, and never becomes active. The other spare connections are *unreserved*. They
/// become active if the limit grows that far.
const SPARE_RATIO: u32 = 32;

/// What a connection may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// The connection takes any work.
    Active,
    /// The connection fetches only the parts that readers wait for.
    Spare,
    /// The connection fetches nothing.
    Inactive,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Limit {
    /// Number of active connections.
    active: u32,
    /// Highest value of `active` so far. The connections whose numbers are below this value may still be busy with
    /// long requests.
    peak: u32,
    /// Whether the limit has ever exceeded its initial value, or the store's responses have ever suggested a long round
    /// trip.
    has_grown: bool,
    is_paused: bool,
    /// Number of spare connections that are not reserved.
    unreserved: u32,
}

/// The connections to the object store, numbered from 0.
pub(super) struct Connections {
    controller: Lock<ConnectionController>,
    limit: watch::Sender<Limit>,
    initial: u32,
    max: u32,
    /// Number of open connections with a request in flight.
    pub(super) busy: AtomicU32,
    /// Number of the other requests in flight, most of which wait for a new connection.
    pub(super) opening: AtomicU32,
    /// Number of bytes that TCP has received on all connections, including bytes that arrived out of order. Counted
    /// only on a path with a long round trip.
    pub(super) arrived: AtomicU64,
    /// Notified whenever a request has reported a measurement to the controller. Each notification wakes only one task.
    pub(super) measured: Notify,
}

/// Creates the controller for at most `max` connections, including the spare connections.
///
/// Each thread normally starts with one connection. Having many threads does not prove that the link is fast,
/// however. Threads beyond `MAX_THREADS` therefore receive connections only as the throughput grows.
pub(super) fn controller(max: u32, threads: u32) -> ConnectionController {
    // The reserved connections have the highest numbers, so the first of them is the upper bound for the limit.
    ConnectionController::new(reserved(max).start, threads.min(MAX_THREADS))
}

/// The numbers of the connections that are always spare. They are the highest numbers below `max`.
fn reserved(max: u32) -> Range<u32> {
    let reserved_count = SPARE.min(max / SPARE_RATIO);
    (max - reserved_count)..max
}

impl Connections {
    pub(super) fn new(max: u32, threads: u32, is_paused: bool) -> Self {
        let controller = controller(max, threads);
        let initial = controller.limit();
        let reserved_count = max - reserved(max).start;
        let unreserved = SPARE - reserved_count;
        let limit = watch::Sender::new(Limit {
            active: initial,
            peak: initial,
            has_grown: false,
            is_paused,
            unreserved,
        });

        Self {
            controller: Lock::new(controller),
            limit,
            initial,
            max,
            busy: AtomicU32::new(0),
            opening: AtomicU32::new(0),
            arrived: AtomicU64::new(0),
            measured: Notify::new(),
        }
    }

    /// Runs `action` on the controller. If that changes the limit, the tasks that watch the limit are notified.
    pub(super) fn with<R>(&self, action: impl FnOnce(&mut ConnectionController) -> R) -> R {
        let state =
            |controller: &mut ConnectionController| (controller.limit(), controller.is_presumed_distant());
        let (result, is_changed) = self.controller.with(|controller| {
            let before = state(controller);
            let result = action(controller);
            (result, state(controller) != before)
        });

        if is_changed {
            self.limit.send_modify(|limit| {
                // Read the state again, because another thread may have changed it in the meantime.
                let (now, is_distant) = self.controller.with(state);
                let before = std::mem::replace(&mut limit.active, now);
                limit.peak = limit.peak.max(now);
                limit.has_grown |= is_distant || now > self.initial;
                if now != before {
                    tracing::debug!(event = "concurrency_changed", before, now, "concurrency limit changed");
                }
            });
        }
        result
    }

    /// Reports `count` attempts to connect that are still unanswered after a timeout. `is_repeated` means that one of
    /// these attempts was retried.
    pub(super) fn on_unanswered_dials(&self, count: u32, is_repeated: bool) {
        let busy = self.busy.load(Ordering::Relaxed);
        self.with(|controller| controller.on_unanswered_dials(count, is_repeated, busy, Instant::now()));
    }

    /// Ends a pause, in which all connections are inactive.
    pub(super) fn resume(&self) {
        self.limit.send_if_modified(|limit| {
            let was_paused = limit.is_paused;
            limit.is_paused = false;
            was_paused
        });
    }

    /// The number of active connections and its maximum.
    pub(super) fn active_and_max(&self) -> (u32, u32) {
        let limit = *self.limit.borrow();
        let active = if limit.is_paused { 0 } else { limit.active };
        (active, self.max)
    }

    /// The connections that are always spare.
    pub(super) fn reserved(&self) -> Range<u32> {
        reserved(self.max)
    }

    pub(super) fn role(&self, number: u32) -> Role {
        self.limit.borrow().role(number, self.max)
    }

    /// Whether this connection is beyond the initial limit, and is not active at present.
    pub(super) fn is_surplus(&self, number: u32) -> bool {
        number >= self.initial && self.role(number) != Role::Active
    }

    /// Waits until the role of a connection differs from `role`.
    pub(super) async fn role_changed(&self, number: u32, role: Role) {
        self.wait_for(|limit| limit.role(number, self.max) != role).await;
    }

    /// Waits until the number of active connections differs from `known`. A pause does not change that number.
    ///
    /// Returns the new number of active connections, and the number of connections that need a task. A connection needs
    /// a task once it has been active or spare. The reserved connections are not counted.
    pub(super) async fn next_limit(&self, known: u32) -> (u32, u32) {
        let Limit { active, peak, unreserved, .. } = self.wait_for(|limit| limit.active != known).await;
        (active, peak.saturating_add(unreserved).min(self.reserved().start))
    }

    /// Waits until the limit has exceeded its initial value, or the store's responses suggest a long round trip.
    pub(super) async fn grown(&self) {
        self.wait_for(|limit| limit.has_grown).await;
    }

    async fn wait_for(&self, condition: impl Fn(&Limit) -> bool) -> Limit {
        // The wait cannot fail, because `self` owns the sender.
        let found = self.limit.subscribe().wait_for(condition).await.map(|limit| *limit);
        found.unwrap_or_else(|_| *self.limit.borrow())
    }
}

impl Limit {
    fn role(self, number: u32, max: u32) -> Role {
        // The unreserved spare connections follow right after the active connections. After the limit has fallen,
        // however, these connections were active a moment ago, and may still be busy with long requests. So the
        // connections after the peak are spare too, because they have never been active.
        let is_spare_after = |start: u32| (start..start.saturating_add(self.unreserved)).contains(&number);
        let is_unreserved_spare = is_spare_after(self.active) || is_spare_after(self.peak);
        if self.is_paused {
            Role::Inactive
        } else if number < self.active {
            Role::Active
        } else if reserved(max).contains(&number) || is_unreserved_spare {
            Role::Spare
        } else {
            Role::Inactive
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_spare_connections_were_never_active() {
        let connections = Connections::new(256, 2, false);
        connections.with(|controller| controller.on_late_first_response(1, None));
        connections.with(|controller| controller.on_throttled(Instant::now()));
        let spare: Vec<u32> = (0..300).filter(|number| connections.role(*number) == Role::Spare).collect();
        assert_eq!(spare, (96..112).chain(128..144).chain(248..256).collect::<Vec<_>>());
        assert_eq!([95, 112].map(|number| connections.role(number)), [Role::Active, Role::Inactive]);
    }

    #[test]
    fn with_the_default_maximum_all_spare_connections_are_reserved() {
        let connections = Connections::new(crate::config::MAX_CONNECTIONS, 2, false);
        let spare =
            (0..crate::config::MAX_CONNECTIONS).filter(|number| connections.role(*number) == Role::Spare);
        assert!(spare.eq(connections.reserved()) && connections.reserved().len() == 24);
    }
}
