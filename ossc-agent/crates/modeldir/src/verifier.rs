//! Computes the checksums of files on a disk.
//!
//! The checksums serve three purposes: to compare existing files with the objects in the store, to verify downloaded
//! files, and for the command `verify`.
//!
//! A single thread does not keep a fast disk busy. So a file is divided into *pieces*, and several threads compute a
//! CRC-64 of each piece. The store may also state a digest of the whole file, such as a SHA-256. A [`Hasher`] computes
//! a digest, and needs its bytes in order. Some digests can be split into ranges, each with its own hasher and thread.
//! For the others, one thread reads the whole file.

mod hasher;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Mutex;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;

pub use self::hasher::Hasher;
use ossc_base::{ByteRange, Digest, Polynomial, lock};
use ossc_sys::crc64::Crc64;
use ossc_sys::file::{ALIGNMENT, AlignedBuffer};

/// The size of one read. It is large enough for a disk, and small enough for every thread to have its own buffer.
const READ_SIZE: usize = 1 << 20;
/// Maximum number of threads for one file; a disk gains nothing from more.
const MAX_THREADS: u32 = 8;
/// The minimum number of consecutive pieces that one thread hashes for a digest. A piece at the boundary between two
/// threads' ranges is read by both threads, so shorter ranges would waste more reads.
const MIN_PIECES_IN_A_ROW: u64 = 16;
/// Maximum number of files that are hashed at the same time.
const MAX_FILES: usize = 32;
/// The minimum size of a file whose hashing is timed. Smaller files say nothing about the speed of the disk.
const MIN_MEASURED_FILE: u64 = 16 << 20;

/// A piece to read: a file, a range of that file, and the polynomial of the CRC-64 to compute for the range.
pub(super) type Piece<'a> = (&'a File, ByteRange, Polynomial);

/// Reads a whole file, and returns its digest, computed in the same way as `expected`.
pub fn digest_of(file: &File, expected: &Digest) -> io::Result<Digest> {
    let size = file.metadata()?.len();
    let mut hasher = Hasher::new(expected, size);
    read(file, ByteRange::new(0, size), &mut vec![0; READ_SIZE], |bytes| hasher.update(bytes))?;
    Ok(hasher.finish())
}

/// Returns the checksum of each piece, in the same order.
///
/// The threads also begin to read the pieces in this order. `on_read` is called with the index and the checksum of
/// each piece as soon as the checksum is known.
///
/// If `expected` is given, the pieces must be all blocks of one file. The result then includes the file's digest,
/// computed in the same way as `expected`.
pub(super) fn compute(
    pieces: &[Piece<'_>],
    expected: Option<&Digest>,
    on_read: impl Fn(usize, u64) + Sync,
) -> (Vec<io::Result<u64>>, Option<Digest>) {
    let tasks = tasks(pieces, expected);
    let threads = tasks.len().min(ossc_sys::processors::threads(MAX_THREADS) as usize);
    let tasks = Mutex::new(tasks.into_iter());
    let hashers = Mutex::new(Vec::new());

    // Each thread takes tasks until none is left, and returns the checksums with the indexes of their pieces.
    let work = || {
        let buffer = &mut AlignedBuffer::new(READ_SIZE);
        let mut found = Vec::new();
        loop {
            let Some((indexes, mut hasher)) = lock(&tasks).next() else { return found };
            // The hasher's range may begin inside the piece before this task's first piece. Then read that piece too.
            let previous = indexes.start.checked_sub(1).and_then(|index| pieces.get(index));
            if let Some(hasher) = &mut hasher
                && let Some(&(file, previous_range, polynomial)) = previous
                && hasher.missing().start() < previous_range.end()
            {
                // Ignore an error, because the task that owns the piece reports it.
                piece_crc64((file, previous_range, polynomial), buffer, Some(hasher)).ok();
            }
            for (index, piece) in indexes.clone().zip(pieces.get(indexes).unwrap_or_default()) {
                let crc64 = piece_crc64(*piece, buffer, hasher.as_mut());
                if let Ok(crc64) = &crc64 {
                    on_read(index, *crc64);
                }
                found.push((index, crc64));
            }
            // Keep the task's hasher, if it has one. All hashers are joined into the digest below.
            lock(&hashers).extend(hasher);
        }
    };

    let mut found = std::thread::scope(|scope| {
        let other_threads: Vec<_> = (1..threads).map(|_| scope.spawn(work)).collect();
        let mut found = work();
        for other in other_threads {
            // A thread that panicked has not read all its ranges, so the panic is propagated.
            found.extend(other.join().unwrap_or_else(|panic| resume_unwind(panic)));
        }
        found
    });

    found.sort_by_key(|(index, _)| *index);
    let digest = Hasher::join(std::mem::take(&mut *lock(&hashers)));
    (found.into_iter().map(|(_, sum)| sum).collect(), digest)
}

/// Divides the pieces into tasks. One thread reads the pieces of a task in order.
///
/// Without a digest, a task is a single piece. With a digest, a task consists of one hasher and the pieces that begin
/// in that hasher's range.
fn tasks(pieces: &[Piece<'_>], expected: Option<&Digest>) -> Vec<(Range<usize>, Option<Hasher>)> {
    let Some(expected) = expected else {
        return (0..pieces.len()).map(|index| (index..index + 1, None)).collect();
    };

    // The pieces are the blocks of one file, so the first ends at the block size, and the last at the file size.
    let block_bytes = pieces.first().map_or(0, |(_, range, _)| range.end());
    let size = pieces.last().map_or(0, |(_, range, _)| range.end());

    let first_piece_from = |offset| pieces.partition_point(|(_, range, _)| range.start() < offset);
    let task = |hasher: Hasher| {
        let first = first_piece_from(hasher.missing().start());
        let end = first_piece_from(hasher.missing().end());
        (first..end, Some(hasher))
    };
    Hasher::split(expected, size, MIN_PIECES_IN_A_ROW * block_bytes).into_iter().map(task).collect()
}

/// Reads a piece through `buffer`, and returns its CRC-64. The bytes are also passed to `hasher`, which ignores those
/// outside its own range.
pub(super) fn piece_crc64(
    (file, range, polynomial): Piece<'_>,
    buffer: &mut [u8],
    mut hasher: Option<&mut Hasher>,
) -> io::Result<u64> {
    let mut crc64 = Crc64::new(polynomial);
    let mut offset = range.start();
    read(file, range, buffer, |bytes| {
        crc64.update(bytes);
        if let Some(hasher) = &mut hasher {
            hasher.update_at(offset, bytes);
        }
        offset += bytes.len() as u64;
    })?;
    Ok(crc64.value())
}

/// Reads a range through `buffer`, and calls `use_bytes` with the bytes of each read.
pub(super) fn read(
    file: &File,
    range: ByteRange,
    buffer: &mut [u8],
    mut use_bytes: impl FnMut(&[u8]),
) -> io::Result<()> {
    let mut offset = range.start();
    while offset < range.end() {
        let left = usize::try_from(range.end() - offset).unwrap_or(usize::MAX).min(buffer.len());
        // Read whole sectors, as `O_DIRECT` requires. At the end of the file, the read returns fewer bytes.
        let length = left.next_multiple_of(ALIGNMENT).min(buffer.len());
        let count = match file.read_at(buffer.get_mut(..length).unwrap_or_default(), offset) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => count.min(left),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };

        use_bytes(buffer.get(..count).unwrap_or_default());
        offset += count as u64;
    }
    Ok(())
}

/// What limited the speed at which a file was hashed.
enum Bottleneck {
    Cpu,
    Disk,
    /// The file was too small to tell.
    Unknown,
}

/// Calls `hash` for each file, on several threads. `hash` returns the size of the file.
///
/// Hashing one file occupies one CPU, so keeping a fast disk busy takes several files at once. But on a slow disk,
/// files that are read together all finish at the very end, and an interruption before that would lose all the work.
///
/// So the number of concurrent files starts at one. After each file, the number doubles if the CPU was the bottleneck
/// for that file, and halves if the disk was.
pub(super) fn hash_files<T: Sync>(files: &[T], hash: impl Fn(&T) -> u64 + Sync) {
    let hash = &hash;
    let mut files = files.iter();
    let mut running = 0;
    let mut limit = 1_usize;
    let (sender, results) = channel();

    std::thread::scope(|scope| {
        loop {
            for file in files.by_ref().take(limit.saturating_sub(running)) {
                let sender = sender.clone();
                running += 1;
                // A panic is sent too, because the loop waits for a result of each thread.
                scope.spawn(move || {
                    let hash_and_measure = || bottleneck_of(|| hash(file));
                    sender.send(catch_unwind(AssertUnwindSafe(hash_and_measure)))
                });
            }
            if running == 0 {
                return;
            }
            match results.recv() {
                Ok(Ok(Bottleneck::Cpu)) => limit = MAX_FILES.min(limit * 2),
                Ok(Ok(Bottleneck::Disk)) => limit = limit.div_ceil(2),
                Ok(Ok(Bottleneck::Unknown)) => {}
                Ok(Err(panic)) => resume_unwind(panic),
                Err(_) => return,
            }
            running -= 1;
        }
    });
}

/// Calls `hash`, and returns what limited its speed. `hash` returns the size of its file.
///
/// The CPU counts as the bottleneck if the thread computed for more than half of the time. The calling thread must be
/// new, because all its CPU time is attributed to this file.
fn bottleneck_of(hash: impl FnOnce() -> u64) -> Bottleneck {
    let started = Instant::now();
    if hash() < MIN_MEASURED_FILE {
        Bottleneck::Unknown
    } else if cpu_time() * 2 > started.elapsed() {
        Bottleneck::Cpu
    } else {
        Bottleneck::Disk
    }
}

/// The CPU time of this thread.
fn cpu_time() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_THREAD);
    let micros = usage.map_or(0, |usage| (usage.user_time() + usage.system_time()).num_microseconds());
    Duration::from_micros(micros.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha256};

    use super::*;
    use ossc_base::Algorithm;

    #[test]
    #[should_panic(expected = "the second file")]
    fn a_panic_in_a_hash_reaches_the_caller() {
        hash_files(&[1, 2, 3], |file| {
            assert_ne!(*file, 2, "the second file");
            0
        });
    }

    #[test]
    fn parts_that_begin_inside_blocks_are_hashed_by_several_tasks() {
        let mut random = fastrand::Rng::with_seed(3);
        let bytes: Vec<u8> = std::iter::repeat_with(|| random.u8(..)).take(1000).collect();
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&bytes, 0).unwrap();
        let block = |index: u64| (&file, ByteRange::new(index * 10, index * 10 + 10), Polynomial::Xz);
        let pieces: Vec<_> = (0..100).map(block).collect();
        let crcs = |found: Vec<io::Result<u64>>| found.into_iter().map(Result::unwrap).collect::<Vec<_>>();
        let parts = [0..165, 165..400, 400..433, 433..997, 997..1000];
        let value = Sha256::digest(parts.clone().map(|part| Sha256::digest(&bytes[part])).concat());
        let expected = Digest::new(Algorithm::Sha256, &value)
            .unwrap()
            .by_part_sizes(&parts.map(|part| part.len() as u64));
        assert_eq!(tasks(&pieces, Some(&expected)).len(), 4);
        let (found, digest) = compute(&pieces, Some(&expected), |_, _| ());
        assert_eq!((crcs(found), digest), (crcs(compute(&pieces, None, |_, _| ()).0), Some(expected)));
    }
}
