//! Reports searches for holes in watched files, by lseek(2) or `FS_IOC_FIEMAP`.
//!
//! All processes are observed, because programs that copy or archive files are rarely targets. Only files with a
//! fanotify permission mark are reported: their holes are bytes that have not arrived yet.

use aya_ebpf::{macros::tracepoint, programs::TracePointContext};
use ossc_common::KIND_HOLES;

use crate::filter::{Thread, watched};
use crate::kernel::{file_of_descriptor, inode_of_file, is_gated};
use crate::maps::{send, setting};
use crate::syscall::int_argument;

/// `SEEK_DATA` and `SEEK_HOLE` (include/uapi/linux/fs.h).
pub(crate) const SEEKS: [u64; 2] = [3, 4];
/// `FS_IOC_FIEMAP` (include/uapi/linux/fs.h).
pub(crate) const FIEMAP: u64 = 0xc020_660b;

#[tracepoint]
pub(crate) fn lseek_enter(ctx: TracePointContext) -> Option<()> {
    let whence = int_argument::<2>(&ctx);
    if SEEKS.contains(&whence) { record(&ctx) } else { None }
}

#[tracepoint]
pub(crate) fn ioctl_enter(ctx: TracePointContext) -> Option<()> {
    let request = int_argument::<1>(&ctx);
    if request == FIEMAP { record(&ctx) } else { None }
}

fn record(ctx: &TracePointContext) -> Option<()> {
    let thread = Thread::current();
    let descriptor = int_argument::<0>(ctx);
    let inode = inode_of_file(file_of_descriptor(descriptor)?)?;
    let file = watched(inode)?;

    if thread.tgid() != setting!(own_tgid) && is_gated(inode) {
        send(&thread.record(file, KIND_HOLES));
    }
    Some(())
}
