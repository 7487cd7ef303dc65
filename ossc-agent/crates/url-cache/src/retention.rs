//! Decides which versions of a URL stay while there is room.
//!
//! These stay: the newest complete version, a load of a newer one, pinned versions, and one previous version for a rollback. That is the
//! one which was used last. An unpinned directory also goes if another of its version has all its files.

use std::collections::HashMap;
use std::fs::File;
use std::path::Path;
use std::time::SystemTime;

use crate::dir::VersionDir;
use crate::folder::{FolderLock, Found, own_dirs};
use crate::space::NODE_RESERVE;
use ossc_base::Object;
use ossc_config::UrlCache;
use ossc_load::other_users::is_unfinished;
use ossc_modeldir::UsageLock;
use ossc_sys::file::FreeSpace;
use ossc_sys::procfs;

/// What the path of an `emptyDir` contains on its node.
const EMPTY_DIR: &str = "kubernetes.io~empty-dir";

/// Whether two objects are the same version of the same file.
pub(crate) fn is_same_file(one: &Object, other: &Object) -> bool {
    (&one.key, one.size, &one.etag) == (&other.key, other.size, &other.etag)
}

/// Whether each file of `part` is among `whole`. A folder's marker is no file.
pub(crate) fn contains<'a>(whole: impl IntoIterator<Item = &'a Object>, part: &[Object]) -> bool {
    let whole: HashMap<_, _> = whole.into_iter().map(|object| (&object.name, object)).collect();
    let mut files = part.iter().filter(|object| !object.name.ends_with('/'));
    files.all(|file| whole.get(&file.name).is_some_and(|other| is_same_file(file, other)))
}

/// What a directory has.
#[derive(Debug)]
pub(crate) struct Facts {
    pub(crate) found: Found,
    listing: Option<String>,
    /// `None` if no load has recorded them.
    pub(crate) objects: Option<Vec<Object>>,
    pub(crate) is_complete: bool,
    pub(crate) is_pinned: bool,
    pub(crate) last_used: Option<SystemTime>,
}

impl Facts {
    fn of(dir: &VersionDir) -> Self {
        let found = Found::of(dir);
        let complete = dir.complete_objects();
        let label = dir.label();
        Self {
            found,
            listing: label.listing,
            is_pinned: label.is_pinned,
            is_complete: complete.is_some(),
            objects: complete.or_else(|| dir.objects()),
            last_used: dir.last_used(),
        }
    }

    fn is_same_version(&self, other: &Self) -> bool {
        if let (Some(own), Some(other)) = (&self.listing, &other.listing) {
            return own == other;
        }

        // Releases before 0.8.0 had a directory for each choice of files, and recorded no listing.
        let (Some(own), Some(other)) = (&self.objects, &other.objects) else { return false };
        let own: HashMap<_, _> = own.iter().map(|object| (&object.name, object)).collect();
        other.iter().all(|file| own.get(&file.name).is_none_or(|own| is_same_file(own, file)))
    }

    fn has_all_of(&self, other: &Self) -> bool {
        let (Some(own), Some(other)) = (&self.objects, &other.objects) else { return false };
        self.is_complete && contains(own, other)
    }
}

/// The directories of one version, the newest first. There are several only if files were added.
#[derive(Debug)]
pub(crate) struct Group(pub(crate) Vec<Facts>);

impl Group {
    /// Sorts directories by their versions, and keeps their order.
    pub(crate) fn all(dirs: &[VersionDir]) -> Vec<Self> {
        let mut groups: Vec<Self> = Vec::new();
        for facts in dirs.iter().map(Facts::of) {
            match groups.iter_mut().find(|group| group.0.iter().all(|member| member.is_same_version(&facts)))
            {
                Some(group) => group.0.push(facts),
                None => groups.push(Self(vec![facts])),
            }
        }
        groups
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.0.iter().any(|facts| facts.is_complete)
    }

    fn last_used(&self) -> Option<SystemTime> {
        self.0.iter().filter_map(|facts| facts.last_used).max()
    }

    /// The directory that makes the one at `position` needless.
    fn heir_of(&self, position: usize) -> Option<&Facts> {
        let facts = &self.0[position];
        // Of two with the same files, the newer one stays.
        let is_heir = |(at, other): &(usize, &Facts)| {
            *at != position && other.has_all_of(facts) && (*at < position || !facts.has_all_of(other))
        };
        self.0.iter().enumerate().find(is_heir).map(|(_, heir)| heir)
    }
}

/// What stays besides the newest complete version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keep {
    /// Nothing.
    Newest,
    /// A load that can be resumed.
    Loads,
    /// That, and one previous version.
    Previous,
}

/// A directory that need not stay.
#[derive(Debug)]
pub(crate) struct Surplus {
    pub(crate) found: Found,
    /// The directory of the same version that has all its files.
    pub(crate) heir: Option<VersionDir>,
}

/// The directories that need not stay, whether or not they are in use.
pub(crate) fn surplus(groups: &[Group], keep: Keep) -> Vec<Surplus> {
    let mut complete = (0..groups.len()).filter(|at| groups[*at].is_complete());
    let newest = complete.next();
    // `max_by_key` takes the last of equals, which must be the newer one.
    let previous = complete.rev().max_by_key(|at| groups[*at].last_used()).filter(|_| keep == Keep::Previous);

    let mut surplus = Vec::new();
    for (at, group) in groups.iter().enumerate() {
        for (position, facts) in group.0.iter().enumerate() {
            let is_wanted = if facts.is_complete {
                facts.is_pinned || [newest, previous].contains(&Some(at))
            } else {
                keep != Keep::Newest && at == 0 && (position == 0 || facts.objects.is_some())
            };
            // The user relies on a pinned path, and their files need the model beside them. Its links take no space.
            let heir =
                group.heir_of(position).filter(|_| !facts.is_pinned && !facts.found.dir.has_user_files());

            if !is_wanted || heir.is_some() {
                let heir = heir.map(|heir| heir.found.dir.clone());
                surplus.push(Surplus { found: facts.found.clone(), heir });
            }
        }
    }
    surplus
}

/// Removes the unused directories of a URL that need not stay. The caller holds the lock of the URL.
pub(crate) fn apply(cache: &UrlCache) {
    let dirs = own_dirs(cache);
    if dirs.len() < 2 {
        return;
    }

    let keep = if cache.user.is_in_pod && !has_room_in_pod(cache) { Keep::Loads } else { Keep::Previous };
    for Surplus { found, heir } in surplus(&Group::all(&dirs), keep) {
        // After an error, the next start tries again.
        found.remove_locked(heir.as_ref()).ok();
    }
}

/// Removes the unused directories of a URL that need not stay.
pub fn remove_surplus(cache: &UrlCache) {
    if let Some(_lock) = FolderLock::of(&cache.folder) {
        apply(cache);
    }
}

/// Whether a directory may become needless when the URL's load is complete, its programs end, or a pod's disk fills.
#[must_use]
pub fn expects_surplus(cache: &UrlCache) -> bool {
    let dirs = own_dirs(cache);
    if dirs.len() < 2 {
        return false;
    }

    let mut groups = Group::all(&dirs);
    let newest = &mut groups[0];
    if newest.0.len() > 1 && !newest.0[0].is_complete {
        return true;
    }
    newest.0[0].is_complete = true;

    let keep = if cache.user.is_in_pod { Keep::Loads } else { Keep::Previous };
    !surplus(&groups, keep).is_empty()
}

/// Whether the URL's newest version is being loaded. Its program may exit before the disk has stored it.
#[must_use]
pub fn is_loading(cache: &UrlCache) -> bool {
    own_dirs(cache).first().is_some_and(|dir| is_unfinished(&dir.path) && UsageLock::is_held(&dir.path))
}

/// Whether a previous version is certain not to bring the pod near its eviction.
fn has_room_in_pod(cache: &UrlCache) -> bool {
    let Ok(space) = File::open(&cache.folder).and_then(FreeSpace::of) else { return false };

    let has_reserve = space.bytes.is_none_or(|free| free >= NODE_RESERVE.of(space.total));
    has_reserve && (cache.user.budget.is_some() || !has_hidden_limit(&cache.folder))
}

/// Whether the kubelet may limit this folder, which a container cannot see. It does so for the writable layer
/// (`ephemeral-storage`), for an `emptyDir` (`sizeLimit`), and for a tmpfs (the limit of memory).
fn has_hidden_limit(folder: &Path) -> bool {
    let (Ok(folder), Ok(table)) = (folder.canonicalize(), procfs::own_mount_table()) else { return true };

    let above = procfs::parse_mounts(&table).filter(|mount| folder.starts_with(mount.path()));
    let Some(mount) = above.max_by_key(|mount| mount.mount_point.len()) else { return true };
    matches!(mount.file_system, "overlay" | "tmpfs") || mount.root.contains(EMPTY_DIR)
}
