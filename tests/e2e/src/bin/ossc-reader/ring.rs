//! Reads through io_uring, in batches.
//!
//! `kind` uses it. Like streaming loaders, it submits several reads with one io_uring_enter(2). After a short read, it
//! reads the remaining range in another batch.

use std::fs::File;
use std::ops::Range;
use std::os::fd::AsRawFd;

use e2e::content::{Mismatch, Target};
use e2e::sys::{Ring, RingFile, RingRead};
use nix::errno::Errno;

use crate::ReadError;

/// Number of reads in a batch. The range is divided between them.
const BATCH_READS: u64 = 4;

/// How the reads refer to the file.
#[derive(Debug, Clone, Copy)]
pub(crate) enum FileReference {
    /// By descriptor.
    Descriptor,
    /// As a registered file.
    Registered,
}

/// Reads `range` in one batch, and in more batches after short reads, and verifies the bytes.
pub(crate) fn read(target: &Target, range: Range<u64>, naming: FileReference) -> Result<(), ReadError> {
    let file = File::open(target.path())?;
    let mut ring = Ring::new(8)?;
    let name = match naming {
        FileReference::Descriptor => RingFile::Plain(file.as_raw_fd()),
        FileReference::Registered => {
            ring.register(&file)?;
            RingFile::Registered(0)
        }
    };

    let piece = (range.end - range.start).div_ceil(BATCH_READS).max(1);
    let mut wanted: Vec<Range<u64>> = (0..BATCH_READS)
        .map(|index| range.start + index * piece)
        .filter(|start| *start < range.end)
        .map(|start| start..(start + piece).min(range.end))
        .collect();

    while !wanted.is_empty() {
        let reads = wanted.iter().map(request).collect::<Result<Vec<_>, Errno>>()?;
        let mut rest = Vec::new();
        for (read, range) in ring.read(name, reads)?.into_iter().zip(&wanted) {
            let got = read.result?;
            if got == 0 {
                return Err(Mismatch::early_end(range.start).into());
            }
            target.check(range.start, read.buffer.get(..got).ok_or(Errno::EOVERFLOW)?)?;

            let end = range.start + got as u64;
            if end < range.end {
                rest.push(end..range.end);
            }
        }
        wanted = rest;
    }
    Ok(())
}

fn request(range: &Range<u64>) -> Result<RingRead, Errno> {
    let length = usize::try_from(range.end - range.start).map_err(|_| Errno::EOVERFLOW)?;
    Ok(RingRead { offset: range.start, buffer: vec![0; length], result: Err(Errno::EINPROGRESS) })
}
