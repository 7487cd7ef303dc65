//! Makes room in the model directory, then opens or creates each file of the model.
//!
//! A load begins with its *start*, in which `ModelFiles::open` makes a plan for each file: keep it, resume it or create
//! it. This module carries out the plans. Each change adds an undo step to a `Rollback`, so that a failed start can be
//! undone.
//!
//! A new file is created *hidden*, in the state directory `.ossc`. It gets the *owner mark*, an extended attribute by
//! which ossc recognizes its own files. A *ready file*, or *record*, notes which of its blocks are downloaded.
//!
//! During an update, the file of the earlier version (the *former* file) keeps the visible name for now.
//! `ModelFiles::publish_all` later moves the new file to that name. All work that must wait until then is left in a
//! [`PendingStart`].
//!
//! The files of a container image arrive in archives (*layers*), which are unpacked before the start. Such a file is
//! not created empty. Instead, the start *adopts* the unpacked file as the hidden file.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use nix::fcntl::AtFlags;

use nix::unistd::{geteuid, linkat};

use super::Start;
use crate::data_file::{Descriptor, File, Parts};
use crate::dir::{ignore_refused_chmod, open_path};
use crate::error::{Context, Error, Result};
use crate::loaded::Location;
use crate::model_files::{FileCount, MAX_SINGLE_SYNCS, ModelFiles, OpenReport, PendingStart};
use crate::object_path::ObjectPath;
use crate::parallel;
use crate::ready_file::{Identity, LoadedFrom, ReadyRecord};
use crate::reclaim;
use crate::recover::{FileLocation, FilePlan, VersionRecords};
use crate::rename::{Directories, VisibleFile};
use crate::rollback::Rollback;
use crate::start_options::{DirectoryRole, Gating, ObjectsFrom};
use crate::start_plan::{PlannedFile, StartPlan};
use crate::state_dir::{self, DATA_MODE, Flush, StateDir, earlier_name};
use crate::unpacked::{self, Part};
use ossc_base::{FileId, Layout, Object};
use ossc_formats::is_weights;
use ossc_sys::file::modes::{self, Permissions};
use ossc_sys::file::{self, FileStat};

/// The unpacked files that this start has adopted, by ETag. A further name with the same ETag reuses that file.
type Adopted = HashMap<String, AdoptedFile>;

/// The first file that was created from the unpacked bytes with one ETag.
struct AdoptedFile {
    name: ObjectPath,
    block_crcs: Vec<u64>,
}

impl Start {
    /// Carries out `plan`, and creates the listed `folders`.
    ///
    /// On success, the undo steps move from `rollback` to the returned `ModelFiles`, which can still undo the start.
    pub(super) fn apply(
        &mut self,
        mut plan: StartPlan,
        folders: Vec<ObjectPath>,
        rollback: &mut Rollback,
    ) -> Result<ModelFiles> {
        let directories = Arc::clone(&self.directories);
        let Directories { model, state } = &*directories;

        // Fail before any change if something other than a directory occupies the name of a listed folder.
        let mut obstacles = Vec::new();
        for name in &folders {
            if let Some(entry) = model.find(name)?
                && !entry.stat.is_dir
            {
                obstacles.push((model.path_of(name), entry.kind()));
            }
        }
        Error::reject_occupied(obstacles)?;

        // Fill in the report first, so that it also names the unlisted files that `free_space` removes.
        let mut report = OpenReport {
            unlisted: plan.unlisted.iter().map(|file| file.name.as_str().to_owned()).collect(),
            excluded: plan.excluded.iter().map(|name| name.as_str().to_owned()).collect(),
            ..OpenReport::default()
        };
        report.unlisted.sort();

        // Examine the replaced files while they exist, because they may have to go for lack of space.
        for file in plan.files.iter().filter(|file| file.plan.former().is_some()) {
            if let Ok(permissions) =
                open_path(model.root(), file.name.as_path()).and_then(|former| Permissions::of(&former))
            {
                self.former_permissions.insert(file.name.clone(), permissions);
            }
        }

        let mut unused = reclaim::find_unused(&directories, &plan)?;
        let needed = reclaim::space_needed(&plan, folders.len(), self.options.in_memory);
        reclaim::free_space(&directories, &mut plan, needed, &mut unused, &self.inherited)?;

        for file in &plan.files {
            report.count(file);
        }
        let mut aside = Vec::new();
        if self.options.role == DirectoryRole::Model {
            aside = reclaim::files_to_keep_aside(&directories, &plan, &unused, self.total_bytes);
            report.other_url_files.append(&mut plan.other_url_files);
            report.other_url_files.sort();
        }

        // Remove the leftover files that occupy hidden names which the new files need.
        parallel::for_each(&unused.in_place, |(hash, _)| state.remove_data(hash))?;
        for name in &folders {
            model.make_directories(name, /* includes_name */ true, rollback)?;
        }
        // Choose which of the other unused hidden files to remove later, when the model is published.
        let unused = unused.other_objects.into_iter().map(|(name, _)| name);
        let unused = plan.hidden_to_remove(self.options.gating, unused);
        self.record_earlier_of_moved(&plan.files)?;
        let files = self.open_files(plan.files, rollback)?;
        // The load has adopted the unpacked files that it needs, so remove all that are left.
        unpacked::remove(state, |_| true)?;

        // The folders of the files that are no longer listed may become empty. The set sorts each folder before its
        // subfolders.
        let ancestors: BTreeSet<_> = plan.unlisted.iter().flat_map(|file| file.name.ancestors()).collect();
        let ancestors = ancestors.into_iter().filter_map(|name| model.parse_name(name));
        let folders: HashSet<_> = folders.into_iter().collect();
        let pending = Mutex::new(PendingStart {
            old_folders: ancestors.filter(|name| !folders.contains(name)).collect(),
            unlisted: plan.unlisted,
            stale_records: plan.stale_records,
            unused,
            undo_steps: std::mem::take(rollback).disarm(),
            ..PendingStart::default()
        });
        Ok(ModelFiles {
            files,
            report,
            directories,
            pending,
            // Clean up earlier versions only if this start has a new listing from the source.
            has_earlier: AtomicBool::new(self.options.objects_from == ObjectsFrom::Listing),
            kept_earlier: plan.kept_earlier,
            aside,
            is_sync_cancelled: AtomicBool::new(false),
            needs_sync: AtomicBool::new(false),
            skips_sync: self.options.skips_sync,
            gating: self.options.gating,
            owner: self.options.owner,
        })
    }

    /// Opens or creates the files of the load. Edited files that stay are not part of it.
    fn open_files(&mut self, planned: Vec<PlannedFile>, rollback: &mut Rollback) -> Result<Vec<Arc<File>>> {
        // Only the largest files keep an open descriptor. The other files are opened whenever they are needed.
        let mut largest_first: Vec<_> =
            planned.iter().map(|file| Reverse(file.object.size)).zip(0..).collect();
        largest_first.sort_unstable();
        let max_descriptors = self.options.descriptors.unwrap_or(usize::MAX);
        let on_demand: HashSet<usize> =
            largest_first.iter().skip(max_descriptors).map(|(_size, index)| *index).collect();

        let mut files = Vec::new();
        let mut adopted = Adopted::new();
        for (index, file) in planned.into_iter().enumerate() {
            if matches!(file.plan, FilePlan::KeepEdited) {
                continue;
            }

            let id = FileId(u32::try_from(files.len()).unwrap_or(u32::MAX));
            let keeps_descriptor = !on_demand.contains(&index);
            let file = self.open_file(id, file, keeps_descriptor, &mut adopted, rollback)?;
            files.push(Arc::new(file));
        }
        Ok(files)
    }

    /// Opens or creates the file of one object as its plan says, and writes its ready file. The plan must not be
    /// [`FilePlan::KeepEdited`].
    fn open_file(
        &mut self,
        id: FileId,
        PlannedFile { name, object, plan }: PlannedFile,
        keeps_descriptor: bool,
        adopted: &mut Adopted,
        rollback: &mut Rollback,
    ) -> Result<File> {
        let (unpacked, unpacked_crcs) = match plan {
            FilePlan::New { .. } => self.adopt_unpacked(&name, &object, adopted, rollback)?.unzip(),
            _ => (None, None),
        };

        // A complete file keeps the block size that it was fetched with.
        let block_size = match &plan {
            FilePlan::Keep { record, .. } => record.layout.block_size(),
            FilePlan::Compare(unproven) => unproven.layout.block_size(),
            _ if unpacked.is_some() => unpacked::BLOCK_SIZE,
            _ => self.block_size,
        };
        let layout = Layout::new(object.size, block_size)
            .ok_or_else(|| Error::TooLarge { key: object.key.clone(), size: object.size })?;

        let former = plan.former();
        if matches!(plan, FilePlan::Keep { location: FileLocation::Earlier, .. }) {
            self.reinstate_earlier(&name, former, rollback)?;
        }

        let visible = plan.is_visible();
        let is_unchangeable = self.is_unchangeable(&name, &plan)?;
        let Directories { model, state } = &*self.directories;
        let handle = match plan.inode() {
            // The plan uses no existing file.
            None => match unpacked {
                Some(handle) => handle,
                None => self.create_data_file(&name, object.size, rollback)?,
            },
            // Open the existing file, unless an earlier agent has passed on a descriptor of it.
            Some(ino) => match self.inherited.take(ino) {
                Some(inherited) => inherited,
                None if is_unchangeable && visible => model.open_read_only(&name)?,
                None if is_unchangeable => state.open_data_read_only(&name)?,
                None if visible => model.open_read_write(&name)?,
                None => state.open_data(&name)?,
            },
        };
        if !visible {
            model.make_directories(&name, /* includes_name */ false, rollback)?;
        }

        let path = model.path_of(&name);
        if matches!(plan, FilePlan::New { .. } | FilePlan::Resume { visible: false, .. }) {
            ignore_refused_chmod(self.set_permissions(&handle, &name), model.is_local())
                .context("set the mode of", &path)?;
            model.admit_reader(&handle, &path)?;
        }
        let stat = FileStat::of(&handle).context("examine", &path)?;

        let file = File::new(Parts {
            id,
            loaded_from: self.loaded_from(&object, &plan),
            object,
            name,
            layout,
            descriptor: if keeps_descriptor {
                Descriptor::Kept(Arc::new(handle))
            } else {
                Descriptor::OnDemand(Mutex::default())
            },
            is_unchangeable,
            is_adopted: plan.is_adopted(),
            stat,
            visible,
            former,
            directories: Arc::clone(&self.directories),
            cache_epoch: Arc::clone(&self.cache_epoch),
        });
        if self.options.gating == Gating::Ungated && !visible {
            file.prefer_huge_pages();
        }

        match plan {
            FilePlan::Keep { record, .. } => Self::record_kept(&file, &record)?,
            FilePlan::Resume { record, .. } => file.restore(&record)?,
            FilePlan::New { known, .. } => self.record_new(&file, *known, former, rollback)?,
            FilePlan::Compare(unproven) => file.set_unproven(*unproven),
            FilePlan::KeepEdited => {}
        }

        // A file that was unpacked from a layer already contains all its bytes, so complete it at once.
        if let Some(unpacked_crcs) = unpacked_crcs {
            for (block, crc64) in layout.blocks().zip(unpacked_crcs) {
                file.commit(block, crc64);
            }
            file.finalize()?;
            file.persist()?;
        }

        // The command `verify` leaves a mark for a file with wrong bytes. That mark is obsolete now: either the ready
        // file records the wrong bytes, or the corrupt file was replaced.
        state.remove_wrong_mark(&file.name.hash())?;
        // Open the journal of downloaded blocks now. A later open(2) could wait for a virus scanner, which may itself
        // be waiting for a block.
        if file.lacks_bytes() {
            file.open_journal()?;
        }
        Ok(file)
    }

    /// Sets the permissions of a hidden file that this load fills. A complete file keeps those that it has.
    fn set_permissions(&self, handle: &std::fs::File, name: &ObjectPath) -> io::Result<()> {
        let reader = self.directories.model.reader();
        if let Some(reader) = reader {
            modes::dismiss_reader(handle, reader)?;
        }

        let former = self.former_permissions.get(name);
        let mode = FileStat::of(handle)?.mode;
        let read_bits = match former {
            Some(former) => former.pass_on(handle),
            // The keeper may have removed all permissions of an incomplete file.
            None if mode == 0 => modes::masked(DATA_MODE.bits()),
            None => mode & DATA_MODE.bits(),
        };

        // A download and its programs open an incomplete file again and again, each time with write access.
        let write_bit = if self.options.gating == Gating::Ungated { libc::S_IWUSR } else { 0 };
        if mode != read_bits | write_bit {
            modes::set_mode(handle, read_bits | write_bit)?;
        }

        // If root replaces a user's private file, that user must still be able to read it.
        match former {
            Some(former) if reader.is_none() && geteuid().is_root() => {
                modes::admit_reader(handle, former.user)
            }
            _ => Ok(()),
        }
    }

    /// Renames the hidden earlier version of `name`, so that it becomes the current hidden data file of `name` again.
    fn reinstate_earlier(
        &self,
        name: &ObjectPath,
        former: Option<VisibleFile>,
        rollback: &mut Rollback,
    ) -> Result<()> {
        let state = &self.directories.state;
        let earlier = earlier_name(&name.hash());
        let current = state.data_name(name);

        state.rename_data(&earlier, &current)?;
        // The two versions swap places: the ready file of the visible file now describes the earlier version.
        if former.is_some() {
            state.make_record_earlier(&name.hash())?;
        }
        self.directories
            .add_undo(rollback, name, move |locked, _| locked.state.rename_data(&current, &earlier));
        Ok(())
    }

    /// The source location (bucket and URL) whose listing contained this object.
    fn location(&self, object: &Object) -> Option<&Location> {
        match self.options.objects_from {
            ObjectsFrom::Listing => self.options.locations.get(usize::from(object.source.0)),
            ObjectsFrom::Records => None,
        }
    }

    /// Where an object comes from. This is the location that listed it, or else the location that its ready file names.
    fn loaded_from(&self, object: &Object, plan: &FilePlan) -> LoadedFrom {
        match (self.location(object), plan) {
            (Some(location), _) => LoadedFrom {
                bucket: Some(location.bucket.clone()),
                url: Some(location.url.clone()),
                endpoint: Some(location.endpoint.clone()),
            },
            (_, FilePlan::Keep { record, .. } | FilePlan::Resume { record, .. }) => {
                record.loaded_from.clone()
            }
            _ => LoadedFrom::default(),
        }
    }

    /// Whether the plan keeps a complete file that this process must not change, such as a file of another user.
    fn is_unchangeable(&self, name: &ObjectPath, plan: &FilePlan) -> Result<bool> {
        let Directories { model, state } = &*self.directories;
        let kept = match (self.options.gating, plan) {
            (Gating::Ungated, FilePlan::Keep { location: FileLocation::Visible, .. }) => model.find(name)?,
            (Gating::Ungated, FilePlan::Keep { .. }) if model.is_team() => state.find_data(name)?,
            _ => None,
        };
        Ok(kept.is_some_and(|entry| model.is_unchangeable(&entry.stat)))
    }

    /// Creates the hidden data file of a new object: full size, with the owner mark, and with preallocated space on
    /// disks.
    fn create_data_file(
        &self,
        name: &ObjectPath,
        size: u64,
        rollback: &mut Rollback,
    ) -> Result<std::fs::File> {
        let Directories { model, state } = &*self.directories;
        let handle = state.create_data(name, rollback)?;
        let path = model.path_of(name);

        self.mark(&handle, name)?;
        handle.set_len(size).context("set the size of", &path)?;
        let reserves_space = !self.options.is_sparse && !self.options.in_memory && model.is_on_disk();
        if size > 0 && reserves_space {
            file::preallocate(&handle, size).context("reserve space for", &path)?;
        }
        Ok(handle)
    }

    /// Adopts the unpacked file of a new object, and returns it with its block checksums. Returns `None` if there is no
    /// such file.
    fn adopt_unpacked(
        &self,
        name: &ObjectPath,
        object: &Object,
        adopted: &mut Adopted,
        rollback: &mut Rollback,
    ) -> Result<Option<(std::fs::File, Vec<u64>)>> {
        let Directories { model, state } = &*self.directories;
        // Another name with the same contents has already taken the unpacked file, so link to that file or copy it.
        if let Some(AdoptedFile { name: first, block_crcs: crcs }) = adopted.get(object.etag.as_str()) {
            if let Some(handle) = self.link_data_file(first, name, rollback)? {
                return Ok(Some((handle, crcs.clone())));
            }
            let mut handle = self.create_data_file(name, /* size */ 0, rollback)?;
            std::io::copy(&mut state.open_data_read_only(first)?, &mut handle)
                .context("write", &model.path_of(name))?;
            return Ok(Some((handle, crcs.clone())));
        }

        let Some(crcs) = unpacked::block_crcs(state, object, &self.cache_epoch) else { return Ok(None) };
        state.rename_data(&Part::Verified.name(&object.etag, &self.cache_epoch), &state.data_name(name))?;
        self.directories
            .add_undo(rollback, name, |locked, name| locked.state.remove_data(&locked.state.data_name(name)));

        let handle = state.open_data(name)?;
        self.mark(&handle, name)?;
        adopted.insert(
            object.etag.as_str().to_owned(),
            AdoptedFile { name: name.clone(), block_crcs: crcs.clone() },
        );
        Ok(Some((handle, crcs)))
    }

    /// Makes the hidden file of `name` a hard link to the hidden file of `first`. Returns `None` if the caller has to
    /// copy the file instead, as on exFAT.
    fn link_data_file(
        &self,
        first: &ObjectPath,
        name: &ObjectPath,
        rollback: &mut Rollback,
    ) -> Result<Option<std::fs::File>> {
        let Directories { model, state } = &*self.directories;
        let handle = state.open_data(first)?;
        let identity = Identity::of(&FileStat::of(&handle).context("examine", &model.path_of(first))?);

        // The owner mark contains only one name, so ossc must recognize the other hard links by their ready files. An
        // inode number can be reused, so a ready file proves the identity only together with the birth time. A plain
        // download (`Ungated`) accepts the inode number alone.
        let can_recognize_link = identity.born.is_some() || self.options.gating == Gating::Ungated;
        let from = state.data_name(first);
        let to = state.data_name(name);
        let incoming = state.incoming();
        if !can_recognize_link {
            return Ok(None);
        }

        let linked = linkat(incoming, from.as_str(), incoming, to.as_str(), AtFlags::empty());
        if linked.is_err() {
            return Ok(None);
        }

        self.directories.add_undo(rollback, name, move |locked, _| locked.state.remove_data(&to));
        model.own_files().insert(name, identity);
        state.open_data(name).map(Some)
    }

    /// Sets the owner mark on a file.
    fn mark(&self, handle: &std::fs::File, name: &ObjectPath) -> Result<()> {
        let model = &self.directories.model;
        let marked = model.own_files().mark(handle, name);
        marked.context("set the attribute trusted.ossc (needs CAP_SYS_ADMIN) on", &model.path_of(name))
    }

    /// Writes a ready file for the earlier version of each kept file that now comes from another URL.
    ///
    /// Such a file is the same in both versions, so it belongs to both until the update is complete.
    fn record_earlier_of_moved(&self, planned: &[PlannedFile]) -> Result<()> {
        if self.options.role != DirectoryRole::Model {
            return Ok(());
        }

        let mut moved = Vec::new();
        for (position, PlannedFile { object, plan, .. }) in planned.iter().enumerate() {
            if let FilePlan::Keep { record, .. } = plan
                && self.has_moved(record, object)
            {
                // Sync the record of the earlier version. Without the sync, a power loss could damage that record
                // while the new record survives. The next update would then not know that the file was part of the
                // earlier version.
                //
                // Syncs are slow, so after the first `MAX_SINGLE_SYNCS` files only the records of weights are synced.
                let is_synced = position < MAX_SINGLE_SYNCS || is_weights(&object.name, object.size);
                moved.push((record, if is_synced { Flush::Now } else { Flush::Later }));
            }
        }

        let Directories { model, state } = &*self.directories;
        parallel::for_each(&moved, |(record, flush)| {
            let earlier = earlier_name(&record.name.hash());
            // Write the record only if the earlier version has none yet. `read_note` reads the record's raw bytes.
            if state_dir::read_note(model, &earlier).is_none() {
                // Ignore a failure here. If the disk is full, a later write reports that.
                state.write_record_as(&earlier, record, *flush).ok();
            }
            Ok(())
        })
    }

    /// Whether an object's key, URL or endpoint differs from that from which its file was loaded.
    fn has_moved(&self, record: &ReadyRecord, object: &Object) -> bool {
        let is_other_url = |location: &Location| {
            // The ready files of some releases record no URL. `needs_url` says whether that counts as a difference.
            record.loaded_from.url.as_ref().map_or(location.needs_url, |url| *url != location.url)
                || location.other_endpoint(record).is_some()
        };
        record.object.key != object.key || self.location(object).is_some_and(is_other_url)
    }

    /// Updates the ready file of a complete file that is kept. `record` is its existing ready file.
    fn record_kept(file: &File, record: &ReadyRecord) -> Result<()> {
        file.ensure_owner_mark()?;
        file.restore(record)?;
        if !file.is_on_disk() {
            // Persist now, which removes the temporary ready file. That file would take a page of memory that the new
            // files need. After a failure, the next `persist` reports the error.
            file.persist().ok();
        }
        Ok(())
    }

    /// Writes the ready file of a new file. The ready file of the `former` file becomes the record of the earlier
    /// version.
    fn record_new(
        &self,
        file: &File,
        known: VersionRecords,
        former: Option<VisibleFile>,
        rollback: &mut Rollback,
    ) -> Result<()> {
        let state = &self.directories.state;
        if let (Some(record), Some(former)) = (&known.current, former)
            && record.completion.is_some()
            && becomes_earlier_record(record, known.earlier.as_ref(), former)
        {
            // Prefer to rename the record, because a newly written copy would not survive a power loss. But a rename
            // would lose the flag `is_wrong`, which `verify` reported in a separate file. So write a copy in that
            // case.
            if record.is_wrong {
                state.write_earlier(record)?;
            } else {
                state.make_record_earlier(&file.name.hash())?;
            }
        }

        self.directories
            .add_undo(rollback, &file.name, move |locked, name| restore_records(&locked.state, name, &known));
        if file.layout().block_count() == 0 {
            file.finalize()?;
        }
        file.persist()
    }
}

/// Whether `current`, the record of a complete file that is being replaced, becomes the record of the earlier version.
///
/// `earlier` is the existing record of an earlier version, and `former` is the visible file.
fn becomes_earlier_record(current: &ReadyRecord, earlier: Option<&ReadyRecord>, former: VisibleFile) -> bool {
    // Nothing would be overwritten. The visible file may even have another inode than `current` names, as after an
    // edit.
    let Some(earlier) = earlier else { return true };

    let describes_visible_file = former.identity == current.identity;
    if !describes_visible_file {
        return false;
    }

    // If both records describe the same inode, `earlier` names the URL from which the file was really loaded, while
    // `current` names the URL of an unfinished update. So `earlier` stays, unless the file has wrong bytes.
    current.is_wrong || earlier.identity != current.identity
}

/// Restores the ready files of `name` from before this start.
fn restore_records(state: &StateDir, name: &ObjectPath, known: &VersionRecords) -> Result<()> {
    let current = match &known.current {
        Some(record) => {
            state.write_record(record, Flush::Later).and_then(|()| state.remove_temporaries(&name.hash()))
        }
        None => state.remove_record(&name.hash()),
    };

    let earlier = match &known.earlier {
        Some(record) => state.write_earlier(record),
        None => state.remove_earlier_record(&name.hash()),
    };
    current.and(earlier)
}

impl FileCount {
    fn add(&mut self, bytes: u64) {
        self.files = self.files.saturating_add(1);
        self.bytes = self.bytes.saturating_add(bytes);
    }
}

impl OpenReport {
    fn count(&mut self, PlannedFile { object, plan, .. }: &PlannedFile) {
        match plan {
            FilePlan::Keep { .. } => self.complete.add(object.size),
            FilePlan::Resume { record, .. } => self.resumed.add(record.ready_bytes()),
            FilePlan::Compare(_) => self.unproven.add(object.size),
            FilePlan::New { .. } => self.new.add(object.size),
            FilePlan::KeepEdited => self.edited.push(object.name.clone()),
        }
        if plan.former().is_some_and(|former| !former.belongs_to_user) {
            self.replaced.push(object.name.clone());
        }
    }
}
