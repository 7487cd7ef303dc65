//! Verification of OSS signature version 4. The signature is an HMAC-SHA256 over a canonical request (OSS "Include a V4
//! signature in the header / URL").

use std::collections::BTreeSet;

use hmac::{Hmac, KeyInit as _, Mac as _};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use sha2::{Digest as _, Sha256};

use super::keys::Secret;
use super::{SignatureVerifier, malformed};
use crate::address::Address;
use crate::clock;
use crate::error::OssError;
use crate::request::Request;

/// First word of the `Authorization` header, and value of `x-oss-signature-version`.
pub(super) const ALGORITHM: Algorithm = Algorithm { name: "OSS4-HMAC-SHA256", key_prefix: b"aliyun_v4" };

const PRODUCT: &str = "oss";
const TERMINATOR: &str = "aliyun_v4_request";
/// Value for the hash of the body. OSS clients use no other.
const PAYLOAD: &str = "UNSIGNED-PAYLOAD";
/// Maximum validity of a signed URL in seconds: 7 days.
const MAX_EXPIRES: i64 = 7 * 24 * 3600;

/// All characters except letters, digits and `-._~`.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// As [`RESERVED`], but without slashes, for paths.
pub(super) const RESERVED_IN_PATH: &AsciiSet = &RESERVED.remove(b'/');

/// Names in an algorithm that signs a canonical request with a key for one day, region and service.
pub(super) struct Algorithm {
    /// First word of the `Authorization` header.
    pub(super) name: &'static str,
    /// Text before the secret in the first key.
    pub(super) key_prefix: &'static [u8],
}

impl Algorithm {
    /// Compares the signature of a canonical request. The error contains what the server has signed.
    pub(super) fn verify(
        &self,
        secret: &Secret,
        access_key: &str,
        time: &str,
        scope: &str,
        canonical: String,
        signature: &str,
    ) -> Result<(), OssError> {
        let hash = hex::encode(Sha256::digest(&canonical));
        let to_sign = format!("{}\n{time}\n{scope}\n{hash}", self.name);
        let first = [self.key_prefix, secret.expose()].concat();
        let key = scope.split('/').fold(first, |key, part| hmac(&key, part.as_bytes()));
        if hex::encode(hmac(&key, to_sign.as_bytes())) == signature {
            return Ok(());
        }
        Err(OssError::of("SignatureDoesNotMatch")
            .with_detail("OSSAccessKeyId", access_key)
            .with_detail("SignatureProvided", signature)
            .with_detail("StringToSignBytes", spaced_hex(to_sign.as_bytes()))
            .with_detail("StringToSign", to_sign)
            .with_detail("CanonicalRequest", canonical))
    }
}

/// Parameters of a signature, from the header or the query.
struct SignatureClaims<'a> {
    access_key: &'a str,
    /// `<day>/<region>/oss/aliyun_v4_request`.
    scope: &'a str,
    time: &'a str,
    token: Option<&'a str>,
    additional: BTreeSet<&'a str>,
    signature: &'a str,
}

/// Verifies a signature in the `Authorization` header.
pub(super) fn header(
    verifier: &SignatureVerifier<'_>,
    request: &Request,
    address: &Address,
) -> Result<(), OssError> {
    let [credential, additional, signature] =
        authorization_fields(request, ALGORITHM.name, ["Credential", "AdditionalHeaders", "Signature"])?;
    let (access_key, scope) = split_credential(credential)?;
    if request.header("x-oss-content-sha256") != Some(PAYLOAD) {
        return Err(malformed("x-oss-content-sha256 is not UNSIGNED-PAYLOAD"));
    }
    let claim = SignatureClaims {
        access_key,
        scope,
        time: request.header("x-oss-date").ok_or_else(no_date)?,
        token: request.header("x-oss-security-token"),
        additional: additional_names(additional)?,
        signature: signature.ok_or_else(|| malformed("Authorization has no Signature"))?,
    };
    let signed = clock::parse_signing_date(claim.time).ok_or_else(no_date)?;
    verifier.check_clock_skew(signed)?;
    verify(verifier, request, address, &claim)
}

/// Verifies a signed URL.
pub(super) fn query(
    verifier: &SignatureVerifier<'_>,
    request: &Request,
    address: &Address,
) -> Result<(), OssError> {
    if request.param("x-oss-signature-version") != Some(ALGORITHM.name) {
        return Err(malformed("x-oss-signature-version is unknown"));
    }
    let (access_key, scope) = split_credential(request.param("x-oss-credential"))?;
    let claim = SignatureClaims {
        access_key,
        scope,
        time: request.param("x-oss-date").ok_or_else(no_date)?,
        token: request.param("x-oss-security-token"),
        additional: additional_names(request.param("x-oss-additional-headers"))?,
        signature: request.param("x-oss-signature").ok_or_else(|| malformed("x-oss-signature is missing"))?,
    };
    let signed = clock::parse_signing_date(claim.time).ok_or_else(no_date)?;
    let expires = request.param("x-oss-expires").and_then(|value| value.parse::<i64>().ok());
    let expires = expires.filter(|seconds| (1..=MAX_EXPIRES).contains(seconds));
    let expires =
        expires.ok_or_else(|| malformed("x-oss-expires is not a number of seconds up to 604800"))?;
    if verifier.now > signed + expires {
        return Err(OssError::of("AccessDenied").with_message("Request has expired."));
    }
    if verifier.now < signed {
        verifier.check_clock_skew(signed)?;
    }
    verify(verifier, request, address, &claim)
}

fn verify(
    verifier: &SignatureVerifier<'_>,
    request: &Request,
    address: &Address,
    claim: &SignatureClaims<'_>,
) -> Result<(), OssError> {
    let day = claim.time.get(..8).unwrap_or_default();
    let expected_scope = format!("{day}/{}/{PRODUCT}/{TERMINATOR}", verifier.region);
    if claim.scope != expected_scope {
        if claim.scope.split('/').nth(1) != Some(verifier.region) {
            let ec = "0002-00000226";
            return Err(OssError { ec, ..malformed("Invalid signing region in Authorization header.") });
        }
        let message = format!("Credential scope is {:?}, expected {expected_scope:?}", claim.scope);
        return Err(malformed(message));
    }
    let secret = verifier.secret(claim.access_key, claim.token)?;
    let canonical = canonical_request(request, address, &claim.additional);
    ALGORITHM.verify(&secret, claim.access_key, claim.time, claim.scope, canonical, claim.signature)
}

/// Returns the values of these fields of the `Authorization` header, which must contain no others.
pub(super) fn authorization_fields<'a>(
    request: &'a Request,
    algorithm: &str,
    names: [&str; 3],
) -> Result<[Option<&'a str>; 3], OssError> {
    let value = request.header("authorization").unwrap_or_default();
    let fields = value.strip_prefix(algorithm).and_then(|rest| rest.strip_prefix(' '));
    let fields = fields.ok_or_else(|| malformed("Authorization does not begin with the algorithm"))?;
    let mut values = [None; 3];
    for field in fields.split(',') {
        let unknown = || malformed(format!("Authorization has an unknown field {field:?}"));
        let (name, value) = field.trim().split_once('=').ok_or_else(unknown)?;
        let index = names.iter().position(|known| *known == name).ok_or_else(unknown)?;
        values[index] = Some(value);
    }
    Ok(values)
}

/// Formats the query for the canonical request: sorted, encoded, and without the signature.
pub(super) fn canonical_query(request: &Request, pair: impl Fn(String, String) -> String) -> String {
    let parameters = request.query.iter().filter(|(name, _)| name != "x-oss-signature");
    let mut query: Vec<(String, String)> =
        parameters.map(|(name, value)| (encode(name), encode(value))).collect();
    query.sort();
    let query: Vec<String> = query.into_iter().map(|(name, value)| pair(name, value)).collect();
    query.join("&")
}

/// Creates the canonical request, which is signed.
fn canonical_request(request: &Request, address: &Address, additional: &BTreeSet<&str>) -> String {
    let path = match (address.bucket.as_str(), address.key.as_str()) {
        ("", _) => "/".to_owned(),
        (bucket, key) => format!("/{bucket}/{key}"),
    };
    let pair = |name, value: String| if value.is_empty() { name } else { format!("{name}={value}") };
    let mut headers: Vec<&(String, String)> = request
        .headers
        .iter()
        .filter(|(name, _)| is_signed_by_default(name) || additional.contains(name.as_str()))
        .collect();
    headers.sort();
    let headers: String = headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
    let names: Vec<&str> = additional.iter().copied().collect();
    format!(
        "{}\n{}\n{}\n{headers}\n{}\n{PAYLOAD}",
        request.method,
        utf8_percent_encode(&path, RESERVED_IN_PATH),
        canonical_query(request, pair),
        names.join(";"),
    )
}

/// Whether a header is always signed.
fn is_signed_by_default(name: &str) -> bool {
    name.starts_with("x-oss-") || name == "content-type" || name == "content-md5"
}

/// Names of additional signed headers.
fn additional_names(field: Option<&str>) -> Result<BTreeSet<&str>, OssError> {
    let Some(names) = field else { return Ok(BTreeSet::new()) };
    if names.is_empty() {
        return Err(OssError { ec: "0002-00000209", ..malformed("AdditionalHeaders is empty") });
    }
    let list: Vec<&str> = names.split(';').collect();
    if list.contains(&"") {
        return Err(OssError { ec: "0002-00000210", ..malformed("AdditionalHeaders has an empty element") });
    }
    if !list.is_sorted() || names.bytes().any(|byte| byte.is_ascii_uppercase()) {
        return Err(malformed("AdditionalHeaders is not sorted lower case"));
    }
    Ok(list.into_iter().filter(|name| !is_signed_by_default(name)).collect())
}

/// Splits `<access key>/<scope>`.
pub(super) fn split_credential(credential: Option<&str>) -> Result<(&str, &str), OssError> {
    credential
        .and_then(|value| value.split_once('/'))
        .ok_or_else(|| malformed("Credential is not <access key>/<scope>"))
}

fn no_date() -> OssError {
    OssError::of("AccessDenied").with_message("x-oss-date is missing or not of the form 20260102T030405Z.")
}

fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

fn spaced_hex(bytes: &[u8]) -> String {
    let digits: Vec<String> = bytes.iter().map(|&byte| hex::encode_upper([byte])).collect();
    digits.join(" ")
}

fn hmac(key: &[u8], data: &[u8]) -> Vec<u8> {
    let Ok(mut mac) = Hmac::<Sha256>::new_from_slice(key) else { return Vec::new() };
    mac.update(data);
    mac.finalize().into_bytes().to_vec()
}
