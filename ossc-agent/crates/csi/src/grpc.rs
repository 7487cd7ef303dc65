//! A minimal gRPC server on a Unix socket, for the kubelet's calls to the driver.
//!
//! Each call has one request and one response. The module `http2` handles the framing. Calls follow
//! doc/PROTOCOL-HTTP2.md in github.com/grpc/grpc.

pub(crate) mod http2;

use std::io;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::task::JoinSet;

use self::http2::{Connection, GrpcRequest};

/// Maximum length of an error message, in characters. Even after percent-encoding, such a message fits into one HTTP/2
/// frame.
const MAX_MESSAGE_CHARS: usize = 1200;
/// The ASCII characters that must be percent-encoded in the header `grpc-message`. Characters outside of ASCII are
/// always encoded.
const ENCODED: &percent_encoding::AsciiSet = &percent_encoding::CONTROLS.add(b'%');

/// Status codes of gRPC (doc/statuscodes.md). The kubelet retries a call after each of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    /// The request is wrong.
    InvalidArgument = 3,
    /// The administrator's settings do not allow the request.
    PermissionDenied = 7,
    /// The model's store or this node cannot fulfil the request at present.
    FailedPrecondition = 9,
    /// The server has no such method.
    Unimplemented = 12,
}

/// A failed call. The kubelet shows the message in an event of the pod.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    /// Kind of the failure.
    pub code: Code,
    /// What failed, why, and what to do.
    pub message: String,
}

impl Code {
    /// Creates a failure with this code and `message`.
    pub fn with(self, message: impl ToString) -> Status {
        Status { code: self, message: message.to_string() }
    }
}

/// Answers the calls of one connection until the client closes it. Calls that are still running are then cancelled.
///
/// `call` handles one call. It receives the path of the gRPC method and the encoded request.
pub(crate) async fn serve_connection<F>(
    mut socket: UnixStream,
    call: impl Fn(String, Vec<u8>) -> F,
) -> io::Result<()>
where
    F: Future<Output = Result<Vec<u8>, Status>> + 'static,
{
    let mut connection = Connection::new();
    let mut calls = JoinSet::new();
    let mut buffer = vec![0; 16 << 10];

    loop {
        socket.write_all(&connection.take_output()).await?;
        tokio::select! {
            length = socket.read(&mut buffer) => {
                let length = length?;
                if length == 0 {
                    // The client has closed the connection.
                    return Ok(());
                }

                let requests = connection.receive(&buffer[..length]).map_err(io::Error::other)?;
                for GrpcRequest { stream, path, body } in requests {
                    // Skip the prefix of a gRPC message: a compression flag, which must be 0, and four bytes of length.
                    let Some([0, _, _, _, _, message @ ..]) = body.get(..) else {
                        respond(&mut connection, stream, Err(Code::InvalidArgument.with("expected an uncompressed message")));
                        continue;
                    };
                    let result = call(path, message.to_vec());
                    calls.spawn_local(async move { (stream, result.await) });
                }
            }
            Some(ended) = calls.join_next() => {
                let (stream, result) = ended?;
                respond(&mut connection, stream, result);
            }
        }
    }
}

/// Sends a call's result. The HTTP status is always 200, and gRPC's own status follows in trailing headers.
fn respond(connection: &mut Connection, stream: u32, result: Result<Vec<u8>, Status>) {
    connection.send_headers(stream, &[(":status", "200"), ("content-type", "application/grpc")]);

    let (code, message) = match result {
        Ok(message) => {
            // A gRPC message starts with a compression flag and four bytes of length.
            let length = u32::try_from(message.len()).unwrap_or(u32::MAX).to_be_bytes();
            let compression_flag = 0_u8;
            let mut data = vec![compression_flag];
            data.extend_from_slice(&length);
            data.extend_from_slice(&message);
            connection.send_data(stream, &data);
            let code_ok = 0;
            (code_ok, String::new())
        }
        Err(status) => (status.code as u8, status.message.chars().take(MAX_MESSAGE_CHARS).collect()),
    };

    let message = percent_encoding::utf8_percent_encode(&message, ENCODED).to_string();
    connection.send_trailers(stream, &[("grpc-status", &code.to_string()), ("grpc-message", &message)]);
}
