//! Child process that cannot outlive its handle. Tests can wait for its end with a deadline.
//!
//! `agent` and `reader` use it. The child leads its own process group, so that everything it started ends with it.
//! Dropping the handle kills the group and reaps the child. When the test process is killed, the kernel kills the
//! child.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

use crate::agent::TIMEOUT;
use crate::eventually::eventually;
use crate::sys;

/// Bit of a process that has begun to exit, in the flags of its `stat` (`PF_EXITING`, linux/sched.h).
const EXITING: u32 = 0x4;
/// How long the exit of another test's process may delay a test, in milliseconds.
const EXIT_TIMEOUT_MS: u16 = 10_000;

/// Waits until a process has exited and closed its descriptors. Returns false after the timeout.
fn wait_for_exit(handle: &OwnedFd, timeout: impl Into<PollTimeout>) -> anyhow::Result<bool> {
    Ok(poll(&mut [PollFd::new(handle.as_fd(), PollFlags::POLLIN)], timeout).context("poll")? > 0)
}

/// Kills these processes so that none sees another exit, and waits until they release their locks.
pub fn kill_together(pids: &[Pid]) -> anyhow::Result<()> {
    // A process may already have exited, so errors are ignored.
    let handles: Vec<_> = pids.iter().filter_map(|pid| sys::pidfd_open(*pid).ok()).collect();

    for signal in [Signal::SIGSTOP, Signal::SIGKILL] {
        for pid in pids {
            kill(*pid, signal).ok();
        }
    }
    for handle in &handles {
        ensure!(wait_for_exit(handle, PollTimeout::try_from(TIMEOUT)?)?, "one of {pids:?} has not ended");
    }
    Ok(())
}

/// The helper processes of `ossc-agent run` that have this home directory, and whose role begins with `role`.
pub fn run_helpers(home: &Path, role: &str) -> anyhow::Result<Vec<Pid>> {
    let marks = [format!("OSSC_RUN_ROLE={role}"), format!("HOME={}\0", home.display())];
    let is_marked = |pid: &i32| {
        let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        marks.iter().all(|mark| String::from_utf8_lossy(&environment).contains(mark))
    };
    let pids =
        std::fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    Ok(pids.filter(is_marked).map(Pid::from_raw).collect())
}

/// Waits until all these helpers have exited. A helper may close its log before it has finished with the model.
pub fn wait_for_run_helpers(home: &Path) -> anyhow::Result<()> {
    eventually(|| {
        let left = run_helpers(home, "")?;
        ensure!(left.is_empty(), "processes are left: {left:?}");
        Ok(())
    })?;
    wait_for_exiting()
}

/// Waits for the ossc processes that are exiting. They have lost their command line and environment, but may still hold
/// locks.
pub fn wait_for_exiting() -> anyhow::Result<()> {
    let handles: Vec<_> =
        std::fs::read_dir("/proc")?.flatten().filter_map(|entry| open_if_exiting(&entry)).collect();
    for handle in &handles {
        wait_for_exit(handle, EXIT_TIMEOUT_MS)?;
    }
    Ok(())
}

/// Opens a pidfd for an entry of /proc, if the entry is an ossc process that is exiting.
fn open_if_exiting(entry: &std::fs::DirEntry) -> Option<OwnedFd> {
    let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?);
    let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;

    // The flags are the seventh field after the name (proc_pid_stat(5)).
    let (name, fields) = stat.rsplit_once(") ")?;
    let flags: u32 = fields.split(' ').nth(6)?.parse().ok()?;
    if !name.contains("(ossc-") || flags & EXITING == 0 {
        return None;
    }

    sys::pidfd_open(pid).ok()
}

/// A running or ended child.
#[derive(Debug)]
pub struct Process {
    child: Child,
    status: Option<ExitStatus>,
}

impl Process {
    /// Starts the command in a new process group.
    pub fn spawn(command: &mut Command) -> anyhow::Result<Self> {
        let child = sys::die_with_parent(command)
            .process_group(0)
            .spawn()
            .with_context(|| format!("start {}", command.get_program().display()))?;
        Ok(Self { child, status: None })
    }

    /// The child, for its pipes.
    pub fn child(&mut self) -> &mut Child {
        &mut self.child
    }

    /// The process id.
    pub fn pid(&self) -> anyhow::Result<Pid> {
        Ok(Pid::from_raw(i32::try_from(self.child.id()).context("process id")?))
    }

    /// Sends a signal only to the child, not to the processes that it started.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        ensure!(self.status.is_none(), "the process has ended, {signal} cannot be sent");
        kill(self.pid()?, signal).with_context(|| format!("send {signal}"))
    }

    /// Waits until the child exits. Returns an error after `limit`.
    pub fn wait(&mut self, limit: Duration) -> anyhow::Result<ExitStatus> {
        if let Some(status) = self.status {
            return Ok(status);
        }

        let handle = sys::pidfd_open(self.pid()?).context("pidfd_open")?;
        let timeout = PollTimeout::try_from(limit).context("deadline")?;
        ensure!(
            wait_for_exit(&handle, timeout)?,
            "process {} has not ended within {limit:?}; its threads wait: {}",
            self.child.id(),
            self.wait_channels()
        );

        let status = self.child.wait().context("wait")?;
        self.status = Some(status);
        Ok(status)
    }

    /// CPU time of the child and its process group so far, in clock ticks (proc_pid_stat(5)).
    pub fn cpu_ticks(&self) -> anyhow::Result<u64> {
        let group = self.child.id().to_string();
        let mut ticks = 0;
        for entry in std::fs::read_dir("/proc").context("list /proc")? {
            // A process may have exited since the listing.
            let stat = std::fs::read_to_string(entry?.path().join("stat")).unwrap_or_default();

            // The name of the program may contain spaces. After it, the group is field 2, the times are 11 to 14.
            let fields = stat.rsplit_once(") ").map_or("", |(_, fields)| fields);
            let fields: Vec<_> = fields.split(' ').collect();
            if fields.get(2) == Some(&group.as_str()) {
                let times = fields.iter().skip(11).take(4).filter_map(|time| time.parse::<u64>().ok());
                ticks += times.sum::<u64>();
            }
        }
        Ok(ticks)
    }

    /// What each thread of the child waits for in the kernel, for error messages.
    fn wait_channels(&self) -> String {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.child.id()));
        let read =
            |path: std::path::PathBuf| std::fs::read_to_string(path).unwrap_or_default().trim().to_owned();

        let channels = threads.into_iter().flatten().flatten().map(|thread| {
            format!("{} in {}", read(thread.path().join("comm")), read(thread.path().join("wchan")))
        });
        channels.collect::<Vec<_>>().join(", ")
    }

    /// Whether the child is still running.
    pub fn is_running(&mut self) -> anyhow::Result<bool> {
        if self.status.is_none() {
            self.status = self.child.try_wait().context("wait")?;
        }
        Ok(self.status.is_none())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The group may still have members after the child was reaped. An empty group gives ESRCH.
        if let Ok(pid) = self.pid() {
            killpg(pid, Signal::SIGKILL).ok();
        }
        if self.status.is_none() {
            self.child.wait().ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_wait_times_out_at_its_deadline() {
        let mut process = Process::spawn(Command::new("sh").args(["-c", "exit 7"])).unwrap();
        assert_eq!(process.wait(Duration::from_secs(60)).unwrap().code(), Some(7));
        let mut process = Process::spawn(Command::new("sleep").arg("1000")).unwrap();
        // The kernel changes the name shortly after the start of the program.
        eventually(|| {
            let error = process.wait(Duration::from_millis(1)).unwrap_err().to_string();
            ensure!(error.contains("its threads wait: sleep in "), "{error}");
            Ok(())
        })
        .unwrap();
        assert!(process.is_running().unwrap());
    }

    #[test]
    fn cpu_time_includes_the_process_group() {
        let busy = Process::spawn(Command::new("sh").args(["-c", "while :; do :; done & wait"])).unwrap();
        eventually(|| {
            // The shell itself uses far less. Its child uses the rest.
            ensure!(busy.cpu_ticks()? > 20, "little processor time");
            Ok(())
        })
        .unwrap();
    }

    #[test]
    fn dropping_a_process_kills_its_process_group() {
        use std::io::Read;
        let (mut out, into) = std::io::pipe().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 1000 & sleep 1000"]).stdout(into);
        drop(Process::spawn(&mut command).unwrap());
        drop(command);
        // The pipe ends only when every process that holds its write end has ended.
        let mut rest = Vec::new();
        out.read_to_end(&mut rest).unwrap();
    }
}
