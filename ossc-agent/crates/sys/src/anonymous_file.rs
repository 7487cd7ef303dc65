//! Anonymous in-memory files, which need no mount (memfd_create(2)).
//!
//! The kernel charges the memory of such a file to the cgroup of the process that fills it. The kernel frees the file
//! when its last descriptor or mapping is gone.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::LazyLock;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};

use super::mapped_file::MappedFile;
use super::pages::PIECE_SIZE;
use super::procfs::fd_path;
use ossc_base::ByteRange;

/// Prefix of the path that /proc shows for each of these files (memfd_create(2)).
pub const PATH_IN_PROC: &str = "/memfd:ossc-model";

/// Creates a file of a fixed size, which uses memory only as it is written. /proc and `ossc-agent trace` show the first
/// 200 bytes of `name`.
pub fn create(name: &str, size: u64) -> io::Result<File> {
    let name = format!("ossc-model/{}", &name[..name.floor_char_boundary(200)]);
    let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
    let created = File::from(memfd_create(name.as_str(), flags)?);

    created.set_len(size)?;
    fcntl(&created, FcntlArg::F_ADD_SEALS(SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW))?;

    // Reopen the file, so that leases work on it. The kernel does not count the open file description from
    // memfd_create(2) as a writer, and would therefore refuse a lease on it.
    File::options().read(true).write(true).open(fd_path(&created))
}

/// Whether [`MappedFile::collapse`] works for these files.
#[must_use]
pub fn can_collapse() -> bool {
    static ANSWER: LazyLock<bool> = LazyLock::new(|| {
        let mapped = create("", PIECE_SIZE).and_then(|file| MappedFile::new(&file, PIECE_SIZE));
        mapped.is_ok_and(|mapped| mapped.collapse(ByteRange::new(0, PIECE_SIZE)).is_ok())
    });
    *ANSWER
}

/// Atomically closes `file` and makes its descriptor refer to `other` (dup3(2)).
pub fn replace(file: &File, other: &File) -> io::Result<()> {
    // SAFETY: both descriptors are open before and after the call, and each keeps its owner.
    let status = unsafe { libc::dup3(other.as_raw_fd(), file.as_raw_fd(), libc::O_CLOEXEC) };
    Errno::result(status)?;
    Ok(())
}
