//! Parses and validates the head of a response that carries object data.
//!
//! Before a download, the source is listed, which gives the size and the ETag of each object. A response is used only
//! if it agrees with that listing, and if its body is known to hold the requested range. Otherwise a file could be
//! corrupted silently. For example, a server that ignores `Range` sends the whole object, and the object's first bytes
//! would be written at the offset of the range.

use std::sync::{Once, OnceLock};
use std::time::SystemTime;

use super::error::{Error, Result, SizeAndTime};
use ossc_base::{ByteRange, ETag, Object};
use ossc_http::exchange::REQUEST_ID_HEADERS;
use ossc_http::secret::Secret;

/// Maximum length of a response head in bytes. Alibaba Cloud's object store, OSS, sends under 1 KiB, plus at most 8 KiB
/// of user metadata (help.aliyun.com "object metadata").
pub(super) const MAX_HEAD: usize = 16 << 10;
/// Maximum number of headers in a response. OSS sends about 20 headers, plus the user's `x-oss-meta-*` headers.
const MAX_HEADERS: usize = 128;

/// The fields of a response head that the client uses.
#[derive(Debug, Default)]
pub(super) struct ResponseHead {
    pub(super) status: u16,
    /// `Content-Length`.
    pub(super) content_length: Option<u64>,
    /// All headers that are not stored in one of the other fields. Their names are in lower case.
    others: Vec<(String, String)>,
    /// Whether the server accepts another request on this connection.
    pub(super) keep_alive: bool,
    /// `Transfer-Encoding`.
    transfer_encoding: Option<String>,
    /// Whether Google Cloud Storage stores the object with gzip encoding. If it does and the status is 200, the store
    /// has decompressed the object (cloud.google.com "Transcoding of gzip-compressed files").
    is_stored_as_gzip: bool,
    content_range: Option<String>,
    etag: Option<String>,
    /// The `Location` header, which says where a model hub stores the file. A presigned address is a secret.
    pub(super) location: Option<Secret>,
    /// Whether the response has a `Content-Encoding` other than `identity`, such as gzip.
    is_encoded: bool,
}

/// Parses the response head at the start of `bytes`, and returns the head with its length in bytes. Returns `None` if
/// the head is incomplete.
pub(super) fn parse(bytes: &[u8]) -> Result<Option<(ResponseHead, usize)>, String> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    let length = match response.parse(bytes).map_err(|error| format!("not an HTTP response: {error}"))? {
        httparse::Status::Partial => return Ok(None),
        httparse::Status::Complete(length) => length,
    };

    let status = response.code.ok_or("the response has no status")?;
    // Version 1 is HTTP/1.1, which keeps the connection open by default.
    let mut head =
        ResponseHead { status, keep_alive: response.version == Some(1), ..ResponseHead::default() };
    for header in response.headers.iter() {
        head.parse_header(header.name, String::from_utf8_lossy(header.value).trim())?;
    }

    // A body without a length and without chunks ends only when the connection closes.
    if head.content_length.is_none() && !head.is_chunked() {
        head.keep_alive = false;
    }
    Ok(Some((head, length)))
}

/// Like [`parse`], but skips the heads of interim responses such as 100 Continue. The returned length includes the
/// skipped heads.
pub(super) fn parse_final(bytes: &[u8]) -> Result<Option<(ResponseHead, usize)>, String> {
    let mut consumed = 0;
    while let Some((head, length)) = parse(bytes.get(consumed..).unwrap_or_default())? {
        consumed += length;
        if !head.is_interim() {
            return Ok(Some((head, consumed)));
        }
    }

    if bytes.len() < MAX_HEAD {
        Ok(None)
    } else {
        Err(format!("the response head is longer than {MAX_HEAD} bytes"))
    }
}

impl ResponseHead {
    fn parse_header(&mut self, name: &str, value: &str) -> Result<(), String> {
        match name.to_ascii_lowercase().as_str() {
            "content-length" => {
                let is_digits = !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit());
                let length: u64 = match value.parse() {
                    Ok(length) if is_digits => length,
                    _ => return Err("invalid Content-Length".into()),
                };
                if self.content_length.is_some_and(|other| other != length) {
                    return Err("two different Content-Length headers".to_owned());
                }
                self.content_length = Some(length);
            }
            "transfer-encoding" => {
                // This header may occur several times. Join its values with commas.
                let others = self.transfer_encoding.take().map(|others| others + ", ").unwrap_or_default();
                self.transfer_encoding = Some(others + &value.to_ascii_lowercase());
            }
            "connection" => {
                let has_token =
                    |token: &str| value.split(',').any(|part| part.trim().eq_ignore_ascii_case(token));
                // `keep_alive` starts as the protocol's default: true for HTTP/1.1, and false for HTTP/1.0.
                self.keep_alive = !has_token("close") && (self.keep_alive || has_token("keep-alive"));
            }
            "content-range" => self.content_range = Some(value.to_owned()),
            "etag" => self.etag = Some(value.to_owned()),
            "location" => self.location = Some(Secret::new(value)),
            "x-goog-stored-content-encoding" => self.is_stored_as_gzip = value == "gzip",
            "content-encoding" => self.is_encoded = !value.eq_ignore_ascii_case("identity"),
            "x-oss-qos-delay-time" if value != "0" => warn_of_bandwidth_limit(value),
            name => self.others.push((name.to_owned(), value.to_owned())),
        }
        Ok(())
    }

    /// Returns the first value of the header `name`, which must be in lower case.
    ///
    /// A header with a field of its own in `ResponseHead` is not found, except for `etag`.
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        if name == "etag" {
            return self.etag.as_deref();
        }
        self.others.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// Whether the body is the whole object.
    ///
    /// Status 200 alone does not prove this, because some servers (`rclone serve s3`) send a range with status 200 and
    /// a `Content-Range`.
    pub(super) fn is_whole(&self) -> bool {
        self.status == 200 && self.content_range.is_none()
    }

    /// The id that the store gave the request.
    pub(super) fn request_id(&self) -> Option<&str> {
        REQUEST_ID_HEADERS.into_iter().find_map(|name| self.header(name))
    }

    /// Whether this is an interim response such as 100 Continue, which the final response will follow.
    fn is_interim(&self) -> bool {
        (100..200).contains(&self.status)
    }

    /// Returns the length of an error response's body, or `None` if `Content-Length` does not determine where the body
    /// ends.
    pub(super) fn error_body_length(&self) -> Option<u64> {
        if self.transfer_encoding.is_none() { self.content_length } else { None }
    }

    /// Whether the body uses HTTP's chunked encoding (RFC 9112, section 7.1). Proxies and gateways may add this
    /// encoding.
    pub(super) fn is_chunked(&self) -> bool {
        self.transfer_encoding.as_deref() == Some("chunked")
    }

    /// Whether the body is exactly `range` of a xorb of Xet.
    ///
    /// `Content-Range` is optional, because Xet's own test server does not send it.
    pub(super) fn is_xorb_range(&self, range: ByteRange) -> bool {
        let expected = format!("bytes {}-{}/", range.start(), range.end() - 1);
        self.status == 206
            && self.check_body_length(range.len()).is_ok()
            && self.content_range.as_ref().is_none_or(|found| found.starts_with(&expected))
    }

    /// Checks that the body is exactly `range` of `object`.
    ///
    /// A `Content-Encoding` header is accepted, because the store merely repeats metadata that was uploaded with the
    /// object. The matching range, size and ETag prove that the body consists of the stored bytes.
    ///
    /// `pin` is given for a file on a model hub, whose responses have another ETag than its listing. The first response
    /// stores its ETag in `pin`, and later responses must match it. A hub's mirror may send no ETag at all. Such a
    /// response is accepted, because the URL already identifies the version.
    ///
    /// A server that ignores `Range` sends the whole object. Such a response is checked against the whole object
    /// instead of the range.
    pub(super) fn check_range(
        &self,
        target: &str,
        object: &Object,
        range: ByteRange,
        pin: Option<&OnceLock<ETag>>,
    ) -> Result<()> {
        let refuse = |reason: String| {
            let id = self.request_id().unwrap_or("none");
            Err(Error::protocol(target, format!("{reason} (request id {id})")))
        };

        // The store has decompressed the object, so the body is not the stored bytes that the listing describes.
        if self.status == 200 && self.is_stored_as_gzip {
            return Err(Error::Unpacked { target: target.to_owned() });
        }

        let is_whole = self.is_whole();
        // A proxy may have compressed the whole object. An encoded body is trusted only if it has a length to compare
        // with the listed size.
        let may_be_compressed_by_proxy = is_whole && self.is_encoded && self.content_length.is_none();
        if !matches!(self.status, 200 | 206) || may_be_compressed_by_proxy {
            return refuse(format!("status {} to a range request instead of 206", self.status));
        }

        let etag = self.etag.as_deref().and_then(parse_etag);
        if etag.is_none() && pin.is_none() {
            return refuse("no usable ETag".to_owned());
        }
        let expected = match pin {
            // The pin is empty until the first response has arrived.
            Some(pin) => pin.get(),
            None => Some(&object.etag),
        };
        if let (Some(expected), Some(found)) = (expected, &etag)
            && found != expected
        {
            // If only the ETag differs, a cache may be rewriting ETags. The error message then mentions that cause.
            let looks_same = pin.is_none() && self.has_size_and_time(object);
            return Err(Error::changed(target, expected, found, SizeAndTime::same_if(looks_same)));
        }

        if let Err(reason) = self.check_length(object, range) {
            return refuse(reason);
        }

        if let (Some(pin), Some(found)) = (pin, etag) {
            // Only the first response sets the pin. `set` fails for later responses, which is intended.
            pin.set(found).ok();
        }
        Ok(())
    }

    /// Whether the response reports the size and the modification time that the listing has for `object`.
    fn has_size_and_time(&self, object: &Object) -> bool {
        let modified = self.header("last-modified").and_then(|text| httpdate::parse_http_date(text).ok());
        let size = match &self.content_range {
            Some(range) => range.rsplit('/').next().and_then(|size| size.parse().ok()),
            None => self.content_length,
        };
        size == Some(object.size)
            && modified.is_some_and(|modified| is_same_second(object.modified, modified))
    }

    /// Checks the headers that give the position and the length of the body. The error says which header is wrong.
    fn check_length(&self, object: &Object, range: ByteRange) -> Result<(), String> {
        let is_whole = self.is_whole();
        let range = if is_whole { ByteRange::new(0, object.size) } else { range };

        let expected = format!("bytes {}-{}/{}", range.start(), range.end() - 1, object.size);
        let found = self.content_range.as_deref().unwrap_or("none");
        if found != expected && !is_whole {
            return Err(format!("Content-Range '{found}' instead of '{expected}'"));
        }

        self.check_body_length(range.len())
    }

    /// Checks that the headers allow a body of `expected` bytes.
    fn check_body_length(&self, expected: u64) -> Result<(), String> {
        match (self.content_length, &self.transfer_encoding) {
            (Some(length), None) if length == expected => Ok(()),
            (Some(length), None) => Err(format!("Content-Length {length} for a range of {expected} bytes")),
            // Without `Content-Length`, the range determines the length of the body.
            (None, encoding) if encoding.is_none() || self.is_chunked() => Ok(()),
            (_, encoding) => Err(format!("Transfer-Encoding '{}'", encoding.as_deref().unwrap_or_default())),
        }
    }
}

/// Warns once that OSS is delaying responses because the account has exceeded its bandwidth limit. OSS reports the
/// delay in milliseconds (alibabacloud.com "Limits and performance metrics").
fn warn_of_bandwidth_limit(delay_ms: &str) {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        tracing::warn!(
            event = "store_bandwidth_limited",
            delay_ms,
            "OSS delays responses, because the account has reached its bandwidth limit, 5 or 10 Gbit/s in \
             most regions; hint: let the nodes share blocks (--peers), use an OSS accelerator, or ask \
             Alibaba Cloud for a higher limit"
        );
    });
}

/// Whether the time from a listing equals the time from a `Last-Modified` header, which omits fractions of a second.
pub(crate) fn is_same_second(listed: SystemTime, header: SystemTime) -> bool {
    listed.duration_since(header).is_ok_and(|fraction| fraction.as_secs() == 0)
}

/// Parses an ETag. Returns `None` if the ETag could not be sent back in a header.
pub(crate) fn parse_etag(raw: &str) -> Option<ETag> {
    let usable = !raw.is_empty() && raw.bytes().all(|byte| byte.is_ascii_graphic());
    usable.then(|| ETag::new(raw))
}
