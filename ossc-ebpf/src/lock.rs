//! The lock of incomplete files: fails their readers when no process holds them.
//!
//! When the last descriptor of a fanotify group closes, the kernel releases all its readers, and they would read
//! zeros. These programs detect that moment, and from then on open(2), read(2) and mmap(2) of the files fail with
//! EIO. They run in each such call of every process, so they first check whether anything is refused at all.
//! `ossc-agent` attaches them (crates/bpf, `lock`) and pins them in /sys/fs/bpf, where they outlive it. The locks
//! of many model directories share them (`tables`).
//!
//! If the group cannot hold mappings (`FAN_ACCESS_PERM`), these programs also refuse the mappings of files whose
//! reads it holds one by one, and reads through descriptors that send no events.
//!
//! A reader that is waiting inside a read has already passed the checks. A signal kills it before it sees a byte
//! (`waiting`).

mod requests;
mod tables;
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

    // The fanotify group holds opens as long as it exists, except those of overlays before Linux 6.5.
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

    // A read that the fanotify group holds is allowed.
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
    let Some(address) = private_data_of_file(ctx.arg(1)) else { return };
    let Some(group) = LOCK_GROUPS.get_ptr_mut(address) else { return };

    set_slot(LOCK_REFUSES, refused_now() | REFUSE_ALL);

    // SAFETY: the kernel keeps the memory of an entry while a program runs. Unlike the removal, this cannot fail.
    unsafe { (*group).token = 0 };
    let _ = LOCK_GROUPS.remove(address);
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

/// Whether a `struct file` belongs to an overlay before Linux 6.5: its path is in the overlay, and its inode below it
/// (`open_with_fake_path`, fs/open.c). It sends no events.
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
