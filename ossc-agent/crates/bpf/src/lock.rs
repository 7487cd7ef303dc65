//! Locks incomplete files in the kernel. The eBPF programs fail their readers when no process holds them any more. They
//! are pinned in /sys/fs/bpf, and work when agent, keeper and container are gone.
//!
//! `agent` creates a lock for its model directory before the first incomplete file is visible, adds each of these
//! files, and removes the lock with the last one. The fanotify group holds readers as long as any process keeps a
//! descriptor of it open; the programs see when the last one closes. `ossc-ebpf/src/lock.rs` says how readers fail
//! then.
//!
//! An agent that finds a lock calls `ossc_sys::kernel_lock::exempt` before it opens a file, and replaces the lock when
//! its own fanotify group holds the readers. Locks share their programs (`shared`), and `leftovers` removes those that
//! no agent will replace.

mod error;
mod leftovers;
mod programs;
mod shared;

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use ossc_common::{
    LOCK_ADD, LOCK_ADD_CLOSED, LOCK_ADD_READ_ONLY, LOCK_EXEMPT, LOCK_GUARD, LOCK_HELD_READS,
    LOCK_HOLDS_READS, LOCK_REMOVE, LOCK_WAS_MAPPED,
};
pub use shared::HeldCalls;
use shared::Variant;

pub use error::LockError;
pub use leftovers::Leftovers;
use leftovers::remove;
use ossc_sys::kernel_lock::{self, PinnedLock};
use programs::Hooks;

/// The lock of a model directory, as its agent uses it. It stays when this is dropped.
#[derive(Debug)]
pub struct KernelLock {
    pinned: PinnedLock,
    held: HeldCalls,
}

impl KernelLock {
    /// Creates a lock without files. The files that are added later are refused as soon as `group` is closed.
    ///
    /// # Errors
    /// The kernel refuses it, or there is no place for it.
    pub fn new(model_dir: &Path, group: BorrowedFd<'_>, held: HeldCalls) -> Result<Self, LockError> {
        if !kernel_lock::has_file_system().is_ok_and(|is_mounted| is_mounted) {
            return Err(LockError::NoFileSystem);
        }

        let directory = File::open(model_dir).map_err(LockError::ModelDir)?;
        let variant = Variant::new(held, &directory)?;

        // Creates the lock's directory, fills it with `add_programs`, and activates the lock.
        let start = |add_programs: &dyn Fn(&PinnedLock) -> Result<(), LockError>| {
            let id = random().map_err(LockError::Id)?;
            let lock = Self { pinned: PinnedLock::create(model_dir, id).map_err(LockError::Create)?, held };
            let started = add_programs(&lock.pinned)
                .and_then(|()| shared::register(&lock.pinned, variant, model_dir))
                .and_then(|()| lock.request(directory.as_fd(), LOCK_EXEMPT))
                .and_then(|()| lock.request(group, LOCK_GUARD));

            if let Err(error) = started {
                // The first error is the one to report.
                lock.remove().ok();
                return Err(error);
            }
            Ok(lock)
        };

        // Of agents that start together, one attaches programs, and the others find them.
        let share = || {
            let exclusion = kernel_lock::exclude_others();
            let lock =
                shared::offers(variant).find_map(|other| start(&|lock| shared::link(&other, lock)).ok());
            (lock, exclusion)
        };
        if let (Some(lock), _) = share() {
            return Ok(lock);
        }

        let attach = |hooks| {
            let programs = programs::load(variant, hooks)?;
            let (lock, _exclusion) = share();
            match lock {
                Some(lock) => Ok(lock),
                None => start(&|lock| programs.attach(lock)),
            }
        };

        // Without the security module, its programs still attach, but do not answer. Then fall back to the other hooks.
        if Hooks::may_have_module()
            && let Ok(lock) = attach(Hooks::SecurityModule)
        {
            return Ok(lock);
        }
        attach(Hooks::ModifyReturn)
    }

    /// How the programs take part in the checks of the kernel: `lsm` or `modify_return`.
    #[must_use]
    pub fn hooks(&self) -> String {
        shared::read_note(&self.pinned, shared::HOOKS).unwrap_or_default().display().to_string()
    }

    /// Refuses the file's readers once no process holds them. Any descriptor suffices, except one that was opened with
    /// `O_PATH`.
    ///
    /// # Errors
    /// The lock is full, or was removed.
    pub fn add(&self, file: BorrowedFd<'_>) -> Result<(), LockError> {
        let request = if self.held == HeldCalls::Accesses { LOCK_ADD } else { LOCK_ADD_CLOSED };
        self.request(file, request)
    }

    /// Like [`Self::add`], for a file that other processes may open: its mappings fail with EAGAIN, and reads that the
    /// fanotify group does not hold fail with EIO. Returns `false` if the file cannot be locked in this way, because
    /// the group would also hold reads of this descriptor, which is the agent's own.
    ///
    /// # Errors
    /// As for [`Self::add`].
    pub fn add_read_only(&self, file: BorrowedFd<'_>) -> Result<bool, LockError> {
        let can_add = self.held == HeldCalls::OpensAndReads && self.request(file, LOCK_HOLDS_READS).is_err();
        if can_add {
            self.request(file, LOCK_ADD_READ_ONLY)?;
        }
        Ok(can_add)
    }

    /// Teaches the lock to recognise descriptors whose reads the fanotify group holds. `held` is such a descriptor, and
    /// `silent` is not. Call this once before [`Self::add_read_only`].
    ///
    /// # Errors
    /// It cannot tell the two apart.
    pub fn distinguish(&self, held: BorrowedFd<'_>, silent: BorrowedFd<'_>) -> Result<(), LockError> {
        self.request(held, LOCK_HELD_READS)?;
        match self.request(silent, LOCK_HOLDS_READS) {
            Ok(()) => Err(LockError::Indistinguishable),
            Err(_) => Ok(()),
        }
    }

    /// Whether a mapping of the file was refused since [`Self::add_read_only`].
    #[must_use]
    pub fn was_mapped(&self, file: BorrowedFd<'_>) -> bool {
        self.request(file, LOCK_WAS_MAPPED).is_ok()
    }

    /// Like [`Self::add`], for a file that other processes may have open, and may read as long as some process holds
    /// its readers.
    ///
    /// # Errors
    /// As for [`Self::add`].
    pub fn add_readable(&self, file: BorrowedFd<'_>) -> Result<(), LockError> {
        self.request(file, LOCK_ADD)
    }

    /// Unlocks a complete file.
    ///
    /// # Errors
    /// The lock was removed.
    pub fn release(&self, file: BorrowedFd<'_>) -> Result<(), LockError> {
        self.request(file, LOCK_REMOVE)
    }

    /// Removes the lock.
    ///
    /// # Errors
    /// The file system of the lock is read-only.
    pub fn remove(&self) -> Result<(), LockError> {
        remove(&self.pinned)
    }

    /// Removes all locks of this model directory but `own`.
    ///
    /// # Errors
    /// As for [`Self::remove`].
    pub fn remove_others(model_dir: &Path, own: Option<&Self>) -> Result<(), LockError> {
        let locks = kernel_lock::find(model_dir).map_err(LockError::ModelDir)?;
        for lock in &locks {
            if own.is_none_or(|own| *lock != own.pinned) {
                remove(lock)?;
            }
        }
        Ok(())
    }

    fn request(&self, file: BorrowedFd<'_>, request: u32) -> Result<(), LockError> {
        self.pinned.request(file, request).map_err(LockError::Request)
    }
}

/// An unguessable number.
fn random() -> io::Result<u64> {
    let mut bytes = [0; 8];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u64::from_ne_bytes(bytes))
}
