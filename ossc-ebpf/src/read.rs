//! Traces read system calls on watched files. These are read(2), pread64(2), readv(2), preadv(2) and preadv2(2). They
//! are recorded at entry, so that the requested range is known even if the reader then has to wait for it. Each call
//! gives one record, whatever it returns.

use aya_ebpf::{helpers::bpf_probe_read_user, macros::tracepoint, programs::TracePointContext};
use ossc_common::KIND_READ;

use crate::filter::{Thread, watched};
use crate::kernel::{Address, file_of_descriptor, inode_of_file, position_of_file};
use crate::maps::{Call, send};
use crate::syscall::{argument, int_argument};
use crate::{paths, stall};

/// Maximum number of buffers of a vectored read whose lengths are summed. Model loaders use only a few.
const BUFFERS_MAX: usize = 32;

/// The offset that makes preadv2(2) read at the file's current position.
const AT_POSITION: u64 = u64::MAX;

/// `struct iovec` of include/uapi/linux/uio.h.
#[repr(C)]
#[derive(Clone, Copy)]
struct Buffer {
    _base: u64,
    length: u64,
}

#[tracepoint]
pub(crate) fn read_enter(ctx: TracePointContext) -> Option<()> {
    record(&ctx, AT_POSITION, || argument::<2>(&ctx))
}

#[tracepoint]
pub(crate) fn pread_enter(ctx: TracePointContext) -> Option<()> {
    record(&ctx, argument::<3>(&ctx), || argument::<2>(&ctx))
}

#[tracepoint]
pub(crate) fn readv_enter(ctx: TracePointContext) -> Option<()> {
    record(&ctx, AT_POSITION, || total(argument::<1>(&ctx), argument::<2>(&ctx)))
}

/// The second half of the offset, argument 4, matters on 32-bit machines only (`pos_from_hilo`, fs/read_write.c).
#[tracepoint]
pub(crate) fn preadv_enter(ctx: TracePointContext) -> Option<()> {
    record(&ctx, argument::<3>(&ctx), || total(argument::<1>(&ctx), argument::<2>(&ctx)))
}

/// Reports a read of a watched file. `length` is evaluated last, because it may need many memory reads, and most
/// calls do not read a watched file.
#[inline(always)]
fn record(ctx: &TracePointContext, offset: u64, length: impl FnOnce() -> u64) -> Option<()> {
    let thread = Thread::current_target()?;
    let file: Address = file_of_descriptor(int_argument::<0>(ctx))?;
    let inode = inode_of_file(file)?;
    let file_id = watched(inode).or_else(|| paths::watch_if_in_memory(file, inode))?;

    let mut record = thread.record(file_id, KIND_READ);
    record.offset = if offset == AT_POSITION { position_of_file(file)? } else { offset };
    record.length = length();

    if record.length > 0 {
        let end = record.offset.wrapping_add(record.length);
        let began_ns = if stall::is_timed(inode) { record.at_ns } else { 0 };
        stall::remember(thread, Call { inode: inode as u64, begin: record.offset, end, began_ns });
        send(&record);
    }
    Some(())
}

/// Sums the lengths of `count` buffers, whose list is at the address `list` in user memory.
fn total(list: u64, count: u64) -> u64 {
    let mut sum = 0_u64;
    for index in 0..BUFFERS_MAX {
        if index as u64 >= count {
            break;
        }

        let address = (list as *const Buffer).wrapping_add(index);
        // SAFETY: the helper checks the address itself.
        match unsafe { bpf_probe_read_user(address) } {
            Ok(buffer) => sum = sum.wrapping_add(buffer.length),
            Err(_) => break,
        }
    }
    sum
}
