//! Signs requests with the older signature version 1 of Alibaba Cloud OSS.
//!
//! The signature is an HMAC-SHA1, and is sent in the `Authorization` header. Unlike version 4, it does not depend on
//! the bucket's region. The signed text contains the bucket and the key without percent-encoding, and only those query
//! parameters that are in a fixed list. A security token is sent in the header `x-oss-security-token`, which is signed
//! too.
//!
//! The code follows `oss2/auth.py` of the OSS Python SDK and `signer/v1.go` of the OSS Go SDK v2.

use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::Hmac;
use sha1::Sha1;
use zeroize::Zeroizing;

use super::{Header, UnsignedRequest, header_lines, mac};
use crate::credentials::Credentials;
use crate::error::Result;
use ossc_http::secret::Secret;

/// The query parameters that V1 signs. Only the parameters that ossc sends are listed.
///
/// The full list is `_subresource_key_set` in `oss2`. It does not contain `prefix`, `max-keys`, `list-type` or
/// `encoding-type`.
const SIGNED_PARAMETERS: [&str; 3] = ["continuation-token", "location", "symlink"];

/// Returns the headers to add to a request: the date, the security token if there is one, and the signature.
pub(crate) fn sign(
    request: &UnsignedRequest<'_>,
    credentials: &Credentials,
    now: SystemTime,
) -> Result<Vec<Header>> {
    let date = httpdate::fmt_http_date(now);
    let mut added: Vec<Header> = vec![("date", Zeroizing::new(date.clone()))];
    if let Some(token) = &credentials.security_token {
        added.push(("x-oss-security-token", Zeroizing::new(token.expose().to_owned())));
    }

    // The signature covers the request's own headers and the added headers.
    let mut headers = request.headers.to_vec();
    headers.extend(added.iter().map(|(name, value)| (*name, value.as_str())));
    let text = string_to_sign(&UnsignedRequest { headers: &headers, ..*request }, &date);
    let signature = signature(&credentials.access_key_secret, &text)?;

    added.push(("authorization", Zeroizing::new(format!("OSS {}:{signature}", credentials.access_key_id))));
    Ok(added)
}

/// Returns the text that is signed. `date` is the value of the `Date` header.
pub(super) fn string_to_sign(request: &UnsignedRequest<'_>, date: &str) -> Zeroizing<String> {
    let header = |wanted: &str| {
        request.headers.iter().find(|(name, _)| *name == wanted).map_or("", |(_, value)| value.trim())
    };
    Zeroizing::new(format!(
        "{method}\n{md5}\n{content_type}\n{date}\n{headers}/{bucket}/{key}{parameters}",
        method = request.method,
        md5 = header("content-md5"),
        content_type = header("content-type"),
        headers = header_lines(request.headers, |name| name.starts_with("x-oss-")),
        bucket = request.bucket,
        key = request.key,
        parameters = signed_parameters(request.query),
    ))
}

/// Returns the HMAC-SHA1 of `string_to_sign`, in base64.
pub(super) fn signature(secret: &Secret, string_to_sign: &str) -> Result<String> {
    Ok(STANDARD.encode(mac::<Hmac<Sha1>>(secret.expose().as_bytes(), string_to_sign.as_bytes())?))
}

/// Formats the signed parameters as `?k=v&k`, sorted and without percent-encoding. Returns an empty string if there are
/// none.
fn signed_parameters(query: &[(&str, &str)]) -> String {
    let mut signed: Vec<&(&str, &str)> =
        query.iter().filter(|(key, _)| SIGNED_PARAMETERS.contains(key)).collect();
    signed.sort();
    let joined: Vec<String> = signed
        .into_iter()
        .map(|(key, value)| if value.is_empty() { (*key).to_owned() } else { format!("{key}={value}") })
        .collect();
    if joined.is_empty() { String::new() } else { format!("?{}", joined.join("&")) }
}
