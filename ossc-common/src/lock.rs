//! Interface between the kernel lock for incomplete files and the agents that use it.
//!
//! An *agent* downloads a model while programs already read it. The agent's fanotify group blocks (*holds*) each reader
//! until its bytes have arrived. If that group closed, the readers would see zeros. The *lock* is a set of eBPF
//! programs that makes their calls fail instead. The agent controls the lock with ioctl(2) requests.
//!
//! The programs and their maps are pinned in `/sys/fs/bpf`, so they outlive the agent. An agent may therefore find a
//! lock that another version of ossc created. So the requests and their meaning must not change. If the entries of a
//! map change, the map needs a new name.

/// Base of the lock's ioctl(2) numbers. The lowest byte selects the request.
///
/// The argument of each request is the lock's id, which only root can read. A lock ignores calls with another id. No
/// file system acts on these numbers.
pub const LOCK_REQUESTS: u32 = 0x6f73_7300;
/// Exempt the calling process from the lock.
pub const LOCK_EXEMPT: u32 = LOCK_REQUESTS | 1;
/// Register the descriptor as the fanotify group that holds readers from now on.
pub const LOCK_GUARD: u32 = LOCK_REQUESTS | 2;
/// Refuse the file's readers once the fanotify group is closed.
pub const LOCK_ADD: u32 = LOCK_REQUESTS | 3;
/// Like `LOCK_ADD`, but refuse reads and mappings even while the group exists. The group holds only the file's opens.
pub const LOCK_ADD_CLOSED: u32 = LOCK_REQUESTS | 4;
/// Unlock the file, which is complete.
pub const LOCK_REMOVE: u32 = LOCK_REQUESTS | 5;
/// Succeeds only if the descriptor is the fanotify group that currently holds readers.
pub const LOCK_IS_GUARD: u32 = LOCK_REQUESTS | 6;
/// Succeeds only if no fanotify group holds readers.
pub const LOCK_IS_ABANDONED: u32 = LOCK_REQUESTS | 7;
/// Stop refusing calls immediately. The kernel detaches the programs only some time after they are unpinned.
pub const LOCK_DISABLE: u32 = LOCK_REQUESTS | 8;
/// Like `LOCK_ADD`, but always refuse mappings of the file. Also refuse reads through any descriptor whose reads the
/// group does not hold.
pub const LOCK_ADD_READ_ONLY: u32 = LOCK_REQUESTS | 9;
/// Tell the lock that the group holds the reads of this descriptor. The lock records the descriptor's `EVENT_BITS`, and
/// recognizes other such descriptors by them.
pub const LOCK_HELD_READS: u32 = LOCK_REQUESTS | 10;
/// Succeeds only if the fanotify group holds the reads of the descriptor.
pub const LOCK_HOLDS_READS: u32 = LOCK_REQUESTS | 11;
/// Succeeds only if a mapping was refused since the file was added with [`LOCK_ADD_READ_ONLY`].
pub const LOCK_WAS_MAPPED: u32 = LOCK_REQUESTS | 12;
/// Like `LOCK_ADD`, but refuse a search for the file's holes even while the group exists, which cannot hold a search.
pub const LOCK_ADD_SPARSE: u32 = LOCK_REQUESTS | 13;

/// The number of slots in the array of answers.
///
/// A lock at tracepoints cannot change the result of ioctl(2), so it answers there. The caller passes a random *tag* in
/// the upper half of the request's register, which the kernel ignores. The answer is in the slot `tag % LOCK_ANSWER_SLOTS`,
/// with the tag in its upper half and the errno in its lower half.
pub const LOCK_ANSWER_SLOTS: u32 = 256;

/// Errno of a successful request (EREMCHG).
///
/// The eBPF hook can answer only with an errno, so success needs an errno too. A call that no lock answers fails with a
/// different errno.
pub const LOCK_DONE: i32 = 78;
/// Errno of a failed request (ENOSPC). The usual reason is a full map.
pub const LOCK_FULL: i32 = 28;

/// The first slot of the state array, which all locks share. It has the `REFUSE_` flags that any lock may apply. Flags
/// are set, but never cleared.
pub const LOCK_REFUSES: u32 = 0;
/// State slot with the number of locks that the programs have served so far.
pub const LOCK_COUNT: u32 = 1;
/// State slot with the approximate number of locked files, including those of removed locks.
pub const LOCK_FILE_COUNT: u32 = 2;
/// Number of state slots.
pub const LOCK_SLOTS: u32 = 3;

/// The bits of the kernel's `file.f_mode` that say which accesses of a descriptor send fanotify events.
///
/// They are `FMODE_NONOTIFY` and `FMODE_NONOTIFY_PERM`. Their positions are unchanged since Linux 5.10, but their
/// meaning has changed. So a lock does not interpret them, and only compares them with the bits that `LOCK_HELD_READS`
/// recorded.
pub const EVENT_BITS: u32 = 3 << 25;
/// Set in `Lock::event_bits` once the bits are recorded, because the recorded bits themselves may be zero.
pub const EVENT_BITS_KNOWN: u64 = 1 << 32;

/// No fanotify group holds readers: all files of the lock are refused.
pub const REFUSE_ALL: u64 = 1;
/// Files that were added with [`LOCK_ADD_CLOSED`] are refused.
pub const REFUSE_CLOSED: u64 = 2;
/// For files that were added with [`LOCK_ADD_READ_ONLY`], mappings are refused, and so are reads that no group
/// holds.
pub const REFUSE_UNHELD: u64 = 4;
/// Set in `Claim::when` once a mapping of a file was refused under `REFUSE_UNHELD`.
pub const WAS_MAPPED: u64 = 8;
/// Files that were added with [`LOCK_ADD_SPARSE`] must not be searched for holes. This always applies, so it is not among
/// the flags of [`LOCK_REFUSES`].
pub const REFUSE_HOLES: u64 = 16;

/// The lock of one model directory.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct Lock {
    /// Kernel address of the fanotify group that holds, or held, the readers.
    pub group: u64,
    /// Distinguishes the group from a later group at the same address. It is the id of the group's first lock.
    pub token: u64,
    /// The event bits of a descriptor whose reads the group holds, with [`EVENT_BITS_KNOWN`].
    pub event_bits: u64,
}

/// Identifies an incomplete file.
///
/// The inode number alone is not enough. A file system may reuse the number, but then changes the generation. The
/// subvolumes of a btrfs share one device, and may have inodes with the same number and generation. A snapshot even
/// copies all inodes of its subvolume.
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

/// The record that one lock protects one file.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
pub struct Claim {
    /// The lock's id, or 0 if this claim is unused.
    pub lock: u64,
    /// The `REFUSE_` flags under which the lock refuses the file.
    pub when: u64,
}

/// The claims on a file. There are two while an agent replaces the lock of an earlier agent.
pub type Claims = [Claim; 2];

const _: () = assert!(size_of::<LockedFile>() == 2 * 8 + 2 * 4);
const _: () = assert!(size_of::<Claim>() == 2 * 8 && size_of::<Lock>() == 3 * 8);
