//! Reports open(2), openat(2) and openat2(2) of a watched file.
//!
//! One program serves the exit tracepoints of all three calls. Only the resulting descriptor identifies the inode,
//! because a path may cross links and mounts. The raw `sys_exit` tracepoint would not need tracefs, but would run
//! for every system call of every process.

use aya_ebpf::{macros::tracepoint, programs::TracePointContext};
use aya_log_ebpf::debug;
use ossc_common::KIND_OPEN;

use crate::filter::{Thread, watched};
use crate::kernel::{file_of_descriptor, inode_of_file};
use crate::maps::send;
use crate::{paths, syscall};

#[tracepoint]
pub(crate) fn open_exit(ctx: TracePointContext) -> Option<()> {
    paths::exit(&ctx);

    let descriptor = syscall::result(&ctx)?;
    let thread = Thread::current_target()?;
    let inode = inode_of_file(file_of_descriptor(descriptor)?)?;
    let file = watched(inode)?;

    let record = thread.record(file, KIND_OPEN);
    send(&record);
    debug!(&ctx, "process {} thread {} opened file {}", record.tgid, record.tid, file);
    Some(())
}
