//! Traces mappings of watched files, and later changes to that memory.
//!
//! A mapping can be unmapped, moved, grown, inherited by a child process, or discarded by an exec. Page faults are
//! reported by address. User space keeps the list of mappings and derives the accesses from these records.
//!
//! Only processes that have mapped a watched file are examined for changes. They are listed in one small map, so
//! each of these programs costs all other processes a single look-up.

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

/// The inode is looked up at the entry, because another thread may close or reuse the descriptor before the call ends.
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
    paths::other_call();
    record.offset = argument::<5>(&ctx);
    record.length = argument::<1>(&ctx);

    if stall::is_timed(inode) {
        // The range is empty, so that a later read is not mistaken for a part of this call.
        let call =
            Call { inode: inode as u64, begin: record.offset, end: record.offset, began_ns: record.at_ns };
        stall::remember(thread, call);
    }
    CALLS_IN_FLIGHT.insert(thread.id, record, 0).ok()
}

#[tracepoint]
pub(crate) fn mremap_enter(ctx: TracePointContext) -> Option<()> {
    let thread = Thread::current();
    let old_address = argument::<0>(&ctx);
    let old_length = argument::<1>(&ctx);
    if !overlaps_watched(thread.tgid(), old_address, old_length) {
        return None;
    }

    let mut record = thread.record(NO_FILE, KIND_REMAP);
    record.offset = old_address;
    record.old_length = old_length;
    record.length = argument::<2>(&ctx);
    CALLS_IN_FLIGHT.insert(thread.id, record, 0).ok()
}

/// Completes the record of mmap(2) or mremap(2) with the resulting address, and sends it.
#[tracepoint]
pub(crate) fn mapping_exit(ctx: TracePointContext) -> Option<()> {
    let thread = Thread::current();
    // SAFETY: only the current thread writes this entry.
    let mut record = *unsafe { CALLS_IN_FLIGHT.get(thread.id) }?;
    CALLS_IN_FLIGHT.remove(thread.id).ok()?;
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

/// Reports munmap(2) at its entry, before another thread can reuse the addresses.
#[tracepoint]
pub(crate) fn munmap_enter(ctx: TracePointContext) {
    unmap(argument::<0>(&ctx), argument::<1>(&ctx));
}

/// TP_PROTO(struct task_struct *task, pid_t old_pid, struct linux_binprm *bprm), include/trace/events/sched.h.
#[raw_tracepoint]
pub(crate) fn process_exec(ctx: RawTracePointContext) {
    threads::exec(ctx.arg(1));
    end(Thread::current().tgid());
}

/// TP_PROTO(unsigned long address, struct pt_regs *regs, unsigned long error_code), exceptions.h. Runs for faults
/// in user code, and for faults of the kernel in a buffer that was passed to a system call.
#[raw_tracepoint]
pub(crate) fn page_fault(ctx: RawTracePointContext) {
    let thread = Thread::current();
    let address = ctx.arg(0);
    threads::remember_fault(thread.tid(), address);

    if overlaps_watched(thread.tgid(), address, 1) {
        let mut record = thread.record(NO_FILE, KIND_PAGE_FAULT);
        record.address = address;
        record.length = ctx.arg(2);
        send(&record);
    }
}

/// Extends the process's range in [`MAPPED`] to include a new mapping.
fn widen(tgid: u32, address: u64, length: u64) {
    let end = address.saturating_add(length);
    match MAPPED.get_ptr_mut(tgid) {
        // SAFETY: if two threads of the process race here, the faults in one of their mappings may go unreported.
        Some(span) => unsafe {
            if address < (*span).begin {
                (*span).begin = address;
            }
            if end > (*span).end {
                (*span).end = end;
            }
        },
        None => drop(MAPPED.insert(tgid, Span { begin: address, end }, 0)),
    }
}

/// Reports that the current process unmaps a range, by munmap(2) or by mapping something else over it.
fn unmap(address: u64, length: u64) {
    let thread = Thread::current();
    let page = 1_u64 << setting!(page_shift);

    // The kernel rejects an address that is not page-aligned.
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
    let Some(span) = unsafe { MAPPED.get(parent) }.copied() else { return };

    let mut record = Thread::current().record(NO_FILE, KIND_FORK);
    record.offset = parent.into();
    record.tgid = child;
    record.tid = child;

    if MAPPED.insert(child, span, 0).is_ok() {
        send(&record);
    }
}

/// Reports that all mappings of the process are gone.
pub(crate) fn end(tgid: u32) {
    if MAPPED.remove(tgid).is_ok() {
        let mut record = Thread::current().record(NO_FILE, KIND_END);
        record.tgid = tgid;
        send(&record);
    }
}

/// Whether the range may contain mappings of watched files.
fn overlaps_watched(tgid: u32, address: u64, length: u64) -> bool {
    // SAFETY: as in `copy`.
    let span = unsafe { MAPPED.get(tgid) };
    span.is_some_and(|span| address < span.end && span.begin < address.saturating_add(length))
}
