//! Signs requests to Alibaba Cloud OSS and Amazon S3 with signature version 4.
//!
//! A store accepts a request only if it computes the same signature as the one in the `Authorization` header. There are
//! three steps:
//! - Write the request in a fixed form, the *canonical request*.
//! - Combine the hash of that form with the time and the region into the *string to sign*.
//! - Sign that string with a key that is derived from the user's secret.
//!
//! Each step is a pure function, so that tests can compare it with the values in the official SDKs and documents.
//!
//! The code follows `signer/v4.py` of the OSS Python SDK v2, `signer/v4.go` of the OSS Go SDK v2, and the page
//! `Signature Calculations for the Authorization Header` of docs.aws.amazon.com.

use std::time::SystemTime;

use hmac::Hmac;
use jiff::Timestamp;
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use super::{Header, UnsignedRequest, header_lines, mac};
use crate::credentials::Credentials;
use crate::error::{Error, Result};
use ossc_http::secret::Secret;
use ossc_http::uri;

/// The value that replaces the hash of the request body. Object stores do not require the real hash.
const UNSIGNED_PAYLOAD: &str = "UNSIGNED-PAYLOAD";

/// The names and rules in which the signatures of OSS and S3 differ.
#[derive(Debug)]
pub(crate) struct Scheme<'a> {
    pub(super) algorithm: &'static str,
    /// The text that is put in front of the secret when the signing key is derived.
    key_prefix: &'static str,
    service: &'static str,
    /// The last component of the credential scope (see [`Scope::name`]).
    scope_end: &'static str,
    /// All headers whose names begin with this prefix are signed.
    header_prefix: &'static str,
    /// The name of the header that carries the hash of the request's body.
    hash_header: &'static str,
    /// The value of the header `hash_header`.
    payload_hash: &'a str,
    date_header: &'static str,
    token_header: &'static str,
    /// Whether the signature covers the path, the query and the host exactly as they are sent.
    ///
    /// This is true for S3, which also requires a list of the signed headers. OSS signs `/BUCKET/KEY` instead, and
    /// needs no such list.
    is_as_sent: bool,
}

pub(crate) const OSS: Scheme<'static> = Scheme {
    algorithm: "OSS4-HMAC-SHA256",
    key_prefix: "aliyun_v4",
    service: "oss",
    scope_end: "aliyun_v4_request",
    header_prefix: "x-oss-",
    hash_header: "x-oss-content-sha256",
    payload_hash: UNSIGNED_PAYLOAD,
    date_header: "x-oss-date",
    token_header: "x-oss-security-token",
    is_as_sent: false,
};

pub(crate) const S3: Scheme<'static> = Scheme {
    algorithm: "AWS4-HMAC-SHA256",
    key_prefix: "AWS4",
    service: "s3",
    scope_end: "aws4_request",
    header_prefix: "x-amz-",
    hash_header: "x-amz-content-sha256",
    payload_hash: UNSIGNED_PAYLOAD,
    date_header: "x-amz-date",
    token_header: "x-amz-security-token",
    is_as_sent: true,
};

/// Returns the scheme for a request to STS, the service of AWS that issues temporary keys. `payload_hash` is the
/// SHA-256 of the request's body.
pub(crate) fn sts(payload_hash: &str) -> Scheme<'_> {
    Scheme { service: "sts", payload_hash, ..S3 }
}

/// Credential scope: the day, region and service that a signature is valid for.
#[derive(Debug)]
pub(super) struct Scope<'a> {
    scheme: &'a Scheme<'a>,
    /// The time of the request, as `YYYYMMDDTHHMMSSZ`.
    pub(super) time: String,
    /// The day of the request, as `YYYYMMDD`.
    date: String,
    region: String,
}

impl<'a> Scope<'a> {
    pub(super) fn new(scheme: &'a Scheme<'a>, now: SystemTime, region: &str) -> Result<Self> {
        let now = Timestamp::try_from(now).map_err(|_| Error::Signing {
            reason: "this machine's clock is out of range; hint: set the clock",
        })?;
        Ok(Self {
            scheme,
            time: now.strftime("%Y%m%dT%H%M%SZ").to_string(),
            date: now.strftime("%Y%m%d").to_string(),
            region: region.to_owned(),
        })
    }

    /// Returns the scope as it appears in the signature, such as `YYYYMMDD/<region>/oss/aliyun_v4_request`.
    pub(super) fn name(&self) -> String {
        format!("{}/{}/{}/{}", self.date, self.region, self.scheme.service, self.scheme.scope_end)
    }
}

/// Signs a request, and returns the headers to add to it.
pub(crate) fn sign(
    scheme: &Scheme<'_>,
    request: &UnsignedRequest<'_>,
    region: &str,
    credentials: &Credentials,
    now: SystemTime,
) -> Result<Vec<Header>> {
    let scope = Scope::new(scheme, now, region)?;
    let mut added: Vec<Header> = vec![
        (scheme.hash_header, Zeroizing::new(scheme.payload_hash.to_owned())),
        (scheme.date_header, Zeroizing::new(scope.time.clone())),
    ];
    if let Some(token) = &credentials.security_token {
        added.push((scheme.token_header, Zeroizing::new(token.expose().to_owned())));
    }

    let mut headers = request.headers.to_vec();
    headers.extend(added.iter().map(|(name, value)| (*name, value.as_str())));
    let request = UnsignedRequest { headers: &headers, ..*request };
    let canonical = canonical_request(scheme, &request);
    let signature = signature(&scope, &credentials.access_key_secret, &string_to_sign(&scope, &canonical))?;

    // S3 requires the field `SignedHeaders`, and OSS has none.
    let names = scheme.signed_names(&request);
    let names = if names.is_empty() { names } else { format!("SignedHeaders={names},") };
    let authorization = format!(
        "{} Credential={}/{},{names}Signature={signature}",
        scheme.algorithm,
        credentials.access_key_id,
        scope.name()
    );
    added.push(("authorization", Zeroizing::new(authorization)));
    Ok(added)
}

impl Scheme<'_> {
    fn is_signed(&self, name: &str) -> bool {
        name.starts_with(self.header_prefix) || name == "content-type" || name == "content-md5"
    }

    /// Returns the names of the signed headers, or an empty string if the scheme does not list them.
    fn signed_names(&self, request: &UnsignedRequest<'_>) -> String {
        if !self.is_as_sent {
            return String::new();
        }
        let names = request.headers.iter().map(|(name, _)| *name).filter(|name| self.is_signed(name));
        let mut names: Vec<&str> = names.chain(["host"]).collect();
        names.sort_unstable();
        names.join(";")
    }
}

/// Writes the request in the canonical form that the signature covers.
pub(super) fn canonical_request(scheme: &Scheme<'_>, request: &UnsignedRequest<'_>) -> Zeroizing<String> {
    let mut headers = request.headers.to_vec();
    let (path, query) = if scheme.is_as_sent {
        headers.push(("host", request.host));
        (request.path.to_owned(), uri::query_with_empty_values(request.query, "="))
    } else {
        (format!("/{}/{}", request.bucket, uri::path(request.key)), uri::query(request.query))
    };

    let hash = headers.iter().find(|(name, _)| *name == scheme.hash_header);
    Zeroizing::new(format!(
        "{method}\n{path}\n{query}\n{headers}\n{names}\n{hash}",
        method = request.method,
        headers = header_lines(&headers, |name| scheme.is_signed(name) || name == "host"),
        names = scheme.signed_names(request),
        hash = hash.map_or(UNSIGNED_PAYLOAD, |(_, hash)| hash),
    ))
}

pub(super) fn string_to_sign(scope: &Scope<'_>, canonical: &str) -> String {
    let hash = hex::encode(Sha256::digest(canonical.as_bytes()));
    format!("{}\n{}\n{}\n{hash}", scope.scheme.algorithm, scope.time, scope.name())
}

/// Signs `string_to_sign` with a key that is derived from the secret and the scope. Returns the signature in lower-case
/// hexadecimal.
pub(super) fn signature(scope: &Scope<'_>, secret: &Secret, string_to_sign: &str) -> Result<String> {
    let Scheme { key_prefix, service, scope_end, .. } = scope.scheme;
    // Derive the signing key with a chain of HMACs. Each HMAC uses the previous result as its key.
    let mut key = Zeroizing::new([key_prefix, secret.expose()].concat().into_bytes());
    for part in [scope.date.as_str(), &scope.region, service, scope_end] {
        key = mac::<Hmac<Sha256>>(&key, part.as_bytes())?;
    }
    Ok(hex::encode(mac::<Hmac<Sha256>>(&key, string_to_sign.as_bytes())?))
}
