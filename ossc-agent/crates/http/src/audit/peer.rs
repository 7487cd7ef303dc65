//! Audit log line of a request to a peer. It starts when the request is sent, is filled in as the response arrives, and
//! is written when it is dropped. `ossc_peer` drives it.

use std::time::{Duration, Instant};

use super::{AuditLog, AuditRecord};
use ossc_base::{ByteRange, Priority, error_chain};

/// A request to a peer in progress. Dropping it writes its line.
#[derive(Debug)]
pub struct PeerRequest {
    audit: AuditLog,
    record: AuditRecord,
    started_at: Instant,
    /// Time until the whole response or an error; None before that.
    duration: Option<Duration>,
}

impl AuditLog {
    /// Starts the line of a request to the node `peer` for a range of an object, the `attempt`th for this range.
    /// `is_urgent`: a reader waits.
    #[must_use]
    pub fn start_peer_request(
        &self,
        peer: &str,
        key: &str,
        range: ByteRange,
        is_urgent: bool,
        attempt: u32,
    ) -> PeerRequest {
        let line = AuditRecord {
            peer: Some(peer.to_owned()),
            lane: is_urgent.then(|| Priority::Demand.name()),
            ..AuditRecord::new("peer", key, Some(range), attempt)
        };
        PeerRequest { audit: self.clone(), record: line, started_at: Instant::now(), duration: None }
    }
}

impl PeerRequest {
    /// Records the response head.
    pub fn on_response(&mut self, status: u16) {
        self.record.on_response(status);
    }

    /// Counts received bytes of the block.
    pub fn on_bytes(&mut self, bytes: u64) {
        self.record.bytes += bytes;
    }

    /// Ends the request, with an error if the response is not complete.
    pub fn finish(&mut self, error: Option<&dyn std::error::Error>) {
        self.duration.get_or_insert_with(|| self.started_at.elapsed());
        if let Some(error) = error {
            self.record.error = Some(error_chain(error));
        }
    }
}

impl Drop for PeerRequest {
    fn drop(&mut self) {
        self.record.finish(self.duration, self.started_at);
        self.audit.enqueue(self.record.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_record_has_peer_range_and_outcome() {
        let audit = AuditLog::with_capacity(8);
        let ask = || audit.start_peer_request("n7", "m/a", ByteRange::new(4, 8), true, 2);
        let mut whole = ask();
        whole.on_response(200);
        whole.on_bytes(3);
        whole.on_bytes(1);
        whole.finish(None);
        drop(whole);
        let mut busy = ask();
        busy.on_response(503);
        busy.finish(None);
        drop(busy);
        let mut broken = ask();
        broken.finish(Some(&std::io::Error::other("cut")));
        drop(broken);
        drop(ask());
        let lines = audit.0.lock().lines.clone();
        let ends: Vec<_> =
            lines.iter().map(|line| (line.status, line.bytes, line.error.as_deref())).collect();
        let given_up = "given up before its end";
        let wanted = [
            (Some(200), 4, None),
            (Some(503), 0, Some("status 503")),
            (None, 0, Some("cut")),
            (None, 0, Some(given_up)),
        ];
        assert_eq!(ends, wanted);
        for line in &lines {
            assert_eq!(
                (line.operation, line.peer.as_deref(), line.key.as_str()),
                ("peer", Some("n7"), "m/a")
            );
            assert_eq!(
                (line.range.as_deref(), line.lane, line.attempt),
                (Some("bytes=4-7"), Some("demand"), 2)
            );
        }
    }
}
