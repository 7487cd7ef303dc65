//! Byte stream between two agents, and small bodies. `protocol` defines the messages.

use std::io;

use bytes::{Buf as _, BufMut as _, BytesMut};
use tokio::io::AsyncReadExt as _;

/// An open connection.
pub(super) use ossc_http::MaybeTlsStream as Stream;

/// Room for a head; the start of a body may come with it.
pub(super) const HEAD_ROOM: usize = 4 << 10;

/// Receives a small body of a known length, which may begin in `received`.
pub(super) async fn receive_body(
    stream: &mut Stream,
    received: &mut BytesMut,
    length: u64,
) -> io::Result<Vec<u8>> {
    let length = usize::try_from(length).map_err(io::Error::other)?;
    let mut body = Vec::with_capacity(length);
    body.put(received.take(length));
    let missing = length - body.len();
    if stream.take(missing as u64).read_to_end(&mut body).await? < missing {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(body)
}
