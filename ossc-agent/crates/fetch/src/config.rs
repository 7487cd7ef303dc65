//! Settings of the fetcher, and their defaults.
//!
//! The fetcher downloads a model in [blocks](ossc_base::Layout), from the store or from [peers](ossc_peer), while
//! readers may wait for them.

use std::num::{NonZeroU32, NonZeroU64};
use std::time::Duration;

use super::connections::{self, MAX_THREADS};
use ossc_base::Nic;
use ossc_sys::processors::{self, scaled};

/// Default number of connections per thread.
///
/// The value only determines how many requests may go to peers: up to half of the connections of all threads. That many
/// requests fill a link between nodes.
const CONNECTIONS_PER_THREAD: u32 = 8;
/// Default limit for the product of the threads and the connections per thread. With many threads, each thread
/// therefore has fewer than `CONNECTIONS_PER_THREAD` connections, but at least two.
const MAX_CONNECTIONS_WITH_PEERS: u32 = 96;
/// Maximum number of concurrent block requests to peers. More requests would only delay each block.
///
/// On a machine with more than 48 CPUs, [`scaled`] raises this limit.
const MAX_PEER_SLOTS: u32 = 16;
/// Default maximum number of connections to the object store.
///
/// AWS's own client uses 1000 connections for 400 Gbit/s (`aws-c-s3`, `s3_client.c`). This value is a quarter higher,
/// so that the link stays full while some connections wait for a response. It also includes the spare connections,
/// which are kept free for waiting readers.
pub(super) const MAX_CONNECTIONS: u32 = 1280;

/// Default number of tries per request. With the backoff between them, the tries take up to 25 s.
const TRIES: u32 = 8;
/// Default time for which a reader waits while no request succeeds.
///
/// Inference engines and Kubernetes have default timeouts of 10 to 30 minutes. This timeout is longer, so that ossc is
/// not the one to decide that an engine has failed to start.
const READER_TIMEOUT: Duration = Duration::from_secs(3600);
/// Default pause after a file could not be fetched. During the pause, the file is fetched only for waiting readers.
///
/// The pause is long enough not to overload the object store. It is short enough that a load continues by itself after
/// an outage.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(30);

/// Settings of the fetcher.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the settings are independent of each other")]
pub struct FetchConfig {
    /// Worker threads.
    pub threads: NonZeroU32,
    /// Connections per thread, from which [`Self::peer_slots`] is derived.
    pub connections_per_thread: NonZeroU32,
    /// Maximum number of connections to the object store. How many are active at once depends on the network path.
    pub max_connections: NonZeroU32,
    /// NICs to connect through; if empty, the routing table decides.
    pub nics: Vec<Nic>,
    /// Number of tries of a request that makes no progress, including the first try.
    pub tries: NonZeroU32,
    /// How long a file is left alone after the last try has failed. During this pause, its blocks are fetched only
    /// for waiting readers.
    pub retry_pause: Duration,
    /// How long a reader waits while no request succeeds, before it receives an error. With `None`, the reader waits
    /// only until the last try has failed.
    pub reader_timeout: Option<Duration>,
    /// How long readers keep waiting while the store refuses requests. Waiting can help, because an agent with other
    /// credentials may replace this agent.
    pub refusal_timeout: Duration,
    /// Maximum number of bytes per second, for all connections together.
    pub bandwidth_limit: Option<NonZeroU64>,
    /// Maximum number of bytes per second from the object store, for this node and all its peers together.
    pub origin_max_rate: Option<NonZeroU64>,
    /// Whether fetching from the object store is paused at first, so that a local copy of the model is used instead.
    ///
    /// The pause ends when [`Fetcher::resume`](crate::Fetcher::resume) is called, or when the copy has no more blocks
    /// to give ([`Fetcher::fill_from`](crate::Fetcher::fill_from)).
    pub is_paused: bool,
    /// Whether [`Fetcher::fill_from`](crate::Fetcher::fill_from) may be called.
    pub has_copy: bool,
    /// Whether readers start together with the load, as they do when a pod's mount starts the load.
    ///
    /// With a distant store, the bytes that a reader waits for get a small request of their own, ahead of the whole
    /// block. Normally that begins once the store is measured to be distant. With this flag it begins at once, because
    /// the measurement takes as long as the first blocks do.
    pub has_early_readers: bool,
    /// Whether the last load of these files was stopped or killed.
    ///
    /// A stop keeps only whole blocks. With this flag, the connections at first work together on one block at a time,
    /// so that another stop loses little.
    pub follows_stop: bool,
}

impl FetchConfig {
    /// Connections that a load begins with.
    #[must_use]
    pub fn initial_connections(&self) -> u32 {
        connections::controller(self.max_connections.get(), self.threads.get()).limit()
    }

    /// Maximum number of concurrent block requests to peers. The other connections are left for the object store,
    /// because peers wait for the blocks that this node reads from the store.
    #[must_use]
    pub fn peer_slots(&self) -> u32 {
        let total_connections = self.threads.saturating_mul(self.connections_per_thread).get();
        (total_connections / 2).clamp(1, scaled(MAX_PEER_SLOTS))
    }

    /// Connections that a load begins with if the store's first response is late, which suggests a distant store.
    ///
    /// `object_bytes` is the average size of an object.
    #[must_use]
    pub fn distant_connections(&self, object_bytes: u64) -> u32 {
        let mut controller = connections::controller(self.max_connections.get(), self.threads.get());
        controller.on_late_first_response(object_bytes, None);
        controller.limit()
    }
}

impl Default for FetchConfig {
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
            follows_stop: false,
        }
    }
}
