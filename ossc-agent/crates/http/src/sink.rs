//! Destination of a body that takes its bytes without a buffer in between.

use std::io;
use std::os::fd::BorrowedFd;

/// Takes the bytes of a body in order.
pub trait Sink {
    /// Takes bytes that arrived with the head of the response.
    ///
    /// # Errors
    /// If the bytes cannot be stored.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Receives at most `max` bytes from a socket, without waiting. Returns 0 at the end of the connection.
    ///
    /// # Errors
    /// Those of recv(2), or if the bytes cannot be stored.
    fn receive(&mut self, socket: BorrowedFd<'_>, max: usize) -> io::Result<usize>;
}
