//! Interface between the lock of incomplete files and the agents that set it up. An agent may find a lock that another
//! version made, so the requests and their meaning must not change. A pinned map whose entries change needs a new name.

/// First request of the lock's own ioctl(2) calls; the lowest byte is the request. Each has the lock's id as argument,
/// which only root can read. A lock leaves the calls with another id alone, and so do all file systems.
pub const LOCK_REQUESTS: u32 = 0x6f73_7300;
/// Never refuse this process anything.
pub const LOCK_EXEMPT: u32 = LOCK_REQUESTS | 1;
/// The descriptor is that of the fanotify group that holds readers from now on.
pub const LOCK_GUARD: u32 = LOCK_REQUESTS | 2;
/// Refuse the file's readers once the fanotify group has ended.
pub const LOCK_ADD: u32 = LOCK_REQUESTS | 3;
/// Refuse the file's reads and mappings even while the fanotify group exists. Only its opens are held.
pub const LOCK_ADD_CLOSED: u32 = LOCK_REQUESTS | 4;
/// The file is complete.
pub const LOCK_REMOVE: u32 = LOCK_REQUESTS | 5;
/// Carried out only if the descriptor is that of the fanotify group that holds readers now.
pub const LOCK_IS_GUARD: u32 = LOCK_REQUESTS | 6;
/// Carried out only if no fanotify group holds readers any more.
pub const LOCK_IS_ABANDONED: u32 = LOCK_REQUESTS | 7;
/// Refuse nobody anything any more. The kernel detaches the programs only some time after their names are gone.
pub const LOCK_DISABLE: u32 = LOCK_REQUESTS | 8;
/// Refuse the file's mappings even while the fanotify group exists, and reads of descriptors that the group does not hold.
pub const LOCK_ADD_READ_ONLY: u32 = LOCK_REQUESTS | 9;
/// The fanotify group holds the reads of this descriptor. Others whose reads it holds are recognised by it.
pub const LOCK_HELD_READS: u32 = LOCK_REQUESTS | 10;
/// Carried out only if the fanotify group holds the reads of the descriptor.
pub const LOCK_HOLDS_READS: u32 = LOCK_REQUESTS | 11;
/// Carried out only if a mapping was refused since the file was added with [`LOCK_ADD_READ_ONLY`].
pub const LOCK_WAS_MAPPED: u32 = LOCK_REQUESTS | 12;

/// Errno of a request that was carried out: a call that no lock answers fails with another one (EREMCHG).
pub const LOCK_DONE: i32 = 78;
/// Errno of a request that was not carried out, mostly because there is no room (ENOSPC).
pub const LOCK_FULL: i32 = 28;

/// Slot of the state: what any of the locks may refuse, as a sum of `REFUSE_` values. No value ever leaves the sum.
pub const LOCK_REFUSES: u32 = 0;
/// Slot of the state: how many locks the programs have had.
pub const LOCK_COUNT: u32 = 1;
/// Slot of the state: about how many files the locks have, including those of removed locks.
pub const LOCK_FILE_COUNT: u32 = 2;
/// Number of slots of the state.
pub const LOCK_SLOTS: u32 = 3;

/// `FMODE_NONOTIFY` and `FMODE_NONOTIFY_PERM` of `file.f_mode`, which say for which accesses a descriptor sends events. Both
/// have been these two bits since Linux 5.10, but their meaning has changed, so a lock compares them with those of an example.
pub const EVENT_BITS: u32 = 3 << 25;
/// Tells a slot that was set from one that is still zero.
pub const EVENT_BITS_KNOWN: u64 = 1 << 32;

/// No fanotify group holds readers: all files of the lock are refused.
pub const REFUSE_ALL: u64 = 1;
/// Files that were added with [`LOCK_ADD_CLOSED`] are refused.
pub const REFUSE_CLOSED: u64 = 2;
/// Of files that were added with [`LOCK_ADD_READ_ONLY`], mappings are refused, and reads that nobody holds.
pub const REFUSE_UNHELD: u64 = 4;
/// In the entry of such a file: a mapping was refused.
pub const WAS_MAPPED: u64 = 8;

/// The lock of one model directory.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct Lock {
    /// Where the fanotify group that holds readers is, or was, in kernel memory.
    pub group: u64,
    /// Tells that group from a later one at the same address.
    pub token: u64,
    /// The event bits of a descriptor whose reads the group holds, with [`EVENT_BITS_KNOWN`].
    pub event_bits: u64,
}

/// What names an incomplete file. Inode numbers are used again, and then have another generation. The subvolumes of a btrfs
/// share the device and repeat numbers and generations, and a snapshot repeats all of its origin.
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

/// A lock that has a file.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
pub struct Claim {
    /// The lock's id, or 0.
    pub lock: u64,
    /// When it refuses the file: the sum of some `REFUSE_` values.
    pub when: u64,
}

/// The locks of a file. There are two while an agent replaces the lock of an earlier one.
pub type Claims = [Claim; 2];

const _: () = assert!(size_of::<LockedFile>() == 2 * 8 + 2 * 4);
const _: () = assert!(size_of::<Claim>() == 2 * 8 && size_of::<Lock>() == 3 * 8);
