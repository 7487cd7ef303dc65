//! Tests that what each release has stored opens whole, without a fetch.
//!
//! `releases/stored.md` has two sessions for each case. A release has run the first one, and today's program runs the
//! second one on what that has left. Records name inodes and birth times, which no archive keeps, so each release has a
//! compressed image of its disk in `releases/`, with a folder for each case.
//!
//! `cargo xtask record VERSION` writes the image of a release.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, io};

use anyhow::{Context, bail, ensure};
use e2e::agent::Build;
use e2e::scratch::{FileSystem, Scratch, run};

use crate::MIB;
use crate::contracts::machine::Machine;
use crate::contracts::transcript::Case;
use crate::contracts::{self, session};

/// Environment variable with the version whose image is recorded.
const RECORDED_VERSION: &str = "OSSC_TEST_RECORDED_VERSION";
/// Environment variable with the agent of that version.
const RECORDED_AGENT: &str = "OSSC_TEST_RECORDED_AGENT";
const IMAGE_SUFFIX: &str = ".ext4.zst";
/// Leaves more than the fifth of the disk that the CSI driver keeps free.
const IMAGE_BYTES: u64 = 256 * MIB;

#[test]
fn what_each_release_has_stored_opens_without_a_fetch_slow() -> anyhow::Result<()> {
    let mut versions = Vec::new();
    for entry in fs::read_dir(folder())? {
        versions.extend(entry?.file_name().to_string_lossy().strip_suffix(IMAGE_SUFFIX).map(str::to_owned));
    }
    versions.sort();
    ensure!(!versions.is_empty(), "there is no image");

    let mut errors = Vec::new();
    for version in versions {
        println!("the image of {version}:");
        if let Err(error) = open(&image_of(&version), &version) {
            errors.push(format!("{version}: {error:#}"));
        }
    }
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Keeps the page fit for the next release. `cargo xtask record` runs this test with a release in place of today's
/// program.
#[test]
fn a_new_recording_opens_slow() -> anyhow::Result<()> {
    let scratch = Scratch::directory()?;
    let (version, agent, image) = match (env::var(RECORDED_VERSION), env::var_os(RECORDED_AGENT)) {
        (Ok(version), Some(agent)) => (version.clone(), PathBuf::from(agent), image_of(&version)),
        _ => (env!("CARGO_PKG_VERSION").to_owned(), Build::UnderTest.binary()?, scratch.path().join("image")),
    };

    record(&agent, &version, &image)?;
    open(&image, &version)
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/updates/releases")
}

fn image_of(version: &str) -> PathBuf {
    folder().join(format!("{version}{IMAGE_SUFFIX}"))
}

/// The two sessions of the cases that a release has.
#[derive(Default)]
struct Sessions {
    storing: Vec<Case>,
    opening: Vec<Case>,
}

impl Sessions {
    fn of(version: &str) -> anyhow::Result<Self> {
        let mut blocks = contracts::read_page(&folder().join("stored.md"))?.into_iter();
        let mut sessions = Self::default();

        while let Some(storing) = blocks.next() {
            let Some(opening) = blocks.next().filter(|opening| opening.title == storing.title) else {
                bail!("the case `{storing}` needs two blocks");
            };
            let since = storing.section.strip_prefix("Since ").context("a section names no release")?;

            if numbers(since)? <= numbers(version)? {
                sessions.storing.push(storing);
                sessions.opening.push(opening);
            }
        }
        Ok(sessions)
    }
}

fn numbers(version: &str) -> anyhow::Result<Vec<u32>> {
    let numbers: Result<_, _> = version.split('.').map(str::parse).collect();
    numbers.with_context(|| format!("`{version}` is no version"))
}

/// Lets an agent store each case on a new disk, and compresses that disk into `compressed`.
fn record(agent: &Path, version: &str, compressed: &Path) -> anyhow::Result<()> {
    let scratch = Scratch::directory()?;
    let image = scratch.path().join("disk");
    File::create(&image)?.set_len(IMAGE_BYTES)?;
    // Blocks and inodes have the sizes of a large disk. A journal would only add bytes.
    run(Command::new("mkfs.ext4").args(["-q", "-b4096", "-I256", "-N4096", "-O^has_journal"]).arg(&image))?;

    let disk = Scratch::from_image(&image, FileSystem::Ext4)?;
    contracts::check(&Sessions::of(version)?.storing, |case| {
        let folder = disk.path().join(&case.title);
        fs::create_dir(&folder)?;
        session::play(&Machine::with_disk(agent, &folder)?, case)
    })?;

    // Each release installs its own preloaded library, which would be most of the image.
    let finish = "rm -rf */*/.cache/ossc/lib; sync -f .; fstrim .; mount -o remount,ro .";
    run(Command::new("sh").args(["-ec", finish]).current_dir(disk.path()))?;

    let mut encoder = zstd::Encoder::new(File::create(compressed)?, zstd::DEFAULT_COMPRESSION_LEVEL)?;
    io::copy(&mut File::open(&image)?, &mut encoder)?;
    encoder.finish()?;
    Ok(())
}

/// Lets today's program open each case on a copy of the disk in `compressed`.
fn open(compressed: &Path, version: &str) -> anyhow::Result<()> {
    let scratch = Scratch::directory()?;
    let image = scratch.path().join("disk");
    unpack(compressed, &image).with_context(|| format!("unpack {}", compressed.display()))?;

    let disk = Scratch::from_image(&image, FileSystem::Ext4)?;
    let agent = Build::UnderTest.binary()?;
    contracts::check(&Sessions::of(version)?.opening, |case| {
        let folder = disk.path().join(&case.title);
        ensure!(folder.is_dir(), "the image lacks this case; run `cargo xtask record {version}`");
        session::play(&Machine::with_disk(&agent, &folder)?, case)
    })
}

/// Writes the image as a sparse file.
fn unpack(compressed: &Path, image: &Path) -> anyhow::Result<()> {
    let mut decoder = zstd::Decoder::new(File::open(compressed)?)?;
    let image = File::create(image)?;
    image.set_len(IMAGE_BYTES)?;

    let zeros = vec![0; 64 << 10];
    let mut chunk = zeros.clone();
    for offset in (0..IMAGE_BYTES).step_by(chunk.len()) {
        decoder.read_exact(&mut chunk)?;
        if chunk != zeros {
            image.write_all_at(&chunk, offset)?;
        }
    }
    Ok(())
}
