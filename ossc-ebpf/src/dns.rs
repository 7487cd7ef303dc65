//! Reports the DNS messages of target threads, so that a trace can name hosts.
//!
//! These are the calls that the resolver of the GNU C library uses. A message is recognised by its header, and user
//! space checks the rest.

use aya_ebpf::{
    helpers::{bpf_probe_read_user, generated},
    macros::tracepoint,
    programs::TracePointContext,
};
use ossc_common::{KIND_DNS, LOST_RECORDS};

use crate::filter::{NO_FILE, Thread, now_ns};
use crate::maps::{LongRecord, RECORDS, count_loss, wake};
use crate::syscall::{argument, result};
use crate::threads;

/// Length of the header of a message (RFC 1035, section 4.1.1).
const HEADER_BYTES: usize = 12;
/// The bits of the header's third byte that contain the opcode, which is 0 for a query and its response.
const OPCODE: u8 = 0x78;
/// Maximum number of bytes that are reported of a message. It also serves as a bit mask.
const REPORTED_MAX: u64 = 0xff;
/// Offset of `msg_iov` in a `struct mmsghdr` (include/linux/socket.h).
const FIRST_BUFFER: u64 = 16;

#[tracepoint]
pub(crate) fn sendto_enter(ctx: TracePointContext) -> Option<()> {
    threads::current()?;
    report(argument::<1>(&ctx), argument::<2>(&ctx))
}

/// The resolver sends its queries for IPv4 and IPv6 in one call. Both contain the same name.
#[tracepoint]
pub(crate) fn sendmmsg_enter(ctx: TracePointContext) -> Option<()> {
    threads::current()?;

    let buffers: u64 = read_user(argument::<1>(&ctx).wrapping_add(FIRST_BUFFER))?;
    let [address, length]: [u64; 2] = read_user(buffers)?;
    report(address, length)
}

#[tracepoint]
pub(crate) fn recvfrom_enter(ctx: TracePointContext) -> Option<()> {
    threads::current()?.receive_buffer = argument::<1>(&ctx);
    Some(())
}

#[tracepoint]
pub(crate) fn recvfrom_exit(ctx: TracePointContext) -> Option<()> {
    report(threads::current()?.receive_buffer, result(&ctx)?)
}

/// Reports a buffer in user memory if it begins like a DNS message with one question.
#[inline(always)]
fn report(address: u64, length: u64) -> Option<()> {
    if length <= HEADER_BYTES as u64 {
        return None;
    }
    let header: [u8; HEADER_BYTES] = read_user(address)?;
    if !matches!(header, [_, _, flags, _, 0, 1, 0, _, 0, _, 0, _] if flags & OPCODE == 0) {
        return None;
    }

    let Some(mut entry) = RECORDS.reserve::<LongRecord>(0) else {
        count_loss(LOST_RECORDS);
        return None;
    };

    // The verifier needs the mask to know the bound, and the volatile read keeps the compiler from removing it.
    let length = length.min(REPORTED_MAX);
    // SAFETY: the pointer is that of a local variable.
    let length = unsafe { (&raw const length).read_volatile() } & REPORTED_MAX;

    // SAFETY: the entry is reserved for this program, and any bytes are a valid one.
    let LongRecord { record, bytes } = unsafe { entry.assume_init_mut() };
    *record = Thread::current().record(NO_FILE, KIND_DNS);
    record.length = length;
    // SAFETY: the buffer is longer than `REPORTED_MAX`, and the helper checks the address itself.
    unsafe { generated::bpf_probe_read_user(bytes.as_mut_ptr().cast(), length as u32, address as *const _) };

    entry.submit(wake(now_ns()).into());
    Some(())
}

#[inline(always)]
fn read_user<T>(address: u64) -> Option<T> {
    // SAFETY: the helper checks the address itself.
    unsafe { bpf_probe_read_user(address as *const T) }.ok()
}
