//! Makes the model visible, or rolls back a failed start.
//!
//! The files of the old version lose their names before those of the new one get theirs. So the directory never has files of both, also
//! after a kill at any step. Only an index is exchanged in one step, because it makes an engine miss the shards that are absent.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use super::ModelFiles;
use super::error::Error;
use super::file_role::FileRole;
use super::placeholder;
use super::rollback::{Rollback, UndoStep};
use super::start_plan::UnlistedFile;
use ossc_base::{FileId, lock};

/// The remaining steps of a start, and the undo steps for those that are done.
#[derive(Default)]
pub(super) struct PendingStart {
    /// Complete files that are not part of the model.
    pub(super) unlisted: Vec<UnlistedFile>,
    /// Ready files, by hash, that describe no existing file.
    pub(super) stale_records: Vec<String>,
    /// Hidden data files that are not used.
    pub(super) unused: Vec<String>,
    /// Undo steps, oldest first.
    pub(super) undo_steps: Vec<UndoStep>,
    pub(super) is_rolled_back: bool,
}

impl std::fmt::Debug for PendingStart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PendingStart").field("unlisted", &self.unlisted).finish_non_exhaustive()
    }
}

impl ModelFiles {
    /// Makes the files of the model visible, and hides all other files that agents made. The caller has marked each
    /// incomplete file for the gate. After an error the caller has to call `roll_back`.
    pub fn publish_all(&self) -> Result<(), Error> {
        let PendingStart { unlisted, mut stale_records, unused, .. } = {
            let mut pending = self.pending();
            let steps = std::mem::take(&mut pending.undo_steps);
            std::mem::replace(&mut *pending, PendingStart { undo_steps: steps, ..PendingStart::default() })
        };
        let state = &self.directories.state;
        for record in unlisted.iter().filter_map(|file| file.record.as_ref()) {
            state.write_earlier(record)?;
            let (directories, hash) = (Arc::clone(&self.directories), record.name.hash());
            let remove = move || directories.state.remove_earlier_record(&hash).map_err(io::Error::other);
            self.pending().undo_steps.push(Box::new(remove));
        }
        // After a power loss, a new name must have its bytes, or the old version its ready files.
        self.sync_update()?;
        let mut hidden: Vec<_> = self.files.iter().filter(|file| !file.is_visible()).collect();
        hidden.sort_by_cached_key(|file| FileRole::of(&file.object().name));
        let with_role = |role| hidden.iter().filter(move |file| FileRole::of(&file.object().name) == role);
        let withdraw_unlisted = |role| {
            for file in unlisted.iter().filter(|file| FileRole::of(file.name.as_str()) == role) {
                let undo = self.directories.withdraw(&file.name, file.former)?;
                self.pending().undo_steps.extend(undo);
            }
            Ok::<_, Error>(())
        };
        // A single file is exchanged, so that its name never is missing.
        let is_single = hidden.len() + unlisted.len() == 1;
        for role in [FileRole::Configuration, FileRole::Data] {
            for file in with_role(role).filter(|_| !is_single) {
                let undo = file.withdraw_former()?;
                self.pending().undo_steps.extend(undo);
            }
            withdraw_unlisted(role)?;
        }
        with_role(FileRole::Index).try_for_each(|file| self.publish(file.id()))?;
        withdraw_unlisted(FileRole::Index)?;
        hidden.iter().try_for_each(|file| self.publish(file.id()))?;
        stale_records.extend(unlisted.iter().map(|file| file.name.hash()));
        self.pending().undo_steps.clear();
        placeholder::remove_all(&self.directories.model);
        // The model is visible, and leftover files do no harm.
        let removed = stale_records.iter().map(|hash| state.remove_record(hash));
        let removed =
            removed.chain(unused.iter().map(|name| state.remove_data(name))).fold(Ok(()), Result::and);
        if let Err(error) = removed {
            tracing::warn!(
                event = "unused_files_remove_failed",
                %error,
                "cannot remove unused files of an earlier load; the next start tries again"
            );
        }
        Ok(())
    }

    /// Whether [`Self::publish_all`] takes a name from a file of an earlier version.
    #[must_use]
    pub fn is_update(&self) -> bool {
        let has_unlisted = !self.pending().unlisted.is_empty();
        has_unlisted || self.files.iter().any(|file| file.has_former())
    }

    /// Whether the load of another node has removed a hidden file, or has taken its name. That needs locks that hold only within a node.
    #[must_use]
    pub fn is_overtaken(&self) -> bool {
        !self.directories.model.is_local() && self.files.iter().any(|file| file.is_overtaken())
    }

    /// Makes one file visible under its name. The caller has marked it for the gate, or it is complete. Does nothing if
    /// it is visible already, or if the id is unknown.
    pub fn publish(&self, id: FileId) -> Result<(), Error> {
        let undo = self.file(id).map_or(Ok(None), |file| file.publish())?;
        self.pending().undo_steps.extend(undo);
        Ok(())
    }

    /// Hides incomplete files, calls `on_hidden`, and undoes what this start has changed. The directory is then as before,
    /// except that incomplete files are hidden. Does nothing the second time.
    pub fn roll_back(&self, on_hidden: impl FnOnce()) -> Result<(), Error> {
        if std::mem::replace(&mut self.pending().is_rolled_back, true) {
            return Ok(());
        }
        let hidden = self.hide_incomplete();
        on_hidden();
        let flushed = self.flush_records();
        drop(Rollback::from(std::mem::take(&mut self.pending().undo_steps)));
        hidden.and(flushed)
    }

    /// Removes earlier versions once the model is complete and synced, and lets other users walk through the whole model
    /// directory.
    pub(super) fn remove_earlier(&self) -> Result<(), Error> {
        if !self.files.iter().all(|file| file.is_complete()) || !self.pending().undo_steps.is_empty() {
            return Ok(());
        }
        if self.has_earlier.load(Ordering::Acquire) {
            self.sync_update()?;
            self.has_earlier.store(false, Ordering::Release);
            let files = self.directories.state.remove_all_earlier(&self.kept_earlier)?;
            if files > 0 {
                tracing::info!(
                    event = "earlier_versions_removed",
                    files,
                    "removed files of an earlier version or of another model"
                );
            }
        }
        self.directories.state.share()
    }

    pub(super) fn pending(&self) -> MutexGuard<'_, PendingStart> {
        lock(&self.pending)
    }
}
