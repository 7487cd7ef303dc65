//! Checks the file system of the model directory, its free space and its speed.
//!
//! A user runs `ossc-agent doctor` to find problems before a download. Each `Check` is one line of the report. It has a
//! name and a finding, and advice if something is wrong.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::origin::OriginReport;
use super::report::Check;
use ossc_base::{ByteSize, Object, total_size};
use ossc_config::LoadSpec;
use ossc_sys::file::{self, FileSystem, FreeSpace};
use ossc_sys::memory;

/// The check warns if the space that stays free after the download is less than 1/50 (2 %) of the download's size.
/// Many file systems slow down when they are that full.
const DISK_RESERVE_DIVISOR: u64 = 50;

/// Returns the directory itself if it exists. Otherwise returns its nearest existing ancestor, in which it will be
/// created.
pub(super) fn nearest_existing_dir(dir: &Path) -> PathBuf {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("/")).to_owned()
}

/// Whether a directory is on a disk.
fn is_on_disk(dir: &Path) -> bool {
    File::open(dir).and_then(FileSystem::of).is_ok_and(FileSystem::is_disk)
}

/// Checks the model directory, its file system and its free space.
///
/// `dir` is the model directory, or the existing directory in which it will be created. `objects` are the model's
/// files. If they are unknown, the free space is not checked.
pub(super) fn checks(config: &LoadSpec, dir: &Path, objects: Option<&[Object]>) -> Vec<Check> {
    let model_dir = &config.files.model_dir;
    let opened = match File::open(dir) {
        Ok(opened) => opened,
        Err(error) => {
            let advice = "use --model-dir with a directory that root can read";
            return vec![Check::fail("model directory", format!("{}: {error}", dir.display()), advice)];
        }
    };

    let mut checks = vec![model_directory(model_dir, dir)];
    // The agent will mount a tmpfs over the directory, so check the free memory instead of the disk.
    if config.in_memory && is_on_disk(dir) {
        checks.push(Check::ok("file system", "tmpfs, which will be mounted: the model takes memory"));
        // `free_space` looks only at `bytes`, so `total` and `inodes` are dummies.
        let memory = FreeSpace { bytes: memory::available_bytes(), total: 0, inodes: None, is_memory: true };
        if let Some(objects) = objects {
            checks.push(free_space(memory, missing_bytes(model_dir, objects)));
        }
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

/// Reports the free space of an existing directory, into which `missing` bytes will be loaded.
pub(super) fn room_in(dir: &Path, missing: u64) -> Option<Check> {
    let space = File::open(dir).and_then(FreeSpace::of).ok()?;
    Some(free_space(space, missing))
}

/// Compares the speed of the disk with that of the network, and looks for other bottlenecks.
pub(super) fn speed_checks(
    config: &LoadSpec,
    dir: &Path,
    network: &OriginReport,
    measure_time: Duration,
) -> Vec<Check> {
    let Some(objects) = &network.objects else { return Vec::new() };

    let mut checks = Vec::new();
    if let Some(network_speed) = network.speed
        && !config.in_memory
        && is_on_disk(dir)
    {
        checks.push(disk_speed(dir, total_size(objects), network_speed, measure_time));
    }

    // Look for bottlenecks as if every file still had to be downloaded.
    let sizes: Vec<_> = objects.iter().map(|object| object.size).collect();
    let is_speed_measured = network.speed.is_some();
    for (seen, advice) in ossc_load::bottlenecks::find(config, Some(dir), &sizes, is_speed_measured) {
        checks.push(Check::warn("bottleneck", seen, advice));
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

/// Returns how many bytes of the model remain to be fetched. Only complete files count as fetched, and the state
/// directory records which files those are.
fn missing_bytes(model_dir: &Path, objects: &[Object]) -> u64 {
    // Without readable records, no file counts as fetched.
    let recorded = ossc_modeldir::recorded_objects(model_dir).unwrap_or_default();
    let is_fetched = |object: &&Object| {
        recorded.iter().any(|known| known.key == object.key && known.etag == object.etag)
            && model_dir.join(&object.name).is_file()
    };
    total_size(objects.iter().filter(|object| !is_fetched(object)))
}

fn free_space(space: FreeSpace, missing: u64) -> Check {
    let Some(free) = space.bytes else { return Check::ok("free space", "the file system has no limit") };
    let seen = format!("{} free, {} to be loaded", ByteSize(free), ByteSize(missing));

    if free < missing {
        let more = ByteSize(missing - free);
        let advice = format!("free {more} or more, or choose another file system");
        return Check::fail("free space", seen, advice);
    }
    let free_after_load = free - missing;
    if free_after_load < missing / DISK_RESERVE_DIVISOR {
        return Check::warn("free space", seen, "free some space: a nearly full file system is slow");
    }
    Check::ok("free space", seen)
}

/// A model in memory must leave 1/20 (5 %) of the available memory to other programs.
const MEMORY_RESERVE_DIVISOR: u64 = 20;

/// The measurements from which `recommend` decides between the disk and memory.
#[derive(Debug, Clone, Copy)]
struct Measurements {
    /// Bytes of the model.
    model: u64,
    /// The speed of the download from the store, in bytes per second.
    network: u64,
    /// Bytes per second that the disk writes.
    disk: u64,
    /// How many unwritten bytes the page cache accepts before the kernel makes writers wait for the disk.
    dirty_limit: u64,
    /// Maximum size in bytes of a model that fits into memory.
    memory: u64,
}

/// Measures the disk's write speed for `time`, and compares it with the speed of the network. `model` is the model's
/// size in bytes, and `network` is the network's speed in bytes per second.
fn disk_speed(dir: &Path, model: u64, network: u64, time: Duration) -> Check {
    let disk = match file::measure_write_speed(dir, time) {
        Ok(disk) => disk,
        Err(error) => {
            let advice = "direct I/O does not work in this directory: check its mount and its free space";
            return Check::warn("place", format!("cannot measure the disk: {error}"), advice);
        }
    };

    // If the available memory is unknown, assume none, so that memory is not recommended.
    let memory = memory::available_bytes().unwrap_or(0);
    recommend(Measurements {
        model,
        network,
        disk,
        dirty_limit: memory::dirty_limit().unwrap_or(0),
        memory: memory - memory / MEMORY_RESERVE_DIVISOR,
    })
}

/// Estimates how long the download takes to the disk and to memory, and recommends memory if that is clearly faster.
fn recommend(measurements: Measurements) -> Check {
    let Measurements { model, network, disk, dirty_limit, memory } = measurements;
    let seconds = |bytes: u64, speed: u64| bytes / speed.max(1);
    let seconds_in_memory = seconds(model, network);
    // The page cache absorbs the first `dirty_limit` bytes, so only the rest waits for the disk.
    let seconds_to_write = seconds(model.saturating_sub(dirty_limit), disk);
    // Downloading and writing overlap, so the slower of the two decides.
    let seconds_on_disk = seconds_in_memory.max(seconds_to_write);

    let disk_estimate = format!("about {seconds_on_disk} s on this disk, which writes {}/s", ByteSize(disk));
    if memory < model {
        return Check::ok("place", format!("{disk_estimate}; memory is too small for the model"));
    }

    let seen = format!("{disk_estimate}; {seconds_in_memory} s in memory");
    // Recommend memory only if the disk is clearly slower: by more than a fifth, plus a second.
    let is_disk_clearly_slower = seconds_on_disk > seconds_in_memory + seconds_in_memory / 5 + 1;
    if is_disk_clearly_slower {
        return Check::warn("place", seen, "load into memory, with --in-memory or on a tmpfs");
    }
    Check::ok("place", seen)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Verdict;

    #[test]
    fn a_directory_to_be_made_is_judged_by_the_one_above() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(nearest_existing_dir(dir.path()), dir.path());
        assert_eq!(nearest_existing_dir(&dir.path().join("a/b")), dir.path());
    }

    #[test]
    fn a_model_that_does_not_fit_fails() {
        let space = |bytes| FreeSpace { bytes: Some(bytes), total: 0, inodes: None, is_memory: false };
        for (free, missing, verdict) in [
            (1000, 1001, Verdict::Fail),
            (1000, 1000, Verdict::Warn),
            (2000, 1000, Verdict::Ok),
            (0, 0, Verdict::Ok),
        ] {
            assert_eq!(free_space(space(free), missing).verdict, verdict, "{free} {missing}");
        }
        assert_eq!(
            free_space(FreeSpace { bytes: None, total: 0, inodes: None, is_memory: false }, 1).verdict,
            Verdict::Ok
        );
    }

    #[test]
    fn memory_is_known_for_what_it_is() {
        let check = file_system(&File::open("/dev/shm").unwrap());
        assert!(check.seen.starts_with("tmpfs"), "{}", check.seen);
        assert_eq!(file_system(&File::open("/proc").unwrap()).verdict, Verdict::Fail);
    }

    #[test]
    fn memory_is_advised_where_the_disk_is_slow_and_the_model_fits() {
        const GB: u64 = 1_000_000_000;
        let facts = Measurements {
            model: 664 * GB,
            network: 12 * GB,
            disk: GB / 3,
            dirty_limit: 100 * GB,
            memory: 900 * GB,
        };
        let slow = recommend(facts);
        assert_eq!(slow.verdict, Verdict::Warn);
        assert!(
            slow.seen.starts_with("about 1692 s on this disk") && slow.seen.ends_with("; 55 s in memory"),
            "{slow:?}"
        );
        for better in [
            Measurements { disk: 12 * GB, ..facts },
            Measurements { memory: 600 * GB, ..facts },
            Measurements { model: 90 * GB, ..facts },
        ] {
            assert_eq!(recommend(better).verdict, Verdict::Ok, "{better:?}");
        }
    }
}
