//! Ends a long request on a far path early, and leaves its rest to others.
//!
//! A request is preempted if the controller has shed its connection from a congested link, or if other connections are idle at
//! the end of a load that does not fill the link (work stealing). The written slices are kept. The bytes in flight are lost with
//! the connection, so only requests that would last many more round trips are preempted. A shed connection that
//! cannot connect gives up its request on any path, and so does one whose file is deferred.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{OriginRequest, Transfer, TransferError};
use crate::connections::Role;
use crate::request_size::part_bytes;
use ossc_base::Layout;
use ossc_flow::ConnectionController;

/// Shortest rest of a request that is preempted, and the same in round trips.
const MIN_TIME_LEFT: (Duration, u32) = (Duration::from_secs(1), 15);
/// Duration of a request for the rest of a shed connection, and the same in round trips. Other connections use the link in between.
const SHED_PART_TIME: (Duration, u32) = (Duration::from_secs(2), 20);
/// Round trips that a load must still take for its initial connections to be shed at once, which costs about one.
const MIN_LOAD_LEFT: u32 = 50;
/// Time by which a lost SYN has been sent again and answered: the first timeout is 1 s (RFC 6298, 2.1).
const SYN_RETRIED: Duration = Duration::from_secs(2);

impl Transfer<'_> {
    /// Allows the preemption of the requests, which are those of the connection with this number.
    pub(crate) fn preemptible(self, connection: u32) -> Self {
        Self { connection: Some(connection), ..self }
    }

    /// Reports a new connection that has no response after a timeout, while so many dials have no answer. Fails if the controller
    /// has shed it, and its extent was returned to the queue.
    pub(super) fn check_dial(&self, pending: u32, waited: Duration) -> Result<(), TransferError> {
        let connections = &self.shared.connections;
        connections.on_unanswered_dials(pending, self.consecutive_stalls > 0 || waited >= SYN_RETRIED);
        if pending == 0 || !self.connection.is_some_and(|number| self.shared.is_surplus(number)) {
            return Ok(());
        }
        self.shared.queue.give_back(&self.remaining);
        Err(TransferError::Preempted)
    }

    /// Fails if the rest of the request was returned to the queue.
    pub(super) fn check_preemption(&self, request: &OriginRequest<'_>) -> Result<(), TransferError> {
        let (shared, file, block) = (self.shared, self.file, self.block());
        if self.connection.is_some()
            && shared.has_deferred.load(Ordering::Relaxed)
            && shared.queue.is_deferred(file.id())
        {
            shared.queue.give_back(&self.remaining);
            return Err(TransferError::Preempted);
        }
        let Some(part_bytes) = self.parts_if_preempted(request) else { return Ok(()) };
        if self.position == self.layout.range_of(block).start() {
            shared.queue.give_back(&self.remaining);
        } else {
            if file.keep_slices(self.generation, self.position).map_err(TransferError::Write)? {
                shared.queue.block_ready(file.id(), block);
                shared.on_block_ready(file);
            }
            shared.queue.give_back_from(&self.remaining, self.position, part_bytes);
            shared.release_readers_of_parts(file);
        }
        tracing::debug!(
            event = "request_preempted",
            object = file.object().key,
            range = %self.remaining_range(),
            "other connections fetch the rest of a long request"
        );
        Err(TransferError::Preempted)
    }

    /// The size of the parts for the rest of the block. `None` if the request continues.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the conversion saturates")]
    fn parts_if_preempted(&self, request: &OriginRequest<'_>) -> Option<u64> {
        let number = self.connection.filter(|_| request.meter.is_far())?;
        let (shared, left, elapsed) = (self.shared, self.end - self.position, request.sent_at.elapsed());
        if !self.position.is_multiple_of(Layout::SLICE_BYTES) || elapsed < MIN_TIME_LEFT.0 {
            return None;
        }
        let speed = (self.position - request.start) as f64 / elapsed.as_secs_f64();
        let speed = speed.min(shared.connections.with(|path| path.speed()).unwrap_or(speed));
        let (rtt, congested_rate, part_bytes) = shared
            .connections
            .with(|path| (path.loaded_rtt(), path.congested_rate(), part_bytes(path, speed)));
        let bytes_in = |rate: f64, time: Duration| (rate * time.as_secs_f64()) as u64;
        let min_left = bytes_in(speed, MIN_TIME_LEFT.0.max(rtt.saturating_mul(MIN_TIME_LEFT.1)));
        if left < min_left.max(2 * part_bytes) || !shared.may_split() {
            return None;
        }
        let part_bytes = match congested_rate {
            Some(rate) => {
                let is_long =
                    || shared.queue.missing_bytes() >= bytes_in(rate, rtt.saturating_mul(MIN_LOAD_LEFT));
                let is_shed = shared.connections.role(number) != Role::Active
                    && (shared.connections.is_surplus(number) || is_long())
                    && shared.connections.with(ConnectionController::take_preemption);
                // The request for a part is not preempted, so it must end by itself soon if its connection is shed.
                let share = rate / f64::from(shared.connections.with(|path| path.limit()));
                let time = SHED_PART_TIME.0.max(rtt.saturating_mul(SHED_PART_TIME.1));
                is_shed
                    .then(|| bytes_in(share, time).max(part_bytes).min(self.layout.block_size().bytes()))?
            }
            None => {
                let has_room = shared.connections.with(|path| path.has_room());
                (has_room && shared.queue.has_idle_connections()).then_some(part_bytes)?
            }
        };
        shared.queue.may_split_rest().then_some(part_bytes)
    }
}
