//! Reports programs that search incomplete model files for holes, by lseek(2) or `FS_IOC_FIEMAP`.
//!
//! A file that is being downloaded is sparse: its holes are the bytes that have not arrived yet. A read of these bytes
//! is blocked by fanotify until they arrive. But a program that copies or archives files may skip the holes without
//! reading them, and would then produce a copy with zeros. The module `lock` stops such a program, and these reports
//! let the agent say why.
//!
//! All processes are observed, because such a program is rarely among the processes that ossc traces. A search is
//! reported only if user space has registered the file (it is *watched*), and the file has a fanotify permission mark
//! (it is *gated*).

use aya_ebpf::{macros::tracepoint, programs::TracePointContext};
use ossc_common::KIND_HOLES;

use crate::filter::{Thread, watched};
use crate::kernel::{file_of_descriptor, inode_of_file, is_gated};
use crate::maps::send;
use crate::syscall::{argument, int_argument};

/// `SEEK_DATA` and `SEEK_HOLE` (include/uapi/linux/fs.h).
const SEEK_DATA: u64 = 3;
const SEEK_HOLE: u64 = 4;
/// `FS_IOC_FIEMAP` (include/uapi/linux/fs.h).
pub(crate) const FIEMAP: u64 = 0xc020_660b;

/// Whether an lseek(2) lets a program skip holes.
///
/// `SEEK_HOLE` from the beginning only tells whether a file has a hole at all, and not where that hole ends. This is how
/// ossc's own commands recognize an incomplete file.
#[inline(always)]
pub(crate) fn locates_holes(whence: u64, offset: u64) -> bool {
    whence == SEEK_DATA || (whence == SEEK_HOLE && offset != 0)
}

#[tracepoint]
pub(crate) fn lseek_enter(ctx: TracePointContext) -> Option<()> {
    let whence = int_argument::<2>(&ctx);
    if locates_holes(whence, argument::<1>(&ctx)) { record(&ctx) } else { None }
}

#[tracepoint]
pub(crate) fn ioctl_enter(ctx: TracePointContext) -> Option<()> {
    let request = int_argument::<1>(&ctx);
    if request == FIEMAP { record(&ctx) } else { None }
}

/// Reports the current call, if its first argument is the descriptor of a watched and gated file.
///
/// The result has no meaning. It is an `Option` only so that `?` can end the function early.
fn record(ctx: &TracePointContext) -> Option<()> {
    let thread = Thread::current();
    let descriptor = int_argument::<0>(ctx);
    let inode = inode_of_file(file_of_descriptor(descriptor)?)?;
    let file = watched(inode)?;

    // The agent's own searches are not reported.
    if !thread.is_agent() && is_gated(inode) {
        send(&thread.record(file, KIND_HOLES));
    }
    Some(())
}
