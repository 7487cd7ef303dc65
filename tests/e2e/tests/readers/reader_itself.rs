//! Tests of the test reader, which checks the bytes in most other tests. Its own results therefore have to be reliable:
//! every kind of read accepts correct files and reports a hole, on every file system.
//!
//! No agent takes part.

use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use e2e::content::{Content, Target};
use e2e::reader::{KINDS, Outcome, SAFETENSORS};
use e2e::scratch::{FileSystem, Scratch};

use crate::reader_command;

/// Not a multiple of the page size, so that every kind meets a short last page.
const SIZE: usize = (3 << 20) + 1234;
const LIMIT: Duration = Duration::from_secs(60);
const SEED: u64 = 5;

/// Writes the expected bytes, except those in `hole`.
fn write_synthetic(path: &Path, hole: Range<usize>) -> anyhow::Result<()> {
    let file = File::create(path).context("create the file")?;
    file.set_len(SIZE as u64)?;
    for range in [0..hole.start, hole.end..SIZE] {
        let mut bytes = vec![0; range.len()];
        Content::Synthetic(SEED).fill(range.start as u64, &mut bytes)?;
        file.write_all_at(&bytes, range.start as u64)?;
    }
    Ok(())
}

fn check_all_kinds(file_system: FileSystem) -> anyhow::Result<()> {
    let scratch = Scratch::mounted(file_system, 320 << 20)?;
    let directory = scratch.path();
    write_synthetic(&directory.join("right"), 0..0)?;
    // One page is missing. Each kind of reader reads this page.
    let hole = 2 << 20;
    write_synthetic(&directory.join("hole"), hole..hole + 4096)?;
    let right = Target::new(directory.join("right"), Content::Synthetic(SEED));
    let holed = Target::new(directory.join("hole"), Content::Synthetic(SEED));
    let missing = Target::new(directory.join("missing"), Content::Synthetic(SEED));
    for kind in KINDS {
        let reading = reader_command(kind, directory).threads(2);
        let outcome = reading.clone().ops(20).run([&right], LIMIT)?;
        assert_eq!(outcome, Outcome::Correct, "{kind}");
        if kind == "preadv2-nowait" {
            // This kind only reads cached pages, and a page of a hole is not cached before its first read.
            reading.clone().ops(1).range(hole as u64, 4096).run([&holed], LIMIT)?;
            std::fs::read(holed.path())?;
        }
        let outcome = reading.clone().ops(1).range(hole as u64 - 10, 4096).run([&holed], LIMIT)?;
        std::assert_matches!(outcome, Outcome::WrongByte(_), "{kind}: {outcome:?}");
        let outcome = reading.ops(1).run([&missing], LIMIT)?;
        std::assert_matches!(outcome, Outcome::Errno(_), "{kind}: {outcome:?}");
    }
    Ok(())
}

#[test]
fn test_reader_detects_wrong_bytes_on_ext4_slow() -> anyhow::Result<()> {
    check_all_kinds(FileSystem::Ext4)
}

#[test]
fn test_reader_detects_wrong_bytes_on_xfs_slow() -> anyhow::Result<()> {
    check_all_kinds(FileSystem::Xfs)
}

#[test]
fn test_reader_detects_wrong_bytes_on_btrfs_slow() -> anyhow::Result<()> {
    check_all_kinds(FileSystem::Btrfs)
}

#[test]
fn test_reader_detects_wrong_bytes_on_tmpfs_slow() -> anyhow::Result<()> {
    check_all_kinds(FileSystem::Tmpfs)
}

#[test]
fn test_reader_ignores_errnos_only_on_request() -> anyhow::Result<()> {
    let scratch = Scratch::directory()?;
    let missing = Target::new(scratch.path().join("missing"), Content::Synthetic(SEED));
    let reading = reader_command("pread", scratch.path());
    std::assert_matches!(reading.run([&missing], LIMIT)?, Outcome::Errno(text) if text.contains("ENOENT"));
    assert_eq!(reading.ignore_errnos().run([&missing], LIMIT)?, Outcome::Correct);
    Ok(())
}

#[test]
fn test_reader_detects_wrong_safetensors() -> anyhow::Result<()> {
    let scratch = Scratch::directory()?;
    let (reference, copy) = (scratch.path().join("reference"), scratch.path().join("copy"));
    let header = br#"{"a":{"dtype":"U8","shape":[4096],"data_offsets":[0,4096]}}"#;
    let mut file = File::create(&reference)?;
    file.write_all(&(header.len() as u64).to_le_bytes())?;
    file.write_all(header)?;
    file.write_all(&[7; 4096])?;
    std::fs::copy(&reference, &copy)?;
    let target = Target::new(copy.clone(), Content::File(reference));
    let reading = reader_command(SAFETENSORS, scratch.path()).ops(2);
    assert_eq!(reading.run([&target], LIMIT)?, Outcome::Correct);
    File::options().write(true).open(&copy)?.write_all_at(&[0], 8 + header.len() as u64 + 100)?;
    std::assert_matches!(reading.run([&target], LIMIT)?, Outcome::WrongByte(_));
    Ok(())
}
