//! Examines what a model directory already contains, before a load begins.
//!
//! The source's listing names the [objects](ossc_base::Object) to load. Each object has a key in the source, and a name
//! in the directory. The directory may still hold files of earlier loads. Each of those files has a
//! [ready file](crate::ready_file), which is identified by the hash of the file's name.
//!
//! `Start` examines every name that is listed or has a ready file. It passes each finding to the [`Planner`], which
//! decides whether to keep, resume or replace the file. If the ready files cannot tell what a file contains, the file
//! is compared with its object by checksum.
//!
//! An incomplete file may stay visible only while a process of ossc blocks its readers, because they would otherwise
//! read zeros. During a restart of ossc, the keeper does that, and `inherited` holds its files.
//!
//! The scan removes no complete file, and makes only three kinds of change:
//!
//! - It hides the incomplete files that no keeper guards.
//! - It marks the ready files of objects that the user's patterns exclude.
//! - It records the checksums that it computes.

use std::collections::{HashMap, HashSet};

use nix::unistd::geteuid;

use super::Start;
use crate::compare;
use crate::error::{Error, Result};
use crate::model_dir::Entry;
use crate::object_path::ObjectPath;
use crate::placeholder;
use crate::ready_file::ReadyRecord;
use crate::recover::{self, FileLocation, FilePlan, Validity, VersionRecords, is_same_version, validate};
use crate::scope::Scope;
use crate::start_options::DirectoryRole;
use crate::start_plan::{Found, PlannedFile, Planner, StartPlan, UnlistedName};
use crate::state_dir::{Flush, Records};
use ossc_base::Object;
use ossc_formats::{rival_names, unsharded_name};
use ossc_sys::file::FileStat;

impl Start {
    /// Examines all names, and returns the plan for each. `files` are the listed objects with their names.
    ///
    /// The unlisted names are handled first, then the listed names, and last the files that need a checksum. `scope`
    /// says which files of earlier loads may be removed.
    ///
    /// An *obstacle* is a directory entry that has the name of a listed object, but must not be replaced. If there are
    /// obstacles, one error lists them all.
    pub(super) fn scan_and_plan(
        &self,
        files: Vec<(ObjectPath, Object)>,
        mut records: Records,
        scope: Scope,
    ) -> Result<StartPlan> {
        // `cache_epoch` identifies the current boot and mount. Unsynced bytes from another epoch may have been lost.
        let Self { options, directories, cache_epoch, .. } = self;
        let case_folded = self.case_folded_keys(&files)?;
        let rivals = self.rivals(&files);
        let mut planner = Planner {
            block_size: self.block_size,
            cache_epoch,
            keep_edited: options.keep_edited,
            // Placeholders are symbolic links that an earlier download put at the names of incomplete files.
            had_placeholders: placeholder::were_shown(&directories.model),
            scope,
            damaged: records.damaged_hashes(),
            unsharded_names: files.iter().map(|(name, _)| unsharded_name(name.as_str())).collect(),
            plan: StartPlan::default(),
        };

        // Move the ready files of each listed name out of `records`.
        let mut take_records = |hash: &str| VersionRecords {
            current: records.by_hash.remove(hash),
            earlier: records.earlier.remove(hash),
        };
        let listed: Vec<_> =
            files.into_iter().map(|(name, object)| (take_records(&name.hash()), name, object)).collect();

        let mut unidentified = Vec::new();
        // The records of the listed names were taken out above, so the remaining records belong to unlisted names.
        for (hash, record) in records.by_hash {
            // The file system ignores case, and the listing has this name with other capitalization. The same file is
            // examined under the listed name, so this record is stale.
            if case_folded.contains_key(&record.name.as_str().to_lowercase()) && record.completion.is_some() {
                planner.plan.stale_records.push(hash);
                continue;
            }

            let earlier = records.earlier.remove(&hash);
            let unlisted = self.scan_unlisted(hash, record, earlier)?;
            if let Some(file) = planner.add_unlisted(unlisted) {
                unidentified.push(file);
            }
        }

        let mut obstacles = Vec::new();
        for (known, name, object) in listed {
            let found = match self.scan_listed(&name, &object, &known) {
                Err(Error::PathOccupied { path, what }) => {
                    obstacles.push((path, what));
                    continue;
                }
                found => found?,
            };

            // The planner returns the file only if it cannot decide without a checksum.
            let Some(file) = planner.add_listed(name, object.clone(), known, found) else { continue };
            // Hashing a large file would delay the start. If the file is most likely the object, compare it later.
            if options.may_compare_later
                && let Some(unproven) = file.to_unproven(directories, cache_epoch, &records.compared)
            {
                planner.plan.add(file.name, object, FilePlan::Compare(Box::new(unproven)));
            } else {
                unidentified.push(file);
            }
        }

        let compared = compare::compare_files(
            directories,
            unidentified,
            &self.inherited,
            cache_epoch,
            &records.compared,
        )?;
        for (file, outcome) in compared {
            let path = directories.model.path_of(&file.name);
            if let Err(what) = planner.add_compared(file, outcome) {
                obstacles.push((path, what));
            }
        }
        let mut plan = planner.finish();

        for rival in rivals.iter().filter(|rival| !plan.unlisted.iter().any(|file| file.name == **rival)) {
            obstacles.push((
                directories.model.path_of(rival),
                "a file that engines would read instead of the model's weights",
            ));
        }
        Error::reject_occupied(obstacles)?;

        for file in &mut plan.files {
            self.reuse_hidden(file)?;
        }
        // `Staging` means that complete files move from this directory into the cache of a model hub's client. An
        // excluded file that is missing here may still exist there, so its ready file must stay.
        if options.role == DirectoryRole::Staging {
            let names = self.excluded_keys.keys().filter_map(|name| directories.model.parse_name(name));
            let moved: HashSet<String> = names.map(|name| name.hash()).collect();
            plan.stale_records.retain(|hash| !moved.contains(hash));
        }
        Ok(plan)
    }

    /// The files in the directory that the source does not have, and that engines would prefer to its weights.
    fn rivals(&self, files: &[(ObjectPath, Object)]) -> Vec<ObjectPath> {
        if !self.options.may_update() {
            return Vec::new();
        }

        let model = &self.directories.model;
        let listed = files.iter().map(|(name, _)| name.as_str()).collect();
        let rivals = rival_names(&listed).into_iter().filter(|name| !self.excluded_keys.contains_key(name));
        rivals
            .filter_map(|name| model.parse_name(&name))
            .filter(|name| model.path_of(name).is_file())
            .collect()
    }

    /// Maps each name of `files`, in lower case, to its key. The map is empty unless the file system ignores case.
    /// Fails if two names differ only in case, because they would lead to the same file.
    fn case_folded_keys(&self, files: &[(ObjectPath, Object)]) -> Result<HashMap<String, String>> {
        let mut keys = HashMap::new();
        if self.directories.model.ignores_case() {
            for (name, object) in files {
                if let Some(first) = keys.insert(name.as_str().to_lowercase(), object.key.clone()) {
                    return Err(Error::Conflict { first, second: object.key.clone() });
                }
            }
        }
        Ok(keys)
    }

    /// Examines a name that has the ready file `hash`, and is not part of the load.
    fn scan_unlisted(
        &self,
        hash: String,
        record: ReadyRecord,
        earlier: Option<ReadyRecord>,
    ) -> Result<UnlistedName> {
        let name = record.name.clone();
        let is_excluded = self.excluded_keys.get(name.as_str()) == Some(&record.object.key);
        let known = VersionRecords { current: Some(record), earlier };

        recover::hide_incomplete(&self.directories, &name, &known, &self.cache_epoch, &self.inherited)?;
        let visible = self.directories.model.find(&name).ok().flatten();
        let stays_excluded = is_excluded && self.keep_excluded(&name, &known, visible.as_ref())?;
        Ok(UnlistedName { hash, name, known, visible, stays_excluded })
    }

    /// Returns whether to keep the file of an object that the user's patterns exclude.
    ///
    /// The file stays if a later load without these patterns can use its bytes. A visible file is not usable if the
    /// machine went down before the file was synced. A file that another program created always stays.
    ///
    /// If the file is hidden, its ready file is marked as unlisted. Without access to the source, a load takes its list
    /// of objects from the ready files. The mark keeps such a load from waiting for the excluded object.
    fn keep_excluded(
        &self,
        name: &ObjectPath,
        known: &VersionRecords,
        visible: Option<&Entry>,
    ) -> Result<bool> {
        if let Some(Entry { stat, is_ours, .. }) = visible {
            if !is_ours {
                return Ok(true);
            }
            let is_valid = |record| validate(record, stat, &self.cache_epoch) != Validity::Invalid;
            return Ok(known.for_inode(stat).is_some_and(is_valid));
        }

        let state = &self.directories.state;
        let Some(hidden) = state.find_data(name)? else { return Ok(false) };
        if let Some(record) = known.for_inode(&hidden.stat)
            && !record.is_unlisted
        {
            state.write_record(&ReadyRecord { is_unlisted: true, ..record.clone() }, Flush::Later)?;
        }
        Ok(true)
    }

    /// Examines the name of a listed object. [`Error::PathOccupied`] reports an obstacle.
    fn scan_listed(&self, name: &ObjectPath, object: &Object, known: &VersionRecords) -> Result<Found> {
        let Self { directories, cache_epoch, inherited, .. } = self;
        let model = &directories.model;
        match (model.find(name), &known.current) {
            (Ok(None), None) if known.earlier.is_none() => return Ok(Found::Nothing),
            // A keeper has blocked the readers of this incomplete file without a gap, so the file may stay visible.
            (Ok(Some(Entry { stat, is_ours: true, .. })), Some(record))
                if inherited.contains(stat.ino) && self.is_resumable(record, object, &stat) =>
            {
                return Ok(Found::Held { record: record.clone(), missing: unallocated_bytes(&stat) });
            }
            // Ignore an error of the lookup here, because the lookup is repeated below.
            _ => {}
        }

        recover::hide_incomplete(directories, name, known, cache_epoch, inherited)?;
        let Some(entry) = model.find(name)? else { return Ok(Found::Nothing) };
        if !entry.stat.is_file {
            return Err(Error::PathOccupied { path: model.path_of(name), what: entry.kind() });
        }

        let Some(record) = known.complete_record(&entry.stat, cache_epoch) else {
            return Ok(Found::Unknown(entry));
        };

        // If the kernel cannot write bytes to the disk, it drops them, which leaves a hole in the file. The kernel
        // reports that failure only while the inode is still in its cache, so the error may be lost by now. Therefore
        // check an unsynced file for holes.
        let is_unsynced =
            model.is_on_disk() && record.completion.is_some_and(|completion| !completion.durable);
        if !entry.is_ours || (is_unsynced && recover::has_hole(directories, name, &entry.stat, inherited)?) {
            return Ok(Found::Unknown(entry));
        }
        Ok(Found::Intact { record: record.clone(), entry })
    }

    /// Changes the plan to reuse a hidden file of the object instead of creating a new file, if an interrupted load or
    /// update left such a file.
    fn reuse_hidden(&self, PlannedFile { name, object, plan }: &mut PlannedFile) -> Result<()> {
        // `former` is the visible file of an earlier version. It stays until the reused file replaces it.
        let FilePlan::New { former, known } = plan else { return Ok(()) };
        let former = *former;
        let state = &self.directories.state;

        let is_complete = |record, stat: &FileStat| {
            validate(record, stat, &self.cache_epoch) == Validity::Complete && is_same_version(record, object)
        };

        if let Some(record) = &known.current
            && let Some(Entry { stat, is_ours: true, .. }) = state.find_data(name)?
        {
            if is_complete(record, &stat) {
                *plan = FilePlan::Keep { record: record.clone(), location: FileLocation::Hidden, former };
                return Ok(());
            }
            // In a team's directory, only the member who owns an incomplete file can continue it.
            let is_writable = !self.directories.model.is_team() || stat.uid == geteuid().as_raw();
            if is_writable && self.is_resumable(record, object, &stat) {
                let missing = unallocated_bytes(&stat);
                *plan = FilePlan::Resume { record: record.clone(), missing, visible: false, former };
                return Ok(());
            }
        }

        if let Some(record) = &known.earlier
            && let Some(Entry { stat, is_ours: true, .. }) = state.find_earlier(name)?
            && is_complete(record, &stat)
        {
            // The earlier version becomes the current one again, so its ready file must be rewritten. `is_unlisted` is
            // set only to force that write: `File::restore` rewrites every record that has this flag.
            let record = ReadyRecord { is_unlisted: true, ..record.clone() };
            *plan = FilePlan::Keep { record, location: FileLocation::Earlier, former };
        }
        Ok(())
    }

    /// Whether the incomplete file of this ready file can be resumed for the object.
    fn is_resumable(&self, record: &ReadyRecord, object: &Object, stat: &FileStat) -> bool {
        validate(record, stat, &self.cache_epoch) == Validity::Partial
            && is_same_version(record, object)
            && record.layout.block_size() == self.block_size
    }
}

/// Bytes of a file that have no space allocated yet.
fn unallocated_bytes(stat: &FileStat) -> u64 {
    stat.size.saturating_sub(stat.allocated)
}
