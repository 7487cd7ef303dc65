//! Implements `ModelFiles::open`, which prepares a model directory for a download, all or nothing.
//!
//! This first step of a load is called the *start*. It receives the *listing*, which names the model's objects at the
//! source. The directory may already hold files from earlier loads. Each such file has a
//! [ready file](crate::ready_file). The order of the steps matters:
//!
//! 1. All names are checked, the directory is locked, and an update records the previous version.
//! 2. `scan` examines each name. It hides incomplete files that an earlier run left visible, even if a later step
//!    fails.
//! 3. `start_plan` decides from these findings, without I/O, which files stay and which go.
//! 4. `apply` checks obstacles and free space. Only then does it create or remove files, and a failure undoes that.
//!
//! New files are created as hidden files in the state directory `.ossc`, and `ModelFiles::publish` later gives them
//! their visible names. An agent publishes files while they are incomplete, and its gate blocks their readers. While
//! the agent restarts, a keeper keeps those readers blocked. A plain download has no gate (it is `Ungated`), and
//! publishes only complete files.

mod apply;
mod scan;

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::error::{Context, Error, Result};
use super::model_dir::ModelDir;
use super::model_files::{ModelFiles, OpenReport};
use super::object_path::{self, FileTree, ObjectPath, STATE_DIR};
use super::ready_file::ReadyRecord;
use super::recover::{self, InheritedFds, VersionRecords};
use super::rename::Directories;
use super::reuse::LocalFiles;
use super::rollback::Rollback;
use super::scope::{Relations, mark_incomplete};
use super::start_options::{DirectoryRole, Gating, StartOptions};
use super::state_dir::{self, Flush, Records, StateDir};
use super::{model_link, placeholder, previous_version, reclaim};
use ossc_base::{BlockSize, Object};
use ossc_sys::file;
use ossc_sys::file::modes::Permissions;

/// Location and block size of the model files.
#[derive(Debug, Clone, Default)]
pub struct DirConfig {
    /// Directory in which the files become visible.
    pub model_dir: PathBuf,
    /// The block size. If it is `None`, `BlockSize::for_model` chooses it from the model's size.
    pub block_size: Option<BlockSize>,
}

impl ModelFiles {
    /// Checks names and space, then creates hidden files or resumes the files of an earlier run.
    ///
    /// Complete files of an earlier run are ready at once, under their visible names. The call can block for a long
    /// time if files must be compared by checksum. After a failure, its changes are rolled back.
    pub fn open(config: &DirConfig, objects: Vec<Object>) -> Result<Self> {
        Self::open_with(config, objects, StartOptions::default())
    }

    /// `open` with options.
    pub fn open_with(config: &DirConfig, objects: Vec<Object>, start: StartOptions) -> Result<Self> {
        let boot_id = file::boot_id().context("read", Path::new(file::BOOT_ID))?;
        open(config, objects, start, &boot_id)
    }
}

/// A start that has locked its model directory.
#[derive(Debug)]
struct Start {
    /// The options. Their fields `directory`, `inherited` and `excluded` are empty, because their values were moved
    /// out.
    options: StartOptions,
    /// The model directory and its state directory.
    directories: Arc<Directories>,
    /// Descriptors of the incomplete files that a keeper has passed on.
    inherited: InheritedFds,
    /// Whether this start takes over from a keeper that is blocking readers.
    is_takeover: bool,
    /// Keys of the objects that patterns leave out, by their names.
    excluded_keys: HashMap<String, String>,
    /// The permissions of the files that this start replaces, by their names.
    former_permissions: HashMap<ObjectPath, Permissions>,
    /// Size of all listed objects.
    total_bytes: u64,
    /// Block size of new files.
    block_size: BlockSize,
    /// Identifies the current boot and mount of the disk. Unsynced bytes from another epoch may have been lost.
    cache_epoch: Arc<str>,
}

/// Creates or resumes the files of `objects`. `boot_id` identifies the machine's current boot.
pub(super) fn open(
    config: &DirConfig,
    objects: Vec<Object>,
    options: StartOptions,
    boot_id: &str,
) -> Result<ModelFiles> {
    let base = std::path::absolute(&config.model_dir).context("resolve", &config.model_dir)?;
    // Check that each name is valid and fits into a path below `base`, and that no two names conflict.
    let tree = object_path::check(objects, base.as_os_str().len())?;
    if let Some(object) = tree.objects().find(|object| object.size > Object::MAX_SIZE) {
        return Err(Error::TooLarge { key: object.key.clone(), size: object.size });
    }

    let mut rollback = Rollback::default();
    let (mut start, mut records) = Start::lock(config, &tree, options, boot_id, &mut rollback)?;
    let listed: HashSet<String> = tree.files.iter().map(|(name, _)| name.hash()).collect();
    // The damaged ready files of names that are no longer listed. The plan removes them.
    let damaged = &records.damaged_hashes() - &listed;
    // An update replaces a loaded version. Only a fresh listing for an ordinary model directory can be an update.
    let may_update = start.options.may_update();
    if may_update {
        start.protect_previous_version(&tree, &mut records, &mut rollback)?;
    }
    // The scope is the set of existing names that this start may replace or remove.
    let scope = start.options.scope(&records, &tree);
    if may_update {
        // Hide old files that are in the way, because a file has become a folder or the reverse.
        reclaim::free_names(&start.directories, &tree, &records, &start.cache_epoch, &scope, &mut rollback)?;
    }
    let local_files = start.local_files(&records);
    let damaged_models = if may_update { start.damaged_models(&tree, &records) } else { Vec::new() };
    // Whether an unfinished update still keeps a file of the version that it replaces.
    let has_earlier = records.earlier.values().any(|record| !record.is_unlisted);

    let folders: Vec<_> = tree.directories.into_iter().map(|(_, name)| name).collect();
    let mut plan = start.scan_and_plan(tree.files, records, scope)?;
    plan.stale_records.extend(damaged);
    let model_files = start.apply(plan, folders, &mut rollback)?;

    for record in damaged_models {
        // Mark the other models that lose a file to this start as incomplete. Skip a file that is gone.
        if start.directories.model.identity_of(&record.name).is_some() {
            start.directories.state.write_record(&record, Flush::Now)?;
        }
    }

    // Sync an update to the disk, and also a load that only adds files to a loaded model. An added file, such as a
    // chat template, changes how an inference engine behaves, so it must not contain zeros after a power loss.
    //
    // A load counts as an addition if it resumes no file, and its new files are smaller in total than its complete
    // files.
    let OpenReport { new, resumed, complete, .. } = model_files.report;
    let is_addition = resumed.files == 0 && new.bytes > 0 && new.bytes < complete.bytes;
    if may_update && (has_earlier || is_addition || model_files.is_update()) {
        model_files.require_sync();
    }
    if let Some(local_files) = local_files {
        // Copy identical files that this machine already has, so that they need not be downloaded.
        local_files.fill(&start.directories.model, &model_files.files);
    }
    // The replaced files may come from a first load that never finished. For example, a load into memory leaves only
    // its small files on the disk. It leaves placeholders in place of the other files. Such files do not form a version
    // that an update has to protect, so discard them.
    if may_update
        && start.options.gating == Gating::Ungated
        && model_files.is_update()
        && !model_files.has_previous_version()
        && placeholder::has_placeholders(model_files.model_dir())
    {
        model_files.discard_replaced()?;
    }
    Ok(model_files)
}

impl Start {
    /// Opens or creates the model directory, locks it, and reads its ready files.
    fn lock(
        config: &DirConfig,
        tree: &FileTree,
        mut options: StartOptions,
        boot_id: &str,
        rollback: &mut Rollback,
    ) -> Result<(Self, Records)> {
        let is_ungated = options.gating == Gating::Ungated;
        // An empty listing has no incomplete file whose readers would have to be blocked.
        let needs_no_gate = is_ungated || tree.files.is_empty();
        let model = ModelDir::open(&config.model_dir, options.directory.take(), needs_no_gate, rollback)?;
        // A download may share the directory with the other members of its Unix group.
        let model = if is_ungated {
            model.shared_with_team()
        } else {
            let reader = options.reader(&model);
            model.with_reader(reader)?
        };
        let cache_epoch = model.cache_epoch_in(boot_id)?;
        let state = StateDir::open(&model, state_dir::LOCK_TIMEOUT, rollback)?;
        // Tell other processes that the lock belongs to a load, and so will be held for a long time.
        state.record_load()?;

        let records = state.read_records(&model)?;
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

        // Some releases of ossc name their hidden data files differently. Give such files their current names.
        for record in records.by_hash.values().filter(|record| record.cache_epoch == *cache_epoch) {
            state.claim_data(&record.name)?;
        }

        let total_bytes = ossc_base::total_size(tree.objects());
        let start = Self {
            is_takeover: !options.inherited.is_empty(),
            inherited: InheritedFds::new(std::mem::take(&mut options.inherited), &model)?,
            directories: Arc::new(Directories { model, state }),
            excluded_keys: options.excluded.drain(..).map(|object| (object.name, object.key)).collect(),
            former_permissions: HashMap::new(),
            total_bytes,
            block_size: config.block_size.unwrap_or_else(|| BlockSize::for_model(total_bytes)),
            cache_epoch,
            options,
        };
        Ok((start, records))
    }

    /// Makes sure that an update to the files in `tree` does not lose the previous version. Reads `records` again if
    /// this step changes the ready files.
    fn protect_previous_version(
        &self,
        tree: &FileTree,
        records: &mut Records,
        rollback: &mut Rollback,
    ) -> Result<()> {
        let objects: HashMap<_, _> = tree.files.iter().map(|(name, object)| (name, object)).collect();
        let scope = self.options.scope(records, tree);
        let will_be_removed = |record: &ReadyRecord| {
            let is_excluded = self.excluded_keys.contains_key(record.name.as_str());
            !record.is_unlisted && !is_excluded && scope.contains(&record.name)
        };
        let changes = |record: &ReadyRecord| match objects.get(&record.name) {
            Some(object) => !recover::is_same_version(record, object),
            None => will_be_removed(record),
        };

        let directories = &self.directories;
        let is_ungated = self.options.gating == Gating::Ungated;
        let was_restored =
            previous_version::prepare(directories, records, changes, is_ungated, self.is_takeover, rollback)?;
        if was_restored {
            *records = directories.state.read_records(&directories.model)?;
        }
        Ok(())
    }

    /// Finds the other models in the directory that become incomplete, because this start overwrites one of their
    /// files. Returns copies of their ready files in which the files are marked as incomplete.
    fn damaged_models(&self, tree: &FileTree, records: &Records) -> Vec<ReadyRecord> {
        let names = Relations::find(records, &self.options.locations, tree.objects()).damaged_models;
        let current = names.iter().filter_map(|name| records.by_hash.get(&name.hash()));
        current.filter_map(mark_incomplete).collect()
    }

    /// The complete local files from which new files may be copied.
    fn local_files(&self, records: &Records) -> Option<LocalFiles> {
        // Do not copy a file that a keeper guards. Opening it would block until this agent's gate runs, which is only
        // after the start.
        let may_copy = |name: &ObjectPath| {
            if !self.is_takeover {
                return true;
            }
            let identity = self.directories.model.identity_of(name);
            identity.is_some_and(|identity| !self.inherited.contains(identity.ino))
        };
        match self.options.role {
            DirectoryRole::Model => LocalFiles::find(records, may_copy, &self.options.other_copies),
            // Copy nothing in the cache of a model hub's client, which already stores identical files only once.
            DirectoryRole::Staging => None,
        }
    }
}

/// Hides every visible, incomplete file that an agent made.
///
/// Called by a keeper whose agent died, and by an agent before it requests the listing. Fails if a running agent holds
/// the lock, or if the lock of an exited agent is not released within `timeout`. Does nothing if there is no state
/// directory.
pub fn hide_incomplete(model_dir: &Path, timeout: Duration) -> Result<()> {
    hide_incomplete_with(model_dir, timeout, model_link::remove_for)
}

/// Fails if an agent holds the lock, under the same conditions as [`hide_incomplete`]. Changes nothing.
pub fn check_unlocked(model_dir: &Path, timeout: Duration) -> Result<()> {
    StateDir::open(&ModelDir::open_existing(model_dir)?, timeout, &mut Rollback::default()).map(drop)
}

/// Like [`hide_incomplete`], for a process that sees the directory under a different path than the agent.
///
/// If a file was hidden, `remove_link` is called with the directory. It must remove the directory's link (see
/// [`model_link`]), whose name depends on the agent's path.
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

    // After a power loss, ready files may be damaged. Also examine the visible files that have no valid ready file.
    let undescribed = records.undescribed(model).into_iter().map(|name| (name, None));
    let Records { by_hash, mut earlier, .. } = records;
    let described = by_hash.into_values().map(|record| (record.name.clone(), Some(record)));
    // Continue after a failure, and return the first error at the end.
    let mut is_any_hidden = false;
    let mut outcome = Ok(());
    for (name, current) in described.chain(undescribed) {
        let known = VersionRecords { current, earlier: earlier.remove(&name.hash()) };
        match recover::hide_incomplete(&directories, &name, &known, &cache_epoch, &InheritedFds::default()) {
            Ok(is_hidden) => is_any_hidden |= is_hidden,
            Err(error) => outcome = outcome.and(Err(error)),
        }
    }

    if is_any_hidden {
        remove_link(directories.model.root());
    }

    outcome?;
    // Let other users read the state directory, unless it contains a hidden file.
    directories.state.share()
}

/// Removes the placeholders (links that stand in for incomplete files) of a load that has ended.
///
/// Does nothing if another load holds the lock.
pub fn remove_placeholders(model_dir: &Path) {
    let Ok(model) = ModelDir::open_existing(model_dir) else { return };
    if let Ok(directories) = Directories::lock(model, Duration::ZERO) {
        placeholder::remove_all(&directories.model);
    }
}
