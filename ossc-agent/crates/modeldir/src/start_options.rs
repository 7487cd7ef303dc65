//! Options of a start, and the files of earlier loads that they let it remove.
//!
//! [`Gating`], [`DirectoryRole`] and [`ObjectsFrom`] are the mode of a start. They are independent: a download, for
//! example, may fill the staging directory of a hub's cache without its store. This module is pure.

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
    /// Files are published at once, and a gate holds their readers. Of the files that other URLs have left, only
    /// complete models stay, and only while the directory has room for them.
    #[default]
    Gated,
    /// Only complete files are published, so no reader waits for bytes. Any user may do that, on any file system. Files
    /// from other places than [`StartOptions::locations`] stay, unless they belong to another version of the model.
    Ungated,
}

/// What the model directory is for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DirectoryRole {
    /// Programs read the model there.
    #[default]
    Model,
    /// Complete files move to another place ([`Staging`](crate::Staging)). Those that are back keep their modes, and
    /// the others, which are among [`StartOptions::excluded`], their ready files.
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
    /// The open model directory, if another user can change where its path leads.
    pub directory: Option<std::fs::File>,
    /// Data files whose readers a keeper has held since an agent died. Those that can be resumed keep their visible
    /// names and are used through these descriptors, which were opened before any fanotify mark; `ModelFiles::files`
    /// shows which were used.
    pub inherited: Vec<OwnedFd>,
    /// Leaves edited files as they are, outside of the load.
    pub keep_edited: bool,
    /// Listed objects that patterns leave out of the load. What was loaded of them stays as it is.
    pub excluded: Vec<Object>,
    /// Where the objects are, by their `SourceId`. Empty if that is not known.
    pub locations: Vec<Location>,
    /// Large files that are most likely complete, but were made or changed by another program, are left to
    /// [`File::compare`](crate::File::compare), so that the start does not wait for that.
    pub may_compare_later: bool,
    /// For a download that lacks descriptors: only this many files stay open, the largest ones. `None` keeps all open.
    pub descriptors: Option<usize>,
    /// The user for whom root loads ([`ModelFiles::give_to_owner`]).
    pub owner: Option<Owner>,
    /// Model directories with other versions from the same source, whose equal files are copied.
    pub other_copies: Vec<PathBuf>,
    /// New files reserve no space, because another program needs it if this load ends early.
    pub is_sparse: bool,
    /// Large files need no space, because [`ModelFiles::stand_in`](crate::ModelFiles::stand_in) takes their bytes.
    pub in_memory: bool,
}

impl StartOptions {
    /// Whether the start can be an update, which protects the previous version until the new one is on the disk.
    pub(super) fn may_update(&self) -> bool {
        self.role == DirectoryRole::Model && self.objects_from == ObjectsFrom::Listing
    }

    /// The scope of a start of `tree` in a directory with these ready files.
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
