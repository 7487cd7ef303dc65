//! Settings that user space passes to the eBPF programs when it loads them.
//!
//! The programs see them as constants, so the verifier removes the branches that the settings rule out.

/// The settings of one instance of the programs.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Settings {
    /// Process id of the agent, whose own accesses are never recorded.
    pub own_tgid: u32,
    /// 1 if every process is a target, 0 if only those in the target map and in the cgroups are.
    pub all_processes: u32,
    /// Number of slots in use in the cgroup map.
    pub cgroups: u32,
    /// log2 of the page size.
    pub page_shift: u32,
    /// 1 to measure how long calls wait for a fanotify permission.
    pub stalls: u32,
    /// 1 to report the states of threads and the files that they open.
    pub starts: u32,
    /// Lower 32 bits of the address of the kernel function in which a thread waits for a fanotify permission.
    pub gate_function: u32,
    /// Length of that function; 0 if it is unknown.
    pub gate_function_bytes: u32,
    /// Offsets of the kernel's struct members that the programs read.
    pub offsets: Offsets,
}

/// Byte offsets of struct members in the running kernel, from its BTF. Rust programs have no CO-RE
/// relocations, and an offset compiled in would be right for one kernel only.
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
    /// `task_struct.in_iowait`, in bits.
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
    /// `task_struct.blocked`: the thread's signal mask.
    pub task_blocked: u32,
    /// `task_struct.sighand`: its signal handlers.
    pub task_handlers: u32,
    /// `sighand_struct.action[SIGBUS - 1]`, which begins with the handler.
    pub sigbus_handler: u32,
    /// `pt_regs.di`: the first argument of a system call.
    pub first_argument: u32,
    /// `pt_regs.dx`: the third argument of a system call.
    pub third_argument: u32,
    /// `file.private_data`, which points to the group if the file is a fanotify descriptor.
    pub file_private: u32,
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
    /// `btrfs_inode.vfs_inode`. The `btrfs_` offsets are 0 except in a lock of files on btrfs.
    pub btrfs_inode: u32,
    /// `btrfs_inode.root`: the subvolume.
    pub btrfs_root: u32,
    /// `btrfs_root.root_key.objectid`.
    pub btrfs_root_id: u32,
    /// `btrfs_root.root_item.uuid`.
    pub btrfs_root_uuid: u32,
    /// `inode.i_fsnotify_mask`: the events that the file's marks request; 0 if the offset is unknown.
    pub inode_marks: u32,
    /// `kiocb.ki_pos`. This and the `buffers_` offsets are 0 if the kernel lacks the tracepoint that needs them.
    pub request_position: u32,
    /// `iov_iter.count`.
    pub buffers_count: u32,
    /// `iov_iter.data_source`: whether the buffers are written to the file.
    pub buffers_are_source: u32,
    /// `xarray.xa_head` within the `address_space`: the root of the page cache. This and the following offsets are
    /// 0 if the kernel does not count the mappings of a folio.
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

const _: () = assert!(size_of::<Offsets>() == 47 * 4);
const _: () = assert!(size_of::<Settings>() == 8 * 4 + size_of::<Offsets>());

#[cfg(feature = "user")]
#[expect(unsafe_code, reason = "aya requires this marker trait for globals, and for keys and values of maps")]
mod pod {
    // SAFETY: repr(C), only integers, no padding (asserted above), Copy and 'static.
    unsafe impl aya::Pod for super::Settings {}
    // SAFETY: as above; the sizes are asserted in `lock`.
    unsafe impl aya::Pod for crate::LockedFile {}
    // SAFETY: as above.
    unsafe impl aya::Pod for crate::Claim {}
    // SAFETY: as above.
    unsafe impl aya::Pod for crate::Lock {}
}
