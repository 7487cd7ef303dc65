//! Options for preparing a model directory, and which old files that step may remove.
//!
//! [`Gating`], [`DirectoryRole`] and [`ObjectsFrom`] together describe the mode of a [start](crate::open). Any
//! combination is possible.

use std::collections::HashSet;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use super::loaded::Location;
use super::model_dir::ModelDir;
use super::object_path::FileTree;
use super::scope::{Relations, Scope};
use super::state_dir::{Owner, Records};
use ossc_base::Object;

/// Whether incomplete files become visible.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Gating {
    /// Files become visible at once, and a gate blocks their readers.
    #[default]
    Gated,
    /// Only complete files become visible, so no reader has to be blocked. Any user may load this way, on any file
    /// system.
    Ungated,
}

/// What the model directory is for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DirectoryRole {
    /// Programs read the model there.
    #[default]
    Model,
    /// The directory only holds files while they are loaded. Complete files move to another place, such as the cache
    /// of a hub's client ([`Staging`](crate::Staging)).
    ///
    /// The caller may link a moved file back into the directory, and the start then leaves that file's mode unchanged.
    /// The caller must pass all other moved files in [`StartOptions::excluded`], so that they keep their ready files.
    Staging,
}

/// Where a start gets its list of objects from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ObjectsFrom {
    /// The source listed them.
    #[default]
    Listing,
    /// The ready files of earlier loads describe them. There is no new listing, so no file is removed for being
    /// unlisted.
    Records,
}

/// How a start treats files that exist.
#[derive(Debug, Default)]
pub struct StartOptions {
    /// Whether incomplete files become visible.
    pub gating: Gating,
    /// What the model directory is for.
    pub role: DirectoryRole,
    /// Where the list of objects comes from.
    pub objects_from: ObjectsFrom,
    /// An open descriptor of the model directory. Pass it if another user could make the directory's path lead
    /// elsewhere, for example with a symbolic link.
    pub directory: Option<std::fs::File>,
    /// Descriptors of the data files whose readers a keeper has blocked since an agent died.
    ///
    /// If such a file can be resumed, it keeps its visible name. The load accesses the file through the descriptor in
    /// this list. That descriptor was opened before fanotify watched the file, so it never blocks. `ModelFiles::files`
    /// shows which files were used.
    pub inherited: Vec<OwnedFd>,
    /// Whether edited files stay as they are. Such files are then not part of the load.
    pub keep_edited: bool,
    /// Listed objects that patterns exclude from the load. Any bytes that were already loaded for them stay as they
    /// are.
    pub excluded: Vec<Object>,
    /// The location of each source, indexed by the objects' `SourceId`. Files from other places stay,
    /// unless they belong to another version of the model.
    pub locations: Vec<Location>,
    /// Whether large files may be compared later, by [`File::compare`](crate::File::compare), so that the start does
    /// not wait. This applies to files that are most likely complete, but were created or changed by another program.
    pub may_compare_later: bool,
    /// The maximum number of files that stay open, for a load that could otherwise exceed its limit of descriptors.
    /// The largest files stay open. `None` keeps all files open.
    pub descriptors: Option<usize>,
    /// The user on whose behalf root loads the model ([`ModelFiles::give_to_owner`]).
    pub owner: Option<Owner>,
    /// Model directories with other versions from the same source. Identical files are copied from there instead of
    /// being fetched.
    pub other_copies: Vec<PathBuf>,
    /// Whether new files are created without reserving their disk space. This leaves the space to another program,
    /// which needs it if this load ends early.
    pub is_sparse: bool,
    /// Whether large files go into memory ([`ModelFiles::stand_in`](crate::ModelFiles::stand_in)), and so need no space
    /// on the disk.
    pub in_memory: bool,
    /// Whether a complete file may get its name before it is synced, at the risk of zeros after a power loss. An update
    /// is synced all the same.
    pub skips_sync: bool,
}

impl StartOptions {
    /// Whether the start can be an update. An update protects the previous version until the new version is on the
    /// disk.
    pub(super) fn may_update(&self) -> bool {
        self.role == DirectoryRole::Model && self.objects_from == ObjectsFrom::Listing
    }

    /// The user whose programs read the files that an agent creates in `model`, if that is known. A hub's cache serves
    /// its owner.
    pub(super) fn reader(&self, model: &ModelDir) -> Option<u32> {
        let cache_owner = || model.owner().filter(|_| self.role == DirectoryRole::Staging);
        self.owner.map(|owner| owner.user).or_else(cache_owner)
    }

    /// Which files of earlier loads this start may remove. `tree` is the new listing, and `records` are the
    /// directory's ready files.
    pub(super) fn scope(&self, records: &Records, tree: &FileTree) -> Scope {
        match (self.objects_from, self.gating, self.role) {
            (ObjectsFrom::Listing, _, DirectoryRole::Model) => {
                Scope::Only(Relations::find(records, &self.locations, tree.objects()).same_model)
            }
            // A staging directory holds no other models that would have to stay.
            (ObjectsFrom::Listing, Gating::Gated, DirectoryRole::Staging) => Scope::All,
            // Remove nothing. Either there is no new listing, or this is an ungated start in a staging directory.
            _ => Scope::Only(HashSet::new()),
        }
    }
}
