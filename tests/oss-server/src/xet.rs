//! Answers as the Xet storage of Hugging Face, or names a real one.
//!
//! Each file is one xorb, whose chunks have both kinds of compression in turn, or none if they do not shrink. An address
//! is valid for exactly one range. The hashes are not those of Xet, and no client checks them. Protocol:
//! huggingface.co/docs/xet/download-protocol.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use serde_json::json;

use crate::error::OssError;
use crate::hub::HubConfig;
use crate::objects::Object;
use crate::range::{Selection, select};
use crate::request::Request;
use crate::response::Response;

/// Start of the paths of the content-addressable storage.
pub(crate) const CAS: &str = "/xet";
/// Part of the path at which a client gets its token for that storage.
pub(crate) const TOKEN: &str = "/xet-read-token/";
/// Parameter with the range for which the address of a xorb is signed.
pub(crate) const SIGNED_RANGE: &str = "xorb";
/// Bytes of a chunk. Real chunks are not aligned either.
const CHUNK_BYTES: usize = 65_003;
/// Chunks of a term: a tenth of a real one, so that small files have several.
const TERM_CHUNKS: usize = 100;

/// A real server of Xet that has the files of the hub.
#[derive(Debug, Clone)]
pub struct XetServer {
    /// Its URL.
    pub url: String,
    /// The Xet hash of each file, by its key.
    pub hashes: BTreeMap<String, String>,
    /// The folder of its xorbs, if the hub is to send them. Xet's test server reads a whole term before it answers, and
    /// stops its other responses meanwhile.
    pub xorbs: Option<PathBuf>,
}

impl XetServer {
    /// Passes a query on. The addresses in the answer have the request's `Host`.
    pub(crate) fn forward(&self, request: &Request, path: &str) -> Option<Response> {
        let (mut stream, mut text) =
            (TcpStream::connect(self.url.strip_prefix("http://")?).ok()?, String::new());
        let (host, range) = (request.header("host")?, request.header("range").unwrap_or("bytes=0-"));
        stream
            .write_all(format!("GET {path} HTTP/1.0\r\nhost: {host}\r\nrange: {range}\r\n\r\n").as_bytes())
            .ok()?;
        stream.read_to_string(&mut text).ok()?;
        let (head, body) = text.split_once("\r\n\r\n")?;
        Some(Response::text(head.split(' ').nth(1)?.parse().ok()?, "application/json", body.to_owned()))
    }

    /// The xorb at such an address.
    pub(crate) fn xorb(&self, request: &Request) -> Option<Object> {
        let term = String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(request.param("term")?).ok()?).ok()?;
        let file = self.xorbs.as_ref()?.join(format!("default.{}", term.split(':').next()?));
        Some(Object::file(&file).ok()?.without_crc64())
    }
}

/// The packed chunks of a file.
#[derive(Debug)]
pub(crate) struct Xorb {
    pub(crate) object: Object,
    /// The start of each chunk, and the end of the last.
    offsets: Vec<usize>,
}

/// The Xet hash of the file with this key and SHA-256.
pub(crate) fn hash(hub: &HubConfig, key: &str, id: &str) -> String {
    let real = hub.xet_server.as_ref().and_then(|server| server.hashes.get(key).cloned());
    real.unwrap_or_else(|| id.chars().rev().collect())
}

/// Names the storage and a token for it.
pub(crate) fn token(hub: &HubConfig, host: &str, ends: i64) -> Response {
    let address = hub
        .xet_server
        .as_ref()
        .filter(|it| it.xorbs.is_none())
        .map_or_else(|| format!("http://{host}{CAS}"), |it| it.url.clone());
    let token = format!("XET-TOKEN-{ends}");
    let text = json!({"casUrl": address, "accessToken": token, "exp": ends}).to_string();
    let mut response = Response::text(200, "application/json", text);
    response.set_header("X-Xet-Cas-Url", address);
    response.set_header("X-Xet-Access-Token", token);
    response.set_header("X-Xet-Token-Expiration", ends.to_string());
    response
}

/// Whether a request has a valid token of Xet, and no other.
pub(crate) fn is_authorized(request: &Request, now: i64) -> bool {
    let mut tokens = request.headers.iter().filter(|(name, _)| name.eq_ignore_ascii_case("authorization"));
    let ends = tokens.next().and_then(|(_, value)| value.strip_prefix("Bearer XET-TOKEN-")?.parse().ok());
    ends >= Some(now) && tokens.next().is_none()
}

/// Lists the terms of a file, whose xorb is at `url`.
pub(crate) fn reconstruction(
    request: &Request,
    hash: &str,
    object: &Object,
    url: &str,
) -> Result<Response, OssError> {
    let wanted = match select(request.header("range"), true, object.size()) {
        Selection::Whole => 0..object.size(),
        Selection::Part(range) => range,
        Selection::Refused => return Ok(Response::empty(416)),
    };
    let [start, end, size] =
        [wanted.start, wanted.end, object.size()].map(|it| usize::try_from(it).unwrap_or(0));
    let (xorb, chunks) = (xorb(object)?, Vec::from_iter(start / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES)));
    let term = |chunks: &[usize]| {
        let chunks = chunks[0]..chunks[0] + chunks.len();
        let length = size.min(chunks.end * CHUNK_BYTES) - chunks.start * CHUNK_BYTES;
        let (first, last) = (xorb.offsets[chunks.start], xorb.offsets[chunks.end] - 1);
        let url = format!("{url}&{SIGNED_RANGE}=bytes%3D{first}-{last}");
        (
            json!({"hash": hash, "unpacked_length": length, "range": chunks}),
            json!({"url": url, "ranges": [{"chunks": chunks, "bytes": {"start": first, "end": last}}]}),
        )
    };
    let (terms, fetches): (Vec<_>, Vec<_>) =
        chunks.chunk_by(|_, next| next % TERM_CHUNKS > 0).map(term).unzip();
    let document =
        json!({"offset_into_first_range": start % CHUNK_BYTES, "terms": terms, "xorbs": {hash: fetches}});
    Ok(Response::text(200, "application/json", document.to_string()))
}

/// The xorb of an object, which is packed once.
pub(crate) fn xorb(object: &Object) -> Result<Arc<Xorb>, OssError> {
    let pack_all = || {
        let mut content = vec![0; usize::try_from(object.size()).ok()?];
        object.content.open().ok()?.read_at(0, &mut content).ok()?;
        let (mut packed, mut offsets) = (Vec::new(), vec![0]);
        for (index, chunk) in content.chunks(CHUNK_BYTES).enumerate() {
            packed.extend(pack(chunk, index % 2 == 0));
            offsets.push(packed.len());
        }
        let object = Object::bytes(packed).without_crc64();
        Some(Arc::new(Xorb { object, offsets }))
    };
    object.xorb.get_or_init(pack_all).clone().ok_or_else(|| OssError::of("InternalError"))
}

/// A chunk with its header: the version, the packed length, the compression and the unpacked length.
fn pack(chunk: &[u8], is_grouped: bool) -> Vec<u8> {
    /// Magic number, independent blocks of 64 KiB, and the checksum of these two settings.
    const FRAME_HEADER: &[u8] = &[0x04, 0x22, 0x4D, 0x18, 0x60, 0x40, 0x82];
    let step = if is_grouped { 4 } else { 1 };
    let input: Vec<u8> =
        (0..step).flat_map(|first| chunk.iter().skip(first).step_by(step)).copied().collect();
    let block = lz4_flex::block::compress(&input);
    let frame = [FRAME_HEADER, &block.len().to_le_bytes()[..4], &block, &[0; 4]].concat();
    let (compression, packed) =
        if frame.len() < chunk.len() { (1 + u8::from(is_grouped), &*frame) } else { (0, chunk) };
    [&[0], &packed.len().to_le_bytes()[..3], &[compression], &chunk.len().to_le_bytes()[..3], packed].concat()
}
