//! Tracks the offset between the store's clock and this machine's clock.
//!
//! A signed request contains the time of signing. An object store such as S3 rejects the request if that time is off by
//! several minutes (`RequestTimeTooSkewed`). So does STS, the service that issues temporary keys. The `Date` header of
//! the rejection shows the server's time, and thus the offset. The client adds this offset to the time in all later
//! requests. The machine's own clock is never changed.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime};

use jiff::{SignedDuration, Timestamp};

/// The largest difference between clocks that all servers accept, in seconds. AWS's STS accepts a difference of 5
/// minutes, and stores accept 15 minutes.
const MAX_SKEW: u64 = 5 * 60;
/// The latest time that an HTTP date can express (9999-12-31T23:59:59Z), measured from the epoch. `httpdate` accepts no
/// later time.
const LAST_HTTP_DATE: Duration = Duration::from_secs(253_402_300_799);

/// The client's estimate of the server's clock. Clones share the offset.
#[derive(Debug, Clone, Default)]
pub(super) struct ServerClock {
    /// The server's time minus this machine's time.
    offset_seconds: Arc<AtomicI64>,
}

impl ServerClock {
    /// Returns the current time on the server's clock.
    pub(super) fn now(&self) -> SystemTime {
        shift(SystemTime::now(), self.offset_seconds())
    }

    /// Returns the current offset. Callers use it to notice that an earlier signature was made with an outdated offset.
    pub(super) fn offset_seconds(&self) -> i64 {
        self.offset_seconds.load(Ordering::Relaxed)
    }

    /// Whether the server may have refused a request because of a wrong time.
    ///
    /// `date` is the `Date` header of the response. The result is true if `date` differs from this clock by more than
    /// `MAX_SKEW`.
    pub(super) fn is_skewed_from(&self, date: &str) -> bool {
        let server = httpdate::parse_http_date(date);
        server.is_ok_and(|server| clock_offset_seconds(server, self.now()).unsigned_abs() > MAX_SKEW)
    }

    /// Sets the offset from the `Date` header of a response that was just received. Returns false if the header is
    /// invalid, in which case signing again would not help.
    pub(super) fn sync_to_date_header(&self, date: &str) -> bool {
        let Ok(server) = httpdate::parse_http_date(date) else { return false };
        let seconds = clock_offset_seconds(server, SystemTime::now());
        self.offset_seconds.store(seconds, Ordering::Relaxed);
        tracing::warn!(
            event = "clock_skew_corrected",
            offset_seconds = seconds,
            "this machine's clock differs from the server's; signing requests with the server's time; \
             hint: correct the clock, for example with NTP"
        );
        true
    }
}

/// Parses an RFC 3339 time.
pub(crate) fn parse_time(text: &str) -> Option<SystemTime> {
    text.parse::<Timestamp>().ok()?.try_into().ok()
}

/// Formats a time as RFC 3339, in whole seconds.
pub(crate) fn format_time(time: SystemTime) -> String {
    format!("{:.0}", Timestamp::try_from(time).unwrap_or_default())
}

/// Returns by how many whole seconds `server` is ahead of `own`. The result is negative if `server` is behind.
pub(super) fn clock_offset_seconds(server: SystemTime, own: SystemTime) -> i64 {
    SignedDuration::system_until(own, server).unwrap_or_default().as_secs()
}

/// Moves `time` by a number of seconds, and clamps the result to the years that HTTP dates can express.
fn shift(time: SystemTime, seconds: i64) -> SystemTime {
    let distance = Duration::from_secs(seconds.unsigned_abs());
    let moved = if seconds < 0 { time.checked_sub(distance) } else { time.checked_add(distance) };
    moved.unwrap_or(time).clamp(SystemTime::UNIX_EPOCH, SystemTime::UNIX_EPOCH + LAST_HTTP_DATE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offset_and_shift_are_inverse() {
        let own = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        for seconds in [-3600, 0, 7200] {
            assert_eq!(clock_offset_seconds(shift(own, seconds), own), seconds);
        }
        for seconds in [i64::MIN, -2_000_000, 253_402_300_799, i64::MAX] {
            httpdate::fmt_http_date(shift(own, seconds));
        }
    }

    #[test]
    fn clock_syncs_to_a_valid_date_header_only() {
        let clock = ServerClock::default();
        assert!(!clock.sync_to_date_header("yesterday"));
        assert_eq!(clock.offset_seconds(), 0);
        let server = SystemTime::now() + Duration::from_secs(7200);
        assert!(clock.clone().sync_to_date_header(&httpdate::fmt_http_date(server)));
        assert!((7198..=7200).contains(&clock.offset_seconds()), "{}", clock.offset_seconds());
    }
}
