//! Measures how long fanotify blocks a read or an mmap(2) of a traced file.
//!
//! While a model downloads, ossc uses fanotify permission events to block the calls that need missing bytes. Such a
//! wait is a *stall*. The kernel asks for the permission when a call begins, before it looks at the page cache
//! (`rw_verify_area` in fs/read_write.c, `vm_mmap_pgoff` in mm/util.c).
//!
//! So a stall is measured from the beginning of a call to its first access to the page cache. An mmap(2) may access no
//! page, and is then measured to its end. The result includes about a microsecond of locking.

use ossc_common::KIND_STALL;

use crate::filter::{Thread, now_ns};
use crate::kernel::{Address, is_gated};
use crate::maps::{Call, LAST_CALLS, send, setting};

/// Whether calls on this inode are timed. User space must have asked for stalls, and the inode must have a fanotify
/// mark for permission events. ossc's gate never blocks a read or a mapping of an inode without such a mark.
pub(crate) fn is_timed(inode: Address) -> bool {
    setting!(stalls) != 0 && is_gated(inode)
}

/// Stores the call that a thread has just begun.
///
/// The call's first access to the page cache ends the stall. The stored call also shows that such accesses are part of
/// a call that was already reported, so that they are not reported a second time.
pub(crate) fn remember(thread: Thread, call: Call) {
    match LAST_CALLS.get_ptr_mut(&thread.id) {
        // SAFETY: if the entry was reassigned to another thread meanwhile, that thread's read is reported twice.
        Some(last) => unsafe { *last = call },
        // If the insertion fails, the read is merely reported twice.
        None => drop(LAST_CALLS.insert(&thread.id, &call, 0)),
    }
}

/// Reports the stall of the thread's mmap(2), if the thread's last call is an mmap(2).
pub(crate) fn end_mmap(thread: Thread, file: u32) {
    if setting!(stalls) == 0 {
        return;
    }

    if let Some(last) = LAST_CALLS.get_ptr_mut(&thread.id) {
        // SAFETY: as in `remember`.
        let last = unsafe { &mut *last };
        // An mmap(2) is stored with an empty range. Any other entry is a read, for example a read that has failed.
        if last.begin == last.end {
            end(thread, file, last);
        }
    }
}

/// Reports how long a call was stalled. Then sets `began_ns` to 0, so that the stall is reported only once.
pub(crate) fn end(thread: Thread, file: u32, call: &mut Call) {
    if setting!(stalls) == 0 || call.began_ns == 0 {
        return;
    }

    let mut record = thread.record(file, KIND_STALL);
    // All events share one record type. For a stall, the field `length` holds the duration in nanoseconds.
    record.length = now_ns().saturating_sub(call.began_ns);
    record.offset = call.begin;
    record.at_ns = call.began_ns;

    call.began_ns = 0;
    send(&record);
}
