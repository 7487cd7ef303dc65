//! Holds a model's incomplete files open while the process that downloads them restarts.
//!
//! Each incomplete file has a fanotify mark, so that the kernel blocks every access and sends an event. If the agent
//! exits, the keeper passes the files on to the next agent.
//!
//! Each descriptor here was opened before its file was marked, so reads and writes through it send no events. The next
//! agent can therefore write the files without blocking itself.
//!
//! If no agent takes over, the keeper must *withdraw* the files, or programs would read the missing bytes as zeros. The
//! files are first hidden, so that only their names in ossc's state directory remain. This module then makes them
//! unreadable.

use std::collections::HashSet;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::stat::{Mode, fchmod, fstat};
use nix::unistd::ftruncate;

use super::reachability::{self, Reach, Reachability};
use ossc_modeldir::Inode;
use ossc_sys::fanotify::{EventBuffer, Group, MAX_BATCH_EVENTS, Mark, PermissionEvent};
use ossc_sys::{lease, procfs};

pub(super) fn inode_of(fd: &OwnedFd) -> io::Result<Inode> {
    let stat = fstat(fd)?;
    Ok(Inode { dev: stat.st_dev, ino: stat.st_ino })
}

/// Returns the path of an open file, or an empty path if /proc does not show it.
pub(super) fn path_of(fd: &OwnedFd) -> PathBuf {
    procfs::fd_path(fd).read_link().unwrap_or_default()
}

/// The incomplete files, without duplicates.
#[derive(Debug, Default)]
pub(super) struct IncompleteFiles(Vec<(Inode, OwnedFd)>);

impl IncompleteFiles {
    /// Adds a file, unless the list already contains its inode.
    pub(super) fn add(&mut self, fd: OwnedFd) {
        match inode_of(&fd) {
            Ok(inode) => {
                if !self.contains(inode) {
                    self.0.push((inode, fd));
                }
            }
            Err(error) => tracing::error!(
                event = "keeper_file_ignored",
                file = ?path_of(&fd),
                %error,
                "the keeper cannot examine a file, and ignores it; if the agent dies, readers may see holes"
            ),
        }
    }

    fn contains(&self, inode: Inode) -> bool {
        self.0.iter().any(|(known, _)| *known == inode)
    }

    pub(super) fn release(&mut self, inode: Inode) {
        self.0.retain(|(known, _)| *known != inode);
    }

    /// Withdraws each file that no other process has open ([`withdraw`]), and removes it from the list.
    ///
    /// The agent must have exited, and the files must be hidden. `on_emptied` is called for each file that had to be
    /// truncated, while the file still has its fanotify mark.
    pub(super) fn release_unused(
        &mut self,
        group: &Group,
        reachability: &Reachability,
        mut on_emptied: impl FnMut(&OwnedFd, Reach),
    ) {
        let mut released = HashSet::new();
        for (inode, fd) in &self.0 {
            match withdraw(fd, group, reachability) {
                Withdrawal::Pending => continue,
                Withdrawal::Emptied(way) => on_emptied(fd, way),
                Withdrawal::Kept => {}
            }

            // Remove the marks, which would otherwise block the next agent when it opens the file by its hidden name.
            unmark(group, Mark::PreAccess, fd);
            unmark(group, Mark::Open, fd);
            released.insert(*inode);
        }

        // Deny the events that were queued before the marks were removed. The released files must still be in the list
        // for that, because `deny_readers` takes any other file for complete and allows its readers.
        self.deny_readers(group);
        self.0.retain(|(inode, _)| !released.contains(inode));
    }

    /// Fails every reader of these files that waits in the kernel's queue.
    pub(super) fn deny_readers(&self, group: &Group) {
        // Let readers of files that are not in the list continue. Such a file is complete, but its event may have been
        // queued before its mark was removed.
        let is_complete = |inode| !self.contains(inode);
        answer_events(group, |event| inode_of(&event.fd).is_ok_and(is_complete));
    }

    /// Truncates every file, even though programs have it open, and removes the truncated files from the list.
    pub(super) fn truncate(&mut self, group: &Group) {
        // Truncate on other threads, because this thread must stay free to answer events.
        let truncations = self.start_truncating();

        // Each ftruncate(2) sends a fanotify event and waits for the answer. Allow these events of our own threads, and
        // deny the events of readers.
        while truncations.iter().any(|(_, thread)| !thread.is_finished()) {
            answer_events(group, |event| procfs::is_own_thread(event.pid));
            thread::sleep(Duration::from_millis(1));
        }

        for (inode, truncation) in truncations {
            let is_truncated = matches!(truncation.join(), Ok(true));
            if is_truncated {
                self.release(inode);
            }
        }
    }

    /// Starts one thread for each file, which truncates the file and returns whether it succeeded.
    fn start_truncating(&self) -> Vec<(Inode, JoinHandle<bool>)> {
        let mut truncations = Vec::new();
        for (inode, fd) in &self.0 {
            match spawn_truncation(fd) {
                Ok(thread) => truncations.push((*inode, thread)),
                Err(error) => tracing::error!(
                    event = "file_release_failed",
                    %error,
                    "cannot start truncating an incomplete file"
                ),
            }
        }
        truncations
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.0.iter().map(|(_, fd)| fd.as_fd()).collect()
    }
}

/// Starts a thread that truncates a file which a program has open. The thread returns whether it succeeded.
fn spawn_truncation(file: &OwnedFd) -> io::Result<JoinHandle<bool>> {
    let file = file.try_clone()?;

    thread::Builder::new().spawn(move || {
        remove_permissions(&file);
        match ftruncate(&file, 0) {
            Ok(()) => {
                log_truncated(&file, "a program has it open");
                true
            }
            Err(errno) => {
                log_release_failure(&file, &errno.into());
                false
            }
        }
    })
}

/// Result of [`withdraw`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Withdrawal {
    /// The keeper must keep guarding the file, because a program has it open, or because a step has failed.
    Pending,
    /// The file needs no more guarding, and was not truncated. It is complete, or it can only be reached by its
    /// hidden name.
    Kept,
    /// The file was truncated. The `Reach` says how a program might still have reached it, such as through a hard link.
    Emptied(Reach),
}

/// Makes an incomplete file unreadable. Otherwise, after the keeper's exit, a program could read the missing bytes as
/// zeros.
///
/// Removing the file's permissions stops ordinary users, whichever path they use. But permissions do not stop root.
/// So the file is also truncated if there may be a path to it other than its hidden name, such as a bind mount.
pub(super) fn withdraw(file: &OwnedFd, group: &Group, reachability: &Reachability) -> Withdrawal {
    try_withdraw(file, group, reachability).unwrap_or_else(|error| {
        log_release_failure(file, &error);
        Withdrawal::Pending
    })
}

fn try_withdraw(file: &OwnedFd, group: &Group, reachability: &Reachability) -> io::Result<Withdrawal> {
    if reachability::is_complete(file)? {
        return Ok(Withdrawal::Kept);
    }

    remove_permissions(file);
    if lease::is_open_elsewhere(file.as_fd())? {
        return Ok(Withdrawal::Pending);
    }
    let Some(way) = reachability.other_way(file)? else { return Ok(Withdrawal::Kept) };

    // Remove the mark for reads and writes (`PreAccess`) first. Otherwise, ftruncate(2) would send an event and wait
    // for the answer, which only this same thread could give. The mark for open(2) stays.
    unmark(group, Mark::PreAccess, file);
    ftruncate(file, 0)?;
    // The warning says that the file will be fetched again. A deleted file needs no warning, because its download could
    // not have been continued anyway.
    if way != Reach::Deleted {
        log_truncated(file, way.as_str());
    }

    Ok(Withdrawal::Emptied(way))
}

/// Sets the file's mode to 0. The agent that continues the download restores the mode. A failure is only logged,
/// because it must not keep the file from being truncated.
fn remove_permissions(file: &OwnedFd) {
    if let Err(error) = fchmod(file, Mode::empty()) {
        tracing::debug!(
            event = "file_mode_kept",
            file = ?path_of(file),
            %error,
            "cannot change the mode of an incomplete file"
        );
    }
}

/// Answers all events in the kernel's queue. An event is allowed if `is_allowed` returns true, and denied with EIO
/// otherwise.
pub(super) fn answer_events(group: &Group, is_allowed: impl Fn(&PermissionEvent) -> bool) {
    let mut buffer = EventBuffer::new();
    loop {
        // `read` derives the size of an event from the kind of mark. `PreAccess` events are the longest, so the events
        // for open(2) fit too.
        let batch = match group.read(Mark::PreAccess, MAX_BATCH_EVENTS, &mut buffer) {
            Ok(batch) => batch,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => {
                tracing::error!(
                    event = "keeper_read_failed",
                    %error,
                    "the keeper cannot read fanotify events; retrying"
                );
                return;
            }
        };

        for event in batch.filter_map(Result::ok) {
            let answered =
                if is_allowed(&event) { group.allow(&event) } else { group.deny(&event, Errno::EIO) };
            if let Err(error) = answered {
                tracing::error!(
                    event = "reader_answer_failed",
                    %error,
                    pid = event.pid,
                    "cannot answer a reader, which stays held; hint: kill it with SIGKILL"
                );
            }
        }
    }
}

fn log_truncated(file: &OwnedFd, reason: &str) {
    tracing::warn!(
        event = "incomplete_file_truncated",
        file = ?path_of(file),
        way = %reason,
        "incomplete file truncated, because it may still be read; it will be fetched again"
    );
}

fn log_release_failure(file: &OwnedFd, error: &io::Error) {
    tracing::error!(
        event = "file_release_failed",
        file = ?path_of(file),
        %error,
        "cannot check or truncate an incomplete file; the keeper still holds it"
    );
}

/// Removes a mark, if there is one.
fn unmark(group: &Group, mark: Mark, file: &OwnedFd) {
    if let Err(error) = group.unmark(mark, file.as_fd()) {
        tracing::debug!(event = "mark_remove_failed", %error, ?mark, "cannot remove a fanotify mark");
    }
}
