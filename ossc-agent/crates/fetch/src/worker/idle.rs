//! Lets the download workers of one thread share their idle connections to the store.
//!
//! In a cluster, most workers fetch blocks from [peers](ossc_peer). Only a few workers at a time read from the store.
//! If each worker kept its own connection to the store, a node with three concurrent reads would hold dozens of
//! connections.
//!
//! These connections would use up entries of the NAT gateway, which other nodes need too. Each connection would also be
//! idle for so long that every block would begin with TCP's slow start.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, sleep_until};

use super::{IDLE_TIMEOUT, POLL_INTERVAL, Worker};
use crate::connection::Connection;
use ossc_origin::OtherDials;

/// Time after which all idle connections are closed, except the most recently used connection.
const SURPLUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The idle connections of a thread, the most recently used last.
pub(crate) type SharedConnections<C> = Rc<RefCell<Vec<IdleConnection<C>>>>;

/// An open connection that no worker uses.
pub(crate) struct IdleConnection<C> {
    source: C,
    nic: usize,
    /// When its last request ended.
    since: Instant,
}

impl<C: Connection + 'static> Worker<C> {
    /// Gives this worker an idle connection, if its own connection is not open yet (`is_new_connection`).
    ///
    /// Chooses the most recently used connection through this worker's network interface (NIC).
    pub(super) fn take_idle_connection(&mut self) {
        let mut idle = self.idle.borrow_mut();
        if self.is_new_connection
            && let Some(at) = idle.iter().rposition(|connection| connection.nic == self.nic)
        {
            self.source = idle.remove(at).source;
            self.is_new_connection = false;
        }
    }

    /// Offers this worker's open connection to the other workers of the thread, if there are peers.
    ///
    /// A worker that is not active keeps its connection. Such a worker is reserved for programs that are blocked in a
    /// read, and must be able to serve them at once.
    ///
    /// Sometimes the network or the store accepts only a few connections. Connections are then scarce, and this worker
    /// releases its connection to all threads instead, even without peers.
    pub(super) fn share_connection(&mut self) {
        let was_released = self.source.release_if_scarce(self.shared.other_dials());
        if was_released {
            self.is_new_connection = true;
        }
        if self.is_new_connection || !self.is_active || self.shared.queue.has_no_peers() {
            return;
        }

        // Leave the worker a new connection, which opens its socket only at its first request.
        let source = std::mem::replace(&mut self.source, (self.connector)(self.nic));
        let now = Instant::now();
        self.is_new_connection = true;
        self.idle.borrow_mut().push(IdleConnection { source, nic: self.nic, since: now });

        spawn_local(close_expired(Rc::clone(&self.idle), now));
    }
}

/// Closes the connections that became idle at `idle_since` or earlier, when their timeouts expire.
async fn close_expired<C>(idle: SharedConnections<C>, idle_since: Instant) {
    // The first pass closes the expired connections except the newest idle connection. The second pass, after the
    // longer timeout, closes that connection too. `kept` is the number of connections that a pass leaves open.
    for (timeout, kept) in [(SURPLUS_TIMEOUT, 1), (IDLE_TIMEOUT, 0)] {
        sleep_until(idle_since + timeout).await;

        let mut idle = idle.borrow_mut();
        let expired = idle.iter().take_while(|connection| connection.since <= idle_since).count();
        let closed = expired.min(idle.len().saturating_sub(kept));
        idle.drain(..closed);
        // No expired connection was spared, so a second pass has nothing to do.
        if closed == expired {
            return;
        }
    }
}

/// Polls until connections have become scarce and `source` has therefore released its idle connection. Cancel safe.
pub(super) async fn released(source: &mut impl Connection, others: OtherDials) {
    loop {
        sleep(POLL_INTERVAL).await;
        if source.release_if_scarce(others) {
            return;
        }
    }
}
