//! Formats and parses byte sizes, and computes milliseconds and rates for logs.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// A count of bytes that prints as `1.5 GiB` and parses from `512M`, `1.5GiB` or plain digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub u64);

const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut value = self.0 as f64;
        let mut unit = 0;
        while value >= 1024.0 && unit + 1 < UNITS.len() {
            value /= 1024.0;
            unit += 1;
        }

        match unit {
            0 => write!(f, "{} B", self.0),
            _ => write!(f, "{value:.1} {}", UNITS[unit]),
        }
    }
}

/// Converts a duration to whole milliseconds, for logs. `Duration::as_millis` returns a `u128`, which not every log
/// format shows as a number.
#[must_use]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Why a text is not a count of bytes.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a size; hint: use bytes, or a number with K, M, G or T (powers of 1024)")]
pub struct ParseByteSizeError(String);

impl FromStr for ByteSize {
    type Err = ParseByteSizeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = parse_size::Config::new().with_binary().parse_size(text.trim());
        bytes.map(Self).map_err(|_| ParseByteSizeError(text.to_owned()))
    }
}

/// Returns the rate in bytes per second, or 0 if no time has passed.
#[must_use]
pub fn per_second(bytes: u64, time: Duration) -> u64 {
    let nanos_per_second: u128 = 1_000_000_000;
    match (u128::from(bytes) * nanos_per_second).checked_div(time.as_nanos()) {
        Some(rate) => u64::try_from(rate).unwrap_or(u64::MAX),
        None => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prints_and_parses() {
        assert_eq!(ByteSize(1536 << 20).to_string(), "1.5 GiB");
        assert_eq!(ByteSize(12).to_string(), "12 B");
        for (text, bytes) in
            [("512M", 512 << 20), ("2 GiB", 2 << 30), ("1.5g", 1536 << 20), ("1KB", 1024), ("77", 77)]
        {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
        }
        for text in ["", "M", "1,5G", "-1", "5X", "99999999999T"] {
            assert!(text.parse::<ByteSize>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_rate_saturates() {
        assert_eq!(per_second(3_000, Duration::from_secs(2)), 1_500);
        assert_eq!(per_second(u64::MAX, Duration::from_nanos(1)), u64::MAX);
        assert_eq!(per_second(1, Duration::ZERO), 0);
    }
}
