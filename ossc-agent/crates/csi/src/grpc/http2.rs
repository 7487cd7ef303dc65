//! The server's side of an HTTP/2 connection (RFC 9113), without I/O.
//!
//! The kubelet calls the CSI driver with gRPC, which runs over HTTP/2. This module implements only what small calls
//! with one request and one response need. Numbers in parentheses are sections of the RFC.
//!
//! Each response must fit into one frame. A response must also fit into the client's initial flow-control window, the
//! number of bytes that a server may send without further permission. This module never waits for such permission.
//!
//! The crate hyper cannot be used instead. When the kubelet registers a plugin, it sends the path of the socket in the
//! header `:authority`. A path is not a valid host name, so hyper refuses the request
//! (github.com/grpc/grpc-rust/issues/1876).

use std::collections::HashMap;

use loona_hpack::{Decoder, Encoder};

/// The bytes with which every client begins (3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Length of a frame's header: 3 bytes of length, 1 of type, 1 of flags and 4 of stream identifier (4.1).
const FRAME_HEADER_BYTES: usize = 9;
/// Maximum length of a frame's payload. This is the default of SETTINGS_MAX_FRAME_SIZE (6.5.2).
const MAX_FRAME_BYTES: usize = 16_384;
/// Maximum size of the table for header compression. This is the default of SETTINGS_HEADER_TABLE_SIZE (6.5.2).
const TABLE_BYTES: usize = 4096;
/// Maximum size of a request's body. A request can contain a secret, which Kubernetes limits to 1 MiB.
const MAX_BODY_BYTES: usize = 2 << 20;
/// Maximum size of the compressed headers of one request.
const MAX_HEADER_BLOCK_BYTES: usize = 64 << 10;
/// Maximum number of incomplete requests on one connection. Few are needed, because the kubelet opens a connection for
/// each call.
const MAX_STREAMS: usize = 16;

/// The stream identifier of a frame that concerns the connection, and not one request (5.1.1).
const WHOLE_CONNECTION: u32 = 0;

// Types of frames (6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;
// Flags of frames. The meaning of a bit depends on the frame's type.
const NO_FLAGS: u8 = 0;
const ACK: u8 = 0x1;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// Length of the extra fields that a frame has if its flag [`PRIORITY`] is set.
const PRIORITY_BYTES: usize = 5;

/// The complete request of one gRPC call.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct GrpcRequest {
    pub(crate) stream: u32,
    pub(crate) path: String,
    pub(crate) body: Vec<u8>,
}

/// State of one connection.
pub(crate) struct Connection {
    /// Whether [`PREFACE`] has been received.
    has_preface: bool,
    /// Received bytes of an incomplete frame.
    input: Vec<u8>,
    /// Frames that have not been sent to the client yet.
    output: Vec<u8>,
    /// Fragments of an incomplete header block.
    header_block: Vec<u8>,
    /// The requests whose bodies are still arriving, by stream identifier.
    incomplete: HashMap<u32, GrpcRequest>,
    decoder: Decoder<'static>,
    encoder: Encoder<'static>,
}

impl Connection {
    pub(crate) fn new() -> Self {
        let mut decoder = Decoder::new();
        decoder.set_max_allowed_table_size(TABLE_BYTES);

        let mut connection = Self {
            has_preface: false,
            input: Vec::new(),
            output: Vec::new(),
            header_block: Vec::new(),
            incomplete: HashMap::new(),
            decoder,
            encoder: Encoder::new(),
        };
        // A server must begin with a SETTINGS frame (3.4). An empty one keeps all defaults.
        connection.send(SETTINGS, NO_FLAGS, WHOLE_CONNECTION, &[]);
        connection
    }

    /// Consumes bytes from the client, and returns the requests that they complete. After an error the connection must
    /// be closed.
    pub(crate) fn receive(&mut self, bytes: &[u8]) -> Result<Vec<GrpcRequest>, &'static str> {
        let mut input = std::mem::take(&mut self.input);
        input.extend(bytes);
        let mut rest = &input[..];

        if !self.has_preface && rest.len() >= PREFACE.len() {
            rest = rest.strip_prefix(PREFACE).ok_or("the client does not speak HTTP/2")?;
            self.has_preface = true;
        }

        let mut requests = Vec::new();
        while self.has_preface
            && let Some((header, after_header)) = rest.split_first_chunk::<FRAME_HEADER_BYTES>()
        {
            let [length_high, length_middle, length_low, kind, flags, stream @ ..] = *header;
            let length = u32::from_be_bytes([0, length_high, length_middle, length_low]) as usize;
            if length > MAX_FRAME_BYTES {
                return Err("a frame is too long");
            }
            // If the rest of the frame has not arrived, keep its beginning for the next call.
            let Some((payload, after_frame)) = after_header.split_at_checked(length) else { break };

            // The highest bit of the stream identifier is reserved (4.1).
            let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
            if let Some(request) = self.on_frame(kind, flags, stream, payload)? {
                requests.push(request);
            }
            rest = after_frame;
        }

        self.input = rest.to_vec();
        Ok(requests)
    }

    /// Handles one frame. Returns the request that the frame completes, if any.
    fn on_frame(
        &mut self,
        kind: u8,
        flags: u8,
        stream: u32,
        payload: &[u8],
    ) -> Result<Option<GrpcRequest>, &'static str> {
        match kind {
            SETTINGS if flags & ACK == 0 => self.send(SETTINGS, ACK, WHOLE_CONNECTION, &[]),
            PING if flags & ACK == 0 => self.send(PING, ACK, WHOLE_CONNECTION, payload),
            RST_STREAM => {
                self.incomplete.remove(&stream);
            }
            HEADERS => {
                let priority_bytes = if flags & PRIORITY == 0 { 0 } else { PRIORITY_BYTES };
                let fragment =
                    unpadded(flags, payload)?.get(priority_bytes..).ok_or("a frame is too short")?;
                self.on_header_fragment(flags, stream, fragment)?;
            }
            CONTINUATION => self.on_header_fragment(flags, stream, payload)?,
            DATA => return self.on_data(flags, stream, payload),
            _ => {}
        }
        Ok(None)
    }

    /// Collects a part of a request's headers. After the last part, decodes them and adds the request to
    /// `incomplete`. Only the header `:path` is kept, which names the gRPC method.
    fn on_header_fragment(&mut self, flags: u8, stream: u32, fragment: &[u8]) -> Result<(), &'static str> {
        self.header_block.extend(fragment);
        if self.header_block.len() > MAX_HEADER_BLOCK_BYTES || self.incomplete.len() >= MAX_STREAMS {
            return Err("too many headers or requests");
        }

        if flags & END_HEADERS != 0 {
            let mut path = String::new();
            let header_block = std::mem::take(&mut self.header_block);
            let decoded = self.decoder.decode_with_cb(&header_block, |name, value| {
                if *name == *b":path" {
                    path = String::from_utf8_lossy(&value).into_owned();
                }
            });
            decoded.map_err(|_| "a header block is invalid")?;
            self.incomplete.insert(stream, GrpcRequest { stream, path, body: Vec::new() });
        }
        Ok(())
    }

    /// Appends a DATA frame to its request's body. Returns the request if the frame is the last one.
    fn on_data(
        &mut self,
        flags: u8,
        stream: u32,
        payload: &[u8],
    ) -> Result<Option<GrpcRequest>, &'static str> {
        let request = self.incomplete.get_mut(&stream).ok_or("data of an unknown stream")?;
        request.body.extend(unpadded(flags, payload)?);
        if request.body.len() > MAX_BODY_BYTES {
            return Err("a request is too long");
        }

        let is_last = flags & END_STREAM != 0;
        if let Ok(increment) = u32::try_from(payload.len())
            && increment > 0
        {
            // Allow the client to send as many new bytes as it has just sent. The connection and the stream each have
            // a flow-control window, which must be raised separately (6.9). An increment of 0 is not allowed.
            self.send(WINDOW_UPDATE, NO_FLAGS, WHOLE_CONNECTION, &increment.to_be_bytes());
            if !is_last {
                self.send(WINDOW_UPDATE, NO_FLAGS, stream, &increment.to_be_bytes());
            }
        }

        Ok(if is_last { self.incomplete.remove(&stream) } else { None })
    }

    /// Queues the headers that begin a response.
    pub(crate) fn send_headers(&mut self, stream: u32, headers: &[(&str, &str)]) {
        self.send_header_block(END_HEADERS, stream, headers);
    }

    /// Queues the headers that end a response.
    pub(crate) fn send_trailers(&mut self, stream: u32, headers: &[(&str, &str)]) {
        self.send_header_block(END_HEADERS | END_STREAM, stream, headers);
    }

    fn send_header_block(&mut self, flags: u8, stream: u32, headers: &[(&str, &str)]) {
        let block =
            self.encoder.encode(headers.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())));
        self.send(HEADERS, flags, stream, &block);
    }

    pub(crate) fn send_data(&mut self, stream: u32, data: &[u8]) {
        self.send(DATA, NO_FLAGS, stream, data);
    }

    /// Takes the bytes that must be sent to the client.
    pub(crate) fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    /// Appends a frame to the output.
    fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.output.extend(frame(kind, flags, stream, payload));
    }
}

/// Encodes one frame: its header, followed by `payload`.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [.., length_high, length_middle, length_low] = payload.len().to_be_bytes();
    [&[length_high, length_middle, length_low, kind, flags][..], &stream.to_be_bytes(), payload].concat()
}

/// Returns a frame's payload without its padding.
fn unpadded(flags: u8, payload: &[u8]) -> Result<&[u8], &'static str> {
    if flags & PADDED == 0 {
        return Ok(payload);
    }

    // The first byte of a padded frame is the length of the padding at its end (6.1).
    let content = payload.split_first().and_then(|(padding_length, rest)| {
        let content_length = rest.len().checked_sub(usize::from(*padding_length))?;
        rest.get(..content_length)
    });
    content.ok_or("a frame is shorter than its padding")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first request of RFC 7541, C.4, whose `:path` is `/`, with Huffman coding.
    const BLOCK: &[u8] = b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";

    #[test]
    fn a_request_may_be_split_and_padded_anywhere() {
        let bytes = [
            PREFACE.to_vec(),
            frame(SETTINGS, 0, 0, &[]),
            frame(HEADERS, PADDED | PRIORITY, 1, &[&[2, 0, 0, 0, 0, 9], &BLOCK[..6], &[0, 0]].concat()),
            frame(CONTINUATION, END_HEADERS, 1, &BLOCK[6..]),
            frame(DATA, PADDED, 1, b"\x01ab\0"),
            frame(PING, 0, 0, b"12345678"),
            frame(DATA, END_STREAM, 1, b"c"),
        ];
        let answers = [
            frame(SETTINGS, 0, 0, &[]),
            frame(SETTINGS, ACK, 0, &[]),
            frame(WINDOW_UPDATE, 0, 0, &[0, 0, 0, 4]),
            frame(WINDOW_UPDATE, 0, 1, &[0, 0, 0, 4]),
            frame(PING, ACK, 0, b"12345678"),
            frame(WINDOW_UPDATE, 0, 0, &[0, 0, 0, 1]),
        ];
        for piece in 1..=bytes.concat().len() {
            let mut connection = Connection::new();
            let requests: Vec<_> =
                bytes.concat().chunks(piece).flat_map(|bytes| connection.receive(bytes).unwrap()).collect();
            assert_eq!(requests, [GrpcRequest { stream: 1, path: "/".to_owned(), body: b"abc".to_vec() }]);
            assert_eq!(connection.take_output(), answers.concat());
        }
    }

    #[test]
    fn an_endless_request_is_refused() {
        let mut connection = Connection::new();
        connection.receive(&[PREFACE, &frame(HEADERS, END_HEADERS, 1, BLOCK)].concat()).unwrap();
        let data = frame(DATA, 0, 1, &[0; MAX_FRAME_BYTES]);
        let accepted = (0..1000).take_while(|_| connection.receive(&data).is_ok()).count();
        assert_eq!(accepted, MAX_BODY_BYTES / MAX_FRAME_BYTES);
    }
}
