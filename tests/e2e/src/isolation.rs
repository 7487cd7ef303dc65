//! Gives a thread the namespaces of an empty machine, and finds that machine's processes.
//!
//! The matrix and the contracts use it. The network namespace keeps the loads of other tests out of `status`, and tells
//! which processes belong to the machine.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::Pid;

use crate::process::{Process, kill_together, wait_for_exiting};
use crate::scratch::{hide_bpf_file_system, run};
use crate::user;

/// Moves this thread to a machine with only a loopback interface and no state, on which all users reach these
/// directories.
pub fn isolate(directories: &[PathBuf]) -> anyhow::Result<Isolated> {
    hide_bpf_file_system()?;

    let mut holder = Command::new("sleep");
    user::expose(holder.arg("infinity"), directories)?;
    let holder = Process::spawn(&mut holder)?;
    setns(File::open(format!("/proc/{}/ns/mnt", holder.pid()?))?, CloneFlags::CLONE_NEWNS)?;

    unshare(CloneFlags::CLONE_NEWNET)?;
    for point in ["/run", "/var/lib"] {
        mount(Some("state"), point, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
    }
    run(Command::new("ip").args(["link", "set", "lo", "up"]))?;

    Ok(Isolated { network: fs::read_link("/proc/thread-self/ns/net")? })
}

/// A thread's machine. It exists only after [`isolate`], so that no call can reach the processes of the host.
#[derive(Debug)]
pub struct Isolated {
    /// Identifies the network namespace.
    network: PathBuf,
}

impl Isolated {
    /// The processes of the machine, with their names.
    pub fn processes(&self) -> anyhow::Result<Vec<(Pid, String)>> {
        Ok(fs::read_dir("/proc")?.flatten().filter_map(|entry| self.own_process(&entry)).collect())
    }

    /// The id and name of the process behind an entry of /proc, if the process belongs to this machine.
    fn own_process(&self, entry: &fs::DirEntry) -> Option<(Pid, String)> {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?);
        if fs::read_link(entry.path().join("ns/net")).ok()? != self.network {
            return None;
        }

        let name = fs::read_to_string(entry.path().join("comm")).ok()?;
        Some((pid, name))
    }

    /// Kills the processes of the machine whose names begin with `start`, so that none sees another exit.
    pub fn kill(&self, start: &str) -> anyhow::Result<()> {
        loop {
            let named = self.processes()?.into_iter().filter(|(_, name)| name.starts_with(start));
            let pids: Vec<_> = named.map(|(pid, _)| pid).collect();
            if pids.is_empty() {
                return wait_for_exiting();
            }
            kill_together(&pids)?;
        }
    }
}
