//! A file system that the bench mounts and unmounts.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use xtask::cmd;

/// Mount options of a tmpfs, as the agent sets them (`sys::tmpfs`).
pub(super) const TMPFS_OPTIONS: &str = "huge=within_size,size=60%,mode=755";

/// A mounted file system. Dropping it unmounts it.
pub(super) struct Mount(PathBuf);

impl Mount {
    /// Mounts a tmpfs with these options (tmpfs(5)).
    pub(super) fn tmpfs(at: PathBuf, options: &str) -> Result<Self> {
        fs::create_dir_all(&at)?;
        cmd::run_quietly(Command::new("mount").args(["-t", "tmpfs", "-o", options, "bench"]).arg(&at))?;
        Ok(Self(at))
    }

    /// Shows a folder at another path, read-only.
    pub(super) fn read_only(at: PathBuf, folder: &Path) -> Result<Self> {
        fs::create_dir_all(&at)?;
        cmd::run_quietly(Command::new("mount").args(["-o", "bind,ro"]).arg(folder).arg(&at))?;
        Ok(Self(at))
    }

    /// Mounts an empty overlayfs whose layers are in a folder.
    pub(super) fn overlay(at: PathBuf, layers: &Path) -> Result<Self> {
        for folder in [&at, &layers.join("lower"), &layers.join("upper"), &layers.join("work")] {
            fs::create_dir_all(folder)?;
        }
        let options = format!("lowerdir={0}/lower,upperdir={0}/upper,workdir={0}/work", layers.display());
        cmd::run_quietly(Command::new("mount").args(["-t", "overlay", "-o", &options, "bench"]).arg(&at))?;
        Ok(Self(at))
    }

    /// Mounts the file system in an image, through a loop device with direct I/O. Otherwise the image would take a second copy
    /// of each byte in the page cache, which costs memory and a processor that no disk needs.
    pub(super) fn image(at: PathBuf, image: &Path) -> Result<Self> {
        fs::create_dir_all(&at)?;
        cmd::run_quietly(Command::new("mount").args(["-o", "loop"]).arg(image).arg(&at))?;
        let mount = Self(at);
        let device =
            cmd::output(Command::new("findmnt").args(["--noheadings", "--output=SOURCE"]).arg(&mount.0))?;
        cmd::run_quietly(Command::new("losetup").args(["--direct-io=on", device.trim()]))?;
        Ok(mount)
    }

    /// Takes over a file system that another program has mounted.
    pub(super) fn adopt(at: PathBuf) -> Self {
        Self(at)
    }

    /// Mount point.
    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Err(error) = cmd::run_quietly(Command::new("umount").arg("--lazy").arg(&self.0)) {
            eprintln!("xtask: {} is still mounted: {error:#}", self.0.display());
        }
    }
}
