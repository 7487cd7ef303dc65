//! State directory `MODEL_DIR/.ossc`, which keeps a load's state between runs. A lock reserves it for one load
//! (`lock`).
//!
//! `ready/` has one ready file for each object, and a journal while the object is incomplete. `incoming/` has the data
//! files that no reader may see. The directory must belong to the agent's user, and no other user may write in it,
//! otherwise nothing in it is trusted (`trust`). Other users may read it only while no file is hidden in it (`access`). Ready
//! files are replaced by rename, so that a reader, or the next agent, sees either the old one or the new one.

mod access;
mod adopt;
mod incoming;
mod lock;
mod trust;
mod wrong_mark;

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{OFlag, RenameFlags, renameat2};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{UnlinkatFlags, unlinkat};

use super::error::Error;
use super::model_dir::{ModelDir, path_only_flags};
use super::object_path::{ObjectPath, STATE_DIR};
use super::own_files::OwnFiles;
use super::owner::Owner;
use super::ready_file::ReadyRecord;
use super::rollback::Rollback;
use super::usage_lock::UsageLock;
use ossc_sys::file;

use access::{Access, SHARED_FILE_MODE};
pub(super) use incoming::{find_data_unlocked, hash_of, hidden_path};
use lock::Lock;
pub(super) use lock::{LOCK_TIMEOUT, is_locked};
use wrong_mark::WRONG_SUFFIX;
pub(super) use wrong_mark::mark_wrong;

/// Mode of its directories: closed to other users, so that hidden data files stay hidden.
const DIRECTORY_MODE: Mode = Mode::from_bits_truncate(0o700);
const FILE_MODE: Mode = Mode::from_bits_truncate(0o600);
/// Mode of a model file: every user may read it, none may write it.
pub(super) const DATA_MODE: Mode = Mode::from_bits_truncate(0o444);
/// Folder of the state directory that has the hidden files.
pub const INCOMING_DIR: &str = "incoming";
const READY_DIR: &str = "ready";
/// Suffix of a ready file that is being written.
const TEMPORARY_SUFFIX: &str = ".tmp";
/// Suffix of the journal of a ready file.
const JOURNAL_SUFFIX: &str = ".journal";
/// Suffix of the checksums of a file that was compared. They stay until its ready file has them.
const COMPARED_SUFFIX: &str = ".compared";
/// Suffix of the data file and the ready file of an earlier complete version, which stay until the model is complete.
const EARLIER_SUFFIX: &str = ".old";
/// A write of one page is never interrupted.
const PAGE_BYTES: usize = 4096;
/// Largest ready file that is read: 25 million blocks, which is an object of 48.8 TiB (the limit of OSS) in blocks of 2 MiB.
const MAX_READY_FILE_BYTES: u64 = 256 << 20;

/// The open and locked state directory.
#[derive(Debug)]
pub(super) struct StateDir {
    path: PathBuf,
    incoming: Arc<File>,
    ready: Arc<File>,
    access: Arc<Access>,
    own_files: Arc<OwnFiles>,
    /// See [`ModelDir::data_suffix`].
    data_suffix: String,
    /// Released when the last reference is dropped.
    lock: Arc<Lock>,
    _usage: Option<UsageLock>,
}

/// Contents of the ready files of a model directory.
#[derive(Debug, Default)]
pub(super) struct Records {
    /// Current versions, by the hash of the name.
    pub(super) by_hash: HashMap<String, ReadyRecord>,
    /// Earlier complete versions, by the same hash.
    pub(super) earlier: HashMap<String, ReadyRecord>,
    /// Checksums of files that an earlier start has read, by the same hash.
    pub(super) compared: HashMap<String, ReadyRecord>,
    /// Damaged ready files, with the reason.
    pub(super) damaged: Vec<(PathBuf, String)>,
}

impl StateDir {
    /// Opens and locks the state directory of a model directory, and creates it if it does not exist. Waits up to
    /// `timeout` for a lock that is not that of a running load.
    pub(super) fn open(model: &ModelDir, timeout: Duration, rollback: &mut Rollback) -> Result<Self, Error> {
        let path = model.path().join(STATE_DIR);
        let usage = UsageLock::acquire(model.root());
        let open = |parent: &Arc<File>, name, path: &Path, rollback: &mut Rollback| match model.is_team() {
            true => trust::open_team_directory(model, parent, name, path, rollback),
            false => open_directory(parent, name, path, rollback),
        };
        // The holder of the lock may give the directory to another user, so each try examines it anew.
        let (lock, dir) = lock::retry(timeout, || {
            let dir = open(model.root(), STATE_DIR, &path, rollback)?;
            let (dir, has_other_users) = trust::establish(model, dir, &path)?;
            Ok((Lock::acquire(&dir, &path, has_other_users, rollback)?, dir))
        })?;
        let incoming = open(&dir, INCOMING_DIR, &path.join(INCOMING_DIR), rollback)?;
        let ready = open(&dir, READY_DIR, &path.join(READY_DIR), rollback)?;
        if model.is_team() {
            trust::remove_work_of_others(&ready).map_err(Error::io("clean", &path))?;
        }
        let failed = || Error::io("set the modes in", &path);
        let access = Access::new(model, dir, Arc::clone(&incoming), Arc::clone(&ready)).map_err(failed())?;
        let access = Arc::new(access);
        if access.is_shared() {
            drop(access.close().map_err(failed())?);
            let access = Arc::clone(&access);
            rollback.push(move || access.share());
        }
        let (own_files, data_suffix) = (Arc::clone(model.own_files()), model.data_suffix().to_owned());
        Ok(Self { path, incoming, ready, access, own_files, data_suffix, lock, _usage: usage })
    }

    /// Names this process as a load, which keeps the lock for long.
    pub(super) fn record_load(&self) -> Result<(), Error> {
        self.lock.write_pid(std::process::id()).map_err(Error::io("lock", &self.path))
    }

    /// Lets other users read the directory, unless it has a hidden file.
    pub(super) fn share(&self) -> Result<(), Error> {
        self.access.share().map_err(Error::io("set the modes in", &self.path))
    }

    /// Closes the directory to other users, until a file is hidden in it.
    pub(super) fn close(&self) -> Result<MutexGuard<'_, bool>, Error> {
        self.access.close().map_err(Error::io("set the modes in", &self.path))
    }

    /// Makes a user the owner of the directory and its files. Directories come last, because their owner can add hard links.
    pub(super) fn give_to(&self, owner: Owner, is_team: bool) -> Result<(), Error> {
        let give = |dir: &File| {
            for name in file_names(dir)? {
                let entry = file::open_beneath(dir.as_fd(), name.as_ref(), path_only_flags(), Mode::empty())?;
                if entry.metadata()?.is_file() {
                    owner.take(&entry, is_team)?;
                }
            }
            owner.take(dir, is_team)
        };
        self.access
            .directories()
            .into_iter()
            .rev()
            .try_for_each(give)
            .map_err(Error::io("change the owner of", &self.path))
    }

    pub(super) fn read_records(&self, model_path_len: usize) -> Result<Records, Error> {
        read_records(&self.ready, &self.path.join(READY_DIR), model_path_len, &self.own_files)
    }

    /// Replaces the ready file of one object. With `sync`, it survives a power loss from then on.
    ///
    /// Except for the last write, the old file is exchanged with the temporary one, and overwritten next time.
    /// Replacing it makes ext4 write the new file to the disk at once (`ext4_alloc_da_blocks` in `ext4_rename`), with
    /// the directory locked, and free the blocks of the old one. On a disk that a load keeps busy, either takes
    /// seconds, in which no other ready file could be written.
    pub(super) fn write_record(&self, record: &ReadyRecord, sync: bool) -> Result<(), Error> {
        let is_last = sync || record.completion.is_some_and(|completion| completion.durable);
        self.write_record_as(&record.name.hash(), record, sync, is_last)
    }

    /// Records that a file was synced, after its ready file was. Overwrites a small ready file, because replacing 10 000
    /// of them frees as many blocks, for which a disk that is mounted with `discard` takes half a minute. After a power
    /// loss in this moment, a damaged ready file says no less than the old one: the file is compared by its checksum.
    pub(super) fn write_synced_record(&self, record: &ReadyRecord) -> Result<(), Error> {
        let hash = record.name.hash();
        let overwrite = || -> io::Result<bool> {
            let bytes = record.encode()?;
            let flags = OFlag::O_WRONLY | OFlag::O_NOFOLLOW;
            let out = file::open_beneath(self.ready.as_fd(), Path::new(&hash), flags, Mode::empty())?;
            let is_same_size = bytes.len() <= PAGE_BYTES && out.metadata()?.len() == bytes.len() as u64;
            if is_same_size {
                out.write_all_at(&bytes, 0)?;
            }
            Ok(is_same_size)
        };
        match overwrite() {
            Ok(true) => Ok(()),
            _ => self.write_record_as(&hash, record, false, true),
        }
    }

    /// Writes the ready file of a complete version that another one is to replace.
    pub(super) fn write_earlier(&self, record: &ReadyRecord) -> Result<(), Error> {
        self.write_record_as(&earlier_name(&record.name.hash()), record, false, true)
    }

    /// Makes the current ready file of a name, if there is one, that of its earlier version.
    pub(super) fn make_record_earlier(&self, hash: &str) -> Result<(), Error> {
        match renameat2(&*self.ready, hash, &*self.ready, earlier_name(hash).as_str(), RenameFlags::empty()) {
            Err(Errno::ENOENT) => Ok(()),
            renamed => renamed.map_err(Error::io("rename", &self.path.join(READY_DIR).join(hash))),
        }
    }

    /// Keeps the checksums of a file that was read, so that no later start reads it again.
    pub(super) fn write_compared(&self, record: &ReadyRecord) -> Result<(), Error> {
        self.write_record_as(&format!("{}{COMPARED_SUFFIX}", record.name.hash()), record, false, true)
    }

    fn write_record_as(
        &self,
        hash: &str,
        record: &ReadyRecord,
        sync: bool,
        is_last: bool,
    ) -> Result<(), Error> {
        let bytes =
            record.encode().map_err(Error::io("write ready file", &self.path.join(READY_DIR).join(hash)))?;
        self.write_ready(hash, &bytes, sync, is_last)
    }

    /// Stores a file of another kind among the ready files. Its name ends as that of an earlier one, so it is not read as one.
    pub(super) fn write_note(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        let written = self.write_ready(name, bytes, false, true);
        self.remove_temporaries(name).and(written)
    }

    fn write_ready(&self, hash: &str, bytes: &[u8], sync: bool, is_last: bool) -> Result<(), Error> {
        let path = self.path.join(READY_DIR).join(hash);
        let attempt = || -> io::Result<()> {
            // Another node may write the same ready file.
            let temporary = format!("{hash}{}{TEMPORARY_SUFFIX}", self.data_suffix);
            let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_NOFOLLOW;
            let mut out = file::open_beneath(self.ready.as_fd(), Path::new(&temporary), flags, FILE_MODE)?;
            self.access.open_up(&out)?;
            out.write_all(bytes)?;
            out.set_len(bytes.len() as u64)?;
            if sync {
                out.sync_data()?;
            }
            let rename = |flags| renameat2(&*self.ready, temporary.as_str(), &*self.ready, hash, flags);
            // Fails if there is no old file, or if the file system cannot exchange names.
            if is_last || rename(RenameFlags::RENAME_EXCHANGE).is_err() {
                rename(RenameFlags::empty())?;
            }
            if sync { self.ready.sync_all() } else { Ok(()) }
        };
        attempt().map_err(Error::io("write ready file", &path))
    }

    /// Opens the journal of one object for appending; many threads may append at once.
    pub(super) fn open_journal(&self, hash: &str) -> Result<File, Error> {
        let name = format!("{hash}{JOURNAL_SUFFIX}");
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_APPEND | OFlag::O_NOFOLLOW;
        file::open_beneath(self.ready.as_fd(), Path::new(&name), flags, FILE_MODE)
            .map_err(Error::io("open", &self.path.join(READY_DIR).join(&name)))
    }

    /// Removes the journal, the temporary ready file and the checksums of a comparison, which a complete file does not
    /// need.
    pub(super) fn remove_temporaries(&self, hash: &str) -> Result<(), Error> {
        let temporary = format!("{}{TEMPORARY_SUFFIX}", self.data_suffix);
        let mut suffixes = [JOURNAL_SUFFIX, &temporary, COMPARED_SUFFIX].into_iter();
        suffixes.try_for_each(|suffix| self.remove_ready(&format!("{hash}{suffix}")))
    }

    /// Removes the ready file of one object with its journal and temporary file, if they exist.
    pub(super) fn remove_record(&self, hash: &str) -> Result<(), Error> {
        self.remove_temporaries(hash)?;
        self.remove_wrong_mark(hash)?;
        self.remove_ready(hash)
    }

    /// Removes a file among the ready files, if it exists.
    pub(super) fn remove_ready(&self, name: &str) -> Result<(), Error> {
        remove_if_exists(&self.ready, name)
            .map_err(Error::io("remove", &self.path.join(READY_DIR).join(name)))
    }
}

/// Reads the ready files of a model directory without its lock; empty if it has none.
pub(super) fn read_unlocked(model: &ModelDir) -> Result<Records, Error> {
    let path = model.path().join(STATE_DIR).join(READY_DIR);
    match open_ready(model) {
        Ok(ready) => read_records(&ready, &path, model.path_len(), model.own_files()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Records::default()),
        Err(error) => Err(Error::io("open", &path)(error)),
    }
}

/// Opens the directory of the ready files without the lock.
fn open_ready(model: &ModelDir) -> io::Result<File> {
    let (relative, flags) = (Path::new(STATE_DIR).join(READY_DIR), OFlag::O_RDONLY | OFlag::O_DIRECTORY);
    file::open_beneath(model.root().as_fd(), &relative, flags, Mode::empty())
}

/// Reads what [`StateDir::write_note`] has stored. Needs no lock.
pub(super) fn read_note(model: &ModelDir, name: &str) -> Option<Vec<u8>> {
    read_whole(&open_ready(model).ok()?, name).ok()
}

/// Reads what a comparison has recorded of one file. Needs no lock.
pub(super) fn read_compared(model: &ModelDir, name: &ObjectPath) -> Option<ReadyRecord> {
    let ready = open_ready(model).ok()?;
    read_record(&ready, &format!("{}{COMPARED_SUFFIX}", name.hash()), model.path_len()).ok()
}

fn read_records(
    ready: &File,
    path: &Path,
    model_path_len: usize,
    own_files: &OwnFiles,
) -> Result<Records, Error> {
    let mut records = Records::default();
    let names = file_names(ready).map_err(Error::io("list", path))?;
    let (marks, names): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| name.ends_with(WRONG_SUFFIX));
    for hash in names {
        if hash.ends_with(TEMPORARY_SUFFIX) || hash.ends_with(JOURNAL_SUFFIX) {
            continue;
        }
        if let Some(of) = hash.strip_suffix(COMPARED_SUFFIX) {
            // A file without valid checksums is read again.
            let record = read_record(ready, &hash, model_path_len).ok();
            records.compared.extend(record.map(|record| (of.to_owned(), record)));
            continue;
        }
        match (read_record(ready, &hash, model_path_len), hash.strip_suffix(EARLIER_SUFFIX)) {
            (Ok(record), None) => {
                records.by_hash.insert(hash, record);
            }
            (Ok(record), Some(hash)) => {
                records.earlier.insert(hash.to_owned(), record);
            }
            // An earlier version without a valid ready file is of no use.
            (Err(_), Some(_)) => {}
            (Err(reason), None) => records.damaged.push((path.join(hash), reason)),
        }
    }
    for mark in marks {
        let record = records.by_hash.get_mut(mark.trim_end_matches(WRONG_SUFFIX));
        if let Some(record) = record {
            record.is_wrong |= wrong_mark::applies(ready, &mark, record);
        }
    }
    own_files.add_recorded(records.by_hash.values().chain(records.earlier.values()));
    Ok(records)
}

/// Reads one ready file with its journal, or returns why it cannot be used.
fn read_record(ready: &File, hash: &str, model_path_len: usize) -> Result<ReadyRecord, String> {
    let bytes = read_whole(ready, hash).map_err(|error| error.to_string())?;
    let mut record = ReadyRecord::decode(&bytes, model_path_len).map_err(|error| error.to_string())?;
    if Some(&*record.name.hash()) != hash.split('.').next() {
        return Err("it describes another file".to_owned());
    }
    if record.completion.is_none() {
        match read_whole(ready, &format!("{hash}{JOURNAL_SUFFIX}")) {
            Ok(journal) => record.replay(&journal),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(
                event = "journal_read_failed",
                hash,
                %error,
                "cannot read a journal; the blocks that only it records are fetched again"
            ),
        }
    }
    Ok(record)
}

fn read_whole(ready: &File, name: &str) -> io::Result<Vec<u8>> {
    let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let file = file::open_beneath(ready.as_fd(), Path::new(name), flags, Mode::empty())?;
    let mut bytes = Vec::new();
    file.take(MAX_READY_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Opens a directory below `parent`, and creates it if it does not exist.
fn open_directory(
    parent: &Arc<File>,
    name: &str,
    path: &Path,
    rollback: &mut Rollback,
) -> Result<Arc<File>, Error> {
    match mkdirat(&**parent, name, DIRECTORY_MODE) {
        Ok(()) => {
            let (parent, name) = (Arc::clone(parent), name.to_owned());
            rollback.push(move || Ok(unlinkat(&*parent, name.as_str(), UnlinkatFlags::RemoveDir)?));
        }
        Err(Errno::EEXIST) => {}
        Err(error) => return Err(Error::io("create directory", path)(error)),
    }
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
    match file::open_beneath(parent.as_fd(), Path::new(name), flags, Mode::empty()) {
        Ok(dir) => Ok(Arc::new(dir)),
        Err(error)
            if matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::ENOTDIR | Errno::ELOOP)) =>
        {
            Err(Error::UntrustedStateDir { path: path.to_owned(), problem: "it is not a directory" })
        }
        Err(error) => Err(Error::io("open directory", path)(error)),
    }
}

/// Names in a directory, without `.` and `..`.
pub(super) fn file_names(dir: &File) -> io::Result<Vec<String>> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
    let again = file::open_beneath(dir.as_fd(), Path::new("."), flags, Mode::empty())?;
    let mut names = Vec::new();
    for entry in Dir::from_fd(again.into())?.iter() {
        match entry?.file_name().to_str() {
            Ok("." | "..") => {}
            Ok(name) => names.push(name.to_owned()),
            Err(_) => {}
        }
    }
    Ok(names)
}

/// Name of the data file or ready file of an earlier version.
pub(super) fn earlier_name(hash: &str) -> String {
    format!("{hash}{EARLIER_SUFFIX}")
}

/// Whether a file belongs to an earlier version.
pub(super) fn is_earlier(name: &str) -> bool {
    name.ends_with(EARLIER_SUFFIX)
}

fn remove_if_exists(dir: &File, name: &str) -> io::Result<()> {
    match unlinkat(dir, name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
