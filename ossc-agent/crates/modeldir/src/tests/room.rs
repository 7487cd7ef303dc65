//! Tests of eviction, of a restart after it, and of updates with little space.

use std::fs;
use std::os::unix::fs::MetadataExt;

use nix::mount::{MsFlags, mount};

use super::super::EvictOutcome;
use super::super::object_path::ObjectPath;
use super::scratch::{
    B, BOOT, KINDS, Kind, Mount, Scratch, blocks, complete, fill, object, ready_blocks_are_right, version,
};
use ossc_base::{BlockIndex, FileId};

#[test]
fn an_emptied_file_has_nothing_ready_now_and_at_the_next_start() {
    for kind in KINDS {
        let scratch = Scratch::new(kind);
        let objects = [blocks("a", 3)];
        let model_files = scratch.open(&objects);
        model_files.publish(FileId(0)).unwrap();
        let file = &model_files.files()[0];
        assert_eq!(file.evict().unwrap(), EvictOutcome::NotEvictable, "not complete");
        fill(file);
        // Journal entries that a crash during `finalize` leaves: they would mark every block as ready.
        let journal = scratch
            .path(".ossc/ready")
            .join(format!("{}.journal", ObjectPath::new(&file.object().name, 0).unwrap().hash()));
        let entries = fs::read(&journal).unwrap();
        file.finalize().unwrap();
        fs::write(&journal, &entries).unwrap();

        let reader = fs::File::open(file.path()).unwrap();
        assert_eq!(file.evict().unwrap(), EvictOutcome::InUse);
        assert_eq!(file.drop_page_cache().unwrap(), EvictOutcome::NotEvictable, "not synced yet");
        assert!(file.is_complete() && file.ready().is_full() && ready_blocks_are_right(file));
        drop(reader);
        fs::write(&journal, &entries).unwrap();
        let copy = scratch.path("copy");
        fs::copy(file.path(), &copy).unwrap();

        let inode = file.inode();
        std::assert_matches!(file.evict().unwrap(), EvictOutcome::Freed(bytes) if bytes >= 3 * B);
        let meta = file.path().metadata().unwrap();
        assert_eq!((meta.len(), meta.blocks(), meta.ino()), (file.object().size, 0, inode.ino));
        assert_eq!(meta.modified().unwrap(), file.object().modified);
        assert!(!file.is_complete() && file.ready().count() == 0);
        model_files.persist().unwrap();
        drop(model_files);

        // Without a keeper that held its readers, the file is hidden and has no ready block.
        let model_files = scratch.open(&objects);
        assert!(!scratch.path("a").exists());
        let file = &model_files.files()[0];
        assert_eq!((file.ready().count(), file.inode()), (0, inode));
        complete(file);
        model_files.publish(FileId(0)).unwrap();
        assert_eq!(fs::read(file.path()).unwrap(), fs::read(&copy).unwrap());
    }
}

#[test]
fn a_source_that_began_before_an_eviction_completes_no_block() {
    for kind in KINDS {
        let scratch = Scratch::new(kind);
        let model_files = scratch.open(&[blocks("a", 3)]);
        model_files.publish(FileId(0)).unwrap();
        let file = &model_files.files()[0];
        // The source has written half of a block when another source completes the file, and the other half after the
        // eviction.
        let (half, generation) = (vec![1; usize::try_from(B / 2).unwrap()], file.generation());
        file.write_at(B, &half).unwrap();
        fill(file);
        file.finalize().unwrap();
        std::assert_matches!(file.evict().unwrap(), EvictOutcome::Freed(_));
        file.write_at(B + B / 2, &half).unwrap();
        assert!(
            !file.commit_if_current(generation, BlockIndex(1), 7) && !file.ready().is_ready(BlockIndex(1))
        );
        // A source that begins now does.
        file.write_at(B, &[&half[..], &half[..]].concat()).unwrap();
        assert!(file.commit_if_current(file.generation(), BlockIndex(1), 8));
        assert_eq!(file.block_crc64(BlockIndex(1)), Some(8));
    }
}

#[test]
fn the_page_cache_of_a_file_that_nobody_has_open_is_released() {
    let scratch = Scratch::new(Kind::Disk);
    let model_files = scratch.open(&[blocks("a", 3)]);
    model_files.publish(FileId(0)).unwrap();
    let file = &model_files.files()[0];
    complete(file);
    model_files.persist().unwrap();
    assert_eq!(file.resident_bytes(), Some(3 * B));
    let reader = fs::File::open(file.path()).unwrap();
    assert_eq!(file.drop_page_cache().unwrap(), EvictOutcome::InUse);
    drop(reader);
    assert_eq!(file.drop_page_cache().unwrap(), EvictOutcome::Freed(3 * B));
    assert_eq!(file.resident_bytes(), Some(0));
    assert!(file.is_complete() && ready_blocks_are_right(file));
}

#[test]
fn an_update_of_small_files_that_begins_beside_the_old_version_also_resumes_and_ends_beside_it() {
    let old: Vec<_> = (0..600).map(|number| object(&format!("f{number}"), 100)).collect();
    let mut new = old.clone();
    new.iter_mut().step_by(2).for_each(|object| *object = version(object, "two"));
    let mut kept = Vec::new();
    for free in [1200, 1200 + 1100, 3 * 1200 + 1100] {
        let mut scratch = Scratch::new(Kind::Tmpfs);
        // Sizes in KiB for pages of 4 KiB: the old files with their ready files, and 1200 for each page of the new ones.
        let size = ((4 * 1200 + free) * ossc_sys::pages::page_size()) / 4;
        let small = Mount::new(scratch.path(""), "size=1g");
        scratch.config.model_dir = scratch.path("m");
        let model_files = scratch.open(&old);
        model_files.publish_all().unwrap();
        model_files.files().iter().for_each(|file| complete(file));
        model_files.close(|| ()).unwrap();
        drop(model_files);
        let options = format!("size={size}");
        mount(None::<&str>, &small.0, None::<&str>, MsFlags::MS_REMOUNT, Some(options.as_str())).unwrap();

        let Ok(model_files) = scratch.try_open(BOOT, &new) else { continue };
        let is_kept = scratch.path("f0").exists();
        model_files.files().iter().skip(1).filter(|file| !file.is_complete()).for_each(|file| complete(file));
        drop(model_files);
        let model_files = scratch.open(&new);
        complete(&model_files.files()[0]);
        assert_eq!(scratch.path("f0").exists(), is_kept, "{free} KiB");
        kept.push(is_kept);
    }
    assert_eq!(kept.last(), Some(&true));
}
