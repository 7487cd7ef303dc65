//! Implements `ModelFiles::open`: creates or resumes the files of a listing, all or nothing.
//!
//! The order matters. First all names are checked. Then incomplete files that an earlier run left visible are hidden,
//! even if a later step fails. Then obstacles and free space are checked. Only then are files created or removed, and a
//! failure undoes that. New files are hidden: the gate marks them, and `ModelFiles::publish` gives them their names.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::apply_plan::{PlannedFile, apply_plan, block_layout};
use super::config::Config;
use super::control_socket::{ConnectOutcome, ControlSocket};
use super::error::Error;
use super::inherited_fds::InheritedFds;
use super::loaded::{Location, Scope};
use super::model_dir::ModelDir;
use super::object_path::{self, ObjectPath, STATE_DIR};
use super::owner::Owner;
use super::publish::PendingStart;
use super::ready_file::{Identity, ReadyRecord};
use super::recover::{self, FilePlan, VersionRecords};
use super::rename::Directories;
use super::report::OpenReport;
use super::reuse::LocalFiles;
use super::rollback::Rollback;
use super::space::SpaceNeeded;
use super::start_plan::{self, PlanOptions, StartPlan};
use super::state_dir::{self, Records, StateDir};
use super::{ModelFiles, foreign_files, model_link, name_conflicts, previous_version, reclaim};
use ossc_base::{BlockSize, FileId, Object};
use ossc_sys::pages::page_size;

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
    pub is_download: bool,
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

/// Creates or resumes the files of `objects`, in the boot `boot_id`.
pub(super) fn open(
    config: &Config,
    objects: Vec<Object>,
    start: StartOptions,
    boot_id: &str,
) -> Result<ModelFiles, Error> {
    let StartOptions {
        directory,
        inherited,
        keep_edited,
        excluded,
        is_offline,
        locations,
        is_download,
        is_sparse,
        may_compare_later,
        is_staging,
        descriptors,
        owner,
        other_copies,
    } = start;
    let base = std::path::absolute(&config.model_dir).map_err(Error::io("resolve", &config.model_dir))?;
    let tree = object_path::check(objects, base.as_os_str().len())?;
    if let Some((_, object)) = tree.files.iter().find(|(_, object)| object.size > Object::MAX_SIZE) {
        return Err(Error::TooLarge { key: object.key.clone(), size: object.size });
    }
    let total = tree.files.iter().fold(0u64, |sum, (_, object)| sum.saturating_add(object.size));
    let block_size = config.block_size.unwrap_or_else(|| BlockSize::for_model(total));

    let mut rollback = Rollback::default();
    let model = ModelDir::open(&config.model_dir, directory, is_download, &mut rollback)?;
    let model = if is_download { model.shared_with_team() } else { model };
    let cache_epoch = model.cache_epoch_in(boot_id)?;
    let state = StateDir::open(&model, state_dir::LOCK_TIMEOUT, &mut rollback)?;
    state.record_load()?;
    let mut records = state.read_records(model.path_len())?;
    if is_download && has_held_files(&model, &records) {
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
    let damaged =
        records.damaged.iter().filter_map(|(path, _)| path.file_name()?.to_str().map(str::to_owned));
    let damaged: Vec<String> = damaged.filter(|hash| !listed.contains(hash)).collect();
    for record in records.by_hash.values().filter(|record| record.cache_epoch == *cache_epoch) {
        state.claim_data(&record.name)?;
    }
    let is_takeover = !inherited.is_empty();
    let mut inherited = InheritedFds::new(inherited, &model)?;
    let directories = Arc::new(Directories { model, state });
    let excluded: HashMap<String, String> = excluded.into_iter().map(|it| (it.name, it.key)).collect();
    let mut scope = (is_offline || is_download).then(Scope::default);
    if !is_staging && !is_offline {
        let objects: HashMap<_, _> = tree.files.iter().map(|(name, object)| (name, object)).collect();
        let changes = |record: &ReadyRecord| match objects.get(&record.name) {
            Some(object) => !recover::is_same_version(record, object),
            None => !record.is_unlisted && !excluded.contains_key(record.name.as_str()),
        };
        let start = previous_version::Start { changes: &changes, is_download, is_takeover };
        if previous_version::prepare(&directories, &records, &start, &mut rollback)? {
            records = directories.state.read_records(directories.model.path_len())?;
        }
        scope = scope.map(|_| Scope::new(&records, &locations, objects.values().copied()));
        let may_go = |record: &ReadyRecord| scope.as_ref().is_none_or(|scope| scope.contains(record));
        name_conflicts::resolve(
            &directories,
            objects.keys().copied(),
            (&records, &cache_epoch),
            may_go,
            &mut rollback,
        )?;
    }
    // The cache of a hub has each blob once.
    let local = if is_staging { LocalFiles::default() } else { LocalFiles::find(&records, &other_copies) };
    let options = PlanOptions {
        block_size,
        cache_epoch: &cache_epoch,
        keep_edited,
        may_compare_later,
        excluded_keys: &excluded,
        scope: scope.as_ref(),
    };
    let has_earlier = !records.earlier.is_empty();
    let mut start_plan = start_plan::plan_start(&directories, tree.files, records, &inherited, options)?;
    if is_staging {
        let names =
            excluded.keys().filter_map(|name| ObjectPath::new(name, directories.model.path_len()).ok());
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
    let mut report = OpenReport { unlisted, excluded, ..OpenReport::default() };
    let StartPlan { plans, unlisted, excluded, mut stale_records, of_other_urls, kept_earlier } = start_plan;
    if is_download && !is_staging {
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
        by_size.iter().skip(descriptors.unwrap_or(usize::MAX)).map(|(_, at)| *at).collect();
    let mut files = Vec::with_capacity(plans.len());
    for (at, (name, object, plan)) in plans.into_iter().enumerate() {
        report.count(&object, &plan);
        if matches!(plan, FilePlan::KeepEdited) {
            continue;
        }
        let keeps_mode =
            matches!(plan, FilePlan::Compare(_)) || is_staging && matches!(plan, FilePlan::Keep { .. });
        let bucket = match (locations.get(usize::from(object.source.0)).filter(|_| !is_offline), &plan) {
            (Some(location), _) => Some(location.bucket.clone()),
            (None, FilePlan::Keep { record, .. } | FilePlan::Resume { record, .. }) => record.bucket.clone(),
            (None, _) => None,
        };
        let item = PlannedFile {
            layout: block_layout(&object, &plan, block_size)?,
            name,
            object,
            bucket,
            plan,
            keeps_mode,
            keeps_descriptor: !on_demand.contains(&at),
            is_download,
            is_sparse,
        };
        let id = FileId(u32::try_from(files.len()).unwrap_or(u32::MAX));
        files.push(Arc::new(apply_plan(
            item,
            id,
            &directories,
            &cache_epoch,
            &local,
            &mut inherited,
            &mut rollback,
        )?));
    }
    let excluded: HashSet<String> = excluded.iter().map(ObjectPath::hash).collect();
    let gone = unlisted.iter().map(|file| file.name.hash()).chain(stale_records.iter().cloned());
    let own: HashSet<String> = gone.chain(listed).collect();
    let is_unused = |hash: &str| if is_download { own.contains(hash) } else { !excluded.contains(hash) };
    let unused = unused.other_objects.into_iter().map(|(name, _)| name);
    let unused = unused.filter(|name| is_unused(state_dir::hash_of(name))).collect();
    let pending = Mutex::new(PendingStart {
        unlisted,
        stale_records,
        unused,
        undo_steps: rollback.into_steps(),
        is_rolled_back: false,
    });
    let model_files = ModelFiles {
        files,
        report,
        directories,
        pending,
        has_earlier: AtomicBool::new(!is_offline),
        kept_earlier,
        is_sync_cancelled: AtomicBool::new(false),
        needs_sync: AtomicBool::new(false),
        owner,
    };
    if !is_offline && !is_staging && (has_earlier || model_files.is_update()) {
        model_files.require_sync();
    }
    Ok(model_files)
}

/// Whether a keeper holds the readers of visible, incomplete files. A download would wait among them, with the lock that the keeper needs
/// to release them.
pub(super) fn has_held_files(model: &ModelDir, records: &Records) -> bool {
    let is_visible = |record: &ReadyRecord| {
        model
            .find(&record.name)
            .ok()
            .flatten()
            .is_some_and(|entry| Identity::of(&entry.stat) == record.identity)
    };
    records.by_hash.values().filter(|record| record.completion.is_none()).any(is_visible)
        && matches!(ControlSocket::KEEPER.connect_to_query(model.path()), Ok(ConnectOutcome::Connected(_)))
}

/// Hides every visible, incomplete file that an agent made. Called by a keeper whose agent died, and by an agent before
/// it requests the listing. Fails if a running agent has the lock, or if the lock of an ended one is not released
/// within `timeout`. Without a state directory there are no such files.
pub fn hide_incomplete(model_dir: &Path, timeout: Duration) -> Result<(), Error> {
    hide_incomplete_with(model_dir, timeout, model_link::remove_for)
}

/// Fails like [`hide_incomplete`] if an agent has the lock, and changes nothing.
pub fn check_unlocked(model_dir: &Path, timeout: Duration) -> Result<(), Error> {
    StateDir::open(&ModelDir::open_existing(model_dir)?, timeout, &mut Rollback::default()).map(drop)
}

/// [`hide_incomplete`] for a process that sees the directory under another path than the agent. `remove_link` gets the
/// directory if a file was hidden.
pub fn hide_incomplete_with(
    model_dir: &Path,
    timeout: Duration,
    remove_link: impl FnOnce(&std::fs::File),
) -> Result<(), Error> {
    let mut rollback = Rollback::default();
    if !model_dir.join(STATE_DIR).exists() {
        return Ok(());
    }
    let model = ModelDir::open_existing(model_dir)?;
    let cache_epoch = model.cache_epoch()?;
    let state = StateDir::open(&model, timeout, &mut rollback)?;
    rollback.disarm();
    let Records { by_hash, mut earlier, damaged, .. } = state.read_records(model.path_len())?;
    // Ready files that a power loss has emptied do not say which files they describe.
    let undescribed: Vec<_> = if damaged.is_empty() {
        Vec::new()
    } else {
        let names = foreign_files::all_files(model.path());
        let names = names.filter_map(|name| ObjectPath::new(&name, model.path_len()).ok());
        names.filter(|name| !by_hash.contains_key(&name.hash())).map(|name| (name, None)).collect()
    };
    let (none, directories) = (InheritedFds::new(Vec::new(), &model)?, Directories { model, state });
    let described = by_hash.into_values().map(|record| (record.name.clone(), Some(record)));
    let hide = |(name, current): (ObjectPath, Option<ReadyRecord>)| {
        let known = VersionRecords { current, earlier: earlier.remove(&name.hash()) };
        recover::hide_incomplete(&directories, &name, &known, &cache_epoch, &none)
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

/// The objects that the ready files of a model directory describe, in name order, without those that the last listing
/// lacked. For a start without its store; the caller then requires each file to be complete. Fails if a ready file is
/// damaged, because a model that lacks a file is worse than none.
pub fn recorded_objects(model_dir: &Path) -> Result<Vec<Object>, Error> {
    let records = state_dir::read_unlocked(&ModelDir::open_existing(model_dir)?)?;
    if let Some((path, _)) = records.damaged.into_iter().next() {
        return Err(Error::DamagedReadyFile { path });
    }
    let current = records.by_hash.into_values().filter(|record| !record.is_unlisted);
    let mut objects: Vec<Object> = current.map(|record| record.object).collect();
    objects.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(objects)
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
