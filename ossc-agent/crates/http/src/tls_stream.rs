//! A TLS stream for bulk data, which decrypts in the caller's buffer.
//!
//! ossc downloads a model over many connections, from object stores and from other nodes. Copying each byte after its
//! decryption would cost CPU time, and a large receive buffer for each connection would waste memory. So one system
//! call receives many TLS records straight into the caller's buffer. They are decrypted there, and their data ends up
//! at the start of that buffer.
//!
//! Only if the caller's buffer has no room for a whole record does the stream borrow a buffer from its thread's pool.
//! While a connection waits, it keeps only the beginning of an incomplete record, and the data that did not fit into
//! the caller's buffer.
//!
//! This file moves the bytes. The protocol is in these modules:
//!
//! - [`handshake`] lets rustls verify the other end and agree on keys.
//! - [`session`] handles the records that follow, and [`cipher`] encrypts and decrypts them with ring.

use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::{fmt, io};

use bytes::{Buf as _, BytesMut};
use nix::sys::socket::{MsgFlags, recv};
use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::UnbufferedServerConnection;
use rustls::{ClientConfig, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

use self::error::{invalid_data, unexpected_end};
use self::handshake::{Endpoint, Established};
use self::record::{Header, MAX_RECORD_BYTES};
use self::session::Session;
use super::buffer_pool::{PooledBuffer, SMALL_BYTES};

mod cipher;
mod error;
mod handshake;
mod record;
mod session;
#[cfg(test)]
mod tests;

/// Maximum number of bytes to receive with one system call. This amount stays in the CPU cache until it is decrypted.
const MAX_RECEIVED_BYTES: usize = 256 << 10;
/// Number of system calls after which a read returns the data that it has. Records may carry very little data, and a
/// fast sender of such records must not keep the thread from its timeouts and its other connections.
const MAX_SYSTEM_CALLS: u32 = 16;
/// Maximum number of bytes to encrypt at once.
const MAX_ENCRYPTED_BYTES: usize = 64 << 10;
/// Size of a line of the CPU cache. The kernel copies faster to an address that is a multiple of it.
const CACHE_LINE_BYTES: usize = 64;
/// Smallest buffer in which records are received. It holds an incomplete record, the gap that aligns the bytes after
/// it, and a further record.
const MIN_BUFFER_BYTES: usize = 2 * MAX_RECORD_BYTES + CACHE_LINE_BYTES;
const _: () = assert!(2 * MIN_BUFFER_BYTES <= SMALL_BYTES);

/// An open TLS connection.
pub struct TlsStream {
    socket: TcpStream,
    records: Records,
    peer_certificates: Vec<CertificateDer<'static>>,
}

/// The TLS session, and the bytes that are buffered between the socket and the reader.
struct Records {
    session: Session,
    /// The start of a record that has not arrived completely.
    partial_record: Vec<u8>,
    /// Decrypted bytes that did not fit into the reader's buffer.
    leftover: BytesMut,
}

impl TlsStream {
    /// Connects to the server `name`, whose certificate must be valid. `config` must have
    /// [`ClientConfig::enable_secret_extraction`] set.
    ///
    /// # Errors
    /// If the handshake fails. An error of the protocol contains a [`rustls::Error`].
    pub async fn connect(
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
        socket: TcpStream,
    ) -> io::Result<Self> {
        let connection = UnbufferedClientConnection::new(config, name).map_err(invalid_data)?;
        Self::open(Endpoint::Client(connection), socket).await
    }

    /// Accepts a connection. `config` must have [`ServerConfig::enable_secret_extraction`] set.
    ///
    /// # Errors
    /// As [`Self::connect`].
    pub async fn accept(config: Arc<ServerConfig>, socket: TcpStream) -> io::Result<Self> {
        let connection = UnbufferedServerConnection::new(config).map_err(invalid_data)?;
        Self::open(Endpoint::Server(connection), socket).await
    }

    async fn open(endpoint: Endpoint, mut socket: TcpStream) -> io::Result<Self> {
        let Established { session, peer_certificates, mut received } =
            handshake::perform(endpoint, &mut socket).await?;
        let mut records = Records { session, partial_record: Vec::new(), leftover: BytesMut::new() };

        // The first data may have arrived together with the end of the handshake.
        let data_bytes = records.decrypt(&socket, &mut received, 0)?;
        records.leftover.extend_from_slice(&received[..data_bytes]);

        Ok(Self { socket, records, peer_certificates })
    }

    /// The certificate chain that the other end presented. The first certificate is that of the other end itself,
    /// which has proved that it holds the key.
    #[must_use]
    pub fn peer_certificates(&self) -> &[CertificateDer<'static>] {
        &self.peer_certificates
    }

    /// Registers the socket with the Tokio runtime of the current thread, so that this thread can use the stream.
    pub(crate) fn reattach(self) -> io::Result<Self> {
        Ok(Self { socket: TcpStream::from_std(self.socket.into_std()?)?, ..self })
    }

    /// The TCP connection below TLS.
    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Number of bytes that have arrived and are no longer in the socket.
    pub fn buffered(&self) -> usize {
        self.records.leftover.len() + self.records.partial_record.len()
    }

    /// Receives the available bytes without waiting. Returns `WouldBlock` if there are none, and 0 at the end.
    ///
    /// All of `room` may be overwritten, also after an error. Only the bytes that the result counts are authenticated,
    /// so `room` must not be memory that others can see, such as a mapping of a model's file.
    pub(crate) fn try_receive(&mut self, room: &mut [u8]) -> io::Result<usize> {
        self.records.receive(&self.socket, room)
    }

    /// Sends all encrypted records.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outgoing = &mut self.records.session.outgoing;
        while !outgoing.is_empty() {
            let sent = ready!(Pin::new(&mut self.socket).poll_write(cx, outgoing))?;
            outgoing.advance(sent);
        }
        Poll::Ready(Ok(()))
    }
}

impl Records {
    /// Receives and decrypts until `room` is full or the socket is drained. Returns the length of the data in `room`.
    fn receive(&mut self, socket: &TcpStream, room: &mut [u8]) -> io::Result<usize> {
        self.session.check().map_err(invalid_data)?;

        let mut filled = self.leftover.len().min(room.len());
        self.leftover.copy_to_slice(&mut room[..filled]);

        let mut system_calls = 0;
        while filled < room.len() && !self.session.has_received_close() {
            if filled > 0 && system_calls >= MAX_SYSTEM_CALLS {
                break;
            }
            system_calls += 1;

            let free = &mut room[filled..];
            let received = if free.len() >= MIN_BUFFER_BYTES {
                self.receive_records(socket, free, MAX_RECEIVED_BYTES)
            } else {
                self.receive_and_copy(socket, free)
            };

            match received {
                Ok(data_bytes) => filled += data_bytes,
                // Return the data that is in `room`, which may be a whole response. The next call reports the empty
                // socket, the end of the connection, or the failure of the session.
                Err(_) if filled > 0 => break,
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    /// Like [`Self::receive`], for a buffer that may be uninitialized.
    fn read(&mut self, socket: &TcpStream, buffer: &mut ReadBuf<'_>) -> io::Result<()> {
        // The buffer may have to be zeroed first, so use no more of it than one system call fills.
        let room = buffer.initialize_unfilled_to(buffer.remaining().min(MAX_RECEIVED_BYTES));
        let count = self.receive(socket, room)?;
        buffer.advance(count);
        Ok(())
    }

    /// Fills a `room` that may be too small for a record, through a borrowed buffer.
    fn receive_and_copy(&mut self, socket: &TcpStream, room: &mut [u8]) -> io::Result<usize> {
        // Receive little more than the reader wants, because all that is left over has to be copied again.
        let max_bytes = match Header::parse(&self.partial_record).map_err(invalid_data)? {
            Some(header) => header.record_bytes().max(room.len()) - self.partial_record.len(),
            None => MAX_RECORD_BYTES.max(room.len()),
        };

        let mut buffer = PooledBuffer::acquire(SMALL_BYTES);
        let data_bytes = self.receive_records(socket, &mut buffer, max_bytes)?;

        let (fitting, leftover) = buffer[..data_bytes].split_at(data_bytes.min(room.len()));
        room[..fitting.len()].copy_from_slice(fitting);
        self.leftover.extend_from_slice(leftover);
        Ok(fitting.len())
    }

    /// Receives at most `max_bytes` with one system call, and decrypts the records that are then complete.
    ///
    /// Returns the length of their data, which is at the start of `buffer`. The length may be 0. `buffer` must have at
    /// least [`MIN_BUFFER_BYTES`].
    fn receive_records(
        &mut self,
        socket: &TcpStream,
        buffer: &mut [u8],
        max_bytes: usize,
    ) -> io::Result<usize> {
        // Before the decryption, the layout of `buffer` is:
        //
        //   0     records_start      received_start
        //   | gap | `partial_record` | newly received bytes |
        //
        // The gap aligns `received_start` with a cache line.
        let unaligned = buffer.as_ptr().addr() + self.partial_record.len();
        let records_start = unaligned.next_multiple_of(CACHE_LINE_BYTES) - unaligned;
        let received_start = records_start + self.partial_record.len();
        let free_end = buffer.len().min(received_start + max_bytes);

        let received =
            recv(socket.as_raw_fd(), &mut buffer[received_start..free_end], MsgFlags::MSG_DONTWAIT)?;
        if received == 0 {
            return Err(unexpected_end());
        }

        buffer[records_start..received_start].copy_from_slice(&self.partial_record);
        self.decrypt(socket, &mut buffer[..received_start + received], records_start)
    }

    /// Decrypts the records in `buffer[records_start..]`, and keeps the last one if it is incomplete. Returns the length
    /// of the data, which is at the start of `buffer`.
    fn decrypt(&mut self, socket: &TcpStream, buffer: &mut [u8], records_start: usize) -> io::Result<usize> {
        let decrypted = match self.session.decrypt(buffer, records_start) {
            Ok(decrypted) => decrypted,
            Err(error) => {
                // Try to send the alert that tells the other end what went wrong. A failure to send it does not
                // matter, because the connection has failed anyway.
                socket.try_write(&self.session.outgoing.split()).ok();
                return Err(invalid_data(error));
            }
        };

        self.partial_record.clear();
        if !self.session.has_received_close() {
            self.partial_record.extend_from_slice(&buffer[decrypted.unused_start..]);
        }
        Ok(decrypted.data_bytes)
    }
}

impl fmt::Debug for TlsStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsStream").field("socket", &self.socket).finish_non_exhaustive()
    }
}

impl AsyncRead for TlsStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { socket, records, .. } = self.get_mut();

        // Do not wait for the socket if decrypted bytes are left over, or if the session has ended.
        let has_ended = records.session.has_received_close() || records.session.check().is_err();
        if has_ended || !records.leftover.is_empty() {
            return Poll::Ready(records.read(socket, buf));
        }

        loop {
            ready!(socket.poll_read_ready(cx))?;
            match socket.try_io(Interest::READABLE, || records.read(socket, buf)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                outcome => return Poll::Ready(outcome),
            }
        }
    }
}

impl AsyncWrite for TlsStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_send(cx))?;

        let bytes = &buf[..buf.len().min(MAX_ENCRYPTED_BYTES)];
        self.records.session.encrypt(bytes).map_err(invalid_data)?;

        // The bytes count as written once they are encrypted, even if the socket is not ready for them.
        match self.poll_send(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            _ => Poll::Ready(Ok(bytes.len())),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_send(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // This method may be polled several times, but only the first call queues the alert.
        self.records.session.close();
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
