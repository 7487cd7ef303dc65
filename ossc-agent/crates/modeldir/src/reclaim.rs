//! Makes room on the disk for the new files of a model.
//!
//! The [start](crate::open) makes a plan for each file: keep it, resume it or create it. Before any file is created,
//! this module checks that the plans fit. Each file needs space for its data, and for its
//! [ready file](crate::ready_file).
//!
//! Nothing is removed if there is enough space. Otherwise, files are removed in this order:
//!
//! 1. Unused hidden files.
//! 2. The visible files of the old version. They are removed together, and only if that frees enough space.
//!
//! Files that a user has edited, and files that ossc did not create, are never removed.
//!
//! If the new version is much smaller than the old version, its upload may be unfinished. The old version is then *kept
//! aside*: it stays among the hidden files after the update.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::fs::File;
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use super::dir::{open_for_reading, open_path};
use super::error::{Context, Error, Result};
use super::model_dir::ModelDir;
use super::model_files::MIN_ANONYMOUS_BYTES;
use super::object_path::{FileTree, ObjectPath};
use super::parallel;
use super::ready_file::ReadyRecord;
use super::recover::{FileLocation, FilePlan, InheritedFds, Validity, validate};
use super::rename::{Directories, VisibleFile};
use super::rollback::Rollback;
use super::scope::Scope;
use super::start_plan::{PlannedFile, StartPlan};
use super::state_dir::{self, Records, earlier_name};
use ossc_base::ByteSize;
use ossc_sys::file::{self, FreeSpace};
use ossc_sys::lease;
use ossc_sys::pages::page_size;

/// The hidden data files that this load does not use. Each entry is a file name with the file's allocated bytes.
#[derive(Debug, Default)]
pub(super) struct UnusedFiles {
    /// Leftover files that occupy the hidden name that a new file needs.
    pub(super) in_place: Vec<(String, u64)>,
    /// Incomplete files of other objects, or of other nodes.
    pub(super) other_objects: Vec<(String, u64)>,
    /// Complete earlier versions.
    pub(super) earlier: Vec<(String, u64)>,
}

/// Finds the hidden data files that no plan uses.
pub(super) fn find_unused(directories: &Directories, start_plan: &StartPlan) -> Result<UnusedFiles> {
    let used = |PlannedFile { name, plan, .. }: &_| match plan {
        FilePlan::Keep { location: FileLocation::Hidden, .. } | FilePlan::Resume { visible: false, .. } => {
            Some(directories.state.data_name(name))
        }
        FilePlan::Keep { location: FileLocation::Earlier, .. } => Some(earlier_name(&name.hash())),
        _ => None,
    };
    let used: HashSet<String> = start_plan.files.iter().filter_map(used).collect();
    let listed: HashSet<String> =
        start_plan.files.iter().map(|file| directories.state.data_name(&file.name)).collect();

    let mut unused = UnusedFiles::default();
    for (name, bytes) in directories.state.list_data()?.into_iter().filter(|(name, _)| !used.contains(name)) {
        if state_dir::is_earlier(&name) {
            unused.earlier.push((name, bytes));
        } else if listed.contains(&name) {
            unused.in_place.push((name, bytes));
        } else {
            unused.other_objects.push((name, bytes));
        }
    }
    Ok(unused)
}

/// Computes the space and the inodes that a plan needs.
///
/// `folders` is the number of folders that the source lists. With `in_memory`, large files are loaded into anonymous
/// files, which exist only in memory and need no space for their data.
pub(super) fn space_needed(start_plan: &StartPlan, folders: usize, in_memory: bool) -> SpaceNeeded {
    let mut needed = SpaceNeeded::new(page_size() as u64);
    for PlannedFile { object, plan, .. } in &start_plan.files {
        let is_anonymous = in_memory && object.size >= MIN_ANONYMOUS_BYTES && !object.is_unpacked();
        match plan {
            FilePlan::New { .. } | FilePlan::Resume { .. } if is_anonymous => needed.add_file(0),
            // A file that was unpacked from a layer of a container image already occupies its space. Further names for
            // the same contents become hard links, which need no space either.
            FilePlan::New { .. } if object.is_unpacked() => needed.add_file(0),
            FilePlan::New { .. } => needed.add_file(object.size),
            FilePlan::Resume { missing, .. } => needed.add_missing(*missing),
            FilePlan::Keep { .. } | FilePlan::Compare(_) | FilePlan::KeepEdited => {}
        }
    }

    let ancestors: HashSet<&str> = start_plan.files.iter().flat_map(|file| file.name.ancestors()).collect();
    needed.new_directories = (ancestors.len() + folders) as u64;
    needed
}

/// The free space that a load needs for new files of these sizes.
pub fn space_for_files(sizes: impl IntoIterator<Item = u64>) -> u64 {
    let mut needed = SpaceNeeded::new(page_size() as u64);
    for size in sizes {
        needed.add_file(size);
    }
    needed.with_reserve()
}

/// Checks the free space for the next file that is unpacked from a layer of a container image.
///
/// - `size` is the size of that file.
/// - `unpacked` is the total size of the files before it. It is added to both the needed and the free bytes, so that an
///   error reports the totals for the whole layer.
/// - `at_start` is the free space before the unpacking began. It caps the free bytes in an error. The file system may
///   still report some unpacked bytes as free, and the sum would count those bytes twice.
pub(super) fn check_room_for_file(model: &ModelDir, size: u64, unpacked: u64, at_start: u64) -> Result<()> {
    let mut needed = SpaceNeeded { is_minimum: true, ..SpaceNeeded::new(page_size() as u64) };
    needed.add_file(size.saturating_add(unpacked));

    let space = FreeSpace::of(&**model.root()).context("examine", model.path())?;
    let check = |max_free: u64| {
        let bytes = space.bytes.map(|free| free.saturating_add(unpacked).min(max_free));
        needed.check(FreeSpace { bytes, ..space }, model.path())
    };
    // Decide without a cap on the free bytes. If that fails, repeat the check with the cap, to get the error's
    // figures.
    check(u64::MAX).or_else(|_| check(at_start))
}

/// Checks the free space for a plan. If there is too little, removes the unused hidden files, and then the visible
/// files of the old version if that is still not enough.
pub(super) fn free_space(
    directories: &Directories,
    start_plan: &mut StartPlan,
    mut needed: SpaceNeeded,
    unused: &mut UnusedFiles,
    inherited: &InheritedFds,
) -> Result<()> {
    let model = &directories.model;
    let space = FreeSpace::of(&**model.root()).context("examine", model.path())?;
    // These files are removed in any case, because the new files need their names.
    for (_, bytes) in &unused.in_place {
        needed.add_reclaimed(*bytes);
    }
    if needed.check(space, model.path()).is_ok() {
        return Ok(());
    }

    // The files do not fit. Count the space that removing the other unused hidden files would free.
    let earlier = unused
        .earlier
        .iter()
        .filter(|(name, _)| !is_pinned(model, inherited, directories.state.incoming(), name.as_ref()));
    for (_, bytes) in earlier.chain(&unused.other_objects) {
        needed.add_reclaimed(*bytes);
    }

    // If removing the hidden files is not enough, make sure that removing the old version would be, before anything
    // is removed.
    let fits_beside_old_version = needed.check(space, model.path()).is_ok();
    if !fits_beside_old_version {
        check_without_old_version(model, start_plan, needed, space, inherited)?;
    }

    tracing::warn!(
        event = "space_reclaim_started",
        "too little free space; earlier versions are removed before the new one is complete"
    );
    let hidden: Vec<_> = unused.other_objects.drain(..).chain(unused.earlier.drain(..)).collect();
    parallel::for_each(&hidden, |(name, _)| directories.state.remove_data(name))?;

    if !fits_beside_old_version {
        remove_old_version(model, start_plan)?;
    }
    Ok(())
}

/// Whether a file is pinned, which means that removing the file would not free its space.
///
/// A removed file keeps its space in three cases: a program has it open, it has another hard link or a reflink clone,
/// or it is in a read-only lower layer of overlayfs.
fn is_pinned(model: &ModelDir, inherited: &InheritedFds, dir: &File, path: &Path) -> bool {
    let Ok(metadata) = open_path(dir, path).and_then(|found| found.metadata()) else { return false };

    // A lease shows whether a file is open, but only the file's owner may ask for a lease (fcntl(2)). So assume that
    // the file of another user is open.
    let may_be_open = |file: &File| {
        lease::is_open_elsewhere(file.as_fd())
            .unwrap_or_else(|error| error.kind() == ErrorKind::PermissionDenied)
    };
    let is_in_use =
        |file| file::has_shared_extents(&file) || (model.has_local_leases() && may_be_open(&file));

    if metadata.nlink() > 1 || model.is_on_overlay() {
        return true;
    }

    // The keeper may have passed on a descriptor of this file. Its fanotify mark is then still on the file, so opening
    // the file would block.
    if inherited.contains(metadata.ino()) {
        return false;
    }
    open_for_reading(dir, path).is_ok_and(is_in_use)
}

/// Fails unless the load fits once the visible files of the old version are removed.
fn check_without_old_version(
    model: &ModelDir,
    start_plan: &StartPlan,
    mut needed: SpaceNeeded,
    space: FreeSpace,
    inherited: &InheritedFds,
) -> Result<()> {
    // Compute the need twice. `needed` subtracts only the space that a removal really frees, while `with_pinned` also
    // subtracts the space of the pinned files. If the load fits only according to `with_pinned`, the pinned files are
    // to blame, and the error names the largest of them.
    let mut with_pinned = needed;
    let mut largest_pinned = None;
    for (name, former) in replaced_files(start_plan) {
        let bytes = match model.find(name) {
            Ok(Some(entry)) if entry.is_ours && entry.identity() == former.identity => entry.stat.allocated,
            // The file is gone or was replaced since the plan was made, so count on no space from it.
            _ => 0,
        };

        with_pinned.add_reclaimed(bytes);
        if bytes > 0 && is_pinned(model, inherited, model.root(), name.as_path()) {
            largest_pinned = largest_pinned.max(Some((bytes, name.as_str().to_owned())));
        } else {
            needed.add_reclaimed(bytes);
        }
    }

    with_pinned.check(space, model.path())?;
    needed.check(space, model.path()).map_err(|error| match (error, largest_pinned) {
        (
            Error::NoSpace { path, need, have, .. } | Error::NoMemory { path, need, have, .. },
            Some((_, name)),
        ) => Error::SpaceInUse { path, name, need, have },
        (error, _) => error,
    })
}

/// Removes the unedited visible files of the old version, and drops them from the plan. The configuration files are
/// removed first. The indexes, which list the shards of the weights, are removed last.
fn remove_old_version(model: &ModelDir, start_plan: &mut StartPlan) -> Result<()> {
    for same_role in replaced_files(start_plan).chunk_by(|(one, _), (other, _)| one.role() == other.role()) {
        parallel::for_each(same_role, |(name, _)| model.remove(name))?;
    }

    let removed = start_plan.unlisted.extract_if(.., |file| !file.former.belongs_to_user);
    start_plan.stale_records.extend(removed.map(|file| file.name.hash()));
    for file in &mut start_plan.files {
        file.plan.forget_former();
    }
    Ok(())
}

/// Returns the hashes of the names whose earlier versions are kept aside. `new_bytes` is the new version's size.
///
/// If the new version has less than half the bytes of the old version, somebody may still be uploading the new
/// version to the source. So the old files stay until the next update. The exception is a model directory in memory,
/// because memory is too scarce.
pub(super) fn files_to_keep_aside(
    Directories { model, state }: &Directories,
    start_plan: &StartPlan,
    unused: &UnusedFiles,
    new_bytes: u64,
) -> Vec<String> {
    let replaced = replaced_files(start_plan);
    // This load is not an update, so the files that an earlier update kept aside stay.
    if replaced.is_empty() {
        let already_aside = unused.earlier.iter().filter(|(name, _)| state.is_aside(name));
        return already_aside.map(|(name, _)| state_dir::hash_of(name).to_owned()).collect();
    }

    // Measure the old version: the files that are visible now, under any name in the plan.
    let old_files = start_plan.names().filter_map(|name| model.find(name).ok()?);
    let old_bytes: u64 = old_files.map(|entry| entry.stat.size).sum();
    if new_bytes.saturating_mul(2) >= old_bytes || !model.is_on_disk() {
        return Vec::new();
    }

    tracing::warn!(
        event = "earlier_version_kept",
        "the new version has only {} instead of {}; the old files stay as {} until the next update, or until a load needs their space",
        ByteSize(new_bytes),
        ByteSize(old_bytes),
        state.data_path(&earlier_name("*")).display()
    );
    replaced.iter().map(|(name, _)| name.hash()).collect()
}

/// Visible files that are replaced or hidden when the model is published, in the order in which they are withdrawn.
fn replaced_files(start_plan: &StartPlan) -> Vec<(&ObjectPath, VisibleFile)> {
    let replaced = start_plan.files.iter().filter_map(|file| Some((&file.name, file.plan.former()?)));
    let unlisted = start_plan.unlisted.iter().map(|unlisted| (&unlisted.name, unlisted.former));
    let mut files: Vec<_> = replaced.chain(unlisted).filter(|(_, former)| !former.belongs_to_user).collect();
    files.sort_by_key(|(name, _)| Reverse(name.role()));
    files
}

/// Space for directories, journals and the log of the file system, besides the data.
const RESERVE_BYTES: u64 = 1 << 20;
/// The reserve for a load that only resumes files. It is smaller, because the first attempt already used a part of the
/// reserve.
const RESUME_RESERVE_BYTES: u64 = RESERVE_BYTES / 4;
/// The pages that a new file needs besides its data: one for its ready file, and one for the temporary file that
/// replaces the ready file.
const RECORD_PAGES: u64 = 2;
/// The ratio between the data's size and the part of the reserve that grows with the data. That part is for the file
/// system's extent trees and checksums. For example, btrfs stores 4 bytes of crc32c for each 4 KiB of data.
const RESERVE_DIVISOR: u64 = 1024;
/// The inodes that a new file needs: one for its data and one for its ready file.
const INODES_PER_FILE: u64 = 2;
/// The spare inode for a temporary ready file, which exists beside the ready file that it will replace.
const INODES_RESERVED: u64 = 1;

/// Space and inodes that a load needs.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SpaceNeeded {
    /// The size of a memory page, to which each file's size is rounded up. A file in memory occupies whole pages, and
    /// a file on a disk occupies whole blocks, which are no larger than a page.
    page_size: u64,
    bytes: u64,
    new_files: u64,
    /// Directories that may have to be created.
    new_directories: u64,
    /// The bytes that will be freed before the load writes anything.
    reclaimed: u64,
    /// Whether the need is only a lower bound, because more files may follow.
    is_minimum: bool,
}

impl SpaceNeeded {
    /// Starts from zero, on a kernel with pages of this size.
    fn new(page_size: u64) -> Self {
        Self { page_size, ..Self::default() }
    }

    /// Adds a new file of `size` bytes.
    fn add_file(&mut self, size: u64) {
        self.new_files += 1;
        self.add_missing(size.saturating_add(RECORD_PAGES * self.page_size));
    }

    /// Adds `missing` bytes of an existing file.
    fn add_missing(&mut self, missing: u64) {
        self.bytes =
            self.bytes.saturating_add(missing.div_ceil(self.page_size).saturating_mul(self.page_size));
    }

    /// Counts the bytes of a file that will be removed first, which lowers the need.
    fn add_reclaimed(&mut self, bytes: u64) {
        self.reclaimed = self.reclaimed.saturating_add(bytes);
    }

    /// The bytes that must be free.
    fn with_reserve(self) -> u64 {
        let fixed = if self.new_files > 0 { RESERVE_BYTES } else { RESUME_RESERVE_BYTES };
        self.bytes.saturating_add(fixed + self.bytes / RESERVE_DIVISOR).saturating_sub(self.reclaimed)
    }

    /// Fails if the load does not fit.
    fn check(self, space: FreeSpace, path: &Path) -> Result<()> {
        if self.new_files == 0 && self.bytes == 0 {
            return Ok(());
        }

        let need = self.with_reserve();
        if let Some(have) = space.bytes
            && have < need
        {
            let path = path.to_owned();
            let is_minimum = self.is_minimum;
            return Err(if space.is_memory {
                Error::NoMemory { path, need, have, is_minimum }
            } else {
                Error::NoSpace { path, need, have, is_minimum }
            });
        }

        let need = self.new_files * INODES_PER_FILE + self.new_directories + INODES_RESERVED;
        if let Some(have) = space.inodes
            && have < need
        {
            return Err(Error::NoInodes { path: path.to_owned(), need, have });
        }
        Ok(())
    }
}

/// Hides old files that are in the way of the new files in `tree`.
///
/// A file is in the way if its name becomes a folder, or if its folder's name becomes a file. Hiding it cannot wait
/// until the new version is made visible, because the new folders are created at once.
///
/// Only complete, unedited files are hidden, and only if `scope` says that this load is responsible for them.
/// `cache_epoch` identifies this boot and mount, which decides whether unsynced files can be trusted.
pub(super) fn free_names(
    directories: &Arc<Directories>,
    tree: &FileTree,
    records: &Records,
    cache_epoch: &str,
    scope: &Scope,
    rollback: &mut Rollback,
) -> Result<()> {
    let Directories { model, state } = &**directories;
    let files: HashSet<&str> = tree.files.iter().map(|(name, _)| name.as_str()).collect();
    let folders: HashSet<&str> = tree.files.iter().flat_map(|(name, _)| name.ancestors()).collect();
    let conflicts = |record: &&ReadyRecord| {
        folders.contains(record.name.as_str()) || record.name.ancestors().any(|above| files.contains(above))
    };

    for record in records.by_hash.values().filter(conflicts).filter(|record| scope.contains(&record.name)) {
        if let Ok(Some(entry)) = model.find(&record.name)
            && validate(record, &entry.stat, cache_epoch) == Validity::Complete
        {
            state.write_earlier(record)?;
            let former = VisibleFile::unchanged(&entry, record);
            directories.withdraw(&record.name, former, rollback)?;
        }
    }
    // Remove each old folder whose name a new file needs, if no file is left in it.
    let old_folders = records.by_hash.values().flat_map(|record| record.name.ancestors());
    for name in old_folders.filter(|folder| files.contains(folder)) {
        if let Some(name) = model.parse_name(name) {
            model.remove_empty_folders(&name);
        }
    }
    Ok(())
}

#[cfg(test)]
mod space_tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn refuses_only_what_does_not_fit() {
        let space = |bytes, inodes| FreeSpace {
            bytes: Some(bytes),
            total: 0,
            inodes: Some(inodes),
            is_memory: false,
        };
        let mut needed = SpaceNeeded::new(4096);
        needed.add_file(MIB - 8192 - 1);
        needed.add_missing(MIB);
        needed.new_directories = 1;
        // 2 MiB of data and ready files, 1 MiB and 2 KiB in reserve; 2 + 1 + 1 inodes.
        let need = 3 * MIB + 2048;
        let path = Path::new("/m");
        assert!(needed.check(space(need, 4), path).is_ok());
        assert!(
            needed.check(FreeSpace { bytes: None, total: 0, inodes: None, is_memory: false }, path).is_ok()
        );
        std::assert_matches!(needed.check(space(need - 1, 4), path),
            Err(Error::NoSpace { need: n, have, .. }) if n == need && have == need - 1);
        let memory = FreeSpace { is_memory: true, ..space(1, 4) };
        std::assert_matches!(needed.check(memory, path), Err(Error::NoMemory { have: 1, .. }));
        std::assert_matches!(
            needed.check(space(need, 3), path),
            Err(Error::NoInodes { need: 4, have: 3, .. })
        );
        needed.add_reclaimed(MIB);
        assert!(needed.check(space(2 * MIB + 2048, 4), path).is_ok());
    }

    #[test]
    fn small_files_and_their_ready_files_occupy_whole_pages() {
        let needed = [4, 64].map(|kib| {
            let mut needed = SpaceNeeded::new(kib << 10);
            (0..100).for_each(|_| needed.add_file(1));
            needed.bytes >> 10
        });
        assert_eq!(needed, [3 * 400, 3 * 6400]);
    }

    #[test]
    fn needs_nothing_when_nothing_is_missing() {
        assert!(
            SpaceNeeded::new(4096)
                .check(
                    FreeSpace { bytes: Some(0), total: 0, inodes: Some(0), is_memory: false },
                    Path::new("/m")
                )
                .is_ok()
        );
    }
}
