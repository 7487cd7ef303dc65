//! Tests which kind of fanotify event can block readers on this machine.
//!
//! The agent marks each incomplete file with fanotify. The kernel then holds a reader of the file until the agent
//! answers the reader's event. Newer kernels can hold single reads with *pre-content* events, whereas older kernels
//! can only hold open(2). This module tests each feature on a temporary file, and never relies on the kernel's version
//! number.
//!
//! The agent calls `probe` once at startup, and the command `ossc-agent doctor` calls `probe_kernel`. Both functions
//! take a directory on the same file system as `MODEL_DIR`. They leave no files behind, and their errors say which
//! feature or privilege is missing.

use std::fs::{File, OpenOptions};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::thread::{self, Scope};
use std::{fmt, io};

use nix::errno::Errno;
use nix::sys::eventfd::{EfdFlags, EventFd};

use super::Error;
use super::visibility::HiddenReaders;
use ossc_base::ByteRange;
use ossc_sys::fanotify::{EventBuffer, EventRange, Group, Mark, map_and_unmap};
use ossc_sys::procfs::fd_path;
use ossc_sys::wait;

/// The system calls in which readers wait for missing bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Each read and each mmap waits for its bytes (Linux >= 6.14 on ext4, xfs, btrfs).
    PreContent {
        /// Whether the byte ranges in events are reliable.
        ranges: RangeAccuracy,
    },
    /// open(2) waits for the whole file.
    Open,
}

/// Accuracy of the byte ranges in events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RangeAccuracy {
    /// The range in the event is the range of the call.
    Exact,
    /// The kernel reports no range, or a wrong range for mappings, so every access waits for the whole file.
    ///
    /// Linux 6.14 to 6.17 report the wrong range, unless they contain the commit "fsnotify: pass correct offset to
    /// fsnotify_mmap_perm()".
    WholeFile,
}

impl Mode {
    /// The kind of fanotify mark that an incomplete file gets in this mode.
    pub(super) fn mark(self) -> Mark {
        match self {
            Self::PreContent { .. } => Mark::OpenAndPreAccess,
            Self::Open => Mark::Open,
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::PreContent { ranges: RangeAccuracy::Exact } => "pre-content",
            Self::PreContent { ranges: RangeAccuracy::WholeFile } => "pre-content (whole files)",
            Self::Open => "open",
        })
    }
}

/// Offset of the test mapping. It is not 0, to detect a kernel that drops the offset.
const MAP_OFFSET: u64 = 8 << 20;
/// Length of the test mapping: several pages.
const MAP_LEN: u64 = 64 << 10;

/// Returns the best mode for files in `dir`, given the privileges of this process.
///
/// In pre-content mode, mmap(2) must wait for the whole file, and a read only for its own bytes. The events of both
/// calls look alike, so the agent looks up each reader's system call in /proc. If it lacks the permission for that, it
/// falls back to `Mode::Open`.
pub fn probe(dir: &Path) -> Result<Mode, Error> {
    let mode = probe_kernel(dir)?;
    let why_readers_are_hidden = HiddenReaders::find();
    match why_readers_are_hidden {
        // The agent cannot see the programs outside of its pid namespace. But the module `opener` makes just those
        // programs wait in open(2). The programs inside the namespace can still use the best mode.
        None | Some(HiddenReaders::PidNamespace) => Ok(mode),
        // The kernel only supports `Mode::Open` anyway, so the missing permission costs nothing and needs no warning.
        Some(_) if mode == Mode::Open => Ok(mode),
        Some(hidden) => {
            tracing::warn!(
                event = "readers_hidden",
                reason = %hidden,
                "open(2) waits for the whole file; hint: {}",
                hidden.advice()
            );
            Ok(Mode::Open)
        }
    }
}

/// The best mode that kernel and file system support for files in `dir`.
pub fn probe_kernel(dir: &Path) -> Result<Mode, Error> {
    let scratch = scratch_file(dir)?;
    if let Some(mode) = probe_pre_content(&scratch, dir)? {
        return Ok(mode);
    }

    match new_group()?.mark(Mark::Open, scratch.as_fd()) {
        Ok(()) => Ok(Mode::Open),
        Err(source) => Err(Error::UnsupportedFileSystem { dir: dir.to_owned(), source }),
    }
}

/// Tries a pre-content mark on `scratch`. Returns `None` if the kernel rejects the mark, or sends no event for mmap(2).
fn probe_pre_content(scratch: &File, dir: &Path) -> Result<Option<Mode>, Error> {
    let group = new_group()?;
    if let Err(error) = group.mark(Mark::PreAccess, scratch.as_fd()) {
        tracing::debug!(
            event = "pre_content_unsupported",
            %error,
            "kernel or file system rejects FAN_PRE_ACCESS marks; trying to hold readers in open(2)"
        );
        return Ok(None);
    }

    let event_ranges = collect_mmap_events(scratch, group)
        .map_err(|source| Error::Scratch { dir: dir.to_owned(), source })?;
    let Some(ranges) = range_accuracy(&event_ranges) else {
        tracing::warn!(
            event = "pre_content_unusable",
            "mmap(2) sends no events despite a FAN_PRE_ACCESS mark; trying to hold readers in open(2)"
        );
        return Ok(None);
    };

    Ok(Some(Mode::PreContent { ranges }))
}

/// Creates a fanotify group, or returns an error that names what is missing.
///
/// The agent calls this function unless it inherits the group of an earlier agent from a keeper.
pub fn new_group() -> Result<Group, Error> {
    Group::new().map_err(|error| match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::EPERM) => Error::NotPrivileged,
        Some(Errno::ENOSYS | Errno::EINVAL) => Error::UnsupportedKernel(error),
        _ => Error::Group(error),
    })
}

/// Returns how accurate the ranges in the events of the test mapping are. Returns `None` if there was no event, which
/// means that mmap(2) cannot be blocked.
fn range_accuracy(event_ranges: &[Option<EventRange>]) -> Option<RangeAccuracy> {
    let exact = Some(EventRange { offset: MAP_OFFSET, count: MAP_LEN });
    match event_ranges {
        [] => None,
        ranges if ranges.iter().all(|range| *range == exact) => Some(RangeAccuracy::Exact),
        _ => Some(RangeAccuracy::WholeFile),
    }
}

/// Creates a sparse file without a name, so that it cannot be left behind.
pub(super) fn scratch_file(dir: &Path) -> Result<File, Error> {
    let create = || {
        let file =
            OpenOptions::new().read(true).write(true).custom_flags(libc::O_TMPFILE).mode(0o600).open(dir)?;
        file.set_len(MAP_OFFSET + MAP_LEN)?;
        Ok(file)
    };
    create().map_err(|source| Error::Scratch { dir: dir.to_owned(), source })
}

/// Maps the marked file in a helper thread, allows each event, and returns the ranges of the events.
///
/// The kernel sends the event before it locks the address space (`vm_mmap_pgoff`). So one thread of this process can
/// wait in mmap(2) while another thread answers the event.
fn collect_mmap_events(file: &File, group: Group) -> io::Result<Vec<Option<EventRange>>> {
    // Open the file again, because only descriptors that are opened after the mark send events. `file` was opened
    // before the mark.
    let reader = File::open(fd_path(file))?;
    let mapped = EventFd::from_flags(EfdFlags::EFD_CLOEXEC)?;

    thread::scope(|scope| {
        let mapping_thread = scope.spawn(|| {
            let outcome = map_and_unmap(reader.as_fd(), ByteRange::new(MAP_OFFSET, MAP_OFFSET + MAP_LEN));
            mapped.write(1)?;
            outcome
        });
        let collected_ranges = allow_and_collect(&group, &mapped);

        // Closing the group releases the mapping thread, even if an error left its event unanswered. Closing a group
        // takes about 18 ms, because the kernel waits until none of its code still uses the group's marks (a grace
        // period). To avoid that delay, close it on a detached thread. If that thread cannot be spawned, its closure
        // is dropped here, which closes the group too.
        let close_group = move || drop(group);
        thread::Builder::new().spawn(close_group).ok();

        // An error of the mapping takes precedence over an error from collecting its events.
        let mapping_result =
            mapping_thread.join().map_err(|_| io::Error::other("the mapping thread panicked"))?;
        mapping_result?;
        collected_ranges
    })
}

/// Allows every event until the mapping thread signals through `mapped` that it has finished. Returns the ranges of the
/// events.
fn allow_and_collect(group: &Group, mapped: &EventFd) -> io::Result<Vec<Option<EventRange>>> {
    let mut buffer = EventBuffer::new();
    let mut ranges = Vec::new();
    loop {
        let [_, is_mapped] = wait::readable([Some(group.as_fd()), Some(mapped.as_fd())], None)?;
        // Read one event at a time. Stop when no event is left and the mapping thread has finished.
        match group.read(Mark::PreAccess, 1, &mut buffer) {
            Ok(batch) => {
                for event in batch {
                    let event = event.map_err(io::Error::other)?;
                    group.allow(&event)?;
                    ranges.push(event.range);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && is_mapped => return Ok(ranges),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

/// Tests for a kernel bug that lets readers open a marked file without being blocked. Uses an unnamed file in `dir`.
///
/// The bug occurs if a reader is blocked while an unrelated fanotify group has a mark on the same mount or file
/// system. When that group removes its mark, the kernel keeps the removed mark in its list for as long as the reader
/// is blocked. Kernels without the fix for CVE-2026-46150 then send no event for later readers, and let them continue
/// (`fsnotify_prepare_user_wait`, fs/notify/mark.c).
pub fn drops_events_on_unmark(dir: &Path) -> Result<bool, Error> {
    let scratch = scratch_file(dir)?;
    let group = new_group()?;
    let unrelated_group = Group::for_notifications().map_err(Error::Group)?;

    let result = thread::scope(|scope| {
        let result = passes_after_removal(scope, &scratch, &group, &unrelated_group);
        // Closing the group releases the reader threads, even after an error, so that the scope can end.
        drop(group);
        result
    });
    result.map_err(|source| Error::Scratch { dir: dir.to_owned(), source })
}

/// Blocks one reader of `file` and removes the mark of `unrelated_group`. Returns whether a second reader can then open
/// the file without an event to `group`.
fn passes_after_removal<'scope>(
    scope: &'scope Scope<'scope, '_>,
    file: &File,
    group: &Group,
    unrelated_group: &Group,
) -> io::Result<bool> {
    let path = fd_path(file);
    group.mark(Mark::Open, file.as_fd())?;
    unrelated_group.watch_mount(file.as_fd())?;

    // The first reader stays held, because its event is read but not answered.
    let first_path = path.clone();
    scope.spawn(move || File::open(first_path).map(drop));
    wait::readable([Some(group.as_fd())], None)?;
    let mut buffer = EventBuffer::new();
    let first_reader_events: Vec<_> = group.read(Mark::Open, 1, &mut buffer)?.collect();

    unrelated_group.unwatch_mount(file.as_fd())?;

    // The second reader either sends an event, or returns from open(2) and signals `passed`.
    let passed = EventFd::from_flags(EfdFlags::EFD_CLOEXEC)?;
    // The thread signals through a duplicate of the eventfd, by writing the number 1 to it.
    let passed_writer = passed.as_fd().try_clone_to_owned()?;
    scope.spawn(move || {
        let opened = File::open(path);
        nix::unistd::write(passed_writer, &1_u64.to_ne_bytes())?;
        opened.map(drop)
    });
    let [is_second_held, _] = wait::readable([Some(group.as_fd()), Some(passed.as_fd())], None)?;

    // The first reader's event had to stay open until the test was over.
    drop(first_reader_events);
    Ok(!is_second_held)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mapping_is_trusted_only_when_reported_exactly() {
        let span = |offset, count| Some(EventRange { offset, count });
        let len = MAP_LEN;
        for (name, spans, ranges) in [
            ("exact", vec![span(MAP_OFFSET, len)], Some(RangeAccuracy::Exact)),
            ("offset dropped", vec![span(0, len)], Some(RangeAccuracy::WholeFile)),
            ("no range", vec![None], Some(RangeAccuracy::WholeFile)),
            ("to the end of the file", vec![span(MAP_OFFSET, 0)], Some(RangeAccuracy::WholeFile)),
            ("one of two", vec![span(MAP_OFFSET, len), None], Some(RangeAccuracy::WholeFile)),
            ("no event", vec![], None),
        ] {
            assert_eq!(range_accuracy(&spans), ranges, "{name}");
        }
    }
}
