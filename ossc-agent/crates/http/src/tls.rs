//! TLS configuration of the client, with its trusted root certificates.
//!
//! Each client builds the configuration once and shares it among all connections. A new connection can therefore resume
//! an earlier session instead of doing a full handshake. The client trusts the system's root certificates and the
//! certificates in the given CA file. If there is no root certificate at all, creating the client fails before anything
//! is sent.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{self, cipher_suite, kx_group};
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use crate::TlsFailure;
use ossc_base::text;
use ossc_sys::small_file;

/// The ALPN identifier of HTTP/1.1 (RFC 7301). It is the only protocol offered, because the code that downloads objects
/// does not support HTTP/2.
const ALPN_HTTP_1_1: &[u8] = b"http/1.1";

/// Largest CA file that is read, in bytes. The system's own bundle is smaller than 1 MiB.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// First bytes of a certificate in the binary format DER: the tag of a sequence, and the mark of a two-byte length
/// (X.690 8.1.3).
const DER_SEQUENCE: [u8; 2] = [0x30, 0x82];

/// Why TLS cannot be used.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum TlsError {
    #[error("cannot read certificates from the CA file {}", path.display())]
    CaFile { path: PathBuf, source: io::Error },
    #[error(
        "no trusted root certificates on this machine; \
         hint: install the ca-certificates package, set --ca-file, or use an http:// endpoint"
    )]
    NoRoots,
    #[error("cannot set up TLS")]
    Setup(#[source] rustls::Error),
}

/// The algorithms of rustls, with the cheapest first.
#[must_use]
pub fn provider() -> CryptoProvider {
    let mut provider = aws_lc_rs::default_provider();

    // Many servers follow the client's order. AES-128 has 10 rounds for each block, where AES-256 has 14.
    let aes_128 = [
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    ];
    provider.cipher_suites.sort_by_key(|suite| !aes_128.contains(suite));
    provider.kx_groups.sort_by_key(|group| group.name() == kx_group::SECP384R1.name());
    provider
}

/// Says why a PEM file cannot be read. The error's own text quotes the file, which may hold a private key.
#[must_use]
pub fn pem_problem(error: pem::Error) -> &'static str {
    match error {
        pem::Error::NoItemsFound => "the file has no PEM section of the expected kind",
        _ => "the file is not valid PEM; hint: check that it is whole, and has kept its line breaks",
    }
}

/// Builds the client's TLS configuration. Reads the trust stores from disk.
pub fn client_config(ca_file: Option<&Path>) -> Result<Arc<ClientConfig>, TlsError> {
    let mut roots = RootCertStore::empty();
    let system = rustls_native_certs::load_native_certs();
    for error in &system.errors {
        tracing::debug!(
            event = "system_roots_incomplete",
            %error,
            "cannot read some of the system's root certificates"
        );
    }
    roots.add_parsable_certificates(system.certs.iter().cloned());

    let mut trusted = system.certs;
    if let Some(path) = ca_file {
        let added = add_ca_file(&mut roots, path)
            .map_err(|source| TlsError::CaFile { path: path.to_owned(), source })?;
        trusted.extend(added);
    }
    if roots.is_empty() {
        return Err(TlsError::NoRoots);
    }

    let provider = Arc::new(provider());
    let chains = WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(&provider)).build();
    // `build` fails only without roots or with an invalid revocation list, and no such list is passed.
    let verifier = Verifier { chains: chains.map_err(|_| TlsError::NoRoots)?, trusted };

    // rustls calls every custom verifier `dangerous`. `Verifier` adds one exception to the standard checks.
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(TlsError::Setup)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = vec![ALPN_HTTP_1_1.to_vec()];
    Ok(Arc::new(config))
}

/// Adds all certificates of a PEM or DER file to `roots`, and returns them. A file without a certificate is an error,
/// because the user named the file in order to trust a certificate.
fn add_ca_file(roots: &mut RootCertStore, path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let bytes = small_file::read(path, MAX_FILE_BYTES)?;
    // Accept binary DER besides PEM, because Windows also saves certificates in that format.
    let certificates: Vec<_> = if bytes.starts_with(&DER_SEQUENCE) {
        vec![CertificateDer::from(bytes.to_vec())]
    } else {
        CertificateDer::pem_slice_iter(&text::to_utf_8(&bytes))
            .collect::<Result<_, _>>()
            .map_err(|error| io::Error::other(pem_problem(error)))?
    };
    if certificates.is_empty() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the file has no PEM certificate"));
    }

    for certificate in &certificates {
        roots
            .add(certificate.clone())
            .map_err(|error| io::Error::other(TlsFailure(error).cause_in_words()))?;
    }
    Ok(certificates)
}

/// Verifies certificates as rustls does, but also accepts a trusted root as the server's own certificate.
///
/// Such a self-signed certificate is what `openssl req -x509` creates, and OpenSSL accepts it as a server's
/// certificate too.
#[derive(Debug)]
struct Verifier {
    /// The standard verifier of rustls, which checks certificate chains.
    chains: Arc<WebPkiServerVerifier>,
    /// The trusted root certificates, as they were read.
    trusted: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self.chains.verify_server_cert(end_entity, intermediates, name, ocsp, now) {
            // The server presented a trusted root as its own certificate. webpki, the library behind the standard
            // verifier, rejects that with `CaUsedAsEndEntity`. It reports this error only after it has checked the
            // validity period (`check_issuer_independent_properties`), so only the name remains to be checked.
            Err(rustls::Error::InvalidCertificate(CertificateError::Other(cause)))
                if format!("{cause:?}").contains("CaUsedAsEndEntity")
                    && self.trusted.iter().any(|root| **root == **end_entity) =>
            {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ca_file_may_be_der_utf16_or_crlf() {
        let folder = tempfile::tempdir().unwrap();
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::new(Vec::new()).unwrap().self_signed(&key).unwrap();
        let pem = format!("\u{feff}{}", certificate.pem().replace('\n', "\r\n"));
        let wide: Vec<u8> = pem.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [pem.as_bytes(), &wide, certificate.der()] {
            let path = folder.path().join("ca");
            std::fs::write(&path, bytes).unwrap();
            let mut roots = RootCertStore::empty();
            add_ca_file(&mut roots, &path).unwrap();
            assert_eq!(roots.len(), 1);
        }
    }

    #[test]
    fn a_key_that_has_lost_its_line_breaks_is_not_quoted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, rcgen::KeyPair::generate().unwrap().serialize_pem().replace('\n', " "))
            .unwrap();

        let error = add_ca_file(&mut RootCertStore::empty(), file.path()).unwrap_err();
        assert_eq!(ossc_base::hint::problem(&error.to_string()), "the file is not valid PEM");
    }

    #[test]
    fn ca_file_without_certificates_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let empty = folder.path().join("empty.pem");
        std::fs::write(&empty, "no certificate").unwrap();
        for path in [empty, folder.path().join("absent.pem")] {
            std::assert_matches!(
                client_config(Some(&path)),
                Err(TlsError::CaFile { .. }),
                "{}",
                path.display()
            );
        }
    }
}
