//! Tests that need a disk of their own: loop devices with ext4, xfs and btrfs.

use std::fs;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crc_fast::{CrcAlgorithm, checksum};
use nix::fcntl::{FallocateFlags, fallocate};
use tempfile::TempDir;

use super::super::{DirConfig, Error, File, ModelFiles, StartOptions, Syncer, open};
use super::scratch::{
    B, BOOT, Mount, block_bytes, blocks, complete, fill_block, object, ready_blocks_are_right, version,
};
use ossc_base::{BlockIndex, FileId, Object};
use ossc_sys::pages::page_size;

/// A file system in an image file, mounted while this lives.
struct Disk {
    mounted: bool,
    dir: TempDir,
}

impl Disk {
    /// An empty file system.
    fn new(file_system: &str) -> Self {
        Self::new_in(Path::new("/dev/shm"), file_system, &[])
    }

    /// An empty file system whose image is below `parent`. xfs needs 300 MB, btrfs 110; the image is sparse.
    fn new_in(parent: &Path, file_system: &str, options: &[&str]) -> Self {
        let disk = Self { mounted: false, dir: tempfile::tempdir_in(parent).unwrap() };
        fs::File::create(disk.image()).unwrap().set_len(512 << 20).unwrap();
        run(Command::new(format!("mkfs.{file_system}")).arg("-q").args(options).arg(disk.image()));
        disk.mount("loop")
    }

    /// Replaces the file system, which has `model_files`, by what a power loss at this moment would leave of it.
    fn lose_power(self, file_system: &str, model_files: ModelFiles) -> Self {
        let copy = Self { mounted: false, dir: tempfile::tempdir_in("/dev/shm").unwrap() };
        run(Command::new("cp").arg("--sparse=always").args([self.image(), copy.image()]));
        drop((model_files, self));
        // The kernel may still be busy with the other file system of the same UUID.
        copy.mount(if file_system == "xfs" { "loop,nouuid" } else { "loop" })
    }

    fn mount(mut self, options: &str) -> Self {
        fs::create_dir(self.root()).unwrap();
        run(Command::new("mount").args(["-o", options]).args([self.image(), self.root()]));
        self.mounted = true;
        self
    }

    fn image(&self) -> PathBuf {
        self.dir.path().join("image")
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("root")
    }

    fn open(&self, object: &Object) -> ModelFiles {
        let config = DirConfig { model_dir: self.root().join("model"), block_size: None };
        ModelFiles::open_in_boot(&config, vec![object.clone()], BOOT).unwrap()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.mounted {
            // Lazily, so that a failed test with open files leaves no mount either.
            run(Command::new("umount").arg("--lazy").arg(self.root()));
        }
    }
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Unmounts a file system on which this test has no file open any more. The child of another test has copies of all
/// descriptors until its exec, so that the file system can be busy a little longer.
fn unmount(root: &Path) {
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut umount = Command::new("umount");
    umount.arg(root);
    while Instant::now() < deadline {
        if umount.output().unwrap().status.success() {
            return;
        }
    }
    run(&mut umount);
}

/// Whether a file has space for all its bytes.
fn is_allocated(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    let meta = path.metadata().unwrap();
    meta.blocks() * 512 >= meta.len()
}

#[test]
fn the_whole_life_of_a_file_on_each_file_system() {
    for file_system in ["ext4", "xfs", "btrfs"] {
        let disk = Disk::new(file_system);
        let old = blocks("d/a", 3);
        let model_files = disk.open(&old);
        model_files.publish(FileId(0)).unwrap();
        let path = model_files.files()[0].path().to_owned();
        assert!(is_allocated(&path), "{file_system}");
        fill_block(&model_files.files()[0], 1);
        model_files.close(|| ()).unwrap();
        drop(model_files);
        let model_files = disk.open(&old);
        assert_eq!(model_files.files()[0].ready().count(), 1, "{file_system}");
        model_files.publish(FileId(0)).unwrap();
        complete(&model_files.files()[0]);
        model_files.persist().unwrap();
        drop(model_files);
        let model_files = disk.open(&old);
        assert!(model_files.files()[0].is_complete(), "{file_system}");
        drop(model_files);
        let model_files = disk.open(&version(&old, "two"));
        model_files.publish(FileId(0)).unwrap();
        complete(&model_files.files()[0]);
        assert!(ready_blocks_are_right(&model_files.files()[0]));
        let modified = path.metadata().unwrap().modified().unwrap();
        assert_eq!(modified, old.modified, "{file_system}");
    }
}

#[test]
fn a_copy_of_the_disk_has_only_what_was_synced() {
    for file_system in ["ext4", "xfs", "btrfs"] {
        for synced in [false, true] {
            let disk = Disk::new(file_system);
            let object = blocks("a", 3);
            let model_files = disk.open(&object);
            model_files.publish(FileId(0)).unwrap();
            if synced {
                complete(&model_files.files()[0]);
                model_files.persist().unwrap();
            } else {
                fill_block(&model_files.files()[0], 0);
                model_files.persist().unwrap();
                // The names and ready files are on the disk, as they may be at any moment.
                run(Command::new("sync").arg("--file-system").arg(disk.root()));
                fill_block(&model_files.files()[0], 1);
            }
            let disk = disk.lose_power(file_system, model_files);
            let model_files = disk.open(&object);
            let file = &model_files.files()[0];
            assert_eq!((file.is_complete(), file.ready().is_full()), (synced, synced), "{file_system}");
            assert_eq!(file.path().exists(), synced, "{file_system}");
            assert!(synced || file.ready().count() == 0, "{file_system}");
            assert!(ready_blocks_are_right(file), "{file_system}");
        }
    }
}

/// A file system that shuts itself down after an error, and is mounted again from the same device in the same
/// boot, has lost what was not synced, while ready files and journal may have been written: no block counts.
#[test]
fn a_file_system_that_was_shut_down_and_mounted_again_has_only_what_was_synced() {
    for file_system in ["ext4", "xfs"] {
        for synced in [false, true] {
            let disk = Disk::new(file_system);
            let object = blocks("a", 3);
            let model_files = disk.open(&object);
            model_files.publish(FileId(0)).unwrap();
            if synced {
                complete(&model_files.files()[0]);
            } else {
                fill_block(&model_files.files()[0], 0);
            }
            model_files.persist().unwrap();
            let source = Command::new("findmnt").args(["-no", "SOURCE"]).arg(disk.root()).output().unwrap();
            let source = String::from_utf8(source.stdout).unwrap().trim().to_owned();
            // While it is open, the loop device keeps its backing file.
            let device = fs::File::open(&source).unwrap();
            // The journal of the file system is written; the pages of files are lost.
            run(Command::new("xfs_io").args(["-x", "-c", "shutdown -f"]).arg(disk.root()));
            drop(model_files);
            unmount(&disk.root());
            run(Command::new("mount").arg(&source).arg(disk.root()));
            let model_files = disk.open(&object);
            let file = &model_files.files()[0];
            assert_eq!((file.is_complete(), file.path().exists()), (synced, synced), "{file_system}");
            assert!(synced || file.ready().count() == 0, "{file_system}");
            assert!(ready_blocks_are_right(file), "{file_system}");
            drop(device);
        }
    }
}

/// A small disk whose image cannot grow once `fill_up` was called: writes to new blocks fail.
struct FailingDisk {
    disk: Disk,
    limit: Mount,
    _backing: TempDir,
}

impl FailingDisk {
    fn new() -> Self {
        let backing = tempfile::tempdir_in("/dev/shm").unwrap();
        let limit = Mount::new(backing.path().join("limit"), "size=256m");
        // Without a journal, so that only the data is hit.
        let disk = Disk::new_in(&limit.0, "ext4", &["-O", "^has_journal"]);
        Self { disk, limit, _backing: backing }
    }

    fn config(&self) -> DirConfig {
        DirConfig { model_dir: self.disk.root().join("model"), block_size: None }
    }

    fn sync(&self) {
        // Fails if a write has failed, which `ModelFiles` has to detect by itself.
        Command::new("sync").arg("--file-system").arg(self.disk.root()).output().unwrap();
    }

    fn fill_up(&self) {
        let full = fs::write(self.limit.0.join("filler"), vec![1; 256 << 20]).unwrap_err();
        assert_eq!(full.kind(), std::io::ErrorKind::StorageFull);
    }

    fn free_up(&self) {
        fs::remove_file(self.limit.0.join("filler")).unwrap();
    }
}

#[test]
fn bytes_that_the_disk_lost_are_not_complete() {
    // Both ways of syncing: a few files one by one, and many together.
    for files in [1u32, 100] {
        let failing = FailingDisk::new();
        let objects: Vec<Object> = (0..files).map(|n| object(&format!("{n:03}"), 1 << 20)).collect();
        let model_files = ModelFiles::open(&failing.config(), objects.clone()).unwrap();
        model_files.files().iter().for_each(|file| model_files.publish(file.id()).unwrap());
        model_files.files().iter().skip(1).for_each(|file| complete(file));
        failing.sync();
        failing.fill_up();

        let file = &model_files.files()[0];
        complete(file);
        let error = model_files.persist().unwrap_err();
        std::assert_matches!(&error, Error::Lost { path, .. } if path == file.path(), "{error}");
        assert!(!file.is_complete() && file.ready().count() == 0 && !file.path().exists());
        assert!(model_files.files()[1..].iter().all(|file| file.is_complete() && file.path().exists()));
        drop(model_files);
        failing.free_up();
        let model_files = ModelFiles::open(&failing.config(), objects).unwrap();
        assert_eq!(model_files.files()[0].ready().count(), 0);
        assert_eq!(model_files.report().complete.files, files - 1);
    }
}

#[test]
fn bytes_that_the_disk_lost_are_not_ready() {
    for (finalized, killed) in [(false, false), (false, true), (true, true)] {
        let failing = FailingDisk::new();
        let objects = [object("a", 1 << 20)];
        let mut model_files = ModelFiles::open(&failing.config(), objects.to_vec()).unwrap();
        model_files.publish(FileId(0)).unwrap();
        failing.sync();
        failing.fill_up();
        fill_block(&model_files.files()[0], 0);
        if finalized {
            model_files.files()[0].finalize().unwrap();
        } else {
            model_files
                .persist()
                .unwrap_or_else(|error| std::assert_matches!(error, Error::Lost { .. }, "{error}"));
        }
        failing.sync();
        if killed {
            drop(model_files);
            model_files = ModelFiles::open(&failing.config(), objects.to_vec()).unwrap();
        } else {
            drop(model_files.persist());
        }
        let file = &model_files.files()[0];
        assert!(
            !file.is_complete() && file.ready().count() == 0 && !file.path().exists(),
            "{finalized} {killed}"
        );
    }
}

/// Writes and commits a block as a thread does that finds the file busy. Returns false if the mapping did not take it.
fn overflow_block(file: &File, block: u32) -> bool {
    let bytes = block_bytes(file, block);
    let was_written = file.write_overflow(u64::from(block) * B, &bytes);
    if was_written {
        file.commit(BlockIndex(block), checksum(CrcAlgorithm::Crc64Xz, &bytes));
    }
    was_written
}

/// Whether the first overflow of a file on ext4 or XFS goes through the mapping, which does not depend on large folios.
fn maps_overflow() -> bool {
    page_size() == 4096
}

#[test]
fn overflow_during_writeback_survives_a_power_loss() {
    const BLOCKS: u32 = 48;

    for file_system in ["ext4", "xfs", "btrfs"] {
        let disk = Disk::new(file_system);
        let object = blocks("a", BLOCKS.into());
        let model_files = disk.open(&object);
        model_files.publish(FileId(0)).unwrap();
        let file = &model_files.files()[0];

        assert_eq!(overflow_block(file, 0), maps_overflow() && file_system != "btrfs", "{file_system}");
        assert_eq!(file.path().metadata().unwrap().modified().unwrap(), object.modified, "{file_system}");

        // One thread writes the file back all the time, while two others fill it.
        let is_filled = AtomicBool::new(false);
        let fill_every_other = |first: u32| {
            for block in (first..BLOCKS).step_by(2) {
                if !overflow_block(file, block) {
                    fill_block(file, block);
                }
            }
        };
        thread::scope(|scope| {
            scope.spawn(|| {
                while !is_filled.load(Ordering::Relaxed) {
                    file.open().unwrap().sync_data().unwrap();
                }
            });
            let writers = [0, 1].map(|first| scope.spawn(move || fill_every_other(first)));
            let outcomes = writers.map(thread::ScopedJoinHandle::join);
            is_filled.store(true, Ordering::Relaxed);
            assert!(outcomes.iter().all(Result::is_ok), "{file_system}");
        });
        complete(file);
        model_files.persist().unwrap();

        let disk = disk.lose_power(file_system, model_files);
        let model_files = disk.open(&object);
        let file = &model_files.files()[0];
        assert!(file.is_complete() && ready_blocks_are_right(file), "{file_system}");
    }
}

#[test]
fn overflow_leaves_a_full_disk_and_a_shortened_file_to_pwrite() {
    for file_system in ["ext4", "xfs"] {
        let disk = Disk::new(file_system);
        let config = DirConfig { model_dir: disk.root().join("model"), block_size: None };
        let model_files = ModelFiles::open(&config, vec![blocks("full", 3), blocks("short", 3)]).unwrap();
        let [full, short] = model_files.files() else { panic!("there are two files") };

        short.open().unwrap().set_len(B + B / 2).unwrap();
        assert!(!overflow_block(short, 1), "{file_system}");
        fill_block(short, 1);
        assert!(ready_blocks_are_right(short), "{file_system}");

        // The file loses its reserved space, as if the file system could not reserve any, and other files take it.
        let punch = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        fallocate(full.open().unwrap().as_fd(), punch, 0, i64::try_from(3 * B).unwrap()).unwrap();
        let filler = fs::File::create(disk.root().join("filler")).unwrap();
        let mut filled = 0;
        while fallocate(&filler, FallocateFlags::empty(), filled, 256 << 10).is_ok() {
            filled += 256 << 10;
        }

        assert!(!overflow_block(full, 0), "{file_system}");
        let error = full.write_at(0, &block_bytes(full, 0)).unwrap_err();
        let is_full = |source: &std::io::Error| source.kind() == std::io::ErrorKind::StorageFull;
        std::assert_matches!(&error, Error::Write { source, .. } if is_full(source), "{file_system}: {error}");
    }
}

#[test]
fn overflow_that_the_disk_lost_is_not_complete() {
    let failing = FailingDisk::new();
    let model_files = ModelFiles::open(&failing.config(), vec![object("a", B)]).unwrap();
    model_files.publish(FileId(0)).unwrap();
    failing.sync();
    failing.fill_up();

    let file = &model_files.files()[0];
    assert_eq!(overflow_block(file, 0), maps_overflow());
    complete(file);

    let error = model_files.persist().unwrap_err();
    std::assert_matches!(error, Error::Lost { .. }, "{error}");
    assert!(!file.is_complete() && file.ready().count() == 0 && !file.path().exists());
}

#[test]
fn a_name_survives_a_power_loss_only_with_its_bytes() {
    for file_system in ["ext4", "xfs"] {
        for skips_sync in [false, true] {
            let disk = Disk::new(file_system);
            let config = DirConfig { model_dir: disk.root().join("model"), block_size: None };
            let options = StartOptions { skips_sync, ..StartOptions::default() };
            let model_files = open::open(&config, vec![blocks("a", 3)], options, BOOT).unwrap();
            let file = &model_files.files()[0];

            complete(file);
            let bytes: Vec<u8> = (0..3).flat_map(|block| block_bytes(file, block)).collect();
            model_files.publish(FileId(0)).unwrap();
            model_files.sync_folders().unwrap();

            let disk = disk.lose_power(file_system, model_files);
            let has_bytes = fs::read(disk.root().join("model/a")).unwrap() == bytes;
            assert_eq!(has_bytes, !skips_sync, "{file_system}");
        }
    }
}

#[test]
fn the_syncer_stores_each_file_while_others_are_incomplete() {
    let disk = Disk::new("ext4");
    let config = DirConfig { model_dir: disk.root().join("model"), block_size: None };
    let objects = vec![blocks("a", 3), blocks("b", 3)];
    let model_files = Arc::new(ModelFiles::open_in_boot(&config, objects, BOOT).unwrap());
    let (reports, synced) = mpsc::channel();
    let syncer = Syncer::start(&model_files, move |report| reports.send(report).unwrap()).unwrap();

    for file in model_files.files() {
        assert!(!model_files.is_stored());
        complete(file);
        syncer.wake();
        synced.recv().unwrap().unwrap();
        assert!(!file.is_unsynced());
    }
    assert!(model_files.is_stored());
}
