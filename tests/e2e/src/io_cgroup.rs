//! A cgroup whose processes read or write slowly on one disk.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use nix::sys::stat::{major, minor};

/// A new cgroup, which is removed when the handle is dropped.
pub struct IoCgroup {
    path: PathBuf,
    /// Name of the file that sets the limit.
    limit_file: &'static str,
    /// The text that precedes the rate in that file.
    limit_prefix: String,
}

impl IoCgroup {
    /// Limits the reads from the disk of `folder` to `rate` bytes per second (blkio-controller.rst, cgroup-v2.rst).
    pub fn with_read_limit(folder: &Path, rate: u64) -> anyhow::Result<Self> {
        Self::with_limit(folder, ("blkio.throttle.read_bps_device", "rbps="), rate)
    }

    /// Limits the synchronous writes to the disk of `folder` to `rate` bytes per second.
    pub fn with_write_limit(folder: &Path, rate: u64) -> anyhow::Result<Self> {
        Self::with_limit(folder, ("blkio.throttle.write_bps_device", "wbps="), rate)
    }

    /// The limit is named by its file in cgroup v1, and by its key in cgroup v2.
    fn with_limit(folder: &Path, (v1_file, v2_key): (&'static str, &str), rate: u64) -> anyhow::Result<Self> {
        let root = Path::new("/sys/fs/cgroup");
        let device = folder.metadata()?.dev();
        let (parent, limit_file, key) = if root.join("blkio").is_dir() {
            (root.join("blkio"), v1_file, "")
        } else {
            fs::write(root.join("cgroup.subtree_control"), "+io").context("the io controller")?;
            (root.to_owned(), "io.max", v2_key)
        };

        let path = parent.join(format!("ossc-e2e-io-{}", std::process::id()));
        fs::create_dir(&path).with_context(|| format!("make {}", path.display()))?;
        let limit_prefix = format!("{}:{} {key}", major(device), minor(device));
        let cgroup = Self { path, limit_file, limit_prefix };

        cgroup.set_read_limit(rate)?;
        Ok(cgroup)
    }

    /// Changes the read limit, in bytes per second.
    pub fn set_read_limit(&self, rate: u64) -> anyhow::Result<()> {
        let line = &self.limit_prefix;
        Ok(fs::write(self.path.join(self.limit_file), format!("{line}{rate}"))?)
    }

    /// A command prefix that runs a program in this cgroup.
    #[must_use]
    pub fn wrapper(&self) -> [String; 3] {
        let procs = self.path.join("cgroup.procs");
        ["sh", "-c", &format!("echo $$ > {} && exec \"$0\" \"$@\"", procs.display())].map(str::to_owned)
    }
}

impl Drop for IoCgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.path) {
            eprintln!("cannot remove {}: {error}", self.path.display());
        }
    }
}
