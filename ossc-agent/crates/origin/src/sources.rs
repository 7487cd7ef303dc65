//! The kinds of sources from which a model can be downloaded.
//!
//! The URL of a model selects the kind. For example, `s3://bucket/model/` is in S3, and `hf://ORG/NAME` is on Hugging
//! Face.
//!
//! Each kind has a module with its URLs, environment variables, credentials, listing and error codes. The object stores
//! (Alibaba Cloud OSS, S3 and Azure) share the module `bucket`. The model hubs (Hugging Face and ModelScope) share the
//! module `hub`. Every kind must pass the tests in `tests/conformance.rs`.

pub(crate) mod azure;
pub(crate) mod bucket;
pub(crate) mod directory;
pub(crate) mod hub;
pub(crate) mod huggingface;
pub(crate) mod modelscope;
pub(crate) mod oci;
pub(crate) mod oss;
pub(crate) mod s3;

pub use self::azure::AZURE;
pub use self::directory::DIRECTORY;
pub use self::huggingface::HUGGING_FACE;
pub use self::modelscope::MODELSCOPE;
use self::oci::OCI;
pub use self::oss::OSS;
pub use self::s3::S3;
use super::config::Kind;
use super::location::{Location, WebAddress};
use super::unsupported;

/// All kinds. A URL belongs to the first kind that recognizes it.
pub static KINDS: &[&Kind] = &[&OSS, &S3, &AZURE, &HUGGING_FACE, &MODELSCOPE, &OCI, &DIRECTORY];

/// Finds the kind of a URL, and lets that kind parse it. Returns `None` if no kind recognizes the URL.
///
/// The inner error says why a recognized URL is invalid.
#[must_use]
pub fn parse_url(text: &str) -> Option<(&'static Kind, Result<Location, &'static str>)> {
    let (kind, parsed) = KINDS.iter().find_map(|kind| Some((*kind, (kind.parse_url)(text)?)))?;
    Some((kind, parsed.map_err(|why| unsupported_end(kind, text).unwrap_or(why))))
}

/// Explains a query, fragment or wildcard without which the URL would be valid.
fn unsupported_end(kind: &Kind, text: &str) -> Option<&'static str> {
    // A web address may have a query, so its parser knows better what is wrong.
    if WebAddress::parse(text).is_some() {
        return None;
    }

    let (start, end) = text.split_at(text.find(['?', '#', '*'])?);
    (kind.parse_url)(start)?.ok()?;
    if unsupported::has_signature(end) { None } else { unsupported::part_of(end) }
}
