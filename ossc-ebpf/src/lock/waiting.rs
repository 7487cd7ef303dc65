//! Kills readers that the lock's checks cannot refuse.
//!
//! A reader that was waiting inside a read when the fanotify group closed has passed the checks, and the kernel
//! lets it continue to the page cache, to the disk, or to its mapping. A reader that was waiting in open(2) may
//! search the file for holes, as cp(1) does, and would copy only zeros.

use aya_ebpf::{
    helpers::generated::{bpf_send_signal, bpf_send_signal_thread},
    macros::{fentry, raw_tracepoint},
    programs::{FEntryContext, RawTracePointContext},
};

use ossc_common::{REFUSE_ALL, REFUSE_UNHELD};

use super::{is_refused, refused_now};
use crate::holes::SEEKS;
use crate::kernel::{
    Address, current_task, file_of_descriptor, file_of_request, inode_of_file, inode_of_mapping, locked_file,
    member,
};
use crate::maps::setting;

const SIGKILL: u32 = 9;
const SIGBUS: u32 = 7;
/// The default action.
const SIG_DFL: u64 = 0;

/// TP_PROTO(struct address_space *mapping, ...), include/trace/events/filemap.h: a read has looked up its pages.
#[raw_tracepoint]
fn lock_pages(ctx: RawTracePointContext) {
    end_reader(REFUSE_ALL, || inode_of_mapping(ctx.arg(0)));
}

/// `generic_file_read_iter(struct kiocb *, ...)`, `shmem_file_read_iter`: a read continues, possibly after a wait.
#[fentry]
fn lock_reading(ctx: FEntryContext) {
    end_reader(REFUSE_ALL, || inode_of_file(file_of_request(ctx.arg(0))?));
}

/// TP_PROTO(struct kiocb *iocb, ...), fs/iomap/trace.h: a read goes to the disk.
#[raw_tracepoint]
fn lock_direct(ctx: RawTracePointContext) {
    end_reader(REFUSE_ALL, || inode_of_file(file_of_request(ctx.arg(0))?));
}

/// `mmap_region(struct file *, ...)`, mm/vma.c; also `filemap_splice_read` and `shmem_file_splice_read`.
#[fentry]
fn lock_mapping(ctx: FEntryContext) {
    end_reader(REFUSE_ALL, || inode_of_file(ctx.arg(0)));
}

/// `__x64_sys_lseek(const struct pt_regs *)`.
#[fentry]
fn lock_seek(ctx: FEntryContext) {
    let registers: Address = ctx.arg(0);

    // While the file is loading, its holes are bytes that have not arrived yet.
    end_reader(REFUSE_ALL | REFUSE_UNHELD, || {
        let whence: u64 = member(registers, setting!(offsets.third_argument))?;
        if !SEEKS.contains(&(whence & u64::from(u32::MAX))) {
            return None;
        }

        let descriptor: u64 = member(registers, setting!(offsets.first_argument))?;
        inode_of_file(file_of_descriptor(descriptor & u64::from(u32::MAX))?)
    });
}

/// Kills the current process if one of the `refused` flags applies to this inode.
#[inline(always)]
fn end_reader(refused: u64, inode: impl FnOnce() -> Option<Address>) {
    let refused = refused_now() & refused;
    if refused != 0 && inode().and_then(locked_file).is_some_and(|file| is_refused(&file, refused)) {
        // SAFETY: the helpers take no pointers.
        unsafe {
            // The thread runs no further instruction.
            if ends_by_sigbus().unwrap_or(false) {
                bpf_send_signal_thread(SIGBUS)
            } else {
                bpf_send_signal(SIGKILL)
            }
        };
    }
}

/// Whether SIGBUS kills the current thread immediately. The thread may block the signal, as the workers of io_uring
/// do, or handle it and return, as all Rust programs do.
fn ends_by_sigbus() -> Option<bool> {
    let task = current_task();
    let blocked: u64 = member(task, setting!(offsets.task_blocked))?;
    let handlers: Address = member(task, setting!(offsets.task_handlers))?;
    let handler: u64 = member(handlers, setting!(offsets.sigbus_handler))?;

    let is_blocked = blocked & (1 << (SIGBUS - 1)) != 0;
    Some(!is_blocked && handler == SIG_DFL)
}
