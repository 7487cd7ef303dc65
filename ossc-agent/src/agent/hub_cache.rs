//! Shows a model in the cache of its hub's clients, where engines look for it.
//!
//! The model directory is `ossc` in the model's folder of the cache. Like a client, the agent has an entry in `blobs` for
//! each version of a file, and one in `snapshots/COMMIT` for each name. Its entries in `blobs` are links to the files in the
//! model directory, so that clients find them for later commits, too. `startup` calls this before and after the files
//! become visible, and `load` when it has hidden some again.
//!
//! The cache may belong to another user, who runs the engine. New entries then belong to that user. The agent follows no
//! symbolic link in the folder of the model, and a link of the user to that folder only where the user may write.

use std::collections::HashMap;
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown, symlink};
use std::path::{Component, Path, PathBuf};

use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::sys::stat::Mode;
use nix::unistd::{Gid, Uid, User, fchownat, geteuid, getgrouplist};

use super::Error;
use ossc_base::{Digest, Object, error_chain};
use ossc_config::{Hub, HubCache, is_commit};
use ossc_sys::crc64::Crc64;
use ossc_sys::{file, small_file, user_path};

/// Modes of new folders and files: everybody may read them.
const FOLDER_MODE: u32 = 0o755;
const FILE_MODE: u32 = 0o644;
/// Mode bits for all other users.
const OTHERS: u32 = 0o007;
/// Folder with an entry for each version of a file.
const BLOBS: &str = "blobs";
/// Folder with a folder for each commit.
const SNAPSHOTS: &str = "snapshots";
/// Folder with a file for each branch and tag, which has its commit.
const REFS: &str = "refs";
/// File with the commit that was loaded last.
const LOADED: &str = ".ossc-commit";
/// Name of an entry until it replaces another. Clients do not look at it.
const TEMPORARY: &str = ".ossc-new";
/// Longest file with a commit or a revision, in bytes (PATH_MAX, limits.h).
const MAX_TEXT_BYTES: u64 = 4096;
/// Levels of folders that the agent enters when it tidies up. Each takes stack and descriptors, and the user may nest any number.
const MAX_DEPTH: u32 = 64;

/// A folder of the cache. It is found through its descriptor, wherever its name leads meanwhile.
struct Folder(File);

impl Folder {
    /// Opens a folder that exists.
    fn open(path: &Path) -> io::Result<Self> {
        File::options().read(true).custom_flags(OFlag::O_DIRECTORY.bits()).open(path).map(Self)
    }

    /// Opens a folder, and creates it if it does not exist.
    fn create(path: &Path) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let existing = path.ancestors().find(|folder| folder.is_dir()).unwrap_or(Path::new("/"));
        let folder = Self::open(existing)?;
        folder.check_links(existing)?;
        folder.child(path.strip_prefix(existing).unwrap_or(&path))
    }

    /// Refuses this folder if `path` leads to it by a link, and the user who may have made the link cannot write here. So
    /// no user has the agent write where only root may.
    fn check_links(&self, path: &Path) -> io::Result<()> {
        let Some(user) = user_path::redirecting_user(path, &self.0)? else { return Ok(()) };
        if may_write(user, &self.0.metadata()?) {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "the path leads to {}, where its user ({user}) may not write; give the user that folder, or name another \
             cache",
            fs::read_link(self.path())?.display()
        )))
    }

    /// Its path as long as it is open.
    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    /// Opens a folder below this one, without following links. New folders get the owner of the one that they are in.
    fn child(&self, below: &Path) -> io::Result<Self> {
        let mut folder = Self(self.0.try_clone()?);
        for part in below.components().filter(|part| matches!(part, Component::Normal(_))) {
            let created = fs::create_dir(folder.path().join(part));
            let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
            let child = file::open_beneath(folder.0.as_fd(), part.as_ref(), flags, Mode::empty())?;
            if created.is_ok() {
                child.set_permissions(fs::Permissions::from_mode(FOLDER_MODE))?;
                folder.give(|user, group| fchown(&child, user, group))?;
            }
            folder = Self(child);
        }
        Ok(folder)
    }

    /// Gives something to the user and the group of this folder, unless this process lacks CAP_CHOWN.
    fn give(&self, give: impl FnOnce(Option<u32>, Option<u32>) -> io::Result<()>) -> io::Result<()> {
        let owner = self.0.metadata()?;
        if owner.uid() == geteuid().as_raw() {
            return Ok(());
        }
        match give(Some(owner.uid()), Some(owner.gid())) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            given => given,
        }
    }

    /// Gives a new entry of this folder its owner, and then its name, in the place of any other entry. The user may have
    /// replaced `temporary` meanwhile, so the owner of the open `entry` changes.
    fn place(&self, entry: &File, temporary: &Path, at: &Path) -> io::Result<()> {
        self.give(|user, group| {
            let (user, group) = (user.map(Uid::from_raw), group.map(Gid::from_raw));
            Ok(fchownat(entry, "", user, group, AtFlags::AT_EMPTY_PATH)?)
        })?;
        fs::rename(temporary, at)
    }

    /// Gives the folders below this one to its owner, who can then remove everything. The state of the model directory stays
    /// with the agent while files are hidden in it.
    fn give_folders(&self, depth: u32) -> io::Result<()> {
        for entry in fs::read_dir(self.path())? {
            let entry = entry?;
            if depth < MAX_DEPTH && entry.file_type()?.is_dir() && entry.metadata()?.mode() & OTHERS != 0 {
                let folder = self.child(entry.file_name().as_ref())?;
                self.give(|user, group| fchown(&folder.0, user, group))?;
                folder.give_folders(depth + 1)?;
            }
        }
        Ok(())
    }

    /// The text of a small regular file below this folder, without following links.
    fn read(&self, name: &Path) -> Option<String> {
        let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK;
        let file = file::open_beneath(self.0.as_fd(), name, flags, Mode::empty()).ok()?;
        file.metadata().ok().filter(fs::Metadata::is_file)?;
        String::from_utf8(small_file::read_open(&file, MAX_TEXT_BYTES).ok()?.to_vec()).ok()
    }

    /// Writes a small file, which readers see as a whole. Needs no permission if it has this text.
    fn write(&self, name: &Path, text: &str) -> io::Result<()> {
        let folder = self.child(name.parent().unwrap_or(Path::new("")))?;
        let at = folder.path().join(name.file_name().unwrap_or_default());
        if self.read(name).is_some_and(|found| found == text) {
            return Ok(());
        }
        let temporary = self.path().join(TEMPORARY);
        fs::remove_file(&temporary).or_else(ignore_missing)?;
        let mut file = File::create_new(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.set_permissions(fs::Permissions::from_mode(FILE_MODE))?;
        self.place(&file, &temporary, &at)
    }

    /// Links one name below this folder to another.
    fn link(&self, name: &Path, target: &Path) -> io::Result<()> {
        let parent = name.parent().unwrap_or(Path::new(""));
        let up = parent.components().map(|_| Component::ParentDir).collect::<PathBuf>();
        let (folder, target) = (self.child(parent)?, up.join(target));
        let at = folder.path().join(name.file_name().unwrap_or_default());
        if fs::read_link(&at).is_ok_and(|found| found == target) {
            return Ok(());
        }
        let temporary = self.path().join(TEMPORARY);
        fs::remove_file(&temporary).or_else(ignore_missing)?;
        symlink(target, &temporary)?;
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let link = File::from(openat(&self.0, TEMPORARY, flags, Mode::empty())?);
        if !link.metadata()?.is_symlink() {
            return Err(io::Error::other("another program replaced a new link"));
        }
        self.place(&link, &temporary, &at)
    }

    /// Removes links that lead nowhere, here and below.
    fn remove_broken_links(&self, depth: u32) -> io::Result<()> {
        for entry in fs::read_dir(self.path())? {
            let (entry, kind) = entry.and_then(|entry| Ok((entry.path(), entry.file_type()?)))?;
            if kind.is_dir() && depth < MAX_DEPTH {
                self.child(Path::new(entry.file_name().unwrap_or_default()))?
                    .remove_broken_links(depth + 1)?;
            } else if kind.is_symlink() && !entry.exists() {
                fs::remove_file(entry).or_else(ignore_missing)?;
            }
        }
        Ok(())
    }
}

/// Whether a user may write in a folder.
fn may_write(user: u32, folder: &fs::Metadata) -> bool {
    let has = |bit| folder.mode() & bit != 0;
    let is_member = || {
        let user = User::from_uid(Uid::from_raw(user)).ok().flatten()?;
        let groups = getgrouplist(&CString::new(user.name).ok()?, user.gid).ok()?;
        Some(groups.contains(&Gid::from_raw(folder.gid())))
    };
    has(0o002) || folder.uid() == user && has(0o200) || has(0o020) && is_member() == Some(true)
}

fn ignore_missing(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) }
}

/// Name of the version of a file in `blobs`: the id that the hub lists, which has the length of a SHA-1 or a SHA-256.
fn blob_of(cache: &HubCache, object: &Object) -> io::Result<String> {
    let id = object.etag.as_str().trim_matches('"');
    if ![40, 64].contains(&id.len()) || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(io::Error::other(format!(
            "the hub lists {} with the version {}",
            object.name, object.etag
        )));
    }
    if cache.hub == Hub::ModelScope && is_commit(id) {
        // It lists some files with nothing but their commit, which they share.
        let mut name = Crc64::default();
        name.update(object.name.as_bytes());
        return Ok(format!("{id}-{:016x}", name.value()));
    }
    Ok(id.to_owned())
}

/// What the entry of a blob links to.
fn file_of(object: &Object) -> PathBuf {
    Path::new("..").join(HubCache::MODEL_DIR).join(&object.name)
}

/// Creates the folders of the model.
pub(super) fn create_folders(cache: &HubCache) -> Result<(), Error> {
    open_model_dir(cache).map(drop)
}

/// Opens the model directory, and creates it if it does not exist. Its user may replace it by a link at any moment, so
/// whoever writes there uses the descriptor.
pub(super) fn open_model_dir(cache: &HubCache) -> Result<File, Error> {
    let open = || {
        let folder = Folder::create(&cache.folder)?;
        match folder.child(HubCache::MODEL_DIR.as_ref()) {
            // A tmpfs is mounted there.
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                let how = OpenHow::new().flags(OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC);
                let how = how.resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
                Ok(File::from(openat2(&folder.0, HubCache::MODEL_DIR, how)?))
            }
            model_dir => Ok(model_dir?.0),
        }
    };
    open().map_err(failed(cache))
}

fn failed(cache: &HubCache) -> impl FnOnce(io::Error) -> Error {
    |source| Error::HubCache { path: cache.folder.clone(), source }
}

/// The commit that the clients take for the revision when they cannot ask the hub, if they have a snapshot of it.
pub(super) fn cached_commit(cache: &HubCache) -> Option<String> {
    let commit = match cache.hub {
        Hub::HuggingFace if is_commit(&cache.revision) => cache.revision.clone(),
        Hub::HuggingFace => {
            let named = Folder::open(&cache.folder).ok()?.read(&Path::new(REFS).join(&cache.revision));
            // Any other text could lead out of the folder of the snapshots.
            named.filter(|commit| is_commit(commit))?
        }
        Hub::ModelScope => cache.revision.clone(),
    };
    cache.folder.join(SNAPSHOTS).join(&commit).is_dir().then_some(commit)
}

/// The commit whose files were loaded last; None also after a start that was interrupted.
pub(super) fn loaded_commit(cache: &HubCache) -> Option<String> {
    Folder::open(&cache.folder).ok()?.read(LOADED.as_ref())
}

/// The file of an object that a client has downloaded.
pub(super) fn downloaded_path(cache: &HubCache, commit: &str, object: &Object) -> PathBuf {
    let blob = cache.folder.join(BLOBS).join(blob_of(cache, object).unwrap_or_default());
    if blob.is_file() { blob } else { cache.folder.join(SNAPSHOTS).join(commit).join(&object.name) }
}

/// Whether a client has downloaded this version of a file.
pub(super) fn is_downloaded(cache: &HubCache, commit: &str, object: &Object) -> bool {
    let Ok(blob) = blob_of(cache, object) else { return false };
    let has_size =
        |path: &Path| fs::metadata(path).is_ok_and(|found| found.is_file() && found.len() == object.size);
    let entry = cache.folder.join(BLOBS).join(blob);
    let own = Path::new("..").join(HubCache::MODEL_DIR);
    if fs::read_link(&entry).is_ok_and(|target| target.starts_with(own)) {
        return false;
    }
    let in_snapshot = cache.folder.join(SNAPSHOTS).join(commit).join(&object.name);
    let is_file = || fs::symlink_metadata(&in_snapshot).is_ok_and(|found| found.is_file());
    let has_digest = |expected: &Digest| {
        let found = user_path::open(&in_snapshot).and_then(|file| ossc_modeldir::digest_of(&file, expected));
        found.is_ok_and(|found| found == *expected)
    };
    match cache.hub {
        // Without symbolic links, a client has the file itself in the snapshot.
        Hub::HuggingFace => has_size(&entry) || is_file() && has_size(&in_snapshot),
        // The snapshot of a branch may have the file of an earlier commit.
        Hub::ModelScope => {
            is_file() && has_size(&in_snapshot) && object.digest.as_ref().is_some_and(has_digest)
        }
    }
}

/// Removes what leads to versions that these objects are about to replace.
pub(super) fn withdraw(cache: &HubCache, objects: &[Object]) -> Result<(), Error> {
    let new: HashMap<PathBuf, String> =
        objects.iter().filter_map(|object| Some((file_of(object), blob_of(cache, object).ok()?))).collect();
    let withdraw = || {
        let folder = Folder::create(&cache.folder)?;
        fs::remove_file(folder.path().join(LOADED)).or_else(ignore_missing)?;
        for entry in fs::read_dir(folder.child(BLOBS.as_ref())?.path())? {
            let entry = entry?;
            let Ok(target) = fs::read_link(entry.path()) else { continue };
            if new.get(&target).is_some_and(|blob| entry.file_name() != blob.as_str()) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    };
    withdraw().map_err(failed(cache))
}

/// Lets the clients find files by the name of the model: those in the model directory, which are visible, and those that
/// a client has downloaded.
pub(super) fn show(
    cache: &HubCache,
    commit: &str,
    loaded: &[Object],
    downloaded: &[Object],
) -> Result<(), Error> {
    let show = || {
        let folder = Folder::create(&cache.folder)?;
        let snapshot = Path::new(SNAPSHOTS).join(commit);
        folder.child(&snapshot)?;
        for object in loaded {
            let blob = Path::new(BLOBS).join(blob_of(cache, object)?);
            folder.link(&blob, &Path::new(HubCache::MODEL_DIR).join(&object.name))?;
            folder.link(&snapshot.join(&object.name), &blob)?;
        }
        for object in downloaded {
            let blob = Path::new(BLOBS).join(blob_of(cache, object)?);
            if folder.path().join(&blob).exists() {
                folder.link(&snapshot.join(&object.name), &blob)?;
            }
        }
        // Of earlier commits, whose files were replaced.
        remove_broken_links(&folder)?;
        if cache.hub == Hub::HuggingFace && !is_commit(&cache.revision) {
            folder.write(&Path::new(REFS).join(&cache.revision), commit)?;
        }
        folder.write(LOADED.as_ref(), commit)
    };
    show().map_err(failed(cache))
}

/// Leaves the cache to its user when a load ends. Removes the entries of files that are hidden again, because clients take a
/// link that leads nowhere for a damaged cache.
pub(super) fn leave(cache: &HubCache) {
    let leave = || {
        let folder = Folder::create(&cache.folder)?;
        remove_broken_links(&folder)?;
        match folder.child(HubCache::MODEL_DIR.as_ref()) {
            // A tmpfs, which the agent unmounts.
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => Ok(()),
            model_dir => model_dir?.give_folders(0),
        }
    };
    if let Err(error) = leave() {
        tracing::warn!(
            event = "hub_cache_not_cleaned",
            folder = %cache.folder.display(),
            error = error_chain(&error),
            "cannot clean the cache of the hub's clients; the next load does it"
        );
    }
}

/// Removes the entries of files that were hidden in a model directory, if it is in such a cache.
pub(super) fn remove_hidden(model_dir: &Path) -> io::Result<()> {
    let folder = model_dir.parent().filter(|folder| folder.join(SNAPSHOTS).is_dir());
    match folder.filter(|_| model_dir.ends_with(HubCache::MODEL_DIR)) {
        Some(folder) => remove_broken_links(&Folder::create(folder)?),
        None => Ok(()),
    }
}

fn remove_broken_links(folder: &Folder) -> io::Result<()> {
    [BLOBS, SNAPSHOTS].iter().try_for_each(|name| folder.child(name.as_ref())?.remove_broken_links(0))
}

#[cfg(test)]
mod tests;
