//! Says in words why TLS failed, and what the user can do.
//!
//! rustls prints most of its errors as Rust values. The advice here is for connections to a store. The crate `peer`
//! takes only the cause, and adds advice of its own.

use std::fmt::{self, Debug};
use std::io;

use rustls::pki_types::{ServerName, UnixTime};
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

const TRUST: &str = "to trust the server, pass the certificate of its CA with --ca-file, or the server's own \
                     certificate if that is self-signed";
const REISSUE: &str = "issue a new certificate for the server";
const OFFER: &str = "check that the server offers TLS 1.2 or 1.3 with ECDHE and AES-GCM or ChaCha20, and \
                     requires no client certificate and no renegotiation";

/// An error of rustls. It prints as its cause and a hint.
#[derive(Debug, Clone, PartialEq)]
pub struct TlsFailure(pub Error);

/// What went wrong, and what to do.
struct Explanation {
    cause: String,
    advice: String,
}

impl Explanation {
    fn new(cause: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { cause: cause.into(), advice: advice.into() }
    }
}

impl TlsFailure {
    /// What went wrong, without advice.
    #[must_use]
    pub fn cause_in_words(&self) -> String {
        of_error(&self.0).cause
    }
}

impl fmt::Display for TlsFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Explanation { cause, advice } = of_error(&self.0);
        write!(f, "{cause}; hint: {advice}")
    }
}

impl std::error::Error for TlsFailure {}

/// Replaces an error of tokio-rustls with one of the same kind that a user can read.
pub(super) fn explain(error: io::Error) -> io::Error {
    match error.downcast::<Error>() {
        Ok(error) => io::Error::new(io::ErrorKind::InvalidData, TlsFailure(error)),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            io::Error::new(error.kind(), "the other end closed the connection without ending TLS")
        }
        Err(error) => error,
    }
}

fn of_error(error: &Error) -> Explanation {
    match error {
        Error::InvalidCertificate(error) => of_certificate(error),
        Error::AlertReceived(alert) => of_alert(*alert),
        Error::InvalidMessage(
            InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion,
        ) => Explanation::new(
            "the server does not use TLS",
            "if it is an http server, write http:// before its name in the endpoint",
        ),
        Error::NoCertificatesPresented => Explanation::new("the other end has no certificate", REISSUE),
        Error::PeerIncompatible(reason) => {
            Explanation::new(format!("the two ends cannot agree on TLS: {}", words(reason)), OFFER)
        }
        Error::PeerMisbehaved(reason) => broken(reason),
        Error::InvalidMessage(reason) => broken(reason),
        other => broken(other),
    }
}

fn broken(reason: &impl Debug) -> Explanation {
    Explanation::new(
        format!("the TLS connection is broken: {}", words(reason)),
        "check the server, and each proxy or firewall that inspects the traffic",
    )
}

/// Explains a refusal by the other end. RFC 8446, section 6.2, describes the alerts.
fn of_alert(alert: AlertDescription) -> Explanation {
    let advice = match alert {
        AlertDescription::CertificateRequired | AlertDescription::BadCertificate => {
            "ossc sends no client certificate to a store; use an endpoint that requires none"
        }
        // A server that has no certificate for the requested name sends either of these.
        AlertDescription::UnrecognisedName | AlertDescription::InternalError => {
            "check that the server has a certificate for the host name in the endpoint"
        }
        AlertDescription::NoApplicationProtocol => "enable HTTP/1.1 on the server",
        _ => OFFER,
    };
    Explanation::new(format!("the other end refuses the TLS connection: {}", words(&alert)), advice)
}

fn of_certificate(error: &CertificateError) -> Explanation {
    match error {
        CertificateError::UnknownIssuer => {
            Explanation::new("the certificate is from an authority that is not trusted", TRUST)
        }
        CertificateError::BadSignature => {
            Explanation::new("the certificate's signature does not match the trusted key", TRUST)
        }
        CertificateError::ExpiredContext { time, not_after } => Explanation::new(
            format!("the certificate expired at {}", date(*not_after)),
            format!("renew it, or correct this machine's clock, which says {}", date(*time)),
        ),
        CertificateError::NotValidYetContext { time, not_before } => Explanation::new(
            format!("the certificate is not valid before {}", date(*not_before)),
            format!("check this machine's clock, which says {}", date(*time)),
        ),
        CertificateError::NotValidForNameContext { expected, presented } => of_names(expected, presented),
        CertificateError::InvalidPurposeContext { required, .. } => Explanation::new(
            format!("the certificate is not meant for {required}"),
            "issue one with extendedKeyUsage=serverAuth",
        ),
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => Explanation::new(
            "the certificate has a signature algorithm that ossc does not support",
            "use certificates with Ed25519, or with SHA-2 and RSA of 2048 bits or more, P-256, P-384 or P-521",
        ),
        // rustls passes on these errors of webpki as they are, and does not export their type.
        CertificateError::Other(cause) => match words(&cause.0).as_str() {
            "ca used as end entity" => {
                Explanation::new("the certificate is self-signed or that of a CA, and is not trusted", TRUST)
            }
            "unsupported cert version" => Explanation::new(
                "the certificate is of X.509 version 1, which has no subjectAltName",
                "issue one with a subjectAltName for the host in the endpoint",
            ),
            reason => Explanation::new(format!("the certificate is invalid: {reason}"), REISSUE),
        },
        other => Explanation::new(format!("the certificate is invalid: {}", words(other)), REISSUE),
    }
}

/// Explains a certificate for other hosts. `presented` has its names, as in `DnsName("example.com")`.
fn of_names(expected: &ServerName<'_>, presented: &[String]) -> Explanation {
    let host = expected.to_str();
    let kind = if matches!(expected, ServerName::IpAddress(_)) { "IP" } else { "DNS" };
    let issue = format!("issue one with `-addext subjectAltName={kind}:{host}` in the command of openssl");
    if presented.is_empty() {
        return Explanation::new(
            "the certificate has no subjectAltName, and its common name does not count as a host name",
            issue,
        );
    }

    let bare_name = |name: &String| {
        let inner = name.split_once('(').map_or(name.as_str(), |(_, inner)| inner);
        inner.trim_matches(['"', ')']).escape_debug().to_string()
    };
    let names: Vec<_> = presented.iter().map(bare_name).collect();
    Explanation::new(
        format!("the certificate is not valid for name {host}, only for {}", names.join(", ")),
        format!("write one of these names in the endpoint, or {issue}"),
    )
}

/// The name of an enum's variant as words: `HandshakeFailure` becomes `handshake failure`.
fn words(variant: &impl Debug) -> String {
    let mut words = String::new();
    let mut is_in_word = false;
    for letter in format!("{variant:?}").chars().take_while(char::is_ascii_alphanumeric) {
        if is_in_word && letter.is_ascii_uppercase() {
            words.push(' ');
        }
        words.push(letter.to_ascii_lowercase());
        is_in_word = !letter.is_ascii_uppercase();
    }
    words
}

fn date(time: UnixTime) -> jiff::Timestamp {
    let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    jiff::Timestamp::from_second(seconds).unwrap_or(jiff::Timestamp::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rare_errors_are_words_with_a_hint() {
        let unsupported = CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: vec![6, 8, 42],
            supported_algorithms: Vec::new(),
        };
        for (error, cause) in [
            (unsupported.into(), "a signature algorithm that ossc does not support"),
            (CertificateError::BadEncoding.into(), "is invalid: bad encoding"),
            (Error::AlertReceived(AlertDescription::UnknownCA), "connection: unknown ca"),
            (InvalidMessage::MissingData("x").into(), "is broken: missing data"),
            (Error::DecryptError, "is broken: decrypt error"),
        ] {
            let message = TlsFailure(error).to_string();
            assert!(message.contains(&format!("{cause}; hint: ")), "{message}");
        }
    }
}
