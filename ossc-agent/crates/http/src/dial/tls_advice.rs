//! Tells the user what to do about a failed TLS handshake.

use std::io;

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

/// Adds advice to the error of a TLS handshake, if the user can correct its cause.
pub(super) fn add_to(error: io::Error) -> io::Error {
    let tls_error = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    let message = match tls_error {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "the server does not use TLS; hint: if it is an http server, write http:// before its name in \
             the endpoint"
                .to_owned()
        }
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::Other(_))) => {
            format!(
                "{error}; hint: to trust the server, pass the certificate of its CA with --ca-file, or the \
                 server's own certificate if that is self-signed"
            )
        }
        // The text of these errors is a long list of bytes, so it is replaced.
        Some(Error::InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        )) => {
            "invalid peer certificate: ossc does not support its signature algorithm; hint: use certificates \
               with RSA and SHA-2, with Ed25519, or with ECDSA on P-256 or P-384 and SHA-256 or SHA-384"
                .to_owned()
        }
        // A server sends this alert if it supports none of the offered parameters (RFC 8446, section 6.2). With
        // TLS 1.2, it also sends it if the client has no certificate (RFC 5246, section 7.4.6).
        Some(Error::AlertReceived(AlertDescription::HandshakeFailure)) => {
            format!(
                "{error}; hint: check that the server offers AES-GCM or ChaCha20 with ECDHE, has no key on \
                 P-521, and requires no client certificate"
            )
        }
        _ => return error,
    };
    io::Error::new(error.kind(), message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(error: impl Into<Error>) -> String {
        add_to(io::Error::new(io::ErrorKind::InvalidData, error.into())).to_string()
    }

    #[test]
    fn a_certificate_that_a_ca_has_issued_is_not_recommended_as_the_ca_file() {
        let message = message(CertificateError::UnknownIssuer);
        assert!(message.contains("the certificate of its CA with --ca-file"), "{message}");
        assert!(message.ends_with("own certificate if that is self-signed"), "{message}");
    }

    #[test]
    fn unsupported_algorithms_are_explained_in_words() {
        let signature = message(CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: vec![6, 8, 42],
            supported_algorithms: Vec::new(),
        });
        assert!(signature.contains("; hint: use certificates with RSA"), "{signature}");
        assert!(!signature.contains("42"), "{signature}");

        let refusal = message(Error::AlertReceived(AlertDescription::HandshakeFailure));
        assert!(refusal.starts_with("received fatal alert: HandshakeFailure; hint: check"), "{refusal}");
    }
}
