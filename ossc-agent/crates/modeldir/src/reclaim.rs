//! Frees space for the model by removing files that the start does not use.
//!
//! `open` calls this before it creates any file. Nothing is removed if the space is sufficient. Edited files, and files
//! that no agent made, are never removed. The old version goes as a whole, and only if that frees enough.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::fs::File;
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

use super::error::Error;
use super::file_role::FileRole;
use super::inherited_fds::InheritedFds;
use super::model_dir::path_only_flags;
use super::object_path::ObjectPath;
use super::ready_file::Identity;
use super::recover::{FileLocation, FilePlan};
use super::rename::{Directories, VisibleFile};
use super::space::SpaceNeeded;
use super::start_plan::StartPlan;
use super::state_dir::{self, earlier_name};
use ossc_sys::file::{self, FreeSpace};
use ossc_sys::lease;

/// Hidden data files that no plan uses: file names and allocated bytes.
#[derive(Debug, Default)]
pub(super) struct UnusedFiles {
    /// Files with the hidden name of a new file.
    pub(super) in_place: Vec<(String, u64)>,
    /// Incomplete files of other objects, or of other nodes.
    pub(super) other_objects: Vec<(String, u64)>,
    /// Complete earlier versions.
    pub(super) earlier: Vec<(String, u64)>,
}

/// Finds the hidden data files that no plan uses.
pub(super) fn find_unused(directories: &Directories, start_plan: &StartPlan) -> Result<UnusedFiles, Error> {
    let used = |(name, _, plan): &(ObjectPath, _, FilePlan)| match plan {
        FilePlan::Keep { location: FileLocation::Hidden, .. } | FilePlan::Resume { visible: false, .. } => {
            Some(directories.state.data_name(name))
        }
        FilePlan::Keep { location: FileLocation::Earlier, .. } => Some(earlier_name(&name.hash())),
        _ => None,
    };
    let used: HashSet<String> = start_plan.plans.iter().filter_map(used).collect();
    let listed: HashSet<String> =
        start_plan.plans.iter().map(|(name, ..)| directories.state.data_name(name)).collect();
    let mut unused = UnusedFiles::default();
    for (name, bytes) in directories.state.list_data()?.into_iter().filter(|(name, _)| !used.contains(name)) {
        match state_dir::is_earlier(&name) {
            true => unused.earlier.push((name, bytes)),
            false if listed.contains(&name) => unused.in_place.push((name, bytes)),
            false => unused.other_objects.push((name, bytes)),
        }
    }
    Ok(unused)
}

/// Checks the free space, and removes files if it is too small.
pub(super) fn free_space(
    directories: &Directories,
    start_plan: &mut StartPlan,
    unused: &mut UnusedFiles,
    mut needed: SpaceNeeded,
    inherited: &InheritedFds,
) -> Result<(), Error> {
    let model = &directories.model;
    let space = FreeSpace::of(&**model.root()).map_err(Error::io("examine", model.path()))?;
    unused.in_place.iter().for_each(|(_, bytes)| needed.add_reclaimed(*bytes));
    if needed.check(space, model.path()).is_ok() {
        return Ok(());
    }
    // A file keeps its space while a program has it open, while it has another name or a clone, and in a lower layer of overlayfs.
    let is_pinned = |dir: &File, path: &Path| {
        let open = |flags| file::open_beneath(dir.as_fd(), path, flags, Mode::empty());
        let Ok(about) = open(path_only_flags()).and_then(|found| found.metadata()) else { return false };
        // Only the owner may ask for a lease (fcntl(2)), so the file of another user may be open.
        let may_be_open = |file: &File| {
            lease::is_open_elsewhere(file.as_fd())
                .unwrap_or_else(|error| error.kind() == ErrorKind::PermissionDenied)
        };
        let is_in_use =
            |file| file::has_shared_extents(&file) || model.has_local_leases() && may_be_open(&file);
        // Opening the file of a keeper would wait for a gate.
        about.nlink() > 1
            || model.is_on_overlay()
            || !inherited.contains(about.ino())
                && open(OFlag::O_RDONLY | OFlag::O_NONBLOCK).is_ok_and(is_in_use)
    };
    let earlier =
        unused.earlier.iter().filter(|(name, _)| !is_pinned(directories.state.incoming(), name.as_ref()));
    for (_, bytes) in earlier.chain(&unused.other_objects) {
        needed.add_reclaimed(*bytes);
    }
    let has_enough = needed.check(space, model.path()).is_ok();
    if !has_enough {
        let (mut with_pinned, mut pinned) = (needed, None);
        for (name, former) in replaced_files(start_plan) {
            let entry = model.find(name).ok().flatten();
            let entry = entry.filter(|entry| entry.is_ours && Identity::of(&entry.stat) == former.identity);
            let bytes = entry.map_or(0, |entry| entry.stat.allocated);
            with_pinned.add_reclaimed(bytes);
            if bytes > 0 && is_pinned(model.root(), name.as_path()) {
                pinned = pinned.max(Some((bytes, name.as_str().to_owned())));
            } else {
                needed.add_reclaimed(bytes);
            }
        }
        with_pinned.check(space, model.path())?;
        needed.check(space, model.path()).map_err(|error| match (error, pinned) {
            (Error::NoSpace { path, need, have } | Error::NoMemory { path, need, have }, Some((_, name))) => {
                Error::SpaceInUse { path, name, need, have }
            }
            (error, _) => error,
        })?;
    }
    tracing::warn!(
        event = "space_reclaim_started",
        "too little free space; earlier versions are removed before the new one is complete"
    );
    for (name, _) in unused.other_objects.drain(..).chain(unused.earlier.drain(..)) {
        directories.state.remove_data(&name)?;
    }
    if !has_enough {
        for (name, _) in replaced_files(start_plan) {
            model.remove(name)?;
        }
        start_plan
            .stale_records
            .extend(start_plan.unlisted.extract_if(.., |it| !it.former.is_edited).map(|it| it.name.hash()));
        for (_, _, plan) in &mut start_plan.plans {
            plan.forget_former();
        }
    }
    Ok(())
}

/// Visible files that are replaced or hidden when the model is published, in the order in which they lose their names.
fn replaced_files(start_plan: &StartPlan) -> Vec<(&ObjectPath, VisibleFile)> {
    let replaced = start_plan.plans.iter().filter_map(|(name, _, plan)| Some((name, plan.former()?)));
    let unlisted = start_plan.unlisted.iter().map(|unlisted| (&unlisted.name, unlisted.former));
    let mut files: Vec<_> = replaced.chain(unlisted).filter(|(_, former)| !former.is_edited).collect();
    files.sort_by_key(|(name, _)| Reverse(FileRole::of(name.as_str())));
    files
}
