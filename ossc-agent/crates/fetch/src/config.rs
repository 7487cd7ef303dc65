//! Settings of the fetcher, and their defaults.

use std::num::{NonZeroU32, NonZeroU64};
use std::time::Duration;

use super::connections::{self, MAX_THREADS};
use ossc_base::Nic;
use ossc_sys::processors::{self, scaled};

/// Default connections per thread, half of which request blocks from peers: enough to fill a link between nodes.
const CONNECTIONS_PER_THREAD: u32 = 8;
/// Default maximum of those connections over all threads. Each thread still keeps at least two.
const MAX_CONNECTIONS_WITH_PEERS: u32 = 96;
/// Maximum of concurrent block requests to peers, before it is [`scaled`]. More would only delay each block.
const MAX_PEER_SLOTS: u32 = 16;
/// Default maximum of connections to the object store: the 1000 that AWS's own client uses for 400 Gbit/s (`aws-c-s3`,
/// `s3_client.c`), a quarter more that fill the link while others wait for a response, and the spare ones.
pub(super) const MAX_CONNECTIONS: u32 = 1280;

/// Default number of tries per request, up to 25 s with the backoff between them.
const TRIES: u32 = 8;
/// Default time that a reader waits without any success: longer than engines and Kubernetes wait by default, 10 to 30
/// minutes, so that those decide whether a start has failed.
const READER_TIMEOUT: Duration = Duration::from_secs(3600);
/// Default pause before planned and background work retry a file that could not be fetched: long enough not to
/// overload the object store, short enough that a load continues by itself after an outage.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(30);

/// Settings of the fetcher.
#[derive(Debug, Clone)]
pub struct Config {
    /// Worker threads.
    pub threads: NonZeroU32,
    /// Connections per thread, from which [`Self::peer_slots`] is derived.
    pub connections_per_thread: NonZeroU32,
    /// Maximum of connections to the object store; how many are active at once depends on the path.
    pub max_connections: NonZeroU32,
    /// NICs to connect through; if empty, the routing table decides.
    pub nics: Vec<Nic>,
    /// Tries of a request that makes no progress, including the first one.
    pub tries: NonZeroU32,
    /// After the last try, how long only demands fetch from the file.
    pub retry_pause: Duration,
    /// How long a reader waits for bytes without any success before it gets an error; `None`: up to the last try.
    pub reader_timeout: Option<Duration>,
    /// How long readers wait while the store refuses requests, because an agent with other keys may follow.
    pub refusal_timeout: Duration,
    /// Maximum of bytes per second, for all connections together.
    pub bandwidth_limit: Option<NonZeroU64>,
    /// Maximum of bytes per second from the object store, for this node and all its peers together.
    pub origin_max_rate: Option<NonZeroU64>,
    /// Fetch nothing from the object store until [`Fetcher::resume`](crate::Fetcher::resume) is called, or until a copy
    /// of the model runs out of blocks ([`Fetcher::fill_from`](crate::Fetcher::fill_from)). Used to start from such a
    /// copy without the object store and without peers.
    pub is_paused: bool,
    /// [`Fetcher::fill_from`](crate::Fetcher::fill_from) may be called.
    pub has_copy: bool,
    /// Readers start together with the load, as when a pod's mount starts it. Parts are then fetched for them before
    /// the path is measured, because measuring takes as long as the first blocks.
    pub has_early_readers: bool,
}

impl Config {
    /// Connections that a load begins with.
    #[must_use]
    pub fn initial_connections(&self) -> u32 {
        connections::controller(self.max_connections.get(), self.threads.get()).limit()
    }

    /// Maximum of concurrent block requests to peers. The other connections are left for the object store, because
    /// peers wait for the blocks that this node reads.
    #[must_use]
    pub fn peer_slots(&self) -> u32 {
        (self.threads.saturating_mul(self.connections_per_thread).get() / 2).clamp(1, scaled(MAX_PEER_SLOTS))
    }

    /// Connections that a load begins with if the store's first response is late. `object_bytes` is the average size of
    /// an object.
    #[must_use]
    pub fn distant_connections(&self, object_bytes: u64) -> u32 {
        let mut controller = connections::controller(self.max_connections.get(), self.threads.get());
        controller.on_late_first_response(object_bytes, None);
        controller.limit()
    }
}

impl Default for Config {
    fn default() -> Self {
        let threads = processors::threads(MAX_THREADS);
        let connections = (MAX_CONNECTIONS_WITH_PEERS / threads).clamp(2, CONNECTIONS_PER_THREAD);

        let positive = |number| NonZeroU32::new(number).unwrap_or(NonZeroU32::MIN);
        Self {
            threads: positive(threads),
            connections_per_thread: positive(connections),
            max_connections: positive(MAX_CONNECTIONS),
            nics: Vec::new(),
            tries: positive(TRIES),
            retry_pause: RETRY_PAUSE,
            reader_timeout: Some(READER_TIMEOUT),
            refusal_timeout: Duration::ZERO,
            bandwidth_limit: None,
            origin_max_rate: None,
            is_paused: false,
            has_copy: false,
            has_early_readers: false,
        }
    }
}
