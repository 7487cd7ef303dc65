//! Reads by system calls that copy bytes: the read family, splice, sendfile, copy_file_range, O_DIRECT.
//!
//! `kind` uses it. Each read opens the file again, because the kernel decides at open(2) whether a file sends events.
//! All these calls may return fewer bytes, so each read continues until the range is complete. An earlier end of the
//! file is an error.

use std::fs::{File, OpenOptions};
use std::io::{IoSliceMut, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::Path;

use e2e::content::{Mismatch, Target};
use e2e::sys;
use nix::errno::Errno;
use nix::fcntl::{SpliceFFlags, copy_file_range, splice};
use nix::sys::sendfile::sendfile64;

use crate::ReadError;

/// O_DIRECT needs offset, length and memory aligned to the logical block size of the device. 4 KiB works for all
/// devices.
const DIRECT_ALIGNMENT: u64 = 4096;
/// Bytes that are moved through a pipe or socket at a time. They fit into the default buffers (64 KiB for a pipe, 208
/// KiB for a socket), so that one thread can write and read in turn.
const PIPE_BYTES: usize = 32 << 10;

/// Whether a read may wait for the disk.
#[derive(Debug, Clone, Copy)]
pub(crate) enum WaitMode {
    /// It may wait.
    Wait,
    /// It may not wait (RWF_NOWAIT).
    NoWait,
}

/// A read of one range.
#[derive(Debug)]
pub(crate) struct SyscallRead<'a> {
    /// The file and its expected content.
    pub(crate) target: &'a Target,
    /// The range to read.
    pub(crate) range: Range<u64>,
}

impl SyscallRead<'_> {
    fn open(&self) -> Result<File, ReadError> {
        Ok(File::open(self.target.path())?)
    }

    fn length(&self) -> Result<usize, ReadError> {
        Ok(usize::try_from(self.range.end - self.range.start).map_err(|_| Errno::EOVERFLOW)?)
    }

    /// Calls `step` with the offset and the rest of the buffer until the buffer is full, and verifies the bytes.
    fn fill(
        &self,
        mut step: impl FnMut(u64, &mut [u8]) -> Result<usize, ReadError>,
    ) -> Result<(), ReadError> {
        let mut bytes = vec![0; self.length()?];
        let mut done = 0;
        while done < bytes.len() {
            let offset = self.range.start + done as u64;
            let got = step(offset, bytes.get_mut(done..).unwrap_or_default())?;
            if got == 0 {
                return Err(Mismatch::early_end(offset).into());
            }
            done += got;
        }

        Ok(self.target.check(self.range.start, &bytes)?)
    }

    /// lseek(2) and read(2).
    pub(crate) fn read(&self) -> Result<(), ReadError> {
        let mut file = self.open()?;
        file.seek(SeekFrom::Start(self.range.start))?;
        self.fill(|_, buffer| Ok(file.read(buffer)?))
    }

    /// pread(2).
    pub(crate) fn pread(&self) -> Result<(), ReadError> {
        let file = self.open()?;
        self.fill(|offset, buffer| Ok(file.read_at(buffer, offset)?))
    }

    /// readv(2).
    pub(crate) fn readv(&self) -> Result<(), ReadError> {
        let mut file = self.open()?;
        file.seek(SeekFrom::Start(self.range.start))?;
        self.fill(|_, buffer| Ok(file.read_vectored(&mut io_vectors(buffer))?))
    }

    /// preadv2(2). With [`WaitMode::NoWait`], one call is enough, and it may fail with EAGAIN.
    pub(crate) fn preadv2(&self, mode: WaitMode) -> Result<(), ReadError> {
        let file = self.open()?;
        match mode {
            WaitMode::Wait => self.fill(|offset, buffer| {
                Ok(sys::preadv2(&file, &mut io_vectors(buffer), to_off_t(offset)?, 0)?)
            }),
            WaitMode::NoWait => {
                let mut bytes = vec![0; self.length()?];
                let offset = to_off_t(self.range.start)?;
                match sys::preadv2(&file, &mut io_vectors(&mut bytes), offset, libc::RWF_NOWAIT) {
                    Ok(got) => {
                        Ok(self.target.check(self.range.start, bytes.get(..got).unwrap_or_default())?)
                    }
                    Err(Errno::EAGAIN) => Ok(()),
                    // Some file systems do not support RWF_NOWAIT, such as tmpfs.
                    Err(Errno::EOPNOTSUPP) => self.preadv2(WaitMode::Wait),
                    Err(errno) => Err(errno.into()),
                }
            }
        }
    }

    /// splice(2) to a pipe, from which the bytes are read.
    pub(crate) fn splice(&self) -> Result<(), ReadError> {
        let file = self.open()?;
        let (mut out, into) = std::io::pipe()?;
        self.fill(|offset, buffer| {
            let mut from = to_off_t(offset)?;
            let length = buffer.len().min(PIPE_BYTES);
            let moved = splice(&file, Some(&mut from), &into, None, length, SpliceFFlags::empty())?;
            out.read_exact(buffer.get_mut(..moved).unwrap_or_default())?;
            Ok(moved)
        })
    }

    /// sendfile(2) to a socket, from which the bytes are read.
    pub(crate) fn sendfile(&self) -> Result<(), ReadError> {
        let file = self.open()?;
        let (mut out, into) = UnixStream::pair()?;
        self.fill(|offset, buffer| {
            let mut from = to_off_t(offset)?;
            let moved = sendfile64(&into, file.as_fd(), Some(&mut from), buffer.len().min(PIPE_BYTES))?;
            out.read_exact(buffer.get_mut(..moved).unwrap_or_default())?;
            Ok(moved)
        })
    }

    /// copy_file_range(2) to a new file, which is then read.
    pub(crate) fn copy_file_range(&self, scratch: &Path) -> Result<(), ReadError> {
        let file = self.open()?;
        let copy = File::options().read(true).write(true).create_new(true).open(scratch.join("copy"))?;
        self.fill(|offset, buffer| {
            let mut from = to_off_t(offset)?;
            let mut to = to_off_t(offset - self.range.start)?;
            let at = offset - self.range.start;
            let moved = copy_file_range(&file, Some(&mut from), &copy, Some(&mut to), buffer.len())?;
            copy.read_exact_at(buffer.get_mut(..moved).unwrap_or_default(), at)?;
            Ok(moved)
        })
    }

    /// pread(2) with O_DIRECT of the aligned range that contains the requested one.
    pub(crate) fn o_direct(&self) -> Result<(), ReadError> {
        let file = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(self.target.path())?;
        let start = self.range.start - self.range.start % DIRECT_ALIGNMENT;
        let alignment = usize::try_from(DIRECT_ALIGNMENT).map_err(|_| Errno::EOVERFLOW)?;
        let length = usize::try_from(self.range.end.next_multiple_of(DIRECT_ALIGNMENT) - start)
            .map_err(|_| Errno::EOVERFLOW)?;

        let mut memory = vec![0_u8; length + alignment];
        let skip = memory.as_ptr().align_offset(alignment);
        let buffer = memory.get_mut(skip..skip + length).ok_or(Errno::EOVERFLOW)?;
        let mut done = 0;
        while start + (done as u64) < self.range.end {
            let offset = start + done as u64;
            let got = file.read_at(buffer.get_mut(done..).unwrap_or_default(), offset)?;
            if got == 0 {
                return Err(Mismatch::early_end(offset).into());
            }
            done += got;
        }

        Ok(self.target.check(start, buffer.get(..done).unwrap_or_default())?)
    }
}

/// Splits a buffer into three parts for a vectored read.
fn io_vectors(buffer: &mut [u8]) -> [IoSliceMut<'_>; 3] {
    let quarter = buffer.len() / 4;
    let (first, rest) = buffer.split_at_mut(quarter);
    let middle = rest.len() - quarter;
    let (second, third) = rest.split_at_mut(middle);
    [IoSliceMut::new(first), IoSliceMut::new(second), IoSliceMut::new(third)]
}

/// Converts an offset to the type of the system calls.
fn to_off_t(offset: u64) -> Result<i64, Errno> {
    i64::try_from(offset).map_err(|_| Errno::EOVERFLOW)
}
