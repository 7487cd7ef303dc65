//! Fetches a part of a block (`parts`). It has one try, or a few on a lossy path, if a hedge times out or if its connection only trickles. After that, the whole block is fetched as any other, with all
//! retries and reports.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::time::error::Elapsed;
use tokio::time::timeout;

use super::Worker;
use crate::connection::{Body, Connection, RequestError, RetryAction};
use crate::connections::RequestMeter;
use crate::context::ShutdownPhase;
use crate::parts::Part;
use ossc_base::{Layout, Priority, error_chain};
use ossc_modeldir::File;

/// The timeout of a part, in stall timeouts. Nothing shows whether others overtake it.
const STALL_TIMEOUTS: u32 = 2;

#[derive(Debug, thiserror::Error)]
#[error("the connection is far slower than the others")]
struct StragglerError;

impl<C: Connection + 'static> Worker<C> {
    /// Connects as soon as the load takes more connections than it began with, as it does for a distant store. The first reader
    /// would otherwise wait for two more round trips.
    pub(super) async fn open_for_readers(&mut self) {
        let shared = &*self.shared;
        let Some(file) = shared.model.files().iter().max_by_key(|file| file.layout().size()) else { return };
        // This connection counts for its NIC only while it is active.
        shared.nics.release(self.nic);
        self.is_active = false;
        let open = async {
            shared.connections.grown().await;
            self.source.open(file.object()).await
        };
        tokio::select! {
            is_open = open => self.is_new_connection = !is_open,
            _ = self.phase.wait_for(|phase| *phase >= ShutdownPhase::Draining) => {}
        }
    }

    /// Fetches a part, and tells the queue how that has ended.
    pub(super) async fn fetch_part(&mut self, part: Part) {
        let shared = Arc::clone(&self.shared);
        let Some(file) = shared.model.file(part.file) else { return };
        self.take_idle_connection();
        let result = self.receive_part(file, &part).await;
        self.is_new_connection = result.is_err();
        if let Err(error) = &result {
            tracing::debug!(
                event = "part_failed",
                object = file.object().key,
                range = %part.range,
                cause = error_chain(&*error.cause),
                "request for a part of a block failed"
            );
            if error.action == RetryAction::SlowDown {
                shared.on_throttled();
            }
        }
        // On a lossy path, some of many connections always stall, and a whole block takes long. So it does on a congested one.
        let is_retried = result.as_ref().is_err_and(|error| {
            let is_lossy = || shared.connections.with(|path| path.is_lossy());
            let may_retry = part.is_awaited && error.cause.is::<Elapsed>()
                || error.cause.is::<StragglerError>()
                || error.action == RetryAction::TryAgain && is_lossy();
            may_retry && shared.queue.retry_part(&part)
        });
        shared.queue.end_part(&part, result.is_ok() || is_retried);
        if is_retried {
            shared.queue.wake();
        }
    }

    async fn receive_part(&mut self, file: &File, part: &Part) -> Result<(), RequestError> {
        let shared = &*self.shared;
        let limit = shared.stall_detector.timeout(0, true).duration.saturating_mul(STALL_TIMEOUTS);
        let (generation, chunks) = (file.generation(), shared.buffers.acquire(false));
        self.source.set_purpose(Priority::Demand, 1);
        // From a near store, a part is in the kernel's buffer before it is timed.
        let is_measured = !part.is_awaited && shared.connections.with(|path| path.rtt().is_some());
        let mut meter = is_measured.then(|| RequestMeter::start(&shared.connections, self.is_new_connection));
        let mut body = timeout(limit, self.source.get(file.object(), part.range)).await.map_err(failed)??;
        match &mut meter {
            Some(meter) => meter.on_response(&mut body),
            None => body.limit_window(None),
        }
        shared.checksums.on_response(file, &body);
        body.limit_pieces(usize::try_from(Layout::SLICE_BYTES).unwrap_or(usize::MAX));
        let (start, mut offset) = (part.range.start(), part.range.start());
        while offset < part.range.end() {
            let to_slice_end =
                (Layout::SLICE_BYTES - offset % Layout::SLICE_BYTES).min(part.range.end() - offset);
            let mut max = usize::try_from(to_slice_end).unwrap_or(usize::MAX);
            if !chunks.has_buffer() {
                wait(&mut body, async |body| body.fill_some(max).await, meter.as_ref(), limit).await?;
                max = body.received().len().clamp(1, max);
            }
            shared.rate_limiter.acquire(max as u64, || part.is_awaited).await;
            shared.origin_rate_limiter.acquire(max as u64, || part.is_awaited).await;
            wait(&mut body, async |body| body.fill(max).await, meter.as_ref(), limit).await?;
            let bytes = body.next(max).await?;
            let bytes = bytes.ok_or_else(|| failed("the response body ended too early"))?;
            if file.write_part(generation, start, offset, bytes).map_err(failed)? {
                shared.queue.block_ready(part.file, part.block);
                shared.on_block_ready(file);
            }
            offset += bytes.len() as u64;
            shared.bytes_arrived.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            if let Some(meter) = &meter {
                meter.on_bytes(bytes.len() as u64, Instant::now());
                shared.stall_detector.record_progress();
            }
            shared.release_readers_of_parts(file);
        }
        Ok(())
    }
}

/// Waits until `receive` has taken bytes of a body. Fails after `limit`, unless bytes have arrived meanwhile.
async fn wait<B: Body>(
    body: &mut B,
    mut receive: impl AsyncFnMut(&mut B) -> Result<(), RequestError>,
    meter: Option<&RequestMeter<'_>>,
    limit: Duration,
) -> Result<(), RequestError> {
    loop {
        let Some(meter) = meter else {
            let buffered = body.buffered();
            match timeout(limit, receive(body)).await {
                Err(_) if body.buffered() > buffered => continue,
                received => return received.map_err(failed)?,
            }
        };
        if meter.is_straggler() {
            return Err(failed(StragglerError));
        }
        let arrived = meter.arrived();
        match meter.wait(body, &mut receive, limit).await {
            Some(received) => return received,
            None if meter.arrived() == arrived => return Err(failed("the response body has stalled")),
            None => {}
        }
    }
}

fn failed(cause: impl Into<Box<dyn Error + Send + Sync>>) -> RequestError {
    RequestError { action: RetryAction::TryAgain, cause: cause.into() }
}
