//! Computes the CRC-64 of file ranges in parallel. A single reader does not keep a fast disk busy. Used by `inspect`
//! and `compare`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};

use ossc_base::{ByteRange, Polynomial};
use ossc_sys::crc64::Crc64;

/// Bytes of one read: large enough for a disk, small enough for every thread to have its own buffer.
const READ_SIZE: usize = 1 << 20;
/// O_DIRECT needs buffers and offsets that are multiples of the disk's block size (open(2)), which is never larger.
const ALIGNMENT: usize = 4096;
/// Maximum number of threads; a disk gains nothing from more.
const MAX_THREADS: usize = 8;

/// A range of a file, and the polynomial of the checksum that is wanted of it.
pub(super) type Piece<'a> = (&'a File, ByteRange, Polynomial);

/// The checksum of each piece, in the same order. The pieces are started in this order, too, and `on_read` gets the index and the
/// checksum of each as soon as it is known.
pub(super) fn compute(pieces: &[Piece<'_>], on_read: impl Fn(usize, u64) + Sync) -> Vec<io::Result<u64>> {
    let next = AtomicUsize::new(0);
    let read = || {
        let mut memory = vec![0; READ_SIZE + ALIGNMENT];
        let skip = memory.as_ptr().align_offset(ALIGNMENT);
        let buffer = memory.get_mut(skip..skip.saturating_add(READ_SIZE)).unwrap_or_default();
        let mut found = Vec::new();
        loop {
            let at = next.fetch_add(1, Ordering::Relaxed);
            let Some(piece) = pieces.get(at) else { return found };
            found.push((at, piece_crc64(*piece, buffer).inspect(|crc64| on_read(at, *crc64))));
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from).clamp(1, MAX_THREADS);
    let mut found = std::thread::scope(|scope| {
        let others: Vec<_> = (1..threads).map(|_| scope.spawn(read)).collect();
        let mut found = read();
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
pub(super) fn piece_crc64((file, range, polynomial): Piece<'_>, buffer: &mut [u8]) -> io::Result<u64> {
    let mut crc64 = Crc64::new(polynomial);
    let mut at = range.start();
    while at < range.end() {
        // Reads always ask for the whole buffer, also at the end of the file, where fewer bytes are returned.
        let got = match file.read_at(buffer, at) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(got) => got,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        let left = usize::try_from(range.end() - at).unwrap_or(usize::MAX);
        let bytes = buffer.get(..got.min(left)).unwrap_or_default();
        crc64.update(bytes);
        at += bytes.len() as u64;
    }
    Ok(crc64.value())
}
