//! Options of a start, and the files of earlier loads that they let it remove.
//!
//! [`Gating`], [`DirectoryRole`] and [`ObjectsFrom`] together describe the mode of a start. They are independent of
//! each other. For example, an ungated load may fill the staging directory of a model hub's cache while offline. This
//! module does no I/O.
//!
//! Terms:
//!
//! - A start is the first step of loading a model, in which `ModelFiles::open` prepares the model directory.
//! - A ready file is the per-file record of which blocks are downloaded.
//! - The gate is the fanotify listener that blocks readers until their bytes have arrived.
//! - The keeper is the process that keeps readers blocked while the agent restarts.

use std::collections::HashSet;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use super::loaded::Location;
use super::object_path::FileTree;
use super::scope::{Relations, Scope};
use super::state_dir::{Owner, Records};
use ossc_base::Object;

/// Whether incomplete files become visible.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Gating {
    /// Files become visible at once, and a gate blocks their readers. Files from other URLs stay only if they form a
    /// complete model, and only while the directory has room for them.
    #[default]
    Gated,
    /// Only complete files become visible, so no reader waits for bytes. Any user may load this way, on any file
    /// system. Files from places other than [`StartOptions::locations`] stay, unless they belong to another version of
    /// the model.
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
    /// A moved file that was linked back into the directory keeps its mode. The other moved files are among
    /// [`StartOptions::excluded`], and keep their ready files.
    Staging,
}

/// How the objects of a start are known.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ObjectsFrom {
    /// The source listed them.
    #[default]
    Listing,
    /// The ready files of earlier loads describe them, so no file counts as unlisted.
    Records,
}

/// How a start treats files that exist.
#[derive(Debug, Default)]
pub struct StartOptions {
    /// Whether incomplete files become visible.
    pub gating: Gating,
    /// What the model directory is for.
    pub role: DirectoryRole,
    /// How the objects are known.
    pub objects_from: ObjectsFrom,
    /// An open descriptor of the model directory. Pass it if another user could redirect the directory's path.
    pub directory: Option<std::fs::File>,
    /// The data files that a keeper has guarded since an agent died.
    ///
    /// If such a file can be resumed, it keeps its visible name. The load accesses it through the descriptor in this
    /// list, which was opened before any fanotify mark and so never blocks. `ModelFiles::files` shows which files
    /// were used.
    pub inherited: Vec<OwnedFd>,
    /// Leaves edited files as they are, outside of the load.
    pub keep_edited: bool,
    /// Listed objects that patterns exclude from the load. Any bytes that were already loaded for them stay as they
    /// are.
    pub excluded: Vec<Object>,
    /// Where the objects are, by their `SourceId`. Empty if that is not known.
    pub locations: Vec<Location>,
    /// Whether large files may be compared later, by [`File::compare`](crate::File::compare), so that the start does
    /// not wait. This applies to files that are most likely complete, but were created or changed by another program.
    pub may_compare_later: bool,
    /// Maximum number of files that stay open, for a download that is short of descriptors. The largest files stay
    /// open. `None` keeps all files open.
    pub descriptors: Option<usize>,
    /// The user on whose behalf root loads the model ([`ModelFiles::give_to_owner`]).
    pub owner: Option<Owner>,
    /// Model directories with other versions from the same source, whose equal files are copied.
    pub other_copies: Vec<PathBuf>,
    /// Whether new files are created without reserving their space, because another program needs the space if this
    /// load ends early.
    pub is_sparse: bool,
    /// Whether large files go into memory ([`ModelFiles::stand_in`](crate::ModelFiles::stand_in)), and so need no space
    /// on the disk.
    pub in_memory: bool,
}

impl StartOptions {
    /// Whether the start can be an update, which protects the previous version until the new one is on the disk.
    pub(super) fn may_update(&self) -> bool {
        self.role == DirectoryRole::Model && self.objects_from == ObjectsFrom::Listing
    }

    /// Which files of earlier loads this start may remove. `tree` is the new listing, and `records` are the
    /// directory's ready files.
    pub(super) fn scope(&self, records: &Records, tree: &FileTree) -> Scope {
        let relations = || Relations::find(records, &self.locations, tree.objects());

        match (self.objects_from, self.gating, self.role) {
            (ObjectsFrom::Listing, Gating::Gated, DirectoryRole::Model) => {
                Scope::AllExcept(relations().other_models)
            }
            (ObjectsFrom::Listing, Gating::Gated, DirectoryRole::Staging) => Scope::all(),
            (ObjectsFrom::Listing, Gating::Ungated, DirectoryRole::Model) => {
                Scope::Only(relations().same_model)
            }
            _ => Scope::Only(HashSet::new()),
        }
    }
}
