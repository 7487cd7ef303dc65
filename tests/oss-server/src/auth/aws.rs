//! Verification of AWS signature version 4 in the `Authorization` header (S3 API reference, "Authenticating requests").
//!
//! The header names the signed headers. `host` and all `x-amz-` headers must be among them.

use percent_encoding::utf8_percent_encode;
use sha2::{Digest as _, Sha256};

use super::v4::{Algorithm, RESERVED_IN_PATH, authorization_fields, canonical_query, split_credential};
use super::{SignatureVerifier, malformed};
use crate::clock;
use crate::error::OssError;
use crate::request::{Request, decode_path};

/// Names of the algorithm and the first part of its key.
pub(super) const ALGORITHM: Algorithm = Algorithm { name: "AWS4-HMAC-SHA256", key_prefix: b"AWS4" };

/// Verifies a signature in the `Authorization` header.
pub(super) fn header(verifier: &SignatureVerifier<'_>, request: &Request) -> Result<(), OssError> {
    let [credential, names, signature] =
        authorization_fields(request, ALGORITHM.name, ["Credential", "SignedHeaders", "Signature"])?;
    let (access_key, scope) = split_credential(credential)?;
    let no_date =
        || OssError::of("AccessDenied").with_message("AWS authentication requires a valid x-amz-date.");
    let time = request.header("x-amz-date").ok_or_else(no_date)?;
    verifier.check_clock_skew(clock::parse_signing_date(time).ok_or_else(no_date)?)?;
    check_scope(verifier, scope, time)?;
    let names: Vec<&str> = names.unwrap_or_default().split(';').collect();
    let is_required = |name: &str| name == "host" || name.starts_with("x-amz-");
    let unsigned = |(name, _): &&(String, String)| is_required(name) && !names.contains(&name.as_str());
    if let Some((name, _)) = request.headers.iter().find(unsigned) {
        let message = "There were headers present in the request which were not signed";
        return Err(OssError::of("AccessDenied").with_message(message).with_detail("HeadersNotSigned", name));
    }
    let payload = request.header("x-amz-content-sha256");
    let payload = payload.ok_or_else(|| malformed("x-amz-content-sha256 is missing"))?;
    if payload != "UNSIGNED-PAYLOAD" && payload != hex::encode(Sha256::digest(&request.body)) {
        return Err(OssError::with_status(400, "XAmzContentSHA256Mismatch"));
    }
    let secret = verifier.secret(access_key, request.header("x-amz-security-token"))?;
    let canonical = canonical_request(request, &names, payload);
    ALGORITHM.verify(&secret, access_key, time, scope, canonical, signature.unwrap_or_default())
}

/// Compares `DAY/REGION/s3/aws4_request`. The error for a wrong region contains the right one.
fn check_scope(verifier: &SignatureVerifier<'_>, scope: &str, time: &str) -> Result<(), OssError> {
    let wrong = |message: String| {
        Err(OssError::with_status(400, "AuthorizationHeaderMalformed").with_message(message))
    };
    let parts: Vec<&str> = scope.split('/').collect();
    let &[day, region, "s3", "aws4_request"] = parts.as_slice() else {
        return wrong(format!("the credential scope {scope:?} is not DAY/REGION/s3/aws4_request"));
    };
    if !time.starts_with(day) {
        return wrong(format!("the day {day:?} is not that of x-amz-date"));
    }
    if region != verifier.region && !verifier.dialect.behaviour().any_region {
        let message = format!("the region '{region}' is wrong; expecting '{}'", verifier.region);
        return wrong(message).map_err(|error| error.with_detail("Region", verifier.region));
    }
    Ok(())
}

fn canonical_request(request: &Request, names: &[&str], payload: &str) -> String {
    let path = decode_path(&request.path).unwrap_or_default();
    let headers: String = names
        .iter()
        .map(|name| {
            let words: Vec<&str> = request.header(name).unwrap_or_default().split_whitespace().collect();
            format!("{name}:{}\n", words.join(" "))
        })
        .collect();
    format!(
        "{}\n{}\n{}\n{headers}\n{}\n{payload}",
        request.method,
        utf8_percent_encode(&path, RESERVED_IN_PATH),
        canonical_query(request, |name, value| format!("{name}={value}")),
        names.join(";"),
    )
}
