//! Emulated cloud disk with a latency of one millisecond per request. It is served by nbdkit, behind a loop device.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xtask::cmd::{self, ChildGuard};

/// How long to wait for the start of each component.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The mounted disk, with ext4. Dropping it unmounts and removes the disk.
#[derive(Debug)]
pub(super) struct SlowDisk {
    directory: PathBuf,
    device: String,
    /// These two are terminated in this order.
    _fuse: ChildGuard,
    _server: ChildGuard,
}

impl SlowDisk {
    /// Creates a disk whose contents are in memory. `gigabytes` is its size in GiB, and `rate` an optional limit in
    /// bits per second.
    pub(super) fn start(directory: &Path, gigabytes: u32, rate: Option<u64>) -> Result<Self> {
        let (socket, nbd, mounted) =
            (directory.join("nbd.sock"), directory.join("nbd"), directory.join("disk"));
        fs::create_dir_all(&nbd)?;
        fs::create_dir_all(&mounted)?;
        // A real disk takes no processor from its reader.
        let mut server = cmd::die_with_parent("nice");
        server.args(["-19", "nbdkit"]);
        server.args(["--foreground", "--threads", "16", "--unix"]).arg(&socket).arg("--filter=delay");
        server.args(rate.map(|_| "--filter=rate"));
        server.args(["memory", &format!("{gigabytes}G"), "rdelay=1ms", "wdelay=1ms"]);
        server.args(rate.map(|rate| format!("rate={rate}")));
        let server = ChildGuard::spawn(&mut server)?;
        wait_for(&socket)?;
        let image = nbd.join("image");
        let mut fuse = cmd::die_with_parent("nice");
        fuse.args(["-19", "nbdfuse", "--connections", "8"]).arg(&image).arg("--unix").arg(&socket);
        let fuse = ChildGuard::spawn(&mut fuse)?;
        wait_for(&image)?;
        let mut losetup = Command::new("losetup");
        let device = cmd::output(losetup.args(["--direct-io=on", "--find", "--show"]).arg(&image))?;
        let device = device.trim().to_owned();
        // The default of the kernel and of most distributions for virtio and NVMe disks.
        let queue = format!("/sys/block/{}/queue/read_ahead_kb", device.trim_start_matches("/dev/"));
        fs::write(&queue, "128").with_context(|| format!("cannot write {queue}"))?;
        let options = ["-q", "-O", "^has_journal", "-E", "lazy_itable_init=1"];
        cmd::run_quietly(Command::new("mkfs.ext4").args(options).arg(&device))?;
        cmd::run_quietly(Command::new("mount").arg(&device).arg(&mounted))?;
        Ok(Self { directory: directory.to_owned(), device, _fuse: fuse, _server: server })
    }

    /// Mount point of the disk.
    pub(super) fn path(&self) -> PathBuf {
        self.directory.join("disk")
    }
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        // A killed program keeps its files open until its last write to this disk has ended, which may take seconds.
        // A plain unmount would fail meanwhile.
        for command in [
            Command::new("umount").arg("--lazy").arg(self.path()),
            Command::new("losetup").arg("--detach").arg(&self.device),
            Command::new("umount").arg("--lazy").arg(self.directory.join("nbd")),
        ] {
            if let Err(error) = cmd::run_quietly(command) {
                eprintln!("xtask: {error:#}");
            }
        }
    }
}

pub(super) fn wait_for(path: &Path) -> Result<()> {
    let began = Instant::now();
    while !path.exists() {
        ensure!(began.elapsed() < TIMEOUT, "{} does not appear", path.display());
        std::thread::sleep(Duration::from_millis(20));
    }
    fs::metadata(path).map(drop).with_context(|| path.display().to_string())
}
