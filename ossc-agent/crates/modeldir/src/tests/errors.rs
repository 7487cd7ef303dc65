//! Tests of errors: their texts, and that a rejected start changes nothing on disk.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};

use super::super::{DirConfig, Error, ModelFiles, recorded_objects};
use super::scratch::{
    B, BOOT, KINDS, Kind, Mount, Scratch, blocks, complete, fill_block, loaded, object, version,
};
use ossc_base::{FileId, Object};

/// The problem that an error states, followed by its hints.
fn parts(message: &str) -> Vec<&str> {
    message.split("; hint: ").collect()
}

/// Checks that opening fails with this problem and these hints, and that nothing on disk has changed.
#[track_caller]
fn assert_rejected(scratch: &Scratch, objects: &[Object], message: &[&str]) -> Error {
    let before = scratch.listing();
    let error = scratch.try_open(BOOT, objects).unwrap_err();
    assert_eq!(scratch.listing(), before);
    let text = error.to_string().replace(&scratch.outer().display().to_string(), "OUTER");
    assert_eq!(parts(&text), message);
    error
}

/// The error of the system call behind an error.
fn errno(error: &Error) -> Option<Errno> {
    let source = std::error::Error::source(error)?.downcast_ref::<std::io::Error>()?;
    source.raw_os_error().map(Errno::from_raw)
}

#[test]
fn invalid_object_names_are_rejected() {
    let scratch = Scratch::new(Kind::Disk);
    for (name, problem) in [
        ("../x", "its name has a component '.' or '..'"),
        ("/x", "its name begins with '/'"),
        ("a//x", "its name has an empty component ('//')"),
        ("a\0", "its name contains a NUL byte"),
        (".ossc/lock", "names that begin with '.ossc' are reserved for the state of ossc-agent"),
    ] {
        let objects = [blocks("good/file", 1), object(name, 5)];
        let message =
            format!("object {:?} cannot be a file below the model directory: {problem}", objects[1].key);
        assert_rejected(&scratch, &objects, &[&message, "rename the object, or skip it with --exclude"]);
    }
    assert_rejected(
        &scratch,
        &[object("a", 1), object("a/b", 1)],
        &[
            "objects \"models/q/a\" and \"models/q/a/b\" conflict: both have the same path on this file system, or one is a file where the \
         other needs a directory",
            "rename one of them, or skip both with --exclude",
        ],
    );
    assert_rejected(
        &scratch,
        &[object("a", u64::MAX)],
        &[
            "object \"models/q/a\" is too large for a file: 18446744073709551615 bytes",
            "skip it with --exclude",
        ],
    );
}

#[test]
fn unsupported_file_system_is_rejected() {
    let config = DirConfig { model_dir: PathBuf::from("/proc"), block_size: None };
    let error = ModelFiles::open(&config, vec![blocks("a", 1)]).unwrap_err();
    assert_eq!(
        parts(&error.to_string()),
        [
            "model directory \"/proc\" is on proc, which ossc does not support",
            "use a directory on ext4, xfs, btrfs or tmpfs"
        ]
    );
}

#[test]
fn model_larger_than_free_space_is_rejected() {
    let scratch = Scratch::new(Kind::Disk);
    let error = scratch.try_open(BOOT, &[object("a", 1), object("d/b", 40 << 40)]).unwrap_err();
    std::assert_matches!(error, Error::NoSpace { .. }, "{error}");
    assert!(scratch.listing().is_empty(), "the model directory is removed again, too");

    let mut scratch = Scratch::new(Kind::Tmpfs);
    let _small = Mount::new(scratch.path(""), "size=8m,nr_inodes=20");
    scratch.config.model_dir = scratch.path("m");
    assert_rejected(
        &scratch,
        &[blocks("a", 4)],
        &[
            "not enough memory for the model in \"OUTER/model/m\": 9.0 MiB needed, 8.0 MiB free",
            "skip objects (--exclude), enlarge the tmpfs if the machine has more memory \
             (mount -o remount,size=...), or load to a disk",
        ],
    );
    let many: Vec<_> = (0..8).map(|n| object(&n.to_string(), 0)).collect();
    assert_rejected(
        &scratch,
        &many,
        &[
            "not enough inodes for the model in \"OUTER/model/m\": 17 needed, 14 free",
            "remove other files or use another model directory",
        ],
    );
    // Existing blocks need no space again.
    let objects = [blocks("a", 3)];
    let model_files = scratch.open(&objects);
    complete(&model_files.files()[0]);
    drop(model_files);
    assert!(scratch.open(&objects).files()[0].is_complete());
}

#[test]
fn space_that_disappears_later_is_an_error_of_the_write() {
    let scratch = Scratch::new(Kind::Tmpfs);
    let _small = Mount::new(scratch.path(""), "size=8m");
    let model_files = scratch.open(&[blocks("a", 3)]);
    fs::write(scratch.path("other"), vec![1; 7 << 20]).unwrap();
    let error = model_files.files()[0].write_at(0, &vec![1; 2 << 20]).unwrap_err();
    assert_eq!(error.to_string(), format!("cannot write {:?} at byte 0", model_files.files()[0].path()));
    assert_eq!(errno(&error), Some(Errno::ENOSPC));
}

#[test]
fn read_only_file_system_is_rejected() {
    let scratch = Scratch::new(Kind::Tmpfs);
    let small = Mount::new(scratch.path(""), "size=8m");
    mount(None::<&str>, &small.0, None::<&str>, MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY, None::<&str>)
        .unwrap();
    let error =
        assert_rejected(&scratch, &[blocks("a", 1)], &["cannot create directory \"OUTER/model/.ossc\""]);
    assert_eq!(errno(&error), Some(Errno::EROFS));
}

#[test]
fn model_directory_that_is_a_file_is_rejected() {
    let scratch = Scratch::new(Kind::Disk);
    fs::write(&scratch.config.model_dir, "x").unwrap();
    let error = assert_rejected(&scratch, &[blocks("a", 1)], &["cannot open \"OUTER/model\""]);
    assert_eq!(errno(&error), Some(Errno::ENOTDIR));
}

#[test]
fn locked_model_directory_is_rejected() {
    let scratch = Scratch::new(Kind::Disk);
    let model_files = scratch.open(&[]);
    let message = format!(
        "model directory \"OUTER/model\" is in use by another ossc-agent (pid {})",
        std::process::id()
    );
    let hint = "to read the same model, start your program without ossc-agent; otherwise stop the other \
                process or use another model directory";
    assert_rejected(&scratch, &[blocks("a", 1)], &[&message, hint]);
    drop(model_files);
    drop(scratch.open(&[blocks("a", 1)]));
}

#[test]
fn occupied_paths_are_rejected() {
    const MOVE_IT: &str = "move it away or use another model directory";
    type Plant = fn(&Path);
    let cases: [(&str, Plant, &str); 4] = [
        (
            "a",
            |p| fs::write(p, "mine").unwrap(),
            "model/a\" is in the way of the model: it is a file whose size differs from the object's",
        ),
        ("a", |p| fs::create_dir(p).unwrap(), "model/a\" is in the way of the model: it is a directory"),
        (
            "a",
            |p| std::os::unix::fs::symlink("x", p).unwrap(),
            "model/a\" is in the way of the model: it is a symbolic link",
        ),
        (
            "b",
            |p| fs::write(p, "mine").unwrap(),
            "model/b\" is in the way of the model: it is a file where a directory is needed",
        ),
    ];
    for (name, plant, message) in cases {
        let scratch = Scratch::new(Kind::Disk);
        fs::create_dir(&scratch.config.model_dir).unwrap();
        plant(&scratch.path(name));
        let message = format!("\"OUTER/{message}, which ossc-agent does not replace");
        assert_rejected(&scratch, &[blocks("a", 1), blocks("b/c", 1)], &[&message, MOVE_IT]);
    }
    let scratch = Scratch::new(Kind::Disk);
    fs::create_dir(&scratch.config.model_dir).unwrap();
    fs::write(scratch.path("a"), "mine").unwrap();
    fs::create_dir(scratch.path("b")).unwrap();
    assert_rejected(
        &scratch,
        &[blocks("a", 1), blocks("b", 1), blocks("c", 1)],
        &[
            "2 paths are in the way of the model, and ossc-agent does not replace them: \
         \"OUTER/model/a\" is a file whose size differs from the object's, \"OUTER/model/b\" is a directory",
            "move them away or use another model directory",
        ],
    );
    let scratch = Scratch::new(Kind::Disk);
    fs::create_dir(&scratch.config.model_dir).unwrap();
    fs::write(scratch.path("d"), "mine").unwrap();
    assert_rejected(
        &scratch,
        &[object("d/", 0)],
        &[
            "\"OUTER/model/d\" is in the way of the model: it is a file, which ossc-agent does not replace",
            MOVE_IT,
        ],
    );
}

#[test]
fn a_strangers_file_that_appears_late_stays() {
    for kind in KINDS {
        let scratch = Scratch::new(kind);
        let old = blocks("a", 1);
        let model_files = scratch.open(std::slice::from_ref(&old));
        fs::write(scratch.path("a"), "mine").unwrap();
        model_files.publish(FileId(0)).unwrap_err();
        assert_eq!(fs::read(scratch.path("a")).unwrap(), b"mine");
        fs::remove_file(scratch.path("a")).unwrap();
        model_files.publish(FileId(0)).unwrap();
        complete(&model_files.files()[0]);
        drop(model_files);
        // Instead of an old version that is to be replaced.
        let model_files = scratch.open(&[version(&old, "two")]);
        fs::remove_file(scratch.path("a")).unwrap();
        fs::write(scratch.path("a"), "mine").unwrap();
        let error = model_files.publish(FileId(0)).unwrap_err();
        std::assert_matches!(error, Error::PathOccupied { .. }, "{error}");
        assert_eq!(fs::read(scratch.path("a")).unwrap(), b"mine");
        // Instead of a file that is to be hidden.
        fs::remove_file(scratch.path("a")).unwrap();
        model_files.publish(FileId(0)).unwrap();
        fs::remove_file(scratch.path("a")).unwrap();
        fs::write(scratch.path("a"), "mine").unwrap();
        model_files.close(|| ()).unwrap();
        assert_eq!(fs::read(scratch.path("a")).unwrap(), b"mine");
    }
}

#[test]
fn untrusted_state_directory_is_rejected() {
    let scratch = Scratch::new(Kind::Disk);
    fs::create_dir(&scratch.config.model_dir).unwrap();
    fs::write(scratch.path(".ossc"), "").unwrap();
    let assert_untrusted = |reason: &str| {
        let problem = format!("state directory \"OUTER/model/.ossc\" cannot be trusted: {reason}");
        assert_rejected(&scratch, &[blocks("a", 1)], &[&problem, "remove it and start again"]);
    };
    assert_untrusted("it is not a directory");
    fs::remove_file(scratch.path(".ossc")).unwrap();
    fs::create_dir(scratch.path(".ossc")).unwrap();
    fs::set_permissions(scratch.path(".ossc"), fs::Permissions::from_mode(0o775)).unwrap();
    assert_untrusted("other users may write in it");
    std::os::unix::fs::chown(scratch.path(".ossc"), Some(12345), None).unwrap();
    assert_untrusted("it belongs to another user");
}

#[test]
fn a_failure_halfway_takes_everything_back() {
    let old = blocks("a", 1);
    let scratch = loaded(Kind::Disk, std::slice::from_ref(&old));
    let lock = scratch.path(".ossc/lock");
    let before = scratch.listing();
    // The last file's ready file cannot be written.
    let last = blocks("z/z", 1);
    let hash = super::super::object_path::ObjectPath::new("z/z", 0).unwrap().hash();
    let obstacle = scratch.path(".ossc/ready").join(format!("{hash}.tmp"));
    fs::create_dir(&obstacle).unwrap();
    let objects = [version(&old, "two"), blocks("new/dir/b", 1), object("empty/", 0), last];
    let error = scratch.try_open(BOOT, &objects).unwrap_err();
    assert!(error.to_string().starts_with("cannot write ready file"), "{error}");
    fs::remove_dir(&obstacle).unwrap();
    assert!(lock.exists());
    assert_eq!(scratch.listing(), before);
    assert!(scratch.open(&[old]).files()[0].is_complete());
}

#[test]
fn misuse_and_limits_of_a_file() {
    let scratch = Scratch::new(Kind::Tmpfs);
    let model_files = scratch.open(&[blocks("a", 2)]);
    let file = &model_files.files()[0];
    fill_block(file, 0);
    let error = file.finalize().unwrap_err().to_string();
    assert_eq!(error, format!("{:?} is not complete: 1 of 2 blocks are ready", file.path()));
    for offset in [file.object().size - 1, file.object().size, u64::MAX] {
        let error = file.write_at(offset, b"xx").unwrap_err();
        std::assert_matches!(error, Error::Write { .. }, "{error}");
    }
    assert!(file.write_at(2 * B - 7, b"xx").is_ok());
}

#[test]
fn offline_needs_every_ready_file() {
    let scratch = Scratch::new(Kind::Disk);
    let model_dir = &scratch.config.model_dir;
    assert_eq!(errno(&recorded_objects(model_dir).unwrap_err()), Some(Errno::ENOENT));
    fs::create_dir(model_dir).unwrap();
    assert_eq!(recorded_objects(model_dir).unwrap(), []);
    drop(scratch.open(&[blocks("a", 1), blocks("b", 1)]));
    assert_eq!(recorded_objects(model_dir).unwrap().len(), 2);
    let ready = fs::read_dir(scratch.path(".ossc/ready")).unwrap().next().unwrap().unwrap().path();
    fs::write(&ready, "").unwrap();
    assert_eq!(
        parts(&recorded_objects(model_dir).unwrap_err().to_string()),
        [
            format!("ready file {ready:?} is damaged, so the model cannot be started offline").as_str(),
            "start without --offline"
        ]
    );
}
