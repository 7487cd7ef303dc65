//! Sends the requests of a [`Transfer`] to the store, and waits for their responses.
//!
//! The module `body` receives what follows the head of a response, and `crate::worker` sends the next try after a failure.

use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::{OriginRequest, PartRequest, Sender, Transfer};
use crate::buffers::{MIN_CHUNK_SIZE, Speed};
use crate::connection::{Body as _, Connection};
use crate::context::FetchContext;
use crate::error::RequestError;
use crate::parts::Part;
use crate::queue::AfterBlock;
use crate::request_meter::RequestMeter;
use crate::stall_detector::{Received, WaitKind};
use crate::terms::xet_is_slower;
use ossc_base::ByteRange;

/// The timeout of a part, as a multiple of the stall timeout.
///
/// A request for whole blocks counts as stalled only if later requests are served before it. The stall detector
/// cannot make that comparison for a part, so a part has a fixed timeout instead.
const PART_TIMEOUTS: u32 = 2;
/// Replaces `PART_TIMEOUTS` at the start of a load that continues an interrupted one.
///
/// All connections then fetch parts of the same block. On a slow link, a part may wait for seconds behind the others.
const RESUMING_PART_TIMEOUTS: u32 = 4;

impl Transfer<'_> {
    /// Fetches the remaining blocks over the connection `source`, which goes through the NIC with the number `nic`.
    /// `is_new_connection` means that `source` may have to connect first.
    ///
    /// One request is normally enough. With Xet terms, this function sends one request for each term.
    pub(crate) async fn fetch(
        &mut self,
        source: &mut impl Connection,
        nic: usize,
        mut is_new_connection: bool,
    ) -> Result<AfterBlock, RequestError> {
        let shared = self.shared;
        loop {
            let has_term = self.term.is_some();
            if has_term {
                source.accept_term();
                is_new_connection = true;
            }

            let result = tokio::select! {
                biased;
                result = self.request(source, nic, is_new_connection) => result,
                () = xet_is_slower(shared), if has_term => {
                    self.abandon_term();
                    Ok(AfterBlock::Continue)
                }
            };
            // After a failure, mark the current term as the transfer's last term. Otherwise the retries of all
            // following terms would add up, and that many retries would pause the use of Xet.
            if result.is_err()
                && let Some(term) = &mut self.term
            {
                term.is_last = true;
            }

            let after = result?;
            if after == AfterBlock::Break || self.position == self.end {
                return Ok(after);
            }
        }
    }

    /// Gives up the Xet term. The next request fetches only the rest of the current block, as plain bytes.
    fn abandon_term(&mut self) {
        if let Some(term) = self.term.take() {
            term.abandon(self.shared, &mut self.remaining);
            let block_bytes = self.layout.block_size().bytes();
            self.end = self.end.min(u64::from(self.remaining.blocks.end) * block_bytes);
        }
    }

    /// Sends one request, whose body may end where a Xet term ends.
    async fn request(
        &mut self,
        source: &mut impl Connection,
        nic: usize,
        is_new_connection: bool,
    ) -> Result<AfterBlock, RequestError> {
        let FetchContext { stall_detector, nics, connections, .. } = self.shared;
        let mut meter = RequestMeter::start(connections, is_new_connection);
        self.latency = Duration::ZERO;
        let sent_at = Instant::now();
        let rx_before = nics.snapshot();
        let response_timeout = stall_detector.timeout(self.consecutive_stalls, is_new_connection);

        let mut body = {
            let mut wait = stall_detector.track(WaitKind::Response, response_timeout);
            // A dial is an attempt to connect. `check_dial` below reports the attempts that get no answer.
            let dials = if is_new_connection { source.dial_stats(self.file.object()) } else { None };
            let end = match &self.term {
                Some(term) if !term.is_last => term.end,
                _ => self.end,
            };

            let mut response = pin!(source.get(self.file.object(), ByteRange::new(self.position, end)));
            loop {
                if let Ok(response) = timeout(response_timeout.duration, &mut response).await {
                    let body = response?;
                    wait.complete();
                    break body;
                }

                // The response is late. `silent` means that this NIC has received nothing since the request was sent,
                // although another NIC has received bytes.
                let silent = nics.has_no_rx_since(nic, sent_at);
                if !silent && let Some(dials) = &dials {
                    self.check_dial(dials.overdue(), sent_at.elapsed())?;
                }
                if wait.is_stalled(Received::Nothing, silent) {
                    return Err(RequestError::Stalled { silent });
                }
            }
        };

        meter.on_response(&mut body);
        self.latency = sent_at.elapsed();
        // Reporting 0 bytes records that the NIC works, without adding to its throughput.
        nics.on_bytes(nic, 0, Instant::now());
        if !is_new_connection {
            stall_detector.record_latency(self.latency);
        }

        // The shorter, speculative timeout must not apply to the chunks of a body.
        let timeout = stall_detector.stall_timeout(self.consecutive_stalls);
        let next_rival_check = Cell::new(sent_at);
        let request =
            OriginRequest { nic, timeout, sent_at, start: self.position, rx_before, meter, next_rival_check };
        // A reader may have come since the request was sent. To give way now loses the fewest bytes.
        self.check_preemption(&request)?;

        let result = self.receive(&mut body, Sender::Origin(request)).await;
        if result.is_err() {
            // The bytes that were received for an unwritten chunk are lost. The next try uses small chunks, so that
            // it loses fewer bytes if it fails too.
            self.chunks.size = MIN_CHUNK_SIZE;
        } else if let (Ok(AfterBlock::Continue), Some(term)) = (&result, &self.term) {
            // Discard a short rest of the term, so that the connection can serve the next request. This is skipped
            // after a `Break`, because `fetch` may cancel this wait and would then lose the `Break`.
            term.drain(&mut body, self.position).await;
        }
        result
    }

    /// Fetches a part of the first remaining block, and nothing else.
    ///
    /// `is_resuming` means that the load continues an interrupted one, and for now fetches parts instead of extents
    /// (see [`FetchContext::is_resuming`]).
    pub(crate) async fn fetch_part(
        &mut self,
        source: &mut impl Connection,
        part: &Part,
        is_new_connection: bool,
        is_resuming: bool,
    ) -> Result<AfterBlock, RequestError> {
        let FetchContext { stall_detector, connections, .. } = self.shared;
        self.position = part.range.start();
        self.end = part.range.end();
        self.choose_chunk_size(Speed::Slow);

        let timeouts = if is_resuming { RESUMING_PART_TIMEOUTS } else { PART_TIMEOUTS };
        let limit = stall_detector.stall_timeout(0).duration.saturating_mul(timeouts);
        // A part normally reports its speed only if no reader waits for it, and the round trip to the store is long
        // (`rtt` is then `Some`). With a short round trip, the whole part is in the kernel's buffer before the timing
        // begins, so the speed would be wrong.
        //
        // A resuming load measures every part. It may have no other requests, and needs the speed to decide when to
        // return to extents. The parts of a spread block may be the only requests too, and last long enough.
        let is_far = || connections.with(|path| path.rtt().is_some());
        let is_measured = is_resuming || part.is_spread || (!part.is_awaited && is_far());
        // The meter does not count a new connection as busy before `on_response`. An unmeasured part never calls
        // `on_response`, so declaring its connection as new keeps it out of that count.
        let mut meter = RequestMeter::start(connections, is_new_connection || !is_measured);

        let sent_at = Instant::now();
        let response = timeout(limit, source.get(self.file.object(), part.range)).await;
        let mut body = response.unwrap_or(Err(RequestError::Stalled { silent: false }))?;
        self.latency = sent_at.elapsed();
        if is_measured {
            meter.on_response(&mut body);
        } else {
            // Remove any limit that an earlier request has set on the connection's TCP receive window.
            body.limit_window(None);
        }

        let request = PartRequest { part, timeout: limit, meter, is_measured };
        self.receive(&mut body, Sender::Part(request)).await
    }
}
