//! Checks whether the model would load faster in memory than on disk. The disk is the one that holds the model
//! directory.

use std::path::Path;
use std::time::Duration;

use super::report::Check;
use ossc_base::ByteSize;
use ossc_sys::{file, memory};

/// One part in this many of the memory is left to other programs.
const RESERVE_DIVISOR: u64 = 20;

/// The measurements that are compared.
#[derive(Debug, Clone, Copy)]
struct Measurements {
    /// Bytes of the model.
    model: u64,
    /// Bytes per second from the store.
    network: u64,
    /// Bytes per second that the disk writes.
    disk: u64,
    /// Bytes that the page cache accepts before writers wait for the disk.
    dirty_limit: u64,
    /// Most bytes of a model in memory.
    memory: u64,
}

/// Measures the disk for this time, and compares it with `network` (bytes per second).
pub(super) fn check(dir: &Path, model: u64, network: u64, time: Duration) -> Check {
    let disk = match file::measure_write_speed(dir, time) {
        Ok(disk) => disk,
        Err(error) => {
            let advice = "direct I/O does not work in this directory: check its mount and its free space";
            return Check::warn("place", format!("cannot measure the disk: {error}"), advice);
        }
    };
    let memory = memory::available_bytes().unwrap_or(0);
    recommend(Measurements {
        model,
        network,
        disk,
        dirty_limit: memory::dirty_limit().unwrap_or(0),
        memory: memory - memory / RESERVE_DIVISOR,
    })
}

fn recommend(measurements: Measurements) -> Check {
    let Measurements { model, network, disk, dirty_limit: ahead, memory } = measurements;
    let seconds = |bytes: u64, speed: u64| bytes / speed.max(1);
    let in_memory = seconds(model, network);
    let on_disk = in_memory.max(seconds(model.saturating_sub(ahead), disk));
    let disk = format!("about {on_disk} s on this disk, which writes {}/s", ByteSize(disk));
    if memory < model {
        return Check::ok("place", format!("{disk}; memory is too small for the model"));
    }
    let seen = format!("{disk}; {in_memory} s in memory");
    if on_disk > in_memory + in_memory / 5 + 1 {
        return Check::warn("place", seen, "use --in-memory to keep the model in memory");
    }
    Check::ok("place", seen)
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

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
