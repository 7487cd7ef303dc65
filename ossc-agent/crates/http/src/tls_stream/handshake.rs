//! The TLS handshake, which rustls performs.
//!
//! This module only moves bytes between the socket and the *unbuffered* API of rustls. Each call of that API returns a
//! state, which says what to do next, such as "send this message". When the handshake is complete, rustls hands its
//! keys to a [`Session`].

use std::io;

use bytes::{Buf as _, BytesMut};
use rustls::CommonState;
use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::CertificateDer;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, UnbufferedStatus};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::error::{invalid_data, unexpected_end};
use super::record::{Header, MAX_RECORD_BYTES};
use super::session::{KeySchedule, Session};

/// Maximum length of an incomplete handshake message, which may span several records. rustls limits its own buffers to
/// the same size.
const MAX_INCOMPLETE_BYTES: usize = 64 << 10;

/// One end of a handshake.
pub(super) enum Endpoint {
    Client(UnbufferedClientConnection),
    Server(UnbufferedServerConnection),
}

/// The result of a handshake.
pub(super) struct Established {
    pub(super) session: Session,
    /// The certificate chain of the other end.
    pub(super) peer_certificates: Vec<CertificateDer<'static>>,
    /// Bytes that have arrived after the last record of the handshake.
    pub(super) received: BytesMut,
}

/// What to do after one state of rustls.
enum Progress {
    /// Call rustls again: it may reach another state without more records.
    Continue,
    /// Wait for more records.
    Blocked,
}

/// Performs the handshake on `socket`.
pub(super) async fn perform(mut endpoint: Endpoint, socket: &mut TcpStream) -> io::Result<Established> {
    // Bytes move from the socket to `received`, and from there to `input`, which is what rustls sees. They move one
    // record at a time, so that rustls never takes a record that follows the handshake.
    let mut received = BytesMut::new();
    let mut input = BytesMut::new();
    let mut outgoing = Vec::new();

    loop {
        // The first call has no input. On a client, it produces the first message.
        let outcome = endpoint.process(&mut input, &mut outgoing);

        // Send before checking the outcome: after an error, this sends the alert that explains it.
        let sent = socket.write_all(&outgoing).await;
        outgoing.clear();
        outcome?;
        sent?;

        if !endpoint.common().is_handshaking() {
            return endpoint.establish(received).map_err(invalid_data);
        }
        if input.len() > MAX_INCOMPLETE_BYTES {
            return Err(invalid_data("a TLS message is too long"));
        }

        let header = receive_record(socket, &mut received).await?;
        input.extend_from_slice(&received.split_to(header.record_bytes()));
    }
}

/// Waits until `received` begins with a whole record, and returns the header of that record.
async fn receive_record(socket: &mut TcpStream, received: &mut BytesMut) -> io::Result<Header> {
    loop {
        if let Some(header) = Header::of_whole_record(received).map_err(invalid_data)? {
            return Ok(header);
        }

        // Reserve the memory only when bytes have arrived, because many connections may be waiting at once.
        socket.readable().await?;
        received.reserve(MAX_RECORD_BYTES);
        if socket.read_buf(received).await? == 0 {
            return Err(unexpected_end());
        }
    }
}

impl Endpoint {
    fn common(&self) -> &CommonState {
        match self {
            Self::Client(connection) => connection,
            Self::Server(connection) => connection,
        }
    }

    /// Calls rustls until it needs more input. Removes the bytes that it has used from `input`.
    fn process(&mut self, input: &mut BytesMut, outgoing: &mut Vec<u8>) -> io::Result<()> {
        loop {
            match self.advance(input, outgoing) {
                Ok(Progress::Continue) => {}
                Ok(Progress::Blocked) => return Ok(()),
                Err(error) => {
                    // One more step lets rustls produce an alert for the other end. Only the first error matters.
                    self.advance(input, outgoing).ok();
                    return Err(error);
                }
            }
        }
    }

    /// Handles the next state of rustls.
    fn advance(&mut self, input: &mut BytesMut, outgoing: &mut Vec<u8>) -> io::Result<Progress> {
        let (used, outcome) = match self {
            Self::Client(connection) => handle_status(connection.process_tls_records(input), outgoing),
            Self::Server(connection) => handle_status(connection.process_tls_records(input), outgoing),
        };
        input.advance(used);
        outcome
    }

    /// Takes the keys out of rustls.
    fn establish(self, received: BytesMut) -> Result<Established, rustls::Error> {
        let peer_certificates = self.common().peer_certificates().unwrap_or_default().to_vec();

        // rustls calls this `dangerous`, because the caller takes over the duties that `Session` implements.
        let session = match self {
            Self::Client(connection) => {
                let (secrets, connection) = connection.dangerous_into_kernel_connection()?;
                Session::new(secrets, KeySchedule::Client(connection))?
            }
            Self::Server(connection) => {
                let (secrets, connection) = connection.dangerous_into_kernel_connection()?;
                Session::new(secrets, KeySchedule::Server(connection))?
            }
        };
        Ok(Established { session, peer_certificates, received })
    }
}

/// Does what a state of rustls asks for. Returns the number of input bytes that rustls has used, and the outcome.
fn handle_status<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    outgoing: &mut Vec<u8>,
) -> (usize, io::Result<Progress>) {
    let outcome = match status.state {
        Ok(ConnectionState::EncodeTlsData(mut data)) => {
            let mut record = vec![0; MAX_RECORD_BYTES];
            match data.encode(&mut record) {
                Ok(length) => {
                    outgoing.extend_from_slice(&record[..length]);
                    Ok(Progress::Continue)
                }
                Err(error) => Err(io::Error::other(error)),
            }
        }
        // The records count as transmitted, because they are in `outgoing`, which is sent in order.
        Ok(ConnectionState::TransmitTlsData(data)) => {
            data.done();
            Ok(Progress::Continue)
        }
        // The handshake is complete, or it waits for the other end.
        Ok(_) => Ok(Progress::Blocked),
        Err(error) => Err(invalid_data(error)),
    };
    (status.discard, outcome)
}
