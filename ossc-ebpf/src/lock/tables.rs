//! Holds the state of the kernel locks, and decides whether to refuse a file.
//!
//! The agent shows a model's files before it has downloaded them. Its fanotify group blocks ("holds") each reader until
//! the bytes have arrived. If the group is closed, for example by a crash, readers would continue and read zeros. A
//! *lock* makes such accesses fail instead. Each lock *claims* the incomplete files of one model directory.
//!
//! Many locks use the same eBPF programs, and therefore the same maps. When a lock is removed from [`LOCKS`], its
//! entries in the other maps may stay behind. The programs ignore those entries.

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

/// Counters and flags that all locks share. The indexes are constants such as `LOCK_FILE_COUNT`.
#[map]
static LOCK_STATE: Array<u64> = Array::with_max_entries(LOCK_SLOTS, 0);

/// The locks by their ids. User space adds them.
#[map]
pub(super) static LOCKS: HashMap<u64, Lock> = HashMap::with_max_entries(LOCKS_MAX, BPF_F_NO_PREALLOC);

/// The open fanotify groups of the locks, by kernel address.
#[map]
pub(super) static LOCK_GROUPS: HashMap<u64, Group> = HashMap::with_max_entries(LOCKS_MAX, BPF_F_NO_PREALLOC);

/// The incomplete files, each with the claims of up to two locks.
#[map]
pub(super) static LOCKED_FILES: HashMap<LockedFile, Claims> =
    HashMap::with_max_entries(LOCKED_FILES_MAX, BPF_F_NO_PREALLOC);

/// The processes that a lock never refuses, such as its agent. The key is the lock's id and the process id.
///
/// The value is the process's start time, because process ids are reused.
#[map]
static LOCK_EXEMPTS: HashMap<[u64; 2], u64> =
    HashMap::with_max_entries(LOCK_PROCESSES_MAX, BPF_F_NO_PREALLOC);

/// A fanotify group that holds readers.
#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct Group {
    /// Distinguishes this group from a later group at the same address. The value is the id of the group's first lock.
    pub(super) token: u64,
    /// The number of locks whose readers this group holds.
    pub(super) locks: u64,
}

/// Returns the reasons for refusing this file to the current process, as `REFUSE_` flags. 0 allows the access.
///
/// Only the flags in `refused` are considered. `event_bits` say for which accesses the descriptor sends fanotify
/// events. They are 0 if they are unknown or do not matter.
#[inline(always)]
pub(super) fn refusals(file: &LockedFile, refused: u64, event_bits: u64) -> u64 {
    // SAFETY: a torn read cannot happen on a u64.
    // A file has two claims while an agent replaces the lock of an earlier agent. A claim's `when` lists the flags
    // under which its lock refuses the file.
    let Some([earlier, later]) = (unsafe { LOCKED_FILES.get(file) }) else { return 0 };
    refusals_of(earlier.lock, earlier.when & refused, event_bits)
        | refusals_of(later.lock, later.when & refused, event_bits)
}

/// Returns those of the `refused` flags that the lock `id` applies to the current process.
#[inline(never)]
fn refusals_of(id: u64, mut refused: u64, event_bits: u64) -> u64 {
    let Some(lock) = lock(id) else { return 0 };

    // `REFUSE_ALL` applies only when no group holds the readers.
    if !is_abandoned(&lock) {
        refused &= !REFUSE_ALL;
    }
    // The group holds the reads of this descriptor, so they cannot return zeros.
    if event_bits != 0 && event_bits == lock.event_bits {
        refused &= !REFUSE_UNHELD;
    }

    if refused == 0 || is_exempt(id) { 0 } else { refused }
}

/// The lock with this id, unless it was disabled.
#[inline(always)]
pub(super) fn lock(id: u64) -> Option<Lock> {
    // SAFETY: a torn read cannot happen on a u64.
    unsafe { LOCKS.get(&id) }.copied()
}

/// Whether no fanotify group holds the readers of the lock's files.
#[inline(always)]
pub(super) fn is_abandoned(lock: &Lock) -> bool {
    // SAFETY: as above.
    unsafe { LOCK_GROUPS.get(&lock.group) }.is_none_or(|group| group.token != lock.token)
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
    // The second claim is unused, which the lock id 0 expresses.
    LOCKED_FILES.insert(file, &[claim, Claim { lock: 0, when: 0 }], 0).ok()?;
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
    LOCK_EXEMPTS.insert(&[id, process()], &process_start()?, 0).ok()
}

#[inline(always)]
fn is_exempt(id: u64) -> bool {
    // SAFETY: a torn read cannot happen on a u64.
    let started = unsafe { LOCK_EXEMPTS.get(&[id, process()]) }.copied();
    started.is_some() && started == process_start()
}

/// The id of the current process. The helper returns it in the upper half, and the thread id in the lower half.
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
