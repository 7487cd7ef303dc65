//! Keeps processes from reading the missing bytes of incomplete files, even if the agent dies.
//!
//! The agent makes a model's files visible while it is still downloading them. An unprotected reader would get zeros.
//! So the [gate](ossc_gate) holds each reader in open(2) or read(2) until the bytes have arrived.
//!
//! The kernel releases all readers when the gate's last descriptor closes. So the [keeper](ossc_keeper) has copies of
//! the descriptors, and systemd can store further copies. The last resort is the [kernel lock](ossc_bpf::lock).
//!
//! These four *holders* are started together before the first file is visible, or taken over together from an agent
//! that died. The keeper receives its copies before the gate watches any file, so the agent is never the only holder of
//! a visible file. Before it exits, the agent asks [`ReaderProtection::is_last_holder`].
//!
//! Each holder covers a different way in which the agent can exit:
//!
//! | holder | what happens to readers | the holder lasts until |
//! |---|---|---|
//! | kernel lock | their reads fail if no process has the fanotify group open | the machine stops |
//! | gate | they wait until their bytes are fetched | the agent exits |
//! | keeper | they wait for the next agent | the takeover deadline passes, or its container ends |
//! | descriptor store of systemd | they wait for the next agent | the unit stops |
//!
//! None of them survives a power loss. For that case, a [`BootRule`] lists the same files.

mod lock;
mod read_only;

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use tokio::sync::watch;

use self::lock::FileLock;
use self::read_only::ReadOnlyPrograms;
use super::boot_rule::BootRule;
use super::learn::AccessLearner;
use super::{Error, service};
use ossc_base::error_chain;
use ossc_config::Config;
use ossc_fetch::Fetcher;
use ossc_gate::{Capacity, Gate, Mode};
use ossc_keeper::{Inherited, Keeper, PendingEvents, Shutdown};
use ossc_load::Destination;
use ossc_modeldir::{File, Inode, ModelFiles};
use ossc_status::StatusCollector;
use ossc_sys::fanotify::Silencer;
use ossc_sys::{privileges, unix_socket};

/// The holders of the readers of incomplete files.
pub(super) struct ReaderProtection {
    gate: Gate,
    lock: Arc<FileLock>,
    keeper: Keeper,
    boot_rule: Arc<BootRule>,
    /// Copies of the descriptors that the service manager keeps.
    fd_store: service::FdStore,
    /// A channel that is closed when the keeper exits or gives up its role.
    keeper_exit: watch::Receiver<()>,
}

impl ReaderProtection {
    /// Makes the gate watch every incomplete file. Returns `None` if all files are complete and no earlier agent left
    /// readers behind.
    pub(super) fn start_if_needed(
        config: &Config,
        model: &ModelFiles,
        fetcher: &Fetcher,
        learner: &Arc<AccessLearner>,
        inherited: Option<Inherited>,
    ) -> Result<Option<Self>, Error> {
        let is_needed = model.files().iter().any(|file| !file.is_complete()) && !is_gate_disabled(config);
        if inherited.is_none() && !is_needed {
            lock::remove_all(model.model_dir());
            return Ok(None);
        }
        Self::start(config, model, fetcher, learner, inherited).map(Some)
    }

    /// Makes the gate watch every incomplete file, and takes over the readers that an earlier agent left.
    pub(super) fn start(
        config: &Config,
        model: &ModelFiles,
        fetcher: &Fetcher,
        learner: &Arc<AccessLearner>,
        inherited: Option<Inherited>,
    ) -> Result<Self, Error> {
        let mode = ossc_gate::probe(model.model_dir())?;
        let capacity = Capacity::for_process()?;
        let is_takeover = inherited.is_some();

        // An agent that gives up hides its incomplete files. If the agent runs in a container, readers in other
        // containers have mounted the directory, and keep that mount when they restart. They would take the remaining
        // files for the whole model. So enable placeholders, which keep the names of the hidden files.
        //
        // The cache of a model hub (`moves_files`) needs no placeholders, because the hub's client fetches the files
        // that the cache lacks.
        if ossc_keeper::is_supervised()
            && !Destination::of(config).moves_files()
            && let Err(error) = ossc_modeldir::enable_placeholders(model.model_dir())
        {
            tracing::warn!(event = "placeholder_failed", %error, "cannot enable placeholder links for hidden files");
        }

        // `Mode::Open` is the gate's mode for kernels and file systems that cannot report the byte range of a read. In
        // that mode, the gate must not block the agent's own reads.
        if mode == Mode::Open && !is_takeover {
            silence(model);
        }

        let files = incomplete_fds(model);
        // `group` is the fanotify group, and `record` lists its unanswered events for the next agent. Without an
        // earlier agent, both are created here.
        let Inherited { socket, group, record, files: inherited_files, pending } = match inherited {
            Some(inherited) => {
                let held = inherited.pending.len();
                tracing::info!(
                    event = "readers_taken_over",
                    waiting = held,
                    held,
                    "took over the readers of an earlier agent"
                );
                inherited
            }
            None => {
                let record = PendingEvents::create().map_err(ossc_keeper::Error::Record)?;
                let group = ossc_gate::new_group()?;
                Inherited { socket: None, group, record, files: Vec::new(), pending: Vec::new() }
            }
        };

        let stale = stale_files(model, inherited_files);
        let stale_inodes: Vec<Inode> = stale.iter().map(|(inode, _)| *inode).collect();
        let settings = keeper_settings(config, model.model_dir());
        let gate_fds = ossc_keeper::GateFds::new(&group, &record)?;
        let keeper = Keeper::adopt_or_start(settings, socket, gate_fds, &files, stale)?;
        tracing::info!(event = "gate_chosen", %mode, "gate chosen");

        // Under systemd, store further copies of the descriptors.
        let fd_store = service::store_fds(model.model_dir(), group.as_fd(), record.as_fd(), model);

        // The learner observes which bytes the readers access.
        let learner = Arc::clone(learner);
        let observer = move |access| learner.on_gate_access(access);
        let lock_group = group.as_fd().try_clone_to_owned();
        let lock_group = lock_group.map_err(ossc_sys::Error::context("duplicate a descriptor"))?;
        let programs = ReadOnlyPrograms::new(&config.state_dir);
        let lock = FileLock::new(model.model_dir(), lock_group, mode, programs);

        let start_gate = || -> Result<_, Error> {
            let gate = Gate::start(mode, capacity, group, record, fetcher.clone(), observer)?;
            let (complete, incomplete): (Vec<_>, Vec<_>) =
                model.files().iter().partition(|file| file.is_complete());
            lock.add_incomplete(incomplete.iter().copied().filter(|file| file.lacks_bytes()));
            for file in incomplete {
                // The wrapper consults the kernel lock whenever the gate asks about the file.
                gate.gate_file(lock.wrap(file))?;
            }
            // This agent now guards the files, so the kernel locks of earlier agents can go.
            lock.remove_earlier();

            // An agent that died may have left its fanotify mark on a file that it completed.
            for file in complete {
                gate.release(&**file);
            }
            // Files of another version will never be completed, so their readers must fail instead of waiting.
            for inode in stale_inodes {
                gate.reject_file(inode);
            }

            gate.start_listening(pending);
            Ok((gate, watch_keeper(&keeper)?))
        };

        match start_gate() {
            Ok((gate, keeper_exit)) => {
                let boot_rule = Arc::new(BootRule::new(model.model_dir()));
                boot_rule.add(model.files().iter().filter(|file| file.lacks_bytes()));
                Ok(Self { gate, lock, keeper, boot_rule, fd_store, keeper_exit })
            }
            Err(error) => {
                // No incomplete file is visible yet, so a newly started keeper has no readers. Stop it, or it would
                // wait for another agent.
                if !is_takeover {
                    lock.remove();
                    for file in model.files() {
                        keeper.release(file.inode());
                        fd_store.release(file.inode());
                    }
                    fd_store.release_group();
                    keeper.shutdown(&[]);
                }
                Err(error)
            }
        }
    }

    pub(super) fn gate(&self) -> &Gate {
        &self.gate
    }

    /// Adds the gate and the kernel lock to the status.
    pub(super) fn show(&self, view: &StatusCollector) {
        view.set_gate(self.gate.mode().to_string(), self.gate.metrics(), self.lock.status());
    }

    /// Prepares the eviction of a complete file, which frees its bytes. From now on the file's readers are held, even
    /// if this process dies.
    pub(super) fn hold(&self, file: &Arc<File>) -> Result<(), Error> {
        self.lock.add_complete(file);
        // After a failure the file is still complete, so its readers need not wait.
        if let Err(error) = self.gate.gate_file(self.lock.wrap(file)) {
            self.release(file);
            return Err(error.into());
        }
        if let Err(error) = self.keeper.hold(file.fd()) {
            self.release(file);
            return Err(error.into());
        }

        self.fd_store.hold(file);
        self.boot_rule.add([file]);
        Ok(())
    }

    /// Releases the readers of a complete file.
    pub(super) fn release(&self, file: &File) {
        // The order matters. The kernel lock must release the file before the gate lets the readers continue. The
        // keeper may release the file only after the gate has removed its fanotify mark.
        self.lock.release(file);
        self.gate.release(file);
        self.keeper.release(file.inode());
        self.fd_store.release(file.inode());
        self.boot_rule.release(file);
    }

    /// Releases all complete files. The event loop may not have handled the completion of the last files yet.
    fn release_complete(&self, model: &ModelFiles) {
        for file in model.files() {
            if file.is_complete() {
                self.release(file);
            }
        }
    }

    /// Waits until the keeper exits or gives up its role. Cancel safe.
    ///
    /// After the keeper has ended, each call returns at once until the keeper is replaced.
    pub(super) async fn keeper_ended(&self) {
        // Nothing is ever sent on this channel. `changed` fails when the channel is closed.
        while self.keeper_exit.clone().changed().await.is_ok() {}
    }

    /// Replaces the keeper with a new one. Returns whether the new keeper acknowledged the readers.
    pub(super) fn replace_keeper(&mut self, model: &ModelFiles) -> bool {
        if self.keeper.has_exited() {
            tracing::error!(
                event = "keeper_missing",
                "no keeper is running; until a new one starts, readers are not protected if the agent crashes"
            );
        }

        let replaced = self.keeper.replace(&incomplete_fds(model)).map_err(Error::from);
        match replaced.and_then(|()| watch_keeper(&self.keeper)) {
            Ok(keeper_exit) => {
                tracing::info!(event = "keeper_restarted", "keeper restarted");
                self.keeper_exit = keeper_exit;
                true
            }
            Err(error) => {
                let error = error_chain(&error);
                tracing::error!(event = "keeper_restart_failed", error, "cannot start a new keeper");
                false
            }
        }
    }

    /// Whether the readers would be left without a holder when the agent exits.
    ///
    /// `shutdown` says what else is stopping along with the agent, and so whether the keeper survives.
    ///
    /// If the result is true, the agent must hide the incomplete files and fail their readers before it exits. If it is
    /// false, a keeper has just confirmed that it holds the readers. This function first replaces a keeper that has
    /// died or resigned.
    pub(super) fn is_last_holder(&mut self, model: &ModelFiles, shutdown: Shutdown) -> bool {
        let has_keeper = self.confirm_keeper(model, shutdown);
        let is_outlived = has_keeper && self.keeper.outlives(shutdown);
        !is_outlived
    }

    /// Asks the keeper to confirm that it holds the readers, and replaces it otherwise. Returns whether a keeper holds
    /// the readers afterwards.
    fn confirm_keeper(&mut self, model: &ModelFiles, shutdown: Shutdown) -> bool {
        self.keeper.confirm(shutdown) || self.replace_keeper(model)
    }

    /// Releases resources that are no longer needed. Call this every few seconds. `is_complete` means that all files
    /// are complete.
    pub(super) fn maintain(&mut self, is_complete: bool) {
        // Log and remember the programs that tried to map an incomplete file and were refused.
        self.lock.check_mappings();
        let boot_rule = Arc::clone(&self.boot_rule);
        tokio::task::spawn_blocking(move || boot_rule.remove_synced());
        self.keeper.release_unused_files();
        if is_complete && !self.keeper.has_stale_files() {
            self.fd_store.release_group();
        }
    }

    /// Hands the held readers and all future readers over to the keeper, which holds them for the next agent for up to
    /// `deadline`. The agent must not be the last holder.
    pub(super) fn hand_over_readers(self, model: &ModelFiles, deadline: Duration) {
        self.release_complete(model);
        self.boot_rule.freeze();
        self.gate.detach();
        self.keeper.announce_exit(deadline);
        drop(self.keeper);
    }

    /// Tells the keeper to hold the readers for up to `deadline`, while this process re-executes itself.
    pub(super) fn announce_restart(self, deadline: Duration) {
        self.keeper.announce_exit(deadline);
        // Dropping the gate would fail the held readers.
        std::mem::forget(self);
    }

    /// Fails the waiting readers, and tells the keeper to fail future readers. Incomplete files must be hidden already.
    pub(super) fn shut_down(mut self, model: &ModelFiles) {
        self.release_complete(model);
        self.boot_rule.freeze();

        let files = incomplete_fds(model);
        if !files.is_empty() || self.keeper.has_stale_files() {
            self.confirm_keeper(model, Shutdown::detect());
        }

        drop(self.gate);
        drop(self.lock);
        self.keeper.shutdown(&files);
    }

    /// Stops the gate and a new keeper after a failed start, and removes the keeper's socket.
    pub(super) fn abort(self) {
        self.lock.remove();
        drop(self.gate);
        drop(self.lock);
        self.keeper.shutdown(&[]);
    }
}

/// Makes the agent's own descriptors of incomplete files silent, which means that they cause no fanotify events.
///
/// The gate can then block the reads of other processes, while this process still reads the files freely. Call this
/// function before the keeper receives copies of the descriptors. If the descriptors cannot be made silent, the gate
/// blocks only open(2), and not read(2).
fn silence(model: &ModelFiles) {
    let mut files = model.files().iter().filter(|file| !file.is_complete());
    let result =
        Silencer::new().and_then(|mut silencer| files.try_for_each(|file| silencer.silence(file.fd())));
    if let Err(error) = result {
        tracing::debug!(event = "descriptors_not_silenced", %error, "cannot exempt the agent's own file descriptors from fanotify events");
    }
}

/// The descriptors of the files that still lack bytes.
fn incomplete_fds(model: &ModelFiles) -> Vec<BorrowedFd<'_>> {
    model.files().iter().filter(|file| file.lacks_bytes()).map(|file| file.fd()).collect()
}

/// The inherited files that are not in the load, because they belong to another version of the model.
fn stale_files(model: &ModelFiles, inherited: Vec<(Inode, OwnedFd)>) -> Vec<(Inode, OwnedFd)> {
    inherited
        .into_iter()
        .filter(|(inode, _)| model.files().iter().all(|file| file.inode() != *inode))
        .collect()
}

fn keeper_settings(config: &Config, model_dir: &Path) -> ossc_keeper::Settings {
    let mut arguments: Vec<OsString> = vec!["--model-dir".into(), absolute(model_dir).into()];
    for (flag, value) in [
        ("--log-level", config.log.level.to_possible_value()),
        ("--log-format", config.log.format.to_possible_value()),
    ] {
        if let Some(value) = value {
            arguments.extend([flag.into(), value.get_name().into()]);
        }
    }

    if let Some(path) = &config.log.path {
        arguments.extend(["--log-path".into(), absolute(path).into()]);
    }

    ossc_keeper::Settings {
        model_dir: model_dir.to_owned(),
        deadline: config.agent.takeover_deadline,
        arguments,
    }
}

/// Makes a path absolute, because the keeper runs in another working directory.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Creates a channel that is closed when the keeper exits or resigns.
///
/// A thread watches the keeper's socket, because registering a blocking socket with tokio would need `unsafe` code.
fn watch_keeper(keeper: &Keeper) -> Result<watch::Receiver<()>, Error> {
    let watch = || -> io::Result<_> {
        let socket = keeper.socket().try_clone_to_owned()?;
        let (running, exit) = watch::channel(());
        privileges::spawn("ossc-keeper", privileges::NONE, move || {
            unix_socket::wait_for_end_of_file(socket.as_fd());
            drop(running);
        })?;
        Ok(exit)
    };
    Ok(watch().map_err(ossc_sys::Error::context("watch the keeper"))?)
}

/// Whether a test disabled the gate, to check that readers see holes without it.
#[cfg(debug_assertions)]
pub(super) fn is_gate_disabled(config: &Config) -> bool {
    config.agent.is_gate_disabled
}

/// A release build cannot disable the gate.
#[cfg(not(debug_assertions))]
pub(super) fn is_gate_disabled(_config: &Config) -> bool {
    false
}
