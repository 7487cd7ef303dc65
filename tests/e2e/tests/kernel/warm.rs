//! Tests that `ossc-agent warm` reads a file from a disk into the page cache. Kernels differ in how they read ahead.

use std::process::Command;

use anyhow::ensure;
use e2e::agent::Build;
use e2e::page_cache::{cached_bytes, drop_cache};
use e2e::scratch::{FileSystem, Scratch};

/// Size of the file: several requests to the disk, and an incomplete page.
const FILE_BYTES: usize = (16 << 20) + 1234;
/// Size of the disk.
const DISK_BYTES: u64 = 64 << 20;

#[test]
fn a_file_is_read_into_the_page_cache() -> anyhow::Result<()> {
    let disk = Scratch::mounted(FileSystem::Ext4, DISK_BYTES)?;
    let file = disk.path().join("model.bin");
    std::fs::write(&file, vec![7; FILE_BYTES])?;
    drop_cache(&file)?;
    let before = cached_bytes(&file)?;
    let output = Command::new(Build::UnderTest.binary()?).arg("warm").arg(&file).output()?;
    ensure!(output.status.success(), "{output:?}");
    // The kernel may evict some pages at any time, such as for DAMON.
    let (half, after) = (FILE_BYTES as u64 / 2, cached_bytes(&file)?);
    ensure!(before < half && after > half, "{before} bytes were cached before, and {after} afterwards");
    Ok(())
}
