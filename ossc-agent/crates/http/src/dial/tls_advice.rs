//! Tells the user what to do if a server does not answer a TLS handshake.
//!
//! An answer that is a refusal has its advice in [`TlsFailure`](crate::TlsFailure).

use std::io::{self, ErrorKind};

/// Adds advice to the error of a handshake, if the server has hung up or stayed silent.
pub(super) fn add_to(error: io::Error) -> io::Error {
    if !matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::TimedOut) {
        return error;
    }

    let message = format!(
        "no answer to the TLS handshake: {error}; hint: if it is an http server, write http:// before its name \
         in the endpoint; otherwise check the firewalls on the way"
    );
    io::Error::new(error.kind(), message)
}
