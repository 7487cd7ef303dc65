//! Traces the accesses to a model's files that `read.rs` cannot see.
//!
//! `read.rs` traces the ordinary read system calls. But a program can also get a file's bytes through page faults on a
//! mapping, or through sendfile, splice, copy_file_range and io_uring. The programs here see these accesses in the page
//! cache. Its tracepoints exist in Linux 6.12 and newer, and reads from tmpfs do not trigger them. The program `direct`
//! sees the reads that bypass the page cache.
//!
//! A call *stalls* while it waits for ossc's permission (fanotify) to access a file. The call's first access to a page
//! shows that the wait is over, so these programs also report the end to the module `stall`.
//!
//! All programs here use raw tracepoints, which cost a third as much as ordinary tracepoints. The cost matters because
//! a long read triggers a tracepoint every 15 folios (groups of pages). The arguments for the page cache are
//! `struct address_space *mapping` and page numbers (include/trace/events/filemap.h). The programs return an `Option`
//! only so that `?` can end them early.

use aya_ebpf::{macros::raw_tracepoint, programs::RawTracePointContext};
use ossc_common::{KIND_FAULT, KIND_READ};

use crate::filter::{Thread, watched};
use crate::kernel::{
    Address, bytes_to_read, file_of_request, inode_of_file, inode_of_mapping, position_of_request,
};
use crate::maps::{Call, LAST_CALLS, send, setting};
use crate::{folio, stall};

/// TP_PROTO(mapping, index, last_index): a read copies the pages `index..=last_index` from the page cache. A long
/// read triggers this several times, each time with its whole remaining range.
#[raw_tracepoint]
pub(crate) fn get_pages(ctx: RawTracePointContext) -> Option<()> {
    let (begin, end) = pages(ctx.arg(1), ctx.arg(2));
    let thread = Thread::current_target()?;
    let inode = inode_of_mapping(ctx.arg(0))?;
    if is_reported(thread, inode, begin, end) {
        return None;
    }

    let mut record = thread.record(watched(inode)?, KIND_READ);
    record.offset = begin;
    record.length = end.wrapping_sub(begin);

    // Remember the range, so that the later events of this read are skipped. `began_ns: 0` means that there is no stall
    // to report.
    stall::remember(thread, Call { inode: inode as u64, begin, end, began_ns: 0 });
    send(&record);
    Some(())
}

/// TP_PROTO(mapping, index): a fault on a page that was not in the page cache, or that could not be mapped together
/// with its neighbours.
#[raw_tracepoint]
pub(crate) fn fault(ctx: RawTracePointContext) -> Option<()> {
    touch(ctx.arg(0), ctx.arg(1), ctx.arg(1))
}

/// TP_PROTO(mapping, start, end): a fault mapped the cached pages of `start..=end` (`fault_around_bytes`, 64 KiB by
/// default). If they belong to a large folio, it may have mapped more.
#[raw_tracepoint]
pub(crate) fn map_pages(ctx: RawTracePointContext) -> Option<()> {
    touch(ctx.arg(0), ctx.arg(1), ctx.arg(2))
}

/// TP_PROTO(struct kiocb *iocb, struct iov_iter *iter, ...), fs/iomap/trace.h: an `O_DIRECT` read or write begins.
/// Each call triggers this once, so repeated reads of a range are all reported.
#[raw_tracepoint]
pub(crate) fn direct(ctx: RawTracePointContext) -> Option<()> {
    let request: Address = ctx.arg(0);
    let thread = Thread::current_target()?;
    let length = bytes_to_read(ctx.arg(1))?;
    let inode = inode_of_file(file_of_request(request)?)?;
    let begin = position_of_request(request)?;
    if length == 0 || is_reported(thread, inode, begin, begin.wrapping_add(length)) {
        return None;
    }

    let mut record = thread.record(watched(inode)?, KIND_READ);
    record.offset = begin;
    record.length = length;
    send(&record);
    Some(())
}

/// Whether the range belongs to the thread's last call, which was already reported.
///
/// In that case the call has reached the file, so this function also reports the end of the call's stall.
fn is_reported(thread: Thread, inode: Address, begin: u64, end: u64) -> bool {
    let Some(last) = LAST_CALLS.get_ptr_mut(&thread.id) else { return false };
    // SAFETY: as in `stall::remember`.
    let last = unsafe { &mut *last };
    if !covers(last, inode, begin, end) {
        return false;
    }

    // `began_ns` is 0 unless a stall remains to be reported.
    if last.began_ns != 0
        && let Some(file) = watched(inode)
    {
        stall::end(thread, file, last);
    }
    true
}

/// Reports a page fault that mapped the pages `first..=last`.
fn touch(mapping: Address, mut first: u64, mut last: u64) -> Option<()> {
    let thread = Thread::current_target()?;
    let file = watched(inode_of_mapping(mapping)?)?;
    let mut record = thread.record(file, KIND_FAULT);

    if first != last
        && let Some((folio_first, folio_last)) = folio::mapped_whole(mapping, first)
    {
        // The kernel may have mapped the whole folio. Report both the folio and `first..=last`, because either may
        // extend beyond the other.
        first = first.min(folio_first);
        last = last.max(folio_last);
    }

    let (begin, end) = pages(first, last);
    record.offset = begin;
    record.length = end.wrapping_sub(begin);

    // A fault within mmap(2), as with MAP_POPULATE, shows that the call no longer waits for its permission.
    stall::end_mmap(thread, record.file);
    send(&record);
    Some(())
}

/// Converts the pages `first..=last` to a start offset and an exclusive end offset.
fn pages(first: u64, last: u64) -> (u64, u64) {
    let shift = setting!(page_shift);
    (first << shift, last.wrapping_add(1) << shift)
}

/// Whether the bytes `begin..end` lie within the pages of the call `last`.
fn covers(last: &Call, inode: Address, begin: u64, end: u64) -> bool {
    let page = 1_u64 << setting!(page_shift);
    let aligned_begin = last.begin & !(page - 1);
    let aligned_end = last.end.wrapping_add(page - 1) & !(page - 1);

    last.inode == inode as u64 && aligned_begin <= begin && end <= aligned_end
}
