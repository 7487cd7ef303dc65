//! Explains in the log why two nodes refuse to exchange blocks of a model.
//!
//! A node that is refused still loads from the store, so only the log can tell the operator what is misconfigured. Both
//! nodes log the reason. It travels as a TLS alert, or after the handshake in the header `x-ossc-refused`.
//!
//! An alert is not authenticated, so any host could send it. The reason is used only for the log.

use std::collections::HashSet;
use std::io;
use std::mem::{Discriminant, discriminant};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

use super::id::Name;
use ossc_base::lock;
use ossc_http::TlsFailure;

/// Minimum time between two warnings about refused requests. A refused peer keeps sending several requests a second, so
/// a warning for each request would flood the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Why a node refuses another node.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("the nodes belong to different clusters; hint: set the same --peers-cluster on both")]
    Cluster,
    #[error("the nodes speak different versions of the protocol; hint: run the same release of ossc on both")]
    Version,
    #[error(
        "the nodes have different keys; hint: if they belong to one job, give both the same OSSC_PEERS_KEY \
         or --peers-psk-file; separate jobs need no change"
    )]
    Key,
    #[error(
        "one node encrypts its traffic and the other does not; hint: run the same release of ossc on both, \
         and set --insecure-peers on neither"
    )]
    Encryption,
    #[error("one node has a shared key and the other has certificates; hint: choose the same for both")]
    Method,
    #[error(
        "the certificate does not prove the name of the node; hint: create one for this node and cluster"
    )]
    Certificate,
    /// The TLS handshake failed for another reason.
    #[error(
        "{}; hint: both nodes need the same key, or certificates from the same authority and correct clocks",
        .0.cause_in_words()
    )]
    Handshake(TlsFailure),
    #[error("the peer gave no known reason; hint: see its log")]
    Unknown,
}

impl Refusal {
    /// Returns the value of the header `x-ossc-refused` for this reason.
    pub(super) fn header(&self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Version => "version",
            Self::Certificate => "certificate",
            _ => "other",
        }
    }

    /// Parses the value of the header `x-ossc-refused`, from a peer's reply with status 403.
    pub(super) fn from_header(value: Option<&str>) -> Self {
        match value {
            Some("cluster") => Self::Cluster,
            Some("version") => Self::Version,
            Some("certificate") => Self::Certificate,
            _ => Self::Unknown,
        }
    }

    /// Returns the refusal that caused a connection or request to fail. Returns `None` for any other failure, such as a
    /// network error.
    pub(super) fn from_io_error(error: &io::Error) -> Option<Self> {
        let inner = error.get_ref()?;
        let Some(failure) = inner.downcast_ref::<TlsFailure>() else {
            return inner.downcast_ref::<Self>().cloned();
        };

        // Each pair of errors is what the refusing end and the refused end see.
        Some(match failure.0 {
            Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)
            | Error::AlertReceived(AlertDescription::AccessDenied) => Self::Key,
            Error::PeerIncompatible(_) | Error::AlertReceived(AlertDescription::HandshakeFailure) => {
                Self::Method
            }
            Error::InvalidMessage(InvalidMessage::InvalidContentType) => Self::Encryption,
            _ => Self::Handshake(failure.clone()),
        })
    }

    /// Replaces an error of TLS, whose advice is meant for stores, with its refusal.
    pub(super) fn explain(error: io::Error) -> io::Error {
        Self::from_io_error(&error).map_or(error, Self::into)
    }
}

impl From<Refusal> for io::Error {
    fn from(refusal: Refusal) -> Self {
        Self::new(io::ErrorKind::PermissionDenied, refusal)
    }
}

/// Remembers which refusals were logged, in both directions, so that repeated refusals do not flood the log.
#[derive(Debug, Default)]
pub(super) struct RefusalLog {
    /// The kinds of reasons for which peers have refused this node. A kind is the enum variant, without its data. Each
    /// kind is logged only once.
    logged_kinds: Mutex<HashSet<Discriminant<Refusal>>>,
    refused: Mutex<RefusedRequests>,
}

/// Rate limit for the warnings about requests that this node refuses.
#[derive(Debug, Default)]
struct RefusedRequests {
    last_warning: Option<Instant>,
    /// Number of requests that were refused since the last warning.
    count: u64,
}

impl RefusalLog {
    /// Logs that a peer refused this node. Each reason is logged once, however many peers and requests it affects.
    pub(super) fn on_refused_by(&self, peer: SocketAddr, refusal: &Refusal) {
        let is_new_reason = lock(&self.logged_kinds).insert(discriminant(refusal));
        if is_new_reason {
            tracing::warn!(
                event = "refused_by_peer",
                %peer,
                reason = %refusal,
                "this node shares no blocks with a peer, because they do not accept each other"
            );
        }
    }

    /// Whether any peer refused this node.
    pub(super) fn was_refused(&self) -> bool {
        !lock(&self.logged_kinds).is_empty()
    }

    /// Counts a request that this node has refused. Logs a warning with the count at most once every
    /// [`WARNING_INTERVAL`].
    pub(super) fn on_refused(&self, from: SocketAddr, node: Option<&Name>, refusal: &Refusal) {
        let mut refused = lock(&self.refused);
        refused.count += 1;

        if refused.last_warning.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            tracing::warn!(
                event = "peer_request_refused",
                %from,
                node = node.map(ToString::to_string),
                reason = %refusal,
                requests = refused.count,
                "requests from a peer refused"
            );
            refused.last_warning = Some(Instant::now());
            refused.count = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_survive_the_way_to_the_other_node() {
        for refusal in [Refusal::Cluster, Refusal::Version, Refusal::Certificate] {
            assert_eq!(Refusal::from_header(Some(refusal.header())), refusal);
            assert_eq!(Refusal::from_io_error(&refusal.clone().into()), Some(refusal));
        }
        for odd in [None, Some(""), Some("other")] {
            assert_eq!(Refusal::from_header(odd), Refusal::Unknown, "{odd:?}");
        }
        assert_eq!(Refusal::from_io_error(&io::ErrorKind::TimedOut.into()), None);
    }
}
