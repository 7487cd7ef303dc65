//! Shows the previous version again when an update stays incomplete.
//!
//! An agent shows a new version before it has its bytes. A branch of Hugging Face returns to its earlier commit after any end
//! ([`Destination::release`]). A directory has both versions under the same names, so a program that is still reading the new one would get
//! a mixture. A snapshot of ModelScope has no rollback.

use std::collections::HashSet;

use ossc_base::{Object, error_chain};
use ossc_modeldir::{ModelFiles, NewFiles, all_files, loaded_files, roll_back_update, series_of};
use ossc_spec::LoadSpec;

use crate::destination::Destination;
use crate::error::{Error, Result};
use crate::other_users::is_unfinished;
use crate::{listing, recorded};

impl Destination {
    /// A living process among these, or among those that have read an earlier attempt at the update.
    pub fn living_reader(&self, readers: &[u32]) -> Option<u32> {
        // A reader in another pid namespace has the number 0.
        let own = readers.iter().copied().find(|pid| *pid == 0 || ossc_sys::procfs::is_alive(*pid));
        own.or_else(|| ossc_modeldir::reader_of_update(self.model_dir()))
    }

    /// Records programs that have read an update, for the loads that follow a kill or a failure of this one.
    pub fn add_readers(&self, model: &ModelFiles, readers: &[u32]) {
        if let Err(error) = model.add_update_readers(readers) {
            tracing::warn!(
                event = "update_readers_not_saved",
                error = error_chain(&error),
                "cannot record the programs that read the update; stop them if it fails, or they may read two versions"
            );
        }
    }

    /// Rolls back a load that ends incomplete, unless a program that has read the update is alive. `readers`
    /// have read this load. The next load continues the update.
    pub(super) fn roll_back(&self, model: &ModelFiles, readers: &[u32]) {
        if !model.has_previous_version() {
            return;
        }
        if let Some(pid) = self.living_reader(readers) {
            self.add_readers(model, readers);
            return log_reader(pid);
        }
        log_failure(model.roll_back_update());
    }

    /// The objects that a rollback would show, if an earlier load has abandoned an update of this URL. Only `--offline` returns to them
    /// while a program that has read the update is alive. Writes nothing.
    pub(crate) fn version_before_abandoned_update(&self, spec: &LoadSpec) -> Option<Vec<Object>> {
        if let Some(pid) = self.living_reader(&[]).filter(|_| !spec.offline) {
            log_reader(pid);
            return None;
        }
        let loaded = loaded_files(self.model_dir(), &listing::locations(spec), &[]).ok()?;
        let is_abandoned =
            loaded.iter().any(|it| it.is_previous && it.object.key.starts_with(spec.key_prefix()))
                && !loaded.iter().any(|file| file.is_superseded)
                && !ossc_modeldir::is_locked(self.model_dir());
        is_abandoned.then(|| loaded.into_iter().map(|file| file.object).collect())
    }

    /// Shows that version again, and discards the files of the update.
    pub(crate) fn roll_back_abandoned(&self, spec: &LoadSpec) {
        log_failure(roll_back_update(self.model_dir(), spec.key_prefix(), NewFiles::Discard).map(drop));
    }

    /// Prepares the files for a program that starts offline, without an agent. Fails if they are not those of a complete load of this URL, or have
    /// only some shards of a series.
    pub fn check_offline(&self, spec: &LoadSpec) -> Result<()> {
        let Self::Directory(model_dir) = self else { return Ok(()) };
        let objects = recorded::objects(spec, model_dir, None).unwrap_or_default();
        let loaded = loaded_files(model_dir, &listing::locations(spec), &objects).unwrap_or_default();
        let has_own_files = !objects.is_empty() || loaded.iter().any(|file| file.is_in_scope);
        // Another program may have filled a directory that has no records.
        let is_of_other_program = loaded.is_empty() && all_files(model_dir).next().is_some();
        if loaded.iter().any(|file| file.is_superseded) || !has_own_files && !is_of_other_program {
            return Err(Error::NothingRecorded { model_dir: model_dir.clone() });
        }
        // The state may be another user's, or that of a running update.
        let Ok(false) = roll_back_update(model_dir, spec.key_prefix(), NewFiles::Keep) else {
            return Ok(());
        };
        // A copy of the directory has other inodes, and a user may have edited a file.
        let (there, missing): (Vec<_>, Vec<_>) =
            objects.iter().map(|it| &it.name).partition(|name| model_dir.join(name).exists());
        let begun: HashSet<_> = there.iter().filter_map(|name| series_of(name)).collect();
        let is_begun = |name: &str| series_of(name).is_some_and(|series| begun.contains(&series));
        let Some(&name) = missing.iter().min_by_key(|name| !is_begun(name)) else { return Ok(()) };
        let error = Error::MissingOffline {
            name: name.clone(),
            missing: missing.len(),
            files: objects.len(),
            model_dir: model_dir.clone(),
        };
        if is_begun(name) || there.is_empty() || is_unfinished(model_dir) {
            return Err(error);
        }
        // The program may need only the others, and notices a file that is missing.
        tracing::warn!(event = "offline_files_missing", "{error}");
        Ok(())
    }
}

fn log_reader(pid: u32) {
    tracing::warn!(
        event = "earlier_version_hidden",
        pid,
        "the update is incomplete, and a running program has read a part of it; start again to complete the update, or stop that program \
         and start with --offline to return to the earlier version"
    );
}

fn log_failure(result: Result<(), ossc_modeldir::Error>) {
    match result {
        Ok(()) | Err(ossc_modeldir::Error::Busy { .. }) => {}
        Err(error) => tracing::warn!(
            event = "earlier_version_not_restored",
            error = error_chain(&error),
            "cannot show the earlier version; start again to complete the update"
        ),
    }
}
