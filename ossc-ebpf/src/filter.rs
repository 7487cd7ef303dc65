//! Decides which threads and files are traced.
//!
//! `ossc-agent` fills maps with the *target* processes and cgroups, and with the *watched* files. The eBPF programs
//! record an access only if a target makes it on a watched file.
//!
//! The programs run in the system calls of every process on the machine, so the cheapest test comes first.

use aya_ebpf::bindings::bpf_pidns_info;
use aya_ebpf::helpers::bpf_get_current_pid_tgid;
use aya_ebpf::helpers::generated::{bpf_get_ns_current_pid_tgid, bpf_ktime_get_ns};
use ossc_common::{CGROUPS_MAX, Record};

use crate::kernel::{Address, identity};
use crate::maps::{CGROUPS, TARGETS, WATCHED, setting};

/// The file id of records that do not refer to a file.
pub(crate) const NO_FILE: u32 = u32::MAX;

/// The current thread.
#[derive(Clone, Copy)]
pub(crate) struct Thread {
    /// The process id in the upper half and the thread id in the lower half. Used as a key of maps.
    pub(crate) id: u64,
}

impl Thread {
    /// Returns the current thread, whether or not it is a target.
    pub(crate) fn current() -> Self {
        Self { id: bpf_get_current_pid_tgid() }
    }

    /// Returns the current thread if its process is a target.
    pub(crate) fn current_target() -> Option<Self> {
        let thread = Self::current();
        let tgid = thread.tgid();
        // Never trace the agent that has loaded these programs.
        if thread.is_agent() {
            return None;
        }

        let is_traced = setting!(all_processes) != 0 || is_target(tgid) || is_in_target_cgroup();
        is_traced.then_some(thread)
    }

    /// Whether the thread belongs to the agent. `setting!` reads a value that the agent has set.
    pub(crate) fn is_agent(self) -> bool {
        let (device, inode) = (setting!(pid_namespace_device), setting!(pid_namespace_inode));
        if inode == 0 {
            return self.tgid() == setting!(own_tgid);
        }

        // An agent in a container knows only its id in the container's pid namespace. The helper (Linux 5.7) returns
        // the ids in that namespace, and fails for a thread of any other.
        let mut ids = bpf_pidns_info { pid: 0, tgid: 0 };
        #[expect(clippy::cast_possible_truncation, reason = "the struct has 8 bytes")]
        let size = size_of::<bpf_pidns_info>() as u32;
        // SAFETY: the helper writes `size` bytes, which is the size of `ids`.
        let error = unsafe { bpf_get_ns_current_pid_tgid(device.into(), inode.into(), &raw mut ids, size) };
        error == 0 && ids.tgid == setting!(own_tgid)
    }

    /// The process id.
    pub(crate) fn tgid(self) -> u32 {
        (self.id >> 32) as u32
    }

    /// The thread id.
    #[expect(clippy::cast_possible_truncation, reason = "the lower half is meant")]
    pub(crate) fn tid(self) -> u32 {
        self.id as u32
    }

    /// Creates a record for this thread with the current time. `file` may be [`NO_FILE`].
    pub(crate) fn record(self, file: u32, kind: u32) -> Record {
        Record {
            at_ns: now_ns(),
            offset: 0,
            length: 0,
            address: 0,
            file,
            kind,
            tgid: self.tgid(),
            tid: self.tid(),
            old_length: 0,
        }
    }
}

/// Reads `CLOCK_MONOTONIC`.
pub(crate) fn now_ns() -> u64 {
    // SAFETY: the helper takes no arguments.
    unsafe { bpf_ktime_get_ns() }
}

/// Whether the process is in the target map.
pub(crate) fn is_target(tgid: u32) -> bool {
    TARGETS.get_ptr(&tgid).is_some()
}

fn is_in_target_cgroup() -> bool {
    let used_slots = setting!(cgroups);
    // The loop has a constant bound, because the eBPF verifier must see that it ends.
    for slot in 0..CGROUPS_MAX {
        if slot >= used_slots {
            break;
        }
        if CGROUPS.current_task_under_cgroup(slot) == Ok(true) {
            return true;
        }
    }
    false
}

/// Returns the file id of a `struct inode`, if the file is watched.
pub(crate) fn watched(inode: Address) -> Option<u32> {
    // SAFETY: a torn read cannot happen on a u32, and no file is removed.
    unsafe { WATCHED.get(&identity(inode)?) }.copied()
}
