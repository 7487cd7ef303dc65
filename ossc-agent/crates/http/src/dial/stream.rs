//! An open connection that sends requests and receives responses with few wake-ups.
//!
//! The dialer creates the connections to a store, and `peer` creates those between nodes.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use nix::sys::socket::{MsgFlags, recv};
use tokio::io::{AsyncWriteExt as _, Interest};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::stream::MaybeTlsStream;
use ossc_base::TcpSample;
use ossc_sys::socket::{Remote, TcpSampler};

/// Smallest low watermark (SO_RCVLOWAT) that is worth its system call, in bytes. Below it, any byte ends the wait.
const MIN_LOW_WATERMARK: usize = 128 << 10;

/// Longest wait for a whole piece. After it, the available bytes are received.
const PIECE_TIMEOUT: Duration = Duration::from_millis(50);

/// An open connection, from which heads and large bodies are received.
pub struct Stream {
    /// The connection itself.
    pub io: MaybeTlsStream,
    /// The address that the dialer chose. It records whether requests are answered.
    pub(crate) remote: Option<Remote>,
    /// Bytes that arrived with the last head and belong to what follows it.
    pub received: BytesMut,
    /// Lower bound for the bytes in the kernel's receive buffer: its last known fill, less what was received since.
    unread_bytes: usize,
    /// Highest known fill of the kernel's receive buffer, which therefore has room for as much.
    max_unread_bytes: usize,
    sampler: TcpSampler,
    has_window_limit: bool,
}

impl Stream {
    /// A new connection.
    #[must_use]
    pub fn new(io: MaybeTlsStream) -> Self {
        Self {
            io,
            remote: None,
            received: BytesMut::new(),
            unread_bytes: 0,
            max_unread_bytes: 0,
            sampler: TcpSampler::default(),
            has_window_limit: false,
        }
    }

    /// Whether a kept-alive connection can be reused: the other end neither closed it nor sent unrequested bytes.
    pub async fn is_reusable(&mut self) -> bool {
        self.received.is_empty() && self.io.is_silent().await
    }

    /// Sends a request, and receives the head of its response as [`MaybeTlsStream::receive_head`] does.
    ///
    /// # Errors
    /// Those of [`MaybeTlsStream::receive_head`].
    pub async fn round_trip<H, E: Into<Box<dyn Error + Send + Sync>>>(
        &mut self,
        request: [&[u8]; 2],
        room: usize,
        parse: impl Fn(&[u8]) -> Result<Option<(H, usize)>, E>,
    ) -> io::Result<Option<H>> {
        self.received.clear();
        // A single byte wakes the reader again.
        ossc_sys::socket::set_low_watermark(self.io.socket(), 1)?;

        for part in request {
            self.io.write_all(part).await?;
        }
        self.io.flush().await?;

        let head = self.io.receive_head(&mut self.received, room, parse);
        match &self.remote {
            Some(remote) => remote.watch(head, |head| matches!(head, Ok(Some(_)))).await,
            None => head.await,
        }
    }

    /// Waits until enough can be received: `bytes`, or half of what the kernel's buffer is known to have room for. This
    /// is one wake-up per piece instead of one per packet. Waiting for more would stall a sender whose window is still
    /// small. After a short time, any number of bytes is enough.
    ///
    /// # Errors
    /// Those of the socket.
    pub async fn wait_readable(&mut self, bytes: usize) -> io::Result<()> {
        timeout(PIECE_TIMEOUT, self.wait_for_piece(bytes)).await.unwrap_or(Ok(()))
    }

    async fn wait_for_piece(&mut self, bytes: usize) -> io::Result<()> {
        // Under TLS, more bytes arrive than are wanted.
        let bytes = bytes.saturating_sub(self.buffered());
        if self.unread_bytes >= bytes {
            return Ok(());
        }

        let socket = self.io.socket();
        self.unread_bytes = ossc_sys::socket::readable_bytes(socket)?;
        if self.unread_bytes >= bytes {
            return Ok(());
        }

        self.max_unread_bytes = self.unread_bytes.max(self.max_unread_bytes);
        let mut low_watermark = bytes.min(self.max_unread_bytes / 2);
        if low_watermark < MIN_LOW_WATERMARK {
            // Any byte ends the wait, so that `max_unread_bytes` can grow.
            low_watermark = 1;
        }

        if self.unread_bytes >= low_watermark {
            return Ok(());
        }
        wait_low_watermark(socket, low_watermark).await
    }

    /// Number of bytes that have arrived and were not returned yet.
    pub fn unread_bytes(&self) -> usize {
        self.buffered() + ossc_sys::socket::readable_bytes(self.io.socket()).unwrap_or(0)
    }

    /// Number of bytes that were read from the kernel's buffer and not returned yet.
    fn buffered(&self) -> usize {
        let buffered_by_tls = match &self.io {
            MaybeTlsStream::Plain(_) => 0,
            MaybeTlsStream::Tls(stream) => stream.buffered(),
        };
        self.received.len() + buffered_by_tls
    }

    /// What TCP has received since the last sample.
    pub fn sample(&mut self) -> Option<TcpSample> {
        self.sampler.sample(self.io.socket()).ok()
    }

    /// Limits the receive window, or lifts the limit. The kernel overwrites a limit when it enlarges the buffer, so
    /// each call sets it again.
    pub fn limit_window(&mut self, bytes: Option<u32>) {
        let was_limited = self.has_window_limit;
        self.has_window_limit = bytes.is_some();

        if was_limited || self.has_window_limit {
            // A failure is harmless: without the limit, more packets are lost.
            ossc_sys::socket::clamp_window(self.io.socket(), bytes.unwrap_or(u32::MAX)).ok();
        }
    }

    /// Local address of the connection.
    pub fn local_address(&self) -> Option<SocketAddr> {
        self.io.socket().local_addr().ok()
    }

    /// Whether the received bytes are those of the body, without encryption.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        matches!(self.io, MaybeTlsStream::Plain(_))
    }

    /// Receives the available bytes, and waits only if there are none. Returns 0 at the end of the stream.
    pub async fn receive(&mut self, room: &mut [u8]) -> io::Result<usize> {
        if !self.received.is_empty() {
            let count = self.received.len().min(room.len());
            self.received.copy_to_slice(room.get_mut(..count).unwrap_or_default());
            return Ok(count);
        }
        self.receive_with(|io| try_receive(io, room)).await
    }

    /// Passes at most `max` of the available bytes to `sink`, and waits only if there are none. Returns 0 at the end of
    /// the stream. Only for a stream that [`Self::is_plain`].
    ///
    /// # Errors
    /// If the socket or the sink fails.
    pub async fn receive_into(&mut self, sink: &mut impl Sink, max: usize) -> io::Result<usize> {
        if !self.received.is_empty() {
            let bytes = self.received.split_to(self.received.len().min(max));
            sink.write(&bytes)?;
            return Ok(bytes.len());
        }
        self.receive_with(|io| sink.receive(io.socket().as_fd(), max)).await
    }

    /// Calls `receive` to take the available bytes, and waits only if there are none.
    async fn receive_with(
        &mut self,
        mut receive: impl FnMut(&mut MaybeTlsStream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        loop {
            // Calls recv(2) first, because tokio's readiness ignores bytes that arrived before its last event.
            match receive(&mut self.io) {
                Ok(count) => {
                    // Under TLS, more bytes than these have left the kernel's buffer.
                    self.unread_bytes =
                        if self.is_plain() { self.unread_bytes.saturating_sub(count) } else { 0 };
                    return Ok(count);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    wait_low_watermark(self.io.socket(), 1).await?;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// Receives the available bytes without waiting. Returns `WouldBlock` if there are none, and 0 at the end.
pub(super) fn try_receive(io: &mut MaybeTlsStream, room: &mut [u8]) -> io::Result<usize> {
    match io {
        MaybeTlsStream::Plain(socket) => Ok(recv(socket.as_raw_fd(), room, MsgFlags::MSG_DONTWAIT)?),
        MaybeTlsStream::Tls(stream) => stream.try_receive(room),
    }
}

/// Waits until `bytes` can be received, the kernel's buffer is full, or the connection has ended.
async fn wait_low_watermark(socket: &TcpStream, bytes: usize) -> io::Result<()> {
    // Clear the readiness of the last event; then the new watermark makes the kernel check its buffer again.
    let clear_readiness = || Err::<(), _>(io::ErrorKind::WouldBlock.into());
    socket.try_io(Interest::READABLE, clear_readiness).unwrap_or_default();

    ossc_sys::socket::set_low_watermark(socket, bytes)?;
    socket.readable().await
}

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
