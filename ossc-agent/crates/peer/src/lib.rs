//! Lets the nodes that load the same model fetch its blocks from each other.
//!
//! Without this crate, each node would read the whole model from the store, which the code calls the *origin*. With it,
//! each block has one owner among the nodes. The owner reads the block from the origin, and the other nodes (its
//! *peers*) get the block from the owner or from each other.
//!
//! On each node, the agent starts the exchange. The node first contacts its seeds to discover its peers. Then the crate
//! `fetch` asks which block to fetch next, and receives either the bytes from a peer, or permission to read the origin.
//! Blocks come first if a reader is waiting for them.
//!
//! A node that has the complete model can keep serving it, as a seeder. Despite the name, a seeder need not be a seed.
//!
//! `scheduler`, `piece_picker`, `block_lookup` and `request_policy` make all decisions, and do no I/O. The I/O is done
//! by `connection_pool`, `server`, `membership` and `auth`.
//!
//! Peers affect speed, never correctness. A block's checksum is verified before readers get the block, and the whole
//! file is compared with the origin's checksum at the end. So wrong, stale or missing blocks cost only time.

mod auth;
pub mod block_lookup;
pub mod ca;
pub mod circuit_breaker;
mod client;
pub mod cluster_state;
mod config;
mod connection_pool;
mod context;
mod error;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/peer.rs"]
pub mod fuzzing;
mod id;
mod listener;
pub mod manifest;
mod membership;
mod order_exchange;
mod origin_fallback;
pub mod origin_limit;
mod piece_picker;
mod placement;
pub mod probe;
mod protocol;
mod refusal;
pub mod request;
pub mod request_policy;
mod run_delay;
pub mod scheduler;
mod server;
mod slow_sender;
mod smart_ban;
mod stats;
mod store;
mod straggler;

#[cfg(test)]
mod tests;
mod upload_slots;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};

pub use client::{BlockBody, BlockFetch, BodyError, FetchSource, OriginLease};
pub use config::{DEFAULT_PORT, ManifestFiles, PeerConfig, Security, TestHooks, TlsFiles};
pub use context::{BlockProvider, OrderExchange};
pub use error::Error;
pub use id::{BadName, Name, ObjectId};
pub use request::{MAX_POLLS_PER_ROUND, POLL_INTERVAL};
pub use stats::{PeerBytes, PeerReport, PeerRequests, PeerState, PeerStats, PeerSummary};
pub use store::CompleteFile;

use self::cluster_state::{BlockId, Node, per_peer};
use auth::Auth;
use connection_pool::ConnectionPool;
use context::PeerContext;
use listener::Listeners;
use manifest::Manifest;
use ossc_base::{Layout, lock};
use ossc_http::AuditLog;
use ossc_modeldir::ModelFiles;
use ossc_sys::{interfaces, privileges, processors};
use refusal::RefusalLog;
use scheduler::PeerScheduler;
use store::{Store, StoredFile};
use upload_slots::UploadSlots;

/// Maximum number of runtime threads on a machine with up to 48 CPUs. With more CPUs, the maximum grows in proportion.
/// With TLS, each thread sends about 10 Gbit/s.
const MAX_THREADS: u32 = 4;

/// How long shutdown waits for running uploads.
const UPLOAD_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a node that has finished its download keeps serving peers that still lack blocks.
const LAST_BLOCKS_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a finished node checks whether its peers have finished too.
const LAST_BLOCKS_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a seeder waits for its port. The process that loaded the model may still be listening on that port.
const PORT_WAIT: Duration = Duration::from_secs(1);
/// By default, a seeder's upload rate is limited to the speed of its network link divided by this number. The rest of
/// the bandwidth is left to the program that uses the model.
const SEEDER_LINK_DIVISOR: u64 = 2;
const BYTES_PER_MEGABIT: u64 = 125_000;

/// How this node currently chooses the next blocks to fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerMode {
    /// Blocks are chosen as if there were no peers.
    NoPeers,
    /// No blocks are chosen yet, because the seeds have not answered this node's first requests.
    Starting,
    /// Only blocks that readers wait for are chosen, until a peer is known or discovery ends.
    Discovering,
    /// Each block is chosen by [`Peers::pick_block`].
    Sharing,
}

/// Handle to the exchange. All clones refer to the same exchange.
#[derive(Clone)]
pub struct Peers {
    inner: Arc<PeerContext>,
    /// Shut down by [`Peers::shutdown`].
    runtime: Arc<Mutex<PeerRuntime>>,
}

/// The Tokio runtime on which the exchange runs, or `None` after shutdown.
///
/// Dropping this value does not wait for the runtime's threads, because the agent's event loop must not block.
struct PeerRuntime(Option<Runtime>);

impl std::fmt::Debug for Peers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Peers").field("me", &self.inner.me).finish_non_exhaustive()
    }
}

impl Peers {
    /// Starts the server and peer discovery. Called by the agent after it has created the model's files.
    ///
    /// `buckets` holds the bucket name of each source of the model. The bucket is part of the id by which peers
    /// identify a file. `peer_slots` limits the number of blocks requested from peers at a time. Each request to a peer
    /// is logged to `audit`.
    ///
    /// # Errors
    /// If the address cannot be listened on, or a key, certificate or manifest cannot be used.
    pub fn start(
        config: &PeerConfig,
        buckets: &[String],
        model: &ModelFiles,
        peer_slots: u32,
        audit: Option<AuditLog>,
    ) -> Result<Self, Error> {
        let port_wait = Duration::ZERO;
        let listener = listener::open(config, port_wait)?;
        Self::serve(config, listener, buckets, Store::from_model(model), peer_slots, audit)
    }

    /// Starts a seeder, which serves complete files and fetches nothing. Unless a rate is configured, uploads use at
    /// most half the speed of the physical network links.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn seed(config: &PeerConfig, buckets: &[String], files: Vec<CompleteFile>) -> Result<Self, Error> {
        let listeners = listener::open(config, PORT_WAIT)?;
        let link_mbits =
            interfaces::interface_of(listeners.address.ip()).and_then(|name| interfaces::speed(&name));
        // The speed of the listening interface is assumed for each of the node's network interfaces (NICs).
        let nic_count = listeners.nic_addresses.len().max(1) as u64;
        let default_rate =
            link_mbits.map(|mbits| nic_count * u64::from(mbits) * BYTES_PER_MEGABIT / SEEDER_LINK_DIVISOR);
        // The manifest serves to check the blocks that a node receives, and a seeder receives none.
        let config =
            PeerConfig { serve_rate: config.serve_rate.or(default_rate), manifest: None, ..config.clone() };

        // A seeder requests nothing from peers, so it needs neither slots for requests nor a log of them.
        let peer_slots = 0;
        let audit = None;
        Self::serve(&config, listeners, buckets, Store::from_complete_files(files), peer_slots, audit)
    }

    /// Starts the tasks of the exchange, for a loading node and for a seeder alike.
    fn serve(
        config: &PeerConfig,
        Listeners { sockets, address, nic_addresses, alternate_ports, occupied }: Listeners,
        buckets: &[String],
        store: Store,
        peer_slots: u32,
        audit: Option<AuditLog>,
    ) -> Result<Self, Error> {
        // Each poll tells another node this address, so it cannot be a wildcard address such as 0.0.0.0.
        if address.ip().is_unspecified() {
            return Err(Error::UnspecifiedAddress(address));
        }

        let runtime = PeerRuntime::start()?;
        let sockets = sockets.into_iter().map(|socket| runtime.register(socket));
        let sockets =
            sockets.collect::<Result<Vec<_>, _>>().map_err(|error| Error::Listen(address, error))?;

        let me = config.node_name(address);
        let auth = Arc::new(Auth::new(&config.security, &config.cluster, &me)?);
        let sources = config.sources.clone();
        let pool =
            Arc::new(ConnectionPool::new(Arc::clone(&auth), config.cluster.clone(), me.clone(), sources));

        let files = shared_objects(buckets, &store);
        let bucket = buckets.first().map_or("", String::as_str);
        let expected_hashes = match &config.manifest {
            Some(manifest) => Some(expected_hashes(manifest, bucket, &store)?),
            None => None,
        };

        let started = Instant::now();
        let settings = cluster_state::Settings {
            peer_slots,
            per_peer: per_peer(),
            zone: config.zone.clone(),
            any_holder: !config.test_hooks.owners_only,
            ..cluster_state::Settings::default()
        };
        let random_seed = fastrand::u64(..);
        let scheduler = PeerScheduler::new(settings, me.clone(), config.weight, files, random_seed, started);

        let inner = Arc::new(PeerContext {
            me,
            // This random number tells this process from another node that has the same name.
            instance: fastrand::u64(..),
            name_conflicts: Mutex::default(),
            address,
            address_conflict: OnceLock::new(),
            members: Mutex::default(),
            discovery_failure: Mutex::default(),
            nic_addresses,
            run_delay: Mutex::default(),
            cluster: config.cluster.clone(),
            weight: config.weight,
            started,
            scheduler: Mutex::new(scheduler),
            addresses: Mutex::default(),
            provenance: Mutex::default(),
            suspects: Mutex::default(),
            seeds_polled: OnceLock::new(),
            discovered: OnceLock::new(),
            origin_bytes: AtomicU64::new(0),
            test_hooks: config.test_hooks,
            expected_hashes,
            store,
            pool,
            audit,
            auth,
            refusals: RefusalLog::default(),
            upload_slots: Arc::new(UploadSlots::new(config.serve_slots, config.serve_rate)),
            block_provider: Mutex::new(None),
            order_exchange: Mutex::new(None),
        });

        for socket in sockets {
            runtime.spawn(server::serve(Arc::clone(&inner), socket));
        }
        runtime.spawn({
            let inner = Arc::clone(&inner);
            async move { inner.auth.reload_periodically().await }
        });
        // This task reports the bytes from the origin to the scheduler, which adapts the number of reads to them.
        runtime.spawn(Arc::clone(&inner).measure_origin());

        runtime.spawn(membership::run(Arc::clone(&inner), config.seeds.clone(), alternate_ports, occupied));

        tracing::info!(
            event = "peer_exchange_started",
            %address,
            node = %inner.me,
            cluster = %inner.cluster,
            "peer exchange started"
        );
        Ok(Self { inner, runtime: Arc::new(Mutex::new(runtime)) })
    }

    /// Connects the exchange to the fetcher, which downloads blocks for this node. Called once, after the fetcher
    /// starts.
    pub fn set_block_provider(&self, provider: Arc<dyn BlockProvider>) {
        *lock(&self.inner.block_provider) = Some(provider);
    }

    /// Registers the calling thread as a thread that receives blocks.
    ///
    /// The waits of such threads for a CPU are measured, so that a busy node does not blame its peers for slow
    /// transfers.
    pub fn register_thread(&self) {
        lock(&self.inner.run_delay).add_this_thread();
    }

    /// How blocks are currently chosen. Called by the queue of `fetch` before each choice.
    #[must_use]
    pub fn mode(&self) -> PeerMode {
        if self.inner.scheduler().is_sharing(Instant::now()) {
            PeerMode::Sharing
        } else if self.inner.discovered.get().is_some() {
            PeerMode::NoPeers
        } else if self.inner.seeds_polled.get().is_none()
            && self.inner.started.elapsed() < membership::DISCOVERY_TIMEOUT
        {
            PeerMode::Starting
        } else {
            PeerMode::Discovering
        }
    }

    /// Claims the first of the `wanted` blocks that can be fetched immediately.
    ///
    /// To *claim* a block is to register it as being fetched by this node. The caller passes the blocks that readers
    /// are waiting for.
    ///
    /// Returns `None` if the limits on concurrent requests allow none of the blocks. The blocks then stay in the
    /// caller's queue.
    pub fn claim_first(&self, wanted: &mut dyn Iterator<Item = BlockId>) -> Option<BlockId> {
        let mut scheduler = self.inner.scheduler();
        let now = Instant::now();
        for block in wanted {
            let is_claimed = scheduler.claim(block, now);
            if is_claimed {
                return Some(block);
            }
        }
        None
    }

    /// Picks and claims one of the wanted blocks, which are given in order of priority.
    ///
    /// Returns `None` until discovery ends. Before that, peers exchange only the blocks that readers wait for.
    pub fn pick_block(&self, wanted: &mut dyn Iterator<Item = BlockId>) -> Option<BlockId> {
        let is_discovery_over = self.inner.discovered.get().is_some();
        if !is_discovery_over {
            return None;
        }
        self.inner.scheduler().pick_block(wanted, Instant::now())
    }

    /// Returns this node's fraction of the cluster-wide rate limit for the origin. If such a limit is set, `fetch`
    /// calls this method for each chunk of bytes that it receives.
    #[must_use]
    pub fn origin_share(&self) -> f64 {
        self.inner.scheduler().origin_share()
    }

    /// Sets how many reads from the origin this node may run at once. The crate `fetch` adapts that number to the
    /// network.
    pub fn set_origin_slots(&self, slots: u32) {
        self.inner.scheduler().set_origin_slots(slots);
    }

    /// Number of nodes among which the blocks are divided, at least 1.
    #[must_use]
    pub fn owner_count(&self) -> u64 {
        let scheduler = self.inner.scheduler();
        // If the peers are too slow, this node falls back to the origin, and then also reads blocks that other nodes
        // own. The blocks are then not divided at all, so the count is 1.
        let reads_blocks_of_others = scheduler.fallback.is_reading();
        if reads_blocks_of_others { 1 } else { scheduler.ownership.owner_count() }
    }

    /// Counts bytes received from the origin.
    pub fn on_origin_bytes(&self, bytes: u64) {
        self.inner.origin_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Makes all nodes back off, because the origin has throttled this node.
    pub fn on_throttled(&self) {
        self.inner.scheduler().on_throttled(Instant::now());
    }

    /// Whether more origin reads are in flight than this node is allowed, including the extra reads for waiting
    /// readers.
    #[must_use]
    pub fn has_surplus_reads(&self) -> bool {
        let scheduler = self.inner.scheduler();
        let (origin_reads, _) = scheduler.fetches();
        origin_reads > scheduler.max_origin_reads_with_reserve()
    }

    /// Records that this node's own bandwidth limit delayed a transfer for a long time, so that no peer is blamed for
    /// the delay.
    pub fn on_bandwidth_limited(&self) {
        // The current measurement of the peers' speeds includes that delay, so discard it.
        self.inner.scheduler().slow_senders.restart();
    }

    /// Asks for permission to hedge `bytes` of a block, and charges them to the budget for hedging if it is granted.
    ///
    /// A hedge reads a waiting reader's bytes from the origin, although the whole block is already being fetched.
    #[must_use]
    pub fn try_hedge(&self, block: BlockId, bytes: u64) -> bool {
        self.inner.scheduler().try_hedge(block, bytes, Instant::now())
    }

    /// Returns how many bytes came from peers and from the origin so far, and the counts of requests to peers.
    #[must_use]
    pub fn stats(&self) -> PeerStats {
        let mut stats = self.inner.scheduler().stats;
        stats.bytes.served = self.inner.upload_slots.sent_bytes();
        stats
    }

    /// Returns the number of peers that currently share blocks, and the number of peers that are quarantined (banned)
    /// for sending corrupt blocks.
    #[must_use]
    pub fn peer_counts(&self) -> (u64, u64) {
        self.inner.scheduler().nodes.counts()
    }

    /// Addresses at which other nodes answer under this node's name. No blocks are shared with these nodes.
    #[must_use]
    pub fn name_conflicts(&self) -> Vec<SocketAddr> {
        lock(&self.inner.name_conflicts).iter().copied().collect()
    }

    /// A summary of each peer, including the peers that have left.
    #[must_use]
    pub fn peer_summaries(&self) -> Vec<PeerSummary> {
        self.inner.scheduler().nodes.peers().map(Node::summary).collect()
    }

    /// The report for the log. Called at the end of the load.
    #[must_use]
    pub fn report(&self) -> PeerReport {
        PeerReport { stats: self.stats(), why_nothing: self.inner.why_nothing_was_shared() }
    }

    /// Stops reading blocks from the origin on behalf of other nodes. The node still serves the blocks that it has.
    /// Called by the agent before it stops.
    pub fn drain(&self) {
        self.inner.scheduler().drain();
    }

    /// Keeps serving the peers for up to `LAST_BLOCKS_TIMEOUT`, or until they have all blocks.
    ///
    /// Some blocks have only just arrived from the origin, and no peer has them yet. If this node stopped at once, the
    /// other nodes would have to read those blocks from the origin again.
    pub async fn serve_last_blocks(&self) {
        let deadline = Instant::now() + LAST_BLOCKS_TIMEOUT;
        while Instant::now() < deadline && self.inner.scheduler().nodes.has_incomplete_peer(Instant::now()) {
            tokio::time::sleep(LAST_BLOCKS_POLL_INTERVAL).await;
        }
    }

    /// Stops sending new blocks to peers, and waits up to `UPLOAD_DRAIN_TIMEOUT` for the blocks that are being sent.
    /// Called by the agent before it stops.
    pub async fn finish_uploads(&self) {
        self.inner.upload_slots.drain(UPLOAD_DRAIN_TIMEOUT).await;
    }

    /// Stops the exchange and closes all connections, even connections that are in use. Called by the agent before it
    /// exits.
    pub fn shutdown(&self) {
        *lock(&self.inner.block_provider) = None;
        *lock(&self.inner.order_exchange) = None;
        self.inner.pool.close();
        *lock(&self.runtime) = PeerRuntime(None);
    }
}

impl PeerRuntime {
    fn start() -> Result<Self, Error> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(processors::threads(MAX_THREADS) as usize)
            .thread_name("ossc-peer")
            // The threads keep the Linux capability to read files of other users, because they reload keys and
            // certificates after a change. All their other files are already open.
            .on_thread_start(|| privileges::retain_capabilities(privileges::FETCH))
            .enable_all()
            .build()
            .map_err(Error::Runtime)?;
        Ok(Self(Some(runtime)))
    }

    /// Converts a listener for use with this runtime.
    fn register(&self, listener: std::net::TcpListener) -> std::io::Result<TcpListener> {
        let _context = self.0.as_ref().map(Runtime::enter);
        TcpListener::from_std(listener)
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(runtime) = &self.0 {
            // The task runs until the runtime shuts down.
            drop(runtime.spawn(task));
        }
    }
}

impl Drop for PeerRuntime {
    fn drop(&mut self) {
        // Simply dropping a runtime would block, which is not allowed within another runtime.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// The object id and layout of each file.
fn shared_objects(buckets: &[String], store: &Store) -> Vec<(ObjectId, Layout)> {
    let identify = |file: &StoredFile| {
        let bucket = buckets.get(usize::from(file.object().source.0)).map_or("", String::as_str);
        (ObjectId::of(bucket, file.object(), file.layout()), file.layout())
    };
    store.files().map(|(_, file)| identify(file)).collect()
}

/// Reads the manifest, which is a signed list of the hashes of all blocks, and returns the block hashes of each file.
fn expected_hashes(
    files: &ManifestFiles,
    bucket: &str,
    store: &Store,
) -> Result<Vec<Vec<blake3::Hash>>, Error> {
    let manifest = Manifest::read_and_verify(&files.manifest, &files.public_key)?;

    let block_hashes = |file: &StoredFile| {
        let object = file.object();
        let layout = file.layout();
        let hashes = manifest.blocks(bucket, object, layout).ok_or_else(|| {
            let key = &object.key;
            let etag = object.etag.as_str();
            let block_size = layout.block_size().bytes();
            format!(
                "it does not list {key} (version {etag}, blocks of {block_size} bytes); \
                 hint: create a new one with `ossc-agent manifest create`, with the same --block-size if \
                 one is set"
            )
        });
        hashes.map_err(Error::file("use the manifest", &files.manifest))
    };
    store.files().map(|(_, file)| block_hashes(file)).collect()
}
