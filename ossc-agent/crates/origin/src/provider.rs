//! Describes each storage provider: its name, its checksums and the meaning of its errors.
//!
//! One protocol may be offered by several providers. For example, AWS and Cloudflare R2 both speak S3, but have error
//! codes of their own. The module for each protocol defines its providers. When a request fails, the provider's table
//! says how to react, and what to advise the user.

use ossc_base::Polynomial;

/// A provider, such as OSS, Cloudflare R2 or Hugging Face.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Provider {
    /// Name in messages.
    pub(crate) name: &'static str,
    /// Scheme of the URLs of its objects.
    pub(crate) scheme: &'static str,
    /// The prefix that `SourceConfig::bucket_id` adds to a bucket's name to form the bucket's id.
    ///
    /// This prefix must never change. Released versions of ossc have stored such ids in files, and other nodes
    /// recognize the bucket by its id.
    pub(crate) id_prefix: &'static str,
    /// The CRC-64 polynomial with which ossc computes the checksums of downloaded blocks. If the provider computes a
    /// CRC-64 of its objects, this is the provider's polynomial.
    pub(crate) polynomial: Polynomial,
    /// The error codes that are specific to this provider.
    pub(crate) codes: &'static [Row],
    /// Advice for detailed error codes, as pairs of code and advice. OSS, Alibaba Cloud's object store, sends such a
    /// code in the field `EC`, in addition to the ordinary code.
    pub(crate) finer_codes: &'static [(&'static str, &'static str)],
    /// The error code to assume for each HTTP status, if a response has no error document.
    pub(crate) status_codes: &'static [(u16, &'static str)],
    /// The credentials that the user should set if the provider refuses an anonymous request, as text for a message.
    /// `None` if the advice in `codes` already names the credentials.
    pub(crate) keys: Option<&'static str>,
    /// Whether the provider is a model hub or a container registry, rather than an object store. Such a provider sends
    /// its error codes in a header. Its responses with status 429 say how long all requests must wait.
    pub(crate) is_web_api: bool,
}

/// What the client does about an error response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reaction {
    /// The HTTP status decides.
    ByStatus,
    /// Send the request again.
    Retry,
    /// Send fewer requests.
    SlowDown,
    /// Fetch new keys from their source.
    RenewKeys,
    /// Sign with the server's time.
    SetClock,
    /// Sign for the region that the response names.
    SetRegion,
    /// Treat the object as changed: it was replaced or deleted after ossc listed it.
    Changed,
    /// Report the error.
    Refuse,
}

/// A row of a provider's table of errors: an error code, the reaction to it, and the advice for the user.
///
/// The row applies to every code that ends with the given code. An empty string means that there is no advice.
pub(crate) type Row = (&'static str, Reaction, &'static str);

/// Codes with the same meaning in all stores.
const COMMON: &[Row] = &[
    ("NoSuchKey", Reaction::ByStatus, "the object does not exist, or was deleted"),
    ("InvalidObjectState", Reaction::ByStatus, "the object is archived: restore it first"),
    ("PreconditionFailed", Reaction::ByStatus, "the object was replaced during the load: load again"),
    ("RequestTimeTooSkewed", Reaction::SetClock, ""),
    ("RequestTimeout", Reaction::Retry, ""),
];

impl Provider {
    /// Returns the reaction and the advice for an error code. Codes are matched by suffix, because some OSS codes begin
    /// with the name of a limit, such as `TotalQpsLimitExceeded`.
    pub(crate) fn reaction(&self, code: &str) -> (Reaction, &'static str) {
        let row = self.codes.iter().chain(COMMON).find(|(name, ..)| code.ends_with(name));
        row.map_or((Reaction::ByStatus, ""), |(_, reaction, advice)| (*reaction, *advice))
    }
}
