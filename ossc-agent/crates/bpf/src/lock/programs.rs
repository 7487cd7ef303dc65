//! Loads and attaches the eBPF programs that fail reads of incomplete files.
//!
//! These programs make up the [kernel lock](crate::lock), which takes effect when the gate's fanotify group is closed.
//!
//! The crate aya creates the programs' maps, but it does not support most of the program types that are used here. So
//! the programs are loaded in two steps. First the crate aya-obj inserts the maps' descriptors into the instructions
//! (relocation). Then `ossc_sys::bpf` loads the instructions into the kernel.

use std::collections::HashSet;
use std::ffi::CStr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::{fs, io};

use crate::{btf, load};
use aya::Ebpf;
use aya::maps::{Map, MapData};
use aya_obj::Object;
use aya_obj::generated::bpf_insn;
use ossc_common::Offsets;
use ossc_sys::bpf::{self, AttachPoint, LoadError};
use ossc_sys::kernel_lock::{self, PinnedLock};

use super::LockError;
use super::shared::{self, HeldCalls, Variant};
use crate::attach::verifier_error;
use crate::lockdown::Lockdown;

/// A program, and the kernel function or tracepoint at which it runs.
struct Program {
    name: &'static str,
    at: At,
}

/// The place in the kernel at which a program runs.
enum At {
    /// The security hook of this name, at which a program can refuse an operation.
    Check(&'static str),
    /// The entry of the kernel function of this name.
    Before(&'static str),
    Tracepoint(&'static CStr),
}

/// The program that notices when a fanotify group is closed.
const RELEASE: &str = "lock_release";
/// The programs that every lock needs.
const PROGRAMS: [Program; 7] = [
    Program { name: RELEASE, at: At::Before("fanotify_release") },
    // Forgets a file that ceases to exist.
    Program { name: "lock_freed", at: At::Before("security_inode_free") },
    // These three refuse to open, read or map an incomplete file.
    Program { name: "lock_open", at: At::Check("file_open") },
    Program { name: "lock_read", at: At::Check("file_permission") },
    Program { name: "lock_map", at: At::Check("mmap_file") },
    // Answers the requests of ossc, which arrive as ioctls. Also refuses ioctls that would expose the missing bytes.
    Program { name: "lock_request", at: At::Check("file_ioctl") },
    // Stops a search for holes, which would make missing bytes look like zeros.
    Program { name: "lock_seek", at: At::Before(btf::SYS_LSEEK) },
];
/// Additional programs for a fanotify group that holds each read and each mapping ([`HeldCalls::Accesses`]).
///
/// A call that was waiting when the group closed has already passed the security hooks. These programs stop such a call
/// later on its way.
const ACCESS_PROGRAMS: [Program; 3] = [
    Program { name: "lock_pages", at: At::Tracepoint(c"mm_filemap_get_pages") },
    Program { name: "lock_direct", at: At::Tracepoint(c"iomap_dio_rw_begin") },
    Program { name: "lock_mapping", at: At::Before("mmap_region") },
];
/// Additional programs for a fanotify group that holds open(2) and reads, but not mappings. These programs fail the
/// reads that were waiting when the group closed.
const READING_PROGRAMS: [Program; 2] = [
    Program { name: "lock_reading", at: At::Before("generic_file_read_iter") },
    Program { name: "lock_reading", at: At::Before("shmem_file_read_iter") },
];
/// Like [`READING_PROGRAMS`], but for splice(2). These kernel functions exist since Linux 6.5. In earlier kernels,
/// splice(2) calls the functions to which [`READING_PROGRAMS`] are attached.
///
/// The program `lock_mapping` is reused here, because these functions also take the file as their first argument.
const SPLICING_PROGRAMS: [Program; 2] = [
    Program { name: "lock_mapping", at: At::Before("filemap_splice_read") },
    Program { name: "lock_mapping", at: At::Before("shmem_file_splice_read") },
];
/// The programs of [`Hooks::Tracepoints`], in place of [`PROGRAMS`].
const TRACEPOINT_PROGRAMS: [Program; 2] = [
    // Notices when a fanotify group is closed.
    Program { name: "lock_unlocked", at: At::Tracepoint(c"flock_lock_inode") },
    // Answers the requests of ossc, and kills a process that opens a refused file or searches it for holes.
    Program { name: "lock_return", at: At::Tracepoint(c"sys_exit") },
];
/// Like [`ACCESS_PROGRAMS`], for [`Hooks::Tracepoints`]. A mapping is stopped at its first page fault.
const TRACEPOINT_ACCESS_PROGRAMS: [Program; 4] = [
    Program { name: "lock_pages", at: At::Tracepoint(c"mm_filemap_get_pages") },
    Program { name: "lock_pages", at: At::Tracepoint(c"mm_filemap_map_pages") },
    Program { name: "lock_pages", at: At::Tracepoint(c"mm_filemap_fault") },
    Program { name: "lock_direct", at: At::Tracepoint(c"iomap_dio_rw_begin") },
];
/// The file that lists the active security modules.
const SECURITY_MODULES: &str = "/sys/kernel/security/lsm";
/// How many copies to attach of each program that refuses operations, and of the program [`RELEASE`].
///
/// A preemptive kernel skips a program if another thread was preempted within that program on the same CPU
/// (`__bpf_prog_enter_recur`, kernel/bpf/trampoline.c). A skipped check would let a reader see zeros. With several
/// copies, that happens only if all copies are skipped at once. The number must stay small, because a kernel function
/// has room for only 38 programs (`BPF_MAX_TRAMP_LINKS`, include/linux/bpf.h).
const COPIES: usize = 4;
/// How many copies to attach of the other programs. Fewer are enough, because these programs only stop the few readers
/// that had already passed the security checks.
const FEW_COPIES: usize = 2;
/// The kernel's internal error number `ENOTSUPP` (include/linux/errno.h). The C library has no message for it.
const NOT_SUPPORTED: i32 = 524;

/// How the programs hook into the kernel's security checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hooks {
    /// The programs run as the BPF security module. The kernel never skips such programs, but runs them only if `bpf`
    /// is among its active security modules.
    SecurityModule,
    /// The programs run before all security modules (`BPF_MODIFY_RETURN`).
    ModifyReturn,
    /// The programs run only at tracepoints, which kernels accept that forbid the other two ways. They cannot make a
    /// call fail, and kill its process instead.
    Tracepoints,
}

impl Hooks {
    /// Whether the BPF security module may be active. Returns true if the list of active modules cannot be read, as in
    /// containers, which lack securityfs.
    pub(super) fn may_have_module() -> bool {
        fs::read_to_string(SECURITY_MODULES)
            .map_or(true, |names| names.trim().split(',').any(|name| name == "bpf"))
    }

    fn name(self) -> &'static str {
        match self {
            Self::SecurityModule => "lsm",
            Self::ModifyReturn => "modify_return",
            Self::Tracepoints => "tracepoints",
        }
    }
}

/// Programs that the kernel has accepted.
pub(super) struct LoadedPrograms {
    /// The loaded object, which owns the programs' maps.
    object: Ebpf,
    hooks: Hooks,
    /// One entry for each loaded copy of a program, with the place where it will be attached, and its descriptor.
    programs: Vec<(&'static Program, AttachPoint, OwnedFd)>,
}

/// Loads the programs into the kernel, without attaching them. `variant` determines which programs are needed.
pub(super) fn load(variant: Variant, hooks: Hooks) -> Result<LoadedPrograms, LockError> {
    // In this mode, the kernel forbids eBPF programs to read its memory.
    if Lockdown::read() == Lockdown::Confidentiality {
        return Err(LockError::LockedDown);
    }

    // BTF is the kernel's description of its own types and functions. It gives the offsets of the members that the
    // programs read.
    let layout = btf::layout().map_err(LockError::NoBtf)?;
    // On btrfs, the programs need further offsets to tell subvolumes apart.
    let offsets = if variant.is_btrfs {
        btf::with_btrfs(layout.offsets).map_err(LockError::NoSubvolumes)?
    } else {
        layout.offsets
    };
    if !has_needed_offsets(&offsets) {
        return Err(LockError::NoBtf("a member of a structure is missing".to_owned()));
    }

    let maps = load::load_for_lock(offsets).map_err(LockError::Maps)?;
    let object = relocate(&maps).map_err(LockError::Object)?;

    let mut programs = Vec::new();
    for program in needed_programs(variant.held, hooks, layout) {
        let at = program.attach_point(hooks, layout)?;
        let missing = || LockError::Object(format!("it has no program {}", program.name));
        let compiled = object.programs.get(program.name).ok_or_else(missing)?;
        let function = object.functions.get(&compiled.function_key()).ok_or_else(missing)?;
        let instructions: Vec<_> = function.instructions.iter().map(encode).collect();

        // The verifier's whole log goes to the debug log. The error gets only the verifier's complaint.
        let refused = |LoadError { log, source }| {
            tracing::debug!(event = "program_rejected", %log, "the kernel rejects an eBPF program");
            let log = if log.is_empty() { log } else { verifier_error(&log).to_owned() };
            refusal(program.name, log, source)
        };

        let copies = match at {
            // The kernel never skips a program of the security module.
            AttachPoint::SecurityModule(_) => 1,
            AttachPoint::ModifyReturn(_) => COPIES,
            _ if program.name == RELEASE || hooks == Hooks::Tracepoints => COPIES,
            _ => FEW_COPIES,
        };
        for _ in 0..copies {
            let loaded = bpf::load(program.name, at, &instructions, &compiled.license);
            programs.push((program, at, loaded.map_err(refused)?));
        }
    }
    Ok(LoadedPrograms { object: maps, hooks, programs })
}

/// Whether the kernel's description of its types (BTF) provided the offsets that only the lock needs. The offset of a
/// missing member is 0.
fn has_needed_offsets(offsets: &Offsets) -> bool {
    let needed = [
        offsets.task_leader,
        offsets.task_started,
        offsets.call_number,
        offsets.first_argument,
        offsets.second_argument,
        offsets.third_argument,
        offsets.file_private,
        offsets.flock_file,
        offsets.flock_type,
        offsets.inode_generation,
        offsets.inode_links,
        offsets.super_block_magic,
    ];
    !needed.contains(&0)
}

/// Returns all programs of a lock.
fn needed_programs(held: HeldCalls, hooks: Hooks, layout: &btf::Layout) -> Vec<&'static Program> {
    match (hooks, held) {
        (Hooks::Tracepoints, HeldCalls::Accesses) => {
            TRACEPOINT_PROGRAMS.iter().chain(&TRACEPOINT_ACCESS_PROGRAMS).collect()
        }
        (Hooks::Tracepoints, _) => TRACEPOINT_PROGRAMS.iter().collect(),
        _ => PROGRAMS.iter().chain(additional_programs(held, layout)).collect(),
    }
}

/// Returns the programs that are needed besides [`PROGRAMS`]. `held` says which calls the fanotify group blocks.
fn additional_programs(held: HeldCalls, layout: &btf::Layout) -> Vec<&'static Program> {
    match held {
        HeldCalls::Opens => Vec::new(),
        HeldCalls::OpensAndReads => {
            let has_function = |program: &&Program| match program.at {
                At::Before(function) => layout.functions.contains_key(function),
                _ => false,
            };
            READING_PROGRAMS.iter().chain(SPLICING_PROGRAMS.iter().filter(has_function)).collect()
        }
        HeldCalls::Accesses => ACCESS_PROGRAMS.iter().collect(),
    }
}

impl Program {
    /// Where this program is attached in the running kernel.
    fn attach_point(&self, hooks: Hooks, layout: &btf::Layout) -> Result<AttachPoint, LockError> {
        let function = |name: &str| {
            let missing = || LockError::NoBtf(format!("this kernel has no function {name}"));
            layout.functions.get(name).copied().ok_or_else(missing)
        };

        Ok(match self.at {
            At::Check(name) if hooks == Hooks::SecurityModule => {
                AttachPoint::SecurityModule(function(&format!("bpf_lsm_{name}"))?)
            }
            At::Check(name) => AttachPoint::ModifyReturn(function(&format!("security_{name}"))?),
            At::Before(name) => AttachPoint::FunctionEntry(function(name)?),
            At::Tracepoint(name) => AttachPoint::RawTracepoint(name),
        })
    }
}

impl LoadedPrograms {
    /// Attaches the programs, and pins them and their maps in the directory of `lock`. Pinning gives each of them a
    /// path in the BPF file system, so that they outlive this process.
    pub(super) fn attach(&self, lock: &PinnedLock) -> Result<(), LockError> {
        for (number, (program, at, fd)) in self.programs.iter().enumerate() {
            let link = bpf::attach(fd.as_fd(), *at)
                .map_err(|source| refusal(program.name, String::new(), source))?;
            let path = lock.entry(&format!("{number}-{}", program.name));
            bpf::pin(link.as_fd(), &path).map_err(|source| LockError::Pin { path, source })?;
        }

        let answers = (self.hooks == Hooks::Tracepoints).then_some(kernel_lock::ANSWERS);
        for name in shared::MAPS.into_iter().chain(answers) {
            let map = self.object.map(name).and_then(map_data);
            let map = map.ok_or_else(|| LockError::Object(format!("it has no map {name}")))?;
            let path = lock.entry(name);
            bpf::pin(map.fd().as_fd(), &path).map_err(|source| LockError::Pin { path, source })?;
        }
        // Record beside the pinned programs how they are attached, for other processes.
        shared::write_note(lock, shared::HOOKS, self.hooks.name())
    }
}

/// Converts the kernel's refusal of a program into an error. `log` is the verifier's message, or empty.
///
/// `ENOTSUPP` without a message means that the kernel lacks trampolines, its mechanism for running a program at a
/// kernel function.
fn refusal(program: &'static str, log: String, source: io::Error) -> LockError {
    match source.raw_os_error() {
        Some(NOT_SUPPORTED) if log.is_empty() => LockError::NoTrampolines,
        _ => LockError::Program { program, log, source },
    }
}

/// Parses the compiled object, and makes its instructions refer to the maps that were created in `maps`.
fn relocate(maps: &Ebpf) -> Result<Object, String> {
    let mut object = Object::parse(load::OBJECT).map_err(|error| error.to_string())?;
    let definitions = object.maps.clone();
    let fds = definitions.iter().filter_map(|(name, map)| {
        let created = map_data(maps.map(name)?)?;
        Some((name.as_str(), created.fd().as_fd().as_raw_fd(), map))
    });

    let code_sections: HashSet<_> = object.functions.keys().map(|(section, _)| *section).collect();
    object
        .relocate_maps(fds, &code_sections)
        .and_then(|()| object.relocate_calls(&code_sections))
        .map_err(|error| error.to_string())?;
    Ok(object)
}

/// Returns the `MapData` of a map, for each kind of map that the object uses.
fn map_data(map: &Map) -> Option<&MapData> {
    match map {
        Map::Array(data)
        | Map::CgroupArray(data)
        | Map::HashMap(data)
        | Map::LruHashMap(data)
        | Map::PerCpuArray(data)
        | Map::RingBuf(data) => Some(data),
        _ => None,
    }
}

/// Encodes an instruction in the layout of the kernel's `struct bpf_insn`.
fn encode(instruction: &bpf_insn) -> [u8; 8] {
    let [off0, off1] = instruction.off.to_ne_bytes();
    let [imm0, imm1, imm2, imm3] = instruction.imm.to_ne_bytes();
    // The two register numbers share one byte, with four bits each.
    let registers = (instruction.src_reg() << 4) | instruction.dst_reg();
    [instruction.code, registers, off0, off1, imm0, imm1, imm2, imm3]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instructions_are_encoded_as_in_the_object_file() {
        // *(u64 *)(r10 - 8) = r1, and a call of helper 0x01020304.
        for bytes in [[0x7b, 0x1a, 0xf8, 0xff, 0, 0, 0, 0], [0x85, 0, 0, 0, 4, 3, 2, 1]] {
            let instruction = aya_obj::copy_instructions(&bytes).unwrap()[0];
            assert_eq!(encode(&instruction), bytes);
        }
    }

    #[test]
    fn a_kernel_without_trampolines_is_named() {
        let message =
            |errno| refusal(RELEASE, String::new(), io::Error::from_raw_os_error(errno)).to_string();
        assert!(message(524).contains("Arm") && message(524).contains("6.4"), "{}", message(524));
        assert_eq!(message(1), "the kernel refuses the program lock_release");
    }

    #[test]
    fn the_object_has_each_program() {
        let object = Object::parse(load::OBJECT).unwrap();
        for program in
            PROGRAMS.iter().chain(&ACCESS_PROGRAMS).chain(&READING_PROGRAMS).chain(&TRACEPOINT_PROGRAMS)
        {
            assert!(object.programs.contains_key(program.name), "{}", program.name);
        }
    }
}
