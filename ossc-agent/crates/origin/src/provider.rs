//! What errors and messages need to know of a provider of storage.
//!
//! Each kind of source defines its providers, with the error codes that they send.

use ossc_base::Polynomial;

/// A provider, such as OSS, Cloudflare R2 or Hugging Face.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Provider {
    /// Name in messages.
    pub(crate) name: &'static str,
    /// Scheme of the URLs of its objects.
    pub(crate) scheme: &'static str,
    /// Put before the name of a bucket in the ids that peers and manifests compare. Released: it must not change.
    pub(crate) id_prefix: &'static str,
    /// Polynomial for the checksums of blocks: that of the provider's CRC-64, if it has one.
    pub(crate) polynomial: Polynomial,
    /// Its own error codes.
    pub(crate) codes: &'static [Row],
    /// Advice for values of a finer code (`EC` of OSS).
    pub(crate) finer_codes: &'static [(&'static str, &'static str)],
    /// The code that a status stands for in a response without an error document.
    pub(crate) status_codes: &'static [(u16, &'static str)],
    /// What to set if it refuses an anonymous request, unless the advice for its codes says that.
    pub(crate) keys: Option<&'static str>,
    /// Errors have their code in a header, and a 429 says for how long all requests must wait.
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
    /// The listed version of the object is gone.
    Changed,
    /// Report the error.
    Refuse,
}

/// The suffix of an error code, the reaction to it, and the advice for the user.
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
    /// Reaction and advice for a code. Some codes of OSS name the limit first, such as `TotalQpsLimitExceeded`.
    pub(crate) fn reaction(&self, code: &str) -> (Reaction, &'static str) {
        let row = self.codes.iter().chain(COMMON).find(|(name, ..)| code.ends_with(name));
        row.map_or((Reaction::ByStatus, ""), |(_, reaction, advice)| (*reaction, *advice))
    }
}
