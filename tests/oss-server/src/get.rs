//! Implements GetObject, HeadObject, GetObjectMeta and GetSymlink.
//!
//! Conditions are evaluated first, in the order of RFC 9110 section 13.2.2, and then the range. A partial response also
//! has the checksum of the whole object, as with OSS.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::clock;
use crate::dialect::{Checksum, Dialect};
use crate::error::OssError;
use crate::objects::Object;
use crate::range::{Selection, select};
use crate::request::Request;
use crate::response::{Body, Response};

/// Faults in the contents of a response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ResponseFault {
    /// Ignore the range, and return the whole object with status 200.
    pub(crate) ignore_range: bool,
    /// Return a range with status 200.
    pub(crate) range_with_200: bool,
    /// Behave as if the object had been replaced by one of the same size.
    pub(crate) replaced: bool,
    /// Added to the start and the end in `Content-Range`. The bytes are not changed.
    pub(crate) shift_range: i64,
}

/// Answers GET and HEAD of an object.
pub(crate) fn answer(
    request: &Request,
    object: &Object,
    fault: ResponseFault,
    dialect: Dialect,
) -> Result<Response, OssError> {
    let etag = if fault.replaced { replaced_etag(&object.etag) } else { object.etag.clone() };
    let modified = object.last_modified + i64::from(fault.replaced);
    if let Some(status) = failed_condition(request, &etag, modified) {
        if status == 412 {
            return Err(OssError::of("PreconditionFailed"));
        }
        let mut response = Response::empty(status);
        response.set_header("ETag", etag);
        response.set_header("Last-Modified", clock::http_date(modified));
        return Ok(response);
    }
    if request.method == "GET" && object.is_restore_needed() {
        return Err(OssError::of("InvalidObjectState"));
    }
    let size = object.size();
    let standard = dialect.is_s3() || request.header("x-oss-range-behavior") == Some("standard");
    let is_unpacked = dialect.behaviour().unpacks
        && object.content_encoding.as_deref() == Some("gzip")
        && !request.header("accept-encoding").is_some_and(|accepted| accepted.contains("gzip"));
    let header = request.header("range").filter(|_| !fault.ignore_range && !is_unpacked);
    let parts = object.checksum.as_ref().map_or(&[][..], |checksum| &checksum.parts);
    let part = request.param("partNumber").filter(|_| !parts.is_empty());
    let part = part.map(|number| number.parse().map_or(usize::MAX, |number: usize| number.wrapping_sub(1)));
    let selection = match part {
        Some(part) => match parts.get(part) {
            Some((range, _)) if !range.is_empty() => Selection::Part(range.clone()),
            // MinIO refuses an empty part like a missing one.
            _ => Selection::Refused,
        },
        None => select(header, standard, size),
    };
    let (status, range) = match &selection {
        Selection::Whole => (200, 0..size),
        Selection::Part(range) => (206, range.clone()),
        Selection::Refused => {
            return Err(OssError::of("InvalidRange")
                .with_detail("ActualObjectSize", size.to_string())
                .with_detail("RangeRequested", header.unwrap_or_default()));
        }
    };
    let mut response = Response::empty(if fault.range_with_200 { 200 } else { status });
    response.length = range.end - range.start;
    if status == 206 {
        let first = range.start.saturating_add_signed(fault.shift_range);
        let last = (range.end - 1).saturating_add_signed(fault.shift_range);
        response.set_header("Content-Range", format!("bytes {first}-{last}/{size}"));
    }
    response.set_header("ETag", etag);
    response.set_header("Last-Modified", clock::http_date(modified));
    if part.is_some() {
        response.set_header("x-amz-mp-parts-count", parts.len().to_string());
    }
    set_checksum(&mut response, request, object, dialect, part)?;
    if request.param("objectMeta").is_none() {
        response.set_header("Accept-Ranges", "bytes");
        response.set_header("Content-Type", object.content_type.as_str());
        response.set_header("x-oss-object-type", object.object_type);
        response.set_header("x-oss-storage-class", dialect.storage_class(object.storage_class));
        if let Some(restore) = object.restore {
            response.set_header("x-oss-restore", restore);
        }
        if let Some(encoding) = object.content_encoding.as_ref().filter(|_| !is_unpacked) {
            response.set_header("Content-Encoding", encoding.as_str());
        }
    }
    if request.method == "GET" {
        let source = object.content.open().map_err(|error| unreadable(&error))?;
        response.body = Body::Object { source, range };
    }
    Ok(response)
}

/// Adds the checksum of the whole object, as the store does.
fn set_checksum(
    response: &mut Response,
    request: &Request,
    object: &Object,
    dialect: Dialect,
    part: Option<usize>,
) -> Result<(), OssError> {
    let asked = request.header("x-amz-checksum-mode").is_some();
    let crc64 = || object.crc64(dialect).map_err(|error| unreadable(&error));
    // A range has no checksum.
    let is_sent = asked && (request.method == "HEAD" || request.header("range").is_none());
    if let Some(checksum) = object.checksum.as_ref().filter(|_| is_sent || dialect == Dialect::Google) {
        checksum.set_headers(response, dialect, part);
    }
    match dialect.behaviour().checksum {
        Checksum::Xz(name) => {
            if let Some(crc64) = crc64()? {
                response.set_header(name, crc64.to_string());
            }
        }
        Checksum::Nvme if is_sent => {
            if let Some(crc64) = crc64()? {
                response.set_header("x-amz-checksum-crc64nvme", BASE64_STANDARD.encode(crc64.to_be_bytes()));
                response.set_header("x-amz-checksum-type", "FULL_OBJECT");
            }
        }
        Checksum::Refused if asked => {
            return Err(OssError::of("InvalidArgument").with_message("x-amz-checksum-mode is not supported"));
        }
        Checksum::Nvme | Checksum::Missing | Checksum::Refused => {}
    }
    Ok(())
}

/// Answers GetSymlink with the target of the link.
pub(crate) fn answer_symlink(object: &Object) -> Result<Response, OssError> {
    let target = object.link_to.as_deref().ok_or_else(|| OssError::of("NotSymlink"))?;
    let mut response = Response::empty(200);
    response.set_header("ETag", object.etag.as_str());
    response.set_header("Last-Modified", clock::http_date(object.last_modified));
    // The target is encoded, as in PutSymlink.
    response.set_header("x-oss-symlink-target", utf8_percent_encode(target, NON_ALPHANUMERIC).to_string());
    Ok(response)
}

/// Status of the first condition that is not met: 412 or 304.
fn failed_condition(request: &Request, etag: &str, modified: i64) -> Option<u16> {
    let date = |name: &str| request.header(name).and_then(clock::parse_http_date);
    let same =
        |wanted: &str| wanted.trim() == "*" || wanted.trim().trim_matches('"') == etag.trim_matches('"');
    match request.header("if-match") {
        Some(wanted) if !same(wanted) => return Some(412),
        Some(_) => {}
        None if date("if-unmodified-since").is_some_and(|since| modified > since) => return Some(412),
        None => {}
    }
    match request.header("if-none-match") {
        Some(known) => same(known).then_some(304),
        None => date("if-modified-since").is_some_and(|since| modified <= since).then_some(304),
    }
}

/// Another ETag with the same format. Only the first digit differs.
fn replaced_etag(etag: &str) -> String {
    let mut digits = etag.chars();
    match (digits.next(), digits.next()) {
        (Some(quote), Some(first)) => {
            let other = if first == '0' { '1' } else { '0' };
            format!("{quote}{other}{}", digits.as_str())
        }
        _ => etag.to_owned(),
    }
}

fn unreadable(error: &std::io::Error) -> OssError {
    OssError::of("InternalError").with_message(format!("cannot read the content of the object: {error}"))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    const MODIFIED: &str = "Fri, 02 Jan 2026 03:04:05 GMT";
    const EARLIER: &str = "Fri, 02 Jan 2026 03:04:04 GMT";

    fn object() -> Object {
        let time = UNIX_EPOCH + Duration::from_secs(1_767_323_045);
        Object::bytes("123456789").etag("AB12").last_modified(time)
    }

    fn request(
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        fault: ResponseFault,
    ) -> Result<Response, OssError> {
        let headers = headers.iter().map(|(name, value)| (*name, value.as_bytes()));
        answer(&Request::new(method, target, headers), &object(), fault, Dialect::Oss)
    }

    fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
        response.headers.iter().find(|(known, _)| *known == name).map(|(_, value)| value.as_str())
    }

    #[test]
    fn conditional_headers_return_412_or_304() {
        for (name, value, status) in [
            ("If-Match", "\"AB12\"", 200),
            ("If-Match", "AB12", 200),
            ("If-Match", "*", 200),
            ("If-Match", "\"AB13\"", 412),
            ("If-None-Match", "\"AB12\"", 304),
            ("If-None-Match", "\"AB13\"", 200),
            ("If-Modified-Since", EARLIER, 200),
            ("If-Modified-Since", MODIFIED, 304),
            ("If-Modified-Since", "yesterday", 200),
            ("If-Unmodified-Since", EARLIER, 412),
            ("If-Unmodified-Since", MODIFIED, 200),
        ] {
            for method in ["GET", "HEAD"] {
                let found = request(method, "/k", &[(name, value)], ResponseFault::default());
                let found = found.map_or_else(|error| error.status, |response| response.status);
                assert_eq!(found, status, "{method} {name}: {value}");
            }
        }
    }

    #[test]
    fn a_part_carries_its_place_and_the_checksum_of_the_whole() {
        let response = request("GET", "/k", &[("Range", "bytes=2-4")], ResponseFault::default()).unwrap();
        assert_eq!((response.status, response.length, response.body.range()), (206, 3, Some(2..5)));
        assert_eq!(header(&response, "Content-Range"), Some("bytes 2-4/9"));
        assert_eq!(header(&response, "x-oss-hash-crc64ecma"), Some("11051210869376104954"));
        assert_eq!(header(&response, "Last-Modified"), Some(MODIFIED));
        assert_eq!(header(&response, "ETag"), Some("\"AB12\""));
    }

    #[test]
    fn head_has_the_length_of_the_object_and_object_meta_fewer_headers() {
        let full = request("HEAD", "/k", &[], ResponseFault::default()).unwrap();
        let meta = request("HEAD", "/k?objectMeta", &[], ResponseFault::default()).unwrap();
        for response in [&full, &meta] {
            assert_eq!((response.status, response.length, response.body.len()), (200, 9, 0));
        }
        assert_eq!(header(&full, "x-oss-object-type"), Some("Normal"));
        assert_eq!(header(&meta, "x-oss-object-type"), None);
    }

    #[test]
    fn response_faults_change_range_and_etag() {
        let part = [("Range", "bytes=2-4"), ("If-Match", "\"AB12\"")];
        let whole = ResponseFault { ignore_range: true, ..ResponseFault::default() };
        assert_eq!(request("GET", "/k", &part, whole).unwrap().status, 200);
        let shifted =
            request("GET", "/k", &part, ResponseFault { shift_range: 3, ..ResponseFault::default() })
                .unwrap();
        assert_eq!(header(&shifted, "Content-Range"), Some("bytes 5-7/9"));
        assert_eq!(shifted.body.range(), Some(2..5));
        let replaced = ResponseFault { replaced: true, ..ResponseFault::default() };
        assert_eq!(request("GET", "/k", &part, replaced).unwrap_err().code, "PreconditionFailed");
        let other = request("HEAD", "/k", &[], replaced).unwrap();
        assert_eq!(header(&other, "ETag"), Some("\"0B12\""));
    }
}
