//! Carries out the agent's requests to the kernel lock, which protects incomplete files.
//!
//! The agent's fanotify group blocks ("holds") the readers of incomplete files. If that group closes, the readers would
//! see zeros, so the *lock* makes their calls fail instead. The group is called the lock's *guard*. A *claim* records
//! that one lock protects one file. A file has two claims while a new agent replaces the lock of an earlier agent.
//!
//! The agent sends a request by calling ioctl(2) on the file or the group in question. So no process id, inode number
//! or device number needs to be translated between namespaces. `ossc-common` describes each `LOCK_` request.

use aya_ebpf::{helpers::bpf_probe_read_user, macros::lsm, programs::LsmContext};
use ossc_common::{
    Claim, LOCK_ADD, LOCK_ADD_CLOSED, LOCK_ADD_READ_ONLY, LOCK_ADD_SPARSE, LOCK_DISABLE, LOCK_DONE,
    LOCK_EXEMPT, LOCK_FULL, LOCK_GUARD, LOCK_HELD_READS, LOCK_HOLDS_READS, LOCK_IS_ABANDONED, LOCK_IS_GUARD,
    LOCK_REMOVE, LOCK_REQUESTS, LOCK_WAS_MAPPED, Lock, LockedFile, REFUSE_ALL, REFUSE_CLOSED, REFUSE_HOLES,
    REFUSE_UNHELD, WAS_MAPPED,
};

use super::tables::{
    Group, LOCK_GROUPS, LOCKS, claims, exempt, insert_file, is_abandoned, lock, refused_now, remove_file,
};
use super::{EIO, event_bits, identify, is_refused};
use crate::holes::FIEMAP;
use crate::kernel::{Address, file_of_descriptor, inode_of_file, locked_file, private_data_of_file};

/// The ioctl(2) numbers that give a loop device its backing file (include/uapi/linux/loop.h).
const LOOP_SET_FD: u32 = 0x4c00;
const LOOP_CHANGE_FD: u32 = 0x4c06;
const LOOP_CONFIGURE: u32 = 0x4c0a;

/// Answers the agent's requests. Runs in `security_file_ioctl(struct file *, unsigned int cmd, unsigned long arg)`.
///
/// Also refuses two other ioctls on a protected file: searching it for holes, and attaching it to a loop device.
#[lsm]
fn lock_request(ctx: LsmContext) -> i32 {
    let request: u32 = ctx.arg(1);
    if u64::from(request) == FIEMAP {
        return if is_refused(&identify(ctx.arg(0)), refused_now() | REFUSE_HOLES) { EIO } else { 0 };
    }
    if matches!(request, LOOP_SET_FD | LOOP_CHANGE_FD | LOOP_CONFIGURE) && refused_now() != 0 {
        return if is_loop_refused(request, ctx.arg(2)).unwrap_or(false) { EIO } else { 0 };
    }
    if !is_request(request) {
        return 0;
    }

    // The kernel's verifier must see that the result is a negative errno.
    match answer(request, ctx.arg(2), ctx.arg(0), &identify(ctx.arg(0))) {
        Some(LOCK_DONE) => -LOCK_DONE,
        Some(_) => -LOCK_FULL,
        None => 0,
    }
}

/// Whether an ioctl is a request to a lock. These differ only in their lowest byte.
#[inline(always)]
pub(super) fn is_request(request: u32) -> bool {
    request & !0xff == LOCK_REQUESTS
}

/// Executes a request about `file`, and returns its errno. `None` if these programs have no lock with this id.
#[inline(always)]
pub(super) fn answer(request: u32, id: u64, file: Address, identity: &LockedFile) -> Option<i32> {
    // SAFETY: the kernel keeps the memory of an entry while a program runs.
    let lock = unsafe { &mut *LOCKS.get_ptr_mut(&id)? };
    // The hook can answer only with an errno, so success has an errno of its own.
    Some(if execute(request, id, lock, file, identity).is_some() { LOCK_DONE } else { LOCK_FULL })
}

/// Whether the new backing file of a loop device is refused. The device would read the file unnoticed by fanotify.
fn is_loop_refused(request: u32, argument: u64) -> Option<bool> {
    // The argument of `LOOP_CONFIGURE` points to a structure that begins with the descriptor. For the other requests,
    // the lower 32 bits of the argument are the descriptor.
    let descriptor = if request == LOOP_CONFIGURE {
        // SAFETY: the helper checks the address itself.
        unsafe { bpf_probe_read_user(argument as *const u32) }.ok()?.into()
    } else {
        argument & u64::from(u32::MAX)
    };

    let inode = inode_of_file(file_of_descriptor(descriptor)?)?;
    Some(is_refused(&locked_file(inode)?, refused_now()))
}

/// Executes a request to the lock `id`. Returns `None` if the request fails, or if it is a question whose answer is no.
#[inline(always)]
fn execute(request: u32, id: u64, lock: &mut Lock, file: Address, identity: &LockedFile) -> Option<()> {
    // The first four requests add a claim, and `when` says under which conditions the claim refuses the file. All
    // other requests return from here.
    let when = match request {
        LOCK_ADD => REFUSE_ALL,
        LOCK_ADD_CLOSED => REFUSE_ALL | REFUSE_CLOSED,
        LOCK_ADD_READ_ONLY => REFUSE_ALL | REFUSE_UNHELD,
        LOCK_ADD_SPARSE => REFUSE_ALL | REFUSE_HOLES,
        LOCK_EXEMPT => return exempt(id),
        LOCK_GUARD => return guard(id, lock, private_data_of_file(file)?),
        LOCK_HELD_READS => {
            lock.event_bits = event_bits(file)?;
            return Some(());
        }
        LOCK_HOLDS_READS => return (event_bits(file)? == lock.event_bits).then_some(()),
        LOCK_WAS_MAPPED => {
            let [earlier, later] = claims(identity)?;
            let was_mapped = |claim: &Claim| claim.lock == id && claim.when & WAS_MAPPED != 0;
            return (was_mapped(earlier) || was_mapped(later)).then_some(());
        }
        LOCK_REMOVE => {
            release(identity, id);
            return Some(());
        }
        LOCK_IS_GUARD => {
            return (private_data_of_file(file)? == lock.group && !is_abandoned(lock)).then_some(());
        }
        LOCK_IS_ABANDONED => return is_abandoned(lock).then_some(()),
        LOCK_DISABLE => return disable(id, *lock),
        _ => return None,
    };

    add(identity, Claim { lock: id, when })
}

/// Makes the fanotify group at this kernel address the lock's guard.
///
/// A later group may reuse the address. So each group also has a *token*, which is the id of its first lock.
#[inline(always)]
fn guard(id: u64, lock: &mut Lock, address: u64) -> Option<()> {
    // SAFETY: a torn read cannot happen on a u64.
    let known = unsafe { LOCK_GROUPS.get(&address) }.copied().filter(|group| group.token != 0);
    let Group { token, locks } = known.unwrap_or(Group { token: id, locks: 0 });

    match LOCK_GROUPS.get_ptr_mut(&address) {
        // SAFETY: the kernel keeps the memory of an entry while a program runs.
        Some(group) => unsafe { *group = Group { token, locks: locks + 1 } },
        None => LOCK_GROUPS.insert(&address, &Group { token, locks: 1 }, 0).ok()?,
    }

    lock.group = address;
    lock.token = token;
    Some(())
}

/// Removes the lock. If it was the last lock of its fanotify group, the group is no longer tracked.
#[inline(always)]
fn disable(id: u64, lock: Lock) -> Option<()> {
    LOCKS.remove(&id).ok()?;

    // SAFETY: the kernel keeps the memory of an entry while a program runs.
    let group = LOCK_GROUPS.get_ptr_mut(&lock.group).map(|group| unsafe { &mut *group });
    // With another token, the entry belongs to a later group at the same address.
    if let Some(group) = group.filter(|group| group.token == lock.token) {
        group.locks = group.locks.saturating_sub(1);
        if group.locks == 0 {
            let _ = LOCK_GROUPS.remove(&lock.group);
        }
    }
    Some(())
}

/// Adds a claim on a file.
///
/// The earlier claim stays until its lock is removed, because a new lock refuses nothing while its agent starts.
#[inline(always)]
fn add(file: &LockedFile, claim: Claim) -> Option<()> {
    let Some([earlier, later]) = claims(file) else { return insert_file(file, claim) };

    if earlier.lock == claim.lock {
        earlier.when = claim.when;
        return Some(());
    }

    // If the lock of the earlier claim is gone, move the later claim into its place instead of overwriting it.
    if later.lock != claim.lock && lock(earlier.lock).is_none() {
        *earlier = *later;
    }
    *later = claim;
    Some(())
}

/// Removes the claim of the lock `id`, and the file's entry if no live lock claims it.
#[inline(always)]
fn release(file: &LockedFile, id: u64) {
    let Some([earlier, later]) = claims(file) else { return };

    // The lock id 0 marks an unused claim.
    if earlier.lock == id {
        earlier.lock = 0;
    }
    if later.lock == id {
        later.lock = 0;
    }

    if lock(earlier.lock).is_none() && lock(later.lock).is_none() {
        remove_file(file);
    }
}
