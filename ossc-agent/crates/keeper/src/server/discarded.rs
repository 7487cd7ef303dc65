//! Fails open(2) of abandoned, incomplete model files that are still bind-mounted somewhere.
//!
//! If a download ends early, the keeper guards its incomplete files. When the keeper discards such a file, it truncates
//! the file and removes its permissions. But a container may still have the file mounted, and permissions do not stop
//! root. A program that runs as root would open the file and find it empty. So each file gets a fanotify mark, which
//! lets the keeper deny every open(2).
//!
//! Each file is also deleted, so that only its mounts keep it in existence. When the last mount disappears, in whatever
//! namespace, the kernel frees the file and removes its mark. The keeper is done when no mark is left.
//!
//! The marks do not prevent a file system from being unmounted. They belong to a separate fanotify group, which no
//! later download takes over.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use nix::fcntl::{AtFlags, OFlag};
use nix::sys::signalfd::SignalFd;
use nix::sys::stat::{Mode, fstat, fstatat};
use nix::unistd::{UnlinkatFlags, unlinkat};

use crate::files::{answer_events, path_of};
use crate::shutdown::Shutdown;
use ossc_modeldir::INCOMING_DIR;
use ossc_sys::fanotify::{Group, Mark};
use ossc_sys::file::open_beneath;
use ossc_sys::wait;

/// The interval of the keeper's periodic work:
/// - checking whether a file is still in use,
/// - checking whether a keeper service has started,
/// - retrying to hide incomplete files.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The fanotify group that marks the truncated files. It is created when the first file is added.
#[derive(Debug, Default)]
pub(super) struct DiscardedFiles(Option<Group>);

impl DiscardedFiles {
    /// Deletes a truncated file from the model's state directory, and fails every open(2) of the file from now on.
    pub(super) fn add(&mut self, file: &OwnedFd, model_dir: &Path) {
        if let Err(error) = self.try_add(file, model_dir) {
            tracing::warn!(
                event = "emptied_file_unguarded",
                file = ?path_of(file),
                %error,
                "cannot delete or mark an emptied file; root finds it empty where it is mounted"
            );
        }
    }

    fn try_add(&mut self, file: &OwnedFd, model_dir: &Path) -> io::Result<()> {
        // A file without links is deleted already.
        if fstat(file)?.st_nlink > 0 {
            remove_hidden(file, model_dir)?;
        }

        let group = match &mut self.0 {
            Some(group) => group,
            None => self.0.insert(Group::new()?),
        };
        group.mark(Mark::Open, file.as_fd())
    }

    /// The group's descriptor, which is readable while a reader waits.
    pub(super) fn group(&self) -> Option<BorrowedFd<'_>> {
        self.0.as_ref().map(AsFd::as_fd)
    }

    /// Fails the readers that wait.
    pub(super) fn deny_readers(&self) {
        if let Some(group) = &self.0 {
            // No reader is allowed to continue.
            answer_events(group, |_| false);
        }
    }

    /// Fails readers until the files are gone, or until `terminate` announces a shutdown of the container or machine.
    pub(super) fn deny_until_unused(self, terminate: Option<&SignalFd>) {
        let Some(group) = &self.0 else { return };

        // If the marks cannot be read, stop as if none were left.
        while group.has_marks().unwrap_or(false) {
            let polled = wait::readable([self.group(), terminate.map(AsFd::as_fd)], Some(POLL_INTERVAL));
            // Sleep, so that a failing poll does not make this loop spin.
            if polled.is_err() {
                std::thread::sleep(POLL_INTERVAL);
            }
            self.deny_readers();

            // A signal for this process alone is ignored, because other programs could still open the files.
            let got_signal = terminate.is_some_and(take_signal);
            if got_signal && Shutdown::detect() != Shutdown::Process {
                return;
            }
        }
    }
}

/// Removes the name that a file has in the state directory.
///
/// The file may have been opened in another container, where its path is different. So this function looks the file
/// up by the last component of its path, and checks the inode before removing the name.
fn remove_hidden(file: &OwnedFd, model_dir: &Path) -> io::Result<()> {
    let state_dir = ossc_modeldir::state_dir(model_dir)?;
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
    let folder = open_beneath(state_dir.as_fd(), Path::new(INCOMING_DIR), flags, Mode::empty())?;

    let path = path_of(file);
    let name = path.file_name().ok_or(io::ErrorKind::NotFound)?;
    let inode_at_name = fstatat(&folder, name, AtFlags::AT_SYMLINK_NOFOLLOW)?.st_ino;
    if inode_at_name != fstat(file)?.st_ino {
        return Err(io::ErrorKind::NotFound.into());
    }

    Ok(unlinkat(&folder, name, UnlinkatFlags::NoRemoveDir)?)
}

/// Consumes one pending signal. Returns whether there was one.
pub(super) fn take_signal(signals: &SignalFd) -> bool {
    matches!(signals.read_signal(), Ok(Some(_)))
}
