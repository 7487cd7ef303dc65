//! Temporary directories, if needed with their own file system on a sparse image.
//!
//! The tests keep a [`Scratch`] as long as they use its path. Dropping it unmounts the file system, detaches the loop
//! device and removes the image, even if the test has failed. The mounts are in a mount namespace of the test's thread.
//! The kernel removes them with the last process of the namespace, so even a killed test leaves none behind.

use std::cell::Cell;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Once;

use anyhow::{Context, ensure};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{SysconfVar, sysconf};
use tempfile::TempDir;

use crate::eventually::eventually;

/// Beginning of the names of temporary directories. The process id follows.
const PREFIX: &str = "ossc-e2e-";

/// File system of a test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileSystem {
    /// On a loop device.
    Ext4,
    /// On a loop device.
    Xfs,
    /// On a loop device.
    Btrfs,
    /// In memory.
    Tmpfs,
    /// In memory, without a size limit; the agent does not support it.
    Ramfs,
}

impl FileSystem {
    /// The name for mount(8) and mkfs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
            Self::Btrfs => "btrfs",
            Self::Tmpfs => "tmpfs",
            Self::Ramfs => "ramfs",
        }
    }

    fn needs_device(self) -> bool {
        matches!(self, Self::Ext4 | Self::Xfs | Self::Btrfs)
    }
}

/// A temporary directory, which may have its own file system. It is removed when the handle is dropped.
#[derive(Debug)]
pub struct Scratch {
    /// Dropped before `directory`, which contains the mount point and the image.
    mount: Option<MountGuard>,
    directory: TempDir,
}

impl Scratch {
    /// Creates a directory on the machine's own disk.
    pub fn directory() -> anyhow::Result<Self> {
        Ok(Self { mount: None, directory: temporary()? })
    }

    /// Creates a directory below another one, so that many tests can share a file system.
    pub fn in_directory(parent: &Path) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir_in(parent).context("make a scratch directory")?;
        Ok(Self { mount: None, directory })
    }

    /// Creates an empty file system of this size, and mounts it.
    pub fn mounted(file_system: FileSystem, bytes: u64) -> anyhow::Result<Self> {
        unshare_mount_namespace()?;
        Self::create(temporary()?, file_system, bytes)
    }

    /// The same, with the image below `parent`.
    pub fn mounted_in(parent: &Path, file_system: FileSystem, bytes: u64) -> anyhow::Result<Self> {
        unshare_mount_namespace()?;
        let directory = tempfile::tempdir_in(parent).context("make a scratch directory")?;
        Self::create(directory, file_system, bytes)
    }

    /// Mounts the file system in an existing image.
    pub fn from_image(image: &Path, file_system: FileSystem) -> anyhow::Result<Self> {
        unshare_mount_namespace()?;
        let directory = temporary()?;
        let point = directory.path().join("mnt");
        std::fs::create_dir(&point).context("make the mount point")?;

        // Another file system with the same UUID may still be mounted.
        let options = if file_system == FileSystem::Xfs { "loop,nouuid" } else { "loop" };
        run(Command::new("mount").args(["-t", file_system.name(), "-o", options]).args([image, &point]))?;
        Ok(Self { mount: Some(MountGuard { point }), directory })
    }

    fn create(directory: TempDir, file_system: FileSystem, bytes: u64) -> anyhow::Result<Self> {
        let point = directory.path().join("mnt");
        std::fs::create_dir(&point).context("make the mount point")?;

        let name = file_system.name();
        let mut command = Command::new("mount");
        if file_system.needs_device() {
            let image = directory.path().join("image");
            File::create(&image).and_then(|file| file.set_len(bytes)).context("make the image")?;
            run(Command::new(format!("mkfs.{name}")).arg("-q").arg(&image))?;
            // mount(8) attaches the loop device with autoclear, so the last unmount detaches it.
            command.args(["-t", name, "-o", "loop"]).arg(&image);
        } else {
            // With huge pages, as the agent mounts it (`sys::tmpfs`).
            let has_small_pages = sysconf(SysconfVar::PAGE_SIZE)? == Some(4096);
            let is_huge = file_system == FileSystem::Tmpfs && has_small_pages;
            let huge = if is_huge { ",huge=within_size" } else { "" };
            command.args(["-t", name, "-o", &format!("size={bytes}{huge}"), name]);
        }

        run(command.arg(&point))?;
        Ok(Self { mount: Some(MountGuard { point }), directory })
    }

    /// The image, if the file system has one.
    #[must_use]
    pub fn image(&self) -> Option<PathBuf> {
        Some(self.directory.path().join("image")).filter(|image| image.is_file())
    }

    /// Opens the loop device of the file system. The device stays attached while it is open, even after an unmount.
    pub fn device(&self) -> anyhow::Result<File> {
        let source = self.mount_source()?;
        File::open(&source).with_context(|| format!("open {source}"))
    }

    /// Unmounts the file system, and mounts it again from the same device. [`Self::device`] must be open.
    pub fn mount_again(&self) -> anyhow::Result<()> {
        let source = self.mount_source()?;
        unmount(self.path())?;
        run(Command::new("mount").arg(source).arg(self.path()))
    }

    fn mount_source(&self) -> anyhow::Result<String> {
        let output = Command::new("findmnt").args(["-no", "SOURCE"]).arg(self.path()).output()?;
        let source = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        ensure!(!source.is_empty(), "{} is not a mount point", self.path().display());
        Ok(source)
    }

    /// The directory for files, which is the mount point if there is one.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.mount.as_ref().map_or(self.directory.path(), |mount| &mount.point)
    }
}

/// Unmounts a file system when it is dropped.
#[derive(Debug)]
struct MountGuard {
    point: PathBuf,
}

impl Drop for MountGuard {
    fn drop(&mut self) {
        // A lazy unmount also works while a process has a file open. The kernel completes it when the file is closed.
        if let Err(errno) = umount2(&self.point, MntFlags::MNT_DETACH) {
            eprintln!("cannot unmount {}: {errno}", self.point.display());
        }
    }
}

/// Where agents write their rules for systemd-tmpfiles.
pub const BOOT_RULES: &str = "/etc/tmpfiles.d";

/// Moves this thread, and the processes that it starts, into a new mount namespace. The test harness runs each test in
/// its own thread.
pub fn unshare_mount_namespace() -> anyhow::Result<()> {
    thread_local! {
        static DONE: Cell<bool> = const { Cell::new(false) };
    }
    if DONE.get() {
        return Ok(());
    }

    unshare(CloneFlags::CLONE_NEWNS)
        .context("cannot create a mount namespace; run the end-to-end tests as root")?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)
        .context("make the mounts private")?;
    // A killed agent leaves its rule there for the next boot.
    if Path::new(BOOT_RULES).is_dir() {
        mount(Some("rules"), BOOT_RULES, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
    }

    DONE.set(true);
    Ok(())
}

/// Hides the BPF file system, so that the agents that this thread starts cannot use the kernel lock on any kernel.
pub fn hide_bpf_file_system() -> anyhow::Result<()> {
    unshare_mount_namespace()?;
    run(Command::new("mount").args(["-t", "tmpfs", "none", "/sys/fs/bpf"]))
}

fn temporary() -> anyhow::Result<TempDir> {
    static CLEANUP: Once = Once::new();
    CLEANUP.call_once(remove_abandoned);

    let prefix = format!("{PREFIX}{}-", std::process::id());
    tempfile::Builder::new().prefix(&prefix).tempdir().context("make a scratch directory")
}

/// Removes the directories of killed test runs.
fn remove_abandoned() {
    for entry in std::fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let pid = name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.split_once('-')?.0.parse().ok());
        if pid.is_some_and(|pid: u32| !Path::new(&format!("/proc/{pid}")).exists()) {
            // Another test run may remove it at the same time.
            std::fs::remove_dir_all(entry.path()).ok();
        }
    }
}

/// Unmounts a file system, and retries while it is busy.
///
/// An exiting process closes its files last. A process that another test starts holds the descriptors of all tests
/// until it executes its program.
pub fn unmount(point: &Path) -> anyhow::Result<()> {
    eventually(|| run(Command::new("umount").arg(point)))
}

/// Runs a program. Fails unless its exit status is 0.
pub fn run(command: &mut Command) -> anyhow::Result<()> {
    let program = command.get_program().display().to_string();
    let output = command
        .output()
        .with_context(|| format!("cannot run {program}; `cargo xtask setup` installs what the tests need"))?;
    ensure!(output.status.success(), "{program} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 320 MiB: xfsprogs refuses less than 300 MiB.
    const BYTES: u64 = 320 << 20;

    #[test]
    fn scratch_file_systems_are_removed_on_drop() {
        for file_system in
            [FileSystem::Ext4, FileSystem::Xfs, FileSystem::Btrfs, FileSystem::Tmpfs, FileSystem::Ramfs]
        {
            let scratch = Scratch::mounted(file_system, BYTES).unwrap();
            let path = scratch.path().to_owned();
            std::fs::write(path.join("file"), "content").unwrap();
            let mounts = || std::fs::read_to_string("/proc/thread-self/mounts").unwrap();
            let line = format!("{} {} ", path.display(), file_system.name());
            assert!(mounts().contains(&line), "{line}");
            drop(scratch);
            assert!(!mounts().contains(&line) && !path.exists(), "{line}");
            let image = path.with_file_name("image").display().to_string();
            for device in std::fs::read_dir("/sys/block").unwrap() {
                let backing = device.unwrap().path().join("loop/backing_file");
                // A device may vanish between the listing and the reading.
                assert!(!std::fs::read_to_string(backing).unwrap_or_default().contains(&image));
            }
        }
    }

    #[test]
    fn directories_of_killed_runs_are_removed() {
        let mut ended = Command::new("true").spawn().unwrap();
        ended.wait().unwrap();
        let [abandoned, own] = [ended.id(), std::process::id()]
            .map(|pid| tempfile::Builder::new().prefix(&format!("{PREFIX}{pid}-")).tempdir().unwrap());
        remove_abandoned();
        assert!(!abandoned.path().exists() && own.path().exists());
    }

    #[test]
    fn scratch_file_system_is_removed_after_a_panic() {
        let path = std::thread::spawn(|| {
            let scratch = Scratch::mounted(FileSystem::Tmpfs, BYTES).unwrap();
            std::panic::panic_any(scratch.path().to_owned());
        });
        let path = path.join().unwrap_err().downcast::<PathBuf>().unwrap();
        assert!(!path.exists());
    }
}
