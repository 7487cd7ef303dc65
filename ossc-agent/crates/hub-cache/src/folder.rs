//! Changes a folder in a model hub's cache, which may belong to another user.
//!
//! The hub's cache is, for example, in `~/.cache/huggingface/hub`. ossc puts a model's files there. The client must
//! still be able to change them, so new entries receive the owner, group and mode that the client would give them. The
//! umask decides who may read an entry.
//!
//! This process may run as root, so a user's symbolic link must not redirect its writes. No symbolic link inside the
//! model's folder is followed. The path to that folder may contain a user's link, but only if that user may write in
//! the folder.

use std::ffi::CString;
use std::fs::{self, File, Permissions};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, OpenHow, RenameFlags, ResolveFlag, openat2, renameat2};
use nix::sys::stat::Mode;
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, fstatfs};
use nix::unistd::{Gid, Uid, User, fchownat, getegid, geteuid, getgrouplist, linkat};

use ossc_modeldir::Owner;
use ossc_spec::HubCache;
use ossc_sys::privileges::{self, Capability};
use ossc_sys::procfs::fd_path;
use ossc_sys::{file, small_file, user_path};

/// Mode bits (inode(7)).
const SETGID: u32 = 0o2000;
const STICKY: u32 = 0o1000;
const OWNER_WRITE: u32 = 0o200;
const GROUP_READ: u32 = 0o040;
const GROUP_WRITE: u32 = 0o020;
const OTHERS_READ: u32 = 0o004;
const OTHERS_WRITE: u32 = 0o002;
const PERMISSIONS: u32 = 0o7777;
/// The size limit in bytes of a file that contains a commit or a revision (PATH_MAX, limits.h).
const MAX_TEXT_BYTES: u64 = 4096;
/// The maximum depth to which [`Folder::walk`] descends. Each level takes stack space and descriptors, and the user
/// may nest folders without limit.
const MAX_DEPTH: usize = 64;

/// An open folder of the cache.
///
/// All access goes through the descriptor, so it reaches the same folder even if the folder is renamed or replaced
/// meanwhile.
#[derive(Debug)]
pub(super) struct Folder {
    file: File,
    /// Whether this process already has the umask of the cache's user. See [`HubCache::has_user_umask`].
    has_user_umask: bool,
    /// The user who ran this process through sudo, if any. See [`HubCache::caller`].
    caller: Option<Owner>,
}

/// What a new link does to an entry that already has its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Existing {
    /// The entry stays, and no link is created.
    Keep,
    /// The link replaces the entry atomically.
    Replace,
}

impl Folder {
    /// Opens a folder that exists, for reading. The fields for creating entries stay unset.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = file::open_with_flags(path, OFlag::O_DIRECTORY)?;
        Ok(Self { file, has_user_umask: false, caller: None })
    }

    /// Opens the cache's folder for the model, in order to change it.
    pub(super) fn enter(cache: &HubCache) -> io::Result<Self> {
        Self::enter_at(cache, &cache.folder)
    }

    /// Opens an existing folder in order to change it.
    ///
    /// Fails if `path` leads through a link, and the user who may have created that link cannot write in the folder.
    /// This keeps a user from making the agent write where only root may write.
    fn enter_at(cache: &HubCache, path: &Path) -> io::Result<Self> {
        let folder = Self { has_user_umask: cache.has_user_umask, caller: cache.caller, ..Self::open(path)? };

        if let Some(user) = user_path::redirecting_user(path, &folder.file)?
            && !may_write(user, &folder.file.metadata()?)
        {
            return Err(io::Error::other(format!(
                "the path leads to {}, where its user ({user}) may not write; \
                 hint: make that user the folder's owner, or choose another cache",
                fs::read_link(folder.path())?.display()
            )));
        }
        Ok(folder)
    }

    /// Opens the cache's folder for the model in order to change it, and creates the folder if it does not exist.
    pub(super) fn create(cache: &HubCache) -> io::Result<Self> {
        let path = std::path::absolute(&cache.folder)?;
        let existing = nearest_folder(&path);
        let missing = path.strip_prefix(existing).unwrap_or(&path);
        Self::enter_at(cache, existing)?.child(missing)
    }

    /// A path to this folder, which is valid as long as the folder is open.
    pub(super) fn path(&self) -> PathBuf {
        fd_path(&self.file)
    }

    /// The path of the entry in this folder that is named like the last component of `name`.
    pub(super) fn path_of(&self, name: &Path) -> PathBuf {
        self.path().join(name.file_name().unwrap_or_default())
    }

    /// Returns the target of the symbolic link `name`, without its leading `..` components.
    ///
    /// For example, the target `../../blobs/1a` of the link `snapshots/C/config.json` becomes `blobs/1a`, which is
    /// relative to this folder.
    pub(super) fn target_of(&self, name: &Path) -> Option<PathBuf> {
        let target = fs::read_link(self.path().join(name)).ok()?;
        Some(target.components().skip_while(|part| *part == Component::ParentDir).collect())
    }

    pub(super) fn is_on_overlay(&self) -> bool {
        fstatfs(&self.file).is_ok_and(|found| found.filesystem_type() == OVERLAYFS_SUPER_MAGIC)
    }

    /// Opens an existing folder below this folder. Fails at a symbolic link or a mount point.
    pub(super) fn find(&self, below: &Path) -> io::Result<Self> {
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
        let file = file::open_beneath(self.file.as_fd(), &Path::new(".").join(below), flags, Mode::empty())?;
        Ok(Self { file, ..*self })
    }

    /// Opens a subfolder. Unlike `find`, this succeeds even if a file system is mounted there.
    pub(super) fn open_mount(&self, name: &str) -> io::Result<File> {
        let how = OpenHow::new().flags(OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC);
        let how = how.resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
        Ok(File::from(openat2(&self.file, name, how)?))
    }

    /// Opens an entry below this folder with `O_PATH`. If the entry is a symbolic link, the link itself is opened.
    pub(super) fn entry(&self, below: &Path) -> io::Result<File> {
        file::open_beneath(self.file.as_fd(), below, OFlag::O_PATH | OFlag::O_NOFOLLOW, Mode::empty())
    }

    /// Opens a folder below this one, and creates the missing folders on its path.
    pub(super) fn child(&self, below: &Path) -> io::Result<Self> {
        let mut folder = Self { file: self.file.try_clone()?, ..*self };
        for part in below.components().filter(|part| matches!(part, Component::Normal(_))) {
            let created = folder.create_folder(part.as_ref());

            // A failure to create the folder matters only if the folder does not exist.
            folder = match folder.find(part.as_ref()) {
                Ok(child) => child,
                Err(error) => {
                    if error.kind() == io::ErrorKind::NotFound {
                        created?;
                    }
                    return Err(error);
                }
            };
        }
        Ok(folder)
    }

    /// Creates a subfolder.
    ///
    /// Root creates the subfolder under a temporary name, sets its owner, and only then renames it. So even if this
    /// process is killed, it never leaves a folder under the final name that the user may not write in.
    fn create_folder(&self, name: &Path) -> io::Result<()> {
        // An unprivileged process has no owner to set. If the name is taken, `create_dir` just reports that.
        if !is_privileged() || self.entry(name).is_ok() {
            return fs::create_dir(self.path_of(name));
        }

        let temporary = PathBuf::from(temporary_name() + ".folder");
        let from = self.path_of(&temporary);
        let to = self.path_of(name);
        fs::create_dir(&from)?;

        let prepared = self.find(&temporary).and_then(|created| self.give_new(&created.file));
        let renamed = prepared.and_then(|()| rename_to_new(&from, &to));
        if renamed.is_err() {
            // The caller needs the first error, not that of the cleanup.
            fs::remove_dir(&from).ok();
        }
        renamed
    }

    /// Opens or creates the folder that contains `name`. Also returns the path of the entry, which is valid only as
    /// long as that folder is open.
    pub(super) fn parent_of(&self, name: &Path) -> io::Result<(Self, PathBuf)> {
        let folder = self.child(name.parent().unwrap_or(Path::new("")))?;
        let path = folder.path_of(name);
        Ok((folder, path))
    }

    /// Gives an entry that root has created in this folder to the cache's user.
    ///
    /// Root's umask seldom lets a group write. So in a shared folder, the users who may read the entry may also write
    /// it. Nothing is added if the process has the user's umask.
    fn give_new(&self, entry: &File) -> io::Result<()> {
        let shared_bits = if self.has_user_umask { 0 } else { self.team_bits(GROUP_WRITE)? };
        self.give(entry, shared_bits & !bits_of_non_readers(&entry.metadata()?))
    }

    /// Returns the permission bits that a new entry needs in a shared folder.
    ///
    /// `bits` are permissions of the group, such as `0o060`. The result includes them if the group may write in this
    /// folder. It includes the same permissions for others if all users may write here. A folder with the sticky bit
    /// does not count as shared, because users cannot replace each other's entries in it.
    pub(super) fn team_bits(&self, bits: u32) -> io::Result<u32> {
        let mode = self.file.metadata()?.mode();
        // True if `write_bit` is set and the sticky bit is clear.
        let is_shared = |write_bit| mode & (STICKY | write_bit) == write_bit;

        let for_group = if is_shared(GROUP_WRITE) { bits } else { 0 };
        // Shifting by three bits turns permissions of the group into those of others: 0o070 becomes 0o007.
        let for_others = if is_shared(OTHERS_WRITE) { bits >> 3 } else { 0 };
        Ok(for_group | for_others)
    }

    /// The user and the group that should own a new entry. `None` stands for the user or group of this process.
    ///
    /// An unprivileged process keeps its own user. A privileged process chooses the user who ran sudo, if that user is
    /// not root and may write here. Otherwise it chooses the owner of the folder.
    fn owner_of_new(&self) -> io::Result<(Option<Uid>, Option<Gid>)> {
        let metadata = self.file.metadata()?;
        let folder_group = Gid::from_raw(metadata.gid());
        let inherited_group = if metadata.mode() & SETGID != 0 { Some(folder_group) } else { None };
        if !is_privileged() {
            return Ok((None, inherited_group));
        }

        if let Some(caller) = self.caller
            && caller.user != 0
            && may_write(caller.user, &metadata)
        {
            let group = inherited_group.unwrap_or(Gid::from_raw(caller.group));
            return Ok((Some(Uid::from_raw(caller.user)), Some(group)));
        }
        Ok((Some(Uid::from_raw(metadata.uid())), Some(folder_group)))
    }

    /// Adds these mode bits to an entry, and changes its owner to [`Self::owner_of_new`]. With `bits` of 0, only the
    /// owner changes. A change that this process is not permitted to make is skipped.
    ///
    /// The entry is passed as a descriptor, because the user may meanwhile have put another entry under the same name.
    pub(super) fn give(&self, entry: &File, bits: u32) -> io::Result<()> {
        let metadata = entry.metadata()?;
        let (user, mut group) = self.owner_of_new()?;

        let lacks_bits = metadata.mode() & bits != bits;
        if lacks_bits {
            if metadata.mode() & SETGID != 0 && is_privileged() {
                // chmod(2) clears the setgid bit unless the caller is in the entry's group. So switch to this process's
                // group first, and set the final group below.
                change_owner(entry, None, Some(getegid()))?;
                group = group.or(Some(Gid::from_raw(metadata.gid())));
            }
            change_mode(entry, (metadata.mode() & PERMISSIONS) | bits)?;
        }

        change_owner(entry, user, group)
    }

    /// Whether [`Self::give`] would reveal a file to a user who cannot read it yet.
    pub(super) fn would_reveal(&self, file: &fs::Metadata) -> io::Result<bool> {
        let (user, _) = self.owner_of_new()?;
        let changes_owner = user.is_some_and(|user| user.as_raw() != file.uid());
        Ok(changes_owner && file.mode() & OTHERS_READ == 0)
    }

    /// Gives a loaded file the owner and the mode that a new file in this folder would have. Users who cannot read the
    /// file get no permission, because the load may have had a stricter umask than this process.
    ///
    /// To find the mode, this creates a test file in `model`, which is the model's top folder. If this process is
    /// killed, the test file therefore never remains in a snapshot, where programs would take it for a file of the
    /// model.
    pub(super) fn give_file(&self, entry: &File, model: &Self) -> io::Result<()> {
        // The mode of a new file depends on the umask and on the default ACL, so the simplest way to learn it is to
        // create a file. The hub's client does the same.
        let (test_file, path) = model.new_file()?;
        fs::remove_file(path)?;

        // The group's bits of a file with an ACL are its mask, so the ACL has to go first.
        if let (Some(user), _) = self.owner_of_new()? {
            file::modes::dismiss_reader(entry, user.as_raw())?;
        }

        let new_mode = test_file.metadata()?.mode() & PERMISSIONS;
        change_mode(entry, new_mode & !bits_of_non_readers(&entry.metadata()?))?;
        self.give(entry, 0)
    }

    /// Returns an unused temporary path in this folder, for a new entry that will later be renamed.
    fn temporary(&self) -> io::Result<PathBuf> {
        let path = self.path().join(temporary_name());
        file::ignore_missing(fs::remove_file(&path))?;
        Ok(path)
    }

    /// Creates a file under a temporary name, which clients ignore.
    pub(super) fn new_file(&self) -> io::Result<(File, PathBuf)> {
        let path = self.temporary()?;
        let file = File::create_new(&path)?;
        if is_privileged() {
            self.give_new(&file)?;
        }
        Ok((file, path))
    }

    /// The contents of a regular file below this folder, up to `limit` bytes.
    pub(super) fn read_bytes(&self, name: &Path, limit: u64) -> Option<Vec<u8>> {
        let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK;
        let file = file::open_beneath(self.file.as_fd(), name, flags, Mode::empty()).ok()?;
        if !file.metadata().ok()?.is_file() {
            return None;
        }
        Some(small_file::read_open(&file, limit).ok()?.to_vec())
    }

    /// The text of a small regular file below this folder.
    pub(super) fn read(&self, name: &Path) -> Option<String> {
        String::from_utf8(self.read_bytes(name, MAX_TEXT_BYTES)?).ok()
    }

    /// Writes a small file atomically. If the file already contains these bytes, nothing is written, so the call then
    /// succeeds even in a read-only cache.
    pub(super) fn write(&self, name: &Path, bytes: &[u8]) -> io::Result<()> {
        // Read one byte more than needed, so that a longer file with the same beginning does not count as equal.
        let is_unchanged = self.read_bytes(name, bytes.len() as u64 + 1).is_some_and(|found| found == bytes);
        if is_unchanged {
            return Ok(());
        }

        // `path` leads through the parent's descriptor in /proc, so the parent must stay open.
        let (_open_parent, path) = self.parent_of(name)?;
        let (mut file, temporary) = self.new_file()?;
        file.write_all(bytes)?;
        fs::rename(temporary, path)
    }

    /// Makes `name` a relative symbolic link to `target`. Both are below this folder.
    pub(super) fn link(&self, name: &Path, target: &Path, existing: Existing) -> io::Result<()> {
        // The target is relative to the link's folder, so it needs one `..` for each folder in `name`.
        let up_to_root = name.components().skip(1).map(|_| Component::ParentDir).collect::<PathBuf>();
        let (parent, path) = self.parent_of(name)?;
        let target = up_to_root.join(target);
        if fs::read_link(&path).is_ok_and(|found| found == target) {
            return Ok(());
        }

        let chown_link = |name: &Path| {
            let link = self.entry(name)?;
            if !link.metadata()?.is_symlink() {
                return Err(io::Error::other("another program replaced a new link"));
            }
            parent.give(&link, 0)
        };

        match existing {
            Existing::Replace => {
                let temporary = self.temporary()?;
                symlink(target, &temporary)?;
                chown_link(temporary_name().as_ref())?;
                fs::rename(temporary, path)
            }
            Existing::Keep => match symlink(target, path) {
                Ok(()) => chown_link(name),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
                Err(error) => Err(error),
            },
        }
    }

    /// Makes `name`, which is below this folder, a hard link to an open file.
    pub(super) fn hard_link(&self, name: &Path, file: &File, existing: Existing) -> io::Result<()> {
        let (_open_parent, path) = self.parent_of(name)?;
        // Linking the descriptor's path in /proc, with `AT_SYMLINK_FOLLOW`, links the open file itself (link(2)).
        let link = |to: &Path| linkat(AT_FDCWD, &fd_path(file), AT_FDCWD, to, AtFlags::AT_SYMLINK_FOLLOW);

        match existing {
            Existing::Replace => {
                let temporary = self.temporary()?;
                link(&temporary)?;
                fs::rename(temporary, path)
            }
            Existing::Keep => match link(&path) {
                Ok(()) | Err(Errno::EEXIST) => Ok(()),
                Err(error) => Err(error.into()),
            },
        }
    }

    /// Removes an entry below this folder that is not a folder, if it exists.
    pub(super) fn remove(&self, name: &Path) -> io::Result<()> {
        let parent = self.find(name.parent().unwrap_or(Path::new("")));
        let removed = parent.and_then(|parent| fs::remove_file(parent.path_of(name)));
        file::ignore_missing(removed)
    }

    /// Removes the empty parent folders of `name`, up to the folder `root`.
    ///
    /// An empty folder must not stay, because another version of the model may have a file with that folder's name.
    pub(super) fn remove_empty_parents(&self, root: &Path, name: &str) {
        for ancestor in Path::new(name).ancestors().skip(1) {
            let Some(parent) = ancestor.parent() else { return };
            let Some(leaf) = ancestor.file_name() else { return };

            let removed =
                self.find(&root.join(parent)).and_then(|parent| fs::remove_dir(parent.path().join(leaf)));
            if removed.is_err() {
                return;
            }
        }
    }

    /// Flushes the entries of this folder to the disk.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    /// Calls `visit` with the parent folder, the path and the type of each entry below this folder.
    ///
    /// Each path begins with `prefix`, which stands for this folder.
    ///
    /// The contents of a folder are visited before the folder. Mounts and inaccessible folders are not entered.
    pub(super) fn walk(
        &self,
        prefix: &Path,
        visit: &mut impl FnMut(&Self, &Path, fs::FileType) -> io::Result<()>,
    ) -> io::Result<()> {
        for entry in fs::read_dir(self.path())? {
            let entry = entry?;
            let name = prefix.join(entry.file_name());
            let kind = entry.file_type()?;

            if kind.is_dir()
                && name.components().count() < MAX_DEPTH
                && let Ok(folder) = self.find(entry.file_name().as_ref())
            {
                folder.walk(&name, visit)?;
            }

            // A client may remove entries meanwhile.
            file::ignore_missing(visit(self, &name, kind))?;
        }
        Ok(())
    }
}

/// All permission bits of the group if it cannot read an entry, and those of other users if they cannot.
fn bits_of_non_readers(entry: &fs::Metadata) -> u32 {
    let of_group = if entry.mode() & GROUP_READ == 0 { Mode::S_IRWXG } else { Mode::empty() };
    let of_others = if entry.mode() & OTHERS_READ == 0 { Mode::S_IRWXO } else { Mode::empty() };
    (of_group | of_others).bits()
}

/// Renames an entry, unless the new name is taken.
pub(super) fn rename_to_new(from: &Path, to: &Path) -> io::Result<()> {
    match renameat2(AT_FDCWD, from, AT_FDCWD, to, RenameFlags::RENAME_NOREPLACE) {
        // NFS and some other file systems support no flags for a rename. Fall back to a plain rename there.
        Err(Errno::EINVAL) => fs::rename(from, to),
        renamed => Ok(renamed?),
    }
}

/// The folder at `path`, or else the nearest one above it.
pub(super) fn nearest_folder(path: &Path) -> &Path {
    path.ancestors().find(|folder| folder.is_dir()).unwrap_or(Path::new("."))
}

/// Whether this process may create files on behalf of other users.
pub(super) fn is_privileged() -> bool {
    geteuid().is_root() || privileges::has(Capability::CAP_CHOWN)
}

/// The name of a new entry before it is renamed into place. Clients ignore this name.
///
/// Every call in one process returns the same name. The name is random, because processes in other containers and on
/// other nodes may have the same pid.
fn temporary_name() -> String {
    static RANDOM: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(std::process::id()));
    format!(".ossc-new-{:016x}", *RANDOM)
}

fn change_owner(entry: &File, user: Option<Uid>, group: Option<Gid>) -> io::Result<()> {
    if (user, group) == (None, None) {
        return Ok(());
    }
    ignore_refusal(fchownat(entry, "", user, group, AtFlags::AT_EMPTY_PATH).map_err(Into::into))
}

fn change_mode(entry: &File, mode: u32) -> io::Result<()> {
    // fchmod(2) does not accept an `O_PATH` descriptor, so use the descriptor's path in /proc.
    ignore_refusal(fs::set_permissions(fd_path(entry), Permissions::from_mode(mode)))
}

/// Ignores the errors by which a chown or chmod is refused.
///
/// A file system may not support owners or modes, and a user namespace may not map the id (`EINVAL`, chown(2)).
fn ignore_refusal(result: io::Result<()>) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    match result {
        Err(error) if matches!(error.kind(), PermissionDenied | InvalidInput | Unsupported) => Ok(()),
        result => result,
    }
}

/// Whether a user may write in a folder.
pub fn may_write(user: u32, folder: &fs::Metadata) -> bool {
    let has_bit = |bit| folder.mode() & bit != 0;

    has_bit(OTHERS_WRITE)
        || (folder.uid() == user && has_bit(OWNER_WRITE))
        || (has_bit(GROUP_WRITE) && is_member(user, folder.gid()))
}

/// Whether a user belongs to a group. False if the user or the user's groups cannot be looked up.
fn is_member(user: u32, group: u32) -> bool {
    let Ok(Some(user)) = User::from_uid(Uid::from_raw(user)) else { return false };
    let Ok(name) = CString::new(user.name) else { return false };
    getgrouplist(&name, user.gid).is_ok_and(|groups| groups.contains(&Gid::from_raw(group)))
}
