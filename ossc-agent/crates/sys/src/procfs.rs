//! Reads and parses the files of /proc, each in one module.
//!
//! Every part of the agent that examines processes, mounts or memory uses these functions. Each result is the state at
//! one moment: the process may have ended since. The parsers skip text that they do not understand.

mod cgroup;
mod fanotify_group;
mod maps;
mod meminfo;
mod mountinfo;
mod status;
mod syscall;

use std::fmt::Display;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub use cgroup::{CgroupMembership, cgroup_v2_path, own_cgroups, parse_cgroup};
pub use fanotify_group::{FanotifyGroup, FanotifyMark, MarkedObject, fanotify_groups};
pub(crate) use maps::own_file_mappings;
pub use maps::{FileMapping, file_mappings, touched_code};
pub use meminfo::{MEMINFO, meminfo_field};
pub use mountinfo::{Mount, mount_id_in_table, mount_table_of, own_mount_table, parse_mounts};
pub use status::{SignalMasks, is_alive, is_local_administrator, parent_pid, process_id_of, signal_masks};
pub use syscall::{ThreadState, WaitingCall, thread_state};

/// Target of /proc/self/ns/pid in the initial pid namespace (`PROC_PID_INIT_INO`, include/linux/proc_ns.h).
const INITIAL_PID_NAMESPACE: &str = "pid:[4026531836]";
/// Value of [`ptrace_scope`] with which no process may inspect another one, whatever its capabilities.
pub const NO_PTRACE: u32 = 3;

/// Stands for this process where a process id is expected, also if /proc belongs to another pid namespace.
const OWN: &str = "self";

/// The content of a file about a process or thread. A name of a process may be any bytes, because the kernel cuts it after
/// the 15th.
fn read(process: impl Display, file: &str) -> io::Result<String> {
    let bytes = fs::read(format!("/proc/{process}/{file}"))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// All processes. Some that start or end during the call may be missing.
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

/// When a process has started, in clock ticks since the boot (field 22, proc_pid_stat(5)).
pub fn start_time(pid: u32) -> io::Result<u64> {
    let stat = read(pid, "stat")?;
    let field = stat.rsplit_once(')').and_then(|(_, fields)| fields.split_whitespace().nth(19));
    field.and_then(|ticks| ticks.parse().ok()).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Whether a thread is one of this process.
#[must_use]
pub fn is_own_thread(tid: u32) -> bool {
    fs::metadata(format!("/proc/self/task/{tid}")).is_ok()
}

/// Whether this process sees all processes of the machine, by the ids that eBPF programs see.
#[must_use]
pub fn is_initial_pid_namespace() -> bool {
    fs::read_link("/proc/self/ns/pid").is_ok_and(|namespace| namespace.as_os_str() == INITIAL_PID_NAMESPACE)
}

/// `kernel.yama.ptrace_scope` (Documentation/admin-guide/LSM/Yama.rst), if the kernel has it.
#[must_use]
pub fn ptrace_scope() -> Option<u32> {
    fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").ok()?.trim().parse().ok()
}

/// The effective user of a process, who owns its directory (proc_pid(5)).
pub fn user_of(pid: u32) -> io::Result<u32> {
    Ok(fs::metadata(format!("/proc/{pid}"))?.uid())
}

/// Name of a process or thread, at most 15 bytes (proc_pid_comm(5)).
pub fn name_of(id: u32) -> io::Result<String> {
    Ok(read(id, "comm")?.trim_end().to_owned())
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
}
