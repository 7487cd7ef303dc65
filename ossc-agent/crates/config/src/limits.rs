//! Checks numbers in settings against their limits.

use std::num::NonZeroU32;
use std::time::Duration;

use super::Error;

/// An hour.
pub(super) const MAX_TIMEOUT_SECONDS: u32 = 3600;

pub(super) fn seconds(given: Option<u32>, default: u32) -> Duration {
    Duration::from_secs(given.unwrap_or(default).into())
}

pub(super) fn duration(name: &'static str, seconds: u32, max: u32) -> Result<Duration, Error> {
    Ok(Duration::from_secs(bounded_count(name, seconds, max)?.get().into()))
}

pub(super) fn bounded_count(name: &'static str, given: u32, max: u32) -> Result<NonZeroU32, Error> {
    NonZeroU32::new(given).filter(|n| n.get() <= max).ok_or_else(|| {
        Error::invalid_value(name, given.to_string(), format!("write a number from 1 to {max}"))
    })
}
