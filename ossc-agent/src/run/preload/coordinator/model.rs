//! Decides which version of a model a process gets, and provides that version.
//!
//! ossc's `LD_PRELOAD` library runs in each process of a [tree](ossc_preload::protocol::tree). Before a process uses
//! the model directory, the library sends a request to the tree's coordinator and waits for the answer. This code runs
//! in the coordinator. To provide files, it runs the launcher (`ossc-agent run`), which starts a downloader in the
//! background. Until a file is complete, the library waits at its placeholder.
//!
//! The model may change at its source, but a running program must not read a mix of two versions. So these rules apply:
//!
//! - The directory keeps its version while any process that has opened the weights is alive. `users` tracks such
//!   processes in this tree. Those of other trees are detected by the [`VersionLock`] that they hold.
//! - Otherwise, each start of a program compares the directory with its source, and updates the directory.
//! - A *look* only examines a file, as `test -f` does. It does not tie the process to a version.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::comparison::{Difference, compare};
use super::launcher::{self, Launched, is_closed, stop_children};
use super::request::{Access, AccessRequest};
use super::users::{Usage, Users};
use crate::run::preload::connector::Settings;
use ossc_base::env_vars::internal::OSSC_RUN_VERSION;
use ossc_base::{Object, version_of};
use ossc_config::ChosenVersion;
use ossc_formats::is_weights;
use ossc_load::other_users::is_loaded_by_other_user;
use ossc_load::recorded;
use ossc_modeldir::{
    INCOMING_DIR, NewFiles, STATE_DIR, UsageLock, VersionLock, reader_of_update, roll_back_update,
};

/// What a waiting process is told.
pub(super) enum Answer {
    /// The process may continue. If it opens weights, it receives a lock that prevents an update of the model.
    Ready(Option<VersionLock>),
    /// The load cannot start. The waiting process exits with this status.
    Failed(u8),
}

/// What has to happen before a process continues.
enum Action {
    Nothing,
    /// Run the launcher, which may load only this version.
    Repeat(String),
    /// Run the launcher, which loads the source's current version.
    Update {
        /// Whether files that were edited in the directory stay as they are (`--keep-edited`).
        keeps_edits: bool,
    },
}

/// The model directory of a tree.
pub(super) struct Model {
    model_dir: PathBuf,
    /// The model's URL, which distinguishes it from other models in the directory.
    url: String,
    settings: Settings,
    /// The result of the launcher's last successful run.
    start: Option<Start>,
    users: Users,
    /// A lock that prevents an update while an inference engine starts.
    ///
    /// An engine reads files such as `config.json` before its weights, and all must be of one version. This lock covers
    /// the time from the first open of a model file to the first open of weights. The process that opens the weights
    /// then holds a lock of its own.
    starting_lock: Option<VersionLock>,
    /// The weights that the tree has read since its last restart.
    pass: Option<Pass>,
    /// Whether a comparison with the source has failed. A comparison may take seconds, so it is not repeated until a
    /// process has opened weights.
    is_source_down: bool,
}

/// One pass over the model's weight files by a series of worker processes.
///
/// A server or a script may start a new worker for each file. All workers of a pass must get the same version.
struct Pass {
    version: String,
    /// The first weight file that each worker has opened.
    names: HashSet<String>,
}

/// What a successful run of the launcher has provided.
struct Start {
    version: String,
    /// The [`Model::directory_version`]. Another tree that wants to update the directory, for any URL, uses this value
    /// to ask the downloader to stop.
    directory_version: String,
    /// The names and sizes of the files.
    files: HashMap<String, u64>,
    /// A socket to the downloader, which keeps running for as long as this socket is open.
    downloader: Option<OwnedFd>,
}

impl Model {
    pub(super) fn new(model_dir: PathBuf, settings: Settings) -> Self {
        Self {
            model_dir,
            url: settings.config().map(|config| config.urls()).unwrap_or_default(),
            settings,
            start: None,
            users: Users::default(),
            starting_lock: None,
            pass: None,
            is_source_down: false,
        }
    }

    /// Whether the launcher has succeeded at least once.
    pub(super) fn has_started(&self) -> bool {
        self.start.is_some()
    }

    /// Provides the files that a request needs, and returns the answer for its sender.
    ///
    /// Blocks until the sender may continue, the load has failed to start, or the sender has closed its `connection`.
    pub(super) fn provide(
        &mut self,
        request: &AccessRequest,
        connection: BorrowedFd<'_>,
    ) -> io::Result<Answer> {
        // If the sender has executed another program since its last request, its earlier use of the model is forgotten.
        self.users.notice_exec(request.pid(), request.program_id);
        self.forget_ended_users();

        let failure = match self.choose(request) {
            Action::Nothing => None,
            Action::Repeat(version) => self.repeat(version, request, connection)?,
            Action::Update { keeps_edits } => self.update(keeps_edits, request, connection)?,
        };
        Ok(match failure {
            Some(status) => Answer::Failed(status),
            None => Answer::Ready(self.record_usage(request)),
        })
    }

    /// Forgets the processes that have exited. Stops the downloader, which frees a model in memory, if no process uses
    /// the model and another tree waits to replace it.
    pub(super) fn poll(&mut self) {
        self.forget_ended_users();

        let Some(start) = self.start.as_mut() else { return };
        if start.downloader.is_none() {
            return;
        }
        if VersionLock::is_replacement_requested(&self.model_dir, &start.directory_version)
            && !VersionLock::is_in_use(&self.model_dir, &self.url)
        {
            stop_children();
            start.downloader = None;
        }
    }

    fn forget_ended_users(&mut self) {
        self.users.remove_ended();
        if !self.users.is_starting() {
            self.starting_lock = None;
        }
    }

    /// Decides what has to happen before the sender of a request continues.
    fn choose(&mut self, request: &AccessRequest) -> Action {
        if request.access == Access::Open && self.users.has_opened(request.pid()) {
            return Action::Nothing;
        }

        // Whether the launcher's last run still provides every file, either complete or as a placeholder to wait at.
        let is_served = self.start.as_ref().is_some_and(|start| start.serves(request, &self.model_dir));
        if self.only_examines(request) && (is_served || self.are_all_files_present()) {
            return Action::Nothing;
        }

        // First handle the cases in which the tree keeps its current version. If somebody has emptied the folder, no
        // version is left to keep.
        if let Some(start) = &self.start
            && start.has_any_file(&self.model_dir)
        {
            if self.users.keeps_version() {
                return if is_served { Action::Nothing } else { Action::Repeat(start.version.clone()) };
            }

            // Whether the directory was already compared with the source on behalf of this process.
            let has_compared = self.users.has_compared(request.pid());
            if !has_compared && let Some(version) = self.version_of_unfinished_pass(request) {
                let is_loaded = is_served && version == version_of(&self.loaded_objects());
                return if is_loaded { Action::Nothing } else { Action::Repeat(version) };
            }
            if is_served && (has_compared || self.is_source_down) {
                return Action::Nothing;
            }
        }

        self.choose_for_new_start(request, is_served)
    }

    /// Continues [`Self::choose`] for a tree in which no process keeps the version.
    fn choose_for_new_start(&mut self, request: &AccessRequest, is_served: bool) -> Action {
        // A new start ends the pass over the weights. A listing does not, because a shell may list the folder before it
        // starts each worker.
        if request.access != Access::List {
            self.pass = None;
        }

        // Use the sender's environment variables for the next load, unless the sender only lists a folder. Such a
        // sender may be a shell, and /proc does not show the variables that a shell has exported since it started.
        if request.is_from_own_user() && matches!(request.access, Access::Start | Access::Open) {
            self.settings.adopt_variables_of(request.pid());
        }

        if is_served && is_loaded_by_other_user(&self.model_dir) {
            tracing::warn!(
                event = "recorded_model_used",
                "using the model in {} without a comparison with its source, because another user has begun an update there; \
                 hint: start once as that user to finish it",
                self.model_dir.display()
            );
            return Action::Nothing;
        }

        let loaded = self.loaded_objects();
        let has_files =
            loaded.iter().any(|object| self.model_dir.join(&object.name).symlink_metadata().is_ok());
        let may_have_users = self.has_started()
            || UsageLock::is_held(&self.model_dir)
            || VersionLock::is_in_use(&self.model_dir, &self.url);
        // Without files or without users, an update disturbs nobody. The launcher lists the source anyway, so no
        // separate comparison is needed.
        let could_disturb = has_files && may_have_users;
        let config = match self.settings.config() {
            Some(config) if could_disturb => config,
            _ => return Action::Update { keeps_edits: false },
        };

        let difference = compare(config, &loaded);
        let is_in_use = VersionLock::is_in_use(&self.model_dir, &self.url);
        let keeps_edits = self.has_started() || is_in_use;
        // New files disturb no running program. Files are replaced only if no program uses the model.
        match difference {
            Difference::Additions => return Action::Update { keeps_edits },
            Difference::Replacements { has_edited_file } if !is_in_use => {
                // An edit of a replaced file belongs to the old version, so it is not kept.
                return Action::Update { keeps_edits: keeps_edits && !has_edited_file };
            }
            Difference::Replacements { .. } => tracing::warn!(
                event = "version_in_use_kept",
                "{} has a newer version, but a running program uses the one in {}, so this program reads that, too; \
                 hint: stop the other program first, or give each one its own MODEL_DIR",
                config.urls(),
                self.model_dir.display()
            ),
            Difference::Unknown => self.is_source_down = true,
            Difference::None => {}
        }

        // The source is unchanged or unreachable, or its new version must wait. The launcher still has to run, unless
        // its last run serves the version that the directory holds.
        let version = version_of(&loaded);
        let is_same_version = self.start.as_ref().is_some_and(|start| start.version == version);
        if is_served && is_same_version {
            Action::Nothing
        } else if is_in_use {
            Action::Repeat(version)
        } else {
            Action::Update { keeps_edits }
        }
    }

    /// The version that the sender needs if it continues the work of earlier processes.
    ///
    /// A server or a script may give each shard to a process of its own. All these processes need the same version.
    /// The first weight file that a process opens tells such a worker from a restart. For example, suppose that earlier
    /// processes began with shards 1 and 2. A process that begins with shard 3 continues their work, and needs their
    /// version. A process that begins with shard 1 again is a restart, and may get a newer version.
    fn version_of_unfinished_pass(&self, request: &AccessRequest) -> Option<String> {
        let pass = self.pass.as_ref()?;
        if self.users.is_empty() {
            return None;
        }
        let size = *self.start.as_ref()?.files.get(&request.name)?;

        let is_continuation = is_weights(&request.name, size) && !pass.names.contains(&request.name);
        if is_continuation { Some(pass.version.clone()) } else { None }
    }

    /// Whether the request only examines the directory.
    ///
    /// Listing a directory that another user has loaded counts as a look, too. Otherwise root's listing would start an
    /// update, which would make the directory inaccessible to the engine's user.
    fn only_examines(&self, request: &AccessRequest) -> bool {
        let has_other_owner = || {
            let state = self.model_dir.join(STATE_DIR).metadata();
            state.is_ok_and(|state| state.uid() != request.sender.uid())
        };
        match request.access {
            Access::Look => true,
            Access::List => request.is_from_own_user() && has_other_owner(),
            Access::Start | Access::Open => false,
        }
    }

    /// Whether each recorded file of this source exists in the directory, whoever has loaded it.
    fn are_all_files_present(&self) -> bool {
        let objects = self.loaded_objects();
        let is_load_running = ossc_modeldir::is_locked(&self.model_dir);
        !objects.is_empty()
            && objects.iter().all(|object| is_present(&self.model_dir, &object.name, is_load_running))
    }

    /// The objects that the directory has recorded for the source's URL. Empty if this user cannot read the records.
    fn loaded_objects(&self) -> Vec<Object> {
        let Some(config) = self.settings.config() else { return Vec::new() };
        recorded::objects(config, &self.model_dir, None).unwrap_or_default()
    }

    /// A version string that covers all recorded files in the directory, whichever URL they were loaded from.
    fn directory_version(&self) -> String {
        version_of(&ossc_modeldir::recorded_objects(&self.model_dir).unwrap_or_default())
    }

    /// Records what the sender of a request does. Returns the lock for a process that opens weights.
    fn record_usage(&mut self, request: &AccessRequest) -> Option<VersionLock> {
        let start = self.start.as_ref()?;
        let size = start.files.get(&request.name).copied();
        // The list of files is empty if another user has loaded them and this user cannot read the records. Any name
        // then counts as a file of the model.
        let is_model_file = size.is_some() || start.files.is_empty();
        let usage = match request.access {
            Access::Look => return None,
            Access::Start => Usage::Started,
            Access::Open if is_model_file && is_weights(&request.name, size.unwrap_or(0)) => {
                Usage::OpenedWeights
            }
            Access::Open if size.is_some() => Usage::OpenedFile,
            // The path is a folder, or a file that does not belong to the model.
            Access::Open | Access::List => Usage::Listed,
        };
        self.users.add(request.pid(), request.program_id, usage);

        let mut reader_lock = None;
        if usage == Usage::OpenedWeights {
            let pass =
                self.pass.get_or_insert_with(|| Pass { version: String::new(), names: HashSet::new() });
            pass.version.clone_from(&start.version);
            pass.names.insert(request.name.clone());

            self.is_source_down = false;
            reader_lock = VersionLock::mark_in_use(&self.model_dir, &self.url);
        }

        let is_starting = self.users.is_starting();
        self.starting_lock =
            if is_starting { VersionLock::mark_in_use(&self.model_dir, &self.url) } else { None };
        reader_lock
    }

    /// Provides the files of `version`, or fails. Returns the exit status of a failure.
    fn repeat(
        &mut self,
        version: String,
        request: &AccessRequest,
        connection: BorrowedFd<'_>,
    ) -> io::Result<Option<u8>> {
        // If another tree has already loaded the whole model, the launcher need not list the source again.
        let is_offline = !self.has_started()
            && recorded::missing_files(&self.model_dir, self.loaded_objects())
                .is_ok_and(|missing| missing.is_empty());
        let chosen = ChosenVersion {
            model_dir: self.model_dir.clone(),
            version,
            is_offline,
            ..ChosenVersion::default()
        };

        let options: &[_] = if is_offline { &[] } else { &[medium_option(request), "--keep-edited"] };
        let mut command = self.settings.launcher(options)?;
        command.env(OSSC_RUN_VERSION, serde_json::to_string(&chosen)?);

        // Every downloader holds a shared lock on the folder of the incomplete files. The library fails a waiting
        // process if nobody holds that lock. So hold it here while one downloader replaces another. The waiting
        // processes then ask the next downloader.
        let hidden_files = File::open(self.model_dir.join(STATE_DIR).join(INCOMING_DIR)).ok();
        let _standby_lock = hidden_files.filter(|folder| folder.lock_shared().is_ok());
        self.launch(command, connection)
    }

    /// Provides the source's version. Returns the exit status of a failure.
    fn update(
        &mut self,
        keeps_edits: bool,
        request: &AccessRequest,
        connection: BorrowedFd<'_>,
    ) -> io::Result<Option<u8>> {
        let mut options = vec![medium_option(request)];
        if keeps_edits {
            options.push("--keep-edited");
        }
        let command = self.settings.launcher(&options)?;

        // The launcher waits for as long as another tree's downloader owns the directory. So ask that tree to stop its
        // downloader, which it does once no process uses the model (see `poll`).
        let _replacement_request =
            VersionLock::request_replacement(&self.model_dir, &self.directory_version());
        self.launch(command, connection)
    }

    /// Stops the previous downloader, runs the launcher, and records its result. Returns the exit status of a failure.
    fn launch(&mut self, command: Command, connection: BorrowedFd<'_>) -> io::Result<Option<u8>> {
        stop_children();

        let downloader = match launcher::run(command, connection)? {
            Launched::Ready { downloader } => downloader,
            Launched::Failed(status) => {
                // The update failed before any process could read it, so restore the previous version. The downloader
                // has not done so, because it mistakes the coordinator for a process that reads the model. The empty
                // prefix matches the files of any URL.
                if !self.users.keeps_version() && reader_of_update(&self.model_dir).is_none() {
                    roll_back_update(&self.model_dir, "", NewFiles::Keep).ok();
                }
                return Ok(Some(status));
            }
        };

        let objects = self.loaded_objects();
        let version = version_of(&objects);
        let present = objects.into_iter().filter(|object| has_entry(&self.model_dir, &object.name));
        let files = present.map(|object| (object.name, object.size)).collect();
        self.start = Some(Start { version, directory_version: self.directory_version(), files, downloader });
        Ok(None)
    }
}

impl Start {
    /// Whether each file exists, or has a placeholder at which the sender can wait.
    fn serves(&self, request: &AccessRequest, model_dir: &Path) -> bool {
        // A downloader keeps running after its update has failed, so the directory's lock is checked, too.
        let has_downloader = self.downloader.as_ref().is_some_and(|socket| !is_closed(socket));
        let can_wait = has_downloader && ossc_modeldir::is_locked(model_dir) && !request.loses_library();
        self.files.keys().all(|name| is_present(model_dir, name, can_wait))
    }

    /// Whether at least one file of the model, or its placeholder, is still in the directory.
    ///
    /// Also true if the list of files is unknown, which happens if this user cannot read another user's records.
    fn has_any_file(&self, model_dir: &Path) -> bool {
        self.files.is_empty() || self.files.keys().any(|name| has_entry(model_dir, name))
    }
}

/// Whether the file or its placeholder exists.
fn has_entry(model_dir: &Path, name: &str) -> bool {
    model_dir.join(name).symlink_metadata().is_ok()
}

fn is_present(model_dir: &Path, name: &str, accepts_placeholder: bool) -> bool {
    model_dir.join(name).symlink_metadata().is_ok_and(|file| accepts_placeholder || !file.is_symlink())
}

/// Returns the option of `run` that chooses where the model goes.
///
/// Only a process with the library can read a model from memory. A program that sudo starts loses the library, because
/// sudo removes `LD_PRELOAD`.
fn medium_option(request: &AccessRequest) -> &'static str {
    if request.loses_library() { "--on-disk" } else { "--in-memory" }
}
