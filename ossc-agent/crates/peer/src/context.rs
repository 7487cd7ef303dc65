//! Holds the state that all threads share when machines exchange a model's blocks.
//!
//! Machines (*nodes*) that load the same model take blocks from each other, as *peers*. That spares the *origin*, the
//! store that the model comes from. A node finds its first peers at configured addresses, the *seeds*. It then
//! regularly *polls* each peer for the list of that peer's blocks.
//!
//! The methods here prepare this node's answers: its list of blocks, and the bytes and checksums of a block. They do no
//! network I/O. The *scheduler* decides where each block comes from, and the *fetcher* downloads it.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Instant;

use super::auth::Auth;
use super::cluster_state::BlockId;
use super::config::TestHooks;
use super::connection_pool::ConnectionPool;
use super::id::{Name, ObjectId};
use super::membership::KnownMembers;
use super::origin_limit::MEASURE_INTERVAL;
use super::protocol;
use super::refusal::RefusalLog;
use super::request::BlockRequest;
use super::request_policy::Decision;
use super::run_delay::RunDelay;
use super::scheduler::PeerScheduler;
use super::stats::PeerStats;
use super::store::{Store, StoredFile};
use super::upload_slots::UploadSlots;
use ossc_base::{BlockIndex, BlockSize, FileId, lock};
use ossc_http::AuditLog;

pub(super) struct PeerContext {
    pub(super) me: Name,
    /// A random number that distinguishes this process from another process with the same node name.
    pub(super) instance: u64,
    /// Addresses at which other nodes answer under this node's name.
    pub(super) name_conflicts: Mutex<BTreeSet<SocketAddr>>,
    /// The address that this node gave its peers when it started.
    pub(super) address: SocketAddr,
    /// A flag that is set once another node has claimed `address` too.
    pub(super) address_conflict: OnceLock<()>,
    pub(super) members: Mutex<KnownMembers>,
    /// Why the latest poll or DNS lookup of another node failed.
    pub(super) discovery_failure: Mutex<Option<String>>,
    /// Addresses of the network interfaces (NICs) on which this node sends blocks. The list is empty unless the
    /// settings name NICs.
    pub(super) nic_addresses: Vec<IpAddr>,
    pub(super) cluster: Name,
    /// This node's relative network speed. A node with a higher weight reads more blocks from the origin.
    pub(super) weight: f64,
    pub(super) started: Instant,
    pub(super) scheduler: Mutex<PeerScheduler>,
    /// Address of each node.
    pub(super) addresses: Mutex<HashMap<Name, SocketAddr>>,
    /// For each block that came from a peer, which node read it from the origin, and which node sent it.
    pub(super) provenance: Mutex<HashMap<BlockId, BlockProvenance>>,
    /// For each file whose checksum turned out wrong, the blocks from peers that may be the cause. The list for a file
    /// is made only once.
    pub(super) suspects: Mutex<HashMap<FileId, Vec<SuspectBlock>>>,
    /// A flag that is set once the first poll of each seed has succeeded or failed.
    ///
    /// A seed's usual port may have no node of this job. Its alternate ports are then polled too, before the flag is
    /// set.
    pub(super) seeds_polled: OnceLock<()>,
    /// A flag that is set when the search for peers at startup (discovery) ends, because all members have answered or
    /// the time is up.
    pub(super) discovered: OnceLock<()>,
    /// Bytes received from the origin.
    pub(super) origin_bytes: AtomicU64,
    /// Measures how long the threads that receive blocks wait for a CPU.
    pub(super) run_delay: Mutex<RunDelay>,
    pub(super) test_hooks: TestHooks,
    /// The expected hash of each block, by file and block. The hashes come from the manifest, a signed file that the
    /// user provides. It is `None` without a manifest.
    pub(super) expected_hashes: Option<Vec<Vec<blake3::Hash>>>,
    /// The local files from which blocks are served. This is not the origin.
    pub(super) store: Store,
    pub(super) pool: Arc<ConnectionPool>,
    /// Audit log, with a line for each request to a peer.
    pub(super) audit: Option<AuditLog>,
    pub(super) auth: Arc<Auth>,
    /// The refusals between this node and its peers that were already logged.
    pub(super) refusals: RefusalLog,
    /// Limits how many blocks this node sends at once, and how fast.
    pub(super) upload_slots: Arc<UploadSlots>,
    pub(super) block_provider: Mutex<Option<Arc<dyn BlockProvider>>>,
    pub(super) order_exchange: Mutex<Option<Arc<dyn OrderExchange>>>,
}

/// A block that this node can send.
pub(super) struct ReadyBlock<'a> {
    pub(super) file: &'a StoredFile,
    pub(super) crc64: u64,
    /// The node that read the block from the origin.
    pub(super) fetched_by: Name,
}

/// Nodes from which a block came.
#[derive(Debug, Clone)]
pub(super) struct BlockProvenance {
    /// Node that read the block from the origin, as reported by the sender.
    pub(super) fetched_by: Name,
    /// Node that sent the block.
    pub(super) sender: Name,
}

impl PeerContext {
    pub(super) fn scheduler(&self) -> MutexGuard<'_, PeerScheduler> {
        lock(&self.scheduler)
    }

    /// Passes this node's transfer counters to the scheduler every `MEASURE_INTERVAL`, until the runtime shuts down.
    /// Wakes the fetcher whenever the scheduler then allows more reads from the origin.
    pub(super) async fn measure_origin(self: Arc<Self>) {
        let mut has_warned_of_fallback = false;
        loop {
            tokio::time::sleep(MEASURE_INTERVAL).await;

            let may_read_more = {
                let mut scheduler = self.scheduler();
                let previous_max_reads = scheduler.max_origin_reads();
                let bytes = self.origin_bytes.load(Ordering::Relaxed);
                let now = Instant::now();
                scheduler.measure_origin(bytes, now);

                let (origin_reads, peer_fetches) = scheduler.fetches();
                let is_loading = origin_reads != 0 || peer_fetches != 0;
                // A node that fetches nothing is not waiting for any bytes, so it reports none as missing.
                let missing = if is_loading { self.store.missing_bytes() } else { 0 };
                // From these numbers, the scheduler decides which peers are slow, and whether to use the *fallback*:
                // reading from the origin in addition to slow peers.
                scheduler.measure_senders(bytes, missing, lock(&self.run_delay).mean(), now);

                if scheduler.fallback.is_active() && !has_warned_of_fallback {
                    has_warned_of_fallback = true;
                    // Traffic from the store may cost money, so the user should see this message. It is a warning,
                    // because `ossc-agent run` hides lower log levels.
                    tracing::warn!(
                        event = "store_faster_than_peers",
                        "the store is faster than the peers, so this node also reads the store; \
                         hint: to limit that traffic, set --origin-max-rate"
                    );
                }

                // More reads are possible if the limit has risen, or if the fallback may take another block.
                scheduler.max_origin_reads() > previous_max_reads
                    || (is_loading && scheduler.fallback.has_budget())
            };
            if may_read_more {
                self.wake();
            }
        }
    }

    /// Warns once if another node claims this node's address. Containers on different hosts often have the same private
    /// address.
    pub(super) fn warn_if_own_address(&self, node: &Name, address: Option<SocketAddr>) {
        let is_conflict = address == Some(self.address) && *node != self.me;
        if is_conflict && self.address_conflict.set(()).is_ok() {
            tracing::warn!(
                event = "node_address_taken",
                %node,
                address = %self.address,
                "another node has the same address as this one, so its peers cannot reach it; \
                 hint: behind NAT, such as a container's published port, set OSSC_PEERS_ADVERTISE to the host's \
                 address on each node"
            );
        }
    }

    /// Explains why a load read from the origin, but received next to nothing from peers.
    ///
    /// Returns `None` if there is nothing to explain: sharing worked, no other node was expected, or a peer refused
    /// this node, which was already logged.
    pub(super) fn why_nothing_was_shared(&self) -> Option<String> {
        let scheduler = self.scheduler();
        let PeerStats { bytes, requests } = scheduler.stats;
        // Sharing counts as working if peers sent at least as many bytes as the smallest block size, or at least as
        // many bytes as the origin did. Fewer bytes prove nothing, because a small file such as config.json arrives
        // even over a network path that loses full-size packets.
        let min_received = BlockSize::MIN_ALLOWED.bytes().min(self.origin_bytes.load(Ordering::Relaxed));
        // `bytes.fallback` counts the bytes that were read from the origin although peers were expected to send them.
        let has_asked_in_vain = bytes.fallback > 0 || requests.failed > 0;

        if bytes.received >= min_received || self.refusals.was_refused() {
            None
        } else if has_asked_in_vain && scheduler.nodes.have_all_left(Instant::now()) {
            Some("the peers have stopped answering; hint: check whether they still run".to_owned())
        } else if has_asked_in_vain {
            Some(
                "peers answered, but no full block arrived in time; \
                 hint: check the MTU between the nodes, and their --peers-serve-rate"
                    .to_owned(),
            )
        } else if scheduler.nodes.peers().next().is_none() {
            lock(&self.discovery_failure).clone()
        } else if scheduler.nodes.has_shared_files() {
            None
        } else {
            Some("the peers use a different model, version, --block-size or --peers-zone".to_owned())
        }
    }

    /// Hash that the manifest lists for a block.
    pub(super) fn expected_hash(&self, (file, block): BlockId) -> Option<blake3::Hash> {
        self.expected_hashes.as_ref()?.get(file.index())?.get(block.0 as usize).copied()
    }

    /// Decides how to answer a peer's request for a block.
    pub(super) fn decide(&self, request: &BlockRequest) -> Decision {
        let is_ready = |file: FileId| self.store.file(file).is_some_and(|file| file.is_ready(request.block));
        self.scheduler().decide(request, is_ready, self.upload_slots.queue(), Instant::now())
    }

    /// Asks the fetcher for a block, unless the block is already being fetched, and waits until it has arrived. Returns
    /// false if the fetch fails.
    pub(super) async fn await_block(&self, file: FileId, block: BlockIndex) -> bool {
        let Some(provider) = lock(&self.block_provider).clone() else { return false };

        let (sender, receiver) = tokio::sync::oneshot::channel();
        provider.fetch_block(
            file,
            block,
            Box::new(move |is_ready| {
                // The result can be ignored, because sending fails only if the peer has disconnected in the meantime.
                sender.send(is_ready).ok();
            }),
        );
        receiver.await.unwrap_or(false)
    }

    /// Reads a block into the page cache and computes its checksum, by running [`Store::prepare`] on another thread.
    ///
    /// Only files that were complete from the start need this step. The other blocks got their checksums when they were
    /// downloaded.
    pub(super) async fn prepare(self: &Arc<Self>, at: BlockId) -> std::io::Result<()> {
        let (file, _) = at;
        if !matches!(self.store.file(file), Some(StoredFile::Complete(_))) {
            return Ok(());
        }

        let inner = Arc::clone(self);
        tokio::task::spawn_blocking(move || inner.store.prepare(at)).await.map_err(std::io::Error::other)?
    }

    /// What is needed to send a block, if it is ready.
    pub(super) fn block(&self, file: FileId, block: BlockIndex) -> Option<ReadyBlock<'_>> {
        let stored = self.store.file(file)?;
        let mut crc64 = stored.block_crc64(block)?;
        if self.test_hooks.corrupt_checksums {
            // Flip one bit, so that peers see a wrong checksum.
            crc64 ^= 1;
        }
        let fetched_by = match lock(&self.provenance).get(&(file, block)) {
            Some(provenance) => provenance.fetched_by.clone(),
            None => self.me.clone(),
        };
        Some(ReadyBlock { file: stored, crc64, fetched_by })
    }

    /// Headers and body of a `have` reply, which announces this node's blocks to a peer.
    pub(super) fn availability_reply(&self, to: &Name) -> (Vec<(&'static str, String)>, Vec<u8>) {
        let scheduler = self.scheduler();
        let now = Instant::now();
        // The reply tells the peer if this node avoids it as a sender.
        let is_avoided = scheduler.find(to).is_some_and(|node| scheduler.nodes[node].is_avoided(now));
        let objects: Vec<_> =
            self.store.files().filter_map(|(id, file)| Some((scheduler.files.object(id)?, file))).collect();
        let zone = scheduler.settings.zone.clone();
        // A draining node takes on no more blocks to read from the origin for others, for example because it is
        // stopping.
        let draining = scheduler.nodes.is_draining(now);
        let origin = scheduler.origin_report();
        drop(scheduler);

        let bitmaps: Vec<_> = objects.iter().map(|(_, file)| file.ready_words()).collect();
        let entries = objects
            .iter()
            .zip(&bitmaps)
            // An empty file has nothing to share.
            .filter(|((_, file), _)| file.layout().block_count() > 0)
            .map(|((object, file), words)| (*object, file.layout().block_count(), words.as_slice()));
        let body = protocol::encode_announcement(entries);

        let mut headers = vec![
            ("x-ossc-node", self.me.to_string()),
            ("x-ossc-instance", self.instance.to_string()),
            ("x-ossc-weight", self.weight.to_string()),
            ("x-ossc-age-ms", self.started.elapsed().as_millis().to_string()),
            ("x-ossc-draining", u8::from(draining).to_string()),
            ("x-ossc-queue", self.upload_slots.queue().to_string()),
            ("x-ossc-origin", origin.to_header()),
        ];
        if is_avoided {
            headers.push(("x-ossc-avoided", "1".to_owned()));
        }
        if let Some(zone) = zone {
            headers.push(("x-ossc-zone", zone.to_string()));
        }
        if let Some(nics) = protocol::list_header("x-ossc-nics", &self.nic_addresses) {
            headers.push(nics);
        }

        let is_settled = self.scheduler().nodes.is_settled(to, now);
        let known = lock(&self.members);
        let members = if is_settled { known.for_settled_node() } else { known.for_new_node() };
        headers.extend(protocol::list_header("x-ossc-members", &members));

        (headers, body)
    }

    /// Body of a `digests` reply. It lists the checksum of each block, and the node that read the block from the
    /// origin.
    pub(super) fn checksums_reply(&self, object: ObjectId) -> Option<Vec<u8>> {
        let id = self.scheduler().files.find(object)?;
        let file = self.store.file(id)?;

        let provenance = lock(&self.provenance);
        let lines = file.layout().blocks().filter_map(|block| {
            let crc64 = file.block_crc64(block)?;
            let fetched_by = provenance.get(&(id, block)).map_or(&self.me, |nodes| &nodes.fetched_by);
            Some(format!("{} {crc64:016x} {fetched_by}\n", block.0))
        });
        Some(lines.collect::<String>().into_bytes())
    }

    /// Tells the fetcher that there may be a block to fetch now.
    pub(super) fn wake(&self) {
        let provider = lock(&self.block_provider).clone();
        if let Some(provider) = provider {
            provider.wake();
        }
    }
}

/// The peer exchange's interface to the fetcher. Implemented by `load::peer_bridge`.
pub trait BlockProvider: Send + Sync {
    /// Fetches a block for a peer, after all blocks that local readers wait for. Calls `done` with whether the block is
    /// ready.
    fn fetch_block(&self, file: FileId, block: BlockIndex, done: Box<dyn FnOnce(bool) + Send>);
    /// Wakes an idle worker of the fetcher, because there may be a block to fetch now, for example after a peer has
    /// announced new blocks.
    fn wake(&self);
}

/// Access to the learned orders, which record in what order programs read a model. Implemented by the agent. The
/// methods may block on the disk.
pub trait OrderExchange: Send + Sync {
    /// The learned orders of this node, if it has any.
    fn order(&self) -> Option<Vec<u8>>;
    /// Whether this node lacks a learned order.
    fn needs_order(&self) -> bool;
    /// Adds the learned orders that a peer has sent. Returns whether this node can use them.
    fn add_order(&self, text: &[u8]) -> bool;
}

/// A block from a peer, in a file whose checksum turned out wrong. It is read again from the origin, to find out
/// whether the peer sent wrong bytes.
#[derive(Debug)]
pub(super) struct SuspectBlock {
    pub(super) block: BlockIndex,
    /// CRC-64 of the bytes that the peer sent.
    pub(super) crc64: u64,
    pub(super) provenance: BlockProvenance,
}
