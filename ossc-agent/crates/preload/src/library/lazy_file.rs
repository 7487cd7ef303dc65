//! Lets a program open weights that are still downloading, and read their headers early.
//!
//! While a file downloads, its bytes go to a hidden file in `.ossc/incoming/`. Normally the hook for open(2) waits
//! until the file is complete. Here it returns at once, with a *lazy* descriptor of the hidden file.
//!
//! The program must never read the file's holes. So a lazy descriptor has access mode 3, a Linux extension that grants
//! neither reading nor writing (open(2)). The kernel allows fstat(2) and lseek(2) on it, but fails every read and
//! mapping. The hooks catch these failures, wait for the requested bytes, and read them through another descriptor.
//! Once the file is complete, a readable descriptor replaces the lazy descriptor, under the same number.

use crate::placeholder::{Bytes, WHOLE, is_stand_in, wait};
use crate::protocol::{LAZY_FLAGS, LAZY_OPEN_VARIABLE};
use crate::sys::{
    AT_FDCWD, CPath, Fd, LOCK_EX, LOCK_UN, O_CLOEXEC, O_RDONLY, SEEK_CUR, SEEK_SET, dup3, fchmod, fcntl,
    flock, fstat, is_own_function, lseek, variable,
};
use crate::{cold_file, connector};

const OWNER_WRITE: u32 = 0o200;
const F_GETFD: i32 = 1;
const F_GETFL: i32 = 3;

/// Opens a hidden file lazily. Returns `None` if the program must wait for the whole file.
///
/// `at` is the descriptor of the folder from which the path `hidden` starts, as for openat(2).
pub(crate) fn open(at: i32, hidden: &CPath) -> Option<Fd> {
    // ossc permits lazy opens only for programs that read through the C library. The permission arrives in an
    // environment variable, or in an answer of the process that started the download.
    let is_allowed = variable(LAZY_OPEN_VARIABLE).is_some() || connector::allows_lazy_open();
    if !is_allowed || !are_calls_hooked() {
        return None;
    }

    if let Some(lazy) = Fd::open(at, hidden, LAZY_FLAGS) {
        return Some(lazy);
    }

    // Access mode 3 needs write permission, which a complete file lacks. So grant it for a moment. The lock keeps
    // another process from revoking the permission between the chmod and the open.
    let file = Fd::open(at, hidden, O_RDONLY)?;
    flock(file.0, LOCK_EX);
    let lazy = fstat(file.0).and_then(|stat| {
        fchmod(file.0, stat.mode() | OWNER_WRITE);
        let lazy = Fd::open(at, hidden, LAZY_FLAGS);
        fchmod(file.0, stat.mode());
        lazy
    });
    flock(file.0, LOCK_UN);
    lazy
}

/// Whether the program's reads and mappings reach the hooks.
///
/// Another library may override these functions and make the system calls directly, as tcmalloc does for mmap(2). Such
/// a call would fail on a lazy descriptor.
pub(crate) fn are_calls_hooked() -> bool {
    [c"mmap", c"mmap64", c"read", c"pread64"].into_iter().all(is_own_function)
}

pub(crate) fn is_lazy(fd: i32) -> bool {
    let flags = fcntl(fd, F_GETFL);
    flags >= 0 && flags & LAZY_FLAGS == LAZY_FLAGS
}

/// Waits for the whole file if the descriptor is lazy. Returns false if the file cannot be completed.
pub(crate) fn complete(fd: i32) -> bool {
    !is_lazy(fd) || readable(fd, WHOLE).is_some()
}

/// Waits for the whole file if `path` names a lazy descriptor, as `/proc/self/fd/3` may. Returns false on failure.
///
/// Without this wait, opening the path would give the program a readable descriptor of the incomplete file. The
/// stand-in to which such a path resolves in a view is refused, because it never becomes complete.
pub(crate) fn may_open(path: &[u8]) -> bool {
    match descriptor_named_by(path) {
        Some(fd) => complete(fd),
        None => !is_stand_in(path),
    }
}

/// The descriptor that a path such as `/proc/self/fd/3` names.
pub(crate) fn descriptor_named_by(path: &[u8]) -> Option<i32> {
    let number = path.strip_prefix(b"/proc/self/fd/").or(path.strip_prefix(b"/dev/fd/"))?;
    str::from_utf8(number).ok()?.parse().ok()
}

/// Waits for a range of a lazy descriptor's file, and returns another descriptor that can read the range.
///
/// `range` is an offset and a length. If the whole file is complete, `fd` becomes readable too. Returns `None` if the
/// bytes will never arrive.
#[inline(never)]
pub(crate) fn readable(fd: i32, range: [isize; 2]) -> Option<Fd> {
    // The descriptor's link in /proc follows renames of the file. So comparing its target before and after the wait
    // shows what happened to the file.
    let link = CPath::from_fd(fd)?;
    let path_before = link.read_link(AT_FDCWD)?;
    // A lazy descriptor refers either to a hidden file, or to a complete file on a slow disk whose bytes are being
    // downloaded into memory.
    let bytes = if is_hidden(&path_before) {
        wait(AT_FDCWD, &path_before, range)
    } else {
        cold_file::wait(fd, range)
    };
    let path_after = link.read_link(AT_FDCWD)?;

    // If a later download replaced the hidden file, the path now ends with " (deleted)". The wait was then for the new
    // file, and the file of this descriptor still has holes.
    let is_replaced = is_hidden(&path_after) && path_after.bytes() != path_before.bytes();
    if is_replaced || is_partial(&path_after) {
        return None;
    }

    // If only the requested range has arrived, return a descriptor for this one read, and leave `fd` lazy.
    let complete_file = match bytes {
        Some(Bytes::InMemory { file, is_whole: true }) => file,
        Some(Bytes::InMemory { file, is_whole: false }) => return Some(file),
        // A hidden file is moved to its real name when it is complete.
        _ if !is_hidden(&path_after) => Fd::open(AT_FDCWD, &link, O_RDONLY)?,
        Some(Bytes::InHiddenFile) => return Fd::open(AT_FDCWD, &link, O_RDONLY),
        None => return None,
    };

    // The file is complete, so make `fd` an ordinary descriptor, at the position that it had.
    let position = lseek(fd, 0, SEEK_CUR);
    lseek(complete_file.0, position, SEEK_SET);
    replace(fd, &complete_file);
    Some(complete_file)
}

/// Makes `fd` refer to another file, and keeps its close-on-exec flag.
pub(crate) fn replace(fd: i32, file: &Fd) {
    let closes_on_exec = fcntl(fd, F_GETFD) != 0;
    let flags = if closes_on_exec { O_CLOEXEC } else { 0 };
    dup3(file.0, fd, flags);
}

fn is_hidden(path: &CPath) -> bool {
    let (folder, _) = path.split();
    folder.ends_with(b"/.ossc/incoming/")
}

/// Whether the path is that of a partial download of a model hub's client, such as `huggingface_hub`.
///
/// If ossc gives up a download, it renames the hidden files to such paths, so that the client can continue them. Such a
/// file is no longer hidden, but is not complete either.
fn is_partial(path: &CPath) -> bool {
    let path = path.bytes().strip_suffix(b" (deleted)").unwrap_or(path.bytes());
    path.ends_with(b".incomplete") || path.ends_with(b".downloadInProgress")
}
