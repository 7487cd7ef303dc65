//! Carries out a lock with tracepoints alone, where programs at kernel functions are forbidden.
//!
//! A program at a tracepoint cannot make a call fail. So these programs kill a process before its call returns, if that
//! call has opened, cloned or searched a file that a lock refuses. Reads and mappings through a descriptor that was
//! already open are left to the module `waiting`.
//!
//! No tracepoint reports the end of a fanotify group. So the agent takes a shared flock(2) on the group's descriptor. The
//! kernel removes that flock when the last duplicate is closed, and only then releases the group's readers (`__fput`,
//! fs/file_table.c).

use aya_ebpf::{
    helpers::bpf_probe_read_user,
    macros::{map, raw_tracepoint},
    maps::Array,
    programs::RawTracePointContext,
};
use ossc_common::{LOCK_ANSWER_SLOTS, REFUSE_ALL, REFUSE_HOLES};

use super::requests::{answer, is_request};
use super::waiting::{end_reader, end_search, kill_if_refused};
use super::{forget_group, refused_now};
use crate::holes::FIEMAP;
use crate::kernel::{Address, current_task, file_of_descriptor, inode_of_file, locked_file, member};
use crate::maps::setting;

/// `F_UNLCK` (include/uapi/asm-generic/fcntl.h).
const UNLOCK: u8 = 2;
/// `FMODE_PATH` (include/linux/fs.h): the descriptor cannot be read.
const PATH_ONLY: u32 = 1 << 14;
/// The ioctl(2) numbers that share the blocks of another file (include/uapi/linux/fs.h).
const FICLONE: u32 = 0x4004_9409;
const FICLONERANGE: u32 = 0x4020_940d;
/// The name of ossc's commands, with its final zero.
const OWN_NAME: [u8; 11] = *b"ossc-agent\0";

/// The answers to requests. See [`LOCK_ANSWER_SLOTS`].
#[map]
static LOCK_ANSWERS: Array<u64> = Array::with_max_entries(LOCK_ANSWER_SLOTS, 0);

/// Notices the end of a fanotify group.
///
/// The tracepoint `flock_lock_inode` has `TP_PROTO(struct inode *, struct file_lock *, int)` (include/trace/events/filelock.h).
#[raw_tracepoint]
fn lock_unlocked(ctx: RawTracePointContext) {
    let flock: Address = ctx.arg(1);
    if member::<u8>(flock, setting!(offsets.flock_type)) == Some(UNLOCK)
        && let Some(file) = member(flock, setting!(offsets.flock_file))
    {
        forget_group(file);
    }
}

/// Examines a system call that is about to return, possibly after a wait.
///
/// The tracepoint `sys_exit` has `TP_PROTO(struct pt_regs *, long result)` (include/trace/events/syscalls.h).
#[raw_tracepoint]
fn lock_return(ctx: RawTracePointContext) {
    let registers: Address = ctx.arg(0);
    let Some(call) = member::<u32>(registers, setting!(offsets.call_number)) else { return };

    if call == setting!(calls.ioctl) {
        on_ioctl(registers);
    } else if call == setting!(calls.lseek) {
        end_search(registers);
    } else {
        end_reader(REFUSE_ALL, || inode_of_file(exposed_file(call, registers, ctx.arg(1))?));
    }
}

/// The file whose bytes a call has made available without a look at the page cache, if any.
#[inline(always)]
fn exposed_file(call: u32, registers: Address, result: u64) -> Option<Address> {
    if call == setting!(calls.copy_file_range) {
        return first_argument(registers);
    }

    let [open, open_at, open_at_2, open_by_handle] = setting!(calls.opens);
    if call != open && call != open_at && call != open_at_2 && call != open_by_handle {
        return None;
    }
    // As an unsigned number, an error is beyond the last descriptor.
    let file = file_of_descriptor(result)?;
    let mode: u32 = member(file, setting!(offsets.file_mode))?;
    if mode & PATH_ONLY != 0 || is_own_command()? { None } else { Some(file) }
}

/// Whether the current process is a command of ossc. Those open a file to find out whether it is incomplete, and must
/// live to report that.
#[inline(always)]
fn is_own_command() -> Option<bool> {
    let leader: Address = member(current_task(), setting!(offsets.task_leader))?;
    let name: [u8; OWN_NAME.len()] = member(leader, setting!(offsets.task_name))?;
    Some(name.iter().zip(OWN_NAME).all(|(found, own)| *found == own))
}

#[inline(always)]
#[expect(
    clippy::cast_possible_truncation,
    reason = "the kernel takes the lower halves of requests and descriptors"
)]
fn on_ioctl(registers: Address) -> Option<()> {
    let tagged_request: u64 = member(registers, setting!(offsets.second_argument))?;
    let argument: u64 = member(registers, setting!(offsets.third_argument))?;
    let request = tagged_request as u32;

    if is_request(request) {
        return on_request(request, (tagged_request >> 32) as u32, argument, first_argument(registers)?);
    }

    let abandoned = refused_now() & REFUSE_ALL;
    let (file, refused) = match request {
        FICLONE => (file_of_descriptor((argument as u32).into())?, abandoned),
        FICLONERANGE => {
            // SAFETY: the helper checks the address itself. The structure there begins with the descriptor.
            let descriptor = unsafe { bpf_probe_read_user(argument as *const u32) }.ok()?;
            (file_of_descriptor(descriptor.into())?, abandoned)
        }
        _ if u64::from(request) == FIEMAP => (first_argument(registers)?, abandoned | REFUSE_HOLES),
        _ => return None,
    };
    kill_if_refused(inode_of_file(file)?, refused);
    Some(())
}

/// Executes a request to the lock `id`, and stores the answer under `tag`.
#[inline(always)]
fn on_request(request: u32, tag: u32, id: u64, file: Address) -> Option<()> {
    // SAFETY: a slot of an array, which stays; a torn access cannot happen on a u64.
    let slot = unsafe { &mut *LOCK_ANSWERS.get_ptr_mut(tag % LOCK_ANSWER_SLOTS)? };
    // Several copies of this program are attached, and one may have answered already.
    if *slot >> 32 == u64::from(tag) {
        return None;
    }

    let errno = answer(request, id, file, &locked_file(inode_of_file(file)?)?)?;
    *slot = (u64::from(tag) << 32) | u64::from(errno.cast_unsigned());
    Some(())
}

/// The `struct file` of a call whose first argument is a descriptor.
#[inline(always)]
fn first_argument(registers: Address) -> Option<Address> {
    file_of_descriptor(member::<u32>(registers, setting!(offsets.first_argument))?.into())
}
