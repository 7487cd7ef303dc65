//! Tests how a start treats complete files. They are kept, taken over from other programs, renamed after an edit, or
//! hidden because they are not part of the model.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use crc_fast::{CrcAlgorithm, checksum};

use super::super::{
    ModelFiles, StartOptions, hide_incomplete, objects_needing_checksum, open, recorded_objects,
};
use super::lifecycle::cut_ready_files;
use super::scratch::{
    B, BOOT, KINDS, Kind, Mount, Scratch, blocks, complete, fill_block, loaded, object,
    ready_blocks_are_right, version,
};
use ossc_base::{Digest, FileId, Object, Polynomial};

/// Names of the visible files and directories.
fn names(scratch: &Scratch) -> BTreeSet<String> {
    let entries = fs::read_dir(&scratch.config.model_dir).unwrap().map(|entry| entry.unwrap().file_name());
    entries.map(|name| name.into_string().unwrap()).filter(|name| name != ".ossc").collect()
}

fn run(program: &str, arguments: &[&Path]) {
    assert!(Command::new(program).args(arguments).status().unwrap().success(), "{program}");
}

/// The object with its checksum.
fn with_checksum(object: &Object, bytes: &[u8]) -> Object {
    Object { digest: Some(object.digest_of(checksum(CrcAlgorithm::Crc64Xz, bytes))), ..object.clone() }
}

#[test]
fn a_complete_file_is_kept_if_another_store_has_the_same_bytes() {
    use CrcAlgorithm::{Crc64Nvme, Crc64Xz};
    let object = blocks("a", 2);
    let scratch = loaded(Kind::Disk, std::slice::from_ref(&object));
    let bytes = fs::read(scratch.path("a")).unwrap();
    let inode = scratch.path("a").metadata().unwrap().ino();
    let moved = |polynomial, crc64| Object {
        key: "other/a".to_owned(),
        polynomial,
        digest: Some(Digest::from_crc64(polynomial, crc64)),
        ..version(&object, "two")
    };
    for (polynomial, algorithm) in
        [(Polynomial::Xz, Crc64Xz), (Polynomial::Nvme, Crc64Nvme), (Polynomial::Nvme, Crc64Nvme)]
    {
        let model_files = scratch.open(&[moved(polynomial, checksum(algorithm, &bytes))]);
        assert!(model_files.files()[0].is_complete(), "{polynomial:?}");
        model_files.publish_all().unwrap();
        model_files.close(|| ()).unwrap();
    }
    assert_eq!(scratch.path("a").metadata().unwrap().ino(), inode);
    for polynomial in [Polynomial::Nvme, Polynomial::Xz] {
        let model_files = scratch.open(&[moved(polynomial, 1)]);
        assert!(!model_files.files()[0].is_complete(), "{polynomial:?}");
        assert_eq!(model_files.report().replaced, ["a"]);
        model_files.roll_back(|| ()).unwrap();
    }
}

#[test]
fn a_file_that_was_loaded_without_a_checksum_is_proven_once_there_is_one() {
    let object = blocks("a", 2);
    let scratch = loaded(Kind::Disk, std::slice::from_ref(&object));
    let bytes = fs::read(scratch.path("a")).unwrap();
    for (bytes, is_kept) in [(&b"other"[..], false), (&bytes[..], true)] {
        let model_files = scratch.open(&[with_checksum(&object, bytes)]);
        assert_eq!(model_files.files()[0].is_complete(), is_kept);
        model_files.roll_back(|| ()).unwrap();
    }
}

#[test]
fn a_complete_file_is_kept_whatever_was_done_to_its_name_and_times() {
    type Change = fn(&Scratch);
    let changes: [(&str, Change); 7] = [
        ("touched", |s| {
            File::options().write(true).open(s.path("a")).unwrap().set_modified(SystemTime::now()).unwrap()
        }),
        ("chmod", |s| fs::set_permissions(s.path("a"), fs::Permissions::from_mode(0o640)).unwrap()),
        ("copied back", |s| {
            run("cp", &[Path::new("-a"), &s.path("a"), &s.path("copy")]);
            fs::rename(s.path("copy"), s.path("a")).unwrap();
        }),
        ("copied back without attributes", |s| {
            fs::copy(s.path("a"), s.path("copy")).unwrap();
            fs::rename(s.path("copy"), s.path("a")).unwrap();
        }),
        ("renamed and back", |s| {
            fs::rename(s.path("a"), s.path("b")).unwrap();
            fs::rename(s.path("b"), s.path("a")).unwrap();
        }),
        ("written with the same bytes", |s| {
            let file = File::options().read(true).write(true).open(s.path("a")).unwrap();
            let mut byte = [0];
            file.read_exact_at(&mut byte, 77).unwrap();
            file.write_all_at(&byte, 77).unwrap();
        }),
        ("another owner", |s| std::os::unix::fs::chown(s.path("a"), Some(12345), Some(12345)).unwrap()),
    ];
    for (kind, (what, change)) in KINDS.into_iter().flat_map(|kind| changes.map(|change| (kind, change))) {
        let objects = [blocks("a", 2)];
        let scratch = loaded(kind, &objects);
        change(&scratch);
        let mode = scratch.path("a").metadata().unwrap().mode() & 0o7777;
        // As if there was no listing.
        hide_incomplete(&scratch.config.model_dir, Duration::ZERO).unwrap();
        assert_eq!(names(&scratch), BTreeSet::from(["a".to_owned()]), "{what}");
        for _ in 0..2 {
            let model_files = scratch.open(&objects);
            model_files.publish_all().unwrap();
            let file = &model_files.files()[0];
            assert!(file.is_complete() && ready_blocks_are_right(file), "{what}");
            let meta = scratch.path("a").metadata().unwrap();
            assert_eq!(
                (meta.mode() & 0o7777, meta.modified().unwrap()),
                (mode, objects[0].modified),
                "{what}"
            );
            model_files.close(|| ()).unwrap();
        }
    }
}

#[test]
fn an_edited_file_is_set_aside_or_stays_on_request() {
    type Change = fn(&Path);
    let changes: [(&str, Change); 5] = [
        ("written", |p| fs::write(p, "mine").unwrap()),
        ("one byte", |p| File::options().write(true).open(p).unwrap().write_all_at(b"m", 9).unwrap()),
        ("cut", |p| File::options().write(true).open(p).unwrap().set_len(7).unwrap()),
        ("emptied", |p| drop(File::create(p).unwrap())),
        ("replaced, as editors do", |p| {
            fs::write(p.with_extension("new"), "mine").unwrap();
            fs::rename(p.with_extension("new"), p).unwrap();
        }),
    ];
    for (what, change) in changes {
        let objects = [blocks("a", 1), blocks("config.json", 1)];
        let scratch = loaded(Kind::Disk, &objects);
        change(&scratch.path("config.json"));
        let edited = fs::read(scratch.path("config.json")).unwrap();
        hide_incomplete(&scratch.config.model_dir, Duration::ZERO).unwrap();
        for _ in 0..2 {
            let start = StartOptions { keep_edited: true, ..StartOptions::default() };
            let model_files = open::open(&scratch.config, objects.to_vec(), start, BOOT).unwrap();
            model_files.publish_all().unwrap();
            assert_eq!(
                (model_files.files().len(), &*model_files.report().edited),
                (1, &["config.json".to_owned()][..]),
                "{what}"
            );
            model_files.close(|| ()).unwrap();
            assert_eq!(fs::read(scratch.path("config.json")).unwrap(), edited, "{what}");
        }
        // Twice in a day.
        for number in 1..3 {
            let model_files = scratch.open(&objects);
            assert_eq!(
                fs::read(scratch.path("config.json")).unwrap(),
                edited,
                "{what}: visible until the new version is published"
            );
            model_files.publish_all().unwrap();
            let file = &model_files.files()[1];
            complete(file);
            assert!(ready_blocks_are_right(file) && model_files.files()[0].is_complete());
            model_files.close(|| ()).unwrap();
            let aside: Vec<_> =
                names(&scratch).into_iter().filter(|name| name.contains(".json.edited-20")).collect();
            assert_eq!(aside.len(), number, "{what}");
            assert!(aside.iter().all(|name| fs::read(scratch.path(name)).unwrap() == edited), "{what}");
            drop(model_files);
            change(&scratch.path("config.json"));
        }
    }
}

#[test]
fn without_its_ready_file_a_complete_file_is_known_by_the_checksum_of_the_object() {
    for is_state_lost in [false, true] {
        let objects = [blocks("a", 2)];
        let scratch = loaded(Kind::Disk, &objects);
        let object = with_checksum(&objects[0], &fs::read(scratch.path("a")).unwrap());
        if is_state_lost {
            fs::remove_dir_all(scratch.path(".ossc")).unwrap();
        } else {
            cut_ready_files(&scratch);
        }
        assert_eq!(objects_needing_checksum(&scratch.config.model_dir, &objects).unwrap(), [0]);
        let model_files = scratch.open(&[object]);
        assert!(model_files.files()[0].is_complete());
        drop(model_files);
        // Without a checksum of the object, the old file is removed when the new one is complete.
        cut_ready_files(&scratch);
        let model_files = scratch.open(&objects);
        assert!(scratch.path("a").exists() && !model_files.files()[0].is_complete());
        model_files.publish_all().unwrap();
        complete(&model_files.files()[0]);
        model_files.persist().unwrap();
        assert_eq!(fs::read_dir(scratch.path(".ossc/incoming")).unwrap().count(), 0);
    }
}

#[test]
fn files_of_other_tools_are_taken_over_by_their_checksums() {
    let scratch = Scratch::new(Kind::Disk);
    fs::create_dir_all(scratch.path("d")).unwrap();
    let mut objects = vec![object("a", 3_000_001), object("d/b", 5), object("empty", 0), object("new", 9)];
    for object in &mut objects[..3] {
        let bytes: Vec<u8> = (0..object.size).map(|at| (at % 251) as u8).collect();
        fs::write(scratch.path(&object.name), &bytes).unwrap();
        fs::set_permissions(scratch.path(&object.name), fs::Permissions::from_mode(0o600)).unwrap();
        *object = with_checksum(object, &bytes);
    }
    let unknown: Vec<_> = objects.iter().map(|object| Object { digest: None, ..object.clone() }).collect();
    assert_eq!(objects_needing_checksum(&scratch.config.model_dir, &unknown).unwrap(), [0, 1]);
    let inode = scratch.path("a").metadata().unwrap().ino();
    for _ in 0..2 {
        let model_files = scratch.open(&objects);
        model_files.publish_all().unwrap();
        assert_eq!(model_files.report().complete.files, 3);
        assert_eq!(model_files.files()[0].inode().ino, inode);
        let meta = scratch.path("a").metadata().unwrap();
        assert_eq!((meta.mode() & 0o7777, meta.modified().unwrap()), (0o600, objects[0].modified));
        model_files.close(|| ()).unwrap();
    }
    // The error names all files that cannot be taken over.
    fs::remove_dir_all(scratch.path(".ossc")).unwrap();
    fs::copy(scratch.path("a"), scratch.outer().join("elsewhere")).unwrap();
    fs::remove_file(scratch.path("a")).unwrap();
    fs::hard_link(scratch.outer().join("elsewhere"), scratch.path("a")).unwrap();
    fs::remove_file(scratch.path("d/b")).unwrap();
    fs::write(scratch.path("d/b"), "other").unwrap();
    fs::remove_file(scratch.path("empty")).unwrap();
    symlink("a", scratch.path("empty")).unwrap();
    let before = scratch.listing();
    let error = scratch.try_open(BOOT, &objects).unwrap_err().to_string();
    for part in
        ["3 paths", "a file with several hard links", "a file whose contents differ", "a symbolic link"]
    {
        assert!(error.contains(part), "{part}: {error}");
    }
    assert_eq!(scratch.listing(), before);
}

#[test]
fn what_is_not_listed_goes_out_of_sight_first_and_comes_back() {
    for kind in KINDS {
        let shards = [blocks("1-of-2", 1), blocks("2-of-2", 2), blocks("index", 1)];
        let scratch = loaded(kind, &shards);
        fs::write(scratch.path("notes"), "mine").unwrap();
        let one = [blocks("model", 3)];
        let model_files = scratch.open_folder(&one, &[]);
        assert_eq!(model_files.report().unlisted, ["1-of-2", "2-of-2", "index"]);
        assert_eq!(names(&scratch).len(), 4, "the old model is visible until the new one is published");
        model_files.publish_all().unwrap();
        assert_eq!(names(&scratch), ["model", "notes"].map(str::to_owned).into());
        fill_block(&model_files.files()[0], 0);
        model_files.close(|| ()).unwrap();
        drop(model_files);
        assert_eq!(recorded_objects(&scratch.config.model_dir).unwrap(), one);

        // Back to the first model: nothing is fetched again, and the other one, which was never complete, is hidden.
        let model_files = scratch.open_folder(&shards, &[]);
        assert!(model_files.files().iter().all(|file| file.is_complete()), "{kind:?}");
        model_files.publish_all().unwrap();
        assert_eq!(names(&scratch).len(), 4);
        model_files.close(|| ()).unwrap();
        drop(model_files);
        let model_files = scratch.open_folder(&one, &[]);
        model_files.publish_all().unwrap();
        complete(&model_files.files()[0]);
        model_files.persist().unwrap();
        assert_eq!(
            fs::read_dir(scratch.path(".ossc/incoming")).unwrap().count(),
            0,
            "removed when all is complete"
        );
        assert_eq!(fs::read_dir(scratch.path(".ossc/ready")).unwrap().count(), 1);
    }
}

#[test]
fn what_patterns_leave_out_stays_as_it_is() {
    for kind in KINDS {
        let all = [blocks("config.json", 1), blocks("other", 2), blocks("weights", 2)];
        let scratch = Scratch::new(kind);
        let open = |listed: &[Object], excluded: &[Object]| {
            let model_files = scratch.open_folder(listed, excluded);
            model_files.publish_all().unwrap();
            model_files
        };
        let model_files = open(&all, &[]);
        complete(&model_files.files()[0]);
        fill_block(&model_files.files()[1], 0);
        fill_block(&model_files.files()[2], 0);
        model_files.close(|| ()).unwrap();
        drop(model_files);
        fs::write(scratch.path("notes"), "mine").unwrap();
        let model_files = open(&all[2..], &all[..2]);
        assert_eq!(
            (model_files.report().unlisted.len(), model_files.report().resumed.files),
            (0, 1),
            "{kind:?}"
        );
        assert_eq!(
            (model_files.report().excluded.len(), model_files.foreign_files()),
            (2, vec!["notes".to_owned()])
        );
        complete(&model_files.files()[0]);
        model_files.close(|| ()).unwrap();
        drop(model_files);
        assert_eq!(names(&scratch), ["config.json", "notes", "weights"].map(str::to_owned).into());
        let recorded = recorded_objects(&scratch.config.model_dir).unwrap();
        assert_eq!(recorded.len(), 2, "a start without its store does not wait for an incomplete file");
        let model_files = open(&all, &[]);
        assert_eq!(
            (model_files.report().complete.files, model_files.report().resumed.bytes),
            (2, B),
            "{kind:?}"
        );
        model_files.close(|| ()).unwrap();
        drop(model_files);
        // The name of another object is no reason to keep a file.
        let other = Object { key: "other/model/config.json".to_owned(), ..all[0].clone() };
        let model_files = open(&all[2..], &[other]);
        assert_eq!(model_files.report().unlisted, ["config.json"]);
    }
}

#[test]
fn a_start_that_fails_leaves_the_directory_as_it_was() {
    for is_killed in [false, true] {
        let old = [blocks("a", 1), blocks("b", 1), blocks("config.json", 1)];
        let scratch = loaded(Kind::Disk, &old);
        fs::write(scratch.path("config.json"), "mine").unwrap();
        let before = scratch.listing();
        let new = [version(&old[0], "two"), blocks("c", 1), version(&old[2], "two"), blocks("e", 1)];
        let model_files = scratch.open(&new);
        if !is_killed {
            // This file has the name of an object that is published last.
            fs::write(scratch.path("e"), "mine").unwrap();
            model_files.publish_all().unwrap_err();
            fs::remove_file(scratch.path("e")).unwrap();
            model_files.roll_back(|| ()).unwrap();
            assert_eq!(scratch.listing(), before);
        }
        drop(model_files);
        hide_incomplete(&scratch.config.model_dir, Duration::ZERO).unwrap();
        assert_eq!(names(&scratch), ["a", "b", "config.json"].map(str::to_owned).into());
        let model_files = scratch.open(&old);
        model_files.publish_all().unwrap();
        let complete: Vec<_> = model_files.files().iter().map(|file| file.is_complete()).collect();
        assert_eq!(complete, [true, true, false], "{is_killed}");
        assert_eq!(names(&scratch).len(), 4, "the edited file is there");
    }
}

#[test]
fn earlier_versions_give_way_where_the_space_is_needed() {
    let mut scratch = Scratch::new(Kind::Tmpfs);
    let _small = Mount::new(scratch.path(""), "size=16m");
    scratch.config.model_dir = scratch.path("m");
    let old = [blocks("a", 4), blocks("b", 1)];
    let model_files = scratch.open(&old);
    model_files.publish_all().unwrap();
    model_files.files().iter().for_each(|file| complete(file));
    model_files.close(|| ()).unwrap();
    drop(model_files);
    let too_large = scratch.try_open(BOOT, &[blocks("a", 9)]).unwrap_err();
    assert!(too_large.to_string().starts_with("not enough memory"), "{too_large}");
    assert_eq!(names(&scratch).len(), 2, "nothing is removed in vain");
    let model_files: ModelFiles = scratch.open(&[blocks("a", 6)]);
    model_files.publish(FileId(0)).unwrap();
    complete(&model_files.files()[0]);
}

#[test]
fn the_removal_of_a_model_spares_foreign_edited_and_adopted_files() {
    let mut objects = vec![blocks("d/e/loaded", 1), blocks("edited", 1), blocks("touched", 2)];
    let scratch = loaded(Kind::Tmpfs, &objects);
    fs::write(scratch.path("adopted"), "mine").unwrap();
    objects.push(with_checksum(&object("adopted", 4), b"mine"));
    let model_files = scratch.open(&objects);
    model_files.publish_all().unwrap();
    assert_eq!(model_files.find("adopted").unwrap().evict().unwrap(), crate::EvictOutcome::NotEvictable);
    model_files.close(|| ()).unwrap();
    drop(model_files);

    fs::write(scratch.path("foreign"), "mine").unwrap();
    File::options().write(true).open(scratch.path("edited")).unwrap().write_all_at(b"mine", 1).unwrap();
    File::open(scratch.path("touched")).unwrap().set_modified(SystemTime::now()).unwrap();
    assert!(!crate::user_files(&scratch.config.model_dir).is_empty());

    crate::remove_loaded(&scratch.config.model_dir).unwrap();
    assert_eq!(names(&scratch), ["adopted", "edited", "foreign"].map(str::to_owned).into());
    assert!(!scratch.path("d").exists() && !scratch.path(".ossc").exists());
}

#[test]
fn foreign_weights_that_engines_would_prefer_are_in_the_way() {
    for (listed, foreign) in [("model.bin.index.json", "model.bin"), ("model.bin", "model.bin.index.json")] {
        let scratch = Scratch::new(Kind::Tmpfs);
        fs::create_dir(scratch.path("")).unwrap();
        fs::write(scratch.path(foreign), "mine").unwrap();

        let error = scratch.try_open(BOOT, &[object(listed, 5)]).unwrap_err().to_string();
        assert!(error.contains("engines would read"), "{error}");
        assert_eq!(names(&scratch), [foreign.to_owned()].into());
    }
}
