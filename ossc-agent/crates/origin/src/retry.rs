//! Retry policy with exponential backoff for the client's own requests (list, head). Object data is retried by the
//! rules of `fetch`. There are two schedules, as in ossfs2 (PhotonLibOS `ecosystem/oss.cpp`): a short one for
//! transient failures, and a slow one for "too many requests". Pure: the caller sleeps.

use std::time::Duration;

use super::error::Error;
use ossc_base::{Backoff, ThrottleBackoff};

/// Waits after transport errors and 5xx (SDK v2: 0.2 s, doubling, at most 20 s, full jitter).
const TRANSIENT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(20));
/// Retries after transport errors and 5xx; the SDKs make 2, but a load depends on its listing.
const MAX_TRANSIENT_RETRIES: u32 = 4;

/// Retries of one request so far.
#[derive(Debug, Default)]
pub(super) struct RetryState {
    transient_retries: u32,
    throttle_backoff: ThrottleBackoff,
}

impl RetryState {
    /// Delay before the next attempt after `error`; None = give up. `jitter` in `0.0..1.0`.
    pub(super) fn next_delay(&mut self, error: &Error, jitter: f64) -> Option<Duration> {
        if error.is_throttled() {
            return self.throttle_backoff.next_delay(jitter);
        }
        if !error.is_retryable() || self.transient_retries >= MAX_TRANSIENT_RETRIES {
            return None;
        }
        let wait = TRANSIENT_BACKOFF.delay(self.transient_retries, jitter);
        self.transient_retries += 1;
        Some(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::super::error::{ErrorResponse, ServiceError};
    use super::*;

    fn service(status: u16, code: &str) -> Error {
        let body = format!("<Error><Code>{code}</Code></Error>");
        let facts = ErrorResponse {
            status,
            body: body.as_bytes(),
            ..ErrorResponse::new(&crate::sources::oss::codes::PROVIDER, 0)
        };
        Error::Service(Box::new(ServiceError::new("GET", "oss://b/", &facts)))
    }

    #[test]
    fn a_refusal_is_no_outage_even_if_it_is_retried() {
        for (status, code) in
            [(503, "SlowDown"), (500, "InternalError"), (429, "Other"), (400, "RequestTimeout")]
        {
            assert!(service(status, code).is_outage(), "{code}");
        }
        for (status, code) in
            [(401, "Other"), (403, "AccessDenied"), (403, "RequestTimeTooSkewed"), (404, "NoSuchBucket")]
        {
            assert!(!service(status, code).is_outage(), "{code}");
        }
    }

    #[test]
    fn transient_and_throttled_errors_have_separate_backoff() {
        let waits = |error: &Error| {
            let mut retry = RetryState::default();
            std::iter::from_fn(|| retry.next_delay(error, 0.5).map(|wait| wait.as_millis()))
                .collect::<Vec<_>>()
        };
        assert_eq!(waits(&service(500, "InternalError")), [100, 200, 400, 800]);
        assert_eq!(
            waits(&service(503, "TotalQpsLimitExceeded")),
            [750, 1500, 3000, 6000, 12_000, 24_000, 12_750]
        );
        assert_eq!(waits(&service(403, "AccessDenied")), [] as [u128; 0]);
    }
}
