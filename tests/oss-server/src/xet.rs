//! Answers as the Xet storage of Hugging Face, for hf_xet.
//!
//! Each file is one xorb of uncompressed chunks. The hashes are not those of Xet, and hf_xet does not check them. Protocol:
//! huggingface.co/docs/xet/download-protocol.

use serde_json::json;

use crate::error::OssError;
use crate::objects::Object;
use crate::range::{Selection, select};
use crate::request::Request;
use crate::response::Response;

/// Start of the paths of the content-addressable storage.
pub(crate) const CAS: &str = "/xet";
/// Part of the path at which a client gets its token for that storage.
pub(crate) const TOKEN: &str = "/xet-read-token/";
/// Bytes of a chunk, and of its header.
const CHUNK_BYTES: u64 = 64 << 10;
const HEADER_BYTES: u64 = 8;

/// The Xet hash of the file with this SHA-256.
pub(crate) fn hash(id: &str) -> String {
    id.chars().rev().collect()
}

/// Names the storage and a token for it.
pub(crate) fn token(host: &str, ends: i64) -> Response {
    let address = format!("http://{host}{CAS}");
    let text = json!({"casUrl": address, "accessToken": "XET-TOKEN", "exp": ends}).to_string();
    let mut response = Response::text(200, "application/json", text);
    response.set_header("X-Xet-Cas-Url", address);
    response.set_header("X-Xet-Access-Token", "XET-TOKEN");
    response.set_header("X-Xet-Token-Expiration", ends.to_string());
    response
}

/// Lists the chunks of a file, whose xorb is at `url`.
pub(crate) fn reconstruction(request: &Request, hash: &str, size: u64, url: &str) -> Response {
    let wanted = match select(request.header("range"), true, size) {
        Selection::Whole => 0..size,
        Selection::Part(range) => range,
        Selection::Refused => return Response::empty(416),
    };
    let (first, end) = (wanted.start / CHUNK_BYTES, wanted.end.div_ceil(CHUNK_BYTES));
    let (chunks, bytes) =
        (json!({"start": first, "end": end}), first * CHUNK_BYTES..size.min(end * CHUNK_BYTES));
    let in_xorb =
        json!({"start": bytes.start + first * HEADER_BYTES, "end": bytes.end + end * HEADER_BYTES - 1});
    let document = json!({
        "offset_into_first_range": wanted.start - bytes.start,
        "terms": [{"hash": hash, "unpacked_length": bytes.end - bytes.start, "range": chunks}],
        "fetch_info": {hash: [{"range": chunks, "url": url, "url_range": in_xorb}]},
    });
    Response::text(200, "application/json", document.to_string())
}

/// The xorb of an object. A header has the version, the packed length, the compression and the unpacked length.
pub(crate) fn xorb(object: &Object) -> Result<Object, OssError> {
    let pack = || {
        let mut content = vec![0; usize::try_from(object.size()).ok()?];
        object.content.open().ok()?.read_at(0, &mut content).ok()?;
        let pack = |chunk: &[u8]| {
            let [low, middle, high, ..] = chunk.len().to_le_bytes();
            [&[0, low, middle, high, 0, low, middle, high], chunk].concat()
        };
        Some(Object::bytes(
            content.chunks(usize::try_from(CHUNK_BYTES).ok()?).flat_map(pack).collect::<Vec<_>>(),
        ))
    };
    pack().ok_or_else(|| OssError::of("InternalError"))
}
