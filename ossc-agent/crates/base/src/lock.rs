//! Takes locks, also after another thread panicked with the lock held.
//!
//! To be used where such a panic leaves a valid value, which lacks one change at worst.

use std::sync::{LockResult, Mutex, MutexGuard, PoisonError};

/// Locks a mutex and ignores poisoning.
pub fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    ignore_poison(mutex.lock())
}

/// The guard of any lock or condition variable, poisoned or not.
pub fn ignore_poison<T>(result: LockResult<T>) -> T {
    result.unwrap_or_else(PoisonError::into_inner)
}
