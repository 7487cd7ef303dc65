//! A cgroup whose processes read slowly from one disk.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use nix::sys::stat::{major, minor};

/// A new cgroup, which is removed when the handle is dropped.
pub struct IoCgroup(PathBuf);

impl IoCgroup {
    /// Limits the reads from the disk of `folder` to so many bytes per second (blkio-controller.rst, cgroup-v2.rst).
    pub fn with_read_limit(folder: &Path, rate: u64) -> anyhow::Result<Self> {
        let (root, device) = (Path::new("/sys/fs/cgroup"), folder.metadata()?.dev());
        let (parent, file, key) = if root.join("blkio").is_dir() {
            (root.join("blkio"), "blkio.throttle.read_bps_device", "")
        } else {
            fs::write(root.join("cgroup.subtree_control"), "+io").context("the io controller")?;
            (root.to_owned(), "io.max", "rbps=")
        };
        let cgroup = Self(parent.join(format!("ossc-e2e-io-{}", std::process::id())));
        fs::create_dir(&cgroup.0).with_context(|| format!("make {}", cgroup.0.display()))?;
        fs::write(cgroup.0.join(file), format!("{}:{} {key}{rate}", major(device), minor(device)))?;
        Ok(cgroup)
    }

    /// Words that start a program in this cgroup when they stand before its name.
    #[must_use]
    pub fn wrapper(&self) -> [String; 3] {
        let procs = self.0.join("cgroup.procs");
        ["sh", "-c", &format!("echo $$ > {} && exec \"$0\" \"$@\"", procs.display())].map(str::to_owned)
    }
}

impl Drop for IoCgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.0) {
            eprintln!("cannot remove {}: {error}", self.0.display());
        }
    }
}
