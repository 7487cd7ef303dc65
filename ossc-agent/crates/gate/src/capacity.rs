//! Limits the number of readers that the gate blocks at the same time.
//!
//! For each held reader, the kernel opens one file descriptor in the agent. If the agent has no descriptor left, the
//! kernel fails the reader's system call.
//!
//! So the gate stops reading fanotify events before the descriptors run out. Further readers then wait in the kernel's
//! queue, which costs the agent nothing.

use super::Error;
use ossc_sys::fanotify::MAX_BATCH_EVENTS;
use ossc_sys::process;

/// The number of descriptors that are reserved for other purposes than held readers.
///
/// 1024 descriptors are for connections, logs, status sockets and state files. The others are needed because the gate
/// reads events in batches, so that one batch may exceed the capacity (`Group::read`).
const RESERVED_DESCRIPTORS: usize = 1024 + MAX_BATCH_EVENTS;
/// Additional descriptors to reserve if the limit of open files is high.
///
/// With a higher limit, the agent opens more connections: up to an eighth of the free descriptors, and at most 1280.
/// `RESERVED_DESCRIPTORS` alone would not cover that many.
const EXTRA_RESERVE: usize = 768;
/// `EXTRA_RESERVE` applies if at least this many descriptors are free.
const EXTRA_RESERVE_THRESHOLD: usize = 4096;
/// The smallest capacity with which the gate starts. With a smaller capacity, a few dozen reader threads would wait for
/// each other.
const MIN_READERS: usize = 64;

/// Maximum number of held readers, at least 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capacity(usize);

impl Capacity {
    /// Creates a capacity of `readers`. A value of 0 is raised to 1.
    #[must_use]
    pub fn new(readers: usize) -> Self {
        Self(readers.max(1))
    }

    /// Returns the capacity that this process can afford. Call it once the model's files are open.
    ///
    /// It raises the limit of open files, and subtracts the open descriptors and the reserve from that limit.
    pub fn for_process() -> Result<Self, Error> {
        let limit = process::raise_nofile_limit().map_err(Error::Start)?;
        let open = process::count_open_fds().map_err(Error::Start)?;
        from_limits(limit, open).ok_or(Error::TooFewDescriptors { limit, open })
    }

    /// How many more readers may be held in addition to `held`.
    pub(super) fn remaining(self, held: usize) -> usize {
        self.0.saturating_sub(held)
    }
}

/// Computes the capacity of a process that may have `limit` descriptors and already has `open`. Returns `None` if
/// fewer than `MIN_READERS` would remain for readers.
fn from_limits(limit: u64, open: usize) -> Option<Capacity> {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let free = limit.checked_sub(open)?;

    let extra_reserve = if free >= EXTRA_RESERVE_THRESHOLD { EXTRA_RESERVE } else { 0 };
    let readers = free.checked_sub(RESERVED_DESCRIPTORS + extra_reserve)?;
    if readers >= MIN_READERS { Some(Capacity(readers)) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_never_given_to_readers() {
        let least = u64::try_from(RESERVED_DESCRIPTORS + MIN_READERS).unwrap();
        for (limit, open, readers) in [
            (20_000, 100, Some(20_000 - 100 - RESERVED_DESCRIPTORS - EXTRA_RESERVE)),
            (least, 0, Some(MIN_READERS)),
            (least, 1, None),
            (1024, 10, None),
            (10, 20, None),
        ] {
            assert_eq!(from_limits(limit, open), readers.map(Capacity), "{limit} {open}");
        }
        assert_eq!(Capacity::new(0).remaining(0), 1);
        assert_eq!(Capacity::new(2).remaining(3), 0);
    }
}
