//! Reads the members of kernel structures for the eBPF programs.
//!
//! The offsets of these members differ between kernels. User space looks them up in the running kernel's type
//! information (BTF), and the macro `setting!` reads the result. User space also fills the map of *watched files*,
//! whose accesses the programs record.
//!
//! Every read goes through `bpf_probe_read_kernel`, which fails instead of faulting. A structure that is freed
//! concurrently yields `None` or a stale value, but never a crash. A stale value is harmless: it identifies a file
//! that is not watched, or causes one extra record.

use aya_ebpf::helpers::{bpf_probe_read_kernel, generated::bpf_get_current_task};
use ossc_common::{Inode, LockedFile};

use crate::maps::setting;

/// `FS_ACCESS_PERM` and `FS_PRE_ACCESS` (include/linux/fsnotify_backend.h).
const PERMISSION_MARKS: u32 = 0x2_0000 | 0x10_0000;
/// `BTRFS_SUPER_MAGIC` (include/uapi/linux/magic.h).
const BTRFS: u64 = 0x9123_683e;

/// An address in kernel memory.
pub(crate) type Address = *const u8;

/// The `task_struct` of the current thread.
pub(crate) fn current_task() -> Address {
    // SAFETY: the helper takes no arguments.
    unsafe { bpf_get_current_task() as Address }
}

/// Looks up the `struct file` of one of the current thread's file descriptors.
#[inline(always)]
pub(crate) fn file_of_descriptor(descriptor: u64) -> Option<Address> {
    let files: Address = member(current_task(), setting!(offsets.task_files))?;
    let table: Address = member(files, setting!(offsets.files_fdt))?;
    let size: u32 = member(table, setting!(offsets.fdtable_max_fds))?;
    if descriptor >= u64::from(size) {
        return None;
    }

    let slots: Address = member(table, setting!(offsets.fdtable_fd))?;
    let slot = usize::try_from(descriptor).ok()? * size_of::<Address>();
    let file: Address = read(slots.wrapping_add(slot))?;
    if file.is_null() { None } else { Some(file) }
}

/// The `struct inode` of a `struct file`.
pub(crate) fn inode_of_file(file: Address) -> Option<Address> {
    member(file, setting!(offsets.file_inode))
}

/// The `struct inode` of a `struct address_space`.
pub(crate) fn inode_of_mapping(mapping: Address) -> Option<Address> {
    member(mapping, setting!(offsets.mapping_host))
}

/// Returns the key of a `struct inode` in the map of watched files.
pub(crate) fn identity(inode: Address) -> Option<Inode> {
    let number: u64 = member(inode, setting!(offsets.inode_ino))?;
    let super_block: Address = member(inode, setting!(offsets.inode_sb))?;
    let device: u32 = member(super_block, setting!(offsets.super_block_dev))?;
    Some(Inode::new(device, number))
}

/// Returns the key of a `struct inode` in the map of locked files, which are the incomplete files that other programs
/// must not read.
pub(crate) fn locked_file(inode: Address) -> Option<LockedFile> {
    let Inode { number, device, .. } = identity(inode)?;

    let read_magic = || {
        let super_block: Address = member(inode, setting!(offsets.inode_sb))?;
        member(super_block, setting!(offsets.super_block_magic))
    };
    // Only btrfs has subvolumes. On other file systems, the key has 0 in their place.
    let subvolume = subvolume(inode, read_magic).unwrap_or(0);
    let generation = member(inode, setting!(offsets.inode_generation))?;

    Some(LockedFile { number, subvolume, device, generation })
}

/// Identifies the btrfs subvolume of a `struct inode`. Returns `None` on any other file system.
///
/// The subvolume's id is not unique enough, because a later file system may reuse both the device number and the id. So
/// the result also depends on half of the subvolume's UUID. `magic` reads the magic number of the inode's super block.
#[inline(always)]
pub(crate) fn subvolume(inode: Address, magic: impl FnOnce() -> Option<u64>) -> Option<u64> {
    // The offset of the `struct inode` within a `struct btrfs_inode`, or 0 if that offset is unknown.
    let embedded_at = setting!(offsets.btrfs_inode);
    if embedded_at == 0 || magic()? != BTRFS {
        return None;
    }

    // Step back to the enclosing `struct btrfs_inode`. Its root stands for the subvolume.
    let root: Address = member(inode.wrapping_sub(embedded_at as usize), setting!(offsets.btrfs_root))?;
    let number: u64 = member(root, setting!(offsets.btrfs_root_id))?;
    let half_uuid: u64 = member(root, setting!(offsets.btrfs_root_uuid))?;
    Some(number ^ half_uuid)
}

/// The private data of a `struct file`. For a fanotify descriptor, this is the address of the group.
pub(crate) fn private_data_of_file(file: Address) -> Option<u64> {
    member(file, setting!(offsets.file_private))
}

/// The current offset of a `struct file`.
pub(crate) fn position_of_file(file: Address) -> Option<u64> {
    member(file, setting!(offsets.file_position))
}

/// Whether a fanotify mark on a `struct inode` requests permission events for reads.
pub(crate) fn is_gated(inode: Address) -> bool {
    let offset = setting!(offsets.inode_marks);
    // An offset of 0 means that it is unknown. In that case, assume that every watched file has such a mark.
    offset == 0 || member::<u32>(inode, offset).is_some_and(|mask| mask & PERMISSION_MARKS != 0)
}

/// The `struct file` that a `struct kiocb` reads, its first member (include/linux/fs.h).
pub(crate) fn file_of_request(request: Address) -> Option<Address> {
    member(request, 0)
}

/// The file offset of a `struct kiocb`.
pub(crate) fn position_of_request(request: Address) -> Option<u64> {
    member(request, setting!(offsets.request_position))
}

/// The number of bytes to read into a `struct iov_iter`. `None` for a write.
pub(crate) fn bytes_to_read(buffers: Address) -> Option<u64> {
    // The buffers are the source of the data in a write, and its destination in a read.
    let is_source: u8 = member(buffers, setting!(offsets.buffers_are_source))?;
    if is_source == 0 { member(buffers, setting!(offsets.buffers_count)) } else { None }
}

/// Process id of a `task_struct`.
pub(crate) fn process_of_task(task: Address) -> Option<u32> {
    member(task, setting!(offsets.task_tgid))
}

/// Thread id of a `task_struct`.
pub(crate) fn thread_of_task(task: Address) -> Option<u32> {
    member(task, setting!(offsets.task_pid))
}

/// The number of live threads in the task's process.
pub(crate) fn live_threads(task: Address) -> Option<u32> {
    let signal: Address = member(task, setting!(offsets.task_signal))?;
    member(signal, setting!(offsets.signal_live))
}

/// Copies the member at `offset` of the structure at `base`.
pub(crate) fn member<T>(base: Address, offset: u32) -> Option<T> {
    read(base.wrapping_add(offset as usize))
}

/// Copies a value from kernel memory.
pub(crate) fn read<T>(address: Address) -> Option<T> {
    // SAFETY: the helper checks the address itself.
    unsafe { bpf_probe_read_kernel(address.cast()) }.ok()
}
