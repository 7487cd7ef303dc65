//! Makes reads of incomplete files fail when nothing blocks them anymore.
//!
//! While `ossc-agent` downloads a model, its fanotify group *holds* (blocks) each reader until the reader's bytes have
//! arrived. When the last descriptor of the group closes, the kernel releases all readers, and they would read zeros.
//! These eBPF programs detect that moment. From then on, open(2), read(2) and mmap(2) of the files fail with EIO. A
//! reader that was waiting inside a read has already passed the checks, so a signal kills it before it sees a byte
//! (module `waiting`). Where the kernel forbids programs at its functions, signals do all the work (module `tracepoints`).
//!
//! `ossc-agent` attaches the programs (crates/bpf, `lock`) and pins them in /sys/fs/bpf, where they outlive the agent.
//! Each model directory has a *lock*, which has a *claim* on each of its incomplete files. Many locks share the
//! programs (module `tables`). The programs run in the calls of every process, so they first check whether any lock
//! refuses anything (`refused_now`).
//!
//! A lock refuses a file for one of these reasons, among others:
//! - `REFUSE_ALL`: the group is gone.
//! - `REFUSE_HOLES`: the group exists, but cannot hold a search for the file's holes.
//! - `REFUSE_UNHELD`: the group exists, but cannot hold this access. A group that uses `FAN_ACCESS_PERM` holds single
//!   reads. It cannot hold mappings, or reads through descriptors that send no events.

mod requests;
mod tables;
mod tracepoints;
mod waiting;

use aya_ebpf::{
    macros::{fentry, lsm},
    programs::{FEntryContext, LsmContext},
};
use ossc_common::{
    EVENT_BITS, EVENT_BITS_KNOWN, LOCK_REFUSES, LockedFile, REFUSE_ALL, REFUSE_UNHELD, WAS_MAPPED,
};

use self::tables::{LOCK_GROUPS, claims, refusals, refused_now, remove_file, set_slot};
use crate::kernel::{Address, member, private_data_of_file, subvolume};
use crate::maps::setting;

/// The result of a refused call.
const EIO: i32 = -5;
/// The result of a refused mmap(2) while the file is loading. A later call succeeds.
const EAGAIN: i32 = -11;
/// `MAY_READ` (include/linux/fs.h).
const MAY_READ: u32 = 4;
/// `TMPFS_MAGIC` (include/uapi/linux/magic.h).
const TMPFS: u64 = 0x0102_1994;

/// `security_file_open(struct file *)`. An overlay opens the file below it here, too.
#[lsm]
fn lock_open(ctx: LsmContext) -> i32 {
    let refused = refused_now();
    let file: Address = ctx.arg(0);
    if refused == 0 {
        return 0;
    }

    // As long as the group exists, it holds an open(2) itself. The exception is an open through an overlay before Linux
    // 6.5. `refusals` returns the `REFUSE_` flags that apply, and its last argument matters only for reads.
    match refusals(&identify(file), refused, 0) {
        0 => 0,
        refused if refused & REFUSE_ALL != 0 || is_overlaid(file) => EIO,
        _ => 0,
    }
}

/// `security_file_permission(struct file *, int mask)`, before each read.
#[lsm]
fn lock_read(ctx: LsmContext) -> i32 {
    let file: Address = ctx.arg(0);
    let refused = refused_now();
    if refused == 0 || ctx.arg::<u32>(1) & MAY_READ == 0 {
        return 0;
    }

    let identity = identify(file);
    if !is_refused(&identity, refused) {
        return 0;
    }

    // Check again with the descriptor's event bits. If the descriptor sends events, the group may hold the read, which
    // then need not be refused.
    let event_bits = event_bits(file).unwrap_or(0);
    if refusals(&identity, refused, event_bits) != 0 { EIO } else { 0 }
}

/// `security_mmap_file(struct file *, unsigned long prot, unsigned long flags)`. The file is null for anonymous
/// memory.
#[lsm]
fn lock_map(ctx: LsmContext) -> i32 {
    let file: Address = ctx.arg(0);
    let refused = refused_now();
    if refused == 0 || file.is_null() {
        return 0;
    }

    let identity = identify(file);
    match refusals(&identity, refused, 0) {
        0 => 0,
        REFUSE_UNHELD => {
            // Record the attempt for the agent. A file has two claims while one agent takes over from another.
            if let Some([earlier, later]) = claims(&identity) {
                earlier.when |= WAS_MAPPED;
                later.when |= WAS_MAPPED;
            }
            EAGAIN
        }
        _ => EIO,
    }
}

/// `fanotify_release(struct inode *, struct file *)`. Runs after the last descriptor of a group was closed, and
/// before the kernel releases the group's readers.
#[fentry]
fn lock_release(ctx: FEntryContext) {
    forget_group(ctx.arg(1));
}

/// Notes that a `struct file` is closed for good, if it is the fanotify group of a lock.
#[inline(always)]
fn forget_group(file: Address) {
    // The private data of a fanotify descriptor is its group. Groups of other programs are not in the map.
    let Some(address) = private_data_of_file(file) else { return };
    let Some(group) = LOCK_GROUPS.get_ptr_mut(&address) else { return };

    set_slot(LOCK_REFUSES, refused_now() | REFUSE_ALL);

    // A lock recognizes its group by the token, so clearing the token marks the group as gone. The removal below has
    // the same effect, but can fail.
    // SAFETY: the kernel keeps the memory of an entry while a program runs.
    unsafe { (*group).token = 0 };
    let _ = LOCK_GROUPS.remove(&address);
}

/// `security_inode_free(struct inode *)`. A file that is unlinked or on tmpfs ceases to exist here, so its entry is
/// removed. A lock without files and without a fanotify group can then be removed, too.
#[fentry]
fn lock_freed(ctx: FEntryContext) {
    let inode: Address = ctx.arg(0);
    let super_block: Address = follow(inode, setting!(offsets.inode_sb));

    if follow::<u32>(inode, setting!(offsets.inode_links)) == 0
        || follow::<u64>(super_block, setting!(offsets.super_block_magic)) == TMPFS
    {
        let file = identify_inode(inode);
        if claims(&file).is_some() {
            remove_file(&file);
        }
    }
}

/// Returns the key of a `struct file` in the map of locked files. The file must be an argument of the program.
#[inline(always)]
fn identify(file: Address) -> LockedFile {
    identify_inode(follow(file, setting!(offsets.file_inode)))
}

#[inline(always)]
fn identify_inode(inode: Address) -> LockedFile {
    let super_block: Address = follow(inode, setting!(offsets.inode_sb));
    let read_magic = || Some(follow(super_block, setting!(offsets.super_block_magic)));

    LockedFile {
        number: follow(inode, setting!(offsets.inode_ino)),
        subvolume: subvolume(inode, read_magic).unwrap_or(0),
        device: follow(super_block, setting!(offsets.super_block_dev)),
        generation: follow(inode, setting!(offsets.inode_generation)),
    }
}

/// Copies the member at `offset` of the structure at `base`, without a helper call. The verifier allows this for
/// arguments, whose types it knows, and for pointers read from them. Reading through a null pointer yields zeros.
#[inline(always)]
fn follow<T>(base: Address, offset: u32) -> T {
    // SAFETY: the kernel catches the fault if the address is wrong.
    unsafe { base.wrapping_add(offset as usize).cast::<T>().read_volatile() }
}

/// Returns the mode bits that say for which accesses a `struct file` sends fanotify events.
fn event_bits(file: Address) -> Option<u64> {
    let mode: u32 = member(file, setting!(offsets.file_mode))?;
    Some(u64::from(mode & EVENT_BITS) | EVENT_BITS_KNOWN)
}

/// Whether a `struct file` was opened through an overlay before Linux 6.5. Such a file sends no fanotify events.
///
/// Its path is in the overlay, but its inode is in the underlying file system (`open_with_fake_path`, fs/open.c).
fn is_overlaid(file: Address) -> bool {
    let path_super_block = member::<Address>(file, setting!(offsets.file_dentry))
        .and_then(|entry| member::<Address>(entry, setting!(offsets.dentry_sb)));
    let inode_super_block = member::<Address>(file, setting!(offsets.file_inode))
        .and_then(|inode| member::<Address>(inode, setting!(offsets.inode_sb)));

    path_super_block != inode_super_block
}

/// Whether one of the `refused` flags denies this file to the current process.
#[inline(always)]
fn is_refused(file: &LockedFile, refused: u64) -> bool {
    refusals(file, refused, 0) != 0
}
