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
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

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

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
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
    // `TlsStream` takes over the keys after the handshake.
    config.enable_secret_extraction = true;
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
            .map_err(io::Error::other)?
    };
    if certificates.is_empty() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the file has no PEM certificate"));
    }

    for certificate in &certificates {
        roots.add(certificate.clone()).map_err(io::Error::other)?;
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
    fn ca_file_without_certificates_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let empty = folder.path().join("empty.pem");
        std::fs::write(&empty, "no certificate").unwrap();
        for path in [empty, folder.path().join("absent.pem")] {
            assert!(matches!(client_config(Some(&path)), Err(TlsError::CaFile { .. })), "{}", path.display());
        }
    }
}
