//! Measures how long calls on a watched file wait before they reach it. A read is timed from its entry to its first
//! page, an mmap(2) from its entry to its first page or its end. Only files under a fanotify permission mark are
//! measured, and only if user space asks for it: calls on other files do not wait for a permission.
//!
//! The kernel requests the permission at the entry, before it looks at the page cache (`rw_verify_area` in
//! fs/read_write.c, `vm_mmap_pgoff` in mm/util.c). The steps in between add about a microsecond of locking.

use ossc_common::KIND_STALL;

use crate::filter::{Thread, now_ns};
use crate::kernel::{Address, is_gated};
use crate::maps::{Call, LAST_CALLS, send, setting};

/// Whether a call on this inode is timed.
pub(crate) fn is_timed(inode: Address) -> bool {
    setting!(stalls) != 0 && is_gated(inode)
}

/// Stores the last call of a thread. The page cache accesses that it causes end its stall, and are not reported
/// again.
pub(crate) fn remember(thread: Thread, call: Call) {
    match LAST_CALLS.get_ptr_mut(thread.id) {
        // SAFETY: if the entry was reassigned to another thread meanwhile, that thread's read is reported twice.
        Some(last) => unsafe { *last = call },
        // If the insertion fails, the read is merely reported twice.
        None => drop(LAST_CALLS.insert(thread.id, call, 0)),
    }
}

/// Ends the stall of the thread's mmap(2), if it is in one.
pub(crate) fn end_mmap(thread: Thread, file: u32) {
    if setting!(stalls) == 0 {
        return;
    }

    if let Some(last) = LAST_CALLS.get_ptr_mut(thread.id) {
        // SAFETY: as in `remember`.
        let last = unsafe { &mut *last };
        // Only mmap(2) has an empty range. The entry may also be left over from a failed read.
        if last.begin == last.end {
            end(thread, file, last);
        }
    }
}

/// Reports how long a call was stalled, at most once.
pub(crate) fn end(thread: Thread, file: u32, call: &mut Call) {
    if setting!(stalls) == 0 || call.began_ns == 0 {
        return;
    }

    let mut record = thread.record(file, KIND_STALL);
    record.length = now_ns().saturating_sub(call.began_ns);
    record.offset = call.begin;
    record.at_ns = call.began_ns;

    call.began_ns = 0;
    send(&record);
}
