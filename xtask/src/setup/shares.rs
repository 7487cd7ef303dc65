//! Installs the servers of shared file systems, for a bench and a test.

use std::path::Path;

use anyhow::Result;

use super::{Dependency, install_packages, needs, programs};
use crate::cmd::find;

const SHARE_DEPENDENCIES: [Dependency; 2] = [
    needs("rclone", "rclone", "a copy to compare with"),
    needs("fusermount3", "fuse3", "mounts the emulated share"),
];

/// Installs what `bench --share` needs.
pub fn bench() -> Result<()> {
    programs(&SHARE_DEPENDENCIES)?;
    if Path::new("/usr/include/fuse3").exists() { Ok(()) } else { install_packages(&["libfuse3-dev"]) }
}

/// Installs the FUSE mounts of `bench --library`, but for rclone.
pub fn mounts() -> Result<()> {
    programs(&[
        needs("s3fs", "s3fs", "a mount to compare with"),
        needs("fusermount3", "fuse3", "mounts a bucket"),
    ])
}

/// Installs a server of NFS, for the tests `nfs::`.
pub(crate) fn nfs() -> Result<()> {
    if find("ganesha.nfsd").is_some() {
        Ok(())
    } else {
        install_packages(&["nfs-ganesha", "nfs-ganesha-vfs"])
    }
}
