//! eBPF programs that trace memory mappings of the files that user space watches.
//!
//! Reading a mapped file takes no system call, so such reads are traced through their page faults. A page fault only
//! has an address. To translate it into a file and an offset, user space needs to know the mappings of the process.
//! The programs therefore send a [`Record`] whenever a mapping is created, moved, removed or inherited.
//!
//! All kinds of events share the one `Record` struct, so some of them reuse its `offset` and `length` fields for other
//! values.
//!
//! The [`MAPPED`] map stores one address range per process, which spans all its mappings of watched files. Processes
//! without such mappings are not in the map, so a single lookup rules them out.

use aya_ebpf::{
    macros::{raw_tracepoint, tracepoint},
    programs::{RawTracePointContext, TracePointContext},
};
use aya_log_ebpf::debug;
use ossc_common::{KIND_END, KIND_FORK, KIND_MAP, KIND_PAGE_FAULT, KIND_REMAP, KIND_UNMAP, Record, Span};

use crate::filter::{NO_FILE, Thread, watched};
use crate::kernel::{file_of_descriptor, inode_of_file};
use crate::maps::{CALLS_IN_FLIGHT, Call, MAPPED, send, setting};
use crate::syscall::{argument, int_argument, result};
use crate::{paths, stall, threads};

/// `MAP_FIXED`: the new mapping replaces existing ones (include/uapi/linux/mman.h).
const MAP_FIXED: u64 = 0x10;
/// `MAP_ANONYMOUS`: the descriptor is ignored (include/uapi/asm-generic/mman-common.h).
const MAP_ANONYMOUS: u64 = 0x20;

/// Handles the start of `mmap(address, length, protection, flags, fd, offset)`.
///
/// If the file is watched, prepares a record for [`mapping_exit`] to send. The file must be identified now, because
/// another thread may close `fd` before the call returns.
#[tracepoint]
pub(crate) fn mmap_enter(ctx: TracePointContext) -> Option<()> {
    let flags = argument::<3>(&ctx);
    if flags & MAP_FIXED != 0 {
        unmap(argument::<0>(&ctx), argument::<1>(&ctx));
    }
    if flags & MAP_ANONYMOUS != 0 {
        return None;
    }

    let thread = Thread::current_target()?;
    let file = file_of_descriptor(int_argument::<4>(&ctx))?;
    let inode = inode_of_file(file)?;
    let file_id = watched(inode).or_else(|| paths::watch_if_in_memory(file, inode))?;

    let mut record = thread.record(file_id, KIND_MAP);
    // The startup trace follows the sequence of each thread's file calls. Report this one as "not an open".
    paths::other_call();

    record.offset = argument::<5>(&ctx);
    record.length = argument::<1>(&ctx);

    if stall::is_timed(inode) {
        // Start measuring how long fanotify blocks this call. Page cache accesses between `begin` and `end` would be
        // attributed to the call. mmap(2) reads nothing, so leave that range empty.
        let call =
            Call { inode: inode as u64, begin: record.offset, end: record.offset, began_ns: record.at_ns };
        stall::remember(thread, call);
    }
    CALLS_IN_FLIGHT.insert(&thread.id, &record, 0).ok()
}

/// Handles the start of `mremap(old_address, old_length, new_length, ...)`.
///
/// If a watched file may be affected, prepares a record for [`mapping_exit`] to send.
#[tracepoint]
pub(crate) fn mremap_enter(ctx: TracePointContext) -> Option<()> {
    let thread = Thread::current();
    let old_address = argument::<0>(&ctx);
    let old_length = argument::<1>(&ctx);
    if !overlaps_watched(thread.tgid(), old_address, old_length) {
        return None;
    }

    let mut record = thread.record(NO_FILE, KIND_REMAP);
    // A remap record carries the old address in its `offset` field.
    record.offset = old_address;
    record.old_length = old_length;
    record.length = argument::<2>(&ctx);
    CALLS_IN_FLIGHT.insert(&thread.id, &record, 0).ok()
}

/// Completes the record of mmap(2) or mremap(2) with the resulting address, and sends it.
#[tracepoint]
pub(crate) fn mapping_exit(ctx: TracePointContext) -> Option<()> {
    let thread = Thread::current();
    // SAFETY: only the current thread writes this entry.
    let mut record = *unsafe { CALLS_IN_FLIGHT.get(&thread.id) }?;
    CALLS_IN_FLIGHT.remove(&thread.id).ok()?;
    if record.kind == KIND_MAP {
        stall::end_mmap(thread, record.file);
    }

    record.address = result(&ctx)?;
    widen(record.tgid, record.address, record.length);
    send(&record);

    if record.kind == KIND_MAP {
        let Record { tgid, tid, file, offset, length, .. } = record;
        debug!(&ctx, "process {} thread {} mapped file {} from {} for {}", tgid, tid, file, offset, length);
    }
    Some(())
}

/// Reports `munmap(address, length)` as soon as the call starts, before another thread can reuse the addresses.
#[tracepoint]
pub(crate) fn munmap_enter(ctx: TracePointContext) {
    unmap(argument::<0>(&ctx), argument::<1>(&ctx));
}

/// Handles an exec, which discards all mappings of the process.
///
/// The tracepoint's arguments are `(task, old_pid, bprm)`, see include/trace/events/sched.h.
#[raw_tracepoint]
pub(crate) fn process_exec(ctx: RawTracePointContext) {
    // A thread that calls exec takes over the main thread's id, so pass on the id that it had before (`old_pid`).
    threads::exec(ctx.arg(1));
    end(Thread::current().tgid());
}

/// Reports a page fault that may belong to a watched file.
///
/// This runs for faults in user code, and also when the kernel faults on the buffer of a system call. The tracepoint's
/// arguments are `(address, regs, error_code)`, see the kernel's exceptions.h.
#[raw_tracepoint]
pub(crate) fn page_fault(ctx: RawTracePointContext) {
    let thread = Thread::current();
    let address = ctx.arg(0);
    threads::remember_fault(thread.tid(), address);

    if overlaps_watched(thread.tgid(), address, 1) {
        let mut record = thread.record(NO_FILE, KIND_PAGE_FAULT);
        record.address = address;
        // A page fault record carries the CPU's error code in its `length` field.
        record.length = ctx.arg(2);
        send(&record);
    }
}

/// Extends the process's range in [`MAPPED`] to include a new mapping.
fn widen(tgid: u32, address: u64, length: u64) {
    let end = address.saturating_add(length);
    match MAPPED.get_ptr_mut(&tgid) {
        // SAFETY: the pointer refers to a map entry that consists of two plain integers. If two threads update it at
        // once, one update may be lost. At worst, the page faults of one mapping then go unreported.
        Some(span) => unsafe {
            if address < (*span).begin {
                (*span).begin = address;
            }
            if end > (*span).end {
                (*span).end = end;
            }
        },
        // This is the process's first mapping. Ignore a failed insert: the process is then simply not traced.
        None => drop(MAPPED.insert(&tgid, &Span { begin: address, end }, 0)),
    }
}

/// Reports that the current process unmaps a range, by munmap(2) or by mapping something else over it.
fn unmap(address: u64, length: u64) {
    let thread = Thread::current();
    let page = 1_u64 << setting!(page_shift);

    // If the address is not page-aligned, the call will fail without unmapping anything, so do not report it.
    if overlaps_watched(thread.tgid(), address, length) && address & (page - 1) == 0 {
        let mut record = thread.record(NO_FILE, KIND_UNMAP);
        record.address = address;
        record.length = length;
        send(&record);
    }
}

/// Reports that a child inherits its parent's mappings.
pub(crate) fn copy(parent: u32, child: u32) {
    // SAFETY: if another thread widens the span meanwhile, the copy merely lacks that thread's new mapping.
    let Some(span) = unsafe { MAPPED.get(&parent) }.copied() else { return };

    let mut record = Thread::current().record(NO_FILE, KIND_FORK);
    // A fork record carries the parent's process id in its `offset` field.
    record.offset = parent.into();
    record.tgid = child;
    record.tid = child;

    if MAPPED.insert(&child, &span, 0).is_ok() {
        send(&record);
    }
}

/// Reports that all mappings of the process are gone.
pub(crate) fn end(tgid: u32) {
    if MAPPED.remove(&tgid).is_ok() {
        let mut record = Thread::current().record(NO_FILE, KIND_END);
        record.tgid = tgid;
        send(&record);
    }
}

/// Whether the range may contain mappings of watched files.
fn overlaps_watched(tgid: u32, address: u64, length: u64) -> bool {
    // SAFETY: the entry is only read. If another thread is widening it, we at worst miss that thread's new mapping.
    let span = unsafe { MAPPED.get(&tgid) };
    span.is_some_and(|span| address < span.end && span.begin < address.saturating_add(length))
}
