//! Signs requests for Alibaba Cloud OSS (signatures V4 and V1) and for S3 (signature V4).
//!
//! The functions do no I/O. They take the time and the credentials, and return headers.
//!
//! OSS signs `/<bucket>/<key>`, whether the URL has the bucket in its host name or in its path. S3 signs the path and
//! the host exactly as they are sent. No scheme signs `Range` or `If-Match`. So a signature can be reused for all
//! ranges of an object, until the signature expires.
//!
//! The rules and the test vectors come from:
//! - help.aliyun.com, pages "signature version 4" and "signature version 1".
//! - The official SDKs for OSS (`alibabacloud_oss_v2/signer`, `oss2/auth.py`).
//! - docs.aws.amazon.com, page "Signature Calculations for the Authorization Header".

pub(super) mod v1;
pub(super) mod v4;

#[cfg(test)]
mod tests;

use hmac::{KeyInit, Mac};
use zeroize::Zeroizing;

use super::error::{Error, Result};

/// The signed parts of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct UnsignedRequest<'a> {
    /// HTTP method, upper case.
    pub(super) method: &'a str,
    /// Bucket, even if it is not in the URL. Only OSS signs it.
    pub(super) bucket: &'a str,
    /// The key without percent-encoding, or an empty string for the bucket itself. Only OSS signs it.
    pub(super) key: &'a str,
    /// `Host` header. Only S3 signs it.
    pub(super) host: &'a str,
    /// Path as sent. Only S3 signs it.
    pub(super) path: &'a str,
    /// Query parameters without percent-encoding.
    pub(super) query: &'a [(&'a str, &'a str)],
    /// Headers to be sent, names in lower case.
    pub(super) headers: &'a [(&'a str, &'a str)],
}

/// A header to add to a request. The value may contain a secret and is wiped on drop.
pub(super) type Header = (&'static str, Zeroizing<String>);

/// Formats each selected header as `name:value\n`, sorted by name. V1 and V4 both use this format.
fn header_lines(headers: &[(&str, &str)], is_selected: impl Fn(&str) -> bool) -> String {
    let mut lines: Vec<String> = headers
        .iter()
        .filter(|(name, _)| is_selected(name))
        .map(|(name, value)| format!("{name}:{}\n", value.trim()))
        .collect();
    lines.sort();
    lines.concat()
}

/// Computes a message authentication code of `data`. `M` is the algorithm, such as HMAC-SHA256.
pub(crate) fn mac<M: KeyInit + Mac>(key: &[u8], data: &[u8]) -> Result<Zeroizing<Vec<u8>>> {
    let mac = <M as KeyInit>::new_from_slice(key)
        .map_err(|_| Error::Signing { reason: "the access key secret has an invalid length" })?;
    Ok(Zeroizing::new(mac.chain_update(data).finalize().into_bytes().to_vec()))
}
