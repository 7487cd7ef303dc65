//! Settings that user space passes to the eBPF programs when it loads them.
//!
//! The programs trace how processes access a model's files. They see the settings as constants, so the kernel's
//! verifier removes the code of disabled features.

/// The settings of one instance of the programs.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Settings {
    /// Process id of the ossc agent that loaded the programs. Its own accesses are never recorded.
    pub own_tgid: u32,
    /// Device number of the pid namespace in which `own_tgid` is valid, or 0 for the initial namespace.
    pub pid_namespace_device: u32,
    /// Inode number of that namespace, or 0 for the initial namespace.
    pub pid_namespace_inode: u32,
    /// 1 to trace every process. 0 to trace only the processes and cgroups that user space has listed in eBPF maps.
    pub all_processes: u32,
    /// Number of cgroups that user space has listed for tracing.
    pub cgroups: u32,
    /// log2 of the page size.
    pub page_shift: u32,
    /// 1 to measure stalls: the time that system calls spend waiting for a fanotify listener to allow them.
    pub stalls: u32,
    /// 1 to profile program starts. This reports each thread's state changes and the files that it opens.
    pub starts: u32,
    /// Address (lower 32 bits) of the "gate": the kernel function in which threads wait for a fanotify listener.
    pub gate_function: u32,
    /// Size of the gate function's code in bytes, or 0 if unknown.
    pub gate_function_bytes: u32,
    /// Offsets of the kernel's struct members that the programs read.
    pub offsets: Offsets,
    /// Numbers of the system calls that the kernel lock tells apart.
    pub calls: SystemCalls,
}

/// Numbers of system calls. They differ between architectures, which share one compiled object.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SystemCalls {
    /// The calls that open a file, and return its descriptor.
    pub opens: [u32; 4],
    /// ioctl(2).
    pub ioctl: u32,
    /// lseek(2).
    pub lseek: u32,
    /// `copy_file_range(2)`.
    pub copy_file_range: u32,
}

/// Byte offsets of struct members in the running kernel, read from its type information (BTF).
///
/// The offsets differ between kernels. C programs get them patched in at load time (CO-RE), but Rust does not support
/// that, so user space passes them in.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Offsets {
    /// `task_struct.pid`: the thread's id.
    pub task_pid: u32,
    /// `task_struct.tgid`: the process's id.
    pub task_tgid: u32,
    /// `task_struct.signal`.
    pub task_signal: u32,
    /// `task_struct.files`.
    pub task_files: u32,
    /// `task_struct.__state`.
    pub task_state: u32,
    /// `task_struct.in_iowait`. This member is a bit field, so its offset is in bits.
    pub task_iowait_bit: u32,
    /// `task_struct.comm`.
    pub task_name: u32,
    /// `inode.i_size`.
    pub inode_size: u32,
    /// `dentry.d_name.name`.
    pub dentry_name: u32,
    /// `task_struct.group_leader`: the main thread of the process.
    pub task_leader: u32,
    /// `task_struct.start_time`.
    pub task_started: u32,
    /// `pt_regs.orig_ax`: the number of a system call.
    pub call_number: u32,
    /// `pt_regs.di`: the first argument of a system call.
    pub first_argument: u32,
    /// `pt_regs.si`: the second argument of a system call.
    pub second_argument: u32,
    /// `pt_regs.dx`: the third argument of a system call.
    pub third_argument: u32,
    /// `file.private_data`. For a fanotify descriptor, it points to the listener's `fsnotify_group`.
    pub file_private: u32,
    /// `file_lock.c.flc_file`: the file of an flock(2).
    pub flock_file: u32,
    /// `file_lock.c.flc_type`.
    pub flock_type: u32,
    /// `inode.i_generation`.
    pub inode_generation: u32,
    /// `file.f_mode`.
    pub file_mode: u32,
    /// `file.f_path.dentry`.
    pub file_dentry: u32,
    /// `dentry.d_sb`.
    pub dentry_sb: u32,
    /// `signal_struct.live`: threads of the process that have not exited.
    pub signal_live: u32,
    /// `files_struct.fdt`.
    pub files_fdt: u32,
    /// `fdtable.max_fds`.
    pub fdtable_max_fds: u32,
    /// `fdtable.fd`: the array of open files.
    pub fdtable_fd: u32,
    /// `file.f_inode`.
    pub file_inode: u32,
    /// `file.f_pos`.
    pub file_position: u32,
    /// `address_space.host`: the inode that owns the page cache.
    pub mapping_host: u32,
    /// `inode.i_ino`.
    pub inode_ino: u32,
    /// `inode.i_sb`.
    pub inode_sb: u32,
    /// `super_block.s_dev`.
    pub super_block_dev: u32,
    /// `super_block.s_magic`.
    pub super_block_magic: u32,
    /// `inode.i_nlink`.
    pub inode_links: u32,

    // The btrfs offsets are 0, except for the programs that block access to incomplete files on btrfs.
    /// `btrfs_inode.vfs_inode`.
    pub btrfs_inode: u32,
    /// `btrfs_inode.root`: the subvolume.
    pub btrfs_root: u32,
    /// `btrfs_root.root_key.objectid`.
    pub btrfs_root_id: u32,
    /// `btrfs_root.root_item.uuid`.
    pub btrfs_root_uuid: u32,

    // The next four offsets are optional. If the kernel lacks one, it is 0, and some accesses are not reported.
    /// `inode.i_fsnotify_mask`: the events that fanotify listeners have subscribed to on this file.
    pub inode_marks: u32,
    /// `kiocb.ki_pos`: the file position of an I/O request.
    pub request_position: u32,
    /// `iov_iter.count`: the total size of the request's buffers.
    pub buffers_count: u32,
    /// `iov_iter.data_source`: whether the buffers are written to the file.
    pub buffers_are_source: u32,

    // The remaining offsets serve to find a folio (a group of pages) in the page cache, and to check whether all its
    // pages are mapped. If the kernel lacks any of these members, all six offsets are 0 and the check is skipped.
    /// `address_space.i_pages.xa_head`: the root of a file's page cache tree.
    pub cache_head: u32,
    /// `xa_node.shift`.
    pub node_shift: u32,
    /// `xa_node.slots`.
    pub node_slots: u32,
    /// `folio.index`: the index of its first page in the file.
    pub folio_index: u32,
    /// `folio._flags_1`, whose lowest byte is log2 of the pages of a large folio.
    pub folio_order: u32,
    /// `folio._large_mapcount`: the number of mappings of a large folio's pages, minus 1.
    pub folio_mapped: u32,
}

const _: () = assert!(size_of::<Offsets>() == 48 * 4);
const _: () = assert!(size_of::<Settings>() == 17 * 4 + size_of::<Offsets>());

#[cfg(feature = "user")]
#[expect(unsafe_code, reason = "aya requires this marker trait for globals, and for keys and values of maps")]
mod pod {
    // SAFETY: repr(C), only integers, no padding (asserted above), Copy and 'static.
    unsafe impl aya::Pod for super::Settings {}
    // SAFETY: as above. For this type and the next two, the size assertions are in lock.rs.
    unsafe impl aya::Pod for crate::LockedFile {}
    // SAFETY: as above.
    unsafe impl aya::Pod for crate::Claim {}
    // SAFETY: as above.
    unsafe impl aya::Pod for crate::Lock {}
}
