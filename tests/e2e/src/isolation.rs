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
        let own_process = |entry: fs::DirEntry| {
            let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?);
            if fs::read_link(entry.path().join("ns/net")).ok()? != self.network {
                return None;
            }
            Some((pid, fs::read_to_string(entry.path().join("comm")).ok()?))
        };
        Ok(fs::read_dir("/proc")?.flatten().filter_map(own_process).collect())
    }

    /// Kills the processes of the machine whose names begin with `start`, so that none sees the end of another.
    pub fn kill(&self, start: &str) -> anyhow::Result<()> {
        loop {
            let named = self.processes()?.into_iter().filter(|(_, name)| name.starts_with(start));
            match &Vec::from_iter(named.map(|(pid, _)| pid))[..] {
                [] => return wait_for_exiting(),
                pids => kill_together(pids)?,
            }
        }
    }
}
