//! The I/O errors of a TLS stream.

use std::error::Error;
use std::io;

/// Wraps an error of the protocol, so that callers can find it with [`io::Error::get_ref`].
pub(super) fn invalid_data(error: impl Into<Box<dyn Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// The error for a connection that was cut, so that the last data may be missing.
pub(super) fn unexpected_end() -> io::Error {
    let reason = "the other end closed the connection without sending a TLS close_notify";
    io::Error::new(io::ErrorKind::UnexpectedEof, reason)
}
