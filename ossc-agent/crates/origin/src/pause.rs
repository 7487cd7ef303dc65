//! Pauses all requests to a server whose rate limit is reached.
//!
//! A model hub that receives too many requests rejects them, and says how long to wait. ossc sends many requests in
//! parallel, and the others would be rejected too. So all requests to that server share one `Pause`, and wait for it
//! before they are sent.
//!
//! Each source of a model has its own `Pause`. [Xet](crate::xet) has a separate `Pause`.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use ossc_base::{lock, millis};

/// Holds back all requests to a server until its rate limit ends.
#[derive(Debug, Default)]
pub(crate) struct Pause {
    /// The time at which the server will accept requests again.
    until: Mutex<Option<Instant>>,
}

impl Pause {
    /// Pauses all requests to the server for `wait`, the time that the server asked for.
    ///
    /// The pause stays in effect even if the caller abandons the rejected request.
    pub(crate) fn begin(&self, wait: Duration) {
        let now = Instant::now();
        let mut until = lock(&self.until);
        let is_new_pause = until.is_none_or(|until| until <= now);
        if is_new_pause {
            tracing::warn!(
                event = "hub_limit_reached",
                wait_ms = millis(wait),
                "the server is rate limiting requests; waiting as long as it asks; \
                 hint: with a token, the server allows more requests"
            );
        }
        // Never shorten a pause that is already in effect.
        *until = (*until).max(Some(now + wait));
    }

    /// Waits until the server accepts requests again, if it asked for a pause.
    pub(crate) async fn wait(&self) {
        let until = *lock(&self.until);
        let wait = until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()));
        if !wait.is_zero() {
            // Wait up to 10 % longer at random, so that the waiting requests do not all resume at the same moment.
            tokio::time::sleep(wait.mul_f64(1.0 + fastrand::f64() / 10.0)).await;
        }
    }
}
