//! Tests of https connections: trust, ALPN and session resumption. They check which certificates are trusted, that
//! HTTP/1.1 is agreed on with a server that prefers HTTP/2, and that a second connection resumes the session of the
//! first. The certificates are made for each test.

use std::sync::Arc;

use rustls::pki_types::PrivateKeyDer;
use rustls::{HandshakeKind, ServerConfig};

use super::server::{MockResponse, MockServer};
use super::*;
use ossc_base::ByteRange;

/// Server settings with a self-signed certificate for 127.0.0.1, and that certificate as PEM.
fn certificate() -> (Arc<ServerConfig>, String) {
    certificate_with(|_| ())
}

pub(super) fn certificate_with(
    change: impl FnOnce(&mut rcgen::CertificateParams),
) -> (Arc<ServerConfig>, String) {
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    change(&mut params);
    let signing_key = rcgen::KeyPair::generate().unwrap();
    let made = rcgen::CertifiedKey { cert: params.self_signed(&signing_key).unwrap(), signing_key };
    let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.der().clone()], key)
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    (Arc::new(config), made.cert.pem())
}

fn serve(tls: Arc<ServerConfig>) -> MockServer {
    MockServer::with_tls(Some(tls), |_| {
        let head = format!(
            "HTTP/1.1 206 X\r\nContent-Length: 1500000\r\nContent-Range: bytes 0-1499999/1500000\r\nETag: {ETAG}\r\n\r\n"
        );
        MockResponse::Send([head.into_bytes(), vec![b'x'; 1_500_000]].concat())
    })
}

#[tokio::test]
async fn tls_trusts_the_ca_file_and_resumes_sessions() {
    let (tls, pem) = certificate();
    let server = serve(tls);
    let folder = tempfile::tempdir().unwrap();
    let ca_file = folder.path().join("ca.pem");
    std::fs::write(&ca_file, pem).unwrap();
    let client = Client::new(SourceConfig { ca_file: Some(ca_file), ..config(&server.url, "") }).unwrap();
    for _ in 0..2 {
        let mut connection = client.connection(None);
        for _ in 0..2 {
            let mut body = connection.get(&object(1_500_000), ByteRange::new(0, 1_500_000)).await.unwrap();
            let mut count = 0;
            while let Some(bytes) = body.next(usize::MAX).await.unwrap() {
                assert!(bytes.iter().all(|byte| *byte == b'x'));
                count += bytes.len();
            }
            assert_eq!(count, 1_500_000);
        }
    }
    let seen: Vec<_> = server.requests().iter().map(|seen| (seen.connection, seen.tls)).collect();
    let (full, resumed) = (Some(HandshakeKind::Full), Some(HandshakeKind::Resumed));
    assert_eq!(seen, [(0, full), (0, full), (1, resumed), (1, resumed)]);
}

#[tokio::test]
async fn tls_rejects_an_untrusted_certificate() {
    let (tls, _) = certificate();
    let (_, other_pem) = certificate();
    let server = serve(tls);
    let folder = tempfile::tempdir().unwrap();
    let ca_file = folder.path().join("ca.pem");
    std::fs::write(&ca_file, other_pem).unwrap();
    let client = Client::new(SourceConfig { ca_file: Some(ca_file), ..config(&server.url, "") }).unwrap();
    let error = client.connection(None).get(&object(10), ByteRange::new(0, 10)).await.unwrap_err();
    std::assert_matches!(error, Error::Transport { step: "connecting", .. }, "{error:?}");
    assert_eq!(server.requests().len(), 0);
}

#[tokio::test]
async fn a_server_may_present_the_trusted_authority_itself() {
    // `openssl req -x509` makes such a certificate.
    let authority = |name: &str, until| {
        certificate_with(|params| {
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            params.subject_alt_names = vec![rcgen::SanType::IpAddress(name.parse().unwrap())];
            params.not_after = rcgen::date_time_ymd(until, 1, 1);
        })
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    for (name, until, is_in_file, refusal) in [
        ("127.0.0.1", 2999, true, None),
        ("127.0.0.1", 2999, false, Some("--ca-file")),
        ("127.0.0.2", 2999, true, Some("not valid for name")),
        ("127.0.0.1", 2020, true, Some("expired")),
    ] {
        let (tls, pem) = authority(name, until);
        std::fs::write(&file, if is_in_file { pem } else { authority(name, until).1 }).unwrap();
        let server = serve(tls);
        let client =
            Client::new(SourceConfig { ca_file: Some(file.path().into()), ..config(&server.url, "") })
                .unwrap();
        let error = client.connection(None).get(&object(1_500_000), ByteRange::new(0, 1_500_000)).await.err();
        let error = error.map(|error| ossc_base::error_chain(&error));
        assert!(
            refusal.map_or(error.is_none(), |words| error.iter().any(|error| error.contains(words))),
            "{error:?}"
        );
    }
}
