//! Frees space for the model by removing files that the start does not use.
//!
//! `open` calls this before it creates any file. Nothing is removed if the space is sufficient. Edited files, and files
//! that no agent made, are never removed.

use std::collections::HashSet;

use super::error::Error;
use super::object_path::ObjectPath;
use super::ready_file::Identity;
use super::recover::{FileLocation, FilePlan};
use super::rename::{Directories, VisibleFile};
use super::space::SpaceNeeded;
use super::start_plan::StartPlan;
use super::state_dir::{self, earlier_name};
use ossc_sys::file::FreeSpace;

/// Hidden data files that no plan uses: file names and allocated bytes.
#[derive(Debug, Default)]
pub(super) struct UnusedFiles {
    /// Files with the hidden name of a new file.
    pub(super) in_place: Vec<(String, u64)>,
    /// Incomplete files of other objects.
    pub(super) other_objects: Vec<(String, u64)>,
    /// Complete earlier versions.
    pub(super) earlier: Vec<(String, u64)>,
}

/// Finds the hidden data files that no plan uses.
pub(super) fn find_unused(directories: &Directories, start_plan: &StartPlan) -> Result<UnusedFiles, Error> {
    let used = |(name, _, plan): &(ObjectPath, _, FilePlan)| match plan {
        FilePlan::Keep { location: FileLocation::Hidden, .. } | FilePlan::Resume { visible: false, .. } => {
            Some(name.hash())
        }
        FilePlan::Keep { location: FileLocation::Earlier, .. } => Some(earlier_name(&name.hash())),
        _ => None,
    };
    let used: HashSet<String> = start_plan.plans.iter().filter_map(used).collect();
    let listed: HashSet<String> = start_plan.plans.iter().map(|(name, ..)| name.hash()).collect();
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
) -> Result<(), Error> {
    let model = &directories.model;
    let space = FreeSpace::of(&**model.root()).map_err(Error::io("examine", model.path()))?;
    unused.in_place.iter().for_each(|(_, bytes)| needed.add_reclaimed(*bytes));
    if needed.check(space, model.path()).is_ok() {
        return Ok(());
    }
    unused.other_objects.iter().chain(&unused.earlier).for_each(|(_, bytes)| needed.add_reclaimed(*bytes));
    let has_enough = needed.check(space, model.path()).is_ok();
    let visible_bytes = |(name, former): &(&ObjectPath, VisibleFile)| {
        let entry = model.find(name).ok().flatten();
        entry
            .filter(|entry| entry.is_ours && Identity::of(&entry.stat) == former.identity)
            .map_or(0, |e| e.stat.allocated)
    };
    if !has_enough {
        replaced_files(start_plan).iter().for_each(|former| needed.add_reclaimed(visible_bytes(former)));
        needed.check(space, model.path())?;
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
            if let FilePlan::New { former, .. } = plan {
                former.take_if(|former| !former.is_edited);
            }
        }
    }
    Ok(())
}

/// Visible files that are replaced or hidden when the model is published.
fn replaced_files(start_plan: &StartPlan) -> Vec<(&ObjectPath, VisibleFile)> {
    let replaced = start_plan.plans.iter().filter_map(|(name, _, plan)| match plan {
        FilePlan::New { former: Some(former), .. } => Some((name, *former)),
        _ => None,
    });
    let unlisted = start_plan.unlisted.iter().map(|unlisted| (&unlisted.name, unlisted.former));
    replaced.chain(unlisted).filter(|(_, former)| !former.is_edited).collect()
}
