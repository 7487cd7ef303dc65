//! Runs one connection: takes work from the queue, fetches it, and repeats.
//!
//! A model's files are divided into *blocks*. The usual unit of work is an *extent*, a run of adjacent blocks. It comes
//! from the object store, or from a *peer*: another node that loads the same model. A process may be blocked until
//! certain bytes arrive, and is then called a *reader*. To deliver bytes sooner, a block can be split into *parts*,
//! each with its own request.
//!
//! `worker_threads` runs one task for each connection. The task receives and writes on the same thread, and shares only
//! the queue with other connections. When all blocks of a file have arrived, the file is *full*, and the next free
//! connection finalizes (verifies) it.
//!
//! A *controller* measures the network path, and decides how many connections to use (see `connections`). That gives
//! each connection a role:
//!
//! - An *active* connection takes any work.
//! - A *spare* connection fetches only parts that readers wait for.
//! - An *inactive* connection fetches nothing.
//!
//! A failed request is retried on a new connection, as often as the module `retry` allows. After the last try, the
//! blocks go back to the queue, and their readers keep waiting (see `watchers`). If the object store refuses a block,
//! the block's readers receive an error. If the object was replaced in the store, all readers of its file receive an
//! error.
//!
//! A load is *resuming* if it continues an interrupted load, and has fetched little so far. Another stop would lose all
//! unfinished blocks. So a resuming load fetches parts, and its connections finish one block before they begin the
//! next.

mod finalize;
mod idle;

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::task::{JoinSet, spawn_local};
use tokio::time::timeout;

pub(super) use self::idle::SharedConnections;
use super::connection::Connection;
use super::connections::Role;
use super::context::{FetchContext, ShutdownPhase};
use super::error::{Cause, RequestError, RetryAction};
use super::nic_balancer::NicFailure;
use super::parts::{Part, PartEnd};
use super::peer_source::{PeerFetch, fetch_from_peers};
use super::queue::Work;
use super::request_size::RequestSizer;
use super::terms::{self, Choice};
use super::transfer::Transfer;
use super::watchers;
use ossc_base::{BlockIndex, Extent, Layout, Priority, error_chain};
use ossc_modeldir::File;
use ossc_origin::{Error as OriginError, OtherDials};
use ossc_peer::OriginLease;

/// Maximum backoff for a request that a reader waits for, so that the end of an outage is noticed soon.
const MAX_READER_BACKOFF: Duration = Duration::from_secs(5);

/// How often an inactive connection checks whether there are peers to fetch from, or whether throttling has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often a connection that leaves the link to readers checks whether it may go on.
const PAUSE_INTERVAL: Duration = Duration::from_millis(25);

/// Time after which a connection without work is closed, so that a complete load keeps no sockets open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Creates a connection through the network interface (NIC) with this number.
pub(super) type Connector<C> = Arc<dyn Fn(usize) -> C + Send + Sync>;

/// Result of [`Worker::try_origin`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OriginFetch {
    /// The blocks arrived, failed or are back in the queue, or the load is shutting down.
    Done,
    /// A trial request, which only measures the store, has failed. The blocks are left to the peers that hold them.
    LeftToPeers,
}

/// What the server does with the range of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ranges {
    Served,
    /// The server sends the whole object, so one request must fetch the rest of the file.
    Ignored,
}

/// One connection's task.
pub(super) struct Worker<C> {
    shared: Arc<FetchContext>,
    /// The connection to the object store.
    source: C,
    connector: Connector<C>,
    /// The idle connections to the object store that the workers of this thread share.
    idle: SharedConnections<C>,
    /// Number of the NIC that `source` uses.
    nic: usize,
    /// Whether nothing has been received from `source` yet, so that it may have to connect first.
    is_new_connection: bool,
    /// Whether the connection is counted among the active connections of its NIC.
    is_active: bool,
    /// Number of this connection among all, from 0.
    number: u32,
    /// Number of its thread, from 0.
    thread: u32,
    request_sizer: RequestSizer,
    /// Tasks that finalize full files once they are hashed.
    verifications: JoinSet<()>,
}

impl<C: Connection + 'static> Worker<C> {
    /// Creates the worker of the connection with this `number`. Adjacent numbers belong to different threads.
    pub(super) fn new(
        shared: Arc<FetchContext>,
        connector: Connector<C>,
        idle: SharedConnections<C>,
        number: u32,
        threads: u32,
    ) -> Self {
        let thread = number % threads;
        let nic = shared.nics.assign(number / threads, thread, threads);
        Self {
            source: connector(nic),
            shared,
            connector,
            idle,
            nic,
            is_new_connection: true,
            is_active: true,
            number,
            thread,
            request_sizer: RequestSizer::default(),
            verifications: JoinSet::new(),
        }
    }

    /// Runs until the queue is closed.
    pub(super) async fn run(mut self) {
        // The reserved connections are always spare. The first of them opens in advance.
        let is_first_reserved = self.shared.connections.reserved().next() == Some(self.number);
        if is_first_reserved {
            Box::pin(self.open_for_readers()).await;
        }

        loop {
            // Between two requests, other workers may use this worker's open socket.
            self.share_connection();
            // A new connection has no socket that would need closing.
            let idle_timeout = if self.is_new_connection { Duration::MAX } else { IDLE_TIMEOUT };
            // These futures are boxed, so that only a task with a request needs their memory.
            match timeout(idle_timeout, self.next_work()).await {
                Ok(Work::Fetch(extent, priority)) => Box::pin(self.fetch(extent, priority)).await,
                Ok(Work::Part(part)) => Box::pin(self.fetch_part(part)).await,
                // Finalizing may ask the object store for a checksum, and may retry that request through another NIC.
                Ok(Work::Finalize(file)) => {
                    self.take_idle_connection();
                    // The checksum is requested with HEAD, over a connection from the dialer's pool. If the network
                    // allows only a few connections, return this worker's connection to the pool first, so that the
                    // HEAD request can use it.
                    let was_released = self.source.release_if_scarce(OtherDials::Unseen);
                    if was_released {
                        self.is_new_connection = true;
                    }
                    Box::pin(self.finalize(file)).await;
                }
                Ok(Work::Recheck) => {}
                Ok(Work::Shutdown) => {
                    self.verifications.join_all().await;
                    return;
                }
                // The idle timeout expired. Replacing the connection closes its socket.
                Err(_) => self.connect(self.nic),
            }
        }
    }

    /// Opens this spare connection in advance, so that the first reader need not wait two round trips for it to open.
    ///
    /// The connection is opened only once the controller has raised the number of connections, as it does for a distant
    /// store.
    async fn open_for_readers(&mut self) {
        let shared = &*self.shared;
        let Some(file) = shared.model.files().iter().max_by_key(|file| file.size()) else { return };

        // `shared.nics` counts only active connections, and a spare connection is not active.
        shared.nics.release(self.nic);
        self.is_active = false;

        let open = async {
            shared.connections.grown().await;
            self.source.open(file.object()).await
        };
        tokio::select! {
            is_open = open => self.is_new_connection = !is_open,
            () = shared.reached(ShutdownPhase::Draining) => {}
        }
    }

    /// Waits for the next work that the role of this connection allows. Cancel safe.
    async fn next_work(&mut self) -> Work {
        let FetchContext { queue, connections, nics, .. } = &*self.shared;
        loop {
            let has_no_peers = queue.has_no_peers();
            // With peers, additional connections are active. `number_among_peers` lowers the number to that effect.
            let number = if has_no_peers { self.number } else { self.shared.number_among_peers(self.number) };
            let role = connections.role(number);
            let is_active = role == Role::Active;

            if is_active != self.is_active {
                self.is_active = is_active;
                if is_active {
                    nics.reattach(self.nic);
                } else {
                    // Another connection takes over the remaining work.
                    queue.wake();
                    nics.release(self.nic);
                }
            }
            if role == Role::Inactive && !self.is_new_connection {
                // Close the socket, because a NAT or the store may limit the number of connections.
                self.is_new_connection = true;
                self.source = (self.connector)(self.nic);
            }

            if is_active && *self.shared.phase.borrow() == ShutdownPhase::Running && self.shared.must_pause()
            {
                tokio::time::sleep(PAUSE_INTERVAL).await;
                continue;
            }

            let bytes = if is_active { self.request_bytes() } else { 0 };
            // `released` completes if this connection is given up while it waits for work. That happens when the
            // network or the store accepts only a few connections.
            let released = idle::released(&mut self.source, self.shared.other_dials());
            if is_active {
                tokio::select! {
                    biased;
                    work = queue.next(bytes, self.thread as usize, has_no_peers) => return work,
                    () = connections.role_changed(number, role) => {}
                    () = released, if !self.is_new_connection => self.is_new_connection = true,
                }
                continue;
            }

            let takes_parts =
                role == Role::Spare && !connections.with(|path| path.is_backing_off(Instant::now()));
            // Poll, because peers may join or leave, and throttling may end.
            let must_poll = self.shared.peers.is_some() || (role == Role::Spare && !takes_parts);
            tokio::select! {
                biased;
                () = connections.role_changed(number, role) => {}
                file = queue.next_full_file() => return Work::Finalize(file),
                part = queue.next_awaited_part(!self.is_new_connection), if takes_parts => return Work::Part(part),
                () = released, if !self.is_new_connection => self.is_new_connection = true,
                () = tokio::time::sleep(POLL_INTERVAL), if must_poll => {}
                () = self.shared.reached(ShutdownPhase::Draining) => return Work::Shutdown,
            }
        }
    }

    /// The size that the next request should have. It is rounded to whole blocks, unless it is for a part.
    fn request_bytes(&self) -> u64 {
        let FetchContext { model, connections, .. } = &*self.shared;
        if !self.request_sizer.is_measured() && self.shared.is_resuming() {
            // The speed is not known yet, so begin with the smallest useful request.
            return Layout::SLICE_BYTES;
        }

        let block_bytes = model.files().first().map_or(0, |file| file.layout().block_size().bytes());
        connections.with(|path| self.request_sizer.next_request_bytes(path, block_bytes, fastrand::f64()))
    }

    /// Splits a block into parts while the load is resuming, and returns the first part.
    ///
    /// Returns `None` unless the block is at least twice the size of this connection's requests.
    fn split_resumed(&self, file: &File, extent: &Extent) -> Option<Part> {
        if !self.shared.is_resuming() {
            return None;
        }

        let part_bytes = self.request_bytes().max(Layout::SLICE_BYTES);
        let block_bytes = file.layout().range_of(BlockIndex(extent.blocks.start)).len();
        // Xet, the storage of Hugging Face, sends compressed runs of bytes ("terms") that must be read from their
        // start. If only Xet has the object, each part would fetch and discard the first bytes of its term.
        let needs_terms = || self.source.xet(file.object()).is_some_and(|xet| xet.is_required(file.object()));
        if part_bytes > block_bytes / 2 || needs_terms() {
            return None;
        }
        self.shared.queue.split_resumed(extent, file.layout(), part_bytes)
    }

    /// Reports a request to the object store to the connection controller.
    ///
    /// The first request of the load also starts the task that notices a late first response. The first request for a
    /// piece of a file also starts a separate request for the file's checksum, if the store needs one.
    fn begin_request(&self, file: &Arc<File>, bytes: u64) {
        let remaining = self.shared.missing_origin_bytes();
        self.shared.connections.with(|path| path.on_request(bytes, remaining));

        let had_begun = self.shared.has_begun.swap(true, Ordering::Relaxed);
        // After a late first response, the watcher opens many connections, as a distant store needs them. But the link
        // may be slow instead, and each connection would then need seconds for its first part. So a resuming load
        // starts no watcher, and adds connections only as its throughput grows.
        if !had_begun && !self.shared.is_resuming() {
            spawn_local(watchers::first_response(
                Arc::clone(&self.shared),
                self.source.dial_stats(file.object()),
            ));
        }

        let lacks_checksum = bytes < file.size() && self.source.needs_digest_request(file.object());
        if lacks_checksum && self.shared.checksums.is_first_request(file) {
            let shared = Arc::clone(&self.shared);
            let file = Arc::clone(file);
            let source = (self.connector)(self.nic);
            spawn_local(async move { shared.checksums.ask(&file, source).await });
        }
    }

    /// Fetches a part, and reports the result to the queue.
    ///
    /// A failed part is normally not retried. It is retried a few times in three cases:
    ///
    /// - The network path loses packets.
    /// - The part stalls, and a reader waits for it, its block is spread, or the load is resuming.
    /// - The request is a *straggler*, which means that it is far slower than the others.
    ///
    /// If the last try fails, the whole block is fetched like any other block, with the usual retries and error
    /// reports.
    async fn fetch_part(&mut self, mut part: Part) {
        self.take_idle_connection();
        let shared = &*self.shared;
        shared.fit_to_link(&mut part);
        let Some(file) = shared.model.file(part.file) else { return };

        let is_resuming = !part.is_awaited && shared.is_resuming();
        if is_resuming {
            self.begin_request(file, part.range.len());
        }

        // The priority and the number of the try are only used in logs.
        let tries = 1;
        self.source.set_purpose(Priority::Demand, tries);
        let started = Instant::now();
        let mut transfer = Transfer::new(shared, file, part.extent(), None);
        let result = transfer.fetch_part(&mut self.source, &part, self.is_new_connection, is_resuming).await;
        self.is_new_connection = result.is_err();
        let Err(error) = result else {
            if is_resuming {
                self.request_sizer
                    .record(part.range.len(), started.elapsed().saturating_sub(transfer.latency));
            }
            return shared.queue.end_part(&part, PartEnd::Arrived);
        };

        tracing::debug!(
            event = "part_failed",
            object = file.object().key,
            range = %part.range,
            cause = error_chain(&error),
            "request for a part of a block failed"
        );
        if error.action() == RetryAction::SlowDown {
            shared.on_throttled();
        }

        let may_retry = match error {
            RequestError::Stalled { .. } if part.is_awaited || part.is_spread || is_resuming => true,
            RequestError::Straggler { .. } => true,
            // On a lossy path, some of many connections always stall, and fetching the whole block instead would take
            // long. The same is true on a congested path.
            _ => error.action() == RetryAction::TryAgain && shared.connections.with(|path| path.is_lossy()),
        };

        let is_retried = may_retry && shared.queue.retry_part(&part);
        shared.queue.end_part(&part, if is_retried { PartEnd::Retried } else { PartEnd::Failed });
        if is_retried {
            shared.queue.wake();
        }
    }

    /// Fetches an extent, or fails its first missing block after all retries.
    async fn fetch(&mut self, mut extent: Extent, priority: Priority) {
        let shared = Arc::clone(&self.shared);
        if priority == Priority::Background {
            // If another connection is reading a Xet term (a compressed run of bytes) of this file, prefer another
            // file.
            terms::balance_files(&shared, &mut extent);
        }
        let Some(file) = shared.model.file(extent.file) else { return };

        if let Some(part) = self.split_resumed(file, &extent) {
            return self.fetch_part(part).await;
        }

        // Decide between a plain range request and a Xet term. A term extends `extent` to the term's end.
        let choice = terms::choose(&shared, &self.source, file, &mut extent, priority).await;
        let Choice::Fetch(term) = choice else { return };

        // Near the end of the load or of an awaited file, a single block is split into parts, so that all connections
        // work on it. This connection then fetches the first part.
        let last_part =
            shared.last_part_bytes(file).and_then(|bytes| shared.queue.split_last(&extent, bytes));
        if let Some(part) = last_part.or_else(|| shared.split_awaited(file, &extent)) {
            return self.fetch_part(part).await;
        }

        let mut transfer = Transfer::new(&shared, file, extent, Some(self.number));
        transfer.term = term;
        // Try the peers first. If this node must read the blocks from the store itself, it may receive a *lease*. Peers
        // may wait for these blocks as long as the lease is held.
        let PeerFetch::ReadOrigin(lease) = fetch_from_peers(&mut transfer, priority).await else { return };

        // `read_origin` changes `ranges` if the server turns out not to support ranges, so that one request must
        // fetch the rest of the file. `overtaken` completes when a peer can deliver the block instead, which cancels
        // the request to the store.
        let ranges = Cell::new(Ranges::Served);
        let overtaken = async {
            if let Some(lease) = &lease {
                lease.overtaken().await;
            }
            // Never give way to a peer if the server does not support ranges, because the request would have to begin
            // at the first byte again.
            if lease.is_none() || ranges.get() == Ranges::Ignored {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            outcome = self.try_origin(&mut transfer, priority, lease.as_ref(), &ranges) => {
                if outcome == OriginFetch::Done {
                    return;
                }
            }
            () = overtaken => {}
        }

        tracing::debug!(
            event = "request_overtaken",
            object = file.object().key,
            range = %transfer.failed_range(),
            "a peer has or owns the block that this node is still reading from the store; taking it from there"
        );
        self.connect(self.nic);
        // Release the lease before the blocks are handed out again.
        drop(lease);
        transfer.give_back();
    }

    /// Reads the blocks of a transfer from the object store.
    ///
    /// A *trial* is a read whose only purpose is to measure the store's speed, because peers already hold the blocks.
    /// If the `lease` is for a trial, a single request is sent first. If the store fails that request, the blocks are
    /// left to the peers. After any other error, the blocks are read with the usual retries.
    async fn try_origin(
        &mut self,
        transfer: &mut Transfer<'_>,
        priority: Priority,
        lease: Option<&OriginLease>,
        ranges: &Cell<Ranges>,
    ) -> OriginFetch {
        transfer.choose_chunk_size(self.request_sizer.chunk_speed());
        self.begin_request(transfer.file, transfer.remaining_range().len());

        let nic = transfer.shared.nics.rebalance(self.nic, Instant::now());
        if nic != self.nic {
            self.connect(nic);
        }

        if lease.is_some_and(OriginLease::is_trial) {
            let tries = 1;
            match self.request(transfer, priority, tries, Ranges::Served).await {
                Ok(()) => return OriginFetch::Done,
                Err(error @ RequestError::Origin(_)) => {
                    if error.action() == RetryAction::SlowDown {
                        self.shared.on_throttled();
                    }
                    return OriginFetch::LeftToPeers;
                }
                Err(_) => self.connect(self.nic),
            }
        }

        self.read_origin(transfer, priority, ranges).await;
        OriginFetch::Done
    }

    /// Reads the blocks of a transfer from the object store, with all retries. Changes `ranges` if the server does not
    /// support ranges.
    async fn read_origin(&mut self, transfer: &mut Transfer<'_>, priority: Priority, ranges: &Cell<Ranges>) {
        let shared = transfer.shared;
        let mut nic_changes = 0;
        let mut has_ignored_range = false;

        for tries in 1.. {
            // Another request may have delivered some of the blocks meanwhile. Stop if no block is left.
            if tries > 1 && !transfer.skip_hedged_blocks() {
                return;
            }

            let Err(error) = self.request(transfer, priority, tries, ranges.get()).await else { return };
            match error {
                // The request was ended on purpose, and its remaining bytes are back in the queue.
                RequestError::Preempted => return self.connect(self.nic),
                // The fault is on this machine, so the connection and the controller are left alone.
                RequestError::Write(_) => {
                    transfer.on_failure(error);
                    return;
                }
                RequestError::Moved { nic } => {
                    nic_changes += 1;
                    self.move_request(transfer, nic);
                }
                // `count_stall` counts this stall, and returns false after too many in a row. The last arm then handles
                // the stall like a failure.
                RequestError::Stalled { .. } | RequestError::Straggler { .. } if transfer.count_stall() => {
                    self.replace_connection(transfer, &error);
                }
                // The server has ignored a range for the second time. The first time is retried like any other error,
                // because only one of the server's caches may be at fault.
                RequestError::Origin(OriginError::NoRanges { .. }) if has_ignored_range => {
                    if !self.begin_stream(transfer) {
                        return;
                    }
                    ranges.set(Ranges::Ignored);
                }
                _ => {
                    if matches!(error, RequestError::Origin(OriginError::NoRanges { .. })) {
                        has_ignored_range = true;
                    }

                    match error.action() {
                        // The request has failed before, and has now failed on a new connection too. The store may be
                        // refusing connections, so tell the controller. Tries that only moved the request to another
                        // NIC do not count as failures.
                        RetryAction::TryAgain if tries > nic_changes + 1 && self.is_new_connection => {
                            shared.connections.with(|path| path.on_refused(Instant::now()));
                        }
                        RetryAction::SlowDown => shared.on_throttled(),
                        // The store may have refused only a later block of the range, so retry the first block alone.
                        RetryAction::GiveUp
                            if ranges.get() == Ranges::Served && transfer.keep_first_block() =>
                        {
                            continue;
                        }
                        RetryAction::GiveUpFile => {
                            return shared.fail_file(transfer.file.id(), Cause::Changed(error));
                        }
                        RetryAction::TryAgain | RetryAction::GiveUp => {}
                    }

                    if !self.prepare_retry(transfer, error).await {
                        return;
                    }
                }
            }
        }
    }

    /// Sends one request for the remaining blocks, and records how fast it was. `tries` includes this request.
    async fn request(
        &mut self,
        transfer: &mut Transfer<'_>,
        priority: Priority,
        tries: u32,
        ranges: Ranges,
    ) -> Result<(), RequestError> {
        self.take_idle_connection();
        self.source.set_purpose(priority, tries);
        if ranges == Ranges::Ignored {
            self.source.accept_whole_object();
        }

        let started = Instant::now();
        let start_position = transfer.position;
        let result = transfer.fetch(&mut self.source, self.nic, self.is_new_connection).await;

        let elapsed = started.elapsed();
        // The position moves back if the file lost bytes.
        let bytes = transfer.position.saturating_sub(start_position);
        self.request_sizer.record(bytes, elapsed.saturating_sub(transfer.latency));
        if transfer.position != start_position {
            self.is_new_connection = false;
        }

        result?;
        if self.shared.nics.on_success(self.nic) {
            tracing::info!(event = "nic_recovered", nic = self.nic, "NIC works again and is in use");
        }
        Ok(())
    }

    /// Lets the next request go through another NIC.
    fn move_request(&mut self, transfer: &Transfer<'_>, nic: usize) {
        tracing::debug!(
            event = "request_moved",
            object = transfer.file.object().key,
            range = %transfer.failed_range(),
            from = self.nic,
            to = nic,
            "moving the request to a NIC that is faster, or that is being retried"
        );
        self.connect(nic);
        self.shared.queue.count_retry(RetryAction::TryAgain);
    }

    /// Replaces the connection of a request that has stalled or is a straggler.
    fn replace_connection(&mut self, transfer: &mut Transfer<'_>, error: &RequestError) {
        tracing::debug!(
            event = "request_stalled",
            object = transfer.file.object().key,
            range = %transfer.failed_range(),
            nic = self.nic,
            trouble = ?error,
            "request stalled or is too slow; requesting the remaining range on a new connection"
        );

        let failure = match error {
            RequestError::Straggler { blames_nic: true } => Some(NicFailure::Slow),
            RequestError::Stalled { silent: true } => Some(NicFailure::Broken),
            // The NIC still receives for other requests, so it has not failed.
            _ => None,
        };
        self.reconnect(failure, &error_chain(error));
        transfer.mark_failing(error);
        self.shared.queue.count_retry(RetryAction::TryAgain);
    }

    /// Replaces the blocks of a transfer with the rest of its file, because the server does not support ranges.
    /// Returns false if another request is already fetching the rest of the file, including these blocks.
    fn begin_stream(&self, transfer: &mut Transfer<'_>) -> bool {
        let shared = transfer.shared;
        let file = transfer.file;
        let rest =
            shared.queue.with_scheduler(|scheduler| scheduler.change(file.id(), |file| file.claim_stream()));
        let Some(blocks) = rest.flatten() else { return false };

        tracing::warn!(
            event = "ranges_ignored",
            object = file.object().key,
            "the server ignores the Range header; fetching the file in order, over one connection"
        );
        *transfer = Transfer::new(shared, file, Extent { file: file.id(), blocks }, None);
        transfer.choose_chunk_size(self.request_sizer.chunk_speed());
        true
    }

    /// Waits before the next try of a failed request. Returns false if there is no next try, because the blocks have
    /// failed or are back in the queue, or because the load is shutting down.
    async fn prepare_retry(&mut self, transfer: &mut Transfer<'_>, error: RequestError) -> bool {
        let shared = transfer.shared;
        let action = error.action();
        let cause = error_chain(&error);

        let Some(wait) = transfer.on_failure(error) else { return false };
        tracing::debug!(
            event = "request_failed",
            object = transfer.file.object().key,
            range = %transfer.failed_range(),
            ?wait,
            cause,
            "request failed; retrying after this wait"
        );

        let is_broken = action == RetryAction::TryAgain;
        if is_broken {
            self.reconnect(Some(NicFailure::Broken), &cause);
        }

        let wait = if is_broken && transfer.is_awaited() { wait.min(MAX_READER_BACKOFF) } else { wait };
        // Wait for the backoff. After a broken connection, a new reader of the block ends the wait early.
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = shared.queue.next_reader(transfer.file.id(), transfer.block()), if is_broken => {}
            () = shared.reached(ShutdownPhase::Draining) => return false,
        }
        shared.queue.count_retry(action);

        // The limit on connections may have fallen during the wait. If this connection now exceeds the limit, leave
        // its blocks to the active connections, because the store might not accept an additional connection.
        let is_surplus = shared.is_surplus(self.number);
        if is_surplus {
            shared.tries.reset_count(transfer.step());
            transfer.give_back();
        }
        !is_surplus
    }

    /// Replaces a connection that failed or stalled. The new connection uses another NIC if there is one.
    fn reconnect(&mut self, failure: Option<NicFailure>, cause: &str) {
        let nics = &self.shared.nics;
        let has_nic_gone_down = match failure {
            Some(failure) => nics.on_failure(self.nic, failure, Instant::now()),
            None => false,
        };
        if has_nic_gone_down {
            tracing::warn!(
                event = "nic_failed",
                nic = self.nic,
                source = self.shared.sources.get(self.nic).map(tracing::field::display),
                cause,
                "NIC fails or is far slower than the others; its connections use the others until it recovers"
            );
        }
        self.connect(nics.fail_over(self.nic));
    }

    /// Replaces the connection with a new connection through this NIC. If the NIC changes, the measured speed is
    /// discarded, because it says nothing about the new NIC.
    fn connect(&mut self, nic: usize) {
        if nic != self.nic {
            self.request_sizer = RequestSizer::default();
        }
        self.source = (self.connector)(nic);
        self.nic = nic;
        self.is_new_connection = true;
    }
}
