//! Lock and wake-up signal for state that the threads of `fetch` share.
//!
//! Both types are built on the module `primitives` of their parent module. `tests/interleaving` includes this file
//! beside its own `primitives`, and can thus control the order of the threads.
//!
//! Neither type can fail. A poisoned lock is still used, because its state is consistent between any two statements.

use std::pin::pin;
use std::time::Instant;

use super::primitives::{Mutex, Notify, sleep_until};
use ossc_base::ignore_poison;

/// A mutex whose state can be accessed only inside a closure.
#[derive(Debug, Default)]
pub(super) struct Lock<T>(Mutex<T>);

impl<T> Lock<T> {
    pub(super) fn new(state: T) -> Self {
        Self(Mutex::new(state))
    }

    /// Runs `update` on the state. `update` must not block or run callbacks. The only other lock that `update` may
    /// take is the lock of a `BlockPicker`. That cannot deadlock, because a `BlockPicker` never takes this lock.
    pub(super) fn with<R>(&self, update: impl FnOnce(&mut T) -> R) -> R {
        let mut state = ignore_poison(self.0.lock());
        update(&mut state)
    }
}

/// Wakes idle tasks of any thread, without losing a wake-up.
#[derive(Debug, Default)]
pub(super) struct Signal(Notify);

impl Signal {
    /// Wakes one idle task. If none is idle, the next task that would become idle checks its condition once more.
    pub(super) fn notify_one(&self) {
        self.0.notify_one();
    }

    /// Wakes every idle task.
    pub(super) fn notify_all(&self) {
        self.0.notify_waiters();
    }

    /// Waits until `condition` returns `Ok`.
    ///
    /// The condition is checked after each wake-up. `Err(None)` waits for the next wake-up, and `Err(Some(time))`
    /// waits for the next wake-up or until `time`. The task registers for a wake-up before each check, so that a
    /// change right after the check still wakes the task.
    pub(super) async fn wait_until<T>(&self, mut condition: impl FnMut() -> Result<T, Option<Instant>>) -> T {
        loop {
            let mut notified = pin!(self.0.notified());
            notified.as_mut().enable();
            match condition() {
                Ok(value) => return value,
                Err(None) => notified.await,
                Err(Some(at)) => {
                    tokio::select! {
                        () = notified => {}
                        () = sleep_until(at.into()) => {}
                    }
                }
            }
        }
    }
}
