//! Reads and parses the files of /proc (proc(5)).
//!
//! Every part of the agent that examines processes, mounts or memory uses these functions. Each result is a snapshot:
//! the process may have exited since. The parsers skip text that they do not understand.

mod activity;
mod fanotify_group;
mod maps;
mod mountinfo;
mod syscall;
mod text;

use std::fmt::Display;
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

pub(crate) use activity::tcp_listeners;
pub use activity::{OpenFile, Socket, activity, is_open_for_writing, open_files, sockets};
pub use fanotify_group::{FanotifyGroup, FanotifyMark, MarkedObject, fanotify_groups};
pub use maps::{FileMapping, file_mappings, mapped_paths, path_mapped_at, touched_code};
pub use mountinfo::{Mount, mount_id_in_table, mount_table_of, own_mount_table, parse_mounts};
pub use syscall::{ThreadState, WaitingCall, thread_state};
use text::OWN;
pub use text::{fd_info, field, read, read_number};

/// Target of /proc/self/ns/pid in the initial pid namespace (`PROC_PID_INIT_INO`, include/linux/proc_ns.h).
const INITIAL_PID_NAMESPACE: &str = "pid:[4026531836]";
/// The strictest value of [`ptrace_scope`]: no process may inspect another process, whatever its capabilities.
pub const NO_PTRACE: u32 = 3;

/// The ids of all processes. A process that starts or exits during the call may be missing.
pub fn process_ids() -> io::Result<Vec<u32>> {
    numeric_entries("/proc")
}

/// The threads of a process (proc_pid_task(5)).
pub fn thread_ids(pid: u32) -> io::Result<Vec<u32>> {
    numeric_entries(format!("/proc/{pid}/task"))
}

fn numeric_entries(dir: impl AsRef<Path>) -> io::Result<Vec<u32>> {
    let entries = fs::read_dir(dir)?.filter_map(Result::ok);
    Ok(entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
}

/// The start time of a process, in clock ticks since boot (field 22, proc_pid_stat(5)).
pub fn start_time(pid: u32) -> io::Result<u64> {
    Stat::of(pid)?.number(22).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// The text of /proc/ID/stat, whose fields have the numbers of proc_pid_stat(5).
#[derive(Debug)]
pub struct Stat(String);

impl Stat {
    /// Reads the file of a process, or that of a thread if `id` is `PID/task/TID`.
    pub fn of(id: impl Display) -> io::Result<Self> {
        read(id, "stat").map(Self)
    }

    /// Returns field 3 or a later one. Field 2 is a name in parentheses, which may contain blanks.
    #[must_use]
    pub fn field(&self, number: usize) -> Option<&str> {
        self.0.rsplit_once(')')?.1.split_whitespace().nth(number.checked_sub(3)?)
    }

    /// Returns a field that is a count.
    #[must_use]
    pub fn number(&self, number: usize) -> Option<u64> {
        self.field(number)?.parse().ok()
    }
}

/// Whether a thread belongs to this process.
#[must_use]
pub fn is_own_thread(tid: u32) -> bool {
    fs::metadata(format!("/proc/self/task/{tid}")).is_ok()
}

/// Whether this process is in the initial pid namespace.
///
/// If so, it sees all processes of the machine, under the same ids that eBPF programs see.
#[must_use]
pub fn is_initial_pid_namespace() -> bool {
    fs::read_link("/proc/self/ns/pid").is_ok_and(|namespace| namespace.as_os_str() == INITIAL_PID_NAMESPACE)
}

/// The setting `kernel.yama.ptrace_scope`, which restricts the inspection of processes.
///
/// `None` if the kernel lacks the security module Yama (Documentation/admin-guide/LSM/Yama.rst).
#[must_use]
pub fn ptrace_scope() -> Option<u32> {
    read_number("/proc/sys/kernel/yama/ptrace_scope")
}

/// The effective user of a process, which is read as the owner of /proc/PID (proc_pid(5)).
pub fn user_of(pid: u32) -> io::Result<u32> {
    Ok(fs::metadata(format!("/proc/{pid}"))?.uid())
}

/// Name of a process or thread, at most 15 bytes (proc_pid_comm(5)).
pub fn name_of(id: u32) -> io::Result<String> {
    Ok(read(id, "comm")?.trim_end().to_owned())
}

/// The cgroup of a process in one hierarchy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CgroupMembership<'t> {
    /// Controllers of the hierarchy, separated by commas; empty for cgroup v2.
    pub controllers: &'t str,
    /// Path below the root of the hierarchy; starts with `/`.
    pub path: &'t str,
}

/// Parses lines `HIERARCHY:CONTROLLERS:PATH`.
pub fn parse_cgroup(text: &str) -> impl Iterator<Item = CgroupMembership<'_>> {
    text.lines().filter_map(|line| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        Some(CgroupMembership { controllers, path })
    })
}

/// Returns the folders of the cgroups through which a controller may limit a process, with the innermost first.
///
/// `cgroups` is the text of /proc/PID/cgroup, and `mounts` is our mount table. The flag is set for cgroup v2.
#[must_use]
pub fn cgroup_dirs(cgroups: &str, mounts: &str, controller: &str) -> Vec<(PathBuf, bool)> {
    let has_controller = |list: &str| list.split(',').any(|name| name == controller);
    let mut found = Vec::new();

    for cgroup in parse_cgroup(cgroups) {
        // The line for cgroup v2 lists no controllers. Cgroup v1 has a tree for each group of controllers.
        let is_v2 = cgroup.controllers.is_empty();
        let tree = parse_mounts(mounts).find(|mount| match mount.file_system {
            "cgroup" => has_controller(cgroup.controllers) && has_controller(mount.super_options),
            other => is_v2 && other == "cgroup2",
        });
        let Some(root) = tree.map(|mount| mount.path()) else { continue };

        let own = root.join(cgroup.path.trim_start_matches('/'));
        found.extend(
            own.ancestors().take_while(|dir| dir.starts_with(&root)).map(|dir| (dir.to_owned(), is_v2)),
        );
    }
    found
}

/// Reads the cgroups of this process, as input for [`parse_cgroup`].
pub fn own_cgroups() -> io::Result<String> {
    read(OWN, "cgroup")
}

/// Path of a process's cgroup below the root of the cgroup v2 tree; `None` if cgroup v2 is not in use.
pub fn cgroup_v2_path(pid: u32) -> io::Result<Option<String>> {
    let text = read(pid, "cgroup")?;
    Ok(parse_cgroup(&text).find(|cgroup| cgroup.controllers.is_empty()).map(|cgroup| cgroup.path.to_owned()))
}

/// The file that [`meminfo_field`] parses.
pub const MEMINFO: &str = "/proc/meminfo";

/// Reads a field from `table`, the text of /proc/meminfo, and converts it from KiB to bytes. `name` includes the colon.
#[must_use]
pub fn meminfo_field(table: &str, name: &str) -> Option<u64> {
    let number = field(table, name)?.trim_end_matches("kB").trim();
    let kibibytes: u64 = number.parse().ok()?;
    kibibytes.checked_mul(1024)
}

/// The signal state of a thread, as bit masks. Signal N is bit N - 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SignalMasks {
    /// Pending for the thread or for its process (`SigPnd`, `ShdPnd`).
    pub pending: u64,
    /// Blocked by the thread (`SigBlk`).
    pub blocked: u64,
    /// Handled by a function of the program (`SigCgt`).
    pub handled: u64,
}

/// The process that a thread belongs to (`Tgid`).
pub fn process_id_of(tid: u32) -> io::Result<u32> {
    parse_field(tid, &read(tid, "status")?, "Tgid", |value| value.parse().ok())
}

/// The parent of a process (`PPid`); 0 for the first process of the pid namespace.
pub fn parent_pid(pid: u32) -> io::Result<u32> {
    parse_field(pid, &read(pid, "status")?, "PPid", |value| value.parse().ok())
}

/// Whether a process exists and has not exited (`State`).
#[must_use]
pub fn is_alive(pid: u32) -> bool {
    // The state `Z` means a zombie, and `X` means dead.
    let has_not_exited = |state: &str| Some(!state.starts_with(['Z', 'X']));
    read(pid, "status").and_then(|status| parse_field(pid, &status, "State", has_not_exited)).unwrap_or(false)
}

/// Whether a process holds `CAP_SYS_ADMIN` and runs in this pid namespace, not in a nested one (`CapEff`, `NSpid`).
pub fn is_local_administrator(pid: u32) -> io::Result<bool> {
    // `NSpid` lists the id of a process in each nested pid namespace, separated by tabs. The list starts at the
    // namespace of /proc, so a single id means that the process is in that namespace.
    let has_one_id = |status: &str| parse_field(pid, status, "NSpid", |ids| Some(!ids.contains('\t')));
    let status = read(pid, "status")?;
    let capabilities = parse_field(pid, &status, "CapEff", |value| u64::from_str_radix(value, 16).ok())?;

    let has_sys_admin = capabilities & caps::Capability::CAP_SYS_ADMIN.bitmask() != 0;
    // Check this process too. If it has several ids, /proc was mounted for an outer namespace. The number `pid` then
    // refers to a different process in /proc than the caller means.
    let own_status = read(OWN, "status")?;
    Ok(has_one_id(&own_status)? && has_one_id(&status)? && has_sys_admin)
}

/// The signals of a thread, or of the first thread of a process.
pub fn signal_masks(id: u32) -> io::Result<SignalMasks> {
    parse_signal_masks(id, &read(id, "status")?)
}

fn parse_signal_masks(id: u32, status: &str) -> io::Result<SignalMasks> {
    let mask = |name| parse_field(id, status, name, |value| u64::from_str_radix(value, 16).ok());
    Ok(SignalMasks {
        pending: mask("SigPnd")? | mask("ShdPnd")?,
        blocked: mask("SigBlk")?,
        handled: mask("SigCgt")?,
    })
}

/// Parses the line `NAME:<tab>VALUE` in the text of /proc/ID/status.
///
/// A process cannot forge a field through its own name, because the kernel escapes line feeds in that name.
fn parse_field<T>(
    id: impl Display,
    status: &str,
    name: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> io::Result<T> {
    let missing = || io::Error::other(format!("/proc/{id}/status shows no {name}"));
    field(status, &format!("{name}:")).and_then(parse).ok_or_else(missing)
}

/// A path that leads to the open file of this descriptor, even after a rename (proc_pid_fd(5)). Opening it creates a
/// new open file description.
pub fn fd_path(fd: impl AsFd) -> PathBuf {
    format!("/proc/self/fd/{}", fd.as_fd().as_raw_fd()).into()
}

/// The host name of this machine (proc_sys_kernel(5)); empty if it cannot be read.
#[must_use]
pub fn host_name() -> String {
    // `read` takes any folder of /proc in place of a process id.
    read("sys", "kernel/hostname").unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    #[test]
    fn own_process_and_threads_are_listed() {
        let own = std::process::id();
        let tid = nix::unistd::gettid().as_raw().cast_unsigned();
        assert!(process_ids().unwrap().contains(&own));
        assert!(thread_ids(own).unwrap().contains(&tid));
        assert!(is_own_thread(tid) && !is_own_thread(1));
    }

    #[test]
    fn a_name_that_is_cut_within_a_character_hides_nothing() {
        let in_thread = std::thread::spawn(|| {
            let tid = nix::unistd::gettid().as_raw().cast_unsigned();
            fs::write(format!("/proc/self/task/{tid}/comm"), b"mod\xc3").unwrap();
            (name_of(tid).unwrap(), process_id_of(tid).unwrap())
        });
        assert_eq!(in_thread.join().unwrap(), ("mod\u{fffd}".to_owned(), std::process::id()));
    }

    #[test]
    fn a_process_has_a_name_until_it_ends() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // execve(2) sets the name after it has closed the descriptors that `spawn` waits for. An answer of the program
        // proves that the call is over.
        child.stdin.as_mut().unwrap().write_all(b"?").unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        assert_eq!(name_of(child.id()).unwrap(), "cat");
        drop(child.stdin.take());
        child.wait().unwrap();
        assert!(name_of(child.id()).is_err());
    }

    #[test]
    fn each_line_is_a_membership() {
        let text = "9:name=systemd:/\n4:memory:/pods/a:b\n2:cpu,cpuacct:/\n0::/unit.service\n";
        let found: Vec<_> = parse_cgroup(text).map(|cgroup| (cgroup.controllers, cgroup.path)).collect();
        assert_eq!(
            found,
            [("name=systemd", "/"), ("memory", "/pods/a:b"), ("cpu,cpuacct", "/"), ("", "/unit.service")]
        );
        assert_eq!(parse_cgroup("garbage\n\n1:\n\u{fffd}\0").count(), 0);
    }

    #[test]
    fn own_cgroup_is_found() {
        let path = cgroup_v2_path(std::process::id()).unwrap();
        assert!(path.is_none_or(|path| path.starts_with('/')));
        assert!(cgroup_v2_path(u32::MAX).is_err());
    }

    #[test]
    fn fields_are_in_bytes() {
        let table = "MemTotal:       24683768 kB\nMemFree:        13696136 kB\nMemAvailable:   23602952 kB\n";
        assert_eq!(meminfo_field(table, "MemFree:"), Some(13_696_136 << 10));
        assert_eq!(meminfo_field(table, "MemAvailable:"), Some(23_602_952 << 10));
        assert_eq!(meminfo_field(table, "Dirty:"), None);
        assert_eq!(meminfo_field("MemFree: x kB\n", "MemFree:"), None);
        assert_eq!(meminfo_field(&format!("MemFree: {} kB\n", u64::MAX), "MemFree:"), None);
        assert!(meminfo_field(&std::fs::read_to_string(MEMINFO).unwrap(), "MemTotal:").is_some());
    }

    const STATUS: &str = "Name:\tpython3 PPid:\\n\nUmask:\t0022\nState:\tS (sleeping)\nTgid:\t14630\nNgid:\t0\n\
        Pid:\t14631\nPPid:\t14627\nThreads:\t2\nSigQ:\t0/96356\nSigPnd:\t0000000000000002\n\
        ShdPnd:\t0000000000004000\nSigBlk:\t0000000000010000\nSigIgn:\t0000000000001000\n\
        SigCgt:\t0000000100004002\nCapInh:\t0000000000000000\nCapEff:\t000001fffeffffff\n";

    #[test]
    fn fields_are_found_by_name() {
        let decimal = |name| parse_field(1, STATUS, name, |value| value.parse::<u32>().ok()).ok();
        assert_eq!((decimal("Tgid"), decimal("PPid"), decimal("Gid")), (Some(14630), Some(14627), None));
        let expected = SignalMasks { pending: 0x4002, blocked: 0x1_0000, handled: 0x1_0000_4002 };
        assert_eq!(parse_signal_masks(1, STATUS).unwrap(), expected);
    }

    #[test]
    fn odd_texts_are_errors() {
        for status in ["", "Tgid", "Tgid:", "Tgid:\t-1\n", "Tgid:\t99999999999\n", "\u{fffd}\0:\n"] {
            let error = parse_field(7, status, "Tgid", |value| value.parse::<u32>().ok()).unwrap_err();
            assert_eq!(error.to_string(), "/proc/7/status shows no Tgid", "{status}");
            assert!(parse_signal_masks(7, status).is_err());
        }
    }

    #[test]
    fn own_status_is_understood() {
        let own = std::process::id();
        let tid = nix::unistd::gettid().as_raw().cast_unsigned();
        assert_eq!(process_id_of(tid).unwrap(), own);
        assert_eq!(parent_pid(own).unwrap(), std::os::unix::process::parent_id());
        assert_eq!(parent_pid(1).unwrap(), 0);
        assert!(parent_pid(u32::MAX).is_err());
        assert!(signal_masks(tid).is_ok());
    }
}
