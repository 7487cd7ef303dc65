//! Detects by trial how readers can be held on this machine. Kernel versions are never consulted.
//!
//! The agent calls `probe` once at startup, and the doctor calls `probe_kernel`. Both take a directory on the file
//! system of `MODEL_DIR`. They leave nothing behind, and their errors name what is missing.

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

/// How readers are held.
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
    /// The kernel reports no range, or a wrong one for mappings (Linux 6.14 to 6.17 before "fsnotify: pass correct
    /// offset to fsnotify_mmap_perm()"): every event means the whole file.
    WholeFile,
}

impl Mode {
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

/// The best mode for files in `dir` with the privileges of this process.
pub fn probe(dir: &Path) -> Result<Mode, Error> {
    let mode = probe_kernel(dir)?;
    match HiddenReaders::find() {
        // `opener` decides about each program.
        None | Some(HiddenReaders::PidNamespace) => Ok(mode),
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

/// Tries a pre-content mark on `scratch`. Returns `None` if the mark is rejected, or cannot hold mappings.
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

    let spans = collect_mmap_events(scratch, group)
        .map_err(|source| Error::Scratch { dir: dir.to_owned(), source })?;
    let Some(ranges) = range_accuracy(&spans) else {
        tracing::warn!(
            event = "pre_content_unusable",
            "mmap(2) sends no events despite a FAN_PRE_ACCESS mark; trying to hold readers in open(2)"
        );
        return Ok(None);
    };

    Ok(Some(Mode::PreContent { ranges }))
}

/// Creates a fanotify group, or names what is missing. The agent calls it if no keeper has a group to take over.
pub fn new_group() -> Result<Group, Error> {
    Group::new().map_err(|error| match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::EPERM) => Error::NotPrivileged,
        Some(Errno::ENOSYS | Errno::EINVAL) => Error::UnsupportedKernel(error),
        _ => Error::Group(error),
    })
}

/// Accuracy of the ranges in the events of the test mapping. `None` without any event: mappings cannot be held.
fn range_accuracy(spans: &[Option<EventRange>]) -> Option<RangeAccuracy> {
    let exact = Some(EventRange { offset: MAP_OFFSET, count: MAP_LEN });
    match spans {
        [] => None,
        spans if spans.iter().all(|span| *span == exact) => Some(RangeAccuracy::Exact),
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

/// Maps the marked file in a helper thread, allows each event and returns their ranges. The kernel sends the event
/// before it takes the lock of the address space (`vm_mmap_pgoff`), so a thread of this process can wait there
/// while another answers.
fn collect_mmap_events(file: &File, group: Group) -> io::Result<Vec<Option<EventRange>>> {
    // Opened after the file was marked, so its accesses send events. `file` was open before, and sends none.
    let reader = File::open(fd_path(file))?;
    let mapped = EventFd::from_flags(EfdFlags::EFD_CLOEXEC)?;

    thread::scope(|scope| {
        let helper = scope.spawn(|| {
            let outcome = map_and_unmap(reader.as_fd(), ByteRange::new(MAP_OFFSET, MAP_OFFSET + MAP_LEN));
            mapped.write(1)?;
            outcome
        });
        let spans = allow_and_collect(&group, &mapped);

        // Closing the group releases the helper, even if an error left its event unanswered. close(2) waits for a grace
        // period of the kernel, about 18 ms, so it runs on a detached thread.
        drop(thread::Builder::new().spawn(move || drop(group)));

        helper.join().map_err(|_| io::Error::other("the mapping thread panicked"))??;
        spans
    })
}

/// Allows every event until `mapped` is readable, and returns their ranges.
fn allow_and_collect(group: &Group, mapped: &EventFd) -> io::Result<Vec<Option<EventRange>>> {
    let mut buffer = EventBuffer::new();
    let mut spans = Vec::new();
    loop {
        let [_, done] = wait::readable([Some(group.as_fd()), Some(mapped.as_fd())], None)?;
        match group.read(Mark::PreAccess, 1, &mut buffer) {
            Ok(batch) => {
                for event in batch {
                    let event = event.map_err(io::Error::other)?;
                    group.allow(&event)?;
                    spans.push(event.range);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && done => return Ok(spans),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

/// Whether this kernel lets readers pass after another group removes a mark. Tests it with an unnamed file in `dir`.
///
/// While a reader is held, a removed mark of an unrelated group on the same mount or file system stays in the kernel's
/// list. Kernels without the fix for CVE-2026-46150 then let every later reader pass (`fsnotify_prepare_user_wait`,
/// fs/notify/mark.c).
pub fn drops_events_on_unmark(dir: &Path) -> Result<bool, Error> {
    let scratch = scratch_file(dir)?;
    let group = new_group()?;
    let other = Group::for_notifications().map_err(Error::Group)?;

    let result = thread::scope(|scope| {
        let result = passes_after_removal(scope, &scratch, &group, &other);
        // Releases the readers, also after an error.
        drop(group);
        result
    });
    result.map_err(|source| Error::Scratch { dir: dir.to_owned(), source })
}

/// Holds one reader of `file`, removes the mark of `other`, and returns whether a second reader passes `group`.
fn passes_after_removal<'scope>(
    scope: &'scope Scope<'scope, '_>,
    file: &File,
    group: &Group,
    other: &Group,
) -> io::Result<bool> {
    let path = fd_path(file);
    let spawn_reader = |path| scope.spawn(move || File::open(path).map(drop));
    group.mark(Mark::Open, file.as_fd())?;
    other.watch_mount(file.as_fd())?;

    // The first reader stays held, because its event is read but not answered.
    spawn_reader(path.clone());
    wait::readable([Some(group.as_fd())], None)?;
    let mut buffer = EventBuffer::new();
    let held: Vec<_> = group.read(Mark::Open, 1, &mut buffer)?.collect();

    other.unwatch_mount(file.as_fd())?;

    // The second reader either sends an event, or returns from open(2) and signals `passed`.
    let passed = EventFd::from_flags(EfdFlags::EFD_CLOEXEC)?;
    let signal = passed.as_fd().try_clone_to_owned()?;
    scope.spawn(move || {
        let opened = File::open(path);
        nix::unistd::write(signal, &1_u64.to_ne_bytes())?;
        opened.map(drop)
    });
    let [is_held, _] = wait::readable([Some(group.as_fd()), Some(passed.as_fd())], None)?;

    drop(held);
    Ok(!is_held)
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
