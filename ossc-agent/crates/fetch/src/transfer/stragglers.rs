//! Ends requests that are far slower than others, so that another connection continues them.

use std::time::Instant;

use super::{OriginRequest, Transfer, TransferError};
use crate::request_size::{ENDGAME, SLOW_NIC};

/// After this many stalls of a transfer, the store is slow for its object, and not one connection.
const MAX_STALLS_OF_STRAGGLER: u32 = 3;

impl Transfer<'_> {
    /// Whether a new connection may help a request that only trickles. A stream would begin at its first byte again.
    pub(super) fn may_replace_straggler(&self) -> bool {
        self.connection.is_some() && self.stalls < MAX_STALLS_OF_STRAGGLER
    }

    /// Fails if a request, whose bytes have arrived up to `offset`, should continue through another NIC.
    pub(super) fn check_speed(&self, request: &OriginRequest<'_>, offset: u64) -> Result<(), TransferError> {
        let (received, left) = (offset - request.start, self.end.saturating_sub(offset));
        let elapsed = request.sent_at.elapsed();
        // Every candidate of `SLOW_NIC` is one of `ENDGAME` too.
        if !ENDGAME.is_candidate(received, left, elapsed) {
            return Ok(());
        }
        // No new request may begin for many seconds.
        if SLOW_NIC.is_candidate(received, left, elapsed)
            && let Some(nic) = self.shared.nics.begin_trial(request.nic, Instant::now())
        {
            return Err(TransferError::Moved { nic });
        }
        let Some((fastest, others)) = self.shared.nics.fastest_other(request.nic, &request.rx_before) else {
            return Ok(());
        };
        if SLOW_NIC.is_straggler(received, left, elapsed, others) {
            return Err(TransferError::Straggler);
        }
        // Among many connections some are slow by chance. If they all moved, they would leave an equal NIC idle.
        if ENDGAME.is_straggler(received, left, elapsed, others)
            && self.shared.nics.is_faster(fastest, request.nic, &request.rx_before)
            && self.shared.queue.is_endgame()
        {
            self.shared.nics.move_to(request.nic, fastest);
            return Err(TransferError::Moved { nic: fastest });
        }
        Ok(())
    }
}
