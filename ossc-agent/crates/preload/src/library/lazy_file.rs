//! Opens weights without waiting, so that an engine can read their headers early.
//!
//! A *lazy* descriptor is opened with access mode 3, a Linux extension that grants neither reading nor writing
//! (open(2)). The kernel allows fstat(2) and lseek(2) on it, and refuses every read and mapping. The library's hooks
//! catch these failures, and wait for the requested bytes. Once the file is complete, a readable descriptor takes over
//! the number of the lazy descriptor.
//!
//! A *hidden file* is the file in the state directory that receives the bytes during the download.

use crate::placeholder::{Bytes, WHOLE, wait};
use crate::protocol::LAZY_OPEN_VARIABLE;
use crate::sys::{
    AT_FDCWD, CPath, Fd, LOCK_EX, LOCK_UN, O_CLOEXEC, O_RDONLY, SEEK_CUR, SEEK_SET, dup3, fchmod, fcntl,
    flock, is_own_function, lseek, variable,
};
use crate::{cold_file, connector};

/// The flags of a lazy descriptor: access mode 3 and `O_DSYNC`.
///
/// Programs also use access mode 3 for devices, so `O_DSYNC` is added as a mark that only lazy descriptors have.
const LAZY_FLAGS: i32 = 0o10_003;
const F_GETFD: i32 = 1;
const F_GETFL: i32 = 3;

/// Opens a hidden file lazily. Returns `None` if the program must wait for the whole file.
pub(crate) fn open(at: i32, hidden: &CPath) -> Option<Fd> {
    // A library that is loaded before this one may define the same functions and make the system calls directly, as
    // tcmalloc does for mmap(2). That call would bypass the hooks, and fail on a lazy descriptor.
    let are_calls_hooked = [c"mmap", c"mmap64", c"read", c"pread64"].into_iter().all(is_own_function);
    let is_allowed = variable(LAZY_OPEN_VARIABLE).is_some() || connector::allows_lazy_open();
    if !is_allowed || !are_calls_hooked {
        return None;
    }

    if let Some(lazy) = Fd::open(at, hidden, LAZY_FLAGS) {
        return Some(lazy);
    }

    // Access mode 3 needs write permission, which the files of a model directory lack. So grant it for a moment. The
    // lock keeps another process from revoking the permission between the chmod and the open.
    let file = Fd::open(at, hidden, O_RDONLY)?;
    flock(file.0, LOCK_EX);
    fchmod(file.0, 0o644);
    let lazy = Fd::open(at, hidden, LAZY_FLAGS);
    fchmod(file.0, 0o444);
    flock(file.0, LOCK_UN);
    lazy
}

pub(crate) fn is_lazy(fd: i32) -> bool {
    let flags = fcntl(fd, F_GETFL);
    flags >= 0 && flags & LAZY_FLAGS == LAZY_FLAGS
}

/// Waits for the whole file if the descriptor is lazy. Returns false if the file cannot be completed.
pub(crate) fn complete(fd: i32) -> bool {
    !is_lazy(fd) || readable(fd, WHOLE).is_some()
}

/// Like [`complete`], for a path that may name a descriptor. Opening such a path would otherwise give the program the
/// incomplete file, including its holes.
pub(crate) fn may_open(path: &[u8]) -> bool {
    match descriptor_named_by(path) {
        Some(fd) => complete(fd),
        None => true,
    }
}

/// The descriptor that a path such as `/proc/self/fd/3` names.
pub(crate) fn descriptor_named_by(path: &[u8]) -> Option<i32> {
    let number = path.strip_prefix(b"/proc/self/fd/").or(path.strip_prefix(b"/dev/fd/"))?;
    str::from_utf8(number).ok()?.parse().ok()
}

/// Waits for a range of a lazy descriptor, and returns another descriptor that can read it.
///
/// If the file is complete, `fd` becomes readable, too.
#[inline(never)]
pub(crate) fn readable(fd: i32, range: [isize; 2]) -> Option<Fd> {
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

    // If a later load replaced the file, the path now ends with " (deleted)". The answer then describes the new file,
    // and not the file of this descriptor.
    let is_replaced = is_hidden(&path_after) && path_after.bytes() != path_before.bytes();
    if is_replaced || is_partial(&path_after) {
        return None;
    }

    // If only the requested range has arrived, return a descriptor for this one read, and leave `fd` lazy.
    let complete_file = match bytes {
        Some(Bytes::InMemory { file, is_whole: true }) => file,
        Some(Bytes::InMemory { file, is_whole: false }) => return Some(file),
        // The file has left the state directory, so it is complete.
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

/// Whether the path is one that a hub's client uses for its partial downloads.
///
/// A load that ends early renames its hidden files to such names, so that the client can continue them. Such a file has
/// left the state directory, but is not complete.
fn is_partial(path: &CPath) -> bool {
    let path = path.bytes().strip_suffix(b" (deleted)").unwrap_or(path.bytes());
    path.ends_with(b".incomplete") || path.ends_with(b".downloadInProgress")
}
