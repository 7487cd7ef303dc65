//! Receives bytes from a socket straight into a file in memory.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};

use super::File;
use crate::error::Error;
use ossc_sys::crc64::Crc64;
use ossc_sys::pages::PIECE_SIZE;

/// Bytes that are received at once if the file does not take them from the socket.
const BUFFER_BYTES: usize = 64 << 10;

/// Why no bytes were received into a file.
#[derive(Debug)]
pub enum ReceiveError {
    /// As recv(2) returned it.
    Socket(io::Error),
    /// The received bytes cannot be written.
    File(Error),
}

impl File {
    /// Whether the file is in memory with huge pages, so that it is filled fastest by [`Self::receive_at`]. With small
    /// pages, page faults cost more time than a copy.
    #[must_use]
    pub fn takes_from_sockets(&self) -> bool {
        self.has_parallel_writes() && self.stat.write_size.min(self.layout.size()) >= PIECE_SIZE
    }

    /// Receives at most `max` bytes of one block at this offset, without waiting. As with [`Self::write_at`], only
    /// `commit` makes the block ready, and bytes of a ready block are discarded.
    pub fn receive_at(&self, socket: BorrowedFd<'_>, offset: u64, max: usize) -> Result<usize, ReceiveError> {
        let block = self.block_at(offset);
        let _writing = self.blocks.lock_shared(block);
        if !self.is_complete()
            && !self.blocks.ready.is_ready(block)
            && let Some(mapping) = self.parallel_writer.mapping(self.kept(), self.layout.size())
        {
            match mapping.receive_at(socket, offset, max) {
                Err(error) if error.raw_os_error() == Some(Errno::EFAULT as i32) => {}
                outcome => {
                    self.after_write();
                    return outcome.map_err(ReceiveError::Socket);
                }
            }
        }
        // The socket still has the bytes, and `write` gives the reason why the file does not take them.
        let mut buffer = [0; BUFFER_BYTES];
        let room = buffer.get_mut(..max.min(BUFFER_BYTES)).unwrap_or_default();
        let count = recv(socket.as_raw_fd(), room, MsgFlags::MSG_DONTWAIT);
        let count = count.map_err(|error| ReceiveError::Socket(error.into()))?;
        self.write(offset, room.get(..count).unwrap_or_default()).map_err(ReceiveError::File)?;
        Ok(count)
    }

    /// Adds received bytes to a checksum. Returns false if the file has lost them, because another program has shortened
    /// it.
    #[must_use]
    pub fn add_to_checksum(&self, offset: u64, len: usize, crc64: &mut Crc64) -> bool {
        let _writing = self.blocks.lock_shared(self.block_at(offset));
        if self.is_complete() {
            // Another source was faster, so this checksum is not needed. A new mapping would prevent the eviction.
            return true;
        }
        let mapping = self.parallel_writer.mapping(self.kept(), self.layout.size());
        let is_complete = mapping.is_some_and(|mapping| mapping.add_to_checksum(offset, len, crc64));
        if !is_complete {
            // The next call maps the file again.
            self.parallel_writer.unmap();
        }
        is_complete
    }
}
