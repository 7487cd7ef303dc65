//! Tests of eviction, and of a restart after it.

use std::fs;
use std::os::unix::fs::MetadataExt;

use super::super::EvictOutcome;
use super::super::object_path::ObjectPath;
use super::scratch::{B, KINDS, Kind, Scratch, blocks, complete, fill, ready_blocks_are_right};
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
        assert!(matches!(file.evict().unwrap(), EvictOutcome::Freed(bytes) if bytes >= 3 * B));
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
        assert!(matches!(file.evict().unwrap(), EvictOutcome::Freed(_)));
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
