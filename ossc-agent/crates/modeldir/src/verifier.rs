//! Computes the checksums of bytes on a disk.
//!
//! The CRC-64 of blocks is computed in parallel, because a single reader does not keep a fast disk busy. Any other digest
//! takes the bytes of a file in order ([`Hasher`]). Used for the comparison at a start, for the later one, for `verify`, and
//! for files that are being loaded.

mod hasher;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;

pub use self::hasher::Hasher;
use ossc_base::{ByteRange, Digest, Polynomial};
use ossc_sys::crc64::Crc64;

/// Bytes of one read: large enough for a disk, small enough for every thread to have its own buffer.
const READ_SIZE: usize = 1 << 20;
/// O_DIRECT needs buffers and offsets that are multiples of the disk's block size (open(2)), which is never larger.
const ALIGNMENT: usize = 4096;
/// Maximum number of threads for the CRC-64; a disk gains nothing from more.
const MAX_THREADS: usize = 8;
/// Most files that are hashed at the same time.
const MAX_FILES: usize = 32;
/// Smaller files say nothing about the speed of the disk.
const MIN_MEASURED_FILE: u64 = 16 << 20;

/// A range of a file, and the polynomial of the checksum that is wanted of it.
pub(super) type Piece<'a> = (&'a File, ByteRange, Polynomial);

/// Reads a whole file, and returns its digest of the kind of `expected`.
pub fn digest_of(file: &File, expected: &Digest) -> io::Result<Digest> {
    let size = file.metadata()?.len();
    let mut hasher = Hasher::new(expected, size);
    read(file, ByteRange::new(0, size), &mut vec![0; READ_SIZE], |bytes| hasher.update(bytes))?;
    Ok(hasher.finish())
}

/// The checksum of each piece, in the same order. The pieces are started in this order, too, and `on_read` gets the index and the
/// checksum of each as soon as it is known. With a `hasher`, one thread reads them all, and the hasher gets their bytes.
pub(super) fn compute(
    pieces: &[Piece<'_>],
    hasher: Option<&mut Hasher>,
    on_read: impl Fn(usize, u64) + Sync,
) -> Vec<io::Result<u64>> {
    let next = AtomicUsize::new(0);
    let read = |mut hasher: Option<&mut Hasher>| {
        let mut memory = vec![0; READ_SIZE + ALIGNMENT];
        let skip = memory.as_ptr().align_offset(ALIGNMENT);
        let buffer = memory.get_mut(skip..skip.saturating_add(READ_SIZE)).unwrap_or_default();
        let mut found = Vec::new();
        loop {
            let at = next.fetch_add(1, Ordering::Relaxed);
            let Some(piece) = pieces.get(at) else { return found };
            let crc64 = piece_crc64(*piece, buffer, hasher.as_deref_mut());
            found.push((at, crc64.inspect(|crc64| on_read(at, *crc64))));
        }
    };
    let processors = || std::thread::available_parallelism().map_or(1, usize::from);
    let threads = if hasher.is_some() { 1 } else { processors().min(MAX_THREADS) };
    let mut found = std::thread::scope(|scope| {
        let others: Vec<_> = (1..threads).map(|_| scope.spawn(|| read(None))).collect();
        let mut found = read(hasher);
        for other in others {
            // A thread that panicked has not read all its ranges, so the panic is propagated.
            found.extend(other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        found
    });
    found.sort_by_key(|(at, _)| *at);
    found.into_iter().map(|(_, sum)| sum).collect()
}

/// The checksum of a piece, read through `buffer`.
pub(super) fn piece_crc64(
    (file, range, polynomial): Piece<'_>,
    buffer: &mut [u8],
    mut hasher: Option<&mut Hasher>,
) -> io::Result<u64> {
    let mut crc64 = Crc64::new(polynomial);
    read(file, range, buffer, |bytes| {
        crc64.update(bytes);
        hasher.iter_mut().for_each(|hasher| hasher.update(bytes));
    })?;
    Ok(crc64.value())
}

/// Reads a range through `buffer`.
pub(super) fn read(
    file: &File,
    range: ByteRange,
    buffer: &mut [u8],
    mut use_bytes: impl FnMut(&[u8]),
) -> io::Result<()> {
    let mut at = range.start();
    while at < range.end() {
        let left = usize::try_from(range.end() - at).unwrap_or(usize::MAX).min(buffer.len());
        // Whole sectors, also at the end of the file, where fewer bytes are returned.
        let length = left.next_multiple_of(ALIGNMENT).min(buffer.len());
        let got = match file.read_at(buffer.get_mut(..length).unwrap_or_default(), at) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(got) => got.min(left),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        use_bytes(buffer.get(..got).unwrap_or_default());
        at += got as u64;
    }
    Ok(())
}

/// Calls `hash` for each file, which returns the size of the file.
///
/// A hash takes one processor, so a fast disk needs several files at once. From a slow disk they would all be finished at the
/// very end, and a start that is interrupted before that would have achieved nothing. So the number of files doubles while
/// processors are the limit, and halves otherwise.
pub(super) fn hash_files<T: Sync>(files: &[T], hash: impl Fn(&T) -> u64 + Sync) {
    let (mut files, mut running, mut limit, hash) = (files.iter(), 0, 1_usize, &hash);
    let (sender, results) = channel();
    std::thread::scope(|scope| {
        loop {
            for file in files.by_ref().take(limit.saturating_sub(running)) {
                let sender = sender.clone();
                running += 1;
                scope.spawn(move || {
                    let started = Instant::now();
                    let is_measured = hash(file) >= MIN_MEASURED_FILE;
                    sender.send(is_measured.then(|| processor_time() * 2 > started.elapsed()))
                });
            }
            match (running > 0).then(|| results.recv()) {
                Some(Ok(Some(true))) => limit = MAX_FILES.min(limit * 2),
                Some(Ok(Some(false))) => limit = limit.div_ceil(2),
                Some(Ok(None)) => {}
                Some(Err(_)) | None => return,
            }
            running -= 1;
        }
    });
}

/// Processor time of this thread.
fn processor_time() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_THREAD);
    let micros = usage.map_or(0, |usage| (usage.user_time() + usage.system_time()).num_microseconds());
    Duration::from_micros(micros.unsigned_abs())
}
