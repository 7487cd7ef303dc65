//! Checks the file system of the model directory, and its free space.

use std::fs::File;
use std::path::Path;

use super::report::Check;
use ossc_base::{ByteSize, Object};
use ossc_config::Config;
use ossc_sys::file::{FileSystem, FreeSpace};
use ossc_sys::memory;

/// A warning is shown if less than 1/50 of the missing bytes stays free: many file systems then slow down.
const RESERVE_SHARE: u64 = 50;

/// Whether a directory is on a disk.
pub(super) fn is_on_disk(dir: &Path) -> bool {
    File::open(dir).and_then(FileSystem::of).is_ok_and(FileSystem::is_disk)
}

/// `dir` is the model directory, or the one in which it will be created.
pub(super) fn checks(config: &Config, dir: &Path, objects: Option<&[Object]>) -> Vec<Check> {
    let model_dir = &config.files.model_dir;
    let opened = match File::open(dir) {
        Ok(opened) => opened,
        Err(error) => {
            let advice = "use --model-dir with a directory that root can read";
            return vec![Check::fail("model directory", format!("{}: {error}", dir.display()), advice)];
        }
    };
    let mut checks = vec![model_directory(model_dir, dir)];
    if config.in_memory && is_on_disk(dir) {
        checks.push(Check::ok("file system", "tmpfs, which will be mounted: the model takes memory"));
        let memory = FreeSpace { bytes: memory::available_bytes(), inodes: None, is_memory: true };
        checks.extend(objects.map(|objects| free_space(memory, missing_bytes(model_dir, objects))));
        return checks;
    }
    checks.push(file_system(&opened));
    if let Some(objects) = objects {
        checks.push(match FreeSpace::of(&opened) {
            Ok(space) => free_space(space, missing_bytes(model_dir, objects)),
            Err(error) => Check::fail("free space", format!("statvfs(3): {error}"), "check the mount"),
        });
    }
    checks
}

fn model_directory(model_dir: &Path, dir: &Path) -> Check {
    let absolute = std::path::absolute(model_dir).unwrap_or_else(|_| model_dir.to_owned());
    if absolute == dir {
        Check::ok("model directory", absolute.display().to_string())
    } else {
        Check::ok("model directory", format!("{}, which will be created", absolute.display()))
    }
}

fn file_system(opened: &File) -> Check {
    match FileSystem::of(opened) {
        Ok(FileSystem::Other(found)) => Check::fail(
            "file system",
            found.to_owned(),
            "put the model on ext4, xfs, btrfs or tmpfs: other file systems cannot hold readers, or are remote",
        ),
        Ok(kind) if kind.is_disk() => Check::ok("file system", kind.name()),
        Ok(kind) => Check::ok(
            "file system",
            format!("{}: the model takes memory, and is gone after a reboot", kind.name()),
        ),
        Err(error) => Check::fail("file system", format!("statfs(2): {error}"), "check the mount"),
    }
}

/// Bytes of the model that earlier loads have not fetched. Complete files are recorded in the state directory.
fn missing_bytes(model_dir: &Path, objects: &[Object]) -> u64 {
    let recorded = ossc_modeldir::recorded_objects(model_dir).unwrap_or_default();
    let is_there = |object: &&Object| {
        recorded.iter().any(|known| known.key == object.key && known.etag == object.etag)
            && model_dir.join(&object.name).is_file()
    };
    let all: u64 = objects.iter().map(|object| object.size).sum();
    let there: u64 = objects.iter().filter(is_there).map(|object| object.size).sum();
    all.saturating_sub(there)
}

fn free_space(space: FreeSpace, missing: u64) -> Check {
    let Some(free) = space.bytes else { return Check::ok("free space", "the file system has no limit") };
    let seen = format!("{} free, {} to be loaded", ByteSize(free), ByteSize(missing));
    if free < missing {
        let more = ByteSize(missing - free);
        return Check::fail(
            "free space",
            seen,
            format!("free {more} or more, or choose another file system"),
        );
    }
    if free - missing < missing / RESERVE_SHARE {
        return Check::warn("free space", seen, "free some space: a nearly full file system is slow");
    }
    Check::ok("free space", seen)
}

#[cfg(test)]
mod tests {
    use super::super::report::Verdict;
    use super::*;

    #[test]
    fn a_model_that_does_not_fit_fails() {
        let space = |bytes| FreeSpace { bytes: Some(bytes), inodes: None, is_memory: false };
        for (free, missing, verdict) in [
            (1000, 1001, Verdict::Fail),
            (1000, 1000, Verdict::Warn),
            (2000, 1000, Verdict::Ok),
            (0, 0, Verdict::Ok),
        ] {
            assert_eq!(free_space(space(free), missing).verdict, verdict, "{free} {missing}");
        }
        assert_eq!(
            free_space(FreeSpace { bytes: None, inodes: None, is_memory: false }, 1).verdict,
            Verdict::Ok
        );
    }

    #[test]
    fn memory_is_known_for_what_it_is() {
        let check = file_system(&File::open("/dev/shm").unwrap());
        assert!(check.seen.starts_with("tmpfs"), "{}", check.seen);
        assert_eq!(file_system(&File::open("/proc").unwrap()).verdict, Verdict::Fail);
    }
}
