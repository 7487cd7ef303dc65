//! An open connection that sends requests and receives responses with few wake-ups.
//!
//! The connection leads to an object store or to another node. A response consists of a head and a body, which may be
//! gigabytes long. Waking the task for each packet would cost much CPU time. So the body is received in pieces of many
//! packets, and the kernel wakes the task only once a piece has arrived.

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
use crate::tls_stream::MAX_HELD_BYTES;
use ossc_base::TcpSample;
use ossc_sys::socket::{Remote, TcpSampler};

/// Smallest low watermark that is worth the system call to set it, in bytes.
///
/// The low watermark (`SO_RCVLOWAT`) is the number of bytes that must arrive before the socket counts as readable.
/// Instead of a watermark below this value, a wait uses a watermark of one byte.
const MIN_LOW_WATERMARK: usize = 128 << 10;

/// Maximum time to wait for a whole piece. After this time, the caller receives the bytes that are available.
const PIECE_TIMEOUT: Duration = Duration::from_millis(50);

/// An open connection, from which heads and large bodies are received.
pub struct Stream {
    /// The connection itself.
    pub io: MaybeTlsStream,
    /// The server's IP address, if the dialer of this crate chose it from the addresses of a host name. The dialer
    /// learns through this value whether the address answers requests.
    pub(crate) remote: Option<Remote>,
    /// Bytes that were read from the socket together with the last response head, and that follow that head.
    pub received: BytesMut,
    /// Lower bound for the number of bytes in the kernel's receive buffer. It is the number that the kernel last
    /// reported, minus the bytes that were received since.
    unread_bytes: usize,
    /// The most bytes that the kernel's receive buffer is known to have held. The buffer has room for at least this
    /// many bytes.
    max_unread_bytes: usize,
    sampler: TcpSampler,
    /// Whether the last call of `limit_window` set a limit.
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

    /// Sends a request, and receives the head of its response.
    ///
    /// `room` and `parse` control how the head is received and parsed (see [`MaybeTlsStream::receive_head`]).
    ///
    /// # Errors
    /// Those of [`MaybeTlsStream::receive_head`].
    pub async fn round_trip<H, E: Into<Box<dyn Error + Send + Sync>>>(
        &mut self,
        request: &[u8],
        room: usize,
        parse: impl Fn(&[u8]) -> Result<Option<(H, usize)>, E>,
    ) -> io::Result<Option<H>> {
        self.received.clear();
        // Reset the low watermark, which the last body may have raised, so that a single byte wakes this task.
        ossc_sys::socket::set_low_watermark(self.io.socket(), 1)?;

        self.io.write_all(request).await?;
        self.io.flush().await?;

        let head = self.io.receive_head(&mut self.received, room, parse);
        match &self.remote {
            // Record whether this address answers, so that the dialer can avoid a silent address.
            Some(remote) => remote.watch(head, |head| matches!(head, Ok(Some(_)))).await,
            None => head.await,
        }
    }

    /// Waits until enough bytes have arrived, so that the task wakes up once per piece instead of once per packet.
    ///
    /// The wait ends when `bytes` have arrived, or after a short timeout. It also ends once half of the known capacity
    /// of the kernel's receive buffer is filled, because waiting for more would stall a sender whose TCP window is
    /// still small.
    ///
    /// # Errors
    /// Those of the socket.
    pub async fn wait_readable(&mut self, bytes: usize) -> io::Result<()> {
        timeout(PIECE_TIMEOUT, self.wait_for_piece(bytes)).await.unwrap_or(Ok(()))
    }

    async fn wait_for_piece(&mut self, bytes: usize) -> io::Result<()> {
        // With TLS, an earlier read may have taken more bytes from the kernel than were wanted. Do not wait for those
        // bytes again.
        let held_by_rustls = if self.is_plain() { 0 } else { MAX_HELD_BYTES };
        let bytes = bytes.saturating_sub(self.buffered() + held_by_rustls);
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
            // The buffer is not known to be large enough yet, or only few bytes are wanted. Let any byte end the
            // wait, so that bytes keep flowing and `max_unread_bytes` can grow.
            low_watermark = 1;
        }

        if self.unread_bytes >= low_watermark {
            return Ok(());
        }
        wait_low_watermark(socket, low_watermark).await
    }

    /// Number of bytes that have arrived and were not returned yet. With TLS, it is an estimate.
    pub fn unread_bytes(&self) -> usize {
        self.buffered() + ossc_sys::socket::readable_bytes(self.io.socket()).unwrap_or(0)
    }

    /// Lower bound of the bytes that were read from the kernel's buffer and not returned yet.
    fn buffered(&self) -> usize {
        let buffered_by_tls = match &self.io {
            MaybeTlsStream::Plain(_) => 0,
            MaybeTlsStream::Tls(stream) => stream.buffered(),
        };
        self.received.len() + buffered_by_tls
    }

    /// Returns statistics about what TCP has received since the last call.
    pub fn sample(&mut self) -> Option<TcpSample> {
        self.sampler.sample(self.io.socket()).ok()
    }

    /// Limits the TCP receive window, or lifts the limit if `bytes` is `None`.
    ///
    /// The limit slows the sender down. Each call sets the limit again, because the kernel overwrites it when it
    /// enlarges the receive buffer.
    pub fn limit_window(&mut self, bytes: Option<u32>) {
        let was_limited = self.has_window_limit;
        self.has_window_limit = bytes.is_some();

        if was_limited || self.has_window_limit {
            // A failure is ignored, because a missing limit only causes more packet loss.
            ossc_sys::socket::clamp_window(self.io.socket(), bytes.unwrap_or(u32::MAX)).ok();
        }
    }

    /// Local address of the connection.
    pub fn local_address(&self) -> Option<SocketAddr> {
        self.io.socket().local_addr().ok()
    }

    /// Whether the connection is unencrypted, so that the socket delivers the body's bytes as they are.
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

    /// Appends at most `max` of the available bytes to [`Self::received`], and waits only if there are none. Returns 0
    /// at the end of the stream.
    ///
    /// A read from [`Self::io`] would instead wait for the low watermark that the last wait for a piece has set.
    pub(crate) async fn receive_more(&mut self, max: usize) -> io::Result<usize> {
        let mut bytes = vec![0; max];
        let count = self.receive_with(|io| try_receive(io, &mut bytes)).await?;
        self.received.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    /// Passes at most `max` of the available bytes to `sink`, and waits only if no bytes are available.
    ///
    /// Returns 0 at the end of the stream. Call this only if [`Self::is_plain`] is true.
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
            // Call recv(2) before waiting. Tokio may consider the socket not ready although it holds bytes that
            // arrived before tokio's last event.
            match receive(&mut self.io) {
                Ok(count) => {
                    // With TLS, an unknown number of bytes has left the kernel's buffer, which may be more than
                    // `count`. The only safe lower bound is then 0.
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
    // Tokio remembers that the socket was readable at its last event, and would end the wait at once. The way to clear
    // that state is a `try_io` that fails with `WouldBlock`, so this error is expected and ignored. No event is lost,
    // because setting the watermark afterwards makes the kernel check its buffer again.
    let clear_readiness = || Err::<(), _>(io::ErrorKind::WouldBlock.into());
    socket.try_io(Interest::READABLE, clear_readiness).unwrap_or_default();

    ossc_sys::socket::set_low_watermark(socket, bytes)?;
    socket.readable().await
}

/// A destination that takes the bytes of a body in order.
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
