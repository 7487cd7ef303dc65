//! What user space tells the programs before they are loaded. The programs see it as constants, so the
//! verifier drops the branches that the settings rule out.

/// The settings of one load of the programs.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Settings {
    /// Process id of the agent: what it does itself is never recorded.
    pub own_tgid: u32,
    /// 1 when every process is a target, 0 when only those of the target map and cgroups are.
    pub all_processes: u32,
    /// How many slots of the cgroup map are filled.
    pub cgroups: u32,
    /// log2 of the bytes of a page.
    pub page_shift: u32,
    /// 1 when calls that wait for a fanotify permission mark are to be timed.
    pub stalls: u32,
    /// 1 when the states of threads and the files that they open are reported.
    pub starts: u32,
    /// Lower half of the address of the kernel's function in which a thread waits for a fanotify permission.
    pub gate_function: u32,
    /// Length of that function; 0 = not known.
    pub gate_function_bytes: u32,
    /// Where the running kernel keeps the members the programs follow.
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
    /// `task_struct.group_leader`: the process's first thread. This and the eight below are for the lock of incomplete
    /// files.
    pub task_leader: u32,
    /// `task_struct.start_time`.
    pub task_started: u32,
    /// `task_struct.blocked`: signals that the thread does not take now.
    pub task_blocked: u32,
    /// `task_struct.sighand`: its signal handlers.
    pub task_handlers: u32,
    /// `sighand_struct.action[SIGBUS - 1]`, which begins with the handler.
    pub sigbus_handler: u32,
    /// `pt_regs.di`: the first argument of a system call.
    pub first_argument: u32,
    /// `pt_regs.dx`: the third one.
    pub third_argument: u32,
    /// `file.private_data`: of a descriptor of a fanotify group, the group.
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
    /// `address_space.host`: the inode whose page cache it is.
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
    /// `btrfs_inode.vfs_inode`. This and the three below are 0 except in a lock of files on btrfs.
    pub btrfs_inode: u32,
    /// `btrfs_inode.root`: the subvolume.
    pub btrfs_root: u32,
    /// `btrfs_root.root_key.objectid`.
    pub btrfs_root_id: u32,
    /// `btrfs_root.root_item.uuid`.
    pub btrfs_root_uuid: u32,
    /// `inode.i_fsnotify_mask`: what the marks on the file ask for; 0 = not known.
    pub inode_marks: u32,
    /// `kiocb.ki_filp` is the first member of its structure since it exists; this is `kiocb.ki_pos`. This and the
    /// two below are 0 where there is no tracepoint that needs them.
    pub request_position: u32,
    /// `iov_iter.count`.
    pub buffers_count: u32,
    /// `iov_iter.data_source`: whether the buffers are written to the file.
    pub buffers_are_source: u32,
    /// `xarray.xa_head` within the `address_space`: the page cache. This and those below are 0 where the kernel does
    /// not count how often a folio is mapped.
    pub cache_head: u32,
    /// `xa_node.shift`.
    pub node_shift: u32,
    /// `xa_node.slots`.
    pub node_slots: u32,
    /// `folio.index`: which page of the file is its first.
    pub folio_index: u32,
    /// `folio._flags_1`, whose lowest byte is log2 of the pages of a large folio.
    pub folio_order: u32,
    /// `folio._large_mapcount`: how often pages of a large folio are mapped, less 1.
    pub folio_mapped: u32,
}

const _: () = assert!(size_of::<Offsets>() == 47 * 4);
const _: () = assert!(size_of::<Settings>() == 8 * 4 + size_of::<Offsets>());

#[cfg(feature = "user")]
#[expect(
    unsafe_code,
    reason = "aya asks for this marker on what becomes a global of the programs or is in their maps"
)]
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
