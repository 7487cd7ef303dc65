//! Decodes HTTP bodies with `Transfer-Encoding: chunked` (RFC 9112, section 7.1).
//!
//! Some gateways and proxies send a model's bytes in this form. Each chunk is preceded by its size in hexadecimal, and
//! a chunk of size 0 ends the body:
//!
//! ```text
//! 5\r\nhello\r\n0\r\n\r\n
//! ```

use std::io;

use crate::dial::Stream;

/// Buffer space, in bytes, for the line that states the size of a chunk.
///
/// A read of this line may also return the first bytes of the chunk, which must then be copied to the caller's buffer.
/// A small buffer keeps that extra copy short.
const LINE_ROOM: usize = 4 << 10;

/// Decodes one chunked body, and remembers how far it has been received.
#[derive(Debug, Default)]
pub struct ChunkedDecoder {
    /// Bytes of the current chunk that were not received yet.
    remaining: u64,
    /// Whether the size of the first chunk has been received. If so, the size of the next chunk is preceded by the
    /// line break that ends the previous chunk.
    is_started: bool,
}

impl ChunkedDecoder {
    /// Receives the next bytes of the body into `room`, and returns their number. Returns 0 after the last chunk.
    ///
    /// The future may be cancelled without losing bytes.
    pub async fn receive(&mut self, stream: &mut Stream, room: &mut [u8]) -> io::Result<usize> {
        if self.remaining == 0 {
            self.remaining = self.next_size(stream).await?;
            self.is_started = true;
            if self.remaining == 0 {
                return Ok(0);
            }
        }

        let max = room.len().min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        let count = stream.receive(room.get_mut(..max).unwrap_or_default()).await?;
        self.remaining -= count as u64;
        Ok(count)
    }

    /// Receives the final empty chunk. Call this after all bytes of the body have been received.
    pub async fn finish(mut self, stream: &mut Stream) -> io::Result<()> {
        if self.remaining > 0 || self.next_size(stream).await? > 0 {
            return Err(invalid("the body is longer than the range"));
        }

        // The body must now end with an empty line. Trailers, which are headers after the body, are rare. They count
        // as an error here, so that the connection is not reused with unread bytes.
        while stream.received.len() < 2 {
            receive_more(stream).await?;
        }
        let ending = stream.received.split_to(2);
        if *ending == *b"\r\n" { Ok(()) } else { Err(invalid("the body has trailers")) }
    }

    /// Receives the size of the next chunk.
    async fn next_size(&mut self, stream: &mut Stream) -> io::Result<u64> {
        let line_break: &[u8] = if self.is_started { b"\r\n" } else { b"" };
        loop {
            // The size line follows the line break that ends the previous chunk. If only a part of that line break has
            // arrived, `line` is `None`. The parser then reports `Partial`, and more bytes are received.
            let line = stream.received.strip_prefix(line_break);
            let is_inside_line_break = line_break.starts_with(&stream.received);
            if line.is_none() && !is_inside_line_break {
                return Err(invalid("a chunk is longer than its size"));
            }

            match httparse::parse_chunk_size(line.unwrap_or_default()) {
                Ok(httparse::Status::Complete((line_length, size))) => {
                    // Remove the line break and the size line from the buffer.
                    drop(stream.received.split_to(line_break.len() + line_length));
                    return Ok(size);
                }
                Ok(httparse::Status::Partial) if stream.received.len() < LINE_ROOM => {
                    receive_more(stream).await?;
                }
                _ => return Err(invalid("the size of a chunk is invalid")),
            }
        }
    }
}

async fn receive_more(stream: &mut Stream) -> io::Result<()> {
    match stream.receive_more(LINE_ROOM).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

fn invalid(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::MaybeTlsStream;

    #[tokio::test]
    async fn the_end_of_a_body_is_received_although_it_is_below_the_low_watermark() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();

        // An earlier wait for a large piece has left its watermark on the socket.
        ossc_sys::socket::set_low_watermark(&socket, 128 << 10).unwrap();
        let mut stream = Stream::new(MaybeTlsStream::Plain(socket));
        server.write_all(b"5\r\nhello\r\n0\r\n\r\n").await.unwrap();

        let receive = async {
            let mut decoder = ChunkedDecoder::default();
            let mut room = [0; 5];
            assert_eq!(decoder.receive(&mut stream, &mut room).await.unwrap(), 5);
            assert_eq!(&room, b"hello");
            decoder.finish(&mut stream).await.unwrap();
        };
        tokio::time::timeout(Duration::from_secs(30), receive).await.expect("the body has stalled");
    }
}
