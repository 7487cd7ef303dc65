//! Plans what a start does with each listed object and each existing file.
//!
//! `open` calls this with the listing. The only change on disk is that incomplete files without a gate are hidden.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use super::compare::{self, CompareOutcome, UnidentifiedFile};
use super::error::{Error, Result};
use super::model_dir::{Entry, ModelDir};
use super::object_path::ObjectPath;
use super::ready_file::ReadyRecord;
use super::recover::{
    self, ExpectedFile, FileLocation, FilePlan, InheritedFds, PlanOutcome, Validity, VersionRecords,
    is_same_version, validate,
};
use super::rename::{Directories, VisibleFile};
use super::state_dir::{self, Records};
use ossc_base::{BlockSize, Object};

/// The plans of a start.
#[derive(Debug, Default)]
pub(super) struct StartPlan {
    /// For each file of the listing, in the same order.
    pub(super) plans: Vec<(ObjectPath, Object, FilePlan)>,
    /// Complete files that an agent made and that the listing does not have.
    pub(super) unlisted: Vec<UnlistedFile>,
    /// Files that earlier loads have made, complete or not, and that patterns leave out of this one.
    pub(super) excluded: Vec<ObjectPath>,
    /// Hashes of names whose ready files describe no existing file.
    pub(super) stale_records: Vec<String>,
    /// Visible files that stay because they were not loaded from the same place.
    pub(super) of_other_urls: Vec<String>,
    /// Hashes of names that stay, and whose visible file is the earlier version.
    pub(super) kept_earlier: HashSet<String>,
}

/// A complete file that an agent made and that is not part of the model.
#[derive(Debug)]
pub(super) struct UnlistedFile {
    pub(super) name: ObjectPath,
    pub(super) former: VisibleFile,
    pub(super) record: Option<ReadyRecord>,
}

/// Options of [`plan_start`].
#[derive(Debug, Clone, Copy)]
pub(super) struct PlanOptions<'a> {
    /// Block size of new files.
    pub(super) block_size: BlockSize,
    pub(super) cache_epoch: &'a str,
    /// Edited files stay as they are.
    pub(super) keep_edited: bool,
    /// Large files may be compared after the start.
    pub(super) may_compare_later: bool,
    /// Keys of the objects that patterns leave out, by their names.
    pub(super) excluded_keys: &'a HashMap<String, String>,
    /// The files that go if they are not listed; None = all.
    pub(super) scope: Option<&'a HashSet<ObjectPath>>,
}

/// Examines every name that is listed or has a ready file.
pub(super) fn plan_start(
    directories: &Directories,
    files: Vec<(ObjectPath, Object)>,
    mut records: Records,
    inherited: &InheritedFds,
    options: PlanOptions<'_>,
) -> Result<StartPlan> {
    let PlanOptions { block_size, cache_epoch, keep_edited, may_compare_later, excluded_keys, scope } =
        options;
    let compared = std::mem::take(&mut records.compared);
    let damaged = records.damaged_hashes();
    // The listed names by their lower case, if that leads to the same file.
    let (mut folded, ignores_case) = (HashMap::new(), directories.model.ignores_case());
    for (name, object) in files.iter().filter(|_| ignores_case) {
        if let Some(first) = folded.insert(name.as_str().to_lowercase(), object.key.clone()) {
            return Err(Error::Conflict { first, second: object.key.clone() });
        }
    }
    let mut known = |hash: &str| VersionRecords {
        current: records.by_hash.remove(hash),
        earlier: records.earlier.remove(hash),
    };
    let listed: Vec<_> =
        files.into_iter().map(|(name, object)| (known(&name.hash()), name, object)).collect();
    let mut start_plan = StartPlan::default();
    let mut unidentified = Vec::new();
    // Incomplete files without a gate are hidden first, even if a later step fails.
    for (hash, record) in records.by_hash {
        // Its file is examined under the listed name.
        if folded.contains_key(&record.name.as_str().to_lowercase()) && record.completion.is_some() {
            start_plan.stale_records.push(hash);
            continue;
        }
        let (name, earlier) = (record.name.clone(), records.earlier.remove(&hash));
        let is_excluded = excluded_keys.get(name.as_str()) == Some(&record.object.key);
        let is_in_scope = scope.is_none_or(|scope| scope.contains(&name));
        let known = VersionRecords { current: Some(record), earlier };
        recover::hide_incomplete(directories, &name, &known, cache_epoch, inherited)?;
        let entry = directories.model.find(&name).ok().flatten();
        let stays_excluded =
            is_excluded && stays_as_it_is(directories, &name, &known, entry.as_ref(), cache_epoch)?;
        if stays_excluded || !is_in_scope {
            let visible = entry.map(|entry| entry.identity());
            if known.earlier.is_some_and(|earlier| Some(earlier.identity) == visible) {
                start_plan.kept_earlier.insert(hash);
            }
            if stays_excluded {
                start_plan.excluded.push(name);
            } else if visible.is_some() {
                start_plan.of_other_urls.push(name.as_str().to_owned());
            }
            continue;
        }
        // A copy of the directory has other inodes, and so has each mount of exFAT.
        let may_be_loaded = |entry: &Entry| {
            let mut records = known.complete_records(&entry.stat);
            scope.is_some()
                && entry.stat.is_file
                && records.any(|record| record.object.size == entry.stat.size)
        };
        let Some(entry) = entry.filter(|entry| entry.is_ours || may_be_loaded(entry)) else {
            start_plan.stale_records.push(hash);
            continue;
        };
        let is_complete =
            |record: &&ReadyRecord| validate(record, &entry.stat, cache_epoch) == Validity::Complete;
        if let Some(record) = known.for_inode(&entry.stat).filter(is_complete).cloned() {
            let former = VisibleFile { identity: entry.identity(), is_edited: false };
            start_plan.unlisted.push(UnlistedFile { name, former, record: Some(record) });
        } else {
            unidentified.push(UnidentifiedFile { name, object: None, known, entry, block_size });
        }
    }
    let (mut obstacles, mut plans) = (Vec::new(), HashMap::with_capacity(listed.len()));
    let mut order = Vec::with_capacity(listed.len());
    for (known, name, object) in listed {
        let expected = ExpectedFile { name: &name, object: &object, block_size, cache_epoch };
        match recover::plan_file(directories, &expected, known, inherited) {
            Ok(PlanOutcome::Decided(plan)) => {
                plans.insert(name.clone(), *plan);
            }
            Ok(PlanOutcome::NeedsComparison(known, entry)) => {
                let found = UnidentifiedFile {
                    name: name.clone(),
                    object: Some(object.clone()),
                    known: *known,
                    entry,
                    block_size,
                };
                match found.to_unproven(directories, cache_epoch, &compared).filter(|_| may_compare_later) {
                    Some(unproven) => drop(plans.insert(name.clone(), FilePlan::Compare(Box::new(unproven)))),
                    None => unidentified.push(found),
                }
            }
            Err(Error::PathOccupied { path, what }) => obstacles.push((path, what)),
            Err(error) => return Err(error),
        }
        order.push((name, object));
    }
    for (file, outcome) in
        compare::compare_files(directories, unidentified, inherited, cache_epoch, &compared)?
    {
        let UnidentifiedFile { name, object, known, entry, .. } = file;
        let former = |is_edited| VisibleFile { identity: entry.identity(), is_edited };
        let is_listed = object.is_some();
        // Without privileges, only its ready file proves that a load has made a file, and a power loss damages both.
        let is_damaged = || {
            object.as_ref().is_some_and(|it| (it.size, it.modified) == (entry.stat.size, entry.stat.modified))
                && damaged.contains(&name.hash())
        };
        let plan = match outcome {
            CompareOutcome::Foreign(what) if !is_damaged() => {
                obstacles.push((directories.model.path_of(&name), what));
                continue;
            }
            CompareOutcome::ListedObject(record) => {
                // The mark has it written as the current ready file.
                let record = ReadyRecord { is_unlisted: true, ..*record };
                FilePlan::Keep { record, location: FileLocation::Visible, former: None }
            }
            CompareOutcome::Edited if !is_listed && !entry.is_ours => {
                start_plan.stale_records.push(name.hash());
                continue;
            }
            CompareOutcome::Edited if keep_edited => FilePlan::KeepEdited,
            CompareOutcome::EarlierVersion | CompareOutcome::Edited | CompareOutcome::Foreign(_) => {
                let former = former(matches!(outcome, CompareOutcome::Edited));
                let Some(object) = &object else {
                    start_plan.unlisted.push(UnlistedFile { name, former, record: known.current });
                    continue;
                };
                let expected = ExpectedFile { name: &name, object, block_size, cache_epoch };
                recover::plan_hidden(directories, &expected, known, Some(former))?
            }
        };
        if is_listed {
            plans.insert(name, plan);
        }
    }
    Error::reject_occupied(obstacles)?;
    let plan = |(name, object): (ObjectPath, Object)| plans.remove(&name).map(|plan| (name, object, plan));
    start_plan.plans = order.into_iter().filter_map(plan).collect();
    Ok(start_plan)
}

/// Whether something was loaded of an object that patterns leave out, so that a later load without them can use it. The
/// ready file of an incomplete file is marked, because a start without its store must not wait for its object. A file that was
/// not synced when the machine went down does not stay.
fn stays_as_it_is(
    directories: &Directories,
    name: &ObjectPath,
    known: &VersionRecords,
    entry: Option<&Entry>,
    cache_epoch: &str,
) -> Result<bool> {
    let Some(entry) = entry else {
        let Some(hidden) = directories.state.find_data(name)? else { return Ok(false) };
        let record = known.for_inode(&hidden.stat).filter(|record| !record.is_unlisted);
        if let Some(record) = record {
            directories.state.write_record(&ReadyRecord { is_unlisted: true, ..record.clone() }, false)?;
        }
        return Ok(true);
    };
    let is_valid = |record: &ReadyRecord| validate(record, &entry.stat, cache_epoch) != Validity::Invalid;
    Ok(!entry.is_ours || known.for_inode(&entry.stat).is_some_and(is_valid))
}

/// Size from which a request for a checksum is cheaper than the bytes.
const MIN_RENAMED_SIZE: u64 = 256 << 10;

/// Indexes of the objects for which there is a file of the same size that no ready file identifies: under their name, or one whose own
/// object has gone or changed. Only the checksum of the object can identify it, so the caller requests that. Changes nothing, and needs no lock.
pub fn objects_needing_checksum(model_dir: &Path, objects: &[Object]) -> Result<Vec<usize>> {
    if !model_dir.exists() {
        return Ok(Vec::new());
    }
    let model = ModelDir::open_existing(model_dir)?.shared_with_team();
    let records = match state_dir::read_unlocked(&model) {
        // `open` replaces the empty state of a member that was killed, and reports any other.
        Err(_) if model.is_team() => Records::default(),
        records => records?,
    };
    let listed: HashSet<_> = objects.iter().map(|object| (&object.key, object.etag.as_str())).collect();
    let loaded =
        records.by_hash.values().filter(|record| record.completion.is_some()).map(|record| &record.object);
    let gone =
        loaded.filter(|it| it.size >= MIN_RENAMED_SIZE && !listed.contains(&(&it.key, it.etag.as_str())));
    let sizes_of_gone: HashSet<u64> = gone.map(|object| object.size).collect();
    let is_unproven = |object: &Object| {
        // `open` rejects an invalid name later.
        let Some(name) = model.parse_name(&object.name) else { return false };
        let hash = name.hash();
        let mut known = records.by_hash.get(&hash).into_iter().chain(records.earlier.get(&hash));
        let is_loaded = known.any(|record| record.completion.is_some() && is_same_version(record, object));
        let stat = || model.find(&name).ok().flatten().map(|entry| entry.stat);
        object.digest.is_none()
            && object.size > 0
            && !is_loaded
            && (sizes_of_gone.contains(&object.size)
                || stat().is_some_and(|stat| stat.is_file && stat.size == object.size))
    };
    Ok(objects.iter().enumerate().filter(|(_, object)| is_unproven(object)).map(|(at, _)| at).collect())
}
