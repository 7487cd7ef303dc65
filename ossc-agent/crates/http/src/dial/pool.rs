//! Pool of idle connections, which saves later requests the round trips of connecting.
//!
//! While the model's files are being listed, the client opens connections in advance and puts them here. Short requests
//! (listings, metadata, credentials) return their connections to the pool. A task that downloads file contents keeps
//! its connection for its next request.
//!
//! Attempts to connect may get no answer, as happens behind a NAT whose table is full. Connections are then
//! [scarce](super::stats), and the downloading tasks return their connections too. A request whose attempt is
//! unanswered takes the next connection that enters the pool.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::stream::{Stream, try_receive};
use crate::authority::Authority;
use ossc_base::{Nic, lock};
use ossc_sys::socket::Remote;

/// Maximum time that a connection stays in the pool. S3 closes idle connections after 20 s ("RequestTimeout").
const MAX_IDLE_TIME: Duration = Duration::from_secs(15);
/// Time after which an idle connection is closed, unless it is among the newest `KEPT` connections.
///
/// A download takes all the connections that it needs when it starts. Connections that are still in the pool a few
/// seconds later would only occupy slots in a NAT.
const SURPLUS_IDLE_TIME: Duration = Duration::from_secs(4);
/// Number of the newest connections that stay in the pool until `MAX_IDLE_TIME`.
const KEPT: usize = 2;
/// Time after which an idle connection is closed while connections are scarce.
///
/// The time is just long enough for the next request of a running download to take the connection. A longer time would
/// hurt other nodes, which are waiting for the connection's slot in the NAT.
const SCARCE_IDLE_TIME: Duration = Duration::from_millis(200);

/// Idle connections, with the newest last.
///
/// The pool needs no size limit, because it only receives connections that are already open, and soon closes them.
/// Clones share the connections.
#[derive(Clone, Default)]
pub(crate) struct ConnectionPool {
    idle: Arc<Mutex<Vec<IdleConnection>>>,
    added: Arc<Notify>,
}

pub(super) struct IdleConnection {
    /// The server's host and port.
    pub(super) to: Authority,
    /// The local network interface, if the connection is bound to one.
    pub(super) source: Option<Nic>,
    pub(super) stream: Stream,
    since: Instant,
}

/// One pass of the task that closes expired connections.
#[derive(Clone, Copy)]
struct Sweep {
    /// When this pass runs, measured from the moment when the connection entered the pool.
    after: Duration,
    /// How many of the newest connections stay, even if they are expired.
    kept: usize,
}

impl ConnectionPool {
    /// Adds a connection on which no response is outstanding. Spawns a task on the caller's runtime that closes the
    /// connection when it expires.
    pub(super) fn put(&self, to: &Authority, source: Option<&Nic>, stream: Stream, is_scarce: bool) {
        let mut idle = lock(&self.idle);
        // Read the clock under the lock, so that the connections stay sorted by time.
        let added_at = Instant::now();
        idle.push(IdleConnection { to: to.clone(), source: source.cloned(), stream, since: added_at });
        drop(idle);
        self.added.notify_waiters();

        let pool = Arc::downgrade(&self.idle);
        let first_sweep = if is_scarce {
            Sweep { after: SCARCE_IDLE_TIME, kept: 0 }
        } else {
            Sweep { after: SURPLUS_IDLE_TIME, kept: KEPT }
        };
        tokio::spawn(async move {
            for sweep in [first_sweep, Sweep { after: MAX_IDLE_TIME, kept: 0 }] {
                tokio::time::sleep_until(added_at + sweep.after).await;
                let Some(pool) = pool.upgrade() else { return };

                let mut pool = lock(&pool);
                // This task's connection and all older connections have expired. If the first sweep keeps some of
                // them, the second sweep closes them.
                let expired = pool.iter().take_while(|idle| idle.since <= added_at).count();
                // Close the oldest connections first, and leave at least `sweep.kept` connections in the pool.
                let to_close = expired.min(pool.len().saturating_sub(sweep.kept));
                pool.drain(..to_close);
                if to_close == expired {
                    return;
                }
            }
        });
    }

    /// Takes a connection to the server `to` through the local interface `source`, and moves it to the caller's
    /// runtime.
    ///
    /// Drops connections that the server has closed, and connections to an address that has stopped responding.
    pub(crate) fn take(&self, to: &Authority, source: Option<&Nic>) -> Option<Stream> {
        self.take_if(|idle| idle.to == *to && idle.source.as_ref() == source)
    }

    /// The number of idle connections to the server `to`.
    pub(super) fn count(&self, to: &Authority) -> usize {
        lock(&self.idle).iter().filter(|idle| idle.to == *to).count()
    }

    /// Empties the pool. Returns the connections that are recent enough to wait in another pool, with the newest last.
    pub(super) fn take_recent(&self) -> Vec<IdleConnection> {
        let mut connections = std::mem::take(&mut *lock(&self.idle));
        connections.retain(|idle| idle.since.elapsed() < SURPLUS_IDLE_TIME);
        connections
    }

    /// Like [`Self::take`], but waits for a connection, and accepts only addresses for which `is_allowed` returns true.
    /// Cancel safe.
    pub(super) async fn next(
        &self,
        to: &Authority,
        source: Option<&Nic>,
        is_allowed: impl Fn(SocketAddr) -> bool,
    ) -> Stream {
        let fits = |idle: &IdleConnection| {
            let address = idle.stream.remote.as_ref().map(Remote::address);
            idle.to == *to && idle.source.as_ref() == source && address.is_some_and(&is_allowed)
        };

        loop {
            let added = self.added.notified();
            match self.take_if(fits) {
                Some(stream) => return stream,
                None => added.await,
            }
        }
    }

    /// Takes the newest usable connection for which `fits` returns true. Closes the unusable ones that it comes
    /// across.
    fn take_if(&self, fits: impl Fn(&IdleConnection) -> bool) -> Option<Stream> {
        loop {
            let IdleConnection { mut stream, since, .. } = {
                let mut pool = lock(&self.idle);
                let index = pool.iter().rposition(&fits)?;
                pool.remove(index)
            };

            // Try to read one byte. An idle connection that is still open has nothing to read, so the result is
            // `WouldBlock`.
            let is_open = try_receive(&mut stream.io, &mut [0])
                .is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
            let is_fresh = since.elapsed() < MAX_IDLE_TIME;
            let is_server_silent = || stream.remote.as_ref().is_some_and(Remote::is_silent);
            let is_usable = is_open && is_fresh && !is_server_silent();
            // `reattach` moves the socket to the caller's runtime, because the runtime that opened it may be busy.
            if is_usable && let Ok(io) = stream.io.reattach() {
                stream.io = io;
                return Some(stream);
            }
        }
    }
}

impl std::fmt::Debug for ConnectionPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConnectionPool").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::dial::Dialer;

    #[tokio::test]
    async fn only_open_and_recent_connections_of_the_same_route_are_used() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let to = Authority::parse(&format!("http://{}", server.local_addr().unwrap())).unwrap();
        let dialer = Dialer::new(None, Vec::new(), Arc::default());
        let mut accepted = Vec::new();
        for _ in 0..3 {
            dialer.connect_ahead(&to).await;
            accepted.push(server.accept().unwrap());
        }
        let pool = &dialer.pool;
        assert!(pool.take(&Authority { tls: true, ..to.clone() }, None).is_none());
        assert!(pool.take(&to, Some(&"127.0.0.7".parse().unwrap())).is_none());

        let latest = pool.take(&to, None).unwrap();
        drop(accepted.pop());
        latest.io.socket().readable().await.unwrap();
        dialer.keep(&to, None, latest);
        assert_eq!(pool.take(&to, None).unwrap().local_address(), Some(accepted[1].1));

        for _ in 0..2 * KEPT {
            dialer.connect_ahead(&to).await;
        }
        tokio::time::pause();
        tokio::time::sleep(2 * SURPLUS_IDLE_TIME).await;
        assert_eq!(lock(&pool.idle).len(), KEPT);
        tokio::time::sleep(2 * MAX_IDLE_TIME).await;
        assert!(lock(&pool.idle).is_empty());
    }
}
