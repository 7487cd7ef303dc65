//! Finds, opens, creates and removes files in the model directory by object name.
//!
//! There are two kinds of load. The agent shows incomplete files, and blocks their readers. A download shows a file
//! only when it is complete, and so needs no privileges. The code also calls a download *ungated*.
//!
//! The directory may also hold files of other programs, so ossc must recognize the files that are *ours*. The agent
//! sets an extended attribute on its files, the *owner mark*, which requires CAP_SYS_ADMIN. A download may lack that
//! capability. But ossc also records each file's inode in its [ready file](crate::ready_file). So a file is ours if it
//! has the owner mark, or if a ready file describes exactly its inode.
//!
//! Several users may share the directory through a Unix group. The group is called a *team* if its members may replace
//! each other's files.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use crc_fast::{CrcAlgorithm, checksum};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{Gid, UnlinkatFlags, fchown, getegid, geteuid, getgroups, syncfs, unlinkat};

use super::dir::{
    ignore_refused_chmod, is_placeholder, is_unsupported, open_dir, open_for_reading, open_path,
    open_read_write,
};
use super::error::{Context, Error, Result};
use super::object_path::{ObjectPath, STATE_DIR};
use super::ready_file::Identity;
use super::rollback::Rollback;
use ossc_base::lock;
use ossc_sys::file::{self, FileStat, FileSystem, modes};
use ossc_sys::procfs::fd_path;

/// The mode of the subdirectories for object keys that contain a slash, before the umask.
const DIRECTORY_MODE: Mode = Mode::from_bits_truncate(0o777);

/// The open model directory.
#[derive(Debug)]
pub(super) struct ModelDir {
    root: Arc<File>,
    path: PathBuf,
    file_system: FileSystem,
    own_files: Arc<OwnFiles>,
    /// See [`Self::data_suffix`].
    data_suffix: String,
    /// See [`Self::shared_with_team`].
    is_team: bool,
    /// See [`Self::with_reader`].
    reader: Option<u32>,
    /// The folders that [`Self::open`] has created.
    created: Vec<PathBuf>,
}

/// A file or directory that was found under a name.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) stat: FileStat,
    /// Whether this program created the file, as an agent or as a download.
    pub(super) is_ours: bool,
    /// Whether the entry is a symbolic link.
    pub(super) is_link: bool,
}

/// Rejects a model directory on a FUSE mount whose server process has exited, because every access to it fails.
pub fn check_mount(path: &Path) -> Result<()> {
    match fs::metadata(path) {
        Err(error) if error.raw_os_error() == Some(libc::ENOTCONN) => {
            Err(Error::DeadMount { path: path.to_owned() })
        }
        _ => Ok(()),
    }
}

impl ModelDir {
    /// Opens the directory at `path`, and creates it if it does not exist.
    ///
    /// If the caller has opened the directory already, it passes the descriptor as `root`. `rollback` collects the
    /// steps that remove the new directories again if the start of the load fails.
    ///
    /// A download (`is_ungated`) accepts every file system. The agent has to block readers, and so rejects the file
    /// systems that are not known to be local.
    pub(super) fn open(
        path: &Path,
        root: Option<File>,
        is_ungated: bool,
        rollback: &mut Rollback,
    ) -> Result<Self> {
        let path = std::path::absolute(path).context("resolve", path)?;
        let model = match root {
            Some(root) => Self::from_root(root, path.clone())?,
            None => {
                let mut created = Vec::new();
                let undo = |directory: &Path| {
                    let directory = directory.to_owned();
                    created.push(directory.clone());
                    rollback.push(move || fs::remove_dir(directory));
                };
                modes::create_dirs(&path, undo).context("create directory", &path)?;
                Self { created, ..Self::open_existing(&path)? }
            }
        };

        match model.file_system {
            FileSystem::Other(found) if !is_ungated => Err(Error::UnsupportedFileSystem { path, found }),
            _ => Ok(Self { own_files: Arc::new(OwnFiles::new(is_ungated)), ..model }),
        }
    }

    pub(super) fn open_existing(path: &Path) -> Result<Self> {
        let path = std::path::absolute(path).context("resolve", path)?;
        let root = file::open_with_flags(&path, OFlag::O_DIRECTORY).context("open", &path)?;
        Self::from_root(root, path)
    }

    fn from_root(root: File, path: PathBuf) -> Result<Self> {
        let file_system = FileSystem::of(&root).context("examine", &path)?;
        let mut model = Self {
            root: Arc::new(root),
            path,
            file_system,
            own_files: Arc::default(),
            data_suffix: String::new(),
            is_team: false,
            reader: None,
            created: Vec::new(),
        };

        if !model.is_local() {
            model.data_suffix =
                format!(".{:016x}", checksum(CrcAlgorithm::Crc64Xz, model.cache_epoch()?.as_bytes()));
        }
        Ok(model)
    }

    /// Makes new entries writable for the directory's group, if that group is a team.
    ///
    /// The members of a team may replace each other's files, and new files inherit their group. A process that runs
    /// as root never shares its entries, because a member could then use hard links to redirect root's writes.
    pub(super) fn shared_with_team(self) -> Self {
        Self { is_team: self.team().is_some() && !geteuid().is_root(), ..self }
    }

    /// Lets a user read the new entries, which belong to root while an agent guards them, whatever the umask is.
    pub(super) fn with_reader(self, reader: Option<u32>) -> Result<Self> {
        let model = Self { reader, ..self };
        for path in &model.created {
            let folder =
                file::open_with_flags(path, OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW).context("open", path)?;
            model.admit_reader(&folder, path)?;
        }
        Ok(model)
    }

    /// See [`Self::with_reader`].
    pub(super) fn reader(&self) -> Option<u32> {
        self.reader
    }

    /// Lets the [reader](Self::with_reader) read a new entry. `path` is for messages.
    pub(super) fn admit_reader(&self, entry: &File, path: &Path) -> Result<()> {
        let Some(reader) = self.reader else { return Ok(()) };
        modes::admit_reader(entry, reader)
            .map_err(|source| Error::ClosedToReader { path: path.to_owned(), source })
    }

    /// The group of the directory, if that is a team.
    ///
    /// A group is a team if two conditions hold. Its members must be able to replace files in the directory, and new
    /// entries must receive the group.
    ///
    /// The set-group-ID bit on the directory ensures the second condition. Without that bit, this process has to
    /// assign the group itself, so it must run as root or as a member, on a local file system. The group must then
    /// also not be the owner's private group, which has no other members. A private group is recognized by having the
    /// same number as the owner (`USERGROUPS_ENAB`, login.defs(5)).
    pub(super) fn team(&self) -> Option<u32> {
        let metadata = self.root.metadata().ok()?;
        let mode = Mode::from_bits_truncate(metadata.mode());
        let group = Gid::from_raw(metadata.gid());

        let is_member =
            || geteuid().is_root() || getegid() == group || getgroups().is_ok_and(|own| own.contains(&group));
        let new_entries_get_group = mode.contains(Mode::S_ISGID)
            || (metadata.gid() != metadata.uid() && self.is_local() && is_member());
        // The group needs write permission, and the sticky bit must be clear, because it protects other users' files.
        let members_may_replace = mode & (Mode::S_IWGRP | Mode::S_ISVTX) == Mode::S_IWGRP;

        if members_may_replace && new_entries_get_group { Some(metadata.gid()) } else { None }
    }

    /// Gives a new directory the group of the team, if there is one.
    ///
    /// Does nothing if this process does not share its entries (`is_team` is false), or if `dir` has the group already.
    pub(super) fn pass_group_on(&self, dir: &File) -> nix::Result<()> {
        if let Some(team) = self.team()
            && self.is_team
            && dir.metadata().is_ok_and(|metadata| metadata.gid() != team)
        {
            fchown(dir, None, Some(Gid::from_raw(team)))?;
        }
        Ok(())
    }

    /// See [`Self::shared_with_team`].
    pub(super) fn is_team(&self) -> bool {
        self.is_team
    }

    /// Whether a download must leave this complete file exactly as it is.
    ///
    /// That is the case for another user's file, which only its owner may change. It is also the case on overlayfs,
    /// where any change would first copy the whole file from the container image to the writable layer.
    pub(super) fn is_unchangeable(&self, stat: &FileStat) -> bool {
        let user = geteuid();
        let may_change = stat.uid == user.as_raw() || user.is_root();
        self.is_on_overlay() || !may_change
    }

    pub(super) fn is_on_overlay(&self) -> bool {
        self.file_system == FileSystem::Other("overlayfs")
    }

    /// The cache epoch, which identifies this boot and this mount. Unsynced bytes survive in the page cache only within
    /// one epoch.
    pub(super) fn cache_epoch(&self) -> Result<Arc<str>> {
        self.cache_epoch_in(&file::boot_id().context("read", Path::new(file::BOOT_ID))?)
    }

    /// The cache epoch of this mount in the boot `boot_id`.
    pub(super) fn cache_epoch_in(&self, boot_id: &str) -> Result<Arc<str>> {
        let device = file::device_instance(&self.root).context("examine", &self.path)?;
        Ok(Arc::from(format!("{boot_id} {device}")))
    }

    /// Whether the file system is known to belong to this machine alone, so that a lock keeps every other process out.
    pub(super) fn is_local(&self) -> bool {
        !matches!(self.file_system, FileSystem::Other(_))
    }

    /// Whether a refused lease (fcntl(2), `F_SETLEASE`) proves that another process has the file open.
    ///
    /// On NFS and SMB it does not, because they also refuse a lease whenever their server has not delegated the file
    /// to this client (`nfs4_add_lease` and `cifs_setlease` in the kernel).
    pub(super) fn has_local_leases(&self) -> bool {
        !matches!(self.file_system, FileSystem::Other("nfs" | "smb" | "cifs"))
    }

    /// The suffix for the names of incomplete files, which are kept in the state directory `.ossc`.
    ///
    /// The suffix is empty on a local file system. On a file system that other nodes may share, locks may work only
    /// within one node (Lustre's `localflock`, FUSE), so two nodes may load at once. There the suffix is a hash of
    /// the cache epoch, which differs between nodes. As a result, no load publishes a file that another load is
    /// writing.
    pub(super) fn data_suffix(&self) -> &str {
        &self.data_suffix
    }

    /// The user who owns the directory.
    pub(super) fn owner(&self) -> Option<u32> {
        self.root.metadata().ok().map(|metadata| metadata.uid())
    }

    /// The absolute path of the model directory.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// The length of the directory's path in bytes. It is needed to check that a file's full path is not too long.
    pub(super) fn path_len(&self) -> usize {
        self.path.as_os_str().len()
    }

    /// Parses the name of an object. Returns `None` if the name is not valid for a file of this directory.
    pub(super) fn parse_name(&self, name: &str) -> Option<ObjectPath> {
        ObjectPath::new(name, self.path_len()).ok()
    }

    /// Whether the files are on a disk or a server, and so survive a reboot. False for a directory in memory.
    pub(super) fn is_on_disk(&self) -> bool {
        self.file_system != FileSystem::Tmpfs
    }

    /// Whether it can pay to write or hash files through a memory mapping (see `data_file::overflow`).
    ///
    /// ext4 and XFS can back a mapping with huge pages. Other file systems were not measured.
    pub(super) fn gains_from_mappings(&self) -> bool {
        matches!(self.file_system, FileSystem::Ext4 | FileSystem::Xfs)
    }

    /// The record of which files in this directory an agent or a download created.
    pub(super) fn own_files(&self) -> &Arc<OwnFiles> {
        &self.own_files
    }

    pub(super) fn root(&self) -> &Arc<File> {
        &self.root
    }

    /// Syncs the whole file system (syncfs(2)).
    pub(super) fn sync(&self) -> Result<()> {
        syncfs(&*self.root).context("sync the file system of", &self.path)
    }

    /// Syncs the entries of a folder, which is given by its path below this directory.
    pub(super) fn sync_folder(&self, folder: &str) -> Result<()> {
        match open_dir(&self.root, folder).and_then(|folder| folder.sync_all()) {
            // The user has removed the folder, or its file system syncs no folders (fsync(2)).
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidInput) => {
                Ok(())
            }
            synced => synced.context("sync", &self.path.join(folder)),
        }
    }

    pub(super) fn path_of(&self, name: &ObjectPath) -> PathBuf {
        self.path.join(name.as_path())
    }

    pub(super) fn find(&self, name: &ObjectPath) -> Result<Option<Entry>> {
        Entry::find(&self.root, name.as_path(), name, &self.own_files)
            .map_err(|error| self.lookup_error(name, "examine", error))
    }

    /// Whether names that differ only in case lead to the same file, as on exFAT and SMB. The state directory must
    /// exist.
    pub(super) fn ignores_case(&self) -> bool {
        // Look up the state directory under its name in capital letters.
        open_path(&self.root, STATE_DIR.to_uppercase()).is_ok()
    }

    /// The inode of the regular file that has this name.
    pub(super) fn identity_of(&self, name: &ObjectPath) -> Option<Identity> {
        self.find(name).ok()?.filter(|entry| entry.stat.is_file).map(|entry| entry.identity())
    }

    /// Converts a failed lookup of `name` to an error. If something on the path is in the way, such as a file in
    /// place of a directory, the error names that obstacle.
    fn lookup_error(&self, name: &ObjectPath, action: &'static str, error: io::Error) -> Error {
        match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::ENOTDIR | Errno::ELOOP | Errno::EXDEV) => self.find_obstacle(name),
            _ => Error::Io { action, path: self.path_of(name), source: error },
        }
    }

    /// Finds the part of the path to `name` that is not a plain directory of this file system.
    fn find_obstacle(&self, name: &ObjectPath) -> Error {
        let mut path = self.path_of(name);
        for directory in name.ancestors() {
            let ancestor_path = self.path.join(directory);
            if !fs::symlink_metadata(&ancestor_path).is_ok_and(|meta| meta.is_dir()) {
                path = ancestor_path;
                break;
            }
        }

        let what = match fs::symlink_metadata(&path) {
            Ok(meta) if meta.is_symlink() => "a symbolic link",
            Ok(meta) if meta.is_dir() => "below a mount of another file system",
            _ => "a file where a directory is needed",
        };
        Error::PathOccupied { path, what }
    }

    /// Opens the directory that contains a file.
    pub(super) fn parent_of(&self, name: &ObjectPath) -> Result<Arc<File>> {
        if name.parent().is_empty() {
            return Ok(Arc::clone(&self.root));
        }
        open_dir(&self.root, name.parent())
            .map(Arc::new)
            .map_err(|error| self.lookup_error(name, "open the directory of", error))
    }

    pub(super) fn open_read_only(&self, name: &ObjectPath) -> Result<File> {
        open_for_reading(&self.root, name.as_path()).context("open", &self.path_of(name))
    }

    pub(super) fn open_read_write(&self, name: &ObjectPath) -> Result<File> {
        open_read_write(&self.root, name.as_path()).context("open", &self.path_of(name))
    }

    /// Creates the missing directories above `name`. If `includes_name` is true, also creates `name` as a directory.
    pub(super) fn make_directories(
        &self,
        name: &ObjectPath,
        includes_name: bool,
        rollback: &mut Rollback,
    ) -> Result<()> {
        let mut parent = Arc::clone(&self.root);
        for directory in name.ancestors().chain(includes_name.then_some(name.as_str())) {
            let path = self.path.join(directory);
            let leaf = directory.rsplit('/').next().unwrap_or(directory).to_owned();
            let is_new = match mkdirat(&*parent, leaf.as_str(), DIRECTORY_MODE) {
                Ok(()) => {
                    let parent = Arc::clone(&parent);
                    let leaf = leaf.clone();
                    rollback.push(move || Ok(unlinkat(&*parent, leaf.as_str(), UnlinkatFlags::RemoveDir)?));
                    true
                }
                Err(Errno::EEXIST) => false,
                Err(error) => return Err(Error::io("create directory", &path)(error)),
            };

            parent = open_dir(&parent, &leaf)
                .map(Arc::new)
                .map_err(|error| self.lookup_error(name, "open the directory of", error))?;

            if is_new {
                self.admit_reader(&parent, &path)?;
            }
            if is_new && self.is_team {
                ignore_refused_chmod(self.pass_group_on(&parent), self.is_local())
                    .context("set the group of", &path)?;
                modes::share_with_group(&parent).context("set the mode of", &path)?;
            }
        }
        Ok(())
    }

    /// Removes the folder with this name, if it contains only empty folders.
    pub(super) fn remove_empty_folders(&self, name: &ObjectPath) {
        let Ok(folder) = open_dir(&self.root, name.as_path()) else {
            return;
        };
        // Skip a folder or an entry that cannot be read.
        let entries = fs::read_dir(fd_path(&folder)).into_iter().flatten();
        for entry in entries.flatten() {
            let child = format!("{}/{}", name.as_str(), entry.file_name().to_string_lossy());
            if let Some(child) = self.parse_name(&child) {
                self.remove_empty_folders(&child);
            }
        }

        self.remove_if_empty(name);
    }

    /// Removes the folder with this name, if it is empty.
    pub(super) fn remove_if_empty(&self, name: &ObjectPath) {
        if let Ok(parent) = self.parent_of(name) {
            // The call is expected to fail for a folder that is not empty.
            unlinkat(&*parent, name.file_name(), UnlinkatFlags::RemoveDir).ok();
        }
    }

    pub(super) fn remove(&self, name: &ObjectPath) -> Result<()> {
        let parent = self.parent_of(name)?;
        unlinkat(&*parent, name.file_name(), UnlinkatFlags::NoRemoveDir)
            .context("remove", &self.path_of(name))
    }
}

impl Entry {
    /// Examines the file at this path below `dir`, without opening it for reading. `name` is the name of the file's
    /// object.
    ///
    /// Returns `None` if the entry is missing or is a placeholder, through which every access fails.
    pub(super) fn find(
        dir: &File,
        path: &Path,
        name: &ObjectPath,
        own_files: &OwnFiles,
    ) -> io::Result<Option<Self>> {
        let found = match open_path(dir, path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            found => found?,
        };

        let stat = FileStat::of(&found)?;
        let is_ours = own_files.contains(&found, name, &stat)?;
        let is_link = !stat.is_file && !stat.is_dir && found.metadata()?.is_symlink();
        // The empty path refers to the open link itself.
        if is_link && is_placeholder(&found, "") {
            return Ok(None);
        }
        Ok(Some(Self { stat, is_ours, is_link }))
    }

    pub(super) fn identity(&self) -> Identity {
        Identity::of(&self.stat)
    }

    /// The kind of the entry, such as "a directory", for messages.
    pub(super) fn kind(&self) -> &'static str {
        if self.stat.is_dir {
            "a directory"
        } else if self.stat.is_file {
            "a file"
        } else if self.is_link {
            "a symbolic link"
        } else {
            "neither a file nor a directory"
        }
    }
}

/// The files of one model directory that count as ours although they may lack the owner mark.
#[derive(Debug, Default)]
pub(super) struct OwnFiles {
    /// Whether this is a download, whose files may lack the owner mark.
    is_ungated: bool,
    /// The inodes that count as ours, by the hash of the object's name.
    recorded: Mutex<HashMap<String, Vec<Identity>>>,
}

/// The value of a file's owner mark. The value contains the inode number, so a copy of the file is not taken for
/// ours, even if the extended attributes were copied too.
fn owner_mark(name: &ObjectPath, ino: u64) -> Vec<u8> {
    format!("{} {ino}", name.hash()).into_bytes()
}

impl OwnFiles {
    /// Creates an empty set.
    pub(super) fn new(is_ungated: bool) -> Self {
        Self { is_ungated, recorded: Mutex::default() }
    }

    /// Adds one inode.
    pub(super) fn insert(&self, name: &ObjectPath, identity: Identity) {
        lock(&self.recorded).entry(name.hash()).or_default().push(identity);
    }

    /// Whether an agent or a download made this file, which has the metadata `stat`. An `O_PATH` descriptor is enough.
    pub(super) fn contains(&self, file: &File, name: &ObjectPath, stat: &FileStat) -> io::Result<bool> {
        if !stat.is_file {
            return Ok(false);
        }

        let identity = Identity::of(stat);
        // A recorded inode number proves the file's identity only together with a birth time, because another file
        // may have reused the number. A download has no owner mark to rely on, so it accepts the number alone.
        let is_identity_reliable = self.is_ungated || identity.born.is_some();
        let is_recorded =
            || lock(&self.recorded).get(&name.hash()).is_some_and(|own| own.contains(&identity));
        let has_owner_mark = file::owner_xattr(file)? == Some(owner_mark(name, stat.ino));
        Ok(has_owner_mark || (is_identity_reliable && is_recorded()))
    }

    /// Sets the owner mark on a file that lacks it. If a download cannot set the mark, the inode is remembered
    /// instead.
    pub(super) fn mark(&self, file: &File, name: &ObjectPath) -> io::Result<()> {
        let stat = FileStat::of(file)?;
        let mark = owner_mark(name, stat.ino);
        if file::owner_xattr(file)?.as_ref() == Some(&mark) {
            return Ok(());
        }

        match file::set_owner_xattr(file, &mark) {
            // A download may lack the privilege, or run on a file system without extended attributes.
            Err(error)
                if self.is_ungated
                    && error.raw_os_error().map(Errno::from_raw).is_some_and(is_unsupported) =>
            {
                self.insert(name, Identity::of(&stat));
                Ok(())
            }
            outcome => outcome,
        }
    }
}
