//! Bench: how long a read of 4 KiB waits during a load at full speed. The object has 100 GB, so its blocks have the largest
//! size. The model directory is an ext4 file system on a sparse image, which takes only the few gigabytes that arrive.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use xtask::cmd;
use xtask::server::{Server, Settings};

use super::agent::{Agent, Options};
use super::columns::{NetworkPath, distant};
use super::mount::Mount;
use super::table::{median, sorted};
use super::{PREFIX, reset_page_cache};
use crate::bench_pages::Conditions;

const OBJECT_BYTES: u64 = 100_000_000_000;
const READ_BYTES: usize = 4096;
const PATHS: [NetworkPath; 4] =
    [distant(30, 60, 600), distant(100, 9, 300), distant(100, 20, 125), distant(200, 2, 125)];
/// Time in which the agent adds connections, before the first read.
const RAMP_UP: Duration = Duration::from_secs(3);
const READING_TIME: Duration = Duration::from_secs(6);
/// Time from one read to the next.
const PAUSE: Duration = Duration::from_millis(50);
/// Every second read is at most this far ahead of the loaded bytes, where the blocks are in flight.
const AHEAD_BYTES: u64 = 128 << 20;
/// Steps through the object without a pattern: 2^64 divided by the golden ratio.
const STRIDE: u64 = 0x9e37_79b9_7f4a_7c15;
/// Time between two writes of the probe. Each of them has a new modification time, so it needs the file system's journal.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// A write of the probe that ends this much too late shows a stall. Busy processors delay it less.
const MIN_STALL: Duration = Duration::from_millis(20);

/// One read, in milliseconds.
struct Wait {
    total: f64,
    /// The part in which the machine stood still, or its file system took no write to another file either.
    stalled: f64,
}

/// Runs the measurement and returns the report.
pub(super) fn report(rounds: usize, conditions: &Conditions, scratch: &Path) -> Result<String> {
    let mut text = format!(
        "## A short read during a load\n\nWritten by `cargo xtask bench --reads`.\n\n{conditions}\n\
         The agent loads an object of 100 GB with its defaults, to ext4 on a sparse image. From {} s on, a program reads 4 KiB at a \
         time for {} s: in turn anywhere in the object, and among the blocks in flight. The table has all reads of {rounds} \
         loads. The target is 4 latencies and the time of 1 MiB on one connection. A probe writes a byte to another file every {} ms. \
         A delay of {} ms or more is a stall of the file system or of the virtual machine, in which the load stands still, \
         too. The last two columns leave this time out.\n\n\
         | store | share of the link | reads | target, ms | median, ms | slowest, ms | above the target | slowest without stalls, ms | \
         above the target without stalls |\n\
         |---|---|---|---|---|---|---|---|---|\n",
        RAMP_UP.as_secs(),
        READING_TIME.as_secs(),
        PROBE_INTERVAL.as_millis(),
        MIN_STALL.as_millis()
    );
    for path in PATHS {
        let synthetic = vec![(format!("{PREFIX}model.bin"), OBJECT_BYTES)];
        let server = Server::start(&Settings { synthetic, ..path.settings() })?;
        let loads = (0..rounds).map(|_| measure(&server, path, scratch)).collect::<Result<Vec<_>>>()?;
        let share = median(&sorted(loads.iter().map(|(speed, _)| speed / path.link_rate as f64)));
        let waits = || loads.iter().flat_map(|(_, waits)| waits);
        let total = sorted(waits().map(|wait| wait.total));
        let unstalled = sorted(waits().map(|wait| wait.total - wait.stalled));
        let target = target(path);
        let tail = |waits: &[f64]| {
            let late = waits.iter().filter(|wait| **wait > target).count();
            format!("{:.0} | {late}", waits.last().unwrap_or(&f64::NAN))
        };
        text += &format!(
            "| {} | {share:.2} | {} | {target:.0} | {:.0} | {} | {} |\n",
            path.describe(),
            total.len(),
            median(&total),
            tail(&total),
            tail(&unstalled)
        );
    }
    Ok(text)
}

/// The longest that a read should take, in milliseconds.
fn target(path: NetworkPath) -> f64 {
    f64::from(4 * path.latency_ms) + f64::from(1 << 20) * 1e3 / path.connection_rate as f64
}

/// Reads during one load. Returns the speed of the load meanwhile in bytes per second, and the time of each read.
fn measure(server: &Server, path: NetworkPath, scratch: &Path) -> Result<(f64, Vec<Wait>)> {
    let image = tempfile::NamedTempFile::new_in(scratch)?;
    image.as_file().set_len(2 * OBJECT_BYTES)?;
    // The kernel would otherwise initialize the inode tables during the load, which a disk in use has done long before.
    let options = ["-q", "-T", "largefile4", "-E", "nodiscard,lazy_journal_init=1,lazy_itable_init=0"];
    cmd::run_quietly(Command::new("mkfs.ext4").args(options).arg(image.path()))?;
    let disk = Mount::image(scratch.join("disk"), image.path())?;
    let _memory = reset_page_cache(path.link_rate * (RAMP_UP + READING_TIME).as_secs())?;
    let options = Options { program: None, connections: None, sources: "", keeps_running: true };
    let mut agent = Agent::start(server, options, disk.path())?;
    agent.wait_for("files_visible")?;
    let file = File::open(disk.path().join("models/model.bin")).context("cannot open the model")?;
    let other = File::create(disk.path().join("probe")).context("cannot create the probe's file")?;
    sleep(RAMP_UP);
    let (began, before) = (Instant::now(), written(agent.pid())?);
    let write = move |_| timed(|| other.write_all_at(&[1], 0)).context("the probe cannot write");
    let probe = thread::spawn(move || repeat(began, PROBE_INTERVAL, write));
    let reads = repeat(began, PAUSE, |number| {
        let random = STRIDE.wrapping_mul(number) >> 16;
        let offset = match number % 2 {
            0 => written(agent.pid())? + random % AHEAD_BYTES,
            _ => random % (OBJECT_BYTES - READ_BYTES as u64),
        };
        let loaded = written(agent.pid())?;
        let read =
            timed(|| file.read_exact_at(&mut [0; READ_BYTES], offset)).context("cannot read the model")?;
        let seconds = (read.end - read.start).as_secs_f64();
        if seconds * 1e3 > target(path) {
            let share = (written(agent.pid())? - loaded) as f64 / seconds / path.link_rate as f64;
            eprintln!("read {number} took {seconds:.3} s, in which the load had {share:.2} of the link");
        }
        Ok(read)
    })?;
    let speed = (written(agent.pid())? - before) as f64 / began.elapsed().as_secs_f64();
    let writes = probe.join().map_err(|_| anyhow!("the probe has panicked"))??;
    Ok((speed, reads.iter().map(|read| Wait::of(read, &writes)).collect()))
}

/// Repeats a call with this pause until the reading time is over.
fn repeat<T>(began: Instant, pause: Duration, mut call: impl FnMut(u64) -> Result<T>) -> Result<Vec<T>> {
    let numbers = (1..).take_while(|_| began.elapsed() < READING_TIME);
    numbers.map(|number| call(number).inspect(|_| sleep(pause))).collect()
}

/// When a system call began and ended.
fn timed(call: impl FnOnce() -> io::Result<()>) -> io::Result<Range<Instant>> {
    let start = Instant::now();
    call().map(|()| start..Instant::now())
}

impl Wait {
    fn of(read: &Range<Instant>, writes: &[Range<Instant>]) -> Self {
        let overlap = |other: &Range<Instant>| {
            read.end.min(other.end).saturating_duration_since(read.start.max(other.start)).as_secs_f64() * 1e3
        };
        let delays =
            writes.iter().zip(writes.iter().skip(1)).map(|(last, next)| last.end + PROBE_INTERVAL..next.end);
        let stalls = delays.filter(|delay| delay.end >= delay.start + MIN_STALL);
        Self { total: overlap(read), stalled: stalls.map(|stall| overlap(&stall)).sum() }
    }
}

/// Bytes that a process has passed to write(2) and its relatives (proc_pid_io(5)).
fn written(pid: u32) -> Result<u64> {
    let counters = fs::read_to_string(format!("/proc/{pid}/io")).context("the agent has ended")?;
    let bytes = counters.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok());
    bytes.context("the kernel does not count written bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_delays_of_the_probe_during_a_read_are_its_stalls() {
        let zero = Instant::now();
        let span = |(start, end)| zero + Duration::from_millis(start)..zero + Duration::from_millis(end);
        // A stall until 110, a short delay, a slow write from 149, and a late wake-up from 190.
        let writes = [(0, 1), (11, 110), (120, 139), (149, 180), (300, 301), (311, 400)].map(span);
        let wait = Wait::of(&span((100, 200)), &writes);
        assert_eq!(format!("{:.0} {:.0}", wait.total, wait.stalled), "100 51");
    }
}
