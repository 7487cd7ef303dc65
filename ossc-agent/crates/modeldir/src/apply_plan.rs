//! Carries out the plan for one object: opens or creates its file, and records it.

use std::sync::{Arc, Mutex};

use nix::sys::stat::fchmod;

use super::data_file::{Descriptor, File, Parts};
use super::error::Error;
use super::inherited_fds::InheritedFds;
use super::model_dir::unless_dictated;
use super::object_path::ObjectPath;
use super::ready_file::ReadyRecord;
use super::recover::{FileLocation, FilePlan, VersionRecords};
use super::rename::{Directories, VisibleFile};
use super::reuse::LocalFiles;
use super::rollback::Rollback;
use super::state_dir::{DATA_MODE, earlier_name};
use ossc_base::{BlockSize, FileId, Layout, Object};
use ossc_sys::file::{self, FileStat};

/// An object with the plan for its file.
pub(super) struct PlannedFile {
    pub(super) name: ObjectPath,
    pub(super) object: Object,
    pub(super) bucket: Option<String>,
    pub(super) layout: Layout,
    pub(super) plan: FilePlan,
    pub(super) keeps_mode: bool,
    pub(super) keeps_descriptor: bool,
    pub(super) is_download: bool,
    pub(super) is_sparse: bool,
}

/// Divides the file of an object into blocks. A complete file keeps the block size that it was fetched with.
pub(super) fn block_layout(object: &Object, plan: &FilePlan, block_size: BlockSize) -> Result<Layout, Error> {
    let block_size = match plan {
        FilePlan::Keep { record, .. } => record.layout.block_size(),
        FilePlan::Compare(unproven) => unproven.layout.block_size(),
        _ => block_size,
    };
    Layout::new(object.size, block_size)
        .ok_or_else(|| Error::TooLarge { key: object.key.clone(), size: object.size })
}

/// Carries out the plan for one object.
pub(super) fn apply_plan(
    item: PlannedFile,
    id: FileId,
    directories: &Arc<Directories>,
    cache_epoch: &Arc<str>,
    local: &LocalFiles,
    inherited: &mut InheritedFds,
    rollback: &mut Rollback,
) -> Result<File, Error> {
    let PlannedFile {
        name,
        object,
        bucket,
        layout,
        plan,
        keeps_mode,
        keeps_descriptor,
        is_download,
        is_sparse,
    } = item;
    if matches!(plan, FilePlan::Keep { location: FileLocation::Earlier, .. }) {
        let (earlier, current) = (earlier_name(&name.hash()), directories.state.data_name(&name));
        directories.state.rename_data(&earlier, &current)?;
        if plan.former().is_some() {
            directories.state.make_record_earlier(&name.hash())?;
        }
        let directories = Arc::clone(directories);
        rollback
            .push(move || directories.state.rename_data(&current, &earlier).map_err(std::io::Error::other));
    }
    let (former, model) = (plan.former(), &directories.model);
    let kept = match plan {
        FilePlan::Keep { location: FileLocation::Visible, .. } if is_download => model.find(&name)?,
        FilePlan::Keep { .. } if is_download && model.is_team() => directories.state.find_data(&name)?,
        _ => None,
    };
    let is_unchangeable = kept.is_some_and(|entry| model.is_unchangeable(&entry.stat));
    let (handle, visible) = match &plan {
        FilePlan::Keep { record, .. } | FilePlan::Resume { record, .. } => {
            let visible = matches!(
                plan,
                FilePlan::Keep { location: FileLocation::Visible, .. }
                    | FilePlan::Resume { visible: true, .. }
            );
            let handle = match inherited.take(record.identity.ino) {
                Some(handle) => handle,
                None if is_unchangeable && visible => model.open_read_only(&name)?,
                None if is_unchangeable => directories.state.open_data_read_only(&name)?,
                None if visible => directories.model.open_read_write(&name)?,
                None => directories.state.open_data(&name)?,
            };
            (handle, visible)
        }
        FilePlan::New { .. } => {
            (create_data_file(directories, &name, object.size, is_sparse, rollback)?, false)
        }
        FilePlan::Compare(unproven) => match inherited.take(unproven.stat.ino) {
            Some(handle) => (handle, true),
            None => (directories.model.open_read_write(&name)?, true),
        },
        FilePlan::KeepEdited => (directories.model.open_read_write(&name)?, true),
    };
    if !visible {
        directories.model.make_directories(&name, false, rollback)?;
    }
    let copy = || local.copy(model, (&name, &object, bucket.as_deref()), &handle, inherited);
    let copied = matches!(plan, FilePlan::New { .. }).then(copy).flatten();
    let layout = copied.as_ref().map_or(layout, |record| record.layout);
    let path = directories.model.path_of(&name);
    let stat = FileStat::of(&handle).map_err(Error::io("examine", &path))?;
    if stat.mode != DATA_MODE.bits() && !is_unchangeable && (!keeps_mode || stat.mode == 0 && !visible) {
        // The umask or a chmod removed a bit, or a keeper all of them.
        unless_dictated(fchmod(&handle, DATA_MODE), model.is_local())
            .map_err(Error::io("set the mode of", &path))?;
    }
    let (directories, cache_epoch) = (Arc::clone(directories), Arc::clone(cache_epoch));
    let file = File::new(Parts {
        id,
        object,
        bucket,
        name: name.clone(),
        layout,
        descriptor: if keeps_descriptor {
            Descriptor::Kept(Arc::new(handle))
        } else {
            Descriptor::OnDemand(Mutex::default())
        },
        is_unchangeable,
        stat,
        visible,
        former,
        directories: Arc::clone(&directories),
        cache_epoch,
    });
    match plan {
        FilePlan::Keep { record, .. } => {
            file.ensure_owner_mark()?;
            file.restore(&record)?;
            if !file.is_on_disk() {
                // Its temporary ready file would take a page from the new files. The next checkpoint reports a failure.
                file.persist().unwrap_or_default();
            }
        }
        FilePlan::Resume { record, .. } => file.restore(&record)?,
        FilePlan::New { known, .. } => {
            // An edited file may be another inode than the one that was loaded.
            let is_of = |former: VisibleFile, record: &ReadyRecord| {
                former.identity == record.identity || known.earlier.is_none()
            };
            let loaded = known.current.as_ref().filter(|record| record.completion.is_some());
            let loaded = loaded.filter(|record| former.is_some_and(|former| is_of(former, record)));
            if let Some(record) = loaded {
                directories.state.write_earlier(record)?;
            }
            rollback.push(move || restore_records(&directories, &name, &known));
            if let Some(record) = &copied {
                file.restore(record)?;
            } else if layout.block_count() == 0 {
                file.finalize()?;
            }
            file.persist()?;
        }
        FilePlan::Compare(unproven) => file.set_unproven(*unproven),
        FilePlan::KeepEdited => return Ok(file),
    }
    // The ready file has taken over what `verify` found, or the file is another one.
    file.remove_wrong_mark()?;
    if file.lacks_bytes() {
        file.open_journal()?;
    }
    Ok(file)
}

/// Creates the hidden data file of a new object: full size, with the owner mark, and with preallocated space on disks.
fn create_data_file(
    directories: &Directories,
    name: &ObjectPath,
    size: u64,
    is_sparse: bool,
    rollback: &mut Rollback,
) -> Result<std::fs::File, Error> {
    let handle = directories.state.create_data(name, rollback)?;
    let path = directories.model.path_of(name);
    let failed = |action| Error::io(action, &path);
    let marked = directories.model.own_files().mark(&handle, name);
    marked.map_err(failed("set the attribute trusted.ossc (needs CAP_SYS_ADMIN) on"))?;
    handle.set_len(size).map_err(failed("set the size of"))?;
    if size > 0 && !is_sparse && directories.model.is_on_disk() {
        file::preallocate(&handle, size).map_err(failed("reserve space for"))?;
    }
    Ok(handle)
}

/// Restores the ready files of `name` from before this start.
fn restore_records(
    directories: &Directories,
    name: &ObjectPath,
    known: &VersionRecords,
) -> std::io::Result<()> {
    let state = &directories.state;
    let current = match &known.current {
        Some(record) => {
            state.write_record(record, false).and_then(|()| state.remove_temporaries(&name.hash()))
        }
        None => state.remove_record(&name.hash()),
    };
    let earlier = match &known.earlier {
        Some(record) => state.write_earlier(record),
        None => state.remove_earlier_record(&name.hash()),
    };
    current.and(earlier).map_err(std::io::Error::other)
}
