//! Checks that a count, a size or a time is within its limits.

use std::num::{NonZeroU32, NonZeroU64};
use std::time::Duration;

use crate::Error;
use ossc_base::ByteSize;

/// The upper limit for the request timeout and the retry pause: one hour.
pub(super) const MAX_TIMEOUT_SECONDS: u32 = 3600;

/// Checks that the value `given` for the setting `name` is between 1 and `max`.
pub(super) fn bounded_count(name: &'static str, given: u32, max: u32) -> Result<NonZeroU32, Error> {
    NonZeroU32::new(given).filter(|count| count.get() <= max).ok_or_else(|| {
        Error::invalid_value(name, given.to_string(), format!("write a number from 1 to {max}"))
    })
}

pub(super) fn duration(name: &'static str, seconds: u32, max: u32) -> Result<Duration, Error> {
    Ok(Duration::from_secs(bounded_count(name, seconds, max)?.get().into()))
}

/// Checks that the size in the setting `name` is not 0. `advice` tells the user what to write instead.
pub(super) fn nonzero_size(
    name: &'static str,
    advice: &str,
    given: Option<ByteSize>,
) -> Result<Option<NonZeroU64>, Error> {
    let fail = || Error::invalid_value(name, "0", advice);
    given.map(|bytes| NonZeroU64::new(bytes.0).ok_or_else(fail)).transpose()
}
