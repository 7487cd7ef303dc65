//! Byte stream of a connection, with or without TLS.
//!
//! Without TLS, file content is sent with sendfile(2). With TLS it is copied. The server also has a reference to the
//! socket, and shuts it down to end a blocked thread.

use std::fs::File;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Instant;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll, ppoll};
use nix::sys::sendfile::sendfile64;
use nix::sys::socket::{setsockopt, sockopt};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

/// Maximum number of bytes that are copied at once, if sendfile cannot be used.
const COPY_STEP: usize = 256 << 10;
/// Alignment of the copy. The kernel copies several times faster to an aligned address.
const ALIGNMENT: usize = 4096;

/// A byte that is not a valid content type of a TLS record (RFC 8446, 5.1).
const GARBAGE: u8 = 0xee;

/// Wrapper of the shared socket, which rustls can own.
#[derive(Debug)]
pub(crate) struct Socket(Arc<TcpStream>);

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self.0).read(buffer)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self.0).write(bytes)
    }

    /// rustls passes several records at once.
    fn write_vectored(&mut self, records: &[IoSlice<'_>]) -> io::Result<usize> {
        (&*self.0).write_vectored(records)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

enum Transport {
    Plain(Socket),
    Tls(Box<StreamOwned<ServerConnection, Socket>>),
}

/// Byte stream of a connection.
pub(crate) struct Stream {
    socket: Arc<TcpStream>,
    layer: Transport,
    copy: Vec<u8>,
}

impl Stream {
    /// Creates a stream for an accepted socket. The TLS handshake takes place in the first read.
    pub(crate) fn new(socket: Arc<TcpStream>, tls: Option<Arc<ServerConfig>>) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        let own = Socket(Arc::clone(&socket));
        let layer = match tls {
            None => Transport::Plain(own),
            Some(config) => {
                let session = ServerConnection::new(config).map_err(io::Error::other)?;
                Transport::Tls(Box::new(StreamOwned::new(session, own)))
            }
        };
        Ok(Self { socket, layer, copy: Vec::new() })
    }

    /// Sends up to `len` bytes of `file` from `offset`. Returns the number of bytes sent, which is at least one.
    pub(crate) fn send_file(&mut self, file: &File, offset: u64, len: usize) -> io::Result<usize> {
        if let Transport::Plain(socket) = &self.layer {
            let mut at = i64::try_from(offset).map_err(|_| ErrorKind::InvalidInput)?;
            loop {
                match sendfile64(&*socket.0, file, Some(&mut at), len) {
                    Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                    Ok(sent) => return Ok(sent),
                    Err(Errno::EINTR) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        let (mut buffer, len) = (std::mem::take(&mut self.copy), len.min(COPY_STEP));
        buffer.resize(COPY_STEP + ALIGNMENT, 0);
        let start = buffer.as_ptr().align_offset(ALIGNMENT);
        let copy = &mut buffer[start..start + len];
        let result = file.read_exact_at(copy, offset).and_then(|()| self.write_all(copy));
        self.copy = buffer;
        result.map(|()| len)
    }

    /// Makes the next close of the socket send a reset (TCP RST).
    pub(crate) fn reset_on_close(&self) -> io::Result<()> {
        let linger = libc::linger { l_onoff: 1, l_linger: 0 };
        setsockopt(&*self.socket, sockopt::Linger, &linger).map_err(io::Error::from)
    }

    /// Writes bytes to the socket that are not a valid TLS record.
    pub(crate) fn garble(&self) -> io::Result<()> {
        (&*self.socket).write_all(&[GARBAGE; 64])
    }

    /// Whether the client has closed the connection, or the server has shut it down.
    pub(crate) fn is_disconnected(&self) -> bool {
        let hangup = PollFlags::from_bits_retain(libc::POLLRDHUP);
        let mut fds = [PollFd::new(self.socket.as_fd(), hangup)];
        // Only hang-ups and errors are polled. nix does not know POLLRDHUP, and returns `None` for it.
        poll(&mut fds, PollTimeout::ZERO).is_err() || fds[0].any() != Some(false)
    }

    /// Waits until `deadline`, or until the connection is reset or the server shuts it down.
    pub(crate) fn wait_until(&self, deadline: Instant) {
        // Hang-ups and errors are reported without being requested (poll(2)).
        let mut fds = [PollFd::new(self.socket.as_fd(), PollFlags::empty())];
        while let Some(left) = deadline.checked_duration_since(Instant::now())
            && ppoll(&mut fds, Some(left.into()), None) == Err(Errno::EINTR)
        {}
    }

    /// Closes the connection properly, with a TLS close alert if it uses TLS.
    pub(crate) fn finish(&mut self) -> io::Result<()> {
        if let Transport::Tls(tls) = &mut self.layer {
            tls.conn.send_close_notify();
            tls.flush()?;
        }
        self.socket.shutdown(Shutdown::Write)
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.layer {
            Transport::Plain(socket) => socket.read(buffer),
            Transport::Tls(tls) => tls.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.layer {
            Transport::Plain(socket) => socket.write(bytes),
            Transport::Tls(tls) => tls.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match &mut self.layer {
            Transport::Plain(socket) => socket.flush(),
            Transport::Tls(tls) => tls.flush(),
        }
    }
}
