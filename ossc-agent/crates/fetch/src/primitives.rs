//! The synchronization primitives of `sync`, which `tests/interleaving` replaces.

pub(super) use std::sync::Mutex;
pub(super) use tokio::sync::Notify;
pub(super) use tokio::time::sleep_until;
