//! A TLS connection of rustls, which can also be read without waiting.
//!
//! tokio-rustls does all the work of the protocol. This file adds what the receiver of a large body needs: a read that
//! takes whatever has arrived, and the socket below TLS, on which [`Stream`](crate::Stream) waits for the next piece.
//! [`socket`] keeps the system calls few, and [`failure`] puts the errors of rustls into words.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, CommonState, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub use self::failure::TlsFailure;
use self::failure::explain;
use self::socket::{BufferedSocket, ReadMode};

mod failure;
mod socket;
#[cfg(test)]
mod tests;

/// Upper bound of the bytes that rustls has taken from the socket and not returned yet. It takes more only when it has
/// nothing left to return, and its buffer has 18 KiB (`DeframerVecBuffer::prepare_read`).
pub(crate) const MAX_HELD_BYTES: usize = 20 << 10;

/// An open TLS connection. An error of the protocol contains a [`TlsFailure`].
#[derive(Debug)]
pub struct TlsStream(tokio_rustls::TlsStream<BufferedSocket>);

impl TlsStream {
    /// Connects to the server `name`.
    ///
    /// # Errors
    /// If the handshake fails.
    pub async fn connect(
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
        socket: TcpStream,
    ) -> io::Result<Self> {
        let handshake = TlsConnector::from(config).connect(name, BufferedSocket::new(socket));
        Ok(Self(handshake.await.map_err(explain)?.into()))
    }

    /// Accepts a connection.
    ///
    /// # Errors
    /// If the handshake fails.
    pub async fn accept(config: Arc<ServerConfig>, socket: TcpStream) -> io::Result<Self> {
        let handshake = TlsAcceptor::from(config).accept(BufferedSocket::new(socket));
        Ok(Self(handshake.await.map_err(explain)?.into()))
    }

    /// The certificate chain that the other end presented. The first certificate is that of the other end itself,
    /// which has proved that it holds the key.
    #[must_use]
    pub fn peer_certificates(&self) -> &[CertificateDer<'static>] {
        self.session().peer_certificates().unwrap_or_default()
    }

    /// The TCP connection below TLS.
    pub fn socket(&self) -> &TcpStream {
        self.0.get_ref().0.tcp()
    }

    /// Registers the socket with the Tokio runtime of the current thread, so that this thread can use the stream.
    pub(crate) fn reattach(mut self) -> io::Result<Self> {
        self.socket_mut().reattach()?;
        Ok(self)
    }

    /// Lower bound of the bytes that have arrived and are no longer in the kernel. rustls may hold up to
    /// [`MAX_HELD_BYTES`] more.
    pub(crate) fn buffered(&self) -> usize {
        let has_decrypted_bytes = !self.session().wants_read();
        self.0.get_ref().0.buffered() + usize::from(has_decrypted_bytes)
    }

    /// Receives the available bytes without waiting. Returns `WouldBlock` if there are none, and 0 at the end.
    pub(crate) fn try_receive(&mut self, room: &mut [u8]) -> io::Result<usize> {
        // Read ahead only as far as rustls is sure to follow, so that the socket's buffer is free again afterwards.
        let ahead_bytes = room.len().saturating_sub(MAX_HELD_BYTES);
        let mode = ReadMode::Immediate { ahead_bytes };

        let mut room = ReadBuf::new(room);
        match self.poll_read_in(mode, &mut Context::from_waker(Waker::noop()), &mut room) {
            Poll::Ready(result) => result.map(|()| room.filled().len()),
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    fn poll_read_in(
        &mut self,
        mode: ReadMode,
        cx: &mut Context<'_>,
        room: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.socket_mut().set_mode(mode);
        let read = Pin::new(&mut self.0).poll_read(cx, room);

        // rustls may have queued an answer that the other end waits for, such as the refusal of a renegotiation.
        // tokio-rustls would send it only with the next request. If sending fails, so does the next read.
        if read.is_pending() && self.session().wants_write() {
            drop(Pin::new(&mut self.0).poll_flush(cx));
        }
        read.map_err(explain)
    }

    fn session(&self) -> &CommonState {
        self.0.get_ref().1
    }

    fn socket_mut(&mut self) -> &mut BufferedSocket {
        self.0.get_mut().0
    }
}

impl AsyncRead for TlsStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_read_in(ReadMode::Waiting, cx, buf)
    }
}

impl AsyncWrite for TlsStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
