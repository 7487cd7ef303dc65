//! The socket below rustls, which turns many small reads into one system call.
//!
//! rustls asks for at most 18 KiB at a time. For a large body, this socket receives up to 256 KiB at once, and hands
//! them over from a [`PooledBuffer`]. It gives the buffer back as soon as it is empty, so one buffer in the CPU cache
//! serves all connections of a thread, and a connection that waits has none.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::pin::Pin;
use std::task::{Context, Poll};

use nix::sys::socket::{MsgFlags, recv};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::buffer_pool::{PooledBuffer, SMALL_BYTES};

/// A TCP connection that can read ahead.
pub(super) struct BufferedSocket {
    tcp: TcpStream,
    mode: ReadMode,
    ahead: Option<ReadAhead>,
}

/// How a read gets its bytes from the kernel.
#[derive(Debug, Clone, Copy)]
pub(super) enum ReadMode {
    /// When tokio reports the socket as readable. If there are no bytes, the task is woken later.
    Waiting,
    /// At once, because tokio does not report bytes below the socket's low watermark. If there are none, no task is
    /// woken later.
    Immediate {
        /// How many bytes may still be received before rustls asks for them.
        ahead_bytes: usize,
    },
}

/// Bytes that were received before rustls asked for them.
struct ReadAhead {
    buffer: PooledBuffer,
    unread: Range<usize>,
}

impl BufferedSocket {
    pub(super) fn new(tcp: TcpStream) -> Self {
        Self { tcp, mode: ReadMode::Waiting, ahead: None }
    }

    pub(super) fn tcp(&self) -> &TcpStream {
        &self.tcp
    }

    pub(super) fn set_mode(&mut self, mode: ReadMode) {
        self.mode = mode;
    }

    /// Number of bytes that were received and not read yet.
    pub(super) fn buffered(&self) -> usize {
        self.ahead.as_ref().map_or(0, |ahead| ahead.unread.len())
    }

    /// Registers the socket with the runtime of the current thread.
    pub(super) fn reattach(&mut self) -> io::Result<()> {
        // tokio-rustls only lends its socket, so a duplicate takes the place of the registered descriptor.
        let duplicate = self.tcp.as_fd().try_clone_to_owned()?;
        self.tcp = TcpStream::from_std(duplicate.into())?;
        Ok(())
    }

    /// Makes one system call, for up to `ahead_bytes` if that is more than fits into `room`.
    fn receive(&mut self, ahead_bytes: usize, room: &mut ReadBuf<'_>) -> io::Result<()> {
        let socket = self.tcp.as_raw_fd();
        if ahead_bytes <= room.remaining() {
            let count = recv(socket, room.initialize_unfilled(), MsgFlags::MSG_DONTWAIT)?;
            room.advance(count);
            self.mode = ReadMode::Immediate { ahead_bytes: 0 };
            return Ok(());
        }

        let mut buffer = PooledBuffer::acquire(SMALL_BYTES);
        let count = recv(socket, &mut buffer[..ahead_bytes.min(SMALL_BYTES)], MsgFlags::MSG_DONTWAIT)?;
        self.mode = ReadMode::Immediate { ahead_bytes: ahead_bytes - count };
        self.ahead = ReadAhead { buffer, unread: 0..count }.copy_to(room);
        Ok(())
    }
}

impl ReadAhead {
    /// Moves as many bytes to `room` as fit. Returns the rest, if there is any.
    fn copy_to(mut self, room: &mut ReadBuf<'_>) -> Option<Self> {
        let count = self.unread.len().min(room.remaining());
        room.put_slice(&self.buffer[self.unread.start..][..count]);
        self.unread.start += count;

        if self.unread.is_empty() { None } else { Some(self) }
    }
}

impl std::fmt::Debug for BufferedSocket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.tcp.fmt(f)
    }
}

impl AsyncRead for BufferedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(ahead) = self.ahead.take() {
            self.ahead = ahead.copy_to(buf);
            return Poll::Ready(Ok(()));
        }

        match self.mode {
            ReadMode::Waiting => Pin::new(&mut self.tcp).poll_read(cx, buf),
            ReadMode::Immediate { ahead_bytes } => match self.receive(ahead_bytes, buf) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
                result => Poll::Ready(result),
            },
        }
    }
}

impl AsyncWrite for BufferedSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}
