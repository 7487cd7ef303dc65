//! Integrates the agent with a service manager such as systemd.
//!
//! Readers stay held only as long as some process keeps the [gate](ossc_gate)'s fanotify descriptor open. The
//! [keeper](ossc_keeper) has a copy in case the agent dies.
//!
//! The service manager stores another copy (`FDSTORE=1`), so readers stay blocked for a limited time even if both
//! processes die. The agent also reports its progress to the manager. `ossc_sys::systemd` implements the protocol.
//!
//! The manager stores each descriptor under a name:
//! - `ossc-group-DEV-INO` is the fanotify group. The numbers are the device and inode of the model directory.
//! - `ossc-record` is the [record](ossc_keeper::PendingEvents) of the fanotify events that are not answered yet.
//! - `ossc-file-DEV-INO` is an incomplete file, with its own device and inode.
//!
//! The group and the record are enough to keep readers blocked. The manager stores only a limited number of
//! descriptors, so the next agent reopens the files that were not stored.

use std::cell::Cell;
use std::future::Future;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, Instant};
use std::{fs, io};

use ossc_base::ByteSize;
use ossc_config::Config;
use ossc_fetch::LoadProgress;
use ossc_keeper::RestoredFds;
use ossc_modeldir::{File, Inode, ModelFiles};
use ossc_sys::{process, systemd};

const GROUP: &str = "ossc-group";
const RECORD: &str = "ossc-record";
const FILE: &str = "ossc-file";

/// Environment variable that a service manager sets (sd_notify(3)).
const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";
/// Interval of status lines for the manager.
const STATUS_EVERY: Duration = Duration::from_secs(1);
/// The number of watchdog pings that are sent within one watchdog timeout of the manager.
const WATCHDOG_PINGS: u32 = 3;
/// The interval at which a starting agent asks the manager for more time. It needs that time because the listing of a
/// large model and its retries may take minutes.
const EXTEND_EVERY: Duration = Duration::from_secs(10);
/// The additional time that a starting agent asks for.
const EXTENSION: Duration = Duration::from_secs(60);
/// The time that the agent asks for when it shuts down. It covers the wait for blocks in flight, and the writing of the
/// progress records to the disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Descriptors that the manager stored and passed to this process.
///
/// The string is the name of the group's descriptor, which identifies the model directory.
#[derive(Debug)]
pub struct ListenFds(io::Result<Option<(String, RestoredFds)>>);

impl ListenFds {
    /// Takes ownership of the descriptors that the manager passed.
    ///
    /// Call this before anything else opens descriptors. The pending events of blocked readers refer to descriptor
    /// numbers, which other code must not take.
    #[must_use]
    pub fn take() -> Self {
        Self(take_listen_fds())
    }

    /// No descriptors.
    #[must_use]
    pub fn none() -> Self {
        Self(Ok(None))
    }

    /// Returns the stored descriptors if they belong to this model directory.
    ///
    /// The descriptors of another directory stay open in this process and stay stored in the manager, so that the
    /// readers of that directory stay blocked.
    pub(super) fn for_model_dir(self, model_dir: &Path) -> Option<RestoredFds> {
        match self.0 {
            Ok(None) => None,
            Ok(Some((name, restored))) if group_name(model_dir).is_ok_and(|own| own == name) => {
                tracing::info!(
                    event = "stored_fds_received",
                    files = restored.files.len(),
                    "received the descriptors that hold readers from the service manager"
                );
                Some(restored)
            }
            Ok(Some((name, restored))) => {
                tracing::error!(
                    event = "stored_fds_foreign",
                    name,
                    "the service manager stored descriptors of another model directory, whose readers stay held; \
                     hint: start an agent for that directory in this unit again, or stop the unit"
                );
                // Leak the descriptors on purpose, so that they stay open.
                std::mem::forget(restored);
                None
            }
            Err(error) => {
                tracing::error!(
                    event = "stored_fds_unusable",
                    %error,
                    "cannot use the descriptors that the service manager stored; the load starts without them"
                );
                None
            }
        }
    }
}

fn take_listen_fds() -> io::Result<Option<(String, RestoredFds)>> {
    let (numbers, names): (Vec<_>, Vec<_>) = systemd::listen_fds()?.into_iter().unzip();
    let mut group = None;
    let mut record = None;
    let mut files = Vec::new();

    for (fd, name) in process::take_inherited_fds(&numbers)?.into_iter().zip(names) {
        match name.as_str() {
            RECORD => record = Some(fd),
            name if name.starts_with(GROUP) => group = Some((name.to_owned(), fd)),
            name if name.starts_with(FILE) => files.push(fd),
            // A socket that the unit passes for another purpose.
            _ => {}
        }
    }

    let (Some((name, group)), Some(record)) = (group, record) else { return Ok(None) };
    // Renumber the descriptors, so that none has a number that a blocked reader's event refers to.
    Ok(Some((name, RestoredFds { group, record, files }.relocate_fds()?)))
}

/// The descriptors that the manager stores.
#[derive(Debug)]
pub(super) struct FdStore {
    /// The name of the group's descriptor, and duplicates of the group and the record. `None` if they cannot be stored.
    group: Option<(String, OwnedFd, OwnedFd)>,
    /// Whether the manager currently stores the group and the record.
    is_group_held: Cell<bool>,
}

/// Stores in the manager the descriptors that keep readers blocked.
///
/// Call this before fanotify watches any file, so that no reader is ever blocked without this protection.
pub(super) fn store_fds(
    model_dir: &Path,
    group: BorrowedFd<'_>,
    record: BorrowedFd<'_>,
    model: &ModelFiles,
) -> FdStore {
    let duplicate =
        || Ok((group_name(model_dir)?, group.try_clone_to_owned()?, record.try_clone_to_owned()?));
    let log_failure = |error: &io::Error| {
        tracing::warn!(
            event = "fd_store_failed",
            %error,
            "cannot store descriptors in the service manager; readers are unprotected if agent and keeper both die"
        );
    };
    let fd_store =
        FdStore { group: duplicate().inspect_err(log_failure).ok(), is_group_held: Cell::new(false) };

    fd_store.hold_group();
    for file in model.files() {
        if file.lacks_bytes() {
            fd_store.hold(file);
        }
    }
    fd_store
}

impl FdStore {
    /// Stores the group and the record in the manager, unless they are stored already.
    fn hold_group(&self) {
        if let Some((name, group, record)) = &self.group
            && !self.is_group_held.get()
        {
            systemd::store_fd(name, group.as_fd());
            systemd::store_fd(RECORD, record.as_fd());
            self.is_group_held.set(true);
        }
    }

    /// Stores the descriptor of an incomplete file, or of a file whose bytes are about to be evicted to free their
    /// space.
    pub(super) fn hold(&self, file: &File) {
        self.hold_group();
        if self.is_group_held.get() {
            systemd::store_fd(&file_name(file.inode()), file.fd());
        }
    }

    /// Removes the descriptor of a file that is complete.
    pub(super) fn release(&self, inode: Inode) {
        systemd::remove_fd(&file_name(inode));
    }

    /// Removes the group and the record from the manager. Call this when no file is left whose readers must be blocked.
    pub(super) fn release_group(&self) {
        if let Some((name, ..)) = &self.group
            && self.is_group_held.get()
        {
            systemd::remove_fd(name);
            systemd::remove_fd(RECORD);
            self.is_group_held.set(false);
        }
    }
}

fn group_name(model_dir: &Path) -> io::Result<String> {
    let metadata = fs::metadata(model_dir)?;
    Ok(format!("{GROUP}-{}-{}", metadata.dev(), metadata.ino()))
}

fn file_name(inode: Inode) -> String {
    format!("{FILE}-{}-{}", inode.dev, inode.ino)
}

/// Whether a service manager or a supervisor runs this agent, and no user is waiting for it to finish.
///
/// This matters if the network is not up yet. A service then waits for the network, whereas any other agent exits with
/// an error.
pub(super) fn is_service(config: &Config) -> bool {
    let is_user_waiting = config.agent.exit_when_complete || !config.command.is_empty();
    !is_user_waiting && (std::env::var_os(NOTIFY_SOCKET).is_some() || ossc_keeper::is_supervised())
}

/// Waits until `start` is done, and meanwhile asks the manager for more time.
pub(super) async fn extend_start_timeout<T>(start: impl Future<Output = T>) -> T {
    let mut start = pin!(start);
    let mut extend = tokio::time::interval(EXTEND_EVERY);
    loop {
        tokio::select! {
            biased;
            result = &mut start => return result,
            _ = extend.tick() => systemd::extend_timeout(EXTENSION),
        }
    }
}

/// Sends status lines and watchdog pings to the manager.
#[derive(Debug)]
pub(super) struct ServiceNotifier {
    /// Interval of watchdog pings; `None` if the watchdog is off.
    watchdog_interval: Option<Duration>,
    last_watchdog_ping: Instant,
    last_status: Instant,
    /// The status line that was sent last. An unchanged line is not sent again.
    status: String,
}

impl ServiceNotifier {
    /// Reports that the service is ready: the files are visible, and a reader of missing bytes is blocked until they
    /// arrive.
    pub(super) fn ready(progress: &LoadProgress) -> Self {
        let status = status_text(progress);
        systemd::ready(&status);

        let now = Instant::now();
        let watchdog_interval = systemd::watchdog_timeout().map(|timeout| timeout / WATCHDOG_PINGS);
        Self { watchdog_interval, last_watchdog_ping: now, last_status: now, status }
    }

    /// Sends the messages that are due.
    ///
    /// The agent's main loop calls this several times a second, so the watchdog pings prove that this loop is running.
    pub(super) fn tick(&mut self, progress: &LoadProgress) {
        let now = Instant::now();
        let since_ping = now.duration_since(self.last_watchdog_ping);
        if self.watchdog_interval.is_some_and(|interval| since_ping >= interval) {
            self.last_watchdog_ping = now;
            systemd::notify_watchdog();
        }

        if now.duration_since(self.last_status) >= STATUS_EVERY {
            self.last_status = now;
            let status = status_text(progress);
            if status != self.status {
                systemd::status(&status);
                self.status = status;
            }
        }
    }

    /// Reports that the agent shuts down.
    pub(super) fn stopping() {
        systemd::stopping(STOP_TIMEOUT);
    }
}

fn status_text(progress: &LoadProgress) -> String {
    let LoadProgress { ready, total, files, held, .. } = *progress;
    if files.is_load_complete() {
        let evicted = if files.evicted > 0 { format!(", {} evicted", files.evicted) } else { String::new() };
        return format!("complete: {} files, {}{evicted}", files.total, ByteSize(total));
    }

    // A model of zero bytes counts as 100 %.
    let percent = ready.saturating_mul(100).checked_div(total).unwrap_or(100);
    let ready = ByteSize(ready);
    let total = ByteSize(total);
    format!(
        "loading: {ready} of {total} ({percent} %), {} of {} files, {held} readers waiting",
        files.complete, files.total
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_text_shows_progress_and_evicted_files() {
        let files = |complete, evicted| ossc_fetch::FileCounts { total: 3, complete, evicted };
        let progress = LoadProgress {
            ready: 512 << 20,
            total: 2 << 30,
            files: files(1, 0),
            held: 4,
            ..LoadProgress::default()
        };
        let text = "loading: 512.0 MiB of 2.0 GiB (25 %), 1 of 3 files, 4 readers waiting";
        assert_eq!(status_text(&progress), text);
        let done = LoadProgress { ready: 2 << 30, files: files(3, 0), held: 0, ..progress };
        assert_eq!(status_text(&done), "complete: 3 files, 2.0 GiB");
        let evicted = LoadProgress { files: files(2, 1), ..done };
        assert_eq!(status_text(&evicted), "complete: 3 files, 2.0 GiB, 1 evicted");
        let empty = LoadProgress { total: 0, ready: 0, ..progress };
        assert!(status_text(&empty).contains("(100 %)"));
    }
}
