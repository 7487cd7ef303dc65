//! Operations on files and file systems that the standard library lacks.
//!
//! These functions:
//!
//! - open files without ever leaving a directory,
//! - report the type and the free space of a file system,
//! - allocate and free the disk blocks and the page cache of a file,
//! - set the attribute that marks a file as created by the agent.
//!
//! Every function returns the kernel's error unchanged. The caller adds the name of the file, and advice for the user.

mod device;
pub mod modes;
mod write_speed;

use std::ffi::CStr;
use std::fs::{self, File};
use std::io;
use std::ops::{Deref, DerefMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::SystemTime;

use nix::errno::Errno;
use nix::fcntl::{
    FallocateFlags, OFlag, OpenHow, PosixFadviseAdvice, ResolveFlag, fallocate, openat2, posix_fadvise,
};
use nix::sys::stat::Mode;
use nix::sys::statfs::{self, FsType};
use nix::unistd::{Whence, lseek};
use rustix::fs::{AtFlags, StatxFlags, XattrFlags, fsetxattr, getxattr, statx};

use super::pages::page_size;
use crate::procfs::fd_path;
use crate::wait::uninterrupted;
pub use device::{device_instance, disk_stat_path};
use ossc_base::ByteRange;
pub use write_speed::measure_write_speed;

/// The extended attribute that the agent sets on every file that it creates.
///
/// Only a process with CAP_SYS_ADMIN can set or read attributes in the `trusted` namespace (xattr(7)). So an
/// unprivileged program cannot pass off its own file as the agent's.
const OWNER_XATTR: &CStr = c"trusted.ossc";
/// Maximum length in bytes of a value that the agent writes to [`OWNER_XATTR`].
const OWNER_XATTR_MAX: usize = 64;
/// File with the boot id, which changes at each boot (random(4)).
pub const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// Unit of st_blocks, whatever the block size of the file system (stat(3type)).
const STAT_BLOCK_BYTES: u64 = 512;

/// The type of a file system. Each type on which ossc supports a model directory has its own variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileSystem {
    /// ext2, ext3 and ext4 share one magic number.
    Ext4,
    /// XFS.
    Xfs,
    /// Btrfs.
    Btrfs,
    /// tmpfs: data lives in memory and is gone after a reboot.
    Tmpfs,
    /// A file system that is not supported for a model directory, with its name.
    Other(&'static str),
}

/// The magic numbers of unsupported file systems, with the names that errors show (statfs(2),
/// include/uapi/linux/magic.h). Some numbers are written out, because nix has no constants for them.
const UNSUPPORTED_MAGICS: [(FsType, &str); 17] = [
    (statfs::OVERLAYFS_SUPER_MAGIC, "overlayfs"),
    (statfs::NFS_SUPER_MAGIC, "nfs"),
    (statfs::FUSE_SUPER_MAGIC, "fuse"),
    (statfs::MSDOS_SUPER_MAGIC, "vfat"),
    (statfs::PROC_SUPER_MAGIC, "proc"),
    (statfs::SYSFS_MAGIC, "sysfs"),
    (statfs::F2FS_SUPER_MAGIC, "f2fs"),
    (statfs::HUGETLBFS_MAGIC, "hugetlbfs"),
    (statfs::ISOFS_SUPER_MAGIC, "iso9660"),
    (statfs::SMB_SUPER_MAGIC, "smb"),
    (FsType(0xff53_4d42), "cifs"),
    (FsType(0x00c3_6400), "ceph"),
    (FsType(0x2fc1_2fc1), "zfs"),
    (FsType(0x8584_58f6), "ramfs"),
    // The following file systems are not in the kernel's source tree. Their numbers are in src/stat.c of GNU coreutils,
    // which lists BeeGFS as "fhgfs".
    (FsType(0x0bd0_0bd0), "lustre"),
    (FsType(0x4750_4653), "gpfs"),
    (FsType(0x1983_0326), "beegfs"),
];

impl FileSystem {
    /// The file system of an open file (fstatfs(2)).
    pub fn of(fd: impl AsFd) -> io::Result<Self> {
        let kind = statfs::fstatfs(fd)?.filesystem_type();
        Ok(match kind {
            statfs::EXT4_SUPER_MAGIC => Self::Ext4,
            statfs::XFS_SUPER_MAGIC => Self::Xfs,
            statfs::BTRFS_SUPER_MAGIC => Self::Btrfs,
            statfs::TMPFS_MAGIC => Self::Tmpfs,
            _ => Self::Other(
                UNSUPPORTED_MAGICS
                    .iter()
                    .find(|(magic, _)| *magic == kind)
                    .map_or("unknown", |(_, name)| name),
            ),
        })
    }

    /// The name of the file system type, as mount(8) shows it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
            Self::Btrfs => "btrfs",
            Self::Tmpfs => "tmpfs",
            Self::Other(name) => name,
        }
    }

    /// Whether the data is on a disk, so that it can be preallocated and survives a reboot.
    #[must_use]
    pub fn is_disk(self) -> bool {
        matches!(self, Self::Ext4 | Self::Xfs | Self::Btrfs)
    }

    /// Whether other machines can mount the same files. FUSE counts as shared, because the clients of many network file
    /// systems use FUSE.
    #[must_use]
    pub fn is_shared(self) -> bool {
        matches!(self, Self::Other("nfs" | "smb" | "cifs" | "ceph" | "lustre" | "gpfs" | "beegfs" | "fuse"))
    }
}

/// Free space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreeSpace {
    /// Bytes that unprivileged programs could still write; `None` for a tmpfs without a limit.
    pub bytes: Option<u64>,
    /// The size of the file system in bytes.
    pub total: u64,
    /// Files that could still be created; `None` where the file system has no such limit (btrfs).
    pub inodes: Option<u64>,
    /// Whether the file system is a tmpfs.
    pub is_memory: bool,
}

impl FreeSpace {
    /// Free space of the file system of an open file (fstatfs(2)).
    pub fn of(fd: impl AsFd) -> io::Result<Self> {
        let stats = statfs::fstatfs(fd)?;
        let block_size = u64::try_from(stats.block_size()).unwrap_or(0);

        Ok(Self {
            // A file system without a limit reports a total of 0 blocks, or of 0 inodes.
            bytes: (stats.blocks() > 0).then(|| stats.blocks_available().saturating_mul(block_size)),
            total: stats.blocks().saturating_mul(block_size),
            inodes: (stats.files() > 0).then(|| stats.files_free()),
            is_memory: stats.filesystem_type() == statfs::TMPFS_MAGIC,
        })
    }

    /// Free bytes of the file system of a folder, if they are known.
    #[must_use]
    pub fn bytes_in(folder: &Path) -> Option<u64> {
        std::fs::File::open(folder).and_then(Self::of).ok()?.bytes
    }

    /// Whether `bytes` fit in the file system of `folder`. Returns true if the free space is unknown.
    #[must_use]
    pub fn has_room(folder: &Path, bytes: u64) -> bool {
        Self::bytes_in(folder).is_none_or(|free| free >= bytes)
    }
}

/// Metadata of one file (stat(2)).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileStat {
    /// Device number.
    pub dev: u64,
    /// Inode number.
    pub ino: u64,
    /// Size in bytes.
    pub size: u64,
    /// Bytes for which the file system has allocated blocks.
    pub allocated: u64,
    /// Preferred size of a write in bytes (st_blksize). On a tmpfs with huge pages, it is the huge page size.
    pub write_size: u64,
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Last change of the contents.
    pub modified: SystemTime,
    /// When the inode was created. No program can set this time. It is `None` if the file system does not record it.
    pub created: Option<SystemTime>,
    /// Whether it is a regular file.
    pub is_file: bool,
    /// Whether it is a directory.
    pub is_dir: bool,
}

impl FileStat {
    /// Metadata of an open file; an `O_PATH` descriptor is enough.
    pub fn of(file: &File) -> io::Result<Self> {
        let meta = file.metadata()?;
        Ok(Self {
            dev: meta.dev(),
            ino: meta.ino(),
            size: meta.size(),
            allocated: meta.blocks().saturating_mul(STAT_BLOCK_BYTES),
            write_size: meta.blksize(),
            mode: meta.mode() & 0o7777,
            uid: meta.uid(),
            modified: meta.modified()?,
            created: meta.created().ok(),
            is_file: meta.is_file(),
            is_dir: meta.is_dir(),
        })
    }
}

/// Fetches a file's metadata from its server. An NFS or FUSE client otherwise caches metadata for up to a minute
/// (statx(2), nfs(5)).
pub fn current_metadata(file: &File) -> io::Result<fs::Metadata> {
    // The result of statx is not needed. The call refreshes the client's cache, from which `metadata` then reads.
    statx(file, c"", AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS)?;

    file.metadata()
}

/// Opens `path` below `dir`. Symlinks are not followed, `..` cannot leave `dir`, and mounts are not crossed
/// (openat2(2), Linux 5.6). The descriptor is always close-on-exec.
pub fn open_beneath(dir: BorrowedFd<'_>, path: &Path, flags: OFlag, mode: Mode) -> io::Result<File> {
    let resolve =
        ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS | ResolveFlag::RESOLVE_NO_XDEV;
    // The kernel rejects a mode if no file is created.
    let mode = if flags.contains(OFlag::O_CREAT) { mode } else { Mode::empty() };
    let how = OpenHow::new().flags(flags | OFlag::O_CLOEXEC).mode(mode).resolve(resolve);

    match openat2(dir, path, how) {
        Err(Errno::ENOSYS) => Err(io::Error::other(
            "the kernel or sandbox lacks openat2(2); hint: use Linux 5.6 or gVisor 20260831 or later, or allow the \
             call in the seccomp profile",
        )),
        opened => Ok(opened?.into()),
    }
}

/// Reserves disk space for the first `bytes` of a file.
///
/// Returns `false` if the file system cannot reserve space. The file then stays sparse: it takes space only as it is
/// written.
pub fn preallocate(file: &File, bytes: u64) -> io::Result<bool> {
    let len = i64::try_from(bytes).map_err(|_| Errno::EFBIG)?;
    match uninterrupted(|| fallocate(file, FallocateFlags::empty(), 0, len)) {
        Ok(()) => Ok(true),
        Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Checks whether writing any byte of this file to disk failed.
///
/// Reports the errors that occurred since the file was opened or last checked. An even older error is reported too,
/// unless some process has already seen it.
///
/// The call waits only for the writeback of the file's first page, whereas fsync(2) would wait for all pages and flush
/// the disk's cache. One page is enough, because file_fdatawait_range() in mm/filemap.c checks the whole file for
/// errors, whatever the range.
pub fn check_writeback(file: &File) -> io::Result<()> {
    // SAFETY: plain numbers and a descriptor that `file` keeps open; no memory is touched.
    let outcome = unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 1, libc::SYNC_FILE_RANGE_WAIT_BEFORE) };
    Errno::result(outcome)?;
    Ok(())
}

/// Writes a range of a file from the page cache to its disk, and waits until that is done.
///
/// The data survives a power loss only after an additional fsync(2), which then finishes quickly.
pub fn write_back(file: &File, range: ByteRange) -> io::Result<()> {
    let to_i64 = |bytes| i64::try_from(bytes).map_err(|_| Errno::EFBIG);
    let offset = to_i64(range.start())?;
    let len = to_i64(range.len())?;
    let flags =
        libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;

    // SAFETY: plain numbers and a descriptor that `file` keeps open; no memory is touched.
    let outcome = unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, flags) };
    Errno::result(outcome)?;
    Ok(())
}

/// Whether a file has a hole: bytes that were never written, or were freed. Bytes that are only in the page cache count
/// as written. Moves the position of the descriptor.
pub fn has_hole(file: &File) -> io::Result<bool> {
    match lseek(file, 0, Whence::SeekHole) {
        // The end of a file counts as a hole for lseek(2), so only a hole before the end is a real one.
        Ok(hole) => Ok(hole.cast_unsigned() < file.metadata()?.len()),
        // The file is empty.
        Err(Errno::ENXIO) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Sets the attribute that marks a file as the agent's own.
pub fn set_owner_xattr(file: &File, value: &[u8]) -> io::Result<()> {
    Ok(fsetxattr(file, OWNER_XATTR, value, XattrFlags::empty())?)
}

/// Reads the attribute that marks a file as the agent's own.
///
/// Returns `None` if the attribute is missing, or is too long to be the agent's. An `O_PATH` descriptor is enough.
/// Unlike an ordinary open, an open with `O_PATH` raises no fanotify event, so it cannot block.
pub fn owner_xattr(file: &impl AsFd) -> io::Result<Option<Vec<u8>>> {
    use rustix::io::Errno;

    let mut value = [0u8; OWNER_XATTR_MAX];

    // Use the descriptor's link in /proc, through which getxattr reaches the inode itself (open(2), O_PATH).
    match getxattr(fd_path(file), OWNER_XATTR, &mut value) {
        Ok(len) => Ok(value.get(..len).map(<[u8]>::to_vec)),
        // The attribute is missing, its value is too long, or the file system has no extended attributes.
        Err(Errno::NODATA | Errno::RANGE | Errno::OPNOTSUPP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// The random id of this boot.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string(BOOT_ID)?.trim().to_owned())
}

/// Opens a path for reading, with further flags of open(2).
pub fn open_with_flags(path: &Path, flags: OFlag) -> io::Result<File> {
    File::options().read(true).custom_flags(flags.bits()).open(path)
}

/// Reopens the file behind a descriptor, for reads that bypass the page cache. Such reads need an [`AlignedBuffer`].
///
/// # Errors
/// `EINVAL` if the file system does not support O_DIRECT.
pub fn reopen_direct(file: BorrowedFd<'_>) -> io::Result<File> {
    open_with_flags(&fd_path(file), OFlag::O_DIRECT)
}

/// The alignment that every disk accepts for O_DIRECT (open(2)). It applies to buffers, file offsets and lengths.
pub const ALIGNMENT: usize = 4096;

/// Memory that begins at a multiple of [`ALIGNMENT`]. Pages that are never used take no memory.
///
/// Alignment also speeds up ordinary reads. The kernel copies into the buffer with the instruction `rep movsb`. On
/// AMD's CPUs, that instruction is three times as fast if the address is a multiple of 64. A large block from malloc(3)
/// is never aligned like that, because it begins 16 bytes after the start of a page.
#[derive(Debug, Default)]
pub struct AlignedBuffer {
    bytes: Vec<u8>,
    /// The index of the first aligned byte in `bytes`. The bytes before it are padding.
    start: usize,
}

impl AlignedBuffer {
    /// Allocates a buffer of `len` bytes.
    #[must_use]
    pub fn new(len: usize) -> Self {
        // Allocate extra bytes, so that `len` bytes remain after the first aligned address. `align_offset` may return
        // `usize::MAX` if it cannot compute the offset, so its result is capped.
        let mut bytes = vec![0; len + ALIGNMENT];
        let start = bytes.as_ptr().align_offset(ALIGNMENT).min(ALIGNMENT);
        bytes.truncate(start + len);
        Self { bytes, start }
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.bytes.get(self.start..).unwrap_or_default()
    }
}

impl DerefMut for AlignedBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.bytes.get_mut(self.start..).unwrap_or_default()
    }
}

/// The system call number of cachestat(2), from Linux 6.5. The number is the same on all architectures
/// (include/uapi/asm-generic/unistd.h), but libc defines it only for some of them.
const SYS_CACHESTAT: libc::c_long = 451;

/// The multiple to which [`punch_hole`] rounds its range up. It is at least as large as the blocks and pages of every
/// file system.
const PUNCH_ALIGNMENT: u64 = 1 << 20;

/// `struct cachestat_range` of include/uapi/linux/mman.h; all zeros mean the whole file.
#[repr(C)]
struct CacheStatRange {
    offset: u64,
    length: u64,
}

/// The kernel's `struct cachestat`. Each field is a number of pages.
#[repr(C)]
#[derive(Default)]
struct CacheStat {
    cached: u64,
    dirty: u64,
    writeback: u64,
    evicted: u64,
    recently_evicted: u64,
}

/// Bytes of the file in the page cache; `None` if the kernel does not report them (before 6.5, or in a sandbox).
#[must_use]
pub fn cached_bytes(file: &File) -> Option<u64> {
    let length_to_end = 0;
    cached_bytes_in_range(file.as_fd(), 0, length_to_end)
}

/// Like [`cached_bytes`], for `length` bytes from `offset` on; a length of 0 means to the end of the file.
#[must_use]
pub fn cached_bytes_in_range(file: BorrowedFd<'_>, offset: u64, length: u64) -> Option<u64> {
    let range = CacheStatRange { offset, length };
    let mut found = CacheStat::default();

    // SAFETY: both structs have the kernel's layout and live through the call, which writes only the second one.
    let outcome =
        unsafe { libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), &raw const range, &raw mut found, 0) };
    Errno::result(outcome).ok()?;
    Some(found.cached.saturating_mul(page_size() as u64))
}

/// Drops the file from the page cache, except pages that are mapped or not yet on the disk (posix_fadvise(2)).
pub fn drop_page_cache(file: &File) -> io::Result<()> {
    // An offset of 0 and a length of 0 stand for the whole file.
    Ok(posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
}

/// Frees all space of the file, on the disk or in memory (fallocate(2), `FALLOC_FL_PUNCH_HOLE`).
///
/// The file keeps its size and reads as zeros, also through existing descriptors and mappings.
pub fn punch_hole(file: &File, size: u64) -> io::Result<()> {
    // Round the range up beyond the end of the file. The kernel frees only whole blocks, and merely zeroes a block that
    // the range covers in part.
    let size = i64::try_from(size.next_multiple_of(PUNCH_ALIGNMENT)).map_err(|_| Errno::EFBIG)?;
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    // An empty file has nothing to free, and fallocate(2) rejects a length of 0.
    if size == 0 {
        return Ok(());
    }

    Ok(uninterrupted(|| fallocate(file, flags, 0, size))?)
}

/// The ioctl that lists the extents of a file, which are its contiguous ranges on the disk. This and the following
/// definitions come from linux/fiemap.h and linux/fs.h.
const FS_IOC_FIEMAP: u32 = 0xc020_660b;
/// The flag of an extent that another file also uses, for example after a reflink copy.
const FIEMAP_EXTENT_SHARED: u32 = 0x2000;
/// Maximum number of extents that one FIEMAP call returns.
const EXTENTS_PER_CALL: usize = 64;

/// The kernel's `struct fiemap_extent`. `logical` is the offset in the file, and `physical` the offset on the disk.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

/// The kernel's `struct fiemap`. `extent_count` is the capacity of `extents`. The kernel sets `mapped_extents` to the
/// number of entries that it has filled.
#[repr(C)]
struct Fiemap {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
    extents: [Extent; EXTENTS_PER_CALL],
}

/// Whether the file shares any extent with another file. Returns false if the file system does not report that.
#[must_use]
pub fn has_shared_extents(file: &File) -> bool {
    let mut start = 0;
    loop {
        let mut map = Fiemap {
            start,
            length: u64::MAX - start,
            flags: 0,
            mapped_extents: 0,
            extent_count: u32::try_from(EXTENTS_PER_CALL).unwrap_or(0),
            reserved: 0,
            extents: [Extent::default(); EXTENTS_PER_CALL],
        };
        // SAFETY: `map` has the kernel's layout and room for `extent_count` extents, and outlives the call.
        let outcome = unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP as libc::Ioctl, &raw mut map) };
        if outcome != 0 {
            return false;
        }

        let extents = map.extents.get(..map.mapped_extents as usize).unwrap_or_default();
        if extents.iter().any(|extent| extent.flags & FIEMAP_EXTENT_SHARED != 0) {
            return true;
        }

        // Continue after the last extent of this batch. An empty batch means that the whole file has been examined.
        match extents.last().map(|last| last.logical.saturating_add(last.length)) {
            Some(end) if end > start => start = end,
            _ => return false,
        }
    }
}

/// Treats the removal of a missing file as a success.
pub fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Atomically replaces the file at `path`. `create` writes the new file to the temporary path that it is given.
pub fn replace(path: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let temporary = path.with_extension(format!("{}.tmp", std::process::id()));
    // Remove any leftover of an earlier process with the same pid. Usually there is none.
    fs::remove_file(&temporary).ok();

    let result = create(&temporary).and_then(|()| fs::rename(&temporary, path));
    if result.is_err() {
        // Ignore a failed cleanup, because the error in `result` is the one to report.
        fs::remove_file(&temporary).ok();
    }
    result
}
#[cfg(test)]
mod tests {
    use super::{ALIGNMENT, AlignedBuffer, *};
    use std::io::Write as _;

    use std::os::unix::fs::{FileExt, MetadataExt, symlink};

    #[test]
    fn file_systems_are_told_apart() {
        for (path, name, is_disk) in
            [("/dev/shm", "tmpfs", false), ("/proc", "proc", false), ("/sys", "sysfs", false)]
        {
            let found = FileSystem::of(File::open(path).unwrap()).unwrap();
            assert_eq!((found.name(), found.is_disk()), (name, is_disk));
        }
    }

    #[test]
    fn opening_stays_below() {
        let outer = tempfile::tempdir().unwrap();
        let inner = outer.path().join("inner");
        fs::create_dir(&inner).unwrap();
        fs::write(outer.path().join("secret"), "x").unwrap();
        symlink("../secret", inner.join("link")).unwrap();
        symlink("..", inner.join("up")).unwrap();
        let dir = File::open(&inner).unwrap();
        let open = |path: &str| {
            let outcome = open_beneath(dir.as_fd(), Path::new(path), OFlag::O_RDONLY, Mode::empty());
            outcome.err().and_then(|error| error.raw_os_error()).map(Errno::from_raw)
        };
        for (path, error) in [
            ("../secret", Some(Errno::EXDEV)),
            ("/etc/passwd", Some(Errno::EXDEV)),
            ("link", Some(Errno::ELOOP)),
            ("up/secret", Some(Errno::ELOOP)),
            ("none", Some(Errno::ENOENT)),
            (".", None),
        ] {
            assert_eq!(open(path), error, "{path}");
        }
    }

    #[test]
    fn the_owner_mark_is_read_without_opening() {
        let file = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
        let dir = File::open("/dev/shm").unwrap();
        let look = || {
            let name = Path::new(file.path().file_name().unwrap());
            open_beneath(dir.as_fd(), name, OFlag::O_PATH | OFlag::O_NOFOLLOW, Mode::empty()).unwrap()
        };
        assert_eq!(owner_xattr(&look()).unwrap(), None);
        set_owner_xattr(file.as_file(), b"mine").unwrap();
        assert_eq!(owner_xattr(&look()).unwrap(), Some(b"mine".to_vec()));
        set_owner_xattr(file.as_file(), &[1; OWNER_XATTR_MAX + 1]).unwrap();
        assert_eq!(owner_xattr(&look()).unwrap(), None);
    }

    #[test]
    fn the_end_of_a_file_is_read_with_a_whole_buffer() {
        let mut file = tempfile::tempfile_in("/var/tmp").unwrap();
        file.write_all(&[7; ALIGNMENT + 5]).unwrap();
        let mut buffer = AlignedBuffer::new(2 * ALIGNMENT);
        let read = reopen_direct(file.as_fd()).unwrap().read_at(&mut buffer, 4096).unwrap();
        assert_eq!(buffer[..read], [7; 5]);
    }

    #[test]
    fn begins_at_a_page_and_has_the_wanted_length() {
        let buffers = [1, 4096, 100_000].map(AlignedBuffer::new);
        for (buffer, len) in buffers.iter().zip([1, 4096, 100_000]) {
            assert_eq!((buffer.as_ptr().addr() % ALIGNMENT, buffer.len()), (0, len));
        }
    }

    const SIZE: usize = 4 << 20;

    #[test]
    fn punching_and_dropping_free_disk_and_memory() {
        for root in ["/var/tmp", "/dev/shm"] {
            let file = tempfile::tempfile_in(root).unwrap();
            let is_cached = |_| {
                file.write_all_at(&[7; SIZE], 0).unwrap();
                file.sync_all().unwrap();
                cached_bytes(&file) == Some(SIZE as u64)
            };
            // The kernel may evict pages of a disk at any time, such as for DAMON.
            assert!((0..10).any(is_cached), "{root}");
            drop_page_cache(&file).unwrap();
            let left = if root == "/dev/shm" { SIZE as u64 } else { 0 };
            assert_eq!(cached_bytes(&file), Some(left), "{root}");
            file.set_len(SIZE as u64 - 5).unwrap();
            punch_hole(&file, SIZE as u64 - 5).unwrap();
            let about = file.metadata().unwrap();
            assert_eq!((about.len(), about.blocks()), (SIZE as u64 - 5, 0), "{root}");
        }
        punch_hole(&tempfile::tempfile().unwrap(), 0).unwrap();
    }
}
