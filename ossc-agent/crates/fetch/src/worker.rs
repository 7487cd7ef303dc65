//! Task of one connection: takes an extent from the queue, fetches it, and repeats. It receives and writes on the same
//! thread, and shares only the queue with other connections. `worker_threads` runs these tasks.
//!
//! A failed request is retried on a new connection as `retry` allows. After all tries, the blocks go back to the queue,
//! and their readers keep waiting (`reader_timeout`). If the object store refuses a block, its waiters get an error at
//! once, and those of the whole file if its object was replaced. The next free connection finalizes a full file.

mod failure;
mod finalize;
mod idle;
mod part;

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::timeout;

pub(super) use self::idle::SharedConnections;
use super::Event;
use super::connection::{Connection, RequestError, RetryAction};
use super::connections::Role;
use super::context::{FetchContext, ShutdownPhase};
use super::error::Cause;
use super::nic_balancer;
use super::peer_source::{PeerFetch, fetch_from_peers};
use super::queue::Work;
use super::request_size::RequestSizer;
use super::retry::Retry;
use super::transfer::{Transfer, TransferError};
use ossc_base::{Extent, Priority, error_chain};
use ossc_flow::ConnectionController;
use ossc_modeldir::File;
use ossc_origin::{DialStats, Error as OriginError};

/// Longest wait before a request is sent again that a reader waits for, so that it notices the end of an outage.
const MAX_READER_BACKOFF: Duration = Duration::from_secs(5);

/// How often an inactive connection checks whether there are peers to fetch from, or whether throttling has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Resolution of tokio's timers.
const TICK: Duration = Duration::from_millis(1);

/// A connection without work is closed after this time, so that a complete load keeps no sockets.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Creates a connection through the NIC of this number.
pub(super) type Connector<C> = Arc<dyn Fn(usize) -> C + Send + Sync>;

/// A request that stalled several times in a row, each time on a new connection.
#[derive(Debug, thiserror::Error)]
#[error(
    "the request stalled several times in a row: the store, its name server or the share does not answer"
)]
struct StalledError;

/// Place of a connection: it is number `nth` of its thread, which is number `thread` of `threads`. Numbers begin at 0.
pub(super) struct Position {
    pub(super) nth: u32,
    pub(super) thread: u32,
    pub(super) threads: u32,
}

/// One connection's task.
pub(super) struct Worker<C> {
    shared: Arc<FetchContext>,
    source: C,
    connector: Connector<C>,
    idle: SharedConnections<C>,
    /// Number of the NIC that the source uses.
    nic: usize,
    /// Nothing was received from the source yet, so it may have to connect first.
    is_new_connection: bool,
    /// The connection counts for its NIC.
    is_active: bool,
    /// Number of this connection among all, from 0.
    number: u32,
    /// Number of its thread, from 0.
    thread: u32,
    request_sizer: RequestSizer,
    phase: watch::Receiver<ShutdownPhase>,
    /// Tasks that finalize full files when these are hashed.
    verifications: JoinSet<()>,
}

impl<C: Connection + 'static> Worker<C> {
    pub(super) fn new(
        shared: Arc<FetchContext>,
        connector: Connector<C>,
        idle: SharedConnections<C>,
        Position { nth, thread, threads }: Position,
        phase: watch::Receiver<ShutdownPhase>,
    ) -> Self {
        let nic = shared.nics.assign(nth, thread, threads);
        Self {
            source: connector(nic),
            shared,
            connector,
            idle,
            nic,
            is_new_connection: true,
            is_active: true,
            // The lowest numbers, which are active when few connections are, are spread over the threads.
            number: nth * threads + thread,
            thread,
            request_sizer: RequestSizer::default(),
            phase,
            verifications: JoinSet::new(),
        }
    }

    /// Runs until the queue is closed.
    pub(super) async fn run(mut self) {
        if self.shared.connections.reserved().next() == Some(self.number) {
            Box::pin(self.open_for_readers()).await;
        }
        loop {
            self.share_connection();
            let idle_timeout = if self.is_new_connection { Duration::MAX } else { IDLE_TIMEOUT };
            // Only a task with a request needs the memory of these futures.
            match timeout(idle_timeout, self.next_work()).await {
                Ok(Work::Fetch(extent, priority)) => Box::pin(self.fetch(extent, priority)).await,
                Ok(Work::Part(part)) => Box::pin(self.fetch_part(part)).await,
                // May ask the object store for a checksum, also through another NIC.
                Ok(Work::Finalize(file)) => {
                    self.take_idle_connection();
                    // A HEAD takes its connection from the dialer.
                    self.is_new_connection |= self.source.release_if_scarce(true);
                    Box::pin(self.finalize(file)).await;
                }
                Ok(Work::Recheck) => {}
                Ok(Work::Shutdown) => return drop(self.verifications.join_all().await),
                Err(_) => self.connect(self.nic),
            }
        }
    }

    /// Waits for the next work that the role of this connection allows. Cancel safe.
    async fn next_work(&mut self) -> Work {
        let FetchContext { queue, connections, nics, write_slots, .. } = &*self.shared;
        loop {
            let has_no_peers = queue.has_no_peers();
            let number = if has_no_peers { self.number } else { self.shared.number_among_peers(self.number) };
            let role = connections.role(number);
            let is_active = role == Role::Active;
            if is_active != std::mem::replace(&mut self.is_active, is_active) {
                if is_active {
                    nics.reattach(self.nic);
                } else {
                    // Another connection takes over the remaining work.
                    queue.wake();
                    nics.release(self.nic);
                }
            }
            if role == Role::Inactive && !std::mem::replace(&mut self.is_new_connection, true) {
                // A NAT or the store may have room for only so many.
                self.source = (self.connector)(self.nic);
            }
            // All connections of a thread write to the same file, because they never write at the same time.
            let slot = || (self.thread % write_slots.parallel_files()) as usize;
            let released = idle::released(&mut self.source, self.shared.peers.is_some());
            if is_active {
                let block =
                    self.shared.model.files().first().map_or(0, |file| file.layout().block_size().bytes());
                let bytes = connections
                    .with(|path| self.request_sizer.next_request_bytes(path, block, fastrand::f64()));
                tokio::select! {
                    biased;
                    work = queue.next(bytes, slot, has_no_peers) => return work,
                    () = connections.role_changed(number, role) => {}
                    () = released, if !self.is_new_connection => self.is_new_connection = true,
                }
                continue;
            }
            let takes_parts =
                role == Role::Spare && !connections.with(|path| path.is_backing_off(Instant::now()));
            // Peers may join or leave, and throttling ends.
            let polls = self.shared.peers.is_some() || role == Role::Spare && !takes_parts;
            tokio::select! {
                biased;
                () = connections.role_changed(number, role) => {}
                file = queue.next_full_file() => return Work::Finalize(file),
                part = queue.next_awaited_part(!self.is_new_connection), if takes_parts => return Work::Part(part),
                () = released, if !self.is_new_connection => self.is_new_connection = true,
                () = tokio::time::sleep(POLL_INTERVAL), if polls => {}
                _ = self.phase.wait_for(|phase| *phase >= ShutdownPhase::Draining) => return Work::Shutdown,
            }
        }
    }

    /// Tells the controller of a request for the object store, and starts what goes with the first one of the load and of
    /// a file.
    fn begin_request(&self, file: &Arc<File>, bytes: u64) {
        let remaining = self.shared.missing_origin_bytes();
        self.shared.connections.with(|path| path.on_request(bytes, remaining));
        if !self.shared.has_begun.swap(true, Ordering::Relaxed) {
            spawn_local(watch_first_response(
                Arc::clone(&self.shared),
                self.source.dial_stats(file.object()),
            ));
        }
        if bytes < file.layout().size()
            && self.source.needs_digest_request(file.object())
            && self.shared.checksums.is_first_request(file)
        {
            let (shared, file, source) =
                (Arc::clone(&self.shared), Arc::clone(file), (self.connector)(self.nic));
            spawn_local(async move { shared.checksums.ask(&file, source).await });
        }
    }

    /// Fetches an extent, or fails its first missing block after all retries.
    async fn fetch(&mut self, extent: Extent, priority: Priority) {
        let shared = Arc::clone(&self.shared);
        let Some(file) = shared.model.file(extent.file) else { return };
        let last_part =
            shared.last_part_bytes(file).and_then(|bytes| shared.queue.split_last(&extent, bytes));
        if let Some(part) = last_part {
            return self.fetch_part(part).await;
        }
        let mut transfer = Transfer::new(&shared, file, extent).preemptible(self.number);
        // Peers may wait for these blocks as long as the lease is held.
        let lease = match fetch_from_peers(&shared, file, &mut transfer, priority, &mut self.phase).await {
            PeerFetch::ReadOrigin(lease) => lease,
            PeerFetch::Done | PeerFetch::Shutdown => return,
            PeerFetch::WriteFailed(error) => {
                let cause = |key, range| Cause::Write { key, range, source: error.into() };
                return shared.fail_extent(file, &transfer, cause);
            }
        };
        let is_stream = Cell::new(false);
        let overtaken = async {
            if let Some(lease) = &lease {
                lease.overtaken().await;
            }
            // A stream would have to begin at the first byte again.
            if lease.is_none() || is_stream.get() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = self.read_origin(&shared, file, &mut transfer, priority, &is_stream) => return,
            () = overtaken => {}
        }
        tracing::debug!(
            event = "request_overtaken",
            object = file.object().key,
            range = %transfer.failed_range(),
            "a peer has the block that this node is still reading from the store; taking it from there"
        );
        self.connect(self.nic);
        // Before the blocks are handed out again.
        drop(lease);
        shared.queue.give_back(transfer.remaining());
    }

    /// Reads the blocks of a transfer from the object store, with all retries. Sets `is_stream` if the server sends no ranges.
    async fn read_origin<'a>(
        &mut self,
        shared: &'a FetchContext,
        file: &'a Arc<File>,
        transfer: &mut Transfer<'a>,
        priority: Priority,
        is_stream: &Cell<bool>,
    ) {
        transfer.choose_chunk_size(self.request_sizer.is_fast());
        self.begin_request(file, file.layout().range_of_blocks(transfer.remaining().blocks.clone()).len());
        let nic = shared.nics.rebalance(self.nic, Instant::now());
        if nic != self.nic {
            self.connect(nic);
            self.request_sizer = RequestSizer::default();
        }
        let mut retry = Retry::new(shared.retry_policy);
        let (mut tries, mut moves, mut had_no_ranges) = (0, 0, false);
        loop {
            tries += 1;
            self.take_idle_connection();
            self.source.set_purpose(priority, tries);
            if is_stream.get() {
                self.source.accept_whole_object();
            }
            let (started, from, blocks) =
                (Instant::now(), transfer.position(), transfer.remaining().blocks.len());
            let result = transfer.fetch(&mut self.source, self.nic, self.is_new_connection).await;
            let elapsed = started.elapsed();
            let bytes = transfer.position() - from;
            self.request_sizer.record(bytes, elapsed.saturating_sub(transfer.latency()));
            shared.write_slots.record_contention(elapsed, transfer.take_contention());
            self.is_new_connection &= transfer.position() == from;
            if result.is_ok() && shared.nics.on_success(self.nic) {
                tracing::info!(event = "nic_recovered", nic = self.nic, "NIC works again and is in use");
            }
            let error = match result {
                Ok(_) => return,
                Err(TransferError::Preempted) => return self.connect(self.nic),
                Err(TransferError::Connection(error)) => error,
                Err(TransferError::Moved { nic }) => {
                    let (object, range) = (&file.object().key, transfer.failed_range());
                    tracing::debug!(
                        event = "request_moved",
                        object,
                        %range,
                        from = self.nic,
                        to = nic,
                        "the request continues through a NIC that is faster, or that is tried again"
                    );
                    moves += 1;
                    self.request_sizer = RequestSizer::default();
                    self.connect(nic);
                    shared.queue.count_retry(false);
                    continue;
                }
                Err(error @ (TransferError::Stalled { .. } | TransferError::Straggler))
                    if transfer.count_stall() =>
                {
                    tracing::debug!(
                        event = "request_stalled",
                        object = file.object().key,
                        range = %transfer.failed_range(),
                        nic = self.nic,
                        trouble = ?error,
                        "request stalled or is too slow; requesting the remaining range on a new connection"
                    );
                    self.reconnect(match error {
                        TransferError::Straggler => Some(nic_balancer::NicFailure::Slow),
                        // The NIC still receives for other requests, so it has not failed.
                        TransferError::Stalled { silent: false } => None,
                        _ => Some(nic_balancer::NicFailure::Broken),
                    });
                    transfer.on_retryable_failure(&StalledError);
                    shared.queue.count_retry(false);
                    continue;
                }
                Err(TransferError::Stalled { .. } | TransferError::Straggler) => {
                    RequestError { action: RetryAction::TryAgain, cause: StalledError.into() }
                }
                Err(TransferError::Write(error)) => {
                    let cause = |key, range| Cause::Write { key, range, source: error.into() };
                    return shared.fail_extent(file, transfer, cause);
                }
            };
            let of_origin = error.cause.downcast_ref::<OriginError>();
            let is_invalid = matches!(of_origin, Some(OriginError::Protocol { .. }));
            // Once may be the fault of one cache.
            if matches!(of_origin, Some(OriginError::NoRanges { .. }))
                && std::mem::replace(&mut had_no_ranges, true)
            {
                let Some(rest) = shared.queue.claim_stream(file.id()) else { return };
                tracing::warn!(
                    event = "ranges_ignored",
                    object = file.object().key,
                    "the server ignores the header Range; fetching the file in order, over one connection"
                );
                *transfer = Transfer::new(shared, file, rest);
                is_stream.set(true);
                transfer.choose_chunk_size(self.request_sizer.is_fast());
                continue;
            }
            if transfer.remaining().blocks.len() < blocks {
                retry.progressed();
            }
            let wait = match error.action {
                RetryAction::TryAgain => {
                    if tries > moves + 1 && self.is_new_connection {
                        shared.connections.with(|path| path.on_refused(Instant::now()));
                    }
                    retry.after_failure(fastrand::f64())
                }
                RetryAction::SlowDown => {
                    shared.on_throttled();
                    retry.after_throttled(fastrand::f64())
                }
                // The store may refuse only a later block of the range.
                RetryAction::GiveUp if !is_stream.get() && transfer.keep_first_block() => continue,
                RetryAction::GiveUp => None,
                RetryAction::GiveUpFile => {
                    let object = file.object();
                    let (key, etag) = (object.key.clone(), object.etag.clone());
                    return shared.fail_file(file.id(), Cause::Changed { key, etag, source: error.cause });
                }
            };
            if error.action != RetryAction::GiveUp {
                transfer.on_retryable_failure(&*error.cause);
            }
            let Some(wait) = wait else {
                let readers_wait = shared.retry_policy.reader_timeout.is_some()
                    && (error.action != RetryAction::GiveUp
                        || shared.refusals.with(|refusals| refusals.add(Instant::now())));
                // A load that ends when it is complete does not wait for a server whose responses are all invalid.
                if error.action == RetryAction::GiveUp || is_invalid {
                    shared.send_event(Event::Refused(file.id(), error_chain(&*error.cause)));
                }
                if readers_wait {
                    return shared.queue.back_off(transfer.remaining(), shared.retry_policy.retry_pause);
                }
                let cause = |key, range| Cause::Origin { key, range, source: error.cause };
                return shared.fail_extent(file, transfer, cause);
            };
            if !self.wait_before_retry(file, transfer, &error, wait).await {
                return;
            }
            // The store may take no more connections than the others.
            if shared.is_surplus(self.number) {
                return shared.queue.give_back(transfer.remaining());
            }
        }
    }

    /// Replaces a connection that failed or stalled by a new one, through another NIC if there is one.
    fn reconnect(&mut self, failure: Option<nic_balancer::NicFailure>) {
        let nics = &self.shared.nics;
        if failure.is_some_and(|failure| nics.on_failure(self.nic, failure, Instant::now())) {
            tracing::warn!(
                event = "nic_failed",
                nic = self.nic,
                "NIC fails or is far slower than the others; its connections use the others until it recovers"
            );
        }
        let nic = nics.fail_over(self.nic);
        if nic != self.nic {
            self.request_sizer = RequestSizer::default();
        }
        self.connect(nic);
    }

    fn connect(&mut self, nic: usize) {
        self.source = (self.connector)(nic);
        (self.nic, self.is_new_connection) = (nic, true);
    }

    /// Waits before the next try. False if the load is shutting down.
    async fn wait_before_retry(
        &mut self,
        file: &File,
        transfer: &Transfer<'_>,
        error: &RequestError,
        wait: Duration,
    ) -> bool {
        tracing::debug!(
            event = "request_failed",
            object = file.object().key,
            range = %transfer.failed_range(),
            ?wait,
            cause = error_chain(&*error.cause),
            "request failed; retrying after this wait"
        );
        let is_broken = error.action == RetryAction::TryAgain;
        if is_broken {
            self.reconnect(Some(nic_balancer::NicFailure::Broken));
        }
        let is_awaited = is_broken && transfer.is_awaited();
        tokio::select! {
            () = tokio::time::sleep(if is_awaited { wait.min(MAX_READER_BACKOFF) } else { wait }) => {}
            () = self.shared.queue.next_reader(file.id(), transfer.block()), if is_broken => {}
            _ = self.phase.wait_for(|phase| *phase >= ShutdownPhase::Draining) => return false,
        }
        self.shared.queue.count_retry(error.action == RetryAction::SlowDown);
        true
    }
}

/// Tells the controller when the first response of the load is due.
async fn watch_first_response(shared: Arc<FetchContext>, dials: Option<DialStats>) {
    let was_listing_late = dials.as_ref().is_some_and(DialStats::was_listing_late);
    // Time in which this thread is busy or gets no processor says nothing about the store.
    let mut waited = Duration::ZERO;
    while !was_listing_late && waited < ConnectionController::FIRST_RESPONSE_TIMEOUT {
        let began = Instant::now();
        tokio::time::sleep(TICK).await;
        waited += began.elapsed().min(2 * TICK);
    }
    let files = shared.model.files();
    let size = files.iter().map(|file| file.layout().size()).sum::<u64>() / files.len().max(1) as u64;
    let rtt = dials.and_then(|dials| dials.min_rtt());
    shared.connections.with(|path| path.on_late_first_response(size, rtt));
}
