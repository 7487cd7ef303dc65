//! Makes reads of incomplete model files fail once nothing can block those reads.
//!
//! The gate holds readers through a fanotify group. The group lives as long as any process has a descriptor of it. If
//! all those processes are killed, readers would get zeros in place of the missing bytes.
//!
//! The *kernel lock* prevents that. It is a set of eBPF programs that notice when the group closes, and then refuse the
//! readers (`ossc-ebpf/src/lock.rs`). The programs are pinned in /sys/fs/bpf, so they outlive the agent and its
//! container. Where the kernel forbids programs at its functions, the lock uses tracepoints, and kills the readers.
//!
//! The group cannot hold a search for a file's holes, so the lock refuses that even while the group exists.
//!
//! The agent creates a lock before the first incomplete file is visible. It adds each incomplete file to the lock, and
//! removes the lock when the last file is complete.
//!
//! A new agent may find the lock of an earlier agent. The new agent calls `ossc_sys::kernel_lock::exempt` before it
//! opens any file, so that the old lock does not refuse it. It replaces the old lock once its own group holds the
//! readers.
//!
//! The module `shared` lets several locks use the same programs. The module `leftovers` removes the locks that no agent
//! will replace.

mod error;
mod leftovers;
mod programs;
mod shared;

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use ossc_base::error_chain;
use ossc_common::{
    LOCK_ADD, LOCK_ADD_CLOSED, LOCK_ADD_READ_ONLY, LOCK_ADD_SPARSE, LOCK_EXEMPT, LOCK_GUARD, LOCK_HELD_READS,
    LOCK_HOLDS_READS, LOCK_REMOVE, LOCK_WAS_MAPPED,
};
pub use shared::HeldCalls;
use shared::Variant;

pub use error::LockError;
pub use leftovers::Leftovers;
use leftovers::remove;
use ossc_sys::kernel_lock::{self, PinnedLock};
use programs::Hooks;

/// The agent's handle to the lock of a model directory. Dropping the handle does not remove the lock.
#[derive(Debug)]
pub struct KernelLock {
    pinned: PinnedLock,
    held: HeldCalls,
}

impl KernelLock {
    /// Creates a lock that contains no files yet.
    ///
    /// When the fanotify group `group` is closed, the lock begins to refuse the readers of the files that were added.
    /// `held` says which calls that group blocks.
    ///
    /// # Errors
    /// The kernel refuses the programs, or they cannot be pinned in /sys/fs/bpf.
    pub fn new(model_dir: &Path, group: BorrowedFd<'_>, held: HeldCalls) -> Result<Self, LockError> {
        // If the check itself fails, the eBPF file system at /sys/fs/bpf counts as missing.
        let is_mounted = kernel_lock::has_file_system().unwrap_or(false);
        if !is_mounted {
            return Err(LockError::NoFileSystem);
        }

        let directory = File::open(model_dir).map_err(LockError::ModelDir)?;
        let variant = Variant::new(held, &directory)?;

        // Creates the lock's directory, fills it with `add_programs`, and activates the lock.
        let create = |add_programs: &dyn Fn(&PinnedLock) -> Result<(), LockError>| {
            let id = random_id().map_err(LockError::Id)?;
            let lock = Self { pinned: PinnedLock::create(model_dir, id).map_err(LockError::Create)?, held };
            let started = add_programs(&lock.pinned)
                .and_then(|()| shared::register(&lock.pinned, variant, model_dir))
                .and_then(|()| lock.request(directory.as_fd(), LOCK_EXEMPT))
                .and_then(|()| lock.observe(group));

            if let Err(error) = started {
                // Ignore a failed removal, because the first error is the one to report.
                lock.remove().ok();
                return Err(error);
            }
            Ok(lock)
        };

        // Tries to create the lock with the programs of an existing lock. Returns the new lock, if any, and a guard.
        //
        // While the guard exists, other agents wait at this step. An agent keeps the guard while it attaches new
        // programs. So if several agents start together, only the first attaches programs, and the others share them.
        let try_sharing = || {
            let exclusion = kernel_lock::exclude_others();
            let lock =
                shared::offers(variant).find_map(|other| create(&|lock| shared::link(&other, lock)).ok());
            (lock, exclusion)
        };
        if let (Some(lock), _) = try_sharing() {
            return Ok(lock);
        }

        // Loads new programs, and creates the lock with them.
        let attach = |hooks| {
            let programs = programs::load(variant, hooks)?;
            // Another agent may have attached its programs while these were loading.
            let (lock, _exclusion) = try_sharing();
            match lock {
                Some(lock) => Ok(lock),
                None => create(&|lock| programs.attach(lock)),
            }
        };

        // Prefer the hooks of the kernel's BPF security module. If that module is inactive, the programs can be
        // attached but never run. The requests in `create` then go unanswered, and `attach` fails. In that case, use
        // `BPF_MODIFY_RETURN` hooks instead.
        if Hooks::may_have_module()
            && let Ok(lock) = attach(Hooks::SecurityModule)
        {
            return Ok(lock);
        }
        match attach(Hooks::ModifyReturn) {
            // A program that may open files early must survive a refused mapping, which takes an errno.
            Err(error) if held != HeldCalls::OpensAndReads => {
                let error = error_chain(&error);
                tracing::debug!(event = "kernel_lock_refused", error, "trying a lock at tracepoints instead");
                attach(Hooks::Tracepoints)
            }
            attached => attached,
        }
    }

    /// Creates a lock that only refuses searches for holes, for an agent without a usable /sys/fs/bpf.
    ///
    /// Nothing keeps this lock after the end of this process, so it is of no use when the fanotify group closes.
    ///
    /// # Errors
    /// The kernel refuses the programs.
    pub fn unpinned(model_dir: &Path) -> Result<Self, LockError> {
        let directory = File::open(model_dir).map_err(LockError::ModelDir)?;
        // The fewest programs that notice a search are those for a group that holds opens.
        let variant = Variant::new(HeldCalls::Opens, &directory)?;
        let programs = programs::load(variant, Hooks::Tracepoints)?;

        let id = random_id().map_err(LockError::Id)?;
        let pinned = PinnedLock::create_private(model_dir, id).map_err(LockError::Create)?;
        programs.attach(&pinned)?;
        shared::register(&pinned, variant, model_dir)?;

        let lock = Self { pinned, held: HeldCalls::Accesses };
        lock.request(directory.as_fd(), LOCK_EXEMPT)?;
        Ok(lock)
    }

    /// Tells the programs which fanotify group to observe.
    fn observe(&self, group: BorrowedFd<'_>) -> Result<(), LockError> {
        // Programs at tracepoints notice the end of the group by the removal of this flock, which belongs to all
        // duplicates of the descriptor (`ossc-ebpf/src/lock/tracepoints.rs`).
        if self.kills() {
            let group = File::from(group.try_clone_to_owned().map_err(LockError::Group)?);
            group.try_lock_shared().map_err(|error| LockError::Group(error.into()))?;
        }
        self.request(group, LOCK_GUARD)
    }

    /// Whether the lock kills the readers that it refuses, because it cannot make their calls fail.
    #[must_use]
    pub fn kills(&self) -> bool {
        self.pinned.uses_tracepoints()
    }

    /// Returns how the programs hook into the kernel: `lsm`, `modify_return` or `tracepoints`.
    #[must_use]
    pub fn hooks(&self) -> String {
        shared::read_note(&self.pinned, shared::HOOKS).unwrap_or_default().display().to_string()
    }

    /// Adds a file to the lock. The lock refuses the file's readers at the latest when the fanotify group is closed.
    ///
    /// `file` can be any descriptor of the file that was not opened with `O_PATH`.
    ///
    /// # Errors
    /// The lock is full, or was removed.
    pub fn add(&self, file: BorrowedFd<'_>) -> Result<(), LockError> {
        // If the group holds only some calls, it cannot make every read and mapping wait. `LOCK_ADD_CLOSED` then makes
        // the lock refuse reads and mappings from now on, even while the group exists.
        let request = if self.held == HeldCalls::Accesses { LOCK_ADD_SPARSE } else { LOCK_ADD_CLOSED };
        self.request(file, request)
    }

    /// Adds a file that other processes may open and read, but not map, while it is incomplete.
    ///
    /// Mappings of the file fail with EAGAIN, and reads that the fanotify group does not hold fail with EIO.
    ///
    /// Returns `false` if the file cannot be locked in this way. It can be locked only if both of these are true:
    /// - The group holds opens and reads (`HeldCalls::OpensAndReads`).
    /// - The group does not hold reads through `file`, which is the agent's own descriptor.
    ///
    /// # Errors
    /// As for [`Self::add`].
    pub fn add_read_only(&self, file: BorrowedFd<'_>) -> Result<bool, LockError> {
        if self.held != HeldCalls::OpensAndReads {
            return Ok(false);
        }
        let would_hold_own_reads = self.request(file, LOCK_HOLDS_READS).is_ok();
        if would_hold_own_reads {
            return Ok(false);
        }

        self.request(file, LOCK_ADD_READ_ONLY)?;
        Ok(true)
    }

    /// Teaches the lock to recognise the descriptors whose reads the fanotify group holds.
    ///
    /// The lock learns the difference from two examples. Reads through `held` are blocked by the group, and reads
    /// through `silent` cause no fanotify events. Call this method once before [`Self::add_read_only`].
    ///
    /// # Errors
    /// The lock cannot tell the two descriptors apart.
    pub fn distinguish(&self, held: BorrowedFd<'_>, silent: BorrowedFd<'_>) -> Result<(), LockError> {
        self.request(held, LOCK_HELD_READS)?;
        let is_mistaken_for_held = self.request(silent, LOCK_HOLDS_READS).is_ok();
        if is_mistaken_for_held { Err(LockError::Indistinguishable) } else { Ok(()) }
    }

    /// Whether a mapping of the file was refused since [`Self::add_read_only`].
    #[must_use]
    pub fn was_mapped(&self, file: BorrowedFd<'_>) -> bool {
        self.request(file, LOCK_WAS_MAPPED).is_ok()
    }

    /// Lifts what the lock refuses while the fanotify group exists, because all bytes of the file have arrived.
    ///
    /// # Errors
    /// As for [`Self::add`].
    pub fn allow_reads(&self, file: BorrowedFd<'_>) -> Result<(), LockError> {
        // Such a lock refuses nothing yet. And before Linux 5.19, the caller may lack the capability to read an answer.
        if self.held == HeldCalls::Opens && self.kills() {
            return Ok(());
        }
        self.request(file, LOCK_ADD)
    }

    /// Adds a complete file that is about to lose its bytes, and that other processes may have open.
    ///
    /// Those processes may keep reading the file for as long as the fanotify group is open.
    ///
    /// # Errors
    /// As for [`Self::add`].
    pub fn add_readable(&self, file: BorrowedFd<'_>) -> Result<(), LockError> {
        self.request(file, if self.held == HeldCalls::Accesses { LOCK_ADD_SPARSE } else { LOCK_ADD })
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

    /// Removes all locks of this model directory, except for the lock `own`.
    ///
    /// # Errors
    /// As for [`Self::remove`].
    pub fn remove_others(model_dir: &Path, own: Option<&Self>) -> Result<(), LockError> {
        let locks = kernel_lock::find(model_dir).map_err(LockError::ModelDir)?;
        for lock in &locks {
            let is_own = own.is_some_and(|own| *lock == own.pinned);
            if !is_own {
                remove(lock)?;
            }
        }
        Ok(())
    }

    /// Sends the lock's programs a request about a descriptor. Some requests are questions, for which `Ok` means yes.
    fn request(&self, file: BorrowedFd<'_>, request: u32) -> Result<(), LockError> {
        self.pinned.request(file, request).map_err(LockError::Request)
    }
}

/// Returns an id for a new lock that other processes cannot guess.
fn random_id() -> io::Result<u64> {
    let mut bytes = [0; 8];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u64::from_ne_bytes(bytes))
}
