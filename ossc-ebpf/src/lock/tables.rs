//! The maps of the locks, and the decision whether a file is refused.
//!
//! All locks that share these programs share these maps. Entries that refer to a lock which is not in [`LOCKS`] are
//! ignored, and freed with the maps.

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    helpers::bpf_get_current_pid_tgid,
    macros::map,
    maps::{Array, HashMap},
};
use ossc_common::{
    Claim, Claims, LOCK_FILE_COUNT, LOCK_PROCESSES_MAX, LOCK_REFUSES, LOCK_SLOTS, LOCKED_FILES_MAX,
    LOCKS_MAX, Lock, LockedFile, REFUSE_ALL, REFUSE_UNHELD,
};

use crate::kernel::{Address, current_task, member};
use crate::maps::setting;

/// State that all locks share, indexed by the `LOCK_` slot constants.
#[map]
static LOCK_STATE: Array<u64> = Array::with_max_entries(LOCK_SLOTS, 0);

/// The locks by their ids. User space adds them.
#[map]
pub(super) static LOCKS: HashMap<u64, Lock> = HashMap::with_max_entries(LOCKS_MAX, BPF_F_NO_PREALLOC);

/// The open fanotify groups of the locks, by kernel address.
#[map]
pub(super) static LOCK_GROUPS: HashMap<u64, Group> = HashMap::with_max_entries(LOCKS_MAX, BPF_F_NO_PREALLOC);

/// Incomplete files.
#[map]
pub(super) static LOCKED_FILES: HashMap<LockedFile, Claims> =
    HashMap::with_max_entries(LOCKED_FILES_MAX, BPF_F_NO_PREALLOC);

/// Exempt processes, by lock id and process id. The value is the process's start time, because ids are reused.
#[map]
static LOCK_EXEMPTS: HashMap<[u64; 2], u64> =
    HashMap::with_max_entries(LOCK_PROCESSES_MAX, BPF_F_NO_PREALLOC);

/// A fanotify group that holds readers.
#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct Group {
    /// The id of its first lock, which distinguishes the group from a later one at the same address.
    pub(super) token: u64,
    /// The number of locks that it guards.
    pub(super) locks: u64,
}

/// Returns those of the `refused` flags that deny this file to the current process; 0 if access is allowed.
/// `event_bits` are those of the descriptor that is being read, or 0.
#[inline(always)]
pub(super) fn refusals(file: &LockedFile, refused: u64, event_bits: u64) -> u64 {
    // SAFETY: a torn read cannot happen on a u64.
    let Some([earlier, later]) = (unsafe { LOCKED_FILES.get(file) }) else { return 0 };
    refusals_of(earlier.lock, earlier.when & refused, event_bits)
        | refusals_of(later.lock, later.when & refused, event_bits)
}

/// Returns those of the `refused` flags that the lock `id` applies to the current process.
#[inline(never)]
fn refusals_of(id: u64, mut refused: u64, event_bits: u64) -> u64 {
    let Some(lock) = lock(id) else { return 0 };

    if !is_abandoned(&lock) {
        refused &= !REFUSE_ALL;
    }
    if event_bits != 0 && event_bits == lock.event_bits {
        refused &= !REFUSE_UNHELD;
    }

    if refused == 0 || is_exempt(id) { 0 } else { refused }
}

/// The lock with this id, unless it was disabled.
#[inline(always)]
pub(super) fn lock(id: u64) -> Option<Lock> {
    // SAFETY: a torn read cannot happen on a u64.
    unsafe { LOCKS.get(id) }.copied()
}

/// Whether no fanotify group holds the readers of the lock's files.
#[inline(always)]
pub(super) fn is_abandoned(lock: &Lock) -> bool {
    // SAFETY: as above.
    unsafe { LOCK_GROUPS.get(lock.group) }.is_none_or(|group| group.token != lock.token)
}

/// Returns the claims on a file. They must be changed in place: if the entry were replaced, a concurrent reader
/// could see reused memory.
#[inline(always)]
pub(super) fn claims(file: &LockedFile) -> Option<&'static mut Claims> {
    // SAFETY: the kernel keeps the memory of an entry while a program runs.
    LOCKED_FILES.get_ptr_mut(file).map(|claims| unsafe { &mut *claims })
}

/// Adds a file that no lock claims yet.
#[inline(always)]
pub(super) fn insert_file(file: &LockedFile, claim: Claim) -> Option<()> {
    LOCKED_FILES.insert(file, [claim, Claim { lock: 0, when: 0 }], 0).ok()?;
    set_slot(LOCK_FILE_COUNT, slot(LOCK_FILE_COUNT) + 1);
    Some(())
}

/// Removes a file from all locks.
#[inline(always)]
pub(super) fn remove_file(file: &LockedFile) {
    if LOCKED_FILES.remove(file).is_ok() {
        set_slot(LOCK_FILE_COUNT, slot(LOCK_FILE_COUNT).saturating_sub(1));
    }
}

/// Exempts the current process from the lock `id`.
#[inline(always)]
pub(super) fn exempt(id: u64) -> Option<()> {
    LOCK_EXEMPTS.insert([id, process()], process_start()?, 0).ok()
}

#[inline(always)]
fn is_exempt(id: u64) -> bool {
    // SAFETY: a torn read cannot happen on a u64.
    let started = unsafe { LOCK_EXEMPTS.get([id, process()]) }.copied();
    started.is_some() && started == process_start()
}

/// The id of the current process.
#[inline(always)]
fn process() -> u64 {
    bpf_get_current_pid_tgid() >> 32
}

/// The start time of the current process's main thread.
#[inline(always)]
fn process_start() -> Option<u64> {
    let leader: Address = member(current_task(), setting!(offsets.task_leader))?;
    member(leader, setting!(offsets.task_started))
}

/// The `REFUSE_` flags that any of the locks may apply.
#[inline(always)]
pub(super) fn refused_now() -> u64 {
    slot(LOCK_REFUSES)
}

#[inline(always)]
fn slot(slot: u32) -> u64 {
    LOCK_STATE.get(slot).copied().unwrap_or(0)
}

#[inline(always)]
pub(super) fn set_slot(slot: u32, value: u64) {
    if let Some(place) = LOCK_STATE.get_ptr_mut(slot) {
        // SAFETY: a slot of an array, which stays; a torn write cannot happen on a u64.
        unsafe { *place = value };
    }
}
