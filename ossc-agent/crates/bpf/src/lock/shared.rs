//! Lets many kernel locks share one set of eBPF programs.
//!
//! Each model directory has its own [kernel lock](crate::lock). But a kernel function has room for only 38 eBPF
//! programs, and each program slows down every process on the machine. So the locks share their programs.
//!
//! Each lock has a directory in /sys/fs/bpf. The programs and maps are *pinned* there, which means that a file keeps
//! each of them loaded. The directories of all sharing locks contain hard links to the same files. So the kernel
//! detaches the programs only when the last lock is removed.
//!
//! A lock's directory also contains *notes*. A note is a symbolic link whose target is a short text.
//!
//! User space controls a lock by sending "requests" (ioctl(2) calls) to its programs. The programs answer only for the
//! locks that are registered in their map `LOCKS`.
//!
//! In this file, the last argument of `get`, `set` and `insert` on a map holds flags, and is always 0.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use aya::maps::{Array, HashMap, Map, MapData, MapError};
use ossc_common::{
    Claims, LOCK_COUNT, LOCK_FILE_COUNT, LOCK_REFUSES, LOCKED_FILES_MAX, LOCKS_MAX, Lock, LockedFile,
    REFUSE_CLOSED, REFUSE_UNHELD,
};
use ossc_sys::file::FileSystem;
use ossc_sys::kernel_lock::{self, PinnedLock};

use super::LockError;
use crate::load;

/// The maps that are pinned, by their names in `ossc-ebpf/src/lock/tables.rs`.
pub(super) const MAPS: [&str; 3] = [STATE, LOCKS, FILES];
const STATE: &str = "LOCK_STATE";
pub(super) const LOCKS: &str = "LOCKS";
const FILES: &str = "LOCKED_FILES";
/// The name of the note that says how the programs are attached.
pub(super) const HOOKS: &str = "hooks";
/// The name of the note that holds the path of the model directory, as the lock's agent saw that path.
pub(super) const MODEL_DIR: &str = "model-dir";
/// The name of the note that identifies the lock's [`Variant`].
const VARIANT: &str = "variant";

/// The properties that determine a lock's programs. Two locks can share programs if they have the same variant, and
/// were created from the same compiled eBPF object.
#[derive(Debug, Clone, Copy)]
pub(super) struct Variant {
    pub(super) held: HeldCalls,
    pub(super) is_btrfs: bool,
}

impl Variant {
    pub(super) fn new(held: HeldCalls, model_dir: &File) -> Result<Self, LockError> {
        let is_btrfs = FileSystem::of(model_dir).map_err(LockError::ModelDir)? == FileSystem::Btrfs;
        Ok(Self { held, is_btrfs })
    }

    /// Returns a text that is equal for two locks if they can share programs. It includes a checksum of the eBPF
    /// object.
    fn name(self) -> String {
        format!(
            "{}-{:?}{}",
            ossc_sys::crc64::hex_id(load::OBJECT),
            self.held,
            if self.is_btrfs { "-btrfs" } else { "" }
        )
    }
}

/// Returns the existing locks whose programs a new lock can share. Such a lock must belong to this process's user. Its
/// programs must be of this variant, must still answer requests, and must have room for another lock.
pub(super) fn offers(variant: Variant) -> impl Iterator<Item = PinnedLock> {
    // There is room if another lock fits, and the map of files is less than half full.
    let has_room = |lock: &PinnedLock| -> Result<bool, MapError> {
        let state = state(lock)?;
        Ok(state.get(&LOCK_COUNT, 0)? < LOCKS_MAX.into()
            && state.get(&LOCK_FILE_COUNT, 0)? < (LOCKED_FILES_MAX / 2).into())
    };

    let name = PathBuf::from(variant.name());
    // An error only means that a lock is not offered. The new lock can still load its own programs.
    kernel_lock::all().unwrap_or_default().into_iter().filter(move |lock| {
        lock.is_own()
            && read_note(lock, VARIANT).is_some_and(|other| other == name)
            && has_room(lock).unwrap_or(false)
            && answers_requests(lock)
    })
}

/// Links the programs and maps of the lock `other` into the directory of the new lock `lock`.
pub(super) fn link(other: &PinnedLock, lock: &PinnedLock) -> Result<(), LockError> {
    let names = other.entry_names().map_err(LockError::List)?;
    // These two notes are left out, because `register` writes them for the new lock.
    for name in names.iter().filter(|name| ![MODEL_DIR, VARIANT].contains(&name.as_str())) {
        let path = lock.entry(name);
        fs::hard_link(other.entry(name), &path).map_err(|source| LockError::Pin { path, source })?;
    }

    // Another process may be removing `other`, so `names` might lack some entries. But a lock stops answering before
    // the first entry of its directory is removed. So if `other` still answers, the list of names was complete.
    if answers_requests(other) { Ok(()) } else { Err(LockError::NotShared(other.path().to_owned())) }
}

/// Makes a lock known to its programs, which answer its requests from then on.
pub(super) fn register(lock: &PinnedLock, variant: Variant, model_dir: &Path) -> Result<(), LockError> {
    write_note(lock, VARIANT, variant.name())?;
    write_note(lock, MODEL_DIR, std::path::absolute(model_dir).map_err(LockError::ModelDir)?)?;

    let mut state = state(lock)?;
    let count = state.get(&LOCK_COUNT, 0)?;
    let is_first_lock = count == 0;
    // Unless the group holds every access, the programs must also refuse the calls that the group cannot hold, even
    // while the agent runs. The two flags enable those checks. Locks that share programs have the same variant, so only
    // the first lock needs to set the flags.
    if is_first_lock && variant.held != HeldCalls::Accesses {
        state.set(LOCK_REFUSES, &(REFUSE_CLOSED | REFUSE_UNHELD), 0)?;
    }
    state.set(LOCK_COUNT, &(count + 1), 0)?;

    // The default value names no fanotify group yet.
    Ok(locks(lock)?.insert(&lock.id(), &Lock::default(), 0)?)
}

/// Whether any of the files that were added to a lock still exists. Fails for a lock that an earlier release of ossc
/// created, because such a lock pins no maps.
pub(super) fn has_files(lock: &PinnedLock) -> Result<bool, MapError> {
    let files = HashMap::<_, LockedFile, Claims>::try_from(open_pinned_map(lock, FILES)?)?;
    for entry in &files {
        let (_file, claims) = entry?;
        // Each claim names one lock to which the file was added.
        if claims.iter().any(|claim| claim.lock == lock.id()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the map of all locks that share their programs with this lock. The keys are the locks' ids.
pub(super) fn locks(lock: &PinnedLock) -> Result<HashMap<MapData, u64, Lock>, MapError> {
    HashMap::try_from(open_pinned_map(lock, LOCKS)?)
}

fn state(lock: &PinnedLock) -> Result<Array<MapData, u64>, MapError> {
    Array::try_from(open_pinned_map(lock, STATE)?)
}

fn open_pinned_map(lock: &PinnedLock, name: &str) -> Result<Map, MapError> {
    Map::from_map_data(MapData::from_pin(lock.entry(name))?)
}

/// Whether the programs still answer the requests of this lock.
fn answers_requests(lock: &PinnedLock) -> bool {
    // Ask an arbitrary question. Only the presence of an answer matters.
    lock.is_abandoned().is_ok_and(|answer| answer.is_some())
}

pub(super) fn write_note(lock: &PinnedLock, name: &str, text: impl AsRef<Path>) -> Result<(), LockError> {
    let path = lock.entry(name);
    symlink(text, &path).map_err(|source| LockError::Pin { path, source })
}

pub(super) fn read_note(lock: &PinnedLock, name: &str) -> Option<PathBuf> {
    fs::read_link(lock.entry(name)).ok()
}

/// The calls that the agent's fanotify group holds. They determine which incomplete files other processes may have
/// open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeldCalls {
    /// Only open(2) is held. So only the agent and its keeper have incomplete files open. No other process may read
    /// such a file.
    Opens,
    /// For most files, only open(2) is held, as with [`Self::Opens`]. But other processes are allowed to open some
    /// incomplete files. For those files, reads are held, while mappings are not.
    OpensAndReads,
    /// Other processes may have the files open. Each read and each mapping is held.
    Accesses,
}
