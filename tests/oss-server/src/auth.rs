//! Authentication of requests by signatures. For OSS, both signature versions are verified, each in header and query
//! form. For S3, signature version 4 in the header is verified.
//!
//! The server computes the signature of each request with its own code (`v4`, `v1`, `aws`), and compares the result. It
//! shares no code with the agent, so the tests find mistakes in the agent's signatures. As with OSS, the server first
//! checks that the key is known, that the token matches and has not expired, and that the clocks differ by at most 15
//! minutes. The error for a wrong signature contains the strings that the server has signed.

mod aws;
mod keys;
mod v1;
mod v4;

use serde::Serialize;

use crate::address::Address;
use crate::dialect::Dialect;
use crate::error::OssError;
use crate::request::Request;

pub use keys::Keys;
use keys::Secret;

/// Maximum difference between the time of the request and the server's clock, in seconds (OSS: 15 minutes).
const MAX_SKEW: i64 = 15 * 60;

/// Type of the signature of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Authorization {
    /// No signature.
    #[default]
    Anonymous,
    /// Signature V4 in the `Authorization` header.
    V4Header,
    /// Signature V4 in the query.
    V4Query,
    /// Signature V1 in the `Authorization` header.
    V1Header,
    /// Signature V1 in the query.
    V1Query,
    /// AWS signature V4 in the `Authorization` header.
    Aws,
}

impl Authorization {
    /// Type of the signature, without verifying it.
    pub(crate) fn of(request: &Request) -> Self {
        match request.header("authorization") {
            Some(value) if value.starts_with(v4::ALGORITHM.name) => Self::V4Header,
            Some(value) if value.starts_with(aws::ALGORITHM.name) => Self::Aws,
            Some(_) => Self::V1Header,
            None if request.param("x-oss-signature-version").is_some() => Self::V4Query,
            None if request.param("Signature").is_some() => Self::V1Query,
            None => Self::Anonymous,
        }
    }
}

/// Verifies the signatures of requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SignatureVerifier<'a> {
    /// Known access keys.
    pub(crate) keys: &'a Keys,
    /// Store whose signatures are accepted.
    pub(crate) dialect: Dialect,
    /// Region that a signature V4 must contain.
    pub(crate) region: &'a str,
    /// Whether unsigned reads are allowed.
    pub(crate) public: bool,
    /// The server's time, seconds since 1970.
    pub(crate) now: i64,
}

impl SignatureVerifier<'_> {
    /// Verifies a request. An error contains the reason.
    pub(crate) fn verify(&self, request: &Request, address: &Address) -> Result<(), OssError> {
        match Authorization::of(request) {
            Authorization::Anonymous if self.public => Ok(()),
            Authorization::Anonymous => Err(OssError::of("AccessDenied")),
            Authorization::Aws if self.dialect.is_s3() => aws::header(self, request),
            Authorization::V1Header if self.dialect == Dialect::Google => {
                let is_valid =
                    self.keys.accepts_bearer(request.header("authorization").unwrap_or_default(), self.now);
                is_valid.then_some(()).ok_or(OssError::with_status(401, "AuthenticationRequired"))
            }
            _ if self.dialect.is_s3() => Err(malformed("Unsupported Authorization Type")),
            Authorization::Aws => Err(malformed("the signature is one of S3")),
            Authorization::V4Header => v4::header(self, request, address),
            Authorization::V4Query => v4::query(self, request, address),
            Authorization::V1Header => v1::header(self, request, address),
            Authorization::V1Query => v1::query(self, request, address),
        }
    }

    /// Secret of a key. Fails if the token does not match the key or has expired.
    fn secret(&self, id: &str, token: Option<&str>) -> Result<Secret, OssError> {
        self.keys.find(id, token, self.now)
    }

    /// Rejects a request whose time differs too much from the server's clock.
    fn check_clock_skew(&self, signed: i64) -> Result<(), OssError> {
        if (signed - self.now).abs() <= MAX_SKEW { Ok(()) } else { Err(OssError::of("RequestTimeTooSkewed")) }
    }
}

/// Error for a missing or malformed header.
fn malformed(what: impl Into<String>) -> OssError {
    OssError::of("InvalidArgument").with_message(what.into())
}

#[cfg(test)]
mod tests;
