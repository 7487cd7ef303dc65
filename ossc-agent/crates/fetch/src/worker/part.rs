//! Fetches a part of a block (`parts`). It has one try: after a failure, the whole block is fetched as any other, with all
//! retries and reports.

use std::error::Error;
use std::sync::Arc;

use tokio::time::timeout;

use super::Worker;
use crate::context::ShutdownPhase;
use crate::parts::Part;
use crate::source::{Body, RequestError, RetryAction, Source};
use ossc_base::{Layout, Priority, error_chain};
use ossc_modeldir::File;

/// The timeout of a part, in stall timeouts. Nothing shows whether others overtake it.
const STALL_TIMEOUTS: u32 = 2;

impl<S: Source + 'static> Worker<S> {
    /// Connects as soon as the load takes more connections than it began with, as it does for a distant store. The first reader
    /// would otherwise wait for two more round trips.
    pub(super) async fn open_for_readers(&mut self) {
        let shared = &*self.shared;
        let Some(file) = shared.store.files().iter().max_by_key(|file| file.layout().size()) else { return };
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
        let Some(file) = shared.store.file(part.file) else { return };
        let result = self.receive_part(file, &part).await;
        self.is_new_connection = result.is_err();
        if let Err(error) = &result {
            tracing::debug!(
                event = "part_failed",
                object = file.object().key,
                range = %part.range,
                cause = error_chain(&*error.cause),
                "request for a part of a block failed; its readers wait for the whole block"
            );
            if error.action == RetryAction::SlowDown {
                shared.on_throttled();
            }
        }
        shared.queue.end_part(&part, result.is_ok());
    }

    async fn receive_part(&mut self, file: &File, part: &Part) -> Result<(), RequestError> {
        let shared = &*self.shared;
        let limit = shared.stall_detector.timeout(0, true).duration.saturating_mul(STALL_TIMEOUTS);
        let (generation, chunks) = (file.generation(), shared.buffers.acquire(false));
        self.source.set_purpose(Priority::Demand, 1);
        let mut body = timeout(limit, self.source.get(file.object(), part.range)).await.map_err(failed)??;
        shared.checksums.on_response(file, &body);
        body.limit_pieces(usize::try_from(Layout::SLICE_BYTES).unwrap_or(usize::MAX));
        let (start, mut offset) = (part.range.start(), part.range.start());
        while offset < part.range.end() {
            let to_slice_end =
                (Layout::SLICE_BYTES - offset % Layout::SLICE_BYTES).min(part.range.end() - offset);
            let mut max = usize::try_from(to_slice_end).unwrap_or(usize::MAX);
            if !chunks.has_buffer() {
                timeout(limit, body.fill_some(max)).await.map_err(failed)??;
                max = body.received().len().clamp(1, max);
            }
            shared.rate_limiter.acquire(max as u64, || part.is_awaited).await;
            shared.origin_rate_limiter.acquire(max as u64, || part.is_awaited).await;
            let bytes = timeout(limit, body.next(max)).await.map_err(failed)??;
            let bytes = bytes.ok_or_else(|| failed("the response body ended too early"))?;
            if file.write_part(generation, start, offset, bytes).map_err(failed)? {
                shared.queue.block_ready(part.file, part.block);
                shared.on_block_ready(file);
            }
            offset += bytes.len() as u64;
            shared.release_readers_of_parts(file);
        }
        Ok(())
    }
}

fn failed(cause: impl Into<Box<dyn Error + Send + Sync>>) -> RequestError {
    RequestError { action: RetryAction::TryAgain, cause: cause.into() }
}
