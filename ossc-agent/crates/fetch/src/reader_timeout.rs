//! Ends the wait of readers whose bytes do not come. It also logs when requests fail for long. One task watches all
//! connections of a load. `waiters` knows the readers, `queue` what fails since when.
//!
//! Only time without any success counts: while bytes arrive, a reader waits for its turn, however long that takes, unless
//! the requests for its own bytes are those that fail.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::context::FetchContext;
use super::error::{Cause, FetchError};

/// How often the readers are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long requests fail before the log says so. Most faults are over sooner.
const REPORT_AFTER: Duration = Duration::from_secs(10);

/// Runs until its thread ends.
pub(super) async fn watch(shared: Arc<FetchContext>, reader_timeout: Duration) {
    let (mut progress, mut last_progress) = (0, Instant::now());
    let mut is_reported = false;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let now = Instant::now();
        if std::mem::replace(&mut progress, shared.total_progress()) != progress {
            last_progress = now;
        }
        let is_failing = shared.queue.failing_since().is_some_and(|since| now - since >= REPORT_AFTER);
        if is_failing != std::mem::replace(&mut is_reported, is_failing) {
            report(&shared, is_failing, reader_timeout);
        }
        let Some(deadline) = now.checked_sub(reader_timeout) else { continue };
        for (file, readers) in shared.queue.expire_readers(deadline, last_progress) {
            let Some(file) = shared.model.file(file) else { continue };
            let failure = FetchError::new(Cause::Timeout {
                key: file.object().key.clone(),
                seconds: reader_timeout.as_secs(),
                source: shared.last_failure.with(|last| last.cause.clone()).into(),
            });
            tracing::error!(
                event = "block_failed",
                errno = %failure.errno(),
                cause = failure.error_chain(),
                readers = readers.len(),
                "readers have waited too long for bytes that do not arrive, and get an error"
            );
            readers.into_iter().for_each(|reader| reader(Err(failure.clone())));
        }
    }
}

fn report(shared: &FetchContext, is_failing: bool, reader_timeout: Duration) {
    let readers = shared.queue.waiting_readers();
    if is_failing {
        tracing::warn!(
            event = "requests_failing",
            cause = shared.last_failure.with(|last| last.cause.clone()),
            readers,
            ?reader_timeout,
            "requests have failed for {} s and are sent again; readers wait up to the reader timeout",
            REPORT_AFTER.as_secs()
        );
    } else {
        tracing::info!(event = "requests_recovered", readers, "requests succeed again");
    }
}
