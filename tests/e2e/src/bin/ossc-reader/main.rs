//! `ossc-reader`: reads files by a given access method and verifies every byte. The methods are those by which programs
//! read model files, and the offsets are random with a seed.
//!
//! The end-to-end tests start many readers while the files are still being filled. A reader determines the expected
//! bytes on its own: `FILE=synthetic:SEED` computes them, `FILE=like:REFERENCE` compares with another file. The exit
//! status is 0 if all bytes were right, 1 for a wrong byte, 2 for an errno, and 3 if the reader itself failed. The
//! first finding is printed on standard error.

mod kind;
mod mapped;
mod programs;
mod ranges;
mod ring;
mod syscalls;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::Context;
use clap::Parser;
use e2e::content::{Mismatch, Target};
use nix::errno::Errno;

use crate::kind::Kind;
use crate::ranges::RangeSpec;

/// Reads files by a given access method and verifies every byte
#[derive(Debug, Parser)]
struct Arguments {
    /// Access method
    #[arg(long, value_enum)]
    kind: Kind,
    /// Seed for files, offsets and lengths; the same seed reads the same ranges
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of reads per thread [default: 100; of a range above 1 MiB, two for each file]
    #[arg(long)]
    ops: Option<u64>,
    /// Number of threads
    #[arg(long, default_value_t = 1)]
    threads: u64,
    /// Whether a read may fail with an errno
    #[arg(long, value_enum, default_value_t = ExpectErrno::Ok)]
    expect_errno: ExpectErrno,
    /// Read this range of every file instead of random ones: OFFSET+LENGTH, or -LENGTH for the end
    #[arg(long, allow_hyphen_values = true)]
    range: Option<RangeSpec>,
    /// Directory for copies; to test copy_file_range(2), it must be on the file system of the files
    #[arg(long)]
    scratch: Option<PathBuf>,
    /// Files to read, each as FILE=synthetic:SEED or FILE=like:REFERENCE
    #[arg(required = true)]
    files: Vec<Target>,
}

/// Whether errnos are expected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum ExpectErrno {
    /// The first errno ends the reader
    Ok,
    /// Errnos are only counted
    Any,
}

/// Why a read failed.
#[derive(Debug)]
pub(crate) enum ReadError {
    /// A wrong byte, or a file that ends too early.
    WrongBytes(Mismatch),
    /// A system call failed, in the reader or in a program that it runs.
    Errno(Errno),
    /// The reader itself failed.
    Internal(anyhow::Error),
}

impl From<Errno> for ReadError {
    fn from(errno: Errno) -> Self {
        Self::Errno(errno)
    }
}

impl From<std::io::Error> for ReadError {
    fn from(error: std::io::Error) -> Self {
        match error.raw_os_error() {
            Some(raw) => Self::Errno(Errno::from_raw(raw)),
            None => Self::Internal(error.into()),
        }
    }
}

impl From<Mismatch> for ReadError {
    fn from(mismatch: Mismatch) -> Self {
        Self::WrongBytes(mismatch)
    }
}

impl From<anyhow::Error> for ReadError {
    fn from(error: anyhow::Error) -> Self {
        Self::Internal(error)
    }
}

impl ReadError {
    fn exit_status(&self) -> u8 {
        match self {
            Self::WrongBytes(_) => 1,
            Self::Errno(_) => 2,
            Self::Internal(_) => 3,
        }
    }

    fn report(&self, kind: Kind, path: &std::path::Path) {
        let (kind, path) = (kind.name(), path.display());
        match self {
            Self::WrongBytes(mismatch) => eprintln!("wrong byte: kind={kind} file={path} {mismatch}"),
            Self::Errno(errno) => eprintln!("errno: kind={kind} file={path} {errno:?}"),
            Self::Internal(error) => eprintln!("reader failed: kind={kind} file={path} {error:#}"),
        }
    }
}

/// Counters of all threads.
#[derive(Debug, Default)]
struct Totals {
    reads: AtomicU64,
    errnos: AtomicU64,
    stop: AtomicBool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let totals = Totals::default();

    let worst = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..arguments.threads.max(1))
            .map(|thread| {
                scope.spawn({
                    let (arguments, totals) = (&arguments, &totals);
                    move || run_thread(arguments, thread, totals)
                })
            })
            .collect();
        // The lowest status is the most severe one.
        threads.into_iter().filter_map(|thread| thread.join().unwrap_or(Some(3))).min()
    });

    let (reads, errnos) = (totals.reads.into_inner(), totals.errnos.into_inner());
    println!("kind={} reads={reads} errnos={errnos}", arguments.kind.name());
    ExitCode::from(worst.unwrap_or(0))
}

/// Runs the reads of one thread. Returns the exit status for its first error.
fn run_thread(arguments: &Arguments, thread: u64, totals: &Totals) -> Option<u8> {
    // Any odd constant gives each thread its own sequence. This one is 2^64 divided by the golden ratio.
    let seed = arguments.seed.wrapping_add(thread.wrapping_mul(0x9E37_79B9_7F4A_7C15));
    let mut rng = fastrand::Rng::with_seed(seed);
    let scratch = arguments.scratch.clone().unwrap_or_else(std::env::temp_dir);

    // The first read of a range waits for its bytes. Each further one only copies and compares them again.
    let is_long = arguments.range.is_some_and(RangeSpec::is_long);
    for op in 0..arguments.ops.unwrap_or(if is_long { 2 * arguments.files.len() as u64 } else { 100 }) {
        if totals.stop.load(Ordering::Relaxed) {
            return None;
        }

        // A given range is read from each file in turn, random ranges from random files.
        let index = match arguments.range {
            Some(_) => usize::try_from(op).unwrap_or(0) % arguments.files.len(),
            None => rng.usize(..arguments.files.len()),
        };
        let target = arguments.files.get(index)?;
        let result = read_once(arguments, target, &mut rng, &scratch);
        totals.reads.fetch_add(1, Ordering::Relaxed);

        match result {
            Ok(()) => {}
            Err(ReadError::Errno(_)) if arguments.expect_errno == ExpectErrno::Any => {
                totals.errnos.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => {
                totals.stop.store(true, Ordering::Relaxed);
                error.report(arguments.kind, target.path());
                return Some(error.exit_status());
            }
        }
    }
    None
}

/// Runs one read of the given kind.
fn read_once(
    arguments: &Arguments,
    target: &Target,
    rng: &mut fastrand::Rng,
    scratch: &std::path::Path,
) -> Result<(), ReadError> {
    let size = std::fs::metadata(target.path())?.len();
    let range = match arguments.range {
        Some(pick) => pick.resolve(size),
        None => ranges::random_range(rng, size),
    };

    let scratch = tempfile::tempdir_in(scratch).context("make a scratch directory")?;
    arguments.kind.read(target, size, range, rng, scratch.path())
}
