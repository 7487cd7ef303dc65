//! Wall clock of the server, and the date formats of OSS.
//!
//! A test can set an offset to the machine's clock. Requests then fail with `RequestTimeTooSkewed`, and the client must
//! correct its clock with the `Date` header of the response. All wall-clock times of the server are from this clock.
//! Durations and the log use the machine's monotonic clock.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

/// Wall clock of the server.
#[derive(Debug, Default)]
pub(crate) struct Clock {
    offset: AtomicI64,
}

impl Clock {
    /// Sets by how many seconds the server's clock is ahead of the machine's clock.
    pub(crate) fn set_offset(&self, seconds: i64) {
        self.offset.store(seconds, Ordering::Relaxed);
    }

    /// The server's time, in seconds since 1970-01-01 UTC.
    pub(crate) fn now(&self) -> i64 {
        Timestamp::now().as_second().saturating_add(self.offset.load(Ordering::Relaxed))
    }
}

/// Formats a time for HTTP headers (RFC 1123): `Fri, 02 Jan 2026 03:04:05 GMT`.
pub(crate) fn http_date(seconds: i64) -> String {
    httpdate::fmt_http_date(system_time(seconds))
}

/// Parses a time in HTTP headers (RFC 1123). `None` for any other format.
pub(crate) fn parse_http_date(text: &str) -> Option<i64> {
    let time = httpdate::parse_http_date(text).ok()?;
    i64::try_from(time.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs()).ok()
}

/// Formats a time for listings (ISO 8601): `2026-01-02T03:04:05.000Z`, always with 24 characters.
pub(crate) fn listing_date(seconds: i64) -> String {
    strftime(seconds, "%Y-%m-%dT%H:%M:%S.000Z")
}

/// Formats a time for credentials (ISO 8601): `2026-01-02T03:04:05Z`.
pub(crate) fn credential_date(seconds: i64) -> String {
    strftime(seconds, "%Y-%m-%dT%H:%M:%SZ")
}

/// Parses a time of signature V4 (basic ISO 8601 format): `20260102T030405Z`.
pub(crate) fn parse_signing_date(text: &str) -> Option<i64> {
    let date = DateTime::strptime("%Y%m%dT%H%M%SZ", text).ok()?;
    Some(date.to_zoned_datetime(TimeZone::UTC).ok()?.timestamp().as_second())
}

fn strftime(seconds: i64, format: &str) -> String {
    Timestamp::from_second(seconds).unwrap_or(Timestamp::UNIX_EPOCH).strftime(format).to_string()
}

fn system_time(seconds: i64) -> SystemTime {
    let since = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    SystemTime::UNIX_EPOCH.checked_add(since).unwrap_or(SystemTime::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_written_in_every_oss_format() {
        const SECOND: i64 = 1_767_323_045;
        assert_eq!(http_date(SECOND), "Fri, 02 Jan 2026 03:04:05 GMT");
        assert_eq!(parse_http_date("Fri, 02 Jan 2026 03:04:05 GMT"), Some(SECOND));
        assert_eq!(listing_date(SECOND), "2026-01-02T03:04:05.000Z");
        assert_eq!(credential_date(SECOND), "2026-01-02T03:04:05Z");
        assert_eq!(parse_signing_date("20260102T030405Z"), Some(SECOND));
        for wrong in ["", "20260102", "2026-01-02T03:04:05Z", "20261302T030405Z", "20260102T030405Zx"] {
            assert_eq!(parse_signing_date(wrong), None, "{wrong}");
        }
    }
}
