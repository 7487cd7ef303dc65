//! Reads offsets of structure members and ids of functions from the kernel's BTF.
//!
//! ossc's eBPF programs read kernel structures, such as an inode's size in `struct inode`. The offsets of these members
//! differ from kernel to kernel, so they cannot be compiled in. This module looks them up in BTF, the kernel's
//! description of its own types.
//!
//! If the kernel has no BTF, or has renamed a member, the error names what is missing. The module `attach` then leaves
//! out the programs that need the missing information.

use std::collections::HashMap;
use std::path::Path;
use std::sync::LazyLock;

use btf_rs::{Backend, Btf, Type};
use ossc_common::Offsets;
use regex::Regex;

/// BTF of the running kernel (CONFIG_DEBUG_INFO_BTF).
const VMLINUX: &str = "/sys/kernel/btf/vmlinux";
/// BTF of btrfs, if that is a module (CONFIG_DEBUG_INFO_BTF_MODULES, Linux 5.11).
const BTRFS_MODULE: &str = "/sys/kernel/btf/btrfs";
/// The btrfs structures that lead to the subvolume of an inode.
const BTRFS_STRUCTURES: [&str; 3] = ["btrfs_inode", "btrfs_root", "btrfs_root_item"];

/// The number of bits in a byte. BTF counts the offsets of members in bits.
const BITS_PER_BYTE: u32 = 8;

/// Kernel structures whose members the programs read.
const STRUCTURES: [&str; 19] = [
    "address_space",
    "dentry",
    "fdtable",
    "file",
    "file_lock",
    "file_lock_core",
    "files_struct",
    "folio",
    "inode",
    "iov_iter",
    "kiocb",
    "path",
    "pt_regs",
    "qstr",
    "signal_struct",
    "super_block",
    "task_struct",
    "xa_node",
    "xarray",
];

/// The kernel function that implements lseek(2). Its only argument points to the saved registers of the calling
/// program, which contain the arguments of the system call.
pub(super) const SYS_LSEEK: &str =
    if cfg!(target_arch = "x86_64") { "__x64_sys_lseek" } else { "__arm64_sys_lseek" };

/// The kernel functions to which the module `lock` attaches its eBPF programs. Those programs make reads of incomplete
/// model files fail.
const FUNCTIONS: [&str; 16] = [
    SYS_LSEEK,
    "bpf_lsm_file_ioctl",
    "bpf_lsm_file_open",
    "bpf_lsm_file_permission",
    "bpf_lsm_mmap_file",
    "fanotify_release",
    "filemap_splice_read",
    "generic_file_read_iter",
    "mmap_region",
    "security_file_ioctl",
    "security_file_open",
    "security_file_permission",
    "security_inode_free",
    "security_mmap_file",
    "shmem_file_read_iter",
    "shmem_file_splice_read",
];

/// What the programs need to know about the running kernel.
#[derive(Debug, Clone)]
pub(super) struct Layout {
    pub(super) offsets: Offsets,
    /// Ids of functions by name. The kernel may lack some of [`FUNCTIONS`].
    pub(super) functions: HashMap<String, u32>,
}

/// The kernel's BTF, and the types of [`STRUCTURES`] and [`FUNCTIONS`] by name.
///
/// A search is slow, because it goes through all types of the kernel. So all names are looked up together, in one
/// search.
struct KernelTypes {
    btf: Btf,
    /// For each name: the id and the description of every type with that name.
    found: HashMap<String, Vec<(u32, Type)>>,
}

/// The layout of the running kernel. It is read only once, because it cannot change.
static LAYOUT: LazyLock<Result<Layout, String>> = LazyLock::new(|| {
    let types = KernelTypes::read()?;
    Ok(Layout { offsets: offsets(&types)?, functions: types.functions() })
});

/// Offsets and functions of the running kernel.
pub(super) fn layout() -> Result<&'static Layout, String> {
    LAYOUT.as_ref().map_err(String::clone)
}

/// Adds the offsets that tell btrfs subvolumes apart, in which different files can have the same inode number.
///
/// Call this function only while a btrfs file system is mounted. Otherwise the kernel module with these types may not
/// be loaded.
pub(super) fn with_btrfs(offsets: Offsets) -> Result<Offsets, String> {
    let mut btf = read_vmlinux()?;
    if Path::new(BTRFS_MODULE).exists() {
        btf = Btf::from_split_file(BTRFS_MODULE, &btf)
            .map_err(|error| format!("cannot read {BTRFS_MODULE}: {error}"))?;
    }

    let types = KernelTypes::search(btf, &BTRFS_STRUCTURES)?;
    Ok(Offsets {
        btrfs_inode: types.offset("btrfs_inode", "vfs_inode")?,
        btrfs_root: types.offset("btrfs_inode", "root")?,
        // The subvolume's id is `root_key.objectid`. It has the same offset as the key, because it is the key's first
        // member (include/uapi/linux/btrfs_tree.h).
        btrfs_root_id: types.offset("btrfs_root", "root_key")?,
        btrfs_root_uuid: types.offset("btrfs_root", "root_item")?
            + types.offset("btrfs_root_item", "uuid")?,
        ..offsets
    })
}

fn read_vmlinux() -> Result<Btf, String> {
    // Map the file if the kernel supports that (Linux 6.16). Mapping takes 6 ms and 1 MB, while reading takes 110 ms
    // and 40 MB.
    Btf::from_file_with_backend(VMLINUX, Backend::Mmap)
        .or_else(|_| Btf::from_file(VMLINUX))
        .map_err(|error| format!("cannot read {VMLINUX}: {error}"))
}

/// Looks up the offsets of all members that the programs read. If the kernel lacks an optional member, the offset of
/// that member is 0.
fn offsets(types: &KernelTypes) -> Result<Offsets, String> {
    let at = |structure: &str, member: &str| types.offset(structure, member);
    let optional = |structure, member| at(structure, member).unwrap_or(0);
    // The offsets of folios are optional as a group: if one is missing, all are 0.
    let folio_offsets = find_folio_offsets(&at).unwrap_or_default();
    // Returns the offset of a saved register in `pt_regs`. x86-64 has a member for each register, which is found by
    // `name`. arm64 has one array of 8-byte words, in which `number` is the index.
    let register = |name, number: u32| {
        at("pt_regs", name).or_else(|_| at("pt_regs", "regs").map(|registers| registers + 8 * number))
    };
    // Linux 6.9 moved these members of `file_lock` into a structure at its beginning.
    let of_flock = |name| {
        at("file_lock_core", &format!("flc_{name}")).or_else(|_| at("file_lock", &format!("fl_{name}")))
    };

    Ok(Offsets {
        task_pid: at("task_struct", "pid")?,
        task_tgid: at("task_struct", "tgid")?,
        task_signal: at("task_struct", "signal")?,
        task_files: at("task_struct", "files")?,
        // Linux 5.14 renamed this member.
        task_state: at("task_struct", "__state").or_else(|_| at("task_struct", "state"))?,
        task_iowait_bit: types.bits("task_struct", "in_iowait")?,
        task_name: at("task_struct", "comm")?,
        inode_size: at("inode", "i_size")?,
        dentry_name: at("dentry", "d_name")? + at("qstr", "name")?,
        // Only the module `lock` needs the offsets from here to `dentry_sb`. They are optional here, and `lock` checks
        // for 0 where it needs an offset.
        task_leader: optional("task_struct", "group_leader"),
        task_started: optional("task_struct", "start_time"),
        call_number: at("pt_regs", "orig_ax").or_else(|_| at("pt_regs", "syscallno")).unwrap_or(0),
        // On arm64, the result of a call overwrites the register of its first argument.
        first_argument: at("pt_regs", "di").or_else(|_| at("pt_regs", "orig_x0")).unwrap_or(0),
        second_argument: register("si", 1).unwrap_or(0),
        third_argument: register("dx", 2).unwrap_or(0),
        file_private: optional("file", "private_data"),
        flock_file: of_flock("file").unwrap_or(0),
        flock_type: of_flock("type").unwrap_or(0),
        inode_generation: optional("inode", "i_generation"),
        inode_links: optional("inode", "i_nlink"),
        super_block_magic: optional("super_block", "s_magic"),
        file_mode: optional("file", "f_mode"),
        file_dentry: at("file", "f_path").and_then(|path| Ok(path + at("path", "dentry")?)).unwrap_or(0),
        dentry_sb: optional("dentry", "d_sb"),
        signal_live: at("signal_struct", "live")?,
        files_fdt: at("files_struct", "fdt")?,
        fdtable_max_fds: at("fdtable", "max_fds")?,
        fdtable_fd: at("fdtable", "fd")?,
        file_inode: at("file", "f_inode")?,
        file_position: at("file", "f_pos")?,
        mapping_host: at("address_space", "host")?,
        inode_ino: at("inode", "i_ino")?,
        inode_sb: at("inode", "i_sb")?,
        super_block_dev: at("super_block", "s_dev")?,
        // The following offsets are optional. Without them, some accesses are not reported (see `attach` and
        // docs/reference/trace.md), but the remaining accesses still are.
        inode_marks: optional("inode", "i_fsnotify_mask"),
        request_position: optional("kiocb", "ki_pos"),
        buffers_count: optional("iov_iter", "count"),
        buffers_are_source: optional("iov_iter", "data_source"),
        ..folio_offsets
    })
}

/// Returns the offsets that lead to a file's folios (groups of pages in the page cache). `at` looks up the offset of a
/// structure's member.
///
/// Fails if any of these offsets is missing, so that the programs use either all of them or none.
fn find_folio_offsets(at: &impl Fn(&str, &str) -> Result<u32, String>) -> Result<Offsets, String> {
    Ok(Offsets {
        cache_head: at("address_space", "i_pages")? + at("xarray", "xa_head")?,
        node_shift: at("xa_node", "shift")?,
        node_slots: at("xa_node", "slots")?,
        folio_index: at("folio", "index")?,
        folio_order: at("folio", "_flags_1")?,
        folio_mapped: at("folio", "_large_mapcount")?,
        ..Offsets::default()
    })
}

impl KernelTypes {
    fn read() -> Result<Self, String> {
        Self::search(read_vmlinux()?, &[&STRUCTURES[..], &FUNCTIONS].concat())
    }

    /// Finds all types that have one of these names, in a single pass through `btf`.
    fn search(btf: Btf, names: &[&str]) -> Result<Self, String> {
        let unreadable = |error: &dyn std::fmt::Display| format!("cannot search {VMLINUX}: {error}");
        let names = names.join("|");
        let pattern = Regex::new(&format!("^(?:{names})$")).map_err(|error| unreadable(&error))?;

        let mut found: HashMap<_, Vec<_>> = HashMap::new();
        for id in btf.resolve_ids_by_regex(&pattern).map_err(|error| unreadable(&error))? {
            let kind = btf.resolve_type_by_id(id).map_err(|error| unreadable(&error))?;
            let name = kind.as_btf_type().and_then(|named| btf.resolve_name(named).ok()).unwrap_or_default();
            found.entry(name).or_default().push((id, kind));
        }
        Ok(Self { btf, found })
    }

    /// Ids of the functions that this kernel has.
    fn functions(&self) -> HashMap<String, u32> {
        let function_id = |types: &Vec<(u32, Type)>| {
            types.iter().find(|(_, kind)| matches!(kind, Type::Func(_))).map(|(id, _)| *id)
        };
        self.found.iter().filter_map(|(name, types)| Some((name.clone(), function_id(types)?))).collect()
    }

    /// Returns the offset of `member` in `structure`, in bytes. The member may lie in a nested anonymous struct or
    /// union.
    fn offset(&self, structure: &str, member: &str) -> Result<u32, String> {
        Ok(self.bits(structure, member)? / BITS_PER_BYTE)
    }

    /// Like [`Self::offset`], but counts in bits, as is needed for a bit field.
    fn bits(&self, structure: &str, member: &str) -> Result<u32, String> {
        let mut candidates = self.found.get(structure).into_iter().flatten();
        candidates
            .find_map(|(_, candidate)| bit_offset(&self.btf, candidate, member))
            .ok_or_else(|| format!("this kernel has no {structure}.{member}"))
    }
}

/// The offset of `member` in a struct or union, in bits. Anonymous members are searched recursively.
fn bit_offset(btf: &Btf, within: &Type, member: &str) -> Option<u32> {
    let (Type::Struct(structure) | Type::Union(structure)) = within else { return None };
    structure.members.iter().find_map(|candidate| {
        let name = btf.resolve_name(candidate).unwrap_or_default();
        let offset_in_candidate = if name.is_empty() {
            let anonymous_type = btf.resolve_chained_type(candidate).ok()?;
            bit_offset(btf, &anonymous_type, member)?
        } else if name == member {
            0
        } else {
            return None;
        };
        candidate.bit_offset().checked_add(offset_in_candidate)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_plain_and_nested_members_and_names_what_is_gone() {
        let types = KernelTypes::read().unwrap();
        // The first members in include/linux/xarray.h.
        assert_eq!(types.offset("xa_node", "shift"), Ok(0));
        assert_eq!(types.offset("xa_node", "offset"), Ok(1));
        // After the flags and a list, in an anonymous structure (include/linux/mm_types.h).
        assert_eq!(types.offset("folio", "mapping"), Ok(24));
        // The first of an anonymous union, which itself is far behind the inode number (include/linux/fs.h).
        assert!(types.offset("inode", "i_fop").unwrap() > types.offset("inode", "i_ino").unwrap());
        assert_eq!(
            types.offset("task_struct", "nonsense"),
            Err("this kernel has no task_struct.nonsense".into())
        );
    }

    #[test]
    fn the_running_kernel_has_every_member() {
        let offsets = layout().unwrap().offsets;
        assert_eq!(offsets.task_tgid, offsets.task_pid + 4);
        assert!(offsets.inode_marks > 0 && offsets.request_position > 0 && offsets.buffers_are_source > 0);
        assert!(offsets.cache_head > 0 && offsets.folio_mapped > 0);
        assert!(offsets.flock_file > 0 && offsets.flock_type > 0 && offsets.call_number > 0);
        for function in FUNCTIONS {
            assert!(layout().unwrap().functions.contains_key(function), "{function}");
        }
    }
}
