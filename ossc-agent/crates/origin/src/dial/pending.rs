//! Counts the TCP handshakes in progress. Many that last show a limit on connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// Number of the dials of one dialer whose SYN has no answer yet. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct PendingDials(Arc<AtomicU32>);

struct Counted<'a>(&'a AtomicU32);

impl PendingDials {
    /// The number at present.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts a dial until it ends or is dropped.
    pub(super) async fn track<T>(&self, dial: impl Future<Output = T>) -> T {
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
