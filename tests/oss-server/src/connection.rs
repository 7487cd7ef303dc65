//! Handles the requests of one connection, until the client or the server ends it.
//!
//! Each connection has its own thread with blocking calls. The server ends the connection by shutting down its socket.
//! An error only ends this connection.

use std::io::{ErrorKind, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Instant;

use rustls::ServerConfig;

use crate::log::ReplyState;
use crate::request::RequestReader;
use crate::send::Sender;
use crate::service::{ClientInfo, Service};
use crate::stream::Stream;
use crate::sync::lock;

/// Answer to what is not HTTP, such as a TLS handshake.
const BAD_REQUEST: &[u8] = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";

/// Serves a connection until it ends. After another error, the client sees a closed connection.
pub(crate) fn serve(
    service: &Service,
    socket: Arc<TcpStream>,
    tls: Option<Arc<ServerConfig>>,
) -> std::io::Result<()> {
    let client = ClientInfo { peer: socket.peer_addr()?, connection: service.log.add_connection() };
    let mut stream = Stream::new(socket, tls)?;
    let distance = || *lock(&service.distance);
    stream.wait_until(Instant::now() + distance().connection_delay());
    let mut reader = RequestReader::default();
    let mut sender = Sender::new(&service.limiter, &service.log);
    loop {
        let request = match reader.next(&mut stream) {
            Ok(Some(request)) => request,
            Ok(None) => break,
            Err(error) => {
                if error.kind() == ErrorKind::InvalidData {
                    stream.write_all(BAD_REQUEST)?;
                }
                return Err(error);
            }
        };
        let arrived = Instant::now();
        let Some(reply) = service.answer(&request, client) else { break };
        stream.wait_until(arrived + distance().response_delay(reply.id));
        let end = sender.send(&mut stream, &reply);
        service.log.finish(reply.id, end);
        match end {
            ReplyState::Complete if !reply.plan.close_after => {}
            ReplyState::Complete => return stream.finish(),
            // Dropping the socket closes or resets the connection.
            _ => break,
        }
    }
    Ok(())
}
