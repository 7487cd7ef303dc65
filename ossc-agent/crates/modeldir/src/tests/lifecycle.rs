//! Tests of a load through crashes, restarts and reboots to completion and replacement.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, symlink};
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::super::model_files::MAX_SINGLE_SYNCS;
use super::super::{
    Error, FileCount, FinalizeOutcome, ModelFiles, OpenReport, hide_incomplete, recorded_objects,
};
use super::scratch::{
    B, BOOT, KINDS, Kind, Scratch, blocks, complete, fill, fill_block, loaded, object,
    ready_blocks_are_right, version, whole,
};
use ossc_base::{BlockIndex, BlockSize, ByteRange, FileId};

#[test]
fn files_are_hidden_until_published_and_right_from_then_on() {
    for kind in KINDS {
        let scratch = Scratch::new(kind);
        let objects = [object("sub/дир/a b+c.gguf", 3 * B + 7), object("empty", 0), object("dir/", 0)];
        let model_files = scratch.open(&objects);
        let names: Vec<_> = model_files.files().iter().map(|f| f.object().name.as_str()).collect();
        assert_eq!(names, ["empty", "sub/дир/a b+c.gguf"]);
        assert!(scratch.path("dir").is_dir());
        let (empty, file) = (&model_files.files()[0], &model_files.files()[1]);
        assert!(empty.is_complete() && empty.ready().covers(whole(empty)));
        assert!(!file.is_complete() && !file.path().exists());

        model_files.publish(FileId(0)).unwrap();
        model_files.publish(FileId(1)).unwrap();
        model_files.publish(FileId(1)).unwrap();
        for file in model_files.files() {
            let meta = file.path().metadata().unwrap();
            assert_eq!(meta.len(), file.object().size);
            assert_eq!(meta.mode() & 0o7777, 0o444);
            assert_eq!(meta.modified().unwrap(), file.object().modified);
            assert_eq!((meta.dev(), meta.ino()), (file.inode().dev, file.inode().ino));
            let allocated = if kind == Kind::Disk { file.object().size.next_multiple_of(4096) } else { 0 };
            assert_eq!(meta.blocks() * 512, allocated, "{kind:?}");
        }
        assert_eq!(scratch.path("sub/дир").metadata().unwrap().mode() & 0o7777, 0o755);
        assert_eq!(scratch.path(".ossc").metadata().unwrap().mode() & 0o7777, 0o700);

        complete(file);
        assert_eq!(file.path().metadata().unwrap().modified().unwrap(), file.object().modified);
        assert_eq!(fs::read(file.path()).unwrap().len() as u64, file.object().size);
        assert!(ready_blocks_are_right(file));
    }
}

#[test]
fn a_complete_file_is_used_again_without_io() {
    for kind in KINDS {
        let scratch = Scratch::new(kind);
        let objects = [blocks("a", 3), object("z", 0)];
        let model_files = scratch.open(&objects);
        model_files.publish(FileId(0)).unwrap();
        model_files.publish(FileId(1)).unwrap();
        complete(&model_files.files()[0]);
        let inode = model_files.files()[0].inode();
        // Killed: neither `persist` nor `close` is called.
        drop(model_files);
        assert!(scratch.path("a").exists());
        let model_files = scratch.open(&objects);
        let file = &model_files.files()[0];
        assert!(file.is_complete() && file.ready().is_full() && file.path().exists());
        assert_eq!((file.inode(), file.finalize().unwrap()), (inode, FinalizeOutcome::Unverified));
        let complete = FileCount { files: 2, bytes: objects[0].size };
        assert_eq!(*model_files.report(), OpenReport { complete, ..OpenReport::default() });
        model_files.close(|| ()).unwrap();
        assert!(file.path().exists());
        drop(model_files);
        assert_eq!(recorded_objects(&scratch.config.model_dir).unwrap(), objects);
        // The same version uploaded again: only the time changes.
        let mut again = objects.to_vec();
        again[0].modified += std::time::Duration::from_secs(60);
        for _ in 0..2 {
            let model_files = scratch.open(&again);
            assert!(model_files.files()[0].is_complete());
            assert_eq!(scratch.path("a").metadata().unwrap().modified().unwrap(), again[0].modified);
        }
    }
}

#[test]
fn a_complete_file_keeps_its_block_size_and_an_incomplete_one_starts_again() {
    let mut scratch = Scratch::new(Kind::Tmpfs);
    let objects = [blocks("a", 3), blocks("b", 3)];
    let model_files = scratch.open(&objects);
    complete(&model_files.files()[0]);
    fill_block(&model_files.files()[1], 1);
    model_files.close(|| ()).unwrap();
    drop(model_files);
    scratch.config.block_size = Some(BlockSize::MAX);
    let model_files = scratch.open(&objects);
    assert!(model_files.files()[0].is_complete());
    assert_eq!(model_files.files()[0].layout().block_size(), BlockSize::MIN_AUTOMATIC);
    assert_eq!(model_files.files()[1].layout().block_size(), BlockSize::MAX);
    assert_eq!(model_files.files()[1].ready().count(), 0);
}

#[test]
fn of_a_complete_file_only_its_ready_file_is_kept() {
    for kind in KINDS {
        let scratch = Scratch::new(kind);
        let objects = [blocks("a", 3)];
        let kept = || fs::read_dir(scratch.path(".ossc/ready")).unwrap().count();
        let model_files = scratch.open(&objects);
        for block in 0..2 {
            fill_block(&model_files.files()[0], block);
            model_files.persist().unwrap();
        }
        complete(&model_files.files()[0]);
        assert!(kept() > 1, "completing a file frees nothing: that may wait for the disk");
        // Killed before it could remove the temporary files.
        drop(model_files);
        let model_files = scratch.open(&objects);
        model_files.persist().unwrap();
        assert_eq!(kept(), 1, "{kind:?}");
        assert_eq!(recorded_objects(&scratch.config.model_dir).unwrap(), objects);
    }
}

#[test]
fn only_in_memory_the_record_of_a_completion_removes_the_temporary_files() {
    for kind in KINDS {
        let scratch = Scratch::new(kind);
        let objects = [blocks("a", 3)];
        let model_files = scratch.open(&objects);
        complete(&model_files.files()[0]);
        model_files.files()[0].record_completion().unwrap();
        let kept = fs::read_dir(scratch.path(".ossc/ready")).unwrap().count();
        assert_eq!(kept == 1, matches!(kind, Kind::Tmpfs), "{kind:?}: {kept}");
        assert_eq!(recorded_objects(&scratch.config.model_dir).unwrap(), objects);
    }
}

#[test]
fn a_failed_removal_of_temporary_files_is_repeated() {
    let scratch = Scratch::new(Kind::Tmpfs);
    let model_files = scratch.open(&[blocks("a", 3)]);
    let file = &model_files.files()[0];
    complete(file);
    let record = fs::read_dir(scratch.path(".ossc/ready")).unwrap().next().unwrap().unwrap().path();
    let obstacle = record.with_extension("compared");
    fs::create_dir(&obstacle).unwrap();
    assert!(file.persist().is_err() && file.persist().is_err());
    fs::remove_dir(obstacle).unwrap();
    file.persist().unwrap();
}

#[test]
fn an_incomplete_file_is_hidden_after_stop_and_crash_and_goes_on() {
    for kind in KINDS {
        for clean in [true, false] {
            let scratch = Scratch::new(kind);
            let objects = [blocks("d/a", 4)];
            let model_files = scratch.open(&objects);
            model_files.publish(FileId(0)).unwrap();
            let file = model_files.files()[0].clone();
            fill_block(&file, 2);
            model_files.persist().unwrap();
            fill_block(&file, 0);
            if clean {
                model_files.close(|| ()).unwrap();
                assert!(!file.path().exists());
            }
            let inode = file.inode();
            drop((model_files, file));
            assert_eq!(scratch.path("d/a").exists(), !clean);

            let model_files = scratch.open(&objects);
            let file = &model_files.files()[0];
            assert!(!file.path().exists());
            assert_eq!(file.inode(), inode);
            assert!(ready_blocks_are_right(file));
            assert!(
                file.ready().is_ready(BlockIndex(0)),
                "known from the journal, though it was not persisted"
            );
            assert!(file.ready().is_ready(BlockIndex(2)) && !file.ready().is_full());
            assert_eq!(model_files.report().resumed, FileCount { files: 1, bytes: 2 * B });
            model_files.publish(FileId(0)).unwrap();
            assert_eq!(file.path().metadata().unwrap().modified().unwrap(), objects[0].modified);
            complete(file);
            assert!(ready_blocks_are_right(file));
        }
    }
}

#[test]
fn after_a_reboot_only_complete_files_count() {
    let scratch = Scratch::new(Kind::Disk);
    let objects = [blocks("incomplete", 2), blocks("synced", 2), blocks("unsynced", 2)];
    let model_files = scratch.open(&objects);
    for file in model_files.files() {
        model_files.publish(file.id()).unwrap();
    }
    fill_block(&model_files.files()[0], 0);
    complete(&model_files.files()[1]);
    model_files.persist().unwrap();
    complete(&model_files.files()[2]);
    drop(model_files);
    let model_files = scratch.open_in("next boot", &objects);
    let complete: Vec<_> = model_files.files().iter().map(|file| file.is_complete()).collect();
    // The file that was not synced is found complete by its checksums: the disk had the time to write it.
    assert_eq!(complete, [false, true, true]);
    let visible: Vec<_> = model_files.files().iter().map(|file| file.path().exists()).collect();
    assert_eq!(visible, [false, true, true]);
    assert_eq!(model_files.files()[0].ready().count(), 0);
}

/// Leaves half of each ready file.
pub(super) fn cut_ready_files(scratch: &Scratch) {
    for entry in fs::read_dir(scratch.path(".ossc/ready")).unwrap() {
        let path = entry.unwrap().path();
        let bytes = fs::read(&path).unwrap();
        fs::write(&path, &bytes[..bytes.len() / 2]).unwrap();
    }
}

#[test]
fn an_incomplete_file_is_known_as_ours_without_its_ready_file() {
    let scratch = Scratch::new(Kind::Disk);
    let objects = [blocks("a", 2)];
    let model_files = scratch.open(&objects);
    model_files.publish(FileId(0)).unwrap();
    fill_block(&model_files.files()[0], 1);
    drop(model_files);
    cut_ready_files(&scratch);
    let model_files = scratch.open(&objects);
    assert!(!scratch.path("a").exists() && model_files.files()[0].ready().count() == 0);
}

#[test]
fn a_changed_object_replaces_the_old_version_when_published() {
    for kind in KINDS {
        let old = blocks("a", 2);
        let scratch = loaded(kind, std::slice::from_ref(&old));
        let before = fs::read(scratch.path("a")).unwrap();
        let new = version(&old, "two");
        let model_files = scratch.open(std::slice::from_ref(&new));
        assert_eq!(model_files.report().replaced, ["a"]);
        assert_eq!(fs::read(scratch.path("a")).unwrap(), before, "the old version stays until publish");
        let mut reader = fs::File::open(scratch.path("a")).unwrap();
        model_files.publish_all().unwrap();
        let file = &model_files.files()[0];
        assert_eq!(scratch.path("a").metadata().unwrap().ino(), file.inode().ino);
        complete(file);
        assert_ne!(fs::read(scratch.path("a")).unwrap(), before);
        let mut kept = Vec::new();
        reader.read_to_end(&mut kept).unwrap();
        assert!(kept == before, "a reader that has the old version open still reads it");
        model_files.persist().unwrap();
        assert_eq!(fs::read_dir(scratch.path(".ossc/incoming")).unwrap().count(), 0);
    }
}

#[test]
fn an_incomplete_old_version_is_dropped() {
    for change in ["etag", "size"] {
        let scratch = Scratch::new(Kind::Tmpfs);
        let old = blocks("a", 2);
        let model_files = scratch.open(std::slice::from_ref(&old));
        model_files.publish(FileId(0)).unwrap();
        fill_block(&model_files.files()[0], 0);
        model_files.persist().unwrap();
        drop(model_files);
        let new = if change == "etag" { version(&old, "two") } else { blocks("a", 3) };
        let model_files = scratch.open(std::slice::from_ref(&new));
        assert_eq!(model_files.files()[0].ready().count(), 0, "{change}");
        assert_eq!(model_files.report().new, FileCount { files: 1, bytes: new.size });
    }
}

#[test]
fn a_wrong_checksum_is_found_and_the_blocks_can_be_fetched_again() {
    let scratch = Scratch::new(Kind::Tmpfs);
    let model_files = scratch.open(&[blocks("a", 3), blocks("b", 3)]);
    let (a, b) = (&model_files.files()[0], &model_files.files()[1]);
    fill(a);
    fill(b);
    let right = {
        let bytes = fs::read(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&a.fd()))).unwrap();
        a.object().digest_of(crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Xz, &bytes))
    };
    a.set_object_digest(&right);
    a.set_object_digest(&a.object().digest_of(1));
    assert_eq!(a.finalize().unwrap(), FinalizeOutcome::Verified);
    assert_eq!(a.finalize().unwrap(), FinalizeOutcome::Verified);
    b.set_object_digest(&right);
    let FinalizeOutcome::Mismatch { expected, found } = b.finalize().unwrap() else { panic!("agreed") };
    assert!(expected == right && found != right && !b.is_complete());
    b.invalidate();
    assert_eq!(b.ready().count(), 0);
    assert!(!b.ready().covers(ByteRange::new(0, 1)));
    // A late response of the same version does not touch a complete file.
    let before = a.path().metadata().map(|meta| meta.modified().unwrap()).ok();
    a.write_at(0, b"late").unwrap();
    assert!(ready_blocks_are_right(a));
    assert_eq!(a.path().metadata().map(|meta| meta.modified().unwrap()).ok(), before);
}

#[test]
fn symlinks_are_neither_followed_nor_replaced() {
    let scratch = Scratch::new(Kind::Disk);
    let outside = scratch.outer().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::create_dir(&scratch.config.model_dir).unwrap();
    symlink(&outside, scratch.path("d")).unwrap();
    let error = scratch.try_open(BOOT, &[blocks("d/a", 1)]).unwrap_err().to_string();
    assert!(error.contains("model/d\" is in the way of the model: it is a symbolic link"), "{error}");
    fs::remove_file(scratch.path("d")).unwrap();

    let model_files = scratch.open(&[blocks("d/a", 1), blocks("e", 1)]);
    // Planted between layout and publish.
    fs::remove_dir(scratch.path("d")).unwrap();
    symlink(&outside, scratch.path("d")).unwrap();
    symlink(outside.join("f"), scratch.path("e")).unwrap();
    for file in model_files.files() {
        model_files.publish(file.id()).unwrap_err();
    }
    assert_eq!(fs::read_dir(outside).unwrap().count(), 0);
    assert!(scratch.path("e").is_symlink());
}

#[test]
fn what_is_recorded_during_commits_is_true() {
    let scratch = Scratch::new(Kind::Tmpfs);
    let objects = [blocks("a", 256)];
    let model_files = scratch.open(&objects);
    let file = &model_files.files()[0];
    let crc = |block: u32| u64::from(block) + 1;
    std::thread::scope(|scope| {
        for part in 0..4 {
            let (file, crc) = (file.clone(), &crc);
            scope.spawn(move || {
                (0..256).filter(|b| b % 4 == part).for_each(|b| file.commit(BlockIndex(b), crc(b)));
            });
        }
        while !file.ready().is_full() {
            model_files.persist().unwrap();
            let records = super::super::state_dir::read_unlocked(
                &super::super::model_dir::ModelDir::open_existing(&scratch.config.model_dir).unwrap(),
            );
            let record = records.unwrap().by_hash.into_values().next().unwrap();
            assert!(record.ready_blocks().all(|(block, found)| found == crc(block.0)));
        }
    });
    model_files.persist().unwrap();
    drop(model_files);
    assert!(scratch.open(&objects).files()[0].ready().is_full(), "the last commit is not forgotten");
}

#[test]
fn ten_thousand_files_are_resumed_slow() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
    let scratch = Scratch::new(Kind::Tmpfs);
    let objects: Vec<_> = (0..10_000).map(|n| object(&format!("{}/{n}", n % 100), n)).collect();
    let model_files = scratch.open(&objects);
    assert_eq!(model_files.files().len(), objects.len());
    for file in model_files.files() {
        model_files.publish(file.id()).unwrap();
    }
    model_files.files().iter().take(5000).for_each(|file| complete(file));
    drop(model_files);
    let model_files = scratch.open(&objects);
    let counts = (model_files.report().complete.files, model_files.report().resumed.files);
    assert_eq!(counts, (5000, 5000));
}

#[test]
fn files_whose_readers_were_held_stay_visible_and_are_used_as_they_were_open() {
    for kind in KINDS {
        let scratch = Scratch::new(kind);
        let objects = [blocks("a", 3), blocks("b", 3), blocks("c", 3), blocks("d", 3)];
        let model_files = scratch.open(&objects);
        for file in &model_files.files()[..3] {
            model_files.publish(file.id()).unwrap();
            fill_block(file, 1);
        }
        complete(&model_files.files()[2]);
        let inodes: Vec<_> = model_files.files().iter().map(|file| file.inode()).collect();
        let copy_fds =
            || model_files.files().iter().map(|file| file.fd().try_clone_to_owned().unwrap()).collect();
        let (same, changed): (Vec<_>, Vec<_>) = (copy_fds(), copy_fds());
        drop(model_files);

        let model_files = scratch.open_inherited(&objects, same);
        let visible: Vec<_> = model_files.files().iter().map(|file| file.path().exists()).collect();
        assert_eq!(visible, [true, true, true, false], "{kind:?}");
        assert_eq!(model_files.files().iter().map(|file| file.inode()).collect::<Vec<_>>(), inodes);
        assert_eq!(model_files.report().resumed, FileCount { files: 3, bytes: 2 * B });
        assert!(model_files.files()[2].is_complete());
        complete(&model_files.files()[0]);
        assert!(ready_blocks_are_right(&model_files.files()[0]));
        drop(model_files);

        // Incomplete files that cannot be resumed are hidden.
        let new_version = [version(&objects[0], "two"), version(&objects[1], "two")];
        let model_files = scratch.open_inherited(&new_version, changed);
        assert!(scratch.path("a").exists(), "the complete old version stays until the new one is published");
        assert!(!scratch.path("b").exists());
        assert!(
            model_files
                .files()
                .iter()
                .all(|file| !inodes.contains(&file.inode()) && file.ready().count() == 0)
        );
    }
}

#[test]
fn a_dead_agents_incomplete_files_can_be_hidden_by_another_process() {
    let scratch = Scratch::new(Kind::Disk);
    let objects = [blocks("d/a", 2), blocks("b", 2)];
    let model_files = ModelFiles::open(&scratch.config, objects.to_vec()).unwrap();
    for file in model_files.files() {
        model_files.publish(file.id()).unwrap();
    }
    complete(&model_files.files()[1]);
    let busy = hide_incomplete(&scratch.config.model_dir, Duration::ZERO);
    std::assert_matches!(busy, Err(Error::Busy { .. }), "{busy:?}");
    drop(model_files);
    hide_incomplete(&scratch.config.model_dir, Duration::ZERO).unwrap();
    assert_eq!((scratch.path("d/a").exists(), scratch.path("b").exists()), (true, false));
    for missing in ["", "d"] {
        hide_incomplete(&scratch.outer().join(missing).join("elsewhere"), Duration::ZERO).unwrap();
    }
    fs::create_dir(scratch.outer().join("empty")).unwrap();
    hide_incomplete(&scratch.outer().join("empty"), Duration::ZERO).unwrap();
    assert_eq!(fs::read_dir(scratch.outer().join("empty")).unwrap().count(), 0, "nothing is made there");
}

#[test]
fn a_ready_block_is_never_written_over() {
    let scratch = Scratch::new(Kind::Tmpfs);
    let model_files = scratch.open(&[blocks("a", 3)]);
    let file = &model_files.files()[0];
    let (right, wrong) = (vec![1; usize::try_from(B).unwrap()], vec![2; 4096]);
    // A slow source has begun with other bytes, and continues with them.
    file.write_at(B, &wrong).unwrap();
    file.write_block_if_missing(BlockIndex(1), &right, 7).unwrap();
    file.write_at(B + 4096, &wrong).unwrap();
    file.write_block_if_missing(BlockIndex(1), &wrong, 8).unwrap();
    let mut read = vec![0; right.len()];
    file.read_at(B, &mut read).unwrap();
    assert!(read == right && file.block_crc64(BlockIndex(1)) == Some(7));
    file.write_at(2 * B, &wrong).unwrap();
    file.read_at(2 * B, &mut read[..4096]).unwrap();
    assert_eq!(read[..4096], wrong, "the next block is not there yet");
}

#[test]
fn threads_fill_a_file_at_the_same_time() {
    for kind in KINDS {
        let scratch = Scratch::new(kind);
        let model_files = scratch.open(&[blocks("a", 24)]);
        let file = &model_files.files()[0];
        std::thread::scope(|scope| {
            for thread in 0..4 {
                scope.spawn(move || (thread..24).step_by(4).for_each(|block| fill_block(file, block)));
            }
        });
        assert_eq!(file.finalize().unwrap(), FinalizeOutcome::Unverified);
        assert!(ready_blocks_are_right(file));
        model_files.publish(FileId(0)).unwrap();
        assert_eq!(fs::metadata(file.path()).unwrap().modified().unwrap(), file.object().modified);
    }
}

#[test]
fn syncing_many_small_files_replaces_no_ready_file() {
    let scratch = Scratch::new(Kind::Disk);
    let objects: Vec<_> = (0..=MAX_SINGLE_SYNCS).map(|number| object(&format!("{number:03}"), 5)).collect();
    let model_files = scratch.open(&objects);
    model_files.publish_all().unwrap();
    model_files.files().iter().for_each(|file| complete(file));
    model_files.flush_records().unwrap();
    let inodes = || -> BTreeSet<_> {
        let ready = fs::read_dir(scratch.path(".ossc/ready")).unwrap();
        ready
            .map(|entry| entry.unwrap())
            .map(|entry| (entry.file_name(), entry.metadata().unwrap().ino()))
            .collect()
    };
    let before = inodes();
    // Replacing a ready file frees its blocks, which takes milliseconds on some disks.
    model_files.persist().unwrap();
    assert_eq!((before.len(), inodes()), (objects.len(), before));
    drop(model_files);
    let model_files = scratch.open_in("another boot", &objects);
    assert_eq!(model_files.report().complete.files as usize, objects.len(), "synced files survive a reboot");
}
