//! Client that fetches one block from peers, as decided by [`PeerScheduler`].
//!
//! Peers are other nodes that load the same model. Asking them spares the *origin*, which is the store that the model
//! comes from. A block is *urgent* if a process (a *reader*) is blocked until the block arrives.
//!
//! A worker thread of the crate `fetch` calls `BlockFetch::next`, and receives either a peer's reply or the instruction
//! to read the origin. The *head* of a reply is its status line and headers, and the *body* carries the block. The
//! worker writes the body into the file, verifies the checksum, and reports the result with `BlockFetch::received`.
//!
//! [`PeerScheduler`]: super::scheduler::PeerScheduler

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::block_lookup::{BlockLookup, NextStep};
use super::cluster_state::{BlockId, NodeIndex};
use super::connection_pool::{OutgoingRequest, ResponseBody};
use super::context::BlockProvenance;
use super::origin_limit::MEASURE_INTERVAL;
use super::protocol::{self, ResponseHead};
use super::request::{BUSY_TIMEOUT, HOLD_TIMEOUT, RequestOutcome, Role};
use super::{Name, PeerContext, Peers};
use ossc_base::{BlockIndex, FileId, Priority, lock};
use ossc_http::{PeerRequest, Sink};

/// How often to check whether to ask a second peer. A peer that holds the block answers within a few milliseconds.
const HEDGE_INTERVAL: Duration = Duration::from_millis(50);

/// Lowest acceptable rate of one transfer, in bytes per second.
///
/// The value is deliberately very low. At this rate, a node's maximum number of concurrent transfers adds up to only 2
/// Mbit/s.
const MIN_RATE: u64 = 16 << 10;

/// Interval between checks of whether a running transfer should be abandoned for a better source. The first check comes
/// after one interval, so a shorter transfer is never abandoned for a better source.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Fetch of one block from peers.
pub struct BlockFetch {
    inner: Arc<PeerContext>,
    lookup: BlockLookup,
    /// The peer that is sending the block at the moment, if any.
    sender: Option<BodySender>,
    /// Number of requests for the block so far.
    request_count: u32,
    /// The guard that keeps the block registered as being fetched. Dropping the guard ends that registration.
    ///
    /// The guard exists from the start, even while peers are asked. If the block must be read from the origin, the
    /// guard is handed to the caller, and this field becomes `None`.
    origin_lease: Option<OriginLease>,
}

/// The peer that sends a body.
struct BodySender {
    node: NodeIndex,
    /// The node that read the block from the origin, as the sender reports it.
    fetched_by: Option<Name>,
}

/// Source of the next bytes.
pub enum FetchSource {
    /// A peer sends the block.
    Body(Box<BlockBody>),
    /// The caller must read the block from the origin, and hold the lease meanwhile. Peers that ask for the block
    /// during that time may be told to wait for this read.
    Origin(OriginLease),
}

/// A guard that keeps blocks registered as being fetched by this node, until the guard is dropped.
pub struct OriginLease {
    inner: Arc<PeerContext>,
    file: FileId,
    blocks: std::ops::Range<u32>,
}

/// Body of a reply with a block.
pub struct BlockBody {
    body: ResponseBody,
    crc64: u64,
    expected_hash: Option<blake3::Hash>,
    min_rate_check: MinRateCheck,
    /// The request's entry in the audit log, if that log is enabled.
    audited: Option<PeerRequest>,
}

/// Enforces a minimum transfer rate for a body.
///
/// Without this check, a peer that trickles bytes would block a reader forever. The check works as a timeout for the
/// whole block. The timeout is derived from how long earlier blocks took.
///
/// Reads from the origin do not use this check. For those reads, `ossc-origin` repeatedly measures the rate during the
/// time that it spends waiting for data.
struct MinRateCheck {
    inner: Arc<PeerContext>,
    sender: NodeIndex,
    began: Instant,
    /// Bytes that were passed on to the caller.
    consumed: u64,
    /// How many bytes of this body were already added to `arrived`, so that no byte is added twice.
    counted: AtomicU64,
    /// Total bytes received from the sender, over all transfers. The detection of slow senders reads this counter.
    arrived: Arc<AtomicU64>,
    /// The longest time that the block may take, and whether that time is based on measurements.
    max_transfer_time: (Duration, bool),
}

impl MinRateCheck {
    /// Updates the sender's byte count for the detection of slow senders, and returns the bytes received so far.
    /// `buffered` is the number of bytes that were received but not yet passed on.
    fn update_arrived(&self, buffered: usize) -> u64 {
        let bytes = self.consumed + buffered as u64;
        // Add only the bytes that are new since the last call. `fetch_max` stores the new total, and returns the old
        // total.
        let already_counted = self.counted.fetch_max(bytes, Ordering::Relaxed);
        self.arrived.fetch_add(bytes.saturating_sub(already_counted), Ordering::Relaxed);
        bytes
    }

    /// Returns an error if the transfer is too slow.
    fn too_slow_error(&self, buffered: usize) -> Option<BodyError> {
        let took = self.began.elapsed();
        let bytes = self.update_arrived(buffered);

        let (max_time, is_measured) = self.max_transfer_time;
        let is_below_min_rate = bytes < MIN_RATE * took.as_secs();
        // Before any block has been measured, `max_time` is only a guess. In that case, exceeding `max_time` is an
        // error only if the transfer is also slower than `MIN_RATE`.
        let is_overdue = took > max_time && (is_measured || is_below_min_rate);
        let is_from_avoided_peer = || took > RECHECK_INTERVAL && self.is_sender_avoided();
        if is_overdue || is_from_avoided_peer() {
            return Some(BodyError::TooSlow { bytes, seconds: took.as_secs() });
        }
        None
    }

    /// Whether the scheduler currently avoids the sender, because it has found that the sender is slow.
    fn is_sender_avoided(&self) -> bool {
        self.inner.scheduler().nodes[self.sender].is_avoided(Instant::now())
    }
}

/// A peer did not deliver a block.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// The connection failed.
    #[error("cannot receive a block from a peer")]
    Transport(#[from] io::Error),
    /// The checksum is wrong.
    #[error(
        "a block from a peer is corrupt: its CRC-64 is {found:016x}, not {promised:016x} as in the head of the reply"
    )]
    Corrupt {
        /// Checksum in the head of the reply.
        promised: u64,
        /// Checksum of the bytes.
        found: u64,
    },
    /// The transfer is too slow.
    #[error("a block from a peer is too slow: {bytes} bytes in {seconds} s")]
    TooSlow {
        /// Bytes that arrived.
        bytes: u64,
        /// Duration of the transfer.
        seconds: u64,
    },
    /// The block does not match the manifest, which is a signed list of the hashes of all blocks.
    #[error(
        "a block from a peer is forged or corrupt: its BLAKE3 hash is {found}, not {expected} as in the manifest"
    )]
    Forged {
        /// Hash in the manifest.
        expected: blake3::Hash,
        /// Hash of the bytes.
        found: blake3::Hash,
    },
}

/// One request for a block.
#[derive(Clone, Copy)]
struct BlockAttempt {
    /// The file and the index of the block.
    at: BlockId,
    /// The peer to ask.
    node: NodeIndex,
    /// Whether the peer is asked as the block's owner, which reads the block from the origin, or as a holder, which
    /// already has the block.
    role: Role,
    /// Number of redirects that led to this request.
    hop: u8,
    /// Whether a reader waits for the block.
    urgent: bool,
    /// Position of this request among the requests for the block, starting at 1. It is written to the audit log.
    number: u32,
}

/// The head and body of a peer's reply, and the request's entry in the audit log.
type BlockResponse = io::Result<(ResponseHead, ResponseBody, Option<PeerRequest>)>;

impl BlockAttempt {
    async fn send(self, inner: Arc<PeerContext>) -> (NodeIndex, BlockResponse) {
        (self.node, self.try_send(&inner).await)
    }

    async fn try_send(&self, inner: &Arc<PeerContext>) -> BlockResponse {
        let Self { at: (file, block), node, role, hop, urgent, number } = *self;

        let (object, name) = {
            let scheduler = inner.scheduler();
            (scheduler.files.object(file), scheduler.name(node).clone())
        };

        let address = lock(&inner.addresses).get(&name).copied();
        let (Some(object), Some(to)) = (object, address) else {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        };

        let line = protocol::block_line(object, block);
        let priority = if urgent { Priority::Demand } else { Priority::Background };
        let headers = protocol::block_headers(role, hop, priority);
        let mut audited = match (&inner.audit, inner.store.file(file)) {
            (Some(audit), Some(stored)) => {
                let range = stored.layout().range_of(block);
                Some(audit.start_peer_request(name.as_str(), &stored.object().key, range, urgent, number))
            }
            _ => None,
        };

        let request = OutgoingRequest { to, line: &line, headers: &headers, wait: HOLD_TIMEOUT };
        let response = inner.pool.send(request).await;
        if let Some(audited) = &mut audited {
            match &response {
                Ok((reply, _)) => audited.on_response(reply.status),
                Err(error) => audited.finish(Some(error)),
            }
        }

        let (reply, body) = response?;
        Ok((reply, body, audited))
    }
}

impl Peers {
    /// Marks blocks as urgent because a reader waits for them. Called by `fetch`.
    pub fn prioritize(&self, file: FileId, blocks: &std::ops::Range<u32>) {
        self.inner.scheduler().in_flight.prioritize(file, blocks);
    }

    /// Starts the fetch of a block that [`Self::claim_first`] or [`Self::pick_block`] returned. `urgent` means that a
    /// reader waits for the block.
    #[must_use]
    pub fn fetch(&self, file: FileId, block: BlockIndex, urgent: bool) -> BlockFetch {
        let lookup = BlockLookup::new((file, block), urgent, Instant::now());
        let origin_lease = OriginLease { inner: Arc::clone(&self.inner), file, blocks: block.0..block.0 + 1 };
        BlockFetch {
            inner: Arc::clone(&self.inner),
            lookup,
            sender: None,
            request_count: 0,
            origin_lease: Some(origin_lease),
        }
    }

    /// Registers blocks that are read from the origin without asking peers.
    #[must_use]
    pub fn register_origin_read(&self, file: FileId, blocks: std::ops::Range<u32>) -> OriginLease {
        let mut scheduler = self.inner.scheduler();
        let now = Instant::now();
        for block in blocks.clone().map(BlockIndex) {
            scheduler.on_read_without_peers((file, block), now);
            // All blocks arrive through one request. So only the first block counts towards the limit on concurrent
            // origin reads, and the other blocks are recorded as continuations of that read.
            if block.0 == blocks.start {
                scheduler.start_origin_read((file, block), now);
            } else {
                scheduler.in_flight.start_continuation((file, block), now);
            }
        }
        OriginLease { inner: Arc::clone(&self.inner), file, blocks }
    }
}

impl BlockFetch {
    /// Returns where the block comes from next: a peer's reply, or the origin. If a reply was returned, the caller must
    /// report its result with [`Self::received`] before it calls this method again.
    pub async fn next(&mut self) -> FetchSource {
        loop {
            let step = self.inner.scheduler().next_step(&mut self.lookup, Instant::now());
            match step {
                NextStep::Origin => {
                    let (file, block) = self.lookup.at();
                    let lease = self.origin_lease.take().unwrap_or_else(|| OriginLease {
                        inner: Arc::clone(&self.inner),
                        file,
                        blocks: block.0..block.0 + 1,
                    });
                    return FetchSource::Origin(lease);
                }
                NextStep::Wait(pause) => tokio::time::sleep(pause).await,
                NextStep::Ask { node, role, hop } => {
                    self.request_count += 1;
                    let attempt = BlockAttempt {
                        at: self.lookup.at(),
                        node,
                        role,
                        hop,
                        urgent: self.lookup.is_urgent(),
                        number: self.request_count,
                    };
                    if let Some(body) = self.request_with_hedge(attempt).await {
                        return FetchSource::Body(Box::new(body));
                    }
                }
            }
        }
    }

    /// Asks a peer for the block. If a reader waits and that peer is slow, also asks a second peer (hedging). Returns
    /// the first body that arrives.
    async fn request_with_hedge(&mut self, first: BlockAttempt) -> Option<BlockBody> {
        let mut requests = JoinSet::new();
        requests.spawn(first.send(Arc::clone(&self.inner)));
        let mut pending_nodes = vec![first.node];
        let mut may_hedge = true;

        loop {
            tokio::select! {
                Some(response) = requests.join_next() => {
                    // An error means that the runtime shuts down.
                    let (node, response) = response.ok()?;
                    pending_nodes.retain(|other| *other != node);
                    if let Some(body) = self.on_response(node, response).await {
                        self.cancel(pending_nodes);
                        return Some(body);
                    }
                    if pending_nodes.is_empty() {
                        return None;
                    }
                }
                () = tokio::time::sleep(HEDGE_INTERVAL) => {
                    if self.fall_back_if_overdue() {
                        self.cancel(pending_nodes);
                        return None;
                    }
                    if !may_hedge {
                        continue;
                    }

                    // `hedge` returns no node if no reader waits, or if no other node has the block. Both conditions
                    // may change, so they are checked again at the next interval.
                    let second = self.inner.scheduler().hedge(&mut self.lookup, Instant::now());
                    if let Some(node) = second {
                        let attempt = self.hedged_attempt(first, node);
                        requests.spawn(attempt.send(Arc::clone(&self.inner)));
                        pending_nodes.push(node);
                        may_hedge = false;
                    }
                }
            }
        }
    }

    /// Builds the second request for the block of `first`, addressed to `node`, and increments the request count.
    fn hedged_attempt(&mut self, first: BlockAttempt, node: NodeIndex) -> BlockAttempt {
        self.request_count += 1;
        // `hop` is 0 because no redirect has led to this request.
        BlockAttempt { node, role: Role::Holder, hop: 0, urgent: true, number: self.request_count, ..first }
    }

    /// Records that the answers of these nodes are no longer needed.
    fn cancel(&self, nodes: Vec<NodeIndex>) {
        for node in nodes {
            self.inner.scheduler().on_cancelled(node);
        }
    }

    /// Whether the peers have taken too long to deliver the block. If they have, this call also switches the block to
    /// the origin in the scheduler.
    fn fall_back_if_overdue(&self) -> bool {
        self.inner.scheduler().fall_back_if_overdue(&self.lookup, Instant::now())
    }

    /// Waits until the current body has taken so long that the block should be read from the origin instead. This
    /// method then records the request as cancelled, so the caller must not call [`Self::received`] for that body.
    pub async fn overdue(&mut self) {
        loop {
            tokio::time::sleep(MEASURE_INTERVAL).await;
            if self.fall_back_if_overdue() {
                if let Some(sender) = self.sender.take() {
                    self.inner.scheduler().on_cancelled(sender.node);
                }
                return;
            }
        }
    }

    /// Handles a peer's response. Returns the response's body if it contains the block.
    async fn on_response(&mut self, node: NodeIndex, response: BlockResponse) -> Option<BlockBody> {
        let (reply, body, mut audited) = match response {
            Ok(response) => response,
            Err(error) => {
                let is_alive = self.is_timeout_of_busy_peer(node, &error);
                tracing::debug!(
                    event = "peer_request_failed",
                    %error,
                    ?node,
                    is_alive,
                    "request to a peer failed; trying another source"
                );
                // A busy peer is not blamed for a failure. It has named no time to retry after, hence the zero.
                let outcome =
                    if is_alive { RequestOutcome::Busy(Duration::ZERO) } else { RequestOutcome::Failed };
                self.report_outcome(node, &outcome);
                return None;
            }
        };

        // The reply says how many blocks are waiting in the peer's upload queue.
        if let Some(queue) = reply.queue {
            self.inner.scheduler().set_queue_len(node, queue);
        }

        match self.classify_response(&reply) {
            Ok(crc64) => {
                self.sender = Some(BodySender { node, fetched_by: reply.fetched_by });
                let expected_hash = self.inner.expected_hash(self.lookup.at());

                let scheduler = self.inner.scheduler();
                let min_rate_check = MinRateCheck {
                    inner: Arc::clone(&self.inner),
                    sender: node,
                    began: Instant::now(),
                    consumed: 0,
                    counted: AtomicU64::new(0),
                    arrived: Arc::clone(&scheduler.nodes[node].arrived),
                    max_transfer_time: scheduler.max_transfer_time(),
                };
                Some(BlockBody { body, crc64, expected_hash, min_rate_check, audited })
            }
            Err(outcome) => {
                // Read the small body to its end, so that the connection can be reused. An error can be ignored,
                // because its only effect is that the connection is not reused.
                body.whole().await.ok();
                if let Some(audited) = &mut audited {
                    audited.finish(None);
                }
                self.report_outcome(node, &outcome);
                None
            }
        }
    }

    /// Whether a request timed out only because the peer is busy. That is assumed if other data arrived from the peer
    /// recently.
    fn is_timeout_of_busy_peer(&self, node: NodeIndex, error: &io::Error) -> bool {
        let name = self.inner.scheduler().name(node).clone();
        let address = lock(&self.inner.addresses).get(&name).copied();
        error.kind() == io::ErrorKind::TimedOut
            && address.is_some_and(|address| self.inner.pool.is_alive(address, BUSY_TIMEOUT))
    }

    /// Records whether the block in `body` arrived intact, or why it did not.
    pub fn received(&mut self, mut body: Box<BlockBody>, result: Result<(), &BodyError>) {
        if let Some(audited) = &mut body.audited {
            audited.finish(result.err().map(|error| error as &dyn std::error::Error));
        }

        let Some(BodySender { node, fetched_by }) = self.sender.take() else { return };
        let outcome = match result {
            Ok(()) => RequestOutcome::Got,
            Err(BodyError::Transport(_)) => RequestOutcome::Failed,
            Err(BodyError::TooSlow { .. }) => RequestOutcome::TooSlow,
            Err(BodyError::Corrupt { .. } | BodyError::Forged { .. }) => RequestOutcome::Corrupt,
        };

        if outcome == RequestOutcome::Got {
            let sender = self.inner.scheduler().name(node).clone();
            // Remember where the block came from, so that a peer can be blamed if the file later fails its checksum.
            let fetched_by = fetched_by.unwrap_or_else(|| sender.clone());
            lock(&self.inner.provenance).insert(self.lookup.at(), BlockProvenance { fetched_by, sender });
        }
        self.report_outcome(node, &outcome);
    }

    /// Returns the block's checksum if the reply carries the block, and otherwise the outcome of the request.
    fn classify_response(&self, reply: &ResponseHead) -> Result<u64, RequestOutcome> {
        let length = self.inner.scheduler().files.len(self.lookup.at());
        // 307 names another node to ask, 404 means that the peer lacks the block, 425 that the block has not reached
        // the peer yet, and 503 that the peer is busy.
        match (reply.status, reply.crc64) {
            (200, Some(crc64)) if reply.length == length => Ok(crc64),
            (307, _) => Err(reply.holder.clone().map_or(RequestOutcome::NotHere, RequestOutcome::Redirected)),
            (404, _) => Err(RequestOutcome::NotHere),
            (425, _) => Err(RequestOutcome::NotYet),
            (503, _) => Err(RequestOutcome::Busy(reply.retry.unwrap_or_default())),
            _ => Err(RequestOutcome::Failed),
        }
    }

    /// Passes the outcome of a request to the scheduler, and logs it if the scheduler now bans (quarantines) the peer.
    fn report_outcome(&mut self, node: NodeIndex, outcome: &RequestOutcome) {
        let mut scheduler = self.inner.scheduler();
        let is_quarantined = scheduler.outcome(&mut self.lookup, node, outcome, Instant::now());
        if is_quarantined {
            tracing::error!(
                event = "peer_quarantined",
                node = %scheduler.name(node),
                "peer sent several corrupt blocks; no more blocks are taken from it; hint: check that node"
            );
        }
    }
}

impl Drop for BlockFetch {
    fn drop(&mut self) {
        // If the load ends in the middle of a body, the scheduler must still count the request as finished. The outcome
        // `NotYet` does that without counting a failure of the peer.
        if let Some(sender) = self.sender.take() {
            self.report_outcome(sender.node, &RequestOutcome::NotYet);
        }
    }
}

impl OriginLease {
    /// Whether this read is only a trial, which measures the speed of the origin. Peers already have the block. So if a
    /// trial read fails, the block is fetched from them.
    #[must_use]
    pub fn is_trial(&self) -> bool {
        let fallback = &self.inner.scheduler().fallback;
        // The fallback reads blocks from the origin although peers have them. It becomes active only when the origin
        // has proved to be faster. Until then, its reads are trials.
        fallback.contains((self.file, BlockIndex(self.blocks.start))) && !fallback.is_active()
    }

    /// Waits until this origin read should be abandoned, so that the next missing block comes from a peer instead. The
    /// scheduler decides that, and is asked once per `RECHECK_INTERVAL`.
    pub async fn overtaken(&self) {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;

            let file = self.inner.store.file(self.file);
            let is_missing = |block: &BlockIndex| file.is_some_and(|file| !file.is_ready(*block));
            let next = self.blocks.clone().map(BlockIndex).find(is_missing);
            if let Some(block) = next
                && self.inner.scheduler().is_overtaken((self.file, block), Instant::now())
            {
                return;
            }
        }
    }
}

impl Drop for OriginLease {
    fn drop(&mut self) {
        // If these blocks were read again because peers may have sent wrong bytes, ban the peers whose bytes differ
        // from those of the origin.
        self.inner.quarantine_senders(self.file, self.blocks.clone());

        let mut scheduler = self.inner.scheduler();
        let now = Instant::now();
        for block in self.blocks.clone().map(BlockIndex) {
            scheduler.finish_fetch((self.file, block), now);
        }
    }
}

impl BlockBody {
    /// CRC-64/XZ of the whole block, as reported by the peer.
    #[must_use]
    pub fn block_crc64(&self) -> u64 {
        self.crc64
    }

    /// BLAKE3 hash from the manifest, if there is one.
    #[must_use]
    pub fn expected_hash(&self) -> Option<blake3::Hash> {
        self.expected_hash
    }

    /// Waits until [`Self::next`] can return bytes at once. May be cancelled and called again.
    ///
    /// # Errors
    /// If the connection breaks, or nothing or far too little arrives for a while. The error is final.
    pub async fn fill(&mut self, max: usize) -> Result<(), BodyError> {
        let check = &self.min_rate_check;
        // The callback returns false to end the wait when the transfer is too slow. The body then reports only a
        // generic timeout. So after an error, run the rate check again to obtain the more precise error.
        let filled = self.body.fill(max, |buffered| check.too_slow_error(buffered).is_none()).await;
        filled
            .map_err(|error| check.too_slow_error(self.body.received().len()).unwrap_or_else(|| error.into()))
    }

    /// The bytes that [`Self::fill`] received and [`Self::next`] did not return yet.
    #[must_use]
    pub fn received(&self) -> &[u8] {
        self.body.received()
    }

    /// Whether [`Self::receive_into`] may be used. That requires a connection without encryption, and a block that need
    /// not be hashed for comparison with a manifest.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.expected_hash.is_none() && self.body.is_plain()
    }

    /// Moves the next bytes into `sink`, and returns their number: from 1 to `max`, or 0 at the end of the body.
    ///
    /// Requires that [`Self::is_plain`] is true and [`Self::received`] is empty. May be cancelled and called again.
    ///
    /// # Errors
    /// As [`Self::fill`].
    pub async fn receive_into(&mut self, sink: &mut impl Sink, max: usize) -> Result<usize, BodyError> {
        let received = self.body.receive_into(sink, max).await;
        let count = received
            .map_err(|error| self.min_rate_check.too_slow_error(0).unwrap_or_else(|| error.into()))?;
        self.record_consumed(count);

        // The argument 0 is the number of buffered bytes, because this method bypasses the buffer. A call that
        // delivered all `max` bytes never fails as too slow.
        match self.min_rate_check.too_slow_error(0) {
            Some(error) if count < max => Err(error),
            _ => Ok(count),
        }
    }

    /// Returns the next bytes, at least one and at most `max`. Returns `None` after the last byte.
    ///
    /// # Errors
    /// If the connection breaks or nothing arrives for a while. The error is final.
    pub async fn next(&mut self, max: usize) -> Result<Option<&[u8]>, BodyError> {
        // The callback always allows the wait to continue, so the minimum rate is not enforced here.
        self.body.fill(max, |_| true).await?;
        self.record_consumed(self.body.received().len().min(max));
        Ok(self.body.lend(max))
    }

    /// Records bytes that were passed on.
    fn record_consumed(&mut self, count: usize) {
        self.min_rate_check.consumed += count as u64;
        // Called only to update the sender's byte counter. No buffered bytes are added, hence the 0.
        self.min_rate_check.update_arrived(0);
        if let Some(audited) = &mut self.audited {
            audited.on_bytes(count as u64);
        }
    }
}
