//! Task of one connection: takes an extent from the queue, fetches it, and repeats. It receives and writes on the same
//! thread, and shares only the queue with other connections. `worker_threads` runs these tasks.
//!
//! A failed request is retried on a new connection as `retry` allows. After all tries, the blocks go back to the queue,
//! and their readers go on waiting (`reader_timeout`). If the object store refuses a block, its waiters get an error at
//! once, and those of the whole file if its object was replaced. The next free connection finalizes a full file.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::Event;
use super::context::{FetchContext, ShutdownPhase};
use super::error::{Cause, FetchError};
use super::nic_balancer;
use super::peer_source::{PeerFetch, fetch_from_peers};
use super::queue::Work;
use super::request_size::RequestSizer;
use super::retry::Retry;
use super::source::{RequestError, RetryAction, Source};
use super::transfer::{MAX_CHUNK_SIZE, Transfer, TransferError};
use ossc_base::{ByteRange, Extent, FileId, Polynomial, Priority, error_chain};
use ossc_store::{File, FinalizeOutcome};

/// Wait before the origin is asked again for a checksum that it did not return.
const CRC64_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Longest wait before a request is sent again that a reader waits for, so that it notices the end of an outage.
const MAX_READER_BACKOFF: Duration = Duration::from_secs(5);

/// How often an inactive connection checks whether there are peers to fetch from.
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Creates a connection through the NIC of this number.
pub(super) type Connector<S> = Arc<dyn Fn(usize) -> S + Send + Sync>;

/// A request that stalled several times in a row, each time on a new connection.
#[derive(Debug, thiserror::Error)]
#[error("the request stalled on several connections in a row")]
struct StalledError;

/// Place of a connection: it is number `nth` of its thread, which is number `thread` of `threads`. Numbers begin at 0.
pub(super) struct Position {
    pub(super) nth: u32,
    pub(super) thread: u32,
    pub(super) threads: u32,
}

/// One connection's task.
pub(super) struct Worker<S> {
    shared: Arc<FetchContext>,
    source: S,
    connector: Connector<S>,
    /// Number of the NIC that the source uses.
    nic: usize,
    /// Nothing was received from the source yet, so it may have to connect first.
    is_new_connection: bool,
    /// Number of this connection among all, from 0.
    number: u32,
    /// Number of its thread, from 0.
    thread: u32,
    request_sizer: RequestSizer,
    phase: watch::Receiver<ShutdownPhase>,
}

impl<S: Source> Worker<S> {
    pub(super) fn new(
        shared: Arc<FetchContext>,
        connector: Connector<S>,
        Position { nth, thread, threads }: Position,
        phase: watch::Receiver<ShutdownPhase>,
    ) -> Self {
        let nic = shared.nics.assign(nth, thread, threads);
        Self {
            source: connector(nic),
            shared,
            connector,
            nic,
            is_new_connection: true,
            // The lowest numbers, which are active when few connections are, are spread over the threads.
            number: nth * threads + thread,
            thread,
            request_sizer: RequestSizer::default(),
            phase,
        }
    }

    /// Runs until the queue is closed.
    pub(super) async fn run(mut self) {
        loop {
            // With peers, `peer` limits how many connections read the origin; the others fetch from peers.
            let has_no_peers = self.shared.queue.has_no_peers();
            if has_no_peers {
                let is_inactive = !self.shared.concurrency.is_active(self.number);
                if is_inactive {
                    // Another connection takes over the remaining work.
                    self.shared.queue.wake();
                    self.shared.nics.release(self.nic);
                }
                let (must_recheck, full_file) = tokio::select! {
                    biased;
                    () = self.shared.concurrency.wait_active(self.number) => (false, None),
                    file = self.shared.queue.next_full_file(), if is_inactive => (true, Some(file)),
                    // Peers may join.
                    () = tokio::time::sleep(PEER_POLL_INTERVAL), if self.shared.peers.is_some() => (true, None),
                    // The queue then returns `Work::Shutdown`.
                    _ = self.phase.wait_for(|phase| *phase >= ShutdownPhase::Draining) => (false, None),
                };
                if is_inactive {
                    self.shared.nics.reattach(self.nic);
                }
                // May ask the object store for a checksum, also through another NIC.
                if let Some(file) = full_file {
                    self.finalize(file).await;
                }
                if must_recheck {
                    continue;
                }
            }
            let request_bytes = self.request_sizer.next_request_bytes().min(self.shared.max_request_bytes);
            // All connections of a thread write to the same file, because they never write at the same time.
            let slot = || (self.thread % self.shared.write_slots.parallel_files()) as usize;
            match self.shared.queue.next(request_bytes, slot, has_no_peers).await {
                Work::Fetch(extent, priority) => self.fetch(extent, priority).await,
                Work::Finalize(file) => self.finalize(file).await,
                Work::Recheck => {}
                Work::Shutdown => return,
            }
        }
    }

    /// Fetches an extent, or fails its first missing block after all retries.
    async fn fetch(&mut self, extent: Extent, priority: Priority) {
        let shared = Arc::clone(&self.shared);
        let Some(file) = shared.store.file(extent.file) else { return };
        let mut transfer = Transfer::new(&shared, file, extent);
        // Peers may wait for these blocks as long as the lease is held.
        let _lease = match fetch_from_peers(&shared, &mut transfer, priority, &mut self.phase).await {
            PeerFetch::ReadOrigin(lease) => lease,
            PeerFetch::Done | PeerFetch::Shutdown => return,
            PeerFetch::WriteFailed(error) => {
                let cause = |key, range| Cause::Write { key, range, source: error.into() };
                return shared.fail_extent(file, &transfer, cause);
            }
        };
        let is_fast = self.request_sizer.next_request_bytes() >= MAX_CHUNK_SIZE;
        let _large_buffer = transfer.choose_chunk_size(is_fast);
        let nic = shared.nics.rebalance(self.nic, Instant::now());
        if nic != self.nic {
            self.connect(nic);
            self.request_sizer = RequestSizer::default();
        }
        let mut retry = Retry::new(shared.retry_policy);
        let mut tries = 0;
        loop {
            tries += 1;
            self.source.set_purpose(priority, tries);
            let (started, from, blocks) =
                (Instant::now(), transfer.position(), transfer.remaining().blocks.len());
            let result = transfer.fetch(&mut self.source, self.nic, self.is_new_connection).await;
            let elapsed = started.elapsed();
            let bytes = transfer.position() - from;
            self.request_sizer.record(bytes, elapsed);
            shared.concurrency.on_bytes(bytes, shared.stall_detector.ewma_latency(), Instant::now());
            shared.write_slots.record_contention(elapsed, transfer.take_contention());
            self.is_new_connection &= transfer.position() == from;
            if result.is_ok() && shared.nics.on_success(self.nic) {
                tracing::info!(event = "nic_recovered", nic = self.nic, "NIC works again and is in use");
            }
            let error = match result {
                Ok(_) => return,
                Err(TransferError::Source(error)) => error,
                Err(TransferError::EndgameStraggler { nic }) => {
                    let (object, range) = (&file.object().key, transfer.failed_range());
                    tracing::debug!(
                        event = "request_moved",
                        object,
                        %range,
                        from = self.nic,
                        to = nic,
                        "one of the last requests of the load continues through a faster NIC"
                    );
                    shared.nics.move_to(self.nic, nic);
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
                    return shared.fail_extent(file, &transfer, cause);
                }
            };
            if transfer.remaining().blocks.len() < blocks {
                retry.progressed();
            }
            let wait = match error.action {
                RetryAction::TryAgain => retry.after_failure(fastrand::f64()),
                RetryAction::SlowDown => {
                    shared.concurrency.on_throttled(Instant::now());
                    retry.after_throttled(fastrand::f64())
                }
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
                if error.action == RetryAction::GiveUp {
                    shared.send_event(Event::Refused(file.id(), error_chain(&*error.cause)));
                } else if shared.retry_policy.reader_timeout.is_some() {
                    return shared.queue.back_off(transfer.remaining(), shared.retry_policy.retry_pause);
                }
                let cause = |key, range| Cause::Origin { key, range, source: error.cause };
                return shared.fail_extent(file, &transfer, cause);
            };
            if !self.wait_before_retry(file, &transfer, &error, wait).await {
                return;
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

    /// Asks the origin for the checksum of the whole object, if no response had it. S3 never sends it with the bytes, and
    /// peers are not trusted for it. False if the file has failed or will be finalized later.
    async fn fetch_crc64(&mut self, file: &File) -> bool {
        let mut retry = Retry::new(self.shared.retry_policy);
        while file.object_crc64().is_none() && file.layout().size() > 0 {
            let error = match self.source.object_crc64(file.object()).await {
                Ok(Some(crc64)) => {
                    file.set_object_crc64(crc64);
                    continue;
                }
                Ok(None) => return true,
                Err(error) => error,
            };
            let wait = match error.action {
                RetryAction::TryAgain => retry.after_failure(fastrand::f64()),
                RetryAction::SlowDown => retry.after_throttled(fastrand::f64()),
                // Some caches in front of a store refuse each HEAD.
                RetryAction::GiveUp if file.object().polynomial == Polynomial::Nvme => return true,
                RetryAction::GiveUp => None,
                RetryAction::GiveUpFile => {
                    let object = file.object();
                    let (key, etag) = (object.key.clone(), object.etag.clone());
                    self.shared.fail_file(file.id(), Cause::Changed { key, etag, source: error.cause });
                    return false;
                }
            };
            let Some(wait) = wait else {
                let cause = error_chain(&*error.cause);
                tracing::warn!(
                    event = "checksum_unavailable",
                    object = file.object().key,
                    cause,
                    "cannot get the checksum of the object from the object store; the file stays incomplete, retrying later"
                );
                let (shared, id) = (Arc::clone(&self.shared), file.id());
                tokio::task::spawn_local(async move {
                    tokio::time::sleep(CRC64_RETRY_INTERVAL).await;
                    shared.queue.retry_finalize(id);
                });
                return false;
            };
            self.reconnect(Some(nic_balancer::NicFailure::Broken));
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                _ = self.phase.wait_for(|phase| *phase >= ShutdownPhase::Draining) => return false,
            }
        }
        true
    }

    /// Verifies a full file. Readers could already read each block, because it arrived over a checked request. So a
    /// mismatch is a fault of the path or of the origin, and earlier readers have seen the wrong bytes. The file is
    /// fetched once more, and fails permanently after a second mismatch.
    async fn finalize(&mut self, id: FileId) {
        let Some(file) = self.shared.store.file(id).cloned() else { return };
        let is_asked_for = self.shared.peers.is_some() || file.object().polynomial == Polynomial::Nvme;
        if is_asked_for && !self.fetch_crc64(&file).await {
            return;
        }
        verify_and_finalize(&self.shared, file).await;
    }
}

/// Compares the checksum of a full file with that of its object. A file with wrong bytes is fetched again, or fails.
async fn verify_and_finalize(shared: &Arc<FetchContext>, file: Arc<File>) {
    let id = file.id();
    let full_file = Arc::clone(&file);
    let key = file.object().key.clone();
    match spawn_blocking(move || full_file.finalize()).await {
        Ok(Ok(outcome @ (FinalizeOutcome::Verified | FinalizeOutcome::Unverified))) => {
            tracing::debug!(
                event = "file_finalized",
                object = key,
                verified = outcome == FinalizeOutcome::Verified,
                "all blocks of the file are ready, and its checksum matches if the object store has one"
            );
            shared.send_event(Event::Complete(id));
            shared.notify_completion(id);
            // In a task of its own, because a virus scanner may delay the write. Readers and this connection continue.
            tokio::task::spawn_local(write_ready_file(Arc::clone(shared), file));
        }
        Ok(Ok(FinalizeOutcome::Mismatch { expected, found })) => {
            let suspects = match &shared.peers {
                Some(peers) => peers.suspect_blocks(id).await,
                None => Vec::new(),
            };
            if !suspects.is_empty() {
                tracing::error!(
                    event = "checksum_mismatched",
                    object = key,
                    expected,
                    found,
                    blocks = suspects.len(),
                    "CRC-64 is wrong; fetching the suspect blocks, which peers sent, again from the object store"
                );
                return shared.queue.invalidate(&file, Some(&suspects));
            }
            let is_first_mismatch = shared.queue.record_mismatch(id);
            let failure = FetchError::new(Cause::Checksum { key: key.clone(), expected, found });
            let has_failed = !is_first_mismatch && shared.queue.fail_file(id, &failure);
            shared.queue.invalidate(&file, None);
            if has_failed {
                shared.report_failed_file(id, failure);
            } else {
                tracing::error!(
                    event = "checksum_mismatched",
                    object = key,
                    expected,
                    found,
                    "CRC-64 is wrong; fetching the whole file again"
                );
            }
        }
        Ok(Err(error)) => shared.fail_file(id, Cause::Finalize { key, source: error.into() }),
        Err(error) => shared.fail_file(id, Cause::Finalize { key, source: error.into() }),
    }
}

/// Writes the ready file of a complete file, one at a time. After a failure, the next checkpoint writes it.
async fn write_ready_file(shared: Arc<FetchContext>, file: Arc<File>) {
    let Ok(_permit) = shared.ready_file_permit.acquire().await else { return };
    let object = file.object().key.clone();
    if let Ok(Err(error)) = spawn_blocking(move || file.flush_record()).await {
        tracing::warn!(
            event = "progress_save_failed",
            object,
            %error,
            "cannot write a ready file; the next checkpoint retries"
        );
    }
}

impl FetchContext {
    /// Fails the first missing block of a transfer. Its readers get an errno, and the log one line.
    fn fail_extent(
        &self,
        file: &File,
        transfer: &Transfer<'_>,
        cause: impl FnOnce(String, ByteRange) -> Cause,
    ) {
        let failure = FetchError::new(cause(file.object().key.clone(), transfer.failed_range()));
        // Each new demand retries the block, and only its first failure is logged as an error.
        if self.queue.fail_extent(transfer.remaining(), &failure, self.retry_policy.retry_pause) {
            tracing::error!(
                event = "block_failed",
                errno = %failure.errno(),
                cause = failure.error_chain(),
                "block failed; the readers that wait for it get an error"
            );
        } else {
            tracing::debug!(
                event = "block_failed",
                errno = %failure.errno(),
                cause = failure.error_chain(),
                "block failed; the readers that wait for it get an error"
            );
        }
    }

    /// Fails a file permanently.
    fn fail_file(&self, file: FileId, cause: Cause) {
        let failure = FetchError::new(cause);
        if self.queue.fail_file(file, &failure) {
            self.report_failed_file(file, failure);
        }
    }

    fn report_failed_file(&self, file: FileId, failure: FetchError) {
        tracing::error!(
            event = "file_failed",
            errno = %failure.errno(),
            cause = failure.error_chain(),
            "file failed permanently; all its readers get an error"
        );
        self.send_event(Event::Failed(file, failure));
    }

    fn send_event(&self, event: Event) {
        if self.events.send(event).is_err() {
            tracing::debug!(event = "fetch_event_dropped", "fetch event dropped during shutdown");
        }
    }
}
