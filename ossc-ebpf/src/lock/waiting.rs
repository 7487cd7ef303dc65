//! Kills readers that would otherwise see zeros in an incomplete file.
//!
//! The agent's fanotify group blocks readers until their bytes arrive. If that group closes, the *lock* (the parent
//! module) makes new calls on incomplete files fail. But the kernel also releases the readers that were already
//! waiting, and these readers have passed the lock's checks:
//!
//! - A reader that waited inside a read continues to the page cache, to the disk, or to its mapping.
//! - A reader that waited in open(2) may search the file for holes, as cp(1) does, and would copy only zeros.
//!
//! The programs here run at those later steps. They cannot make a call fail, so they send SIGKILL. Any other signal
//! could be blocked or handled, and the first process of a container would ignore it (pid_namespaces(7)).

use aya_ebpf::{
    helpers::generated::bpf_send_signal,
    macros::{fentry, raw_tracepoint},
    programs::{FEntryContext, RawTracePointContext},
};

use ossc_common::{REFUSE_ALL, REFUSE_HOLES, REFUSE_UNHELD};

use super::{is_refused, refused_now};
use crate::holes::locates_holes;
use crate::kernel::{
    Address, file_of_descriptor, file_of_request, inode_of_file, inode_of_mapping, locked_file, member,
};
use crate::maps::setting;

const SIGKILL: u32 = 9;

/// Stops a read or a page fault that looks up its pages.
///
/// Its tracepoints have `TP_PROTO(struct address_space *mapping, ...)` (include/trace/events/filemap.h).
#[raw_tracepoint]
fn lock_pages(ctx: RawTracePointContext) {
    end_reader(REFUSE_ALL, || inode_of_mapping(ctx.arg(0)));
}

/// Stops a read that continues, possibly after a wait.
///
/// Runs on entry to `generic_file_read_iter(struct kiocb *, ...)` and `shmem_file_read_iter`.
#[fentry]
fn lock_reading(ctx: FEntryContext) {
    end_reader(REFUSE_ALL, || inode_of_file(file_of_request(ctx.arg(0))?));
}

/// Stops a read that goes directly to the disk.
///
/// The tracepoint has `TP_PROTO(struct kiocb *iocb, ...)` (fs/iomap/trace.h).
#[raw_tracepoint]
fn lock_direct(ctx: RawTracePointContext) {
    end_reader(REFUSE_ALL, || inode_of_file(file_of_request(ctx.arg(0))?));
}

/// Stops a mapping or a splice.
///
/// Runs on entry to `mmap_region(struct file *, ...)` (mm/vma.c), `filemap_splice_read` and `shmem_file_splice_read`.
#[fentry]
fn lock_mapping(ctx: FEntryContext) {
    end_reader(REFUSE_ALL, || inode_of_file(ctx.arg(0)));
}

/// Stops a search for holes with `SEEK_DATA` or `SEEK_HOLE`.
///
/// Runs on entry to `__x64_sys_lseek(const struct pt_regs *)`.
#[fentry]
fn lock_seek(ctx: FEntryContext) {
    end_search(ctx.arg(0));
}

/// Kills the current process if its lseek(2) takes missing bytes for holes. `registers` is the call's `pt_regs`.
#[inline(always)]
pub(super) fn end_search(registers: Address) -> Option<()> {
    // The descriptor and `whence` are 32-bit arguments, so the upper halves of their registers are ignored.
    let whence: u32 = member(registers, setting!(offsets.third_argument))?;
    let offset: u64 = member(registers, setting!(offsets.second_argument))?;
    if !locates_holes(whence.into(), offset) {
        return None;
    }

    let descriptor: u32 = member(registers, setting!(offsets.first_argument))?;
    let inode = inode_of_file(file_of_descriptor(descriptor.into())?)?;
    kill_if_refused(inode, (refused_now() & (REFUSE_ALL | REFUSE_UNHELD)) | REFUSE_HOLES);
    Some(())
}

/// Kills the current process if one of the `refused` flags is in force, and applies to this inode.
///
/// `inode` is a closure, so that the inode is looked up only while some lock refuses something.
#[inline(always)]
pub(super) fn end_reader(refused: u64, inode: impl FnOnce() -> Option<Address>) {
    let refused = refused_now() & refused;
    if refused != 0
        && let Some(inode) = inode()
    {
        kill_if_refused(inode, refused);
    }
}

/// Kills the current process if a lock refuses it this inode under one of the `refused` flags.
#[inline(always)]
pub(super) fn kill_if_refused(inode: Address, refused: u64) {
    if locked_file(inode).is_some_and(|file| is_refused(&file, refused)) {
        // SAFETY: the helper takes no pointers.
        unsafe { bpf_send_signal(SIGKILL) };
    }
}
