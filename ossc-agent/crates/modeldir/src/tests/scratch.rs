//! Fixtures for the tests of `ModelFiles`. They provide model directories, objects to lay out, and functions that show
//! what is on disk.

use std::collections::BTreeSet;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crc_fast::{CrcAlgorithm, checksum};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use tempfile::TempDir;

use super::super::{DirConfig, Error, File, Location, ModelFiles, StartOptions, open};
use ossc_base::{BlockIndex, BlockSize, ByteRange, ETag, Object};

pub(super) const B: u64 = 2 << 20;
pub(super) const BOOT: &str = "this boot";

/// Which kind of file system a test is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The disk file system of the test binary.
    Disk,
    /// /dev/shm.
    Tmpfs,
}

pub(super) const KINDS: [Kind; 2] = [Kind::Disk, Kind::Tmpfs];

/// A model directory that is removed after the test.
pub(super) struct Scratch {
    outer: TempDir,
    pub(super) config: DirConfig,
}

impl Scratch {
    pub(super) fn new(kind: Kind) -> Self {
        let outer = match kind {
            Kind::Disk => {
                let exe = std::env::current_exe().unwrap();
                tempfile::tempdir_in(exe.parent().unwrap()).unwrap()
            }
            Kind::Tmpfs => tempfile::tempdir_in("/dev/shm").unwrap(),
        };
        let model_dir = outer.path().join("model");
        Self { outer, config: DirConfig { model_dir, block_size: None } }
    }

    pub(super) fn outer(&self) -> &Path {
        self.outer.path()
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.config.model_dir.join(name)
    }

    pub(super) fn open(&self, objects: &[Object]) -> ModelFiles {
        self.open_in(BOOT, objects)
    }

    pub(super) fn open_in(&self, boot_id: &str, objects: &[Object]) -> ModelFiles {
        self.try_open(boot_id, objects).unwrap()
    }

    pub(super) fn try_open(&self, boot_id: &str, objects: &[Object]) -> Result<ModelFiles, Error> {
        ModelFiles::open_in_boot(&self.config, objects.to_vec(), boot_id)
    }

    /// Opens `ModelFiles` for a listing of the whole folder, so that the files which it lacks are removed.
    pub(super) fn open_folder(&self, listed: &[Object], excluded: &[Object]) -> ModelFiles {
        let locations = vec![location("one", "models/q/")];
        let start = StartOptions { locations, excluded: excluded.to_vec(), ..StartOptions::default() };
        open::open(&self.config, listed.to_vec(), start, BOOT).unwrap()
    }

    /// Opens `ModelFiles` with files that a keeper held.
    pub(super) fn open_inherited(&self, objects: &[Object], held: Vec<OwnedFd>) -> ModelFiles {
        let start = StartOptions { inherited: held, ..StartOptions::default() };
        open::open(&self.config, objects.to_vec(), start, BOOT).unwrap()
    }

    /// Every path below the outer directory, relative, and what regular files contain if they are short.
    pub(super) fn listing(&self) -> BTreeSet<(PathBuf, Vec<u8>)> {
        let mut found = BTreeSet::new();
        let mut todo = vec![self.outer.path().to_owned()];
        while let Some(dir) = todo.pop() {
            for entry in fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                let meta = path.symlink_metadata().unwrap();
                if meta.is_dir() {
                    todo.push(path.clone());
                }
                let short = meta.is_file() && meta.len() < 4096;
                let contents = if short { fs::read(&path).unwrap() } else { Vec::new() };
                found.insert((path.strip_prefix(self.outer.path()).unwrap().to_owned(), contents));
            }
        }
        found
    }
}

/// A small tmpfs of its own.
pub(super) struct Mount(pub(super) PathBuf);

impl Mount {
    pub(super) fn new(path: PathBuf, options: &str) -> Self {
        fs::create_dir_all(&path).unwrap();
        mount(Some("tmpfs"), &path, Some("tmpfs"), MsFlags::empty(), Some(options)).unwrap();
        Self(path)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        umount2(&self.0, MntFlags::MNT_DETACH).unwrap();
    }
}

pub(super) fn location(bucket: &str, prefix: &str) -> Location {
    let url = format!("oss://{bucket}/{}", prefix.trim_end_matches('/'));
    Location {
        bucket: bucket.to_owned(),
        prefix: prefix.to_owned(),
        url,
        endpoint: String::new(),
        needs_url: false,
    }
}

pub(super) fn object(name: &str, size: u64) -> Object {
    Object {
        key: format!("models/q/{name}"),
        name: name.to_owned(),
        size,
        etag: ETag::new("one"),
        modified: SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000),
        digest: None,
        polynomial: ossc_base::Polynomial::Xz,
        source: ossc_base::SourceId::default(),
    }
}

/// The right bytes of a block: its number, then a letter that depends on its file's name and version.
pub(super) fn block_bytes(file: &File, block: u32) -> Vec<u8> {
    let range = file.layout().range_of(BlockIndex(block));
    let letter = file.object().name.as_bytes()[0].wrapping_add(file.object().etag.as_str().as_bytes()[1]);
    let mut bytes = vec![letter; usize::try_from(range.len()).unwrap()];
    bytes[0] = u8::try_from(block % 251).unwrap();
    bytes
}

/// Writes a block's right bytes and commits it.
pub(super) fn fill_block(file: &File, block: u32) {
    let bytes = block_bytes(file, block);
    let range = file.layout().range_of(BlockIndex(block));
    file.write_at(range.start(), &bytes).unwrap();
    file.commit(BlockIndex(block), checksum(CrcAlgorithm::Crc64Xz, &bytes));
}

/// Writes and commits every missing block.
pub(super) fn fill(file: &File) {
    while let Some(block) = file.ready().first_missing(0) {
        fill_block(file, block);
    }
}

/// Fills and finalizes a file, and writes its ready file, as the fetcher does.
pub(super) fn complete(file: &File) {
    fill(file);
    file.finalize().unwrap();
    file.flush_record().unwrap();
}

/// A model directory in which these files are complete.
pub(super) fn loaded(kind: Kind, objects: &[Object]) -> Scratch {
    let scratch = Scratch::new(kind);
    let model_files = scratch.open(objects);
    model_files.publish_all().unwrap();
    model_files.files().iter().for_each(|file| complete(file));
    model_files.close(|| ()).unwrap();
    scratch
}

/// Whether every ready block has its right bytes.
pub(super) fn ready_blocks_are_right(file: &File) -> bool {
    (0..file.layout().block_count()).filter(|block| file.ready().is_ready(BlockIndex(*block))).all(|block| {
        let mut found = vec![0; block_bytes(file, block).len()];
        let start = file.layout().range_of(BlockIndex(block)).start();
        file.read_at(start, &mut found).unwrap() == found.len() && found == block_bytes(file, block)
    })
}

pub(super) fn whole(file: &File) -> ByteRange {
    ByteRange::new(0, file.object().size)
}

/// An object of this many blocks of the smallest size.
pub(super) fn blocks(name: &str, blocks: u64) -> Object {
    object(name, blocks * BlockSize::MIN_AUTOMATIC.bytes() - 5)
}

/// The same object at another version.
pub(super) fn version(object: &Object, etag: &str) -> Object {
    Object { etag: ETag::new(etag), ..object.clone() }
}

impl ModelFiles {
    /// `open` with a given boot id, which simulates a reboot.
    pub(super) fn open_in_boot(
        config: &DirConfig,
        objects: Vec<Object>,
        boot_id: &str,
    ) -> Result<Self, Error> {
        open::open(config, objects, StartOptions::default(), boot_id)
    }

    /// The end of a load: hides every incomplete file, calls `on_hidden`, then persists.
    pub(super) fn close(&self, on_hidden: impl FnOnce()) -> Result<(), Error> {
        let outcome = self.hide_incomplete();
        on_hidden();
        outcome.and(self.persist())
    }
}
