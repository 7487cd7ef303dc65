//! Locks the incomplete files of a load in the kernel.
//!
//! Normally, the [gate](ossc_gate) holds the readers, or the [keeper](ossc_keeper) while the agent restarts. If both
//! processes are gone, the [kernel lock](ossc_bpf::lock) gives readers an error in place of zeros. The lock exists
//! while there are incomplete files.
//!
//! On older kernels, the gate normally holds open(2) until the file is complete, because it cannot hold mmap(2) there.
//! The lock allows an exception for programs that are expected to read a file without mapping it (see `read_only`).
//! The gate lets such a program open the file early, and holds each of its reads instead. If the program maps the file
//! after all, the lock makes mmap(2) fail.
//!
//! A load works without the lock. One log line then says why there is no lock.

use std::collections::HashSet;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::read_only::ReadOnlyPrograms;
use ossc_base::{BlockIndex, ByteRange, FileId, Layout, error_chain, lock, millis};
use ossc_bpf::lock::{HeldCalls, KernelLock, Leftovers, LockError};
use ossc_gate::{GatedFile, Mode};
use ossc_modeldir::{File, Inode, STATE_DIR};
use ossc_sys::kernel_lock::LockState;
use ossc_sys::privileges::{self, Capability};

/// The time limit of the search for the model directories of leftover locks.
///
/// Other agents may have left locks behind. Such a lock is removed if the search shows that its directory is gone.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);
/// Capabilities of the search thread, which reads all directories, and the mounts and descriptors of all processes.
const SEARCH_CAPABILITIES: &[Capability] = &[Capability::CAP_DAC_OVERRIDE, Capability::CAP_SYS_PTRACE];

/// Locks the incomplete files of a load.
#[derive(Debug)]
pub(super) struct FileLock {
    model_dir: PathBuf,
    /// The gate's fanotify group.
    group: OwnedFd,
    /// The system calls at which the gate blocks readers.
    held: HeldCalls,
    /// Knows which programs read files without mapping them.
    programs: ReadOnlyPrograms,
    state: Mutex<LockedFiles>,
    /// The state that the status shows to users.
    status: LockState,
}

#[derive(Debug, Default)]
struct LockedFiles {
    /// The kernel lock. `None` if there are no incomplete files, or if the kernel refuses the lock.
    lock: Option<KernelLock>,
    /// The incomplete files.
    files: HashSet<Inode>,
    /// The incomplete files for which the gate can hold single reads, so that a program may open them early.
    openable_early: HashSet<Inode>,
    /// Files that a program opened before they were complete, each with the program's name.
    opened: Vec<(Arc<File>, String)>,
    /// Whether the kernel has refused the lock. If so, the agent does not try again.
    is_refused: bool,
}

impl FileLock {
    /// Creates a lock that fails the readers of its files once the fanotify `group` is closed.
    pub(super) fn new(model_dir: &Path, group: OwnedFd, mode: Mode, programs: ReadOnlyPrograms) -> Arc<Self> {
        // In `Mode::Open`, the kernel is one of the older ones on which the gate cannot hold mmap(2).
        let held = if mode == Mode::Open { HeldCalls::OpensAndReads } else { HeldCalls::Accesses };
        Arc::new(Self {
            model_dir: model_dir.to_owned(),
            group,
            held,
            programs,
            state: Mutex::default(),
            status: LockState::default(),
        })
    }

    /// The state of the lock.
    pub(super) fn status(&self) -> LockState {
        self.status.clone()
    }

    /// Wraps a file in the form that the gate takes. The wrapper consults this lock when the gate asks about the file.
    pub(super) fn wrap(self: &Arc<Self>, file: &Arc<File>) -> Arc<dyn GatedFile> {
        Arc::new(LockedFile { file: Arc::clone(file), lock: Arc::clone(self) })
    }

    /// Locks files that no process has open, apart from the agent and the keeper.
    pub(super) fn add_incomplete<'f>(&self, files: impl IntoIterator<Item = &'f Arc<File>>) {
        for file in files {
            // Prefer the kind of lock under which a program may open the file early. If that is not possible for this
            // file, lock it in the ordinary way.
            let may_open_early = self.add(file, |lock, fd| {
                let may_open_early = lock.add_read_only(fd)?;
                if !may_open_early {
                    lock.add(fd)?;
                }
                Ok(may_open_early)
            });
            if may_open_early {
                lock(&self.state).openable_early.insert(file.inode());
            }
        }
    }

    /// Locks a complete file before its eviction removes its data. Processes that are already reading the file can
    /// continue.
    pub(super) fn add_complete(&self, file: &File) {
        // `add_readable` lets the current readers continue. The closure's `false` says that no program may open this
        // file early.
        self.add(file, |lock, fd| lock.add_readable(fd).map(|()| false));
    }

    /// Attaches the kernel lock if necessary, and calls `lock_file` to add the file to it.
    ///
    /// Returns the result of `lock_file`, which tells whether the gate can hold single reads of the file. Returns
    /// `false` if there is no kernel lock, or on an error.
    fn add(
        &self,
        file: &File,
        lock_file: fn(&KernelLock, BorrowedFd<'_>) -> Result<bool, LockError>,
    ) -> bool {
        let mut state = lock(&self.state);
        if state.lock.is_none() && !state.is_refused {
            state.lock = self.attach();
            state.is_refused = state.lock.is_none();
        }

        state.files.insert(file.inode());
        let Some(lock) = &state.lock else { return false };
        match lock_file(lock, file.fd()) {
            Ok(may_open_early) => may_open_early,
            Err(error) => {
                log_failure(&error, file);
                false
            }
        }
    }

    /// Attaches the eBPF programs, and reports the result in the log and the status.
    ///
    /// If the lock cannot support early opens, attaches a simpler lock instead. The gate then holds every open(2).
    fn attach(&self) -> Option<KernelLock> {
        let started = Instant::now();
        let lock = match self.held {
            HeldCalls::OpensAndReads => self.attach_for_reads().or_else(|error| {
                let error = error_chain(&*error);
                tracing::debug!(
                    event = "single_reads_unsupported",
                    error,
                    "every open(2) waits for the whole file"
                );
                KernelLock::new(&self.model_dir, self.group.as_fd(), HeldCalls::Opens)
            }),
            held => KernelLock::new(&self.model_dir, self.group.as_fd(), held),
        };

        let error = lock.as_ref().err().map(|error| error_chain(error));
        match &error {
            None => tracing::info!(
                event = "kernel_lock_attached",
                ms = millis(started.elapsed()),
                hooks = lock.as_ref().map(KernelLock::hooks).unwrap_or_default(),
                "kernel lock attached; readers of incomplete files are stopped if agent and keeper are both killed"
            ),
            Some(error) => tracing::warn!(
                name: "kernel_lock_missing",
                event = "kernel_lock_missing",
                error,
                "no kernel lock; readers of incomplete files can see zeros if agent and keeper are both killed"
            ),
        }

        let result = match error {
            Some(error) => Err(error),
            None => Ok(()),
        };
        self.status.set(Some(result));
        lock.ok().or_else(|| self.attach_for_holes())
    }

    /// Attaches what works without /sys/fs/bpf: a lock that stops searches for holes while this process lives.
    fn attach_for_holes(&self) -> Option<KernelLock> {
        // If open(2) waits for the whole file, no program can see a hole.
        if self.held != HeldCalls::Accesses {
            return None;
        }

        let lock = KernelLock::unpinned(&self.model_dir).inspect_err(|error| {
            tracing::warn!(
                event = "hole_searches_unguarded",
                error = error_chain(error),
                "a program that skips the holes of an incomplete file can copy zeros"
            );
        });
        lock.ok()
    }

    /// Attaches a lock under which the gate can hold single reads.
    ///
    /// The reads of silent descriptors cause no fanotify event, so the gate cannot hold them. The lock must refuse
    /// such reads. It learns to recognize them from one sample descriptor of each kind.
    fn attach_for_reads(&self) -> Result<KernelLock, Box<dyn std::error::Error>> {
        let (held, silent) = ossc_gate::probe_fds(&self.model_dir)?;
        let lock = KernelLock::new(&self.model_dir, self.group.as_fd(), HeldCalls::OpensAndReads)?;
        if let Err(error) = lock.distinguish(held.as_fd(), silent.as_fd()) {
            lock.remove()?;
            return Err(error.into());
        }
        Ok(lock)
    }

    /// Whether to let the process `pid` open the file before it is complete, because that process only reads the file
    /// and does not map it.
    fn lets_open(&self, file: &Arc<File>, pid: u32) -> bool {
        // This program may have mapped another file meanwhile, and so have lost the right to open files early.
        self.check_mappings();
        let Some(name) = self.programs.name_of_reader(pid, file.path()) else { return false };

        let mut state = lock(&self.state);
        let may_open_early = state.openable_early.contains(&file.inode());
        let is_recorded =
            state.opened.iter().any(|(opened, program)| Arc::ptr_eq(opened, file) && *program == name);
        if may_open_early && !is_recorded {
            state.opened.push((Arc::clone(file), name));
        }
        may_open_early
    }

    /// Finds the programs that opened a file early and then tried to map it. Logs each such program, and records it so
    /// that it may not open files early again.
    pub(super) fn check_mappings(&self) {
        let mapped: Vec<_> = {
            let LockedFiles { lock, opened, .. } = &mut *lock(&self.state);
            let Some(lock) = lock else { return };
            opened.extract_if(.., |(file, _)| lock.was_mapped(file.fd())).collect()
        };

        for (file, program) in mapped {
            tracing::warn!(
                event = "mapping_refused",
                path = %file.path().display(),
                program,
                "a program mapped an incomplete file that it was expected to read, and mmap(2) failed with EAGAIN; \
                 hint: start the program again: from now on, its open(2) waits for the whole file"
            );
            self.programs.on_mapped(&program);
        }
    }

    /// Lets other processes read a file whose bytes have all arrived, although its checksum has not been verified yet.
    fn allow_reads(&self, file: &File) {
        self.check_mappings();
        let mut state = lock(&self.state);
        state.openable_early.remove(&file.inode());
        if let Some(lock) = &state.lock
            && state.files.contains(&file.inode())
            && let Err(error) = lock.allow_reads(file.fd())
        {
            log_failure(&error, file);
        }
    }

    /// Takes a complete file out of the lock. If it was the last file, removes the lock from the kernel.
    pub(super) fn release(&self, file: &File) {
        // Check first, because the record of a refused mapping is removed together with the file's lock.
        self.check_mappings();
        let mut state = lock(&self.state);
        state.openable_early.remove(&file.inode());
        state.opened.retain(|(opened, _)| opened.inode() != file.inode());
        let was_locked = state.files.remove(&file.inode());
        if !was_locked {
            return;
        }

        if let Some(lock) = &state.lock
            && let Err(error) = lock.release(file.fd())
        {
            log_failure(&error, file);
        }
        if state.files.is_empty() {
            self.remove_from(&mut state);
        }
    }

    /// Removes the lock from the kernel. The caller must ensure that no incomplete file is visible.
    pub(super) fn remove(&self) {
        self.remove_from(&mut lock(&self.state));
    }

    fn remove_from(&self, state: &mut LockedFiles) {
        state.files = HashSet::new();
        state.openable_early = HashSet::new();
        state.opened = Vec::new();

        self.status.set(None);
        let Some(lock) = state.lock.take() else { return };
        match lock.remove() {
            Ok(()) => tracing::info!(event = "kernel_lock_removed", "kernel lock removed; no file needs it"),
            Err(error) => log_leftover(&error),
        }
    }

    /// Removes the locks of earlier agents, because this agent now guards their files.
    pub(super) fn remove_earlier(&self) {
        remove_others(&self.model_dir, lock(&self.state).lock.as_ref());
    }
}

/// Removes the locks that earlier agents left for a model that is complete.
pub(super) fn remove_all(model_dir: &Path) {
    remove_others(model_dir, None);
}

/// Removes all locks of this model directory except `own`, and the locks of other directories that protect nothing.
fn remove_others(model_dir: &Path, own: Option<&KernelLock>) {
    if let Err(error) = KernelLock::remove_others(model_dir, own) {
        log_leftover(&error);
    }

    let mut leftovers = match Leftovers::remove_empty() {
        Ok(leftovers) => leftovers,
        Err(error) => return log_leftover(&error),
    };
    log_removed(&mut leftovers);
    if !leftovers.needs_search() {
        return;
    }

    // The remaining locks may belong to model directories that were deleted. Looking for those directories can take
    // long, so it is done in the background.
    let search = privileges::spawn("ossc-locks", SEARCH_CAPABILITIES, move || {
        if let Err(error) = leftovers.remove_orphans(STATE_DIR, SEARCH_TIMEOUT) {
            log_leftover(&error);
        }
        log_removed(&mut leftovers);
    });
    if let Err(error) = search {
        log_leftover(&LockError::List(error));
    }
}

fn log_removed(leftovers: &mut Leftovers) {
    for lock in leftovers.removed.drain(..) {
        let lock = lock.display();
        tracing::info!(event = "kernel_lock_leftover_removed", %lock, "removed the kernel lock of a deleted model directory");
    }
}

fn log_leftover(error: &LockError) {
    let error = error_chain(error);
    tracing::warn!(event = "kernel_lock_left", error, "cannot remove a stale kernel lock");
}

fn log_failure(error: &LockError, file: &File) {
    let file = file.name();
    let error = error_chain(error);
    tracing::warn!(event = "kernel_lock_failed", %file, error, "cannot update the kernel lock of a file");
}

/// A file in the form that the gate takes.
///
/// Until all of the file's bytes have arrived, the kernel lock refuses searches for holes, and on older kernels reads or
/// mappings. This wrapper lifts that refusal just before the gate lets a reader continue.
struct LockedFile {
    file: Arc<File>,
    lock: Arc<FileLock>,
}

impl GatedFile for LockedFile {
    fn id(&self) -> FileId {
        self.file.id()
    }

    fn fd(&self) -> BorrowedFd<'_> {
        self.file.fd()
    }

    fn inode(&self) -> Inode {
        self.file.inode()
    }

    fn layout(&self) -> Layout {
        self.file.layout()
    }

    fn path(&self) -> &Path {
        self.file.path()
    }

    fn covers(&self, range: ByteRange) -> bool {
        let covers = self.file.ready().covers(range);
        // The range may extend beyond the end of the file. If an earlier agent did not record which range a reader
        // waits for, that reader waits for an unbounded range.
        let is_whole = range.start() == 0 && range.end() >= self.file.size();
        // If the whole file has arrived, the gate is about to let a held open(2) continue. So the kernel lock must stop
        // refusing reads of this file and searches for its holes first.
        if covers && is_whole {
            self.lock.allow_reads(&self.file);
        }
        covers
    }

    fn block_crc64(&self, block: BlockIndex) -> Option<u64> {
        self.file.block_crc64(block)
    }

    fn is_complete(&self) -> bool {
        self.file.is_complete()
    }

    fn holds_reads(&self) -> bool {
        lock(&self.lock.state).openable_early.contains(&self.file.inode())
    }

    fn lets_open(&self, pid: u32) -> bool {
        self.lock.lets_open(&self.file, pid)
    }
}
