//! Measures how long TCP handshakes take.
//!
//! A download dials many connections. The quickest dial shows the round-trip time. A NAT on the way may limit the
//! number of connections, and then leaves further dials unanswered. Such a dial first counts as *overdue*. If it stays
//! unanswered, connections count as *scarce* for a while, and the HTTP client shares the connections that it already
//! has.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use ossc_base::lock;

/// Time after which a dial counts as overdue.
///
/// This time is longer than a round trip, but shorter than a request's first timeout. So when a request times out, the
/// count of overdue dials already includes the request's own dial.
pub(super) const OVERDUE: Duration = Duration::from_millis(500);
/// Time after which a dial counts as unanswered. TCP retransmits a lost SYN after 1 s (RFC 6298, 2.1), so the answer to
/// the second SYN should have arrived by then.
const UNANSWERED: Duration = Duration::from_millis(1500);
/// How long connections count as scarce after an unanswered dial.
const SCARCE_TIME: Duration = Duration::from_secs(30);

/// Statistics of the dials of one dialer. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct DialStats(Arc<Counters>);

#[derive(Debug)]
struct Counters {
    /// Number of pending dials that have taken longer than `OVERDUE`.
    overdue: AtomicU32,
    /// See [`DialStats::was_listing_late`].
    was_listing_late: AtomicBool,
    /// Duration of the quickest dial in microseconds, or `u32::MAX` if no dial was measured yet.
    min_micros: AtomicU32,
    scarce_until: Mutex<Option<Instant>>,
}

/// Decrements the number of overdue dials when it is dropped.
struct OverdueGuard<'a>(&'a AtomicU32);

impl Default for Counters {
    fn default() -> Self {
        Self {
            overdue: AtomicU32::new(0),
            was_listing_late: AtomicBool::new(false),
            min_micros: AtomicU32::new(u32::MAX),
            scarce_until: Mutex::new(None),
        }
    }
}

impl DialStats {
    /// Number of dials whose SYN is unanswered after half a second.
    #[must_use]
    pub fn overdue(&self) -> u32 {
        self.0.overdue.load(Ordering::Relaxed)
    }

    /// Whether a retransmitted SYN recently went unanswered, as happens behind a NAT that is full.
    #[must_use]
    pub fn is_scarce(&self) -> bool {
        lock(&self.0.scarce_until).is_some_and(|until| Instant::now() < until)
    }

    /// Whether the store was slow to answer the listing of the model's files.
    ///
    /// The downloader then presumes that the store is distant, without waiting to see how long its first request takes.
    #[must_use]
    pub fn was_listing_late(&self) -> bool {
        self.0.was_listing_late.load(Ordering::Relaxed)
    }

    /// Records that the listing was late.
    pub fn record_late_listing(&self) {
        self.0.was_listing_late.store(true, Ordering::Relaxed);
    }

    /// Duration of the quickest dial that was not overdue.
    #[must_use]
    pub fn min_rtt(&self) -> Option<Duration> {
        let micros = self.0.min_micros.load(Ordering::Relaxed);
        (micros < u32::MAX).then(|| Duration::from_micros(micros.into()))
    }

    /// Records that a dial took `time`.
    pub(super) fn record_rtt(&self, time: Duration) {
        let micros = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        self.0.min_micros.fetch_min(micros, Ordering::Relaxed);
    }

    /// Awaits a dial and records how long it takes.
    ///
    /// A dial that ends within `OVERDUE` updates the minimum round trip. A slower dial counts as overdue until it
    /// ends or is dropped. After `UNANSWERED`, connections count as scarce.
    pub(super) async fn track<T>(&self, dial: impl Future<Output = T>) -> T {
        let mut dial = pin!(dial);
        let began = Instant::now();

        if let Ok(result) = tokio::time::timeout(OVERDUE, &mut dial).await {
            self.record_rtt(began.elapsed());
            return result;
        }

        self.0.overdue.fetch_add(1, Ordering::Relaxed);
        let _guard = OverdueGuard(&self.0.overdue);
        if let Ok(result) = tokio::time::timeout_at(began + UNANSWERED, &mut dial).await {
            return result;
        }

        *lock(&self.0.scarce_until) = Some(Instant::now() + SCARCE_TIME);
        dial.await
    }
}

impl Drop for OverdueGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn overdue_dials_are_counted_and_the_others_are_timed() {
        let dials = DialStats::default();
        let dial = async {
            sleep(OVERDUE / 2).await;
            let early = dials.overdue();
            sleep(OVERDUE).await;
            (early, dials.overdue())
        };
        assert_eq!((dials.track(dial).await, dials.overdue()), ((0, 1), 0));
        assert_eq!(dials.min_rtt(), None);
        for millis in [80, 30, 50] {
            dials.track(sleep(Duration::from_millis(millis))).await;
        }
        assert_eq!(dials.min_rtt(), Some(Duration::from_millis(30)));
    }
}
