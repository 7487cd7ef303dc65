//! Implements `ModelFiles::open`: creates or resumes the files of a listing, all or nothing.
//!
//! The order matters. First all names are checked. Then incomplete files that an earlier run left visible are hidden,
//! even if a later step fails. Then obstacles and free space are checked. Only then are files created or removed, and a
//! failure undoes that. New files are hidden: the gate marks them, and `ModelFiles::publish` gives them their names.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::stat::fchmod;

use super::data_file::{Descriptor, File, Parts};
use super::dir::unless_dictated;
use super::error::{Context, Error, Result};
use super::file_role::is_weights;
use super::loaded::{self, Location};
use super::model_dir::ModelDir;
use super::model_files::{FileCount, MAX_SINGLE_SYNCS, ModelFiles, OpenReport, PendingStart};
use super::object_path::{self, ObjectPath, STATE_DIR};
use super::ready_file::{LoadedFrom, ReadyRecord};
use super::reclaim::{self, SpaceNeeded};
use super::recover::{self, FileLocation, FilePlan, InheritedFds, VersionRecords};
use super::rename::Directories;
use super::reuse::LocalFiles;
use super::rollback::Rollback;
use super::start_plan::{self, PlanOptions, StartPlan};
use super::state_dir::{self, DATA_MODE, Owner, Records, StateDir, earlier_name};
use super::{model_link, previous_version};
use ossc_base::{BlockSize, FileId, Layout, Object};
use ossc_sys::file::{self, FileStat};
use ossc_sys::pages::page_size;

/// Location and block size of the model files.
#[derive(Debug, Clone)]
pub struct Config {
    /// Directory in which the files become visible.
    pub model_dir: PathBuf,
    /// Overrides `BlockSize::for_model`.
    pub block_size: Option<BlockSize>,
}

/// How a start treats files that exist.
#[derive(Debug, Default)]
pub struct StartOptions {
    /// The open model directory, if another user can change where its path leads.
    pub directory: Option<std::fs::File>,
    /// Data files whose readers a keeper has held since an agent died. Those that can be resumed keep their visible
    /// names and are used through these descriptors, which were opened before any fanotify mark; `ModelFiles::files` shows
    /// which were used.
    pub inherited: Vec<OwnedFd>,
    /// Leaves edited files as they are, outside of the load.
    pub keep_edited: bool,
    /// Listed objects that patterns leave out of the load. What was loaded of them stays as it is.
    pub excluded: Vec<Object>,
    /// The objects come from the ready files of earlier loads instead of a listing, so no file counts as unlisted.
    pub is_offline: bool,
    /// Where the objects are, by their `SourceId`. Empty if that is not known.
    pub locations: Vec<Location>,
    /// Only complete files are published, so no reader waits for bytes. Any user may do that, on any file system. Files from other
    /// places than `locations` stay as they are, unless they belong to another version of the model.
    pub is_ungated: bool,
    /// Large files that are most likely complete, but were made or changed by another program, are left to
    /// [`File::compare`](crate::File::compare), so that the start does not wait for that.
    pub may_compare_later: bool,
    /// Complete files move to another place ([`Staging`](crate::Staging)). Those that are back keep their modes, and the
    /// others, which are among the `excluded` ones, their ready files.
    pub is_staging: bool,
    /// For a download that lacks descriptors: this number of files stay open, the largest. `None` = all.
    pub descriptors: Option<usize>,
    /// The user for whom root loads ([`ModelFiles::give_to_owner`]).
    pub owner: Option<Owner>,
    /// Model directories with other versions from the same source, whose equal files are copied.
    pub other_copies: Vec<PathBuf>,
    /// New files reserve no space, because another program needs it if this load ends early.
    pub is_sparse: bool,
}

impl ModelFiles {
    /// Checks names and space, then creates hidden files or resumes those of an earlier run. Complete files of an
    /// earlier run are ready at once, under their visible names. Blocks, for long if files must be compared by
    /// checksum. A failure is rolled back.
    pub fn open(config: &Config, objects: Vec<Object>) -> Result<Self> {
        Self::open_with(config, objects, StartOptions::default())
    }

    /// `open` with options.
    pub fn open_with(config: &Config, objects: Vec<Object>, start: StartOptions) -> Result<Self> {
        let boot_id = file::boot_id().context("read", Path::new(file::BOOT_ID))?;
        open(config, objects, start, &boot_id)
    }
}

/// Creates or resumes the files of `objects`, in the boot `boot_id`.
pub(super) fn open(
    config: &Config,
    objects: Vec<Object>,
    mut start: StartOptions,
    boot_id: &str,
) -> Result<ModelFiles> {
    let StartOptions { is_offline, is_ungated, is_staging, .. } = start;
    let base = std::path::absolute(&config.model_dir).context("resolve", &config.model_dir)?;
    let tree = object_path::check(objects, base.as_os_str().len())?;
    if let Some((_, object)) = tree.files.iter().find(|(_, object)| object.size > Object::MAX_SIZE) {
        return Err(Error::TooLarge { key: object.key.clone(), size: object.size });
    }
    let total = ossc_base::total_size(tree.files.iter().map(|(_, object)| object));
    let block_size = config.block_size.unwrap_or_else(|| BlockSize::for_model(total));

    let mut rollback = Rollback::default();
    let model = ModelDir::open(
        &config.model_dir,
        start.directory.take(),
        is_ungated || tree.files.is_empty(),
        &mut rollback,
    )?;
    let model = if is_ungated { model.shared_with_team() } else { model };
    let cache_epoch = model.cache_epoch_in(boot_id)?;
    let state = StateDir::open(&model, state_dir::LOCK_TIMEOUT, &mut rollback)?;
    state.record_load()?;
    let mut records = state.read_records(&model)?;
    if is_ungated && previous_version::has_held_files(&model, &records) {
        return Err(Error::HeldByKeeper { path: model.path().to_owned() });
    }
    for (path, reason) in &records.damaged {
        tracing::warn!(
            event = "ready_file_ignored",
            ?path,
            reason,
            "damaged ready file ignored; its object is compared by checksum or fetched again"
        );
    }
    let listed: HashSet<String> = tree.files.iter().map(|(name, _)| name.hash()).collect();
    let damaged = &records.damaged_hashes() - &listed;
    for record in records.by_hash.values().filter(|record| record.cache_epoch == *cache_epoch) {
        state.claim_data(&record.name)?;
    }
    let is_takeover = !start.inherited.is_empty();
    let mut inherited = InheritedFds::new(std::mem::take(&mut start.inherited), &model)?;
    let directories = Arc::new(Directories { model, state });
    let excluded: HashMap<String, String> = start.excluded.drain(..).map(|it| (it.name, it.key)).collect();
    let mut scope = (is_offline || is_ungated).then(HashSet::new);
    if !is_staging && !is_offline {
        let objects: HashMap<_, _> = tree.files.iter().map(|(name, object)| (name, object)).collect();
        let changes = |record: &ReadyRecord| match objects.get(&record.name) {
            Some(object) => !recover::is_same_version(record, object),
            None => !record.is_unlisted && !excluded.contains_key(record.name.as_str()),
        };
        if previous_version::prepare(&directories, &records, changes, is_ungated, is_takeover, &mut rollback)?
        {
            records = directories.state.read_records(&directories.model)?;
        }
        scope = scope.map(|_| loaded::scope(&records, &start.locations, objects.values().copied()));
        let may_go = |record: &ReadyRecord| scope.as_ref().is_none_or(|scope| scope.contains(&record.name));
        reclaim::free_names(
            &directories,
            objects.keys().copied(),
            (&records, &cache_epoch),
            may_go,
            &mut rollback,
        )?;
    }
    // The cache of a hub has each blob once. Opening the file of a keeper would wait for a gate.
    let may_copy = |name: &ObjectPath| {
        !is_takeover || directories.model.identity_of(name).is_some_and(|it| !inherited.contains(it.ino))
    };
    let local = (!is_staging).then(|| LocalFiles::find(&records, may_copy, &start.other_copies)).flatten();
    let options = PlanOptions {
        block_size,
        cache_epoch: &cache_epoch,
        keep_edited: start.keep_edited,
        may_compare_later: start.may_compare_later,
        excluded_keys: &excluded,
        scope: scope.as_ref(),
    };
    let has_earlier = records.earlier.values().any(|record| !record.is_unlisted);
    let mut start_plan = start_plan::plan_start(&directories, tree.files, records, &inherited, options)?;
    if is_staging {
        let names = excluded.keys().filter_map(|name| directories.model.parse_name(name));
        let moved: HashSet<String> = names.map(|name| name.hash()).collect();
        start_plan.stale_records.retain(|hash| !moved.contains(hash));
    }
    let directory_names: Vec<ObjectPath> = tree.directories.into_iter().map(|(_, name)| name).collect();
    let mut obstacles = Vec::new();
    for name in &directory_names {
        let entry = directories.model.find(name)?.filter(|entry| !entry.stat.is_dir);
        obstacles.extend(entry.map(|entry| (directories.model.path_of(name), entry.kind())));
    }
    Error::reject_occupied(obstacles)?;
    let needed = space_needed(&start_plan, &directory_names);
    let mut unused = reclaim::find_unused(&directories, &start_plan)?;
    let mut unlisted: Vec<_> = start_plan.unlisted.iter().map(|it| it.name.as_str().to_owned()).collect();
    unlisted.sort();
    let excluded = start_plan.excluded.iter().map(|name| name.as_str().to_owned()).collect();
    reclaim::free_space(&directories, &mut start_plan, &mut unused, needed, &inherited)?;
    let aside = match is_staging {
        true => Vec::new(),
        false => reclaim::files_to_keep_aside(&directories, &start_plan, &unused, total),
    };
    let mut report = OpenReport { unlisted, excluded, ..OpenReport::default() };
    let StartPlan { plans, unlisted, excluded, mut stale_records, of_other_urls, kept_earlier } = start_plan;
    if is_ungated && !is_staging {
        report.of_other_urls = of_other_urls;
        report.of_other_urls.sort();
    }
    stale_records.extend(damaged);

    for (hash, _) in &unused.in_place {
        directories.state.remove_data(hash)?;
    }
    for name in &directory_names {
        directories.model.make_directories(name, true, &mut rollback)?;
    }
    let mut by_size: Vec<_> = plans.iter().map(|(_, object, _)| Reverse(object.size)).zip(0..).collect();
    by_size.sort_unstable();
    let on_demand: HashSet<usize> =
        by_size.iter().skip(start.descriptors.unwrap_or(usize::MAX)).map(|(_, at)| *at).collect();
    let shared = Start { options: &start, block_size, directories: &directories, cache_epoch: &cache_epoch };
    let mut files = Vec::new();
    for (at, planned) in plans.into_iter().enumerate() {
        report.count(&planned.1, &planned.2);
        if !matches!(planned.2, FilePlan::KeepEdited) {
            let (id, keeps_descriptor) =
                (FileId(u32::try_from(files.len()).unwrap_or(u32::MAX)), !on_demand.contains(&at));
            files.push(Arc::new(apply_plan(
                &shared,
                id,
                planned,
                keeps_descriptor,
                &mut inherited,
                &mut rollback,
            )?));
        }
    }
    let excluded: HashSet<String> = excluded.iter().map(ObjectPath::hash).collect();
    let gone = unlisted.iter().map(|file| file.name.hash()).chain(stale_records.iter().cloned());
    let own: HashSet<String> = gone.chain(listed).collect();
    let is_unused = |hash: &str| if is_ungated { own.contains(hash) } else { !excluded.contains(hash) };
    let unused = unused.other_objects.into_iter().map(|(name, _)| name);
    let unused = unused.filter(|name| is_unused(state_dir::hash_of(name))).collect();
    let above: BTreeSet<_> = unlisted.iter().flat_map(|file| file.name.ancestors()).collect();
    let above = above.into_iter().filter_map(|name| directories.model.parse_name(name));
    let pending = Mutex::new(PendingStart {
        old_folders: above.filter(|name| !directory_names.contains(name)).collect(),
        unlisted,
        stale_records,
        unused,
        undo_steps: rollback.disarm(),
        ..PendingStart::default()
    });
    // Engines obey a further file of a loaded model, such as a chat template, so it must not have zeros after a power loss.
    let is_addition = report.resumed.files == 0 && (1..report.complete.bytes).contains(&report.new.bytes);
    let model_files = ModelFiles {
        files,
        report,
        directories,
        pending,
        has_earlier: AtomicBool::new(!is_offline),
        kept_earlier,
        aside,
        is_sync_cancelled: AtomicBool::new(false),
        needs_sync: AtomicBool::new(false),
        owner: start.owner,
    };
    if !is_offline && !is_staging && (has_earlier || is_addition || model_files.is_update()) {
        model_files.require_sync();
    }
    if let Some(local) = local {
        local.fill(&model_files.directories.model, &model_files.files);
    }
    Ok(model_files)
}

/// Hides every visible, incomplete file that an agent made. Called by a keeper whose agent died, and by an agent before
/// it requests the listing. Fails if a running agent has the lock, or if the lock of an ended one is not released
/// within `timeout`. Without a state directory there are no such files.
pub fn hide_incomplete(model_dir: &Path, timeout: Duration) -> Result<()> {
    hide_incomplete_with(model_dir, timeout, model_link::remove_for)
}

/// Fails like [`hide_incomplete`] if an agent has the lock, and changes nothing.
pub fn check_unlocked(model_dir: &Path, timeout: Duration) -> Result<()> {
    StateDir::open(&ModelDir::open_existing(model_dir)?, timeout, &mut Rollback::default()).map(drop)
}

/// [`hide_incomplete`] for a process that sees the directory under another path than the agent. `remove_link` gets the
/// directory if a file was hidden.
pub fn hide_incomplete_with(
    model_dir: &Path,
    timeout: Duration,
    remove_link: impl FnOnce(&std::fs::File),
) -> Result<()> {
    if !model_dir.join(STATE_DIR).exists() {
        return Ok(());
    }
    let directories = Directories::lock(ModelDir::open_existing(model_dir)?, timeout)?;
    let Directories { model, state } = &directories;
    let cache_epoch = model.cache_epoch()?;
    let records = state.read_records(model)?;
    let undescribed = records.undescribed(model).into_iter().map(|name| (name, None));
    let Records { by_hash, mut earlier, .. } = records;
    let described = by_hash.into_values().map(|record| (record.name.clone(), Some(record)));
    let hide = |(name, current): (ObjectPath, Option<ReadyRecord>)| {
        let known = VersionRecords { current, earlier: earlier.remove(&name.hash()) };
        recover::hide_incomplete(&directories, &name, &known, &cache_epoch, &InheritedFds::default())
    };
    // Continues after a failure, and returns the first error.
    let mut is_any_hidden = false;
    let results = described.chain(undescribed).map(hide);
    let outcome =
        results.map(|result| result.map(|hidden| is_any_hidden |= hidden)).fold(Ok(()), Result::and);
    if is_any_hidden {
        remove_link(directories.model.root());
    }
    outcome?;
    directories.state.share()
}

/// The space and the inodes that the plans need.
fn space_needed(start_plan: &StartPlan, directory_names: &[ObjectPath]) -> SpaceNeeded {
    let mut needed = SpaceNeeded::new(page_size() as u64);
    for (_, object, plan) in &start_plan.plans {
        match plan {
            FilePlan::New { .. } => needed.add_file(object.size),
            FilePlan::Resume { missing, .. } => needed.add_missing(*missing),
            FilePlan::Keep { .. } | FilePlan::Compare(_) | FilePlan::KeepEdited => {}
        }
    }
    let above: HashSet<&str> = start_plan.plans.iter().flat_map(|(name, ..)| name.ancestors()).collect();
    (0..above.len() + directory_names.len()).for_each(|_| needed.add_directory());
    needed
}

impl FileCount {
    fn add(&mut self, bytes: u64) {
        self.files = self.files.saturating_add(1);
        self.bytes = self.bytes.saturating_add(bytes);
    }
}

impl OpenReport {
    fn count(&mut self, object: &Object, plan: &FilePlan) {
        match plan {
            FilePlan::Keep { .. } => self.complete.add(object.size),
            FilePlan::Resume { record, .. } => self.resumed.add(record.ready_bytes()),
            FilePlan::Compare(_) => self.unproven.add(object.size),
            FilePlan::New { .. } => self.new.add(object.size),
            FilePlan::KeepEdited => self.edited.push(object.name.clone()),
        }
        if plan.former().is_some_and(|former| !former.is_edited) {
            self.replaced.push(object.name.clone());
        }
    }
}

/// What the files of a start have in common.
struct Start<'a> {
    options: &'a StartOptions,
    block_size: BlockSize,
    directories: &'a Arc<Directories>,
    cache_epoch: &'a Arc<str>,
}

/// Carries out any plan but [`FilePlan::KeepEdited`] for one object: opens or creates its file, and records it.
fn apply_plan(
    &Start { options, block_size, directories, cache_epoch }: &Start<'_>,
    id: FileId,
    (name, object, plan): (ObjectPath, Object, FilePlan),
    keeps_descriptor: bool,
    inherited: &mut InheritedFds,
    rollback: &mut Rollback,
) -> Result<File> {
    // A complete file keeps the block size that it was fetched with.
    let (block_size, keeps_mode) = match &plan {
        FilePlan::Keep { record, .. } => (record.layout.block_size(), options.is_staging),
        FilePlan::Compare(unproven) => (unproven.layout.block_size(), true),
        _ => (block_size, false),
    };
    let layout = Layout::new(object.size, block_size)
        .ok_or_else(|| Error::TooLarge { key: object.key.clone(), size: object.size })?;
    let location = options.locations.get(usize::from(object.source.0)).filter(|_| !options.is_offline);
    let loaded_from = match (location, &plan) {
        (Some(it), _) => LoadedFrom { bucket: Some(it.bucket.clone()), url: Some(it.url.clone()) },
        (None, FilePlan::Keep { record, .. } | FilePlan::Resume { record, .. }) => record.loaded_from.clone(),
        (None, _) => LoadedFrom::default(),
    };
    if matches!(plan, FilePlan::Keep { location: FileLocation::Earlier, .. }) {
        let (earlier, current) = (earlier_name(&name.hash()), directories.state.data_name(&name));
        directories.state.rename_data(&earlier, &current)?;
        if plan.former().is_some() {
            directories.state.make_record_earlier(&name.hash())?;
        }
        directories.add_undo(rollback, &name, move |it, _| it.state.rename_data(&current, &earlier));
    }
    let (former, model) = (plan.former(), &directories.model);
    let (visible, ino) = match &plan {
        FilePlan::Keep { record, location, .. } => {
            (*location == FileLocation::Visible, Some(record.identity.ino))
        }
        FilePlan::Resume { record, visible, .. } => (*visible, Some(record.identity.ino)),
        FilePlan::Compare(unproven) => (true, Some(unproven.stat.ino)),
        FilePlan::New { .. } | FilePlan::KeepEdited => (false, None),
    };
    let kept = match plan {
        FilePlan::Keep { .. } if options.is_ungated && visible => model.find(&name)?,
        FilePlan::Keep { .. } if options.is_ungated && model.is_team() => {
            directories.state.find_data(&name)?
        }
        _ => None,
    };
    let is_unchangeable = kept.is_some_and(|entry| model.is_unchangeable(&entry.stat));
    let handle = match ino.map(|ino| inherited.take(ino)) {
        None => create_data_file(directories, &name, object.size, options.is_sparse, rollback),
        Some(Some(handle)) => Ok(handle),
        _ if is_unchangeable && visible => model.open_read_only(&name),
        _ if is_unchangeable => directories.state.open_data_read_only(&name),
        _ if visible => model.open_read_write(&name),
        _ => directories.state.open_data(&name),
    }?;
    if !visible {
        model.make_directories(&name, false, rollback)?;
    }
    let path = model.path_of(&name);
    let stat = FileStat::of(&handle).context("examine", &path)?;
    // A program stays executable.
    if stat.mode & !0o111 != DATA_MODE.bits()
        && !is_unchangeable
        && (!keeps_mode || stat.mode == 0 && !visible)
    {
        // The umask or a chmod removed a bit, or a keeper all of them.
        unless_dictated(fchmod(&handle, DATA_MODE), model.is_local()).context("set the mode of", &path)?;
    }
    let file = File::new(Parts {
        id,
        object,
        loaded_from,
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
        directories: Arc::clone(directories),
        cache_epoch: Arc::clone(cache_epoch),
    });
    match plan {
        FilePlan::Keep { record, .. } => {
            // An equal file from another URL belongs to both versions until the update is complete. A full disk is reported later.
            let earlier = earlier_name(&name.hash());
            let is_other_url =
                |it: &Location| record.loaded_from.url.as_ref().map_or(it.needs_url, |url| *url != it.url);
            let has_moved = record.object.key != file.object().key || location.is_some_and(is_other_url);
            if has_moved && !options.is_staging && state_dir::read_note(model, &earlier).is_none() {
                // A power loss must not tear this record while the new one stays, or the next update would not ask for the file.
                let sync = id.index() < MAX_SINGLE_SYNCS || is_weights(name.as_str(), layout.size());
                directories.state.write_record_as(&earlier, &record, sync, true).unwrap_or_default();
            }
            file.ensure_owner_mark()?;
            file.restore(&record)?;
            if !file.is_on_disk() {
                // Its temporary ready file would take a page from the new files. The next checkpoint reports a failure.
                file.persist().unwrap_or_default();
            }
        }
        FilePlan::Resume { record, .. } => file.restore(&record)?,
        FilePlan::New { known, .. } => {
            // An edited file may be another inode than the one that was loaded. An earlier record of the same inode has the prefix of the
            // loaded version, where the current one has that of an unfinished update.
            if let (Some(record), Some(former)) = (&known.current, former)
                && record.completion.is_some()
                && known.earlier.as_ref().is_none_or(|earlier| {
                    former.identity == record.identity
                        && (record.is_wrong || earlier.identity != record.identity)
                })
            {
                // A copy would not survive a power loss, but has what `verify` has found.
                match record.is_wrong {
                    true => directories.state.write_earlier(record)?,
                    false => directories.state.make_record_earlier(&name.hash())?,
                }
            }
            directories.add_undo(rollback, &name, move |it, name| restore_records(&it.state, name, &known));
            if layout.block_count() == 0 {
                file.finalize()?;
            }
            file.persist()?;
        }
        FilePlan::Compare(unproven) => file.set_unproven(*unproven),
        FilePlan::KeepEdited => {}
    }
    // The ready file has taken over what `verify` found, or the file is another one.
    directories.state.remove_wrong_mark(&name.hash())?;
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
) -> Result<std::fs::File> {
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
fn restore_records(state: &StateDir, name: &ObjectPath, known: &VersionRecords) -> Result<()> {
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
    current.and(earlier)
}
