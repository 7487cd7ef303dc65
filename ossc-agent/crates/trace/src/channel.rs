//! The messages between the two parts of a trace, and the socket that carries them.
//!
//! `ossc-agent trace` starts its program without privileges, but its eBPF programs need them. So a trace has two parts,
//! which may be separate processes. The unprivileged caller ([`run`](super::run)) sends requests, and the privileged
//! [`tracer`](super::tracer) replies.
//!
//! Each message is sent as a 32-bit length, followed by that many bytes of JSON. Any file descriptors are sent together
//! with the length (unix(7), `SCM_RIGHTS`).

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::marker::PhantomData;
use std::net::Shutdown;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::config::TraceConfig;
use super::error::Class;
use ossc_sys::unix_socket::{self, WhenFull};

/// Maximum length of a message. The longest message contains the program's arguments, which take at most 6 MiB
/// (execve(2)). JSON needs up to 4 bytes for each byte of an argument.
const MAX_MESSAGE_BYTES: u32 = 32 << 20;

/// What the tracer is to do. The variants are listed in the order in which they are sent. The first three are answered
/// with [`Reply::Done`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Instruction {
    /// Attach the eBPF programs.
    Attach(Box<TraceConfig>),
    /// Begin the trace. The message comes with one or two descriptors. The trace is written to the first descriptor,
    /// and the summary to the second, if there is a second.
    Begin {
        /// The name of the first descriptor in error messages.
        output_name: String,
    },
    /// Trace this process, which is about to execute the program. It is sent only if there is a program.
    Watch(u32),
    /// The program has exited.
    ProgramExited,
    /// The command of `--ready` has succeeded.
    CommandSucceeded,
    /// End the trace, because the caller has received a signal.
    Stop,
}

/// A message from the tracer to the caller.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    /// The request has been carried out.
    Done,
    /// The trace and its summary are written. This is the last message.
    Finished {
        /// Whether the program exited and thereby ended the trace, although its descendants were still running.
        left_processes: bool,
    },
    /// The trace has failed. This is the last message.
    Failed { message: String, class: Class },
}

/// A message, and the descriptors that came with it.
pub(super) type Received<T> = (T, Vec<OwnedFd>);

/// One end of the socket. When it is dropped, [`Self::receive`] returns `None` at the other end.
pub(super) struct Channel<Outgoing, Incoming> {
    socket: UnixStream,
    incoming: UnboundedReceiver<Received<Incoming>>,
    outgoing: PhantomData<Outgoing>,
}

impl<Outgoing: Serialize, Incoming: DeserializeOwned + Send + 'static> Channel<Outgoing, Incoming> {
    /// Starts a thread that reads the socket.
    pub(super) fn new(socket: UnixStream) -> io::Result<Self> {
        let (sender, incoming) = unbounded_channel();
        let reader = socket.try_clone()?;
        let forward = move || {
            while let Ok(message) = read_message(&reader) {
                if sender.send(message).is_err() {
                    break;
                }
            }
        };
        std::thread::Builder::new().name("ossc-channel".into()).spawn(forward)?;

        Ok(Self { socket, incoming, outgoing: PhantomData })
    }

    /// Sends a message. If the other side has exited, the message is lost, and [`Self::receive`] reports that.
    pub(super) fn send(&self, message: &Outgoing, descriptors: &[BorrowedFd<'_>]) {
        if write_message(&self.socket, message, descriptors).is_err() {
            self.close();
        }
    }

    /// Waits for the next message. Returns `None` if the other side has exited. No message is lost if the future is
    /// dropped early.
    pub(super) async fn receive(&mut self) -> Option<Received<Incoming>> {
        self.incoming.recv().await
    }

    /// Like [`Self::receive`], for a thread without an event loop.
    pub(super) fn receive_blocking(&mut self) -> Option<Received<Incoming>> {
        self.incoming.blocking_recv()
    }
}

impl<Outgoing, Incoming> Channel<Outgoing, Incoming> {
    fn close(&self) {
        // The error is harmless: the call fails if the other side has already closed the socket.
        self.socket.shutdown(Shutdown::Both).ok();
    }
}

impl<Outgoing, Incoming> Drop for Channel<Outgoing, Incoming> {
    fn drop(&mut self) {
        self.close();
    }
}

fn write_message(
    mut socket: &UnixStream,
    message: &impl Serialize,
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let length = u32::try_from(json.len()).map_err(|_| ErrorKind::InvalidInput)?;

    unix_socket::send(socket.as_fd(), &length.to_ne_bytes(), descriptors, WhenFull::Wait)?;
    socket.write_all(&json)
}

fn read_message<T: DeserializeOwned>(mut socket: &UnixStream) -> io::Result<Received<T>> {
    let mut length = [0; size_of::<u32>()];
    let (received, descriptors) = unix_socket::receive(socket.as_fd(), &mut length)?;
    // The first call may have received only a part of the length.
    socket.read_exact(&mut length[received..])?;

    // A message above the limit is cut off. Its JSON then fails to parse, which ends the reading thread.
    let mut json = Vec::new();
    socket.take(u32::from_ne_bytes(length).min(MAX_MESSAGE_BYTES).into()).read_to_end(&mut json)?;
    Ok((serde_json::from_slice(&json)?, descriptors))
}
