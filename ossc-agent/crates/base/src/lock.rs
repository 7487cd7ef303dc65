//! Acquires locks, even after another thread panicked while holding them.
//!
//! Rust marks such a lock as poisoned, because the panic may have left the protected value half changed. Use these
//! functions only where the value stays valid after a panic, so that at worst one change is missing.

use std::sync::{LockResult, Mutex, MutexGuard, PoisonError};

/// Locks a mutex and ignores poisoning.
pub fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    ignore_poison(mutex.lock())
}

/// Returns the guard from the result of a lock or a condition variable, even if the lock is poisoned.
pub fn ignore_poison<T>(result: LockResult<T>) -> T {
    result.unwrap_or_else(PoisonError::into_inner)
}
