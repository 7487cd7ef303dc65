//! Acquires locks, even after another thread panicked while holding them.
//!
//! Use these functions only where such a panic leaves the protected value valid, so that at worst one change is
//! missing.

use std::sync::{LockResult, Mutex, MutexGuard, PoisonError};

/// Locks a mutex and ignores poisoning.
pub fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    ignore_poison(mutex.lock())
}

/// Returns the guard from the result of a lock or a condition variable, even if the lock is poisoned.
pub fn ignore_poison<T>(result: LockResult<T>) -> T {
    result.unwrap_or_else(PoisonError::into_inner)
}
