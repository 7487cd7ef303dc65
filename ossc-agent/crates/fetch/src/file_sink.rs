//! Puts the bytes of a body straight into a file in memory.

use std::io;
use std::os::fd::BorrowedFd;

use ossc_modeldir::{File, ReceiveError};
use ossc_origin::Sink;

/// Takes bytes of one block, in order.
pub(super) struct FileSink<'a> {
    pub(super) file: &'a File,
    /// Offset of the next byte.
    pub(super) offset: u64,
    /// Why the file did not take bytes. The body then reports an error, too.
    pub(super) error: Option<ossc_modeldir::Error>,
}

impl FileSink<'_> {
    fn fail(&mut self, error: ossc_modeldir::Error) -> io::Error {
        self.error = Some(error);
        io::Error::other("the file does not take the bytes")
    }
}

impl Sink for FileSink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(self.offset, bytes).map_err(|error| self.fail(error))?;
        self.offset += bytes.len() as u64;
        Ok(())
    }

    fn receive(&mut self, socket: BorrowedFd<'_>, max: usize) -> io::Result<usize> {
        let count = self.file.receive_at(socket, self.offset, max).map_err(|error| match error {
            ReceiveError::Socket(error) => error,
            ReceiveError::File(error) => self.fail(error),
        })?;
        self.offset += count as u64;
        Ok(count)
    }
}
