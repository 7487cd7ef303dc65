//! Bench: how long a read of 4 KiB waits during a load at full speed. The object has 100 GB, so its blocks have the largest
//! size. The model directory is an ext4 file system on a sparse image, which takes only the few gigabytes that arrive.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::agent::{Agent, Options};
use super::columns::{NetworkPath, distant};
use super::mount::Mount;
use super::table::{median, sorted};
use super::{PREFIX, reset_page_cache};
use crate::cmd;
use crate::server::{Server, Settings};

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

/// Runs the measurement and returns the report.
pub(super) fn report(rounds: usize, machine: &str, scratch: &Path) -> Result<String> {
    let mut text = format!(
        "# A short read during a load\n\nPrinted by `cargo xtask bench --reads`.\n\n{machine}\n\
         The agent loads an object of 100 GB with its defaults, to ext4 on a sparse image. From {} s on, a program reads 4 KiB at a \
         time for {} s: in turn anywhere in the object, and among the blocks in flight. The table has all reads of {rounds} \
         loads. The target is 4 latencies and the time of 1 MiB on one connection.\n\n\
         | store | share of the link | reads | median, ms | slowest, ms | target, ms | reads above it |\n\
         |---|---|---|---|---|---|---|\n",
        RAMP_UP.as_secs(),
        READING_TIME.as_secs()
    );
    for path in PATHS {
        let synthetic = vec![(format!("{PREFIX}model.bin"), OBJECT_BYTES)];
        let server = Server::start(&Settings { synthetic, ..path.settings() })?;
        let loads = (0..rounds).map(|_| measure(&server, path, scratch)).collect::<Result<Vec<_>>>()?;
        let share = median(&sorted(loads.iter().map(|(speed, _)| speed / path.link_rate as f64)));
        let waits = sorted(loads.into_iter().flat_map(|(_, waits)| waits));
        let target = f64::from(4 * path.latency_ms) + f64::from(1 << 20) * 1e3 / path.connection_rate as f64;
        text += &format!(
            "| {} | {share:.2} | {} | {:.0} | {:.0} | {target:.0} | {} |\n",
            path.describe(),
            waits.len(),
            median(&waits),
            waits.last().unwrap_or(&f64::NAN),
            waits.iter().filter(|wait| **wait > target).count()
        );
    }
    Ok(text)
}

/// Reads during one load. Returns the speed of the load meanwhile in bytes per second, and the time of each read in
/// milliseconds.
fn measure(server: &Server, path: NetworkPath, scratch: &Path) -> Result<(f64, Vec<f64>)> {
    let image = tempfile::NamedTempFile::new_in(scratch)?;
    image.as_file().set_len(2 * OBJECT_BYTES)?;
    let options = ["-q", "-T", "largefile4", "-E", "nodiscard,lazy_journal_init=1"];
    cmd::run_quietly(Command::new("mkfs.ext4").args(options).arg(image.path()))?;
    let disk = Mount::image(scratch.join("disk"), image.path())?;
    let _memory = reset_page_cache(path.link_rate * (RAMP_UP + READING_TIME).as_secs())?;
    let options = Options { program: None, connections: None, sources: "", keeps_running: true };
    let mut agent = Agent::start(server, options, disk.path())?;
    agent.wait_for("files_visible")?;
    let file = File::open(disk.path().join("models/model.bin")).context("cannot open the model")?;
    sleep(RAMP_UP);
    let (began, before, mut waits) = (Instant::now(), written(agent.pid())?, Vec::new());
    for number in (1..).take_while(|_| began.elapsed() < READING_TIME) {
        let random = STRIDE.wrapping_mul(number) >> 16;
        let offset = match number % 2 {
            0 => written(agent.pid())? + random % AHEAD_BYTES,
            _ => random % (OBJECT_BYTES - READ_BYTES as u64),
        };
        let start = Instant::now();
        file.read_exact_at(&mut [0; READ_BYTES], offset).context("cannot read the model")?;
        waits.push(start.elapsed().as_secs_f64() * 1e3);
        sleep(PAUSE);
    }
    Ok(((written(agent.pid())? - before) as f64 / began.elapsed().as_secs_f64(), waits))
}

/// Bytes that a process has passed to write(2) and its relatives (proc_pid_io(5)).
fn written(pid: u32) -> Result<u64> {
    let counters = fs::read_to_string(format!("/proc/{pid}/io")).context("the agent has ended")?;
    let bytes = counters.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok());
    bytes.context("the kernel does not count written bytes")
}
