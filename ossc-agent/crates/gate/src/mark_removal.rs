//! Tests whether the kernel drops permission events when another program removes its fanotify mark.
//!
//! While a reader is held, a removed mark of an unrelated group on the same mount or file system stays in the kernel's
//! list. Kernels without the fix for CVE-2026-46150 then let every later reader pass (`fsnotify_prepare_user_wait`,
//! fs/notify/mark.c). The doctor calls [`drops_events_on_unmark`].

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::thread::{self, Scope};

use nix::sys::eventfd::{EfdFlags, EventFd};

use super::Error;
use super::mode::{ScratchFile, new_group, wait_for_any};
use ossc_sys::fanotify::{EventBuffer, Group, Mark};

/// Whether this kernel lets a reader pass after such a removal. Tries it with a file without a name in `dir`.
pub fn drops_events_on_unmark(dir: &Path) -> Result<bool, Error> {
    let scratch = ScratchFile::create(dir)?;
    let (group, other) = (new_group()?, Group::for_notifications().map_err(Error::Group)?);
    let result = thread::scope(|scope| {
        let result = passes_after_removal(scope, scratch.file(), &group, &other);
        // Releases the readers, also after an error.
        drop(group);
        result
    });
    result.map_err(|source| Error::Scratch { dir: dir.to_owned(), source })
}

fn passes_after_removal<'scope>(
    scope: &'scope Scope<'scope, '_>,
    file: &File,
    group: &Group,
    other: &Group,
) -> io::Result<bool> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let open = |path: String| scope.spawn(move || File::open(path).map(drop));
    group.mark(Mark::Open, file.as_fd())?;
    other.watch_mount(file.as_fd())?;
    open(path.clone());
    wait_for_any([group.as_fd()])?;
    let mut buffer = EventBuffer::new();
    // Unanswered, so the first reader stays held.
    let held: Vec<_> = group.read(Mark::Open, 1, &mut buffer)?.collect();
    other.unwatch_mount(file.as_fd())?;
    let passed = EventFd::from_flags(EfdFlags::EFD_CLOEXEC)?;
    let signal = passed.as_fd().try_clone_to_owned()?;
    scope.spawn(move || {
        let opened = File::open(path);
        nix::unistd::write(signal, &1_u64.to_ne_bytes())?;
        opened.map(drop)
    });
    let [is_held, _] = wait_for_any([group.as_fd(), passed.as_fd()])?;
    drop(held);
    Ok(!is_held)
}
