//! Interface between the lock of incomplete files and the agents that set it up.
//!
//! An agent may find a lock that another version created, so the requests and their meaning must not change. If the
//! entries of a pinned map change, the map needs a new name.

/// Base of the lock's ioctl(2) numbers; the lowest byte selects the request. The argument of each request is the
/// lock's id, which only root can read. A lock ignores calls with another id, and so do all file systems.
pub const LOCK_REQUESTS: u32 = 0x6f73_7300;
/// Exempt the calling process from the lock.
pub const LOCK_EXEMPT: u32 = LOCK_REQUESTS | 1;
/// Register the descriptor as the fanotify group that holds readers from now on.
pub const LOCK_GUARD: u32 = LOCK_REQUESTS | 2;
/// Refuse the file's readers once the fanotify group is closed.
pub const LOCK_ADD: u32 = LOCK_REQUESTS | 3;
/// Refuse the file's reads and mappings even while the fanotify group exists. Only its opens are held.
pub const LOCK_ADD_CLOSED: u32 = LOCK_REQUESTS | 4;
/// Unlock the file, which is complete.
pub const LOCK_REMOVE: u32 = LOCK_REQUESTS | 5;
/// Succeeds only if the descriptor is the fanotify group that currently holds readers.
pub const LOCK_IS_GUARD: u32 = LOCK_REQUESTS | 6;
/// Succeeds only if no fanotify group holds readers.
pub const LOCK_IS_ABANDONED: u32 = LOCK_REQUESTS | 7;
/// Stop refusing calls immediately. The kernel detaches the programs only some time after they are unpinned.
pub const LOCK_DISABLE: u32 = LOCK_REQUESTS | 8;
/// Refuse the file's mappings even while the fanotify group exists, and reads of descriptors that the group does not hold.
pub const LOCK_ADD_READ_ONLY: u32 = LOCK_REQUESTS | 9;
/// Register the descriptor as an example of those whose reads the fanotify group holds.
pub const LOCK_HELD_READS: u32 = LOCK_REQUESTS | 10;
/// Succeeds only if the fanotify group holds the reads of the descriptor.
pub const LOCK_HOLDS_READS: u32 = LOCK_REQUESTS | 11;
/// Succeeds only if a mapping was refused since the file was added with [`LOCK_ADD_READ_ONLY`].
pub const LOCK_WAS_MAPPED: u32 = LOCK_REQUESTS | 12;

/// Errno of a successful request (EREMCHG). A call that no lock answers fails with a different errno.
pub const LOCK_DONE: i32 = 78;
/// Errno of a failed request (ENOSPC). The usual reason is a full map.
pub const LOCK_FULL: i32 = 28;

/// State slot with the `REFUSE_` flags that any of the locks may apply. Flags are set, but never cleared.
pub const LOCK_REFUSES: u32 = 0;
/// State slot with the number of locks that the programs have served so far.
pub const LOCK_COUNT: u32 = 1;
/// State slot with the approximate number of locked files, including those of removed locks.
pub const LOCK_FILE_COUNT: u32 = 2;
/// Number of state slots.
pub const LOCK_SLOTS: u32 = 3;

/// `FMODE_NONOTIFY` and `FMODE_NONOTIFY_PERM` of `file.f_mode`, which say for which accesses a descriptor sends events. Both
/// have been these two bits since Linux 5.10, but their meaning has changed, so a lock compares them with those of an example.
pub const EVENT_BITS: u32 = 3 << 25;
/// Distinguishes recorded event bits from the initial zero.
pub const EVENT_BITS_KNOWN: u64 = 1 << 32;

/// No fanotify group holds readers: all files of the lock are refused.
pub const REFUSE_ALL: u64 = 1;
/// Files that were added with [`LOCK_ADD_CLOSED`] are refused.
pub const REFUSE_CLOSED: u64 = 2;
/// For files that were added with [`LOCK_ADD_READ_ONLY`], mappings are refused, and so are reads that no group
/// holds.
pub const REFUSE_UNHELD: u64 = 4;
/// Set in the claim of such a file once a mapping was refused.
pub const WAS_MAPPED: u64 = 8;

/// The lock of one model directory.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct Lock {
    /// Kernel address of the fanotify group that holds, or held, the readers.
    pub group: u64,
    /// Distinguishes that group from a later one at the same address.
    pub token: u64,
    /// The event bits of a descriptor whose reads the group holds, with [`EVENT_BITS_KNOWN`].
    pub event_bits: u64,
}

/// Identifies an incomplete file. A reused inode number comes with a new generation. The subvolumes of a btrfs
/// share one device and repeat both numbers and generations, and a snapshot repeats all those of its origin.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LockedFile {
    /// `inode.i_ino`.
    pub number: u64,
    /// Identifies the btrfs subvolume; 0 on other file systems.
    pub subvolume: u64,
    /// `super_block.s_dev`.
    pub device: u32,
    /// `inode.i_generation`.
    pub generation: u32,
}

/// A lock's claim on a file.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
pub struct Claim {
    /// The lock's id, or 0.
    pub lock: u64,
    /// The `REFUSE_` flags under which the lock refuses the file.
    pub when: u64,
}

/// The claims on a file. There are two while an agent replaces the lock of an earlier agent.
pub type Claims = [Claim; 2];

const _: () = assert!(size_of::<LockedFile>() == 2 * 8 + 2 * 4);
const _: () = assert!(size_of::<Claim>() == 2 * 8 && size_of::<Lock>() == 3 * 8);
