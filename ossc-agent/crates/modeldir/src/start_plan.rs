//! Decides which files of a model directory are kept, resumed, replaced or removed.
//!
//! At the [start](crate::open) of a load, the directory may hold files from earlier loads. Each such file has a
//! [ready file](crate::ready_file). `open/scan.rs` compares the directory with the source's current list of objects,
//! and reports what it finds under each name. This module turns the findings into a plan, without any I/O, and
//! `open/apply.rs` carries out the plan.
//!
//! During an update, the file of the earlier version is the *former* file. It keeps the visible name until the new file
//! takes its place. A visible file is removed only if it is the `former` file of a [`FilePlan`], or is in
//! [`StartPlan::unlisted`].
//!
//! This is the one place that decides what a load deletes: only files that a load has written, that are unchanged, and
//! whose model this load replaces ([`Scope`]). A file that was edited or *adopted* (found in place with the bytes of
//! its object) is the user's. At most it is renamed, where the new version needs its name or engines would prefer it.

#[cfg(test)]
mod tests;

use std::collections::HashSet;

use super::compare::{CompareOutcome, UnidentifiedFile};
use super::model_dir::Entry;
use super::model_files::{OtherFile, UnlistedFile};
use super::object_path::ObjectPath;
use super::ready_file::ReadyRecord;
use super::recover::{FileLocation, FilePlan, VersionRecords, has_same_checksum, is_same_version};
use super::rename::VisibleFile;
use super::scope::Scope;
use super::start_options::Gating;
use super::state_dir::hash_of;
use ossc_base::{BlockSize, Object, natural_order};
use ossc_formats::unsharded_name;

/// What was found under the name of a listed object.
#[derive(Debug)]
pub(super) enum Found {
    Nothing,
    /// An incomplete file of the object that is still visible. A keeper has blocked the file's readers ever since the
    /// previous agent exited.
    Held {
        record: ReadyRecord,
        /// Bytes that have no space allocated yet.
        missing: u64,
    },
    /// A complete file that a load created, and that is still as its ready file describes it.
    Intact {
        record: ReadyRecord,
        entry: Entry,
    },
    /// A file that only its checksum can identify.
    Unknown(Entry),
}

/// A name that has a ready file, and is not part of the load.
#[derive(Debug)]
pub(super) struct UnlistedName {
    /// File name of the ready file.
    pub(super) hash: String,
    pub(super) name: ObjectPath,
    /// The name's ready files: one for the current version, and perhaps one for an earlier version.
    pub(super) known: VersionRecords,
    /// What is visible under the name. If that was an incomplete file, the scan has already hidden it.
    pub(super) visible: Option<Entry>,
    /// Whether the user's patterns exclude the object, and its file stays because a later load can use its bytes.
    pub(super) stays_excluded: bool,
}

/// A listed object and its plan.
#[derive(Debug)]
pub(super) struct PlannedFile {
    pub(super) name: ObjectPath,
    pub(super) object: Object,
    pub(super) plan: FilePlan,
}

/// The plan of a start.
#[derive(Debug, Default)]
pub(super) struct StartPlan {
    /// The files of the listing, in natural order of their names.
    pub(super) files: Vec<PlannedFile>,
    /// Complete files that an agent made and that the listing does not have.
    pub(super) unlisted: Vec<UnlistedFile>,
    /// Files that earlier loads created, complete or not, and that the user's patterns exclude from this load.
    pub(super) excluded: Vec<ObjectPath>,
    /// Hashes of names whose ready files describe no existing file.
    pub(super) stale_records: Vec<String>,
    /// Visible files that stay because they were loaded from another URL.
    pub(super) other_url_files: Vec<OtherFile>,
    /// Hashes of the names that this load leaves alone, and that still show the file from before an unfinished update.
    pub(super) kept_earlier: HashSet<String>,
}

impl StartPlan {
    pub(super) fn add(&mut self, name: ObjectPath, object: Object, plan: FilePlan) {
        self.files.push(PlannedFile { name, object, plan });
    }

    /// Selects which of the `unused` hidden files to remove when the model becomes visible.
    ///
    /// An agent (`Gated`) owns the directory, so it removes all of them, except the files that patterns exclude. A
    /// plain download (`Ungated`) shares the directory with other models. It removes only the hidden files of the names
    /// that it loads or removes.
    pub(super) fn hidden_to_remove(
        &self,
        gating: Gating,
        unused: impl Iterator<Item = String>,
    ) -> Vec<String> {
        let excluded: HashSet<_> = self.excluded.iter().map(ObjectPath::hash).collect();
        let own_hashes: HashSet<_> =
            self.names().map(ObjectPath::hash).chain(self.stale_records.clone()).collect();

        let is_removed = |name: &String| match gating {
            Gating::Gated => !excluded.contains(hash_of(name)),
            Gating::Ungated => own_hashes.contains(hash_of(name)),
        };
        unused.filter(is_removed).collect()
    }

    /// The names that the start loads or removes.
    pub(super) fn names(&self) -> impl Iterator<Item = &ObjectPath> {
        self.files.iter().map(|file| &file.name).chain(self.unlisted.iter().map(|file| &file.name))
    }
}

/// Builds a [`StartPlan`] from the findings of the scan.
#[derive(Debug)]
pub(super) struct Planner<'a> {
    /// Block size of new files.
    pub(super) block_size: BlockSize,
    /// Identifies the current boot and mount of the disk. Unsynced bytes from another epoch may have been lost.
    pub(super) cache_epoch: &'a str,
    /// Whether edited files stay as they are.
    pub(super) keep_edited: bool,
    /// Whether an earlier load showed placeholders.
    pub(super) had_placeholders: bool,
    /// The names that this start may replace or remove.
    pub(super) scope: Scope,
    /// Hashes of the names whose ready files are damaged.
    pub(super) damaged: HashSet<String>,
    /// The listed names without their shard numbers ([`unsharded_name`]).
    pub(super) unsharded_names: HashSet<String>,
    pub(super) plan: StartPlan,
}

impl Planner<'_> {
    /// Plans a name that is not part of the load.
    ///
    /// If the file has to be compared by checksum first, nothing is planned yet, and the file is returned for the
    /// comparison.
    pub(super) fn add_unlisted(&mut self, found: UnlistedName) -> Option<UnidentifiedFile> {
        let UnlistedName { hash, name, known, visible, stays_excluded } = found;
        let plan = &mut self.plan;
        // The file stays, because the user has excluded it or because it belongs to another model.
        if stays_excluded || !self.scope.contains(&name) {
            let visible = visible.map(|entry| entry.identity());
            let shows_earlier_version =
                known.earlier.as_ref().is_some_and(|earlier| Some(earlier.identity) == visible);
            if shows_earlier_version {
                plan.kept_earlier.insert(hash);
            }
            if stays_excluded {
                plan.excluded.push(name);
            } else if visible.is_some() {
                let url = known.current.and_then(|record| record.loaded_from.url);
                plan.other_url_files.push(OtherFile { url, name: name.as_str().to_owned() });
            }
            return None;
        }

        // A load may have created the file even if no ready file names its inode. Inode numbers change when the
        // directory is copied, and on exFAT with each mount. So a file that has the size of a recorded version is
        // compared by checksum, if the scope lists its name explicitly.
        let may_come_from_load = |Entry { stat, .. }: &Entry| {
            matches!(self.scope, Scope::Only(_))
                && stat.is_file
                && known.complete_records(stat).any(|record| record.object.size == stat.size)
        };
        let Some(entry) = visible.filter(|entry| entry.is_ours || may_come_from_load(entry)) else {
            // No file of ours has this name, so the ready file describes nothing.
            plan.stale_records.push(hash);
            return None;
        };

        // An adopted file simply stays, unless engines would mix it with the listed weights.
        if known.is_adopted(&entry.stat) && !self.unsharded_names.contains(&unsharded_name(name.as_str())) {
            plan.stale_records.push(hash);
            return None;
        }

        let Some(record) = known.complete_record(&entry.stat, self.cache_epoch).cloned() else {
            // No ready file matches the file as it is now, so only its checksum can identify it.
            return Some(UnidentifiedFile { name, object: None, known, entry, block_size: self.block_size });
        };
        let former = VisibleFile::unchanged(&entry, &record);
        plan.unlisted.push(UnlistedFile { name, former, record: Some(record) });
        None
    }

    /// Plans a listed object.
    ///
    /// If the existing file with its name has to be compared by checksum first, nothing is planned yet, and the file
    /// is returned for the comparison.
    pub(super) fn add_listed(
        &mut self,
        name: ObjectPath,
        object: Object,
        known: VersionRecords,
        found: Found,
    ) -> Option<UnidentifiedFile> {
        let plan = match found {
            Found::Nothing => FilePlan::New { former: None, known: Box::new(known) },
            Found::Held { record, missing } => {
                FilePlan::Resume { record, missing, visible: true, former: None }
            }
            Found::Intact { mut record, .. }
                if is_same_version(&record, &object) || has_same_checksum(&record, &object) =>
            {
                // `record` may be the ready file of the earlier version. That happens if the source has reverted an
                // update. `record` must then be saved as the current ready file. The flag `is_unlisted` is set only for
                // its side effect: `File::restore` rewrites every record that has the flag.
                record.is_unlisted |= known.current.as_ref() != Some(&record);
                FilePlan::Keep { record, location: FileLocation::Visible, former: None }
            }
            // The version differs. Replace the file right away if the object has no checksum, or if its checksum
            // proves that the bytes differ. An object with another kind of checksum may still have the same bytes,
            // and is compared below.
            Found::Intact { record, entry }
                if object.digest.is_none() || record.has_digest_of(&object) == Some(false) =>
            {
                let former = Some(VisibleFile::unchanged(&entry, &record));
                FilePlan::New { former, known: Box::new(known) }
            }
            Found::Intact { entry, .. } | Found::Unknown(entry) => {
                let block_size = self.block_size;
                return Some(UnidentifiedFile { name, object: Some(object), known, entry, block_size });
            }
        };

        self.plan.add(name, object, plan);
        None
    }

    /// Plans a file that has been compared by checksum.
    ///
    /// Fails if the file is in the way and must not be replaced. The error describes the file for a message.
    pub(super) fn add_compared(
        &mut self,
        UnidentifiedFile { name, object, known, entry, .. }: UnidentifiedFile,
        outcome: CompareOutcome,
    ) -> Result<(), &'static str> {
        // A program that runs with the agent's `LD_PRELOAD` library takes a placeholder for the loaded file. If the
        // program edits that file by replacing it, the result is a file that no load created. So such a foreign file
        // counts as an edit if it is in a placeholder's place.
        let outcome = match outcome {
            CompareOutcome::Foreign(_) if self.had_placeholders && known.current.is_some() => {
                CompareOutcome::Edited
            }
            outcome => outcome,
        };

        let belongs_to_user = matches!(outcome, CompareOutcome::Edited) || known.is_adopted(&entry.stat);
        let former = VisibleFile { identity: entry.identity(), belongs_to_user };
        // Without an object, the source no longer lists this name. The only question is whether to remove the file.
        let Some(object) = object else {
            match outcome {
                CompareOutcome::Foreign(what) => return Err(what),
                // The file stays because no load created it. Only its ready file is removed.
                CompareOutcome::Edited if !entry.is_ours => self.plan.stale_records.push(name.hash()),
                CompareOutcome::Edited if self.keep_edited => {}
                CompareOutcome::Edited | CompareOutcome::EarlierVersion => {
                    self.plan.unlisted.push(UnlistedFile { name, former, record: known.current });
                }
                // This outcome cannot occur without a listed object.
                CompareOutcome::ListedObject(_) => {}
            }
            return Ok(());
        };

        // A load without privileges cannot label its files as its own, so only the ready file proves who created a
        // file. A power loss can damage both the file and its ready file, and the file then looks foreign. Replace the
        // file anyway if its ready file is damaged, and if its size and modification time match the object.
        let is_damaged = (object.size, object.modified) == (entry.stat.size, entry.stat.modified)
            && self.damaged.contains(&name.hash());
        let plan = match outcome {
            CompareOutcome::Foreign(what) if !is_damaged => return Err(what),
            CompareOutcome::ListedObject(record) => {
                // The new record must be written as the current ready file. Setting `is_unlisted` achieves that,
                // because `File::restore` rewrites every record with this flag.
                let mut record = ReadyRecord { is_unlisted: true, ..*record };
                // A load leaves its files read-only.
                record.is_adopted &= !(is_damaged && entry.stat.mode & 0o222 == 0);
                FilePlan::Keep { record, location: FileLocation::Visible, former: None }
            }
            CompareOutcome::Edited if self.keep_edited => FilePlan::KeepEdited,
            _ => FilePlan::New { former: Some(former), known: Box::new(known) },
        };

        self.plan.add(name, object, plan);
        Ok(())
    }

    pub(super) fn finish(mut self) -> StartPlan {
        self.plan.files.sort_by(|a, b| natural_order(a.name.as_str(), b.name.as_str()));
        self.plan
    }
}
