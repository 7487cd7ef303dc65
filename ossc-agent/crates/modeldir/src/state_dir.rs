//! State directory `MODEL_DIR/.ossc`, which keeps a load's state between runs.
//!
//! A lock reserves the directory for one load (see the module `lock`). The directory has two subdirectories, in which
//! files are named by a hash of their object's name:
//!
//! - `ready/` holds a [ready file](crate::ready_file) for each object. While the object is incomplete, a journal beside
//!   the ready file lists newly written blocks.
//! - `incoming/` holds the *hidden* data files, which no program may see.
//!
//! Ready files are replaced by a rename. So another process sees either the whole old file or the whole new file.
//!
//! The directory must belong to the agent's user, and no other user may write in it. Otherwise nothing in it is trusted
//! (see the module `trust`). The exception is a model directory that belongs to a [team](crate::model_dir). Other users
//! may read the state directory only while it holds no hidden file (see the module `access`).

mod access;
mod adopt;
mod layout;
mod lock;
mod record;
mod trust;

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{OFlag, RenameFlags, renameat, renameat2};
use nix::sys::stat::{Mode, fchmod};
use nix::unistd::geteuid;

use self::access::Access;
use self::layout::{
    COMPARED_SUFFIX, EARLIER_SUFFIX, FILE_MODE, JOURNAL_SUFFIX, READY_DIR, TEMPORARY_SUFFIX, WRONG_SUFFIX,
    open_directory, read_whole,
};
use self::lock::Lock;
use self::record::{is_aside, read_record};
use super::dir::{
    all_files, create_in, file_names, ignore_refused_chmod, open_dir, open_for_reading, open_in, open_path,
    open_read_write, remove_if_exists,
};
use super::error::{Context, Error, Result};
use super::model_dir::{Entry, ModelDir, OwnFiles};
use super::object_path::{ObjectPath, STATE_DIR};
use super::parallel;
use super::ready_file::ReadyRecord;
use super::rollback::Rollback;
use ossc_sys::file::FileStat;

pub use self::access::Owner;
pub(super) use self::layout::{DATA_MODE, earlier_name, is_earlier};
pub use self::layout::{FINISHED_BITS, INCOMING_DIR};
pub use self::lock::{LOCK_TIMEOUT, UsageLock, is_locked};

/// The size of a page. A write of at most one page is never interrupted halfway.
const PAGE_BYTES: usize = 4096;
/// The suffix of the small files that record the contents of a layer (see the module `unpacked`).
pub(super) const LAYER_SUFFIX: &str = ".layer";
/// The suffix of the hidden files that are unpacked from a layer.
pub(super) const UNPACKED_SUFFIX: &str = ".unpacked";

/// The open and locked state directory.
#[derive(Debug)]
pub(super) struct StateDir {
    path: PathBuf,
    incoming: Arc<File>,
    ready: Arc<File>,
    access: Arc<Access>,
    own_files: Arc<OwnFiles>,
    /// Distinguishes this node's files from those of other nodes on a shared file system. See
    /// [`ModelDir::data_suffix`].
    data_suffix: String,
    /// The lock that reserves the directory. It is released when the last reference is dropped. `None` in a handle
    /// that [`Self::without_locks`] returned.
    lock: Option<Arc<Lock>>,
    /// Shows other users that the model directory is in use, for as long as this value exists.
    _usage: Option<UsageLock>,
}

/// Contents of the ready files of a model directory.
#[derive(Debug, Default)]
pub(super) struct Records {
    /// Current versions, by the hash of the name.
    pub(super) by_hash: HashMap<String, ReadyRecord>,
    /// Earlier complete versions, by the same hash.
    pub(super) earlier: HashMap<String, ReadyRecord>,
    /// Checksums that an earlier run computed to identify a changed file (see `compare`), by the same hash.
    pub(super) compared: HashMap<String, ReadyRecord>,
    /// Damaged ready files, with the reason.
    pub(super) damaged: Vec<(PathBuf, String)>,
}

/// When a ready file or a note reaches the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Flush {
    /// Before the write returns, so that it survives a power loss.
    Now,
    /// When the kernel chooses, or with a later sync.
    Later,
}

/// How a temporary file takes the place of a ready file. [`StateDir::write_record`] explains the choice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rename {
    Plain,
    Exchange,
}

impl StateDir {
    /// Opens and locks the state directory of a model directory. Creates the state directory if it does not exist.
    ///
    /// If another process holds the lock, this function waits up to `timeout`. It fails at once if that process is
    /// loading a model, because a load holds the lock for a long time.
    pub(super) fn open(model: &ModelDir, timeout: Duration, rollback: &mut Rollback) -> Result<Self> {
        let path = model.path().join(STATE_DIR);
        let usage = UsageLock::acquire(model.root());
        let open = |parent: &Arc<File>, name, path: &Path, rollback: &mut Rollback| {
            if model.is_team() {
                trust::open_team_directory(model, parent, name, path, rollback)
            } else {
                open_directory(parent, name, path, rollback)
            }
        };

        // Open the directory again in each retry, because the holder of the lock may change the directory's owner.
        let (lock, dir) = lock::retry(timeout, || {
            let dir = open(model.root(), STATE_DIR, &path, rollback)?;
            // If the existing directory cannot be trusted, `establish` may replace it with a new one.
            let (dir, has_other_users) = trust::establish(model, dir, &path)?;
            Ok((Lock::acquire(&dir, &path, has_other_users, rollback)?, dir))
        })?;

        let incoming = open(&dir, INCOMING_DIR, &path.join(INCOMING_DIR), rollback)?;
        let ready = open(&dir, READY_DIR, &path.join(READY_DIR), rollback)?;
        if model.is_team() {
            // This user cannot write to the journals and temporary files of other members.
            trust::remove_work_of_others(&ready).context("clean", &path)?;
        }

        let failed = || Error::io("set the modes in", &path);
        let access = Access::new(model, dir, Arc::clone(&incoming), Arc::clone(&ready)).map_err(failed())?;
        let access = Arc::new(access);
        // Keep other users out from now on, because this load may hide files here. A rollback lets them in again.
        if access.is_shared() {
            drop(access.unshare().map_err(failed())?);
            let access = Arc::clone(&access);
            rollback.push(move || access.share());
        }

        let own_files = Arc::clone(model.own_files());
        let data_suffix = model.data_suffix().to_owned();
        Ok(Self { path, incoming, ready, access, own_files, data_suffix, lock: Some(lock), _usage: usage })
    }

    /// Returns another handle of this directory that holds no locks.
    ///
    /// Such a handle does not keep the next load from locking the directory. Its user must not change anything there.
    pub(super) fn without_locks(&self) -> Self {
        Self {
            path: self.path.clone(),
            incoming: Arc::clone(&self.incoming),
            ready: Arc::clone(&self.ready),
            access: Arc::clone(&self.access),
            own_files: Arc::clone(&self.own_files),
            data_suffix: self.data_suffix.clone(),
            lock: None,
            _usage: None,
        }
    }

    /// Records in the lock file that this process is a load, which holds the lock for a long time.
    pub(super) fn record_load(&self) -> Result<()> {
        if let Some(lock) = &self.lock {
            lock.write_pid(std::process::id()).context("lock", &self.path)?;
        }
        Ok(())
    }

    /// Lets other users read the directory, unless it has a hidden file.
    pub(super) fn share(&self) -> Result<()> {
        self.access.share().context("set the modes in", &self.path)
    }

    /// Denies other users access to the directory, before a file is hidden in it. Keep the returned guard until the
    /// file is hidden, so that no other thread restores the access in between.
    pub(super) fn unshare(&self) -> Result<MutexGuard<'_, bool>> {
        self.access.unshare().context("set the modes in", &self.path)
    }

    /// Makes a user the owner of the directory and its files.
    ///
    /// The owner of a directory is changed only after the owners of its files. Otherwise the user could add a hard link
    /// to somebody else's file in between, and would receive that file too.
    pub(super) fn give_to(&self, owner: Owner, is_team: bool) -> Result<()> {
        let chown_dir = |dir: &File| {
            for name in file_names(dir)? {
                let entry = open_path(dir, &name)?;
                if entry.metadata()?.is_file() {
                    owner.chown(&entry, /* link_count */ 1, is_team)?;
                }
            }
            owner.chown(dir, /* link_count */ 1, is_team)
        };

        for dir in self.access.directories().into_iter().rev() {
            chown_dir(dir).context("change the owner of", &self.path)?;
        }
        Ok(())
    }

    /// Reads the ready files.
    ///
    /// A power loss during an update may damage the ready file of a new version while the earlier version is still
    /// visible. In that case, the record of the earlier version becomes the current ready file again.
    pub(super) fn read_records(&self, model: &ModelDir) -> Result<Records> {
        let mut records = read_records(&self.ready, &self.path.join(READY_DIR), model)?;
        for (hash, record) in &records.earlier {
            let is_visible = || model.identity_of(&record.name) == Some(record.identity);
            if !records.by_hash.contains_key(hash) && is_visible() {
                self.write_record(record, Flush::Now)?;
                records.by_hash.insert(hash.clone(), record.clone());
            }
        }
        Ok(records)
    }

    /// Replaces the ready file of one object.
    ///
    /// The new contents are first written to a temporary file. If more writes will follow, the temporary file and the
    /// old ready file then exchange their names, so the next write reuses the old file as its temporary file. Only
    /// the last write uses a plain rename.
    ///
    /// Plain renames are avoided because they are slow. A plain rename makes ext4 write the new file to the disk at
    /// once, with the directory locked (`ext4_alloc_da_blocks` in `ext4_rename`). It also frees the blocks of the old
    /// file. On a disk that a load keeps busy, each of these steps takes seconds, and no other ready file can be
    /// written during that time.
    pub(super) fn write_record(&self, record: &ReadyRecord, flush: Flush) -> Result<()> {
        // No write follows once the ready file says that the data file is complete and synced.
        let is_last = flush == Flush::Now || record.completion.is_some_and(|completion| completion.durable);
        let file_name = record.name.hash();
        let rename = if is_last { Rename::Plain } else { Rename::Exchange };
        self.write_ready(&file_name, &self.encode(&file_name, record)?, flush, rename)
    }

    /// Records that a data file was synced. The previous contents of its ready file must already be synced, too.
    ///
    /// A small ready file is overwritten in place instead of being replaced. Replacing 10 000 ready files would free
    /// 10 000 disk blocks, which takes half a minute on a disk that is mounted with `discard`.
    ///
    /// A power loss during the write may damage the ready file, so that the next run has to verify the data file by
    /// its checksum. That risk costs nothing: the old ready file says that the data file is not synced, so it would
    /// lead to the same verification.
    pub(super) fn write_synced_record(&self, record: &ReadyRecord) -> Result<()> {
        let hash = record.name.hash();
        let overwrite = || -> io::Result<bool> {
            let bytes = record.encode()?;
            let flags = OFlag::O_WRONLY | OFlag::O_NOFOLLOW;
            let out = open_in(&self.ready, &hash, flags)?;
            let fits_in_place = bytes.len() <= PAGE_BYTES && out.metadata()?.len() == bytes.len() as u64;
            if fits_in_place {
                out.write_all_at(&bytes, 0)?;
            }
            Ok(fits_in_place)
        };

        // If the overwrite was not possible or failed, replace the file instead. That write reports its own errors.
        match overwrite() {
            Ok(true) => Ok(()),
            _ => self.write_record_as(&hash, record, Flush::Later),
        }
    }

    /// Writes the ready file of a complete version that a newer version is about to replace.
    pub(super) fn write_earlier(&self, record: &ReadyRecord) -> Result<()> {
        self.write_record_as(&earlier_name(&record.name.hash()), record, Flush::Later)
    }

    /// Renames the current ready file of a name, if there is one, so that it describes the earlier version.
    pub(super) fn make_record_earlier(&self, hash: &str) -> Result<()> {
        match renameat(&*self.ready, hash, &*self.ready, earlier_name(hash).as_str()) {
            Err(Errno::ENOENT) => Ok(()),
            renamed => renamed.context("rename", &self.ready_path(hash)),
        }
    }

    /// Stores the checksums that were computed by reading a file, so that no later load has to read that file again.
    pub(super) fn write_compared(&self, record: &ReadyRecord) -> Result<()> {
        self.write_record_as(&format!("{}{COMPARED_SUFFIX}", record.name.hash()), record, Flush::Later)
    }

    /// Writes a ready file under any name, if no further write is expected. See [`Self::write_record`].
    pub(super) fn write_record_as(&self, file_name: &str, record: &ReadyRecord, flush: Flush) -> Result<()> {
        self.write_ready(file_name, &self.encode(file_name, record)?, flush, Rename::Plain)
    }

    fn encode(&self, file_name: &str, record: &ReadyRecord) -> Result<Vec<u8>> {
        record.encode().context("write ready file", &self.ready_path(file_name))
    }

    /// Stores a note, which is a small file of any format, among the ready files.
    ///
    /// The note's name must end in [`EARLIER_SUFFIX`] or in [`LAYER_SUFFIX`]. Under any other name, the note would be
    /// reported as a damaged ready file.
    pub(super) fn write_note(&self, name: &str, bytes: &[u8], flush: Flush) -> Result<()> {
        let written = self.write_ready(name, bytes, flush, Rename::Plain);
        self.remove_temporaries(name).and(written)
    }

    /// Replaces a file in `ready/` atomically.
    fn write_ready(&self, file_name: &str, bytes: &[u8], flush: Flush, rename: Rename) -> Result<()> {
        let attempt = || -> io::Result<()> {
            // On a shared file system, another node may write the same ready file at the same time. `data_suffix`
            // differs between nodes, so each node uses a temporary file of its own.
            let temporary = format!("{file_name}{}{TEMPORARY_SUFFIX}", self.data_suffix);
            let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_NOFOLLOW;
            let mut out = create_in(&self.ready, &temporary, flags, FILE_MODE)?;
            // Let all users with access to the directory read the new file.
            self.access.open_up(&out)?;
            out.write_all(bytes)?;
            // The temporary file may be a reused older ready file, so cut off whatever is left of its contents.
            out.set_len(bytes.len() as u64)?;
            if flush == Flush::Now {
                out.sync_data()?;
            }

            let rename_with =
                |flags| renameat2(&*self.ready, temporary.as_str(), &*self.ready, file_name, flags);
            // The exchange fails if there is no old file, or if the file system cannot exchange names. Use a plain
            // rename then.
            let was_exchanged =
                rename == Rename::Exchange && rename_with(RenameFlags::RENAME_EXCHANGE).is_ok();
            if !was_exchanged {
                rename_with(RenameFlags::empty())?;
            }
            if flush == Flush::Now { self.ready.sync_all() } else { Ok(()) }
        };
        attempt().context("write ready file", &self.ready_path(file_name))
    }

    /// Opens the journal of one object for appending; many threads may append at once.
    pub(super) fn open_journal(&self, hash: &str) -> Result<File> {
        let name = format!("{hash}{JOURNAL_SUFFIX}");
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_APPEND | OFlag::O_NOFOLLOW;
        create_in(&self.ready, &name, flags, FILE_MODE).context("open", &self.ready_path(&name))
    }

    /// Removes the files that a complete file no longer needs: its journal, its temporary ready file, and the
    /// checksums that a comparison recorded.
    pub(super) fn remove_temporaries(&self, hash: &str) -> Result<()> {
        let temporary = format!("{}{TEMPORARY_SUFFIX}", self.data_suffix);
        for suffix in [JOURNAL_SUFFIX, &temporary, COMPARED_SUFFIX] {
            self.remove_ready(&format!("{hash}{suffix}"))?;
        }
        Ok(())
    }

    /// Removes the ready file of one object with its journal and temporary file, if they exist.
    pub(super) fn remove_record(&self, hash: &str) -> Result<()> {
        self.remove_temporaries(hash)?;
        self.remove_wrong_mark(hash)?;
        self.remove_ready(hash)
    }

    /// The path of a file among the ready files, for messages.
    fn ready_path(&self, name: &str) -> PathBuf {
        self.path.join(READY_DIR).join(name)
    }

    /// Removes a file among the ready files, if it exists.
    pub(super) fn remove_ready(&self, name: &str) -> Result<()> {
        remove_if_exists(&self.ready, name).context("remove", &self.ready_path(name))
    }

    /// File name of the hidden data file of a name.
    pub(super) fn data_name(&self, name: &ObjectPath) -> String {
        name.hash() + &self.data_suffix
    }

    /// Adds this node's `data_suffix` to the name of a hidden data file, if the name lacks it.
    ///
    /// Some releases name their hidden data files by the hash alone.
    pub(super) fn claim_data(&self, name: &ObjectPath) -> Result<()> {
        if self.data_suffix.is_empty() || self.find_data(name)?.is_some() {
            return Ok(());
        }

        let name_without_suffix = name.hash();
        if self.find_hidden(name, &name_without_suffix)?.is_none() {
            return Ok(());
        }
        self.rename_data(&name_without_suffix, &self.data_name(name))
    }

    /// The hidden data file of a name, if there is one.
    pub(super) fn find_data(&self, name: &ObjectPath) -> Result<Option<Entry>> {
        self.find_hidden(name, &self.data_name(name))
    }

    /// The hidden data file with the given file name in `incoming/`, if there is one. `name` is the name of its
    /// object.
    pub(super) fn find_hidden(&self, name: &ObjectPath, file_name: &str) -> Result<Option<Entry>> {
        Entry::find(&self.incoming, Path::new(file_name), name, &self.own_files)
            .context("examine", &self.data_path(file_name))
    }

    /// The hidden data file of an earlier version.
    pub(super) fn find_earlier(&self, name: &ObjectPath) -> Result<Option<Entry>> {
        self.find_hidden(name, &earlier_name(&name.hash()))
    }

    /// Renames a hidden data file. The new name must be free.
    pub(super) fn rename_data(&self, from: &str, to: &str) -> Result<()> {
        renameat(&*self.incoming, from, &*self.incoming, to).context("rename", &self.data_path(from))
    }

    /// Removes the ready file of an earlier version, if there is one.
    pub(super) fn remove_earlier_record(&self, hash: &str) -> Result<()> {
        self.remove_ready(&earlier_name(hash))
    }

    /// Marks the earlier version of a name as kept aside: its hidden file is not removed when the update finishes.
    ///
    /// Returns whether the version carries that mark afterwards.
    pub(super) fn keep_aside(&self, hash: &str) -> bool {
        // The length of the model directory's path is only used to reject a recorded name that would make a path too
        // long. That check does not matter here, so pass 0, which rejects the fewest names.
        let Ok(record) = read_record(&self.ready, &earlier_name(hash), /* model_path_len */ 0) else {
            return false;
        };
        // In the record of an earlier version, `is_unlisted` is that mark.
        if record.is_unlisted {
            return true;
        }

        self.write_earlier(&ReadyRecord { is_unlisted: true, ..record }).is_ok()
    }

    /// Whether a hidden data file is marked as kept aside.
    pub(super) fn is_aside(&self, data_name: &str) -> bool {
        is_aside(&self.ready, data_name)
    }

    /// Removes the earlier versions of all names whose hashes are not in `kept`. Returns how many data files it
    /// removed.
    pub(super) fn remove_all_earlier(&self, kept: &HashSet<String>) -> Result<usize> {
        let list_removable = |dir| {
            let names = file_names(dir).context("list", &self.path)?.into_iter();
            Ok(Vec::from_iter(names.filter(|name| is_earlier(name) && !kept.contains(hash_of(name)))))
        };

        let data = list_removable(&self.incoming)?;
        parallel::for_each(&data, |name| self.remove_data(name))?;
        parallel::for_each(&list_removable(&self.ready)?, |name| self.remove_ready(name))?;
        Ok(data.len())
    }

    /// Opens the hidden data file of a name for reading and writing.
    pub(super) fn open_data(&self, name: &ObjectPath) -> Result<File> {
        let file_name = self.data_name(name);
        open_read_write(&self.incoming, Path::new(&file_name)).context("open", &self.data_path(&file_name))
    }

    /// Opens the hidden data file of a name for reading.
    pub(super) fn open_data_read_only(&self, name: &ObjectPath) -> Result<File> {
        let file_name = self.data_name(name);
        open_for_reading(&self.incoming, &file_name).context("open", &self.data_path(&file_name))
    }

    /// Creates the hidden data file of a name, which must not exist. The file is empty and read-only for its readers.
    pub(super) fn create_data(&self, name: &ObjectPath, rollback: &mut Rollback) -> Result<File> {
        let file_name = self.data_name(name);
        let flags = OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_EXCL;
        let file = create_in(&self.incoming, &file_name, flags, DATA_MODE)
            .context("create", &self.data_path(&file_name))?;
        let incoming = Arc::clone(&self.incoming);
        rollback.push(move || remove_if_exists(&incoming, &file_name));
        Ok(file)
    }

    /// Removes a hidden data file, if there is one.
    pub(super) fn remove_data(&self, file_name: &str) -> Result<()> {
        remove_if_exists(&self.incoming, file_name).context("remove", &self.data_path(file_name))
    }

    /// Every hidden data file: its file name and the bytes it occupies.
    pub(super) fn list_data(&self) -> Result<Vec<(String, u64)>> {
        let mut files_with_sizes = Vec::new();
        let names = file_names(&self.incoming).context("list", &self.path.join(INCOMING_DIR))?;
        for name in names.into_iter().filter(|name| !name.ends_with(UNPACKED_SUFFIX)) {
            match open_path(&self.incoming, &name).and_then(|found| FileStat::of(&found)) {
                Ok(stat) => files_with_sizes.push((name, stat.allocated)),
                // A load on another node may have moved the file to its visible name meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(Error::io("examine", &self.data_path(&name))(error)),
            }
        }
        Ok(files_with_sizes)
    }

    /// The directory of hidden data files.
    pub(super) fn incoming(&self) -> &File {
        &self.incoming
    }

    /// The path of a hidden data file, for messages.
    pub(super) fn data_path(&self, file_name: &str) -> PathBuf {
        self.path.join(INCOMING_DIR).join(file_name)
    }

    /// Removes the mark that [`mark_wrong`] set on an object, if there is one.
    pub(super) fn remove_wrong_mark(&self, hash: &str) -> Result<()> {
        self.remove_ready(&format!("{hash}{WRONG_SUFFIX}"))
    }
}

impl Records {
    /// Hashes of the names whose ready files are damaged.
    pub(super) fn damaged_hashes(&self) -> HashSet<String> {
        self.damaged.iter().filter_map(|(path, _)| Some(path.file_name()?.to_str()?.to_owned())).collect()
    }

    /// The visible files that no ready file describes. The list is empty unless some ready files are damaged, as after
    /// a power loss.
    pub(super) fn undescribed(&self, model: &ModelDir) -> Vec<ObjectPath> {
        if self.damaged.is_empty() {
            return Vec::new();
        }
        let names = all_files(model.path()).filter_map(|name| model.parse_name(&name));
        names.filter(|name| !self.by_hash.contains_key(&name.hash())).collect()
    }

    /// The records of the current and of the earlier versions.
    pub(super) fn all(&self) -> impl Iterator<Item = &ReadyRecord> {
        self.by_hash.values().chain(self.earlier.values())
    }
}

/// Reads the ready files of a model directory without its lock; empty if it has none.
pub(super) fn read_unlocked(model: &ModelDir) -> Result<Records> {
    let path = model.path().join(STATE_DIR).join(READY_DIR);
    match open_ready(model) {
        Ok(ready) => read_records(&ready, &path, model),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Records::default()),
        Err(error) => Err(Error::io("open", &path)(error)),
    }
}

/// Opens the directory of the ready files without the lock.
fn open_ready(model: &ModelDir) -> io::Result<File> {
    open_dir(model.root(), Path::new(STATE_DIR).join(READY_DIR))
}

/// Reads what [`StateDir::write_note`] stored. Needs no lock.
pub(super) fn read_note(model: &ModelDir, name: &str) -> Option<Vec<u8>> {
    read_whole(&open_ready(model).ok()?, name).ok()
}

/// Reads what a comparison recorded of one file. Needs no lock.
pub(super) fn read_compared(model: &ModelDir, name: &ObjectPath) -> Option<ReadyRecord> {
    read_record(&open_ready(model).ok()?, &format!("{}{COMPARED_SUFFIX}", name.hash()), model.path_len()).ok()
}

/// Reads the current ready file of one name. Needs no lock.
pub(super) fn read_current(model: &ModelDir, name: &ObjectPath) -> Option<ReadyRecord> {
    read_record(&open_ready(model).ok()?, &name.hash(), model.path_len()).ok()
}

fn read_records(ready: &File, path: &Path, model: &ModelDir) -> Result<Records> {
    let mut records = Records::default();
    let model_path_len = model.path_len();
    let names = file_names(ready).context("list", path)?;
    let (wrong_marks, names): (Vec<_>, Vec<_>) =
        names.into_iter().partition(|name| name.ends_with(WRONG_SUFFIX));

    for file_name in names {
        if [TEMPORARY_SUFFIX, JOURNAL_SUFFIX, LAYER_SUFFIX].iter().any(|suffix| file_name.ends_with(suffix)) {
            continue;
        }
        if let Some(name_hash) = file_name.strip_suffix(COMPARED_SUFFIX) {
            // Ignore a damaged record of checksums. The only consequence is that the data file is read again.
            if let Ok(record) = read_record(ready, &file_name, model_path_len) {
                records.compared.insert(name_hash.to_owned(), record);
            }
            continue;
        }
        match (read_record(ready, &file_name, model_path_len), file_name.strip_suffix(EARLIER_SUFFIX)) {
            (Ok(record), None) => {
                records.by_hash.insert(file_name, record);
            }
            (Ok(record), Some(hash)) => {
                records.earlier.insert(hash.to_owned(), record);
            }
            // Ignore a damaged ready file of an earlier version. Without its ready file, that version cannot be used
            // again, so there is nothing to repair.
            (Err(_), Some(_)) => {}
            (Err(reason), None) => records.damaged.push((path.join(file_name), reason)),
        }
    }

    // Apply the marks that `mark_wrong` created. A mark counts only for the inode that it names.
    for mark in wrong_marks {
        let record = records.by_hash.get_mut(mark.trim_end_matches(WRONG_SUFFIX));
        if let Some(record) = record {
            let identity = record.identity.to_text();
            let marks_this_inode = read_whole(ready, &mark).is_ok_and(|bytes| bytes == identity.as_bytes());
            record.is_wrong |= marks_this_inode;
        }
    }

    for record in records.all() {
        model.own_files().insert(&record.name, record.identity);
    }
    Ok(records)
}

/// Finds the hidden data file of a name without the lock.
pub(super) fn find_data_unlocked(model: &ModelDir, name: &ObjectPath) -> Result<Option<Entry>> {
    let relative = hidden_path(model, name);
    Entry::find(model.root(), &relative, name, model.own_files())
        .context("examine", &model.path().join(relative))
}

/// Opens the hidden earlier version of a name for reading, without the lock.
pub(super) fn open_earlier_unlocked(model: &ModelDir, name: &ObjectPath) -> io::Result<File> {
    let path = Path::new(STATE_DIR).join(INCOMING_DIR).join(earlier_name(&name.hash()));
    open_for_reading(model.root(), path)
}

/// Path of the hidden data file of a name, below the model directory.
pub(super) fn hidden_path(model: &ModelDir, name: &ObjectPath) -> PathBuf {
    Path::new(STATE_DIR).join(INCOMING_DIR).join(name.hash() + model.data_suffix())
}

/// Extracts the hash from the name of a hidden data file, by removing any suffix for a version or a node.
pub(super) fn hash_of(data_name: &str) -> &str {
    data_name.split('.').next().unwrap_or(data_name)
}

/// Tells the next load that the file of `record` contains wrong bytes.
///
/// The command `verify` holds no lock, and neither does a thread that writes a block, so they must not write ready
/// files. Instead they create a mark: a file beside the ready file, which contains the identity of the inode.
pub(super) fn mark_wrong(model: &ModelDir, record: &ReadyRecord) -> io::Result<()> {
    let ready = open_ready(model)?;
    let name = format!("{}{WRONG_SUFFIX}", record.name.hash());
    remove_if_exists(&ready, &name)?;

    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL;
    let mut mark = create_in(&ready, &name, flags, FILE_MODE)?;
    mark.write_all(record.identity.to_text().as_bytes())?;
    // Whoever may read the ready files may read the mark.
    ignore_refused_chmod(
        fchmod(&mark, Mode::from_bits_truncate(ready.metadata()?.mode() & 0o666)),
        model.is_local(),
    )?;
    // Give the mark to the directory's owner, because root may be verifying the download of another user.
    if geteuid().is_root() {
        fchown(&mark, Some(ready.metadata()?.uid()), None)?;
    }
    mark.sync_all()?;
    ready.sync_all()
}
