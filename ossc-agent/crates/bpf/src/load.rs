//! Creates the maps of the compiled eBPF programs, and sets the programs' constants.
//!
//! The crate `ossc-ebpf` is compiled into one ELF object, which is embedded in this program. This module prepares that
//! object with the library aya, but loads no program into the kernel. The module `attach` loads the programs one by
//! one. So if the kernel rejects a program, the other programs still work.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process;

use aya::maps::{CgroupArray, Map, MapError};
use aya::{Ebpf, EbpfError, EbpfLoader};
use aya_log::EbpfLogger;
use nix::libc;
use nix::sys::resource::{RLIM_INFINITY, Resource, setrlimit};
use ossc_base::error_chain;
use ossc_common::{CGROUPS_MAX, Offsets, Settings, SystemCalls, THREADS_MAX};
use tracing::level_filters::LevelFilter;

use super::consumer::Logger;
use super::{Error, ProbeConfig, ProbeSummary, Targets, inode};
use ossc_sys::pages::page_size;
use ossc_sys::procfs;

/// The ELF object with the eBPF programs, which build.rs compiled from `ossc-ebpf`. Its bytes must be aligned, because
/// the library aya reads the ELF structures in place.
pub(super) static OBJECT: &[u8] = aya::include_bytes_aligned!(env!("OSSC_EBPF_OBJECT"));

/// The kernel function in which a thread waits for the answer of a fanotify listener (fs/notify/fanotify/fanotify.c).
/// The gate answers when the thread's bytes have been downloaded.
const GATE_FUNCTION: &str = "fanotify_handle_event";

/// Log levels of the programs, as aya-log numbers them.
static LOG_NOTHING: u8 = 0;
static LOG_DEBUG: u8 = aya_log::Level::Debug as u8;

/// Creates the maps and sets the constants for this configuration. `offsets` locates the members of kernel structures,
/// and is `None` if they are unknown. Features that this machine lacks are added to `summary`.
pub(super) fn load(
    config: &ProbeConfig,
    offsets: Option<&Offsets>,
    summary: &mut ProbeSummary,
) -> Result<Ebpf, Error> {
    let traces_all_processes = matches!(config.targets, Targets::AllProcesses);
    let cgroups: &[PathBuf] = match &config.targets {
        Targets::AllProcesses => &[],
        Targets::Selected { cgroups, .. } => cgroups,
    };
    let given = cgroups.len() + config.late_cgroups;
    let cgroup_count = match u32::try_from(given) {
        Ok(count) if count <= CGROUPS_MAX => count,
        _ => return Err(Error::TooManyCgroups { given, max: CGROUPS_MAX }),
    };

    check_pid_namespace(summary);
    raise_memlock_limit();

    // The programs need the address and the length of `GATE_FUNCTION` to recognize threads that wait in it. Only a
    // trace of a program's startup needs to recognize them. Otherwise skip the search, and pass zeros for "unknown".
    let gate_location = if config.starts { kernel_function(GATE_FUNCTION) } else { Some((0, 0)) };
    if gate_location.is_none() {
        let why =
            "/proc/kallsyms hides its address; hint: run as root, with kernel.kptr_restrict below 2".into();
        summary.add_missing(
            GATE_FUNCTION,
            why,
            "the time waiting for the model at a gate, which counts as idle",
        );
    }
    let (gate_function, gate_function_bytes) = gate_location.unwrap_or_default();

    let (pid_namespace_device, pid_namespace_inode) = own_pid_namespace().unwrap_or_default();
    let settings = Settings {
        starts: config.starts.into(),
        gate_function,
        gate_function_bytes,
        own_tgid: process::id(),
        pid_namespace_device,
        pid_namespace_inode,
        all_processes: traces_all_processes.into(),
        cgroups: cgroup_count,
        page_shift: page_size().ilog2(),
        stalls: config.stalls.into(),
        // The offsets are all zero if they are unknown. `attach` then leaves out the programs that would use them.
        offsets: offsets.copied().unwrap_or_default(),
        calls: SystemCalls::default(),
    };
    let mut programs = load_object(settings).map_err(Error::Load)?;

    // The first slots are reserved for the cgroups that `Probes::set_cgroup` adds later.
    let free_slots = (0..).skip(config.late_cgroups);
    for (slot, path) in free_slots.zip(cgroups) {
        set_cgroup(&mut programs, slot, path)?;
    }
    Ok(programs)
}

/// Puts a cgroup into a slot of the programs' map. An empty slot matches no process.
pub(super) fn set_cgroup(programs: &mut Ebpf, slot: u32, path: &Path) -> Result<(), Error> {
    // Borrow the map rather than take it out of `programs`. Its descriptor must stay open until the programs that refer
    // to it have been loaded into the kernel.
    let map = programs.map_mut("CGROUPS").ok_or(Error::Map { name: "CGROUPS", source: None })?;
    let mut slots =
        CgroupArray::try_from(map).map_err(|error| Error::Map { name: "CGROUPS", source: Some(error) })?;

    let folder = File::open(path).map_err(|source| Error::NoCgroup { path: path.to_owned(), source })?;
    slots.set(slot, folder, 0).map_err(|source| Error::Cgroup { path: path.to_owned(), source })
}

/// Returns the lower 32 bits of a kernel function's address, and the function's length in bytes.
///
/// /proc/kallsyms lists the symbols in the order of their addresses (proc_kallsyms(5)), so the function ends where the
/// next symbol begins. If the kernel hides the addresses, they are all 0, and the result is `None`.
fn kernel_function(name: &str) -> Option<(u32, u32)> {
    let lines = BufReader::new(File::open("/proc/kallsyms").ok()?).lines().map_while(Result::ok);
    let mut from_function = lines.skip_while(|line| line.rsplit(' ').next() != Some(name));

    // A line begins with the address as 16 hexadecimal digits, of which the last 8 are the lower 32 bits.
    let low_address = |line: String| u32::from_str_radix(line.get(8..16)?, 16).ok();
    let begin = low_address(from_function.next()?)?;
    let end = low_address(from_function.next()?)?;
    let bytes = end.checked_sub(begin).filter(|bytes| *bytes > 0)?;
    Some((begin, bytes))
}

/// Creates the maps for the programs of the module `lock`, which fail accesses to incomplete files.
///
/// These programs use no settings except the offsets and the numbers of system calls.
pub(super) fn load_for_lock(offsets: Offsets) -> Result<Ebpf, EbpfError> {
    raise_memlock_limit();
    load_object(Settings { offsets, calls: system_calls(), ..Settings::default() })
}

fn system_calls() -> SystemCalls {
    #[cfg(target_arch = "x86_64")]
    let open = libc::SYS_open;
    // Newer architectures have no open(2).
    #[cfg(not(target_arch = "x86_64"))]
    let open = libc::SYS_openat;

    let number = |call: libc::c_long| u32::try_from(call).unwrap_or_default();
    SystemCalls {
        opens: [open, libc::SYS_openat, libc::SYS_openat2, libc::SYS_open_by_handle_at].map(number),
        ioctl: number(libc::SYS_ioctl),
        lseek: number(libc::SYS_lseek),
        copy_file_range: number(libc::SYS_copy_file_range),
    }
}

/// Creates the object's maps in the kernel.
///
/// This function leaks the memory of `settings`. The leak is harmless, because a process loads the object only a few
/// times.
fn load_object(settings: Settings) -> Result<Ebpf, EbpfError> {
    // The programs log at level debug only.
    let level = if LevelFilter::current() >= LevelFilter::DEBUG { &LOG_DEBUG } else { &LOG_NOTHING };

    // The map of threads is used only for tracing a program's startup. Otherwise give it the smallest size.
    let max_threads = if settings.starts == 0 { 1 } else { THREADS_MAX };

    // The last argument of `override_global` says whether the variable must exist in the object.
    EbpfLoader::new()
        .map_max_entries("THREADS", max_threads)
        .override_global("SETTINGS", &*Box::leak(Box::new(settings)), true)
        .override_global(aya_log::LEVEL, level, false)
        .load(OBJECT)
}

/// Takes a map out of the loaded object.
pub(super) fn take_map<M>(programs: &mut Ebpf, name: &'static str) -> Result<M, Error>
where
    M: TryFrom<Map, Error = MapError>,
{
    let map = programs.take_map(name).ok_or(Error::Map { name, source: None })?;
    M::try_from(map).map_err(|error| Error::Map { name, source: Some(error) })
}

/// Returns a reader for the programs' log lines. If the reader cannot be created, returns `None` and lists the log as a
/// missing feature in `summary`.
pub(super) fn init_logger(programs: &mut Ebpf, summary: &mut ProbeSummary) -> Option<Logger> {
    match EbpfLogger::init(programs) {
        Ok(logger) => Some(logger),
        Err(error) => {
            summary.add_missing("log of the programs", error_chain(&error), "debug lines of the programs");
            None
        }
    }
}

/// Raises the limit of locked memory, because eBPF maps count as locked memory before Linux 5.11.
///
/// Child processes that start later inherit the limit. A failure is only logged: either the present limit suffices, or
/// loading the maps fails with its own error.
pub fn raise_memlock_limit() {
    if let Err(error) = setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY) {
        tracing::debug!(event = "memlock_limit_unchanged", %error, "cannot raise the limit of locked memory");
    }
}

/// Returns the device and inode numbers that identify this process's pid namespace (namespaces(7)). `None` in the
/// initial namespace, and if /proc does not tell.
fn own_pid_namespace() -> Option<(u32, u32)> {
    if procfs::is_initial_pid_namespace() {
        return None;
    }

    let namespace = fs::metadata("/proc/self/ns/pid").ok()?;
    let device = inode::device_number(libc::major(namespace.dev()), libc::minor(namespace.dev()))?;
    Some((device, namespace.ino().try_into().ok()?))
}

/// Records a missing feature if this process runs in its own pid namespace. eBPF programs see the process ids of the
/// initial pid namespace, which then differ from the ids that this process sees.
fn check_pid_namespace(summary: &mut ProbeSummary) {
    if !procfs::is_initial_pid_namespace() {
        summary.add_missing(
            "process ids",
            "the agent runs in its own pid namespace; hint: run it in the host's (hostPID, --pid=host)"
                .into(),
            "which processes are targets, if they are named by process id",
        );
    }
}
