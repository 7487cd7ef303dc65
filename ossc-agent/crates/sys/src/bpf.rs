//! Loads, attaches and pins the kinds of eBPF programs that aya does not support (bpf(2)).
//!
//! The crate aya does all of ossc's other work with eBPF. This module calls bpf(2) directly, only for the kernel lock,
//! which `ossc-bpf` builds.

use std::ffi::{CStr, CString};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{io, ptr};

use nix::errno::Errno;

/// Commands, program types and attach types from include/uapi/linux/bpf.h.
const BPF_MAP_LOOKUP_ELEM: libc::c_int = 1;
const BPF_PROG_LOAD: libc::c_int = 5;
const BPF_OBJ_PIN: libc::c_int = 6;
const BPF_OBJ_GET: libc::c_int = 7;
const BPF_RAW_TRACEPOINT_OPEN: libc::c_int = 17;
const BPF_PROG_TYPE_RAW_TRACEPOINT: u32 = 17;
const BPF_PROG_TYPE_TRACING: u32 = 26;
const BPF_PROG_TYPE_LSM: u32 = 29;
const BPF_TRACE_FENTRY: u32 = 24;
const BPF_MODIFY_RETURN: u32 = 26;
const BPF_LSM_MAC: u32 = 27;
const BPF_F_RDONLY: u32 = 1 << 3;
/// Size of the buffer in which the kernel's verifier explains why it rejected a program.
const LOG_BYTES: usize = 1 << 18;

/// Where a program runs. Each `u32` identifies a kernel function by its id in BTF, the kernel's type information.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttachPoint {
    /// Before a kernel function that eBPF programs may override, such as the `security_*` functions. If the program
    /// returns anything but 0, the function does not run, and its caller receives that value.
    ModifyReturn(u32),
    /// At a function of the BPF security module (`bpf_lsm_*`). Its caller receives the program's return value.
    SecurityModule(u32),
    /// Before any function.
    FunctionEntry(u32),
    /// A raw tracepoint.
    RawTracepoint(&'static CStr),
}

/// The kernel rejected a program.
#[derive(Debug, thiserror::Error)]
#[error("{source}")]
pub struct LoadError {
    /// The verifier's explanation; empty if the kernel rejected the program before it ran the verifier.
    pub log: String,
    /// The error of the call.
    pub source: io::Error,
}

/// The arguments of `BPF_PROG_LOAD` (`union bpf_attr`), up to the last member that this module uses. The kernel treats
/// the remaining members as zeros.
#[repr(C)]
#[derive(Default)]
struct LoadAttributes {
    kind: u32,
    instruction_count: u32,
    instructions: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log: u64,
    kernel_version: u32,
    flags: u32,
    name: [u8; 16],
    interface: u32,
    attach_kind: u32,
    btf: u32,
    function_info_size: u32,
    function_info: u64,
    function_info_count: u32,
    line_info_size: u32,
    line_info: u64,
    line_info_count: u32,
    attach_function: u32,
}

/// The arguments (`union bpf_attr`) of three commands with the same layout.
///
/// `BPF_RAW_TRACEPOINT_OPEN` takes a tracepoint's name and a program. `BPF_OBJ_PIN` takes a path and the object to pin.
/// `BPF_OBJ_GET` takes a path and flags.
#[repr(C)]
struct StringAndFd {
    string: u64,
    fd: RawFd,
    flags: u32,
}

/// The arguments of `BPF_MAP_LOOKUP_ELEM`.
#[repr(C)]
struct LookupAttributes {
    map: RawFd,
    padding: u32,
    key: u64,
    value: u64,
}

/// Loads a program. Its instructions are in the form of `struct bpf_insn`.
///
/// # Errors
/// If the kernel rejects the program. EPERM means that privileges are missing, or that the function must not be traced.
pub fn load(
    name: &str,
    at: AttachPoint,
    instructions: &[[u8; 8]],
    license: &CStr,
) -> Result<OwnedFd, LoadError> {
    let (kind, attach_kind, attach_function) = match at {
        AttachPoint::ModifyReturn(function) => (BPF_PROG_TYPE_TRACING, BPF_MODIFY_RETURN, function),
        AttachPoint::SecurityModule(function) => (BPF_PROG_TYPE_LSM, BPF_LSM_MAC, function),
        AttachPoint::FunctionEntry(function) => (BPF_PROG_TYPE_TRACING, BPF_TRACE_FENTRY, function),
        AttachPoint::RawTracepoint(_) => (BPF_PROG_TYPE_RAW_TRACEPOINT, 0, 0),
    };
    let mut attributes = LoadAttributes {
        kind,
        // The kernel rejects a program of `u32::MAX` instructions, so an overflow ends as an error.
        instruction_count: u32::try_from(instructions.len()).unwrap_or(u32::MAX),
        instructions: address(instructions.as_ptr()),
        license: address(license.as_ptr()),
        attach_kind,
        attach_function,
        ..LoadAttributes::default()
    };

    // Truncate the name so that the last byte stays zero.
    let max_name_len = attributes.name.len() - 1;
    for (slot, byte) in attributes.name.iter_mut().zip(name.bytes().take(max_name_len)) {
        *slot = byte;
    }

    // Logging slows the verifier down, so the first attempt requests no log.
    let first_error = match call(BPF_PROG_LOAD, &attributes) {
        Ok(fd) => return Ok(own(fd)),
        Err(source) => source,
    };

    // Retry with a log, to learn why the program was rejected.
    let mut log = vec![0_u8; LOG_BYTES];
    attributes.log = address(log.as_mut_ptr());
    attributes.log_size = u32::try_from(LOG_BYTES).unwrap_or(0);
    attributes.log_level = 1;
    match call(BPF_PROG_LOAD, &attributes) {
        Ok(fd) => Ok(own(fd)),
        Err(_) => {
            let log = CStr::from_bytes_until_nul(&log).unwrap_or_default().to_string_lossy().into_owned();
            Err(LoadError { log, source: first_error })
        }
    }
}

/// Attaches a program, and returns its link, which is the descriptor that represents the attachment.
///
/// The kernel detaches the program when the link is closed and all pins of the link are removed.
///
/// # Errors
/// There is no such tracepoint, or too many programs are attached to the function.
pub fn attach(program: BorrowedFd<'_>, at: AttachPoint) -> io::Result<OwnedFd> {
    // Only a raw tracepoint is named here. The other kinds of programs were given their function when they were loaded,
    // so pass a null pointer for them.
    let name = match at {
        AttachPoint::RawTracepoint(name) => address(name.as_ptr()),
        _ => 0,
    };
    let attributes = StringAndFd { string: name, fd: program.as_raw_fd(), flags: 0 };
    call(BPF_RAW_TRACEPOINT_OPEN, &attributes).map(own)
}

/// Pins a link at a path in a bpf file system, so that it outlives this process.
///
/// # Errors
/// The directory is not in a bpf file system, or the name exists.
pub fn pin(link: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let attributes = StringAndFd { string: address(path.as_ptr()), fd: link.as_raw_fd(), flags: 0 };
    call(BPF_OBJ_PIN, &attributes).map(drop)
}

/// Reads one slot of the array that is pinned at `path`. The array's values must be of type `u64`.
pub(crate) fn read_pinned_slot(path: &Path, slot: u32) -> io::Result<u64> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let attributes = StringAndFd { string: address(path.as_ptr()), fd: 0, flags: BPF_F_RDONLY };
    let map = own(call(BPF_OBJ_GET, &attributes)?);

    let mut value = 0_u64;
    let attributes = LookupAttributes {
        map: map.as_raw_fd(),
        padding: 0,
        key: address(&raw const slot),
        value: address(&raw mut value),
    };
    call(BPF_MAP_LOOKUP_ELEM, &attributes)?;
    Ok(value)
}

/// Converts a pointer to the 64-bit number that `union bpf_attr` uses for addresses.
fn address<T>(pointer: *const T) -> u64 {
    pointer.expose_provenance() as u64
}

/// Calls bpf(2), and returns the result: a new descriptor, or 0.
fn call<T>(command: libc::c_int, attributes: &T) -> io::Result<RawFd> {
    // SAFETY: `T` is one of the structures above, and its size is passed to the kernel. All addresses in it point to
    // values that live until the call returns, and the kernel writes only into the log or the value.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, ptr::from_ref(attributes), size_of::<T>()) };
    // bpf(2) returns an `int`, so the conversion cannot fail.
    Ok(RawFd::try_from(Errno::result(result)?).unwrap_or(-1))
}

fn own(fd: RawFd) -> OwnedFd {
    // SAFETY: the kernel has just returned this new descriptor, which nothing else owns.
    unsafe { OwnedFd::from_raw_fd(fd) }
}
