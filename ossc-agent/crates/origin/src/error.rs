//! The errors of requests to a store, and whether a retry can help.
//!
//! Each store has its own error codes. The retry loops in `session` and in the crate `fetch` never look at these codes.
//! They ask the methods of [`Error`] whether to retry, whether to slow down, and whether the object was replaced.
//!
//! Each message says what failed, on which object and why. For common error codes, the message also says what to do.

mod service;

use std::io;

pub use self::service::ServiceError;
pub(super) use self::service::{ErrorResponse, REGION_HEADER, sanitize_for_log};
use crate::provider::Reaction;
use ossc_base::{ByteSize, ETag};
use ossc_http::proxy_variables::UnusableProxy;
use ossc_http::{proxy, uri};

/// The result of an operation of this crate.
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Failure of a request or of the client's set-up.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Error {
    /// A setting that cannot be used.
    #[error("{setting} '{value}' cannot be used: {reason}")]
    Setting { setting: &'static str, value: String, reason: &'static str },
    /// TLS cannot be set up.
    #[error(transparent)]
    Tls(#[from] ossc_http::tls::TlsError),
    /// A request cannot be signed.
    #[error("cannot sign the request: {reason}")]
    Signing { reason: &'static str },
    /// The credential source returned no usable access keys.
    #[error(transparent)]
    Credentials(CredentialsError),
    /// The store answered with an error.
    #[error(transparent)]
    Service(Box<ServiceError>),
    /// The connection failed or broke off.
    #[error("{target}: {step} failed")]
    Transport { target: String, step: &'static str, source: io::Error },
    /// A file or folder in a source directory cannot be read.
    #[error("cannot {step} {target}{advice}")]
    File { target: String, step: &'static str, source: io::Error, advice: String },
    /// The body is slower than the minimum rate.
    #[error("{target}: connection stalled: only {bytes} bytes received in {seconds} s of waiting")]
    Stalled { target: String, bytes: u64, seconds: u64 },
    /// The connection ended before the body did.
    #[error("{target}: the connection was closed {missing} bytes before the end of the range")]
    ShortBody { target: String, missing: u64 },
    /// A response that does not match its request. None of its bytes were used.
    #[error("{target}: invalid response: {reason}")]
    Protocol { target: String, reason: String },
    /// The object is stored with gzip encoding. The store decompresses it while sending, and so cannot serve ranges of
    /// it.
    #[error(
        "{target}: the object has Content-Encoding: gzip, so the store unpacks it and does not serve \
         ranges of it; hint: upload it without compression"
    )]
    Unpacked { target: String },
    /// The server sends the whole object instead of a range.
    #[error("{target}: the server ignores the Range header")]
    NoRanges { target: String },
    /// The object is not the version that was listed.
    #[error("{target}: {cause} (expected ETag {expected}, found {found}){advice}")]
    Changed { target: String, expected: String, found: String, cause: &'static str, advice: &'static str },
    /// A range that is empty or extends beyond the object.
    #[error("{target}: range {start}..{end} is not inside the object of {size} bytes")]
    Range { target: String, start: u64, end: u64, size: u64 },
    /// A listing that cannot be used.
    #[error("cannot use the listing of {target}: {reason}")]
    Listing { target: String, reason: String },
    /// The source has objects, but the patterns leave none of them.
    #[error(
        "cannot use the listing of {target}: all of its {count} objects are excluded; \
         hint: check --include and --exclude"
    )]
    AllExcluded { target: String, count: usize },
    /// A manifest, a page of a listing or another document is larger than the client accepts.
    #[error(
        "{target}: the response exceeds the limit of {limit} for a manifest or a page of a listing; \
         hint: check the URL and the endpoint, or publish the model in fewer files"
    )]
    ResponseTooLarge { target: String, limit: ByteSize },
    /// A tar layer has more entries, or larger headers, than the client accepts.
    #[error("cannot use the listing of {target}: {reason}")]
    LayerTooLarge { target: String, reason: String },
    /// The URL of the model matches no object. `key` is its part after the bucket or repository.
    #[error("{target} matches no object{}", explain_absence(target, key))]
    NoObject { target: String, key: String },
}

impl From<CredentialsError> for Error {
    fn from(error: CredentialsError) -> Self {
        if error.is_store_down {
            Self::transport(&error.origin, "connecting", io::Error::other(error.reason))
        } else {
            Self::Credentials(error)
        }
    }
}

impl From<UnusableProxy> for Error {
    fn from(UnusableProxy { variable, reason }: UnusableProxy) -> Self {
        Self::Setting { setting: "the proxy in", value: variable, reason }
    }
}

impl ossc_http::request_observer::RequestError for Error {
    fn code(&self) -> Option<&str> {
        self.service().map(|service| service.code.as_str())
    }
}

/// Whether the size and the modification time of an object with another ETag still match the listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SizeAndTime {
    Same,
    DifferentOrUnknown,
}

impl SizeAndTime {
    pub(crate) fn same_if(is_same: bool) -> Self {
        if is_same { Self::Same } else { Self::DifferentOrUnknown }
    }
}

impl Error {
    pub(super) fn setting(setting: &'static str, value: &str, reason: &'static str) -> Self {
        Self::Setting { setting, value: value.to_owned(), reason }
    }

    /// Builds the error for an endpoint, which it shows without a login or a signature.
    pub(super) fn endpoint(text: &str, reason: &'static str) -> Self {
        let has_login =
            "a login in the address is not supported; hint: remove it, and pass keys or a token instead";
        let reason = if text.contains('@') { has_login } else { reason };
        Self::setting("endpoint", &uri::without_secrets(text), reason)
    }

    pub(super) fn transport(target: &str, step: &'static str, source: io::Error) -> Self {
        Self::Transport { target: target.to_owned(), step, source }
    }

    pub(super) fn protocol(target: &str, reason: impl Into<String>) -> Self {
        Self::Protocol { target: target.to_owned(), reason: reason.into() }
    }

    /// Builds the error for a response whose ETag differs from the listed ETag.
    pub(super) fn changed(target: &str, expected: &ETag, found: &ETag, metadata: SizeAndTime) -> Self {
        let (cause, advice) = if metadata == SizeAndTime::Same {
            let cause = "its size and time are unchanged, so the store or a cache in front of it sends other ETags \
                         than it lists, unless it was replaced during the load within a second";
            (cause, "; hint: set --endpoint to the store itself")
        } else {
            ("replaced during the load", "")
        };
        Self::Changed {
            target: target.to_owned(),
            expected: expected.to_string(),
            found: found.to_string(),
            cause,
            advice,
        }
    }

    /// Whether the same request may succeed later.
    ///
    /// This is true for transport errors, short bodies, the statuses 401, 408, 429 and 5xx, and a few error codes. The
    /// list follows Alibaba Cloud's SDKs for OSS (`retry/error_retryable`).
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self.reaction(), Reaction::Retry | Reaction::SlowDown | Reaction::SetClock)
    }

    /// What the client does about the error.
    pub(crate) fn reaction(&self) -> Reaction {
        match self {
            Self::Service(error) => error.reaction(),
            Self::Credentials(error) => error.reaction,
            Self::Transport { source, .. } if !proxy::is_permanent(source) => Reaction::Retry,
            Self::Stalled { .. } | Self::ShortBody { .. } | Self::Protocol { .. } | Self::NoRanges { .. } => {
                Reaction::Retry
            }
            Self::Changed { .. } => Reaction::Changed,
            _ => Reaction::Refuse,
        }
    }

    /// Whether the store is down, is limiting requests, or sends more than the client can read.
    ///
    /// In an outage, the store has not rejected the credentials, so a complete copy may take its place. Status 401 is
    /// therefore not an outage, although it is retryable. An exceeded limit is an outage, although it is not retryable.
    #[must_use]
    pub fn is_outage(&self) -> bool {
        if self.exceeds_limit() {
            return true;
        }
        if !self.is_retryable() {
            return false;
        }
        // A retryable error without a response from the store, such as a failed connection, is always an outage.
        let Some(error) = self.service() else { return true };

        error.is_outage
            || self.is_throttled()
            || matches!(error.status, 408 | 500..)
            || error.code == "RequestTimeout"
    }

    /// Whether a response is larger than the client accepts.
    fn exceeds_limit(&self) -> bool {
        match self {
            Self::ResponseTooLarge { .. } | Self::LayerTooLarge { .. } => true,
            Self::Credentials(error) => error.exceeds_limit,
            _ => false,
        }
    }

    /// Whether the store or the Security Token Service (STS) asks for fewer requests or less bandwidth.
    ///
    /// The caller should use fewer connections, and wait before it retries. The waits start at 1 s, double each time,
    /// and add up to at most 60 s.
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        self.reaction() == Reaction::SlowDown
    }

    /// Whether the store has rejected the credentials as expired, so that new credentials may help.
    ///
    /// `Connection::get`, `list` and `head` have already renewed the credentials once before they return this error.
    #[must_use]
    pub fn is_expired_credentials(&self) -> bool {
        self.reaction() == Reaction::RenewKeys
    }

    /// Whether the listed version of the object is gone (replaced or deleted), so that no retry can help.
    #[must_use]
    pub fn is_changed(&self) -> bool {
        self.reaction() == Reaction::Changed
    }

    /// Whether the response seems to come from a server that is neither an object store nor a model hub.
    pub(crate) fn is_foreign(&self) -> bool {
        // `ServiceError` fills in the code `BadErrorResponse` if the response has no error code of its own.
        let has_no_code = self.service().is_some_and(|service| service.code == "BadErrorResponse");
        has_no_code || matches!(self, Self::Listing { .. } | Self::Protocol { .. })
    }

    /// The error response of the store, or `None` if the request failed in another way.
    #[must_use]
    pub fn service(&self) -> Option<&ServiceError> {
        match self {
            Self::Service(error) => Some(error),
            _ => None,
        }
    }
}

/// Ends the message about a URL that matches no object, with the mistake that the URL's form suggests.
fn explain_absence(target: &str, key: &str) -> String {
    let advice = if target.starts_with("file:") {
        "the folder is empty, so check that the share is mounted"
    } else if let Some(part) = crate::unsupported::part_of(key) {
        return format!(", and {part}");
    } else if key.contains('%') {
        "check bucket and prefix; write the path without percent-encoding such as %20"
    } else {
        "check bucket and prefix"
    };
    format!("; hint: {advice}")
}

/// A credential source, such as a file or a token service, returned no usable keys.
///
/// The error can be cloned, because every caller that waits for the same keys receives a copy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("no credentials from {origin}: {reason}")]
pub struct CredentialsError {
    /// The name of the credential source that failed.
    origin: String,
    pub(crate) reason: String,
    reaction: Reaction,
    /// Whether `origin` is the store itself, and the failure is an outage rather than a rejection of the credentials.
    is_store_down: bool,
    /// Whether a token service has sent a response that is larger than the client accepts.
    exceeds_limit: bool,
}

impl CredentialsError {
    /// Creates an error. `reaction` must be `Refuse`, `Retry` or `SlowDown`. [`Self::with_origin`] adds the name of the
    /// credential source later.
    pub(crate) fn new(reaction: Reaction, reason: impl Into<String>) -> Self {
        Self {
            origin: String::new(),
            reason: reason.into(),
            reaction,
            is_store_down: false,
            exceeds_limit: false,
        }
    }

    /// A failure that only a person can fix.
    pub(crate) fn permanent(reason: impl Into<String>) -> Self {
        Self::new(Reaction::Refuse, reason)
    }

    /// A response above its limit. A retry would receive the same response.
    pub(crate) fn too_large(reason: impl Into<String>) -> Self {
        Self { exceeds_limit: true, ..Self::permanent(reason) }
    }

    /// Sets the name of the credential source, unless the error already has a name.
    ///
    /// One source may take its keys from another source. If the inner source fails, it sets its name first. The message
    /// thus names the source that actually failed.
    pub(crate) fn with_origin(self, origin: String) -> Self {
        if self.origin.is_empty() { Self { origin, ..self } } else { self }
    }

    /// Marks a temporary failure as an outage of the server `store`.
    ///
    /// A container registry issues its own tokens. If the request for a token fails temporarily, the registry is down,
    /// and the credentials are not at fault.
    pub(crate) fn blame_store(self, store: String) -> Self {
        if self.reaction == Reaction::Retry {
            Self { origin: store, is_store_down: true, ..self }
        } else {
            self
        }
    }

    /// Adds advice to a permanent failure. Returns a retryable failure unchanged.
    pub(crate) fn with_advice(self, advice: &str) -> Self {
        if self.is_retryable() {
            self
        } else {
            Self { reason: format!("{}; hint: {advice}", self.reason), ..self }
        }
    }

    /// Whether a retry may help.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.reaction != Reaction::Refuse
    }
}

/// Converts a plain message into a retryable error.
impl<T: Into<String>> From<T> for CredentialsError {
    fn from(reason: T) -> Self {
        Self::new(Reaction::Retry, reason)
    }
}

#[cfg(test)]
mod tests;
