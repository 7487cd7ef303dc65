//! Tests of large files that another program made or changed. They are compared after the start.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};

use crc_fast::{CrcAlgorithm, checksum};

use super::scratch::{BOOT, Kind, Scratch, loaded, object};
use crate::{ModelFiles, StartOptions, open};
use ossc_base::{Digest, Object, Polynomial};

const SIZE: u64 = (64 << 20) + 5;

/// A model directory with a file of another program, and the object that it may be.
fn scratch_with_file() -> (Scratch, Object) {
    let scratch = Scratch::new(Kind::Disk);
    let bytes: Vec<u8> = (0..SIZE).map(|at| (at % 251) as u8).collect();
    fs::create_dir(&scratch.config.model_dir).unwrap();
    fs::write(scratch.path("a"), &bytes).unwrap();
    let object = Object {
        digest: Some(Digest::from_crc64(Polynomial::Xz, checksum(CrcAlgorithm::Crc64Xz, &bytes))),
        ..object("a", SIZE)
    };
    (scratch, object)
}

fn open_later(scratch: &Scratch, object: &Object) -> ModelFiles {
    let start = StartOptions { may_compare_later: true, ..StartOptions::default() };
    let model_files =
        open::open(&scratch.config, vec![object.clone(), super::scratch::object("b", 5)], start, BOOT);
    let model_files = model_files.unwrap();
    model_files.publish_all().unwrap();
    model_files
}

#[test]
fn a_large_file_is_ready_when_it_was_compared() {
    let (scratch, object) = scratch_with_file();
    let inode = scratch.path("a").metadata().unwrap().ino();
    let model_files = open_later(&scratch, &object);
    let file = &model_files.files()[0];
    assert!(file.is_unproven() && !file.is_complete() && !file.lacks_bytes() && file.ready().count() == 0);
    assert_eq!(model_files.report().unproven.files, 1);
    assert!(file.compare().unwrap());
    assert!(file.is_complete() && !file.is_unproven() && file.ready().is_full());
    model_files.close(|| ()).unwrap();
    drop(model_files);
    let model_files = open_later(&scratch, &object);
    assert!(model_files.files()[0].is_complete());
    assert_eq!(model_files.files()[0].inode().ino, inode);
}

#[test]
fn a_large_file_with_other_bytes_stays_as_it_is() {
    let (scratch, object) = scratch_with_file();
    fs::File::options().write(true).open(scratch.path("a")).unwrap().write_all_at(b"mine", 99).unwrap();
    let before = scratch.path("a").metadata().unwrap();
    let model_files = open_later(&scratch, &object);
    let file = &model_files.files()[0];
    // Neither a late write nor the end of a load changes it.
    file.write_at(0, b"other").unwrap();
    assert!(!file.compare().unwrap() && file.is_unproven());
    model_files.close(|| ()).unwrap();
    drop(model_files);
    let after = scratch.path("a").metadata().unwrap();
    assert_eq!(
        (after.ino(), after.mtime_nsec(), after.mode()),
        (before.ino(), before.mtime_nsec(), before.mode())
    );
    // The next start knows that without reading the file, and so does not leave it for later.
    let start = StartOptions { may_compare_later: true, ..StartOptions::default() };
    let error = open::open(&scratch.config, vec![object], start, BOOT).unwrap_err().to_string();
    assert!(error.contains("a file whose contents differ"), "{error}");
}

/// Readers would get errors if the file was visible and then turned out to be an earlier version of the model.
#[test]
fn a_file_from_a_store_with_other_checksums_is_compared_before_it_is_visible() {
    let old = object("a", SIZE);
    for is_same in [true, false] {
        let scratch = loaded(Kind::Disk, std::slice::from_ref(&old));
        let mut bytes = fs::read(scratch.path("a")).unwrap();
        bytes[99] ^= u8::from(!is_same);
        let digest = Some(Digest::from_crc64(Polynomial::Nvme, checksum(CrcAlgorithm::Crc64Nvme, &bytes)));
        let moved = Object { key: "new/a".to_owned(), digest, polynomial: Polynomial::Nvme, ..old.clone() };
        let model_files = open_later(&scratch, &moved);
        let file = &model_files.files()[0];
        assert_eq!((file.is_unproven(), file.is_complete()), (false, is_same));
    }
}
