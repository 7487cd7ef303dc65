//! Counts the TCP handshakes that are overdue. Many of them show a limit on connections.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// A dial counts after this time, which is longer than a round trip and shorter than the first timeout of its request.
const OVERDUE: Duration = Duration::from_millis(500);

/// Number of the dials of one dialer whose SYN has had no answer for half a second. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct PendingDials(Arc<AtomicU32>);

struct Counted<'a>(&'a AtomicU32);

impl PendingDials {
    /// The number at present.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts a dial from when it is overdue until it ends or is dropped.
    pub(super) async fn track<T>(&self, dial: impl Future<Output = T>) -> T {
        let mut dial = pin!(dial);
        if let Ok(result) = tokio::time::timeout(OVERDUE, &mut dial).await {
            return result;
        }
        self.0.fetch_add(1, Ordering::Relaxed);
        let _counted = Counted(&self.0);
        dial.await
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_overdue_dials_count() {
        let dials = PendingDials::default();
        let dial = async {
            sleep(OVERDUE / 2).await;
            let early = dials.count();
            sleep(OVERDUE).await;
            (early, dials.count())
        };
        assert_eq!((dials.track(dial).await, dials.count()), ((0, 1), 0));
    }
}
