//! Checks for leaked resources and the agent's memory use after a step. The kernel provides the values through /proc.
//!
//! `step` uses the checks for agents, and `run` for the process of the soak test.

use std::fs;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use nix::unistd::Pid;

use crate::eventually::eventually;

/// Memory limit that the agent promises, as in `tests/service/memory.rs`.
pub const MAX_RSS_KIB: u64 = 128 << 10;

/// The peak resident memory of a process in KiB, or 0 if it has ended.
#[must_use]
pub fn peak_kib(pid: Pid) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.and_then(|line| line.trim().trim_end_matches(" kB").parse().ok()).unwrap_or(0)
}

/// Number of open descriptors of a process.
pub(super) fn open_descriptors(pid: Pid) -> anyhow::Result<u64> {
    let folder = format!("/proc/{pid}/fd");
    Ok(fs::read_dir(&folder).with_context(|| format!("list {folder}"))?.count() as u64)
}

/// Number of inodes with a mark of a fanotify group of this process.
pub(super) fn fanotify_marks(pid: Pid) -> anyhow::Result<usize> {
    let folder = format!("/proc/{pid}/fdinfo");
    let mut marks = 0;
    for entry in fs::read_dir(&folder).with_context(|| format!("list {folder}"))? {
        // A descriptor may have been closed since the listing.
        let fdinfo = fs::read_to_string(entry?.path()).unwrap_or_default();
        marks += fdinfo.lines().filter(|line| line.starts_with("fanotify ino:")).count();
    }
    Ok(marks)
}

/// The child of a process that has this name.
pub fn child(parent: Pid, name: &str) -> anyhow::Result<Pid> {
    let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))?;
    let has_name =
        |pid: &&str| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|comm| comm.trim() == name);
    let pid = children.split_whitespace().find(has_name);
    Ok(Pid::from_raw(pid.with_context(|| format!("process {parent} has no child {name}"))?.parse()?))
}

/// The other processes that have `path` in their arguments or environment, and whether each is a keeper.
pub(super) fn processes_of(path: &Path) -> anyhow::Result<Vec<(Pid, bool)>> {
    let path = path.as_os_str().as_encoded_bytes();
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc").context("list /proc")? {
        let entry = entry?;
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };

        // A process may have ended since the listing.
        let read = |name| fs::read(entry.path().join(name)).unwrap_or_default();
        let arguments = read("cmdline");
        let environment = read("environ");

        let names = |bytes: &[u8]| bytes.windows(path.len()).any(|window| window == path);
        if pid != Pid::this().as_raw() && (names(&arguments) || names(&environment)) {
            let is_keeper = arguments.split(|byte| *byte == 0).nth(1) == Some(b"keeper");
            found.push((Pid::from_raw(pid), is_keeper));
        }
    }
    Ok(found)
}

/// Returns an error if a file system is still mounted below `path`, or a loop device still uses a file there.
pub(super) fn ensure_unmounted(path: &Path) -> anyhow::Result<()> {
    let path = path.display().to_string();
    let mounts = fs::read_to_string("/proc/thread-self/mounts").context("the mounts")?;
    if let Some(mount) = mounts.lines().find(|line| line.contains(&path)) {
        bail!("still mounted: {mount}");
    }

    for device in fs::read_dir("/sys/block").context("the block devices")? {
        let device = device?.path();
        let backing = fs::read_to_string(device.join("loop/backing_file")).unwrap_or_default();
        ensure!(!backing.contains(&path), "{} still uses {backing}", device.display());
    }
    Ok(())
}

/// Number of descriptors and threads of the soak test's own process.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProcessResources {
    descriptors: u64,
    threads: usize,
}

impl ProcessResources {
    /// The current numbers.
    pub(super) fn current() -> anyhow::Result<Self> {
        let threads = fs::read_dir("/proc/self/task").context("own threads")?.count();
        Ok(Self { descriptors: open_descriptors(Pid::this())?, threads })
    }

    /// Waits until the process has no more than these. Threads that collect logs end shortly after their pipe.
    pub(super) fn wait_released(self) -> anyhow::Result<()> {
        eventually(|| {
            let now = Self::current()?;
            let is_released = now.descriptors <= self.descriptors && now.threads <= self.threads;
            ensure!(
                is_released,
                "descriptors or threads of the soak test are left: {now:?}, before {self:?}"
            );
            Ok(())
        })
    }
}
