//! Restores the previous version of a model when an update stays incomplete.
//!
//! ossc makes the files of a new version visible before their bytes arrive. If the load then ends early, the user is
//! left with an incomplete model. The remedy depends on where the files go, the `Destination`:
//!
//! - In a Hugging Face cache, each commit has its own folder. The branch is simply pointed back to its earlier commit
//!   ([`Destination::release`]).
//! - A ModelScope cache is not rolled back.
//! - In a plain directory, both versions use the same names. A program (a *reader*) may have begun to read the new
//!   version, and would continue with files of the old version. So the directory is rolled back only if no such reader
//!   is alive.

use ossc_base::{Object, error_chain};
use ossc_modeldir::{ModelFiles, NewFiles, has_placeholders, loaded_files, roll_back_update};
use ossc_spec::LoadSpec;

use crate::destination::Destination;
use crate::{listing, other_users};

/// The value that stands for a reader's process ID if that ID is unknown, for example in another PID namespace. Such a
/// reader always counts as alive.
pub(crate) const UNKNOWN_PID: u32 = 0;

impl Destination {
    /// Finds a running process that has read files of the new version.
    ///
    /// The candidates are the process IDs in `readers`, and the readers that earlier loads of the same update recorded.
    pub fn living_reader(&self, readers: &[u32]) -> Option<u32> {
        let own_reader =
            readers.iter().copied().find(|pid| *pid == UNKNOWN_PID || ossc_sys::procfs::is_alive(*pid));
        own_reader.or_else(|| ossc_modeldir::reader_of_update(self.model_dir()))
    }

    /// Records the programs that have read an update. If this load is killed or fails, later loads check this record
    /// before they roll the update back.
    pub fn add_readers(&self, model: &ModelFiles, readers: &[u32]) {
        if let Err(error) = model.add_update_readers(readers) {
            tracing::warn!(
                event = "update_readers_not_saved",
                error = error_chain(&error),
                "cannot record the programs that read the update; \
                 hint: stop them if the update fails, or they may read two versions"
            );
        }
    }

    /// Rolls back a load that ends incomplete, unless a program that has read the update is alive. `readers` are the
    /// processes that have read this load's files. The next load continues the update.
    pub(super) fn roll_back(&self, model: &ModelFiles, readers: &[u32]) {
        if !model.has_previous_version() {
            return;
        }
        if let Some(pid) = self.living_reader(readers) {
            self.add_readers(model, readers);
            log_reader(pid);
            return;
        }
        log_failure(model.roll_back_update());
    }

    /// Returns the files that a rollback would restore, if an earlier load abandoned an update of this URL. Writes
    /// nothing.
    ///
    /// Returns `None` while a program that has read the update is alive. With `--offline`, such a program is ignored.
    pub(crate) fn version_before_abandoned_update(&self, spec: &LoadSpec) -> Option<Vec<Object>> {
        if let Some(pid) = self.living_reader(&[])
            && !spec.offline
        {
            log_reader(pid);
            return None;
        }

        let loaded = loaded_files(self.model_dir(), &listing::locations(spec), &[]).ok()?;
        let has_previous_version =
            loaded.iter().any(|file| file.is_previous && file.object.key.starts_with(spec.key_prefix()));
        // A file is superseded if it was loaded from another URL than the current one.
        let is_superseded = loaded.iter().any(|file| file.is_superseded);
        // The update is abandoned if the previous version still exists, and no load is running in the directory.
        let is_abandoned =
            has_previous_version && !is_superseded && !ossc_modeldir::is_locked(self.model_dir());
        is_abandoned.then(|| loaded.into_iter().map(|file| file.object).collect())
    }

    /// Whether [`Self::withdraw_load`] has anything to undo.
    ///
    /// A load for ossc's `LD_PRELOAD` library puts a symbolic link, a *placeholder*, in the place of each incomplete
    /// file. If placeholders are left, the load did not finish. It can be undone if its files go into a hub's cache, or
    /// if it has replaced a previous version.
    #[must_use]
    pub fn has_load_to_withdraw(&self, spec: &LoadSpec) -> bool {
        let loaded = || loaded_files(self.model_dir(), &listing::locations(spec), &[]).unwrap_or_default();
        let has_previous_version = || loaded().iter().any(|file| file.is_previous);
        has_placeholders(self.model_dir()) && (self.moves_files() || has_previous_version())
    }

    /// Makes the earlier version visible again, after the program of an incomplete load has ended. `commit` is the
    /// commit that the hub's branch named before the load.
    pub fn withdraw_load(&self, spec: &LoadSpec, commit: Option<&str>) {
        // Wait for the lock, because the load's threads may still hold it. If the wait times out, another load holds
        // the lock. Leave the directory to that load, which withdraws its own files.
        if ossc_modeldir::check_unlocked(self.model_dir(), ossc_modeldir::LOCK_TIMEOUT).is_err() {
            return;
        }

        match self.target() {
            Some(cache) => {
                ossc_modeldir::remove_placeholders(self.model_dir());
                // Clean up the cache and give it back to its user, because this process may have created files as root.
                self.release(None);
                // The program's hub library has pointed the branch to the new commit, whose folder has no weights now.
                // Point the branch back. Otherwise no branch would name the earlier, complete commit, and
                // `hf cache prune` would remove it.
                if let Some(commit) = commit {
                    ossc_hub_cache::return_to_commit(cache, commit).ok();
                }
            }
            // In a plain directory, roll back only if no program that has read the new version is alive.
            None if self.living_reader(&[]).is_some() => {}
            None => {
                log_failure(roll_back_update(self.model_dir(), spec.key_prefix(), NewFiles::Keep).map(drop))
            }
        }
    }

    /// Withdraws a killed load from a hub's cache, before a program starts that may find the hub down. Such a load has
    /// left the branch at an incomplete commit.
    pub fn withdraw_killed_load(&self, spec: &LoadSpec) {
        if self.moves_files()
            && self.has_load_to_withdraw(spec)
            && !ossc_modeldir::is_locked(self.model_dir())
        {
            self.withdraw_load(spec, None);
        }
    }

    /// Points the branch of a hub's cache back to its earlier commit, if a killed update has left it at an incomplete
    /// one. Returns whether the branch has moved.
    pub(crate) fn withdraw_killed_update(&self, spec: &LoadSpec) -> bool {
        let Some(commit) = self.version() else { return false };
        if ossc_modeldir::is_locked(self.model_dir()) || !other_users::is_writable(self.model_dir()) {
            return false;
        }

        self.withdraw_load(spec, None);
        self.version().is_some_and(|restored| restored != commit)
    }

    /// Restores the version before an abandoned update, and discards the files of the update.
    pub(crate) fn roll_back_abandoned(&self, spec: &LoadSpec) {
        log_failure(roll_back_update(self.model_dir(), spec.key_prefix(), NewFiles::Discard).map(drop));
    }
}

fn log_reader(pid: u32) {
    tracing::warn!(
        event = "earlier_version_hidden",
        pid = (pid != UNKNOWN_PID).then_some(pid),
        "the update is incomplete, and a running program has read a part of it; \
         hint: start again to complete the update, or stop that program and start with --offline to return \
         to the earlier version"
    );
}

/// Warns if a rollback has failed. A rollback that found another load in the directory does not count as failed.
fn log_failure(result: Result<(), ossc_modeldir::Error>) {
    match result {
        Ok(()) | Err(ossc_modeldir::Error::Busy { .. }) => {}
        Err(error) => tracing::warn!(
            event = "earlier_version_not_restored",
            error = error_chain(&error),
            "cannot restore the earlier version; hint: start again to complete the update"
        ),
    }
}
