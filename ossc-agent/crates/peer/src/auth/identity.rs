//! The TLS identity that all nodes derive from their shared key.
//!
//! The [`PreSharedKey`] yields an Ed25519 key pair, which is the same on every node. In the handshake, each end shows
//! the public key in place of a certificate (RFC 7250), and signs with the private key. A node accepts only its own
//! public key. So there is no authority, nothing expires, and the clocks of the nodes do not matter.

use std::sync::Arc;

use aws_lc_rs::signature::Ed25519KeyPair;
use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::sign::any_eddsa_type;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible,
    ServerConfig, SignatureScheme,
};

use super::handshake::{Handshakes, VERSIONS, provider};
use super::psk::PreSharedKey;
use crate::error::Cause;

/// Builds the handshakes of a node with this key.
pub(super) fn handshakes(key: &PreSharedKey) -> Result<Handshakes, Cause> {
    let pair = Ed25519KeyPair::from_seed_unchecked(&*key.identity_seed())?;
    let signer = any_eddsa_type(&pair.to_pkcs8v1()?.as_ref().into())?;
    let public_key = signer.public_key().ok_or("the derived key has no public key")?.into_owned();

    let identity = CertifiedKey::new(vec![public_key.to_vec().into()], signer);
    Ok(configure(Arc::new(identity), public_key)?)
}

/// Builds the handshakes of a node that shows `identity`, and accepts only the holder of `public_key`.
fn configure(
    identity: Arc<CertifiedKey>,
    public_key: SubjectPublicKeyInfoDer<'static>,
) -> Result<Handshakes, Error> {
    let provider = provider();
    let verifier = Arc::new(SameKey { public_key, algorithms: provider.signature_verification_algorithms });

    // rustls calls every custom verifier `dangerous`.
    let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(VERSIONS)?
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone())
        .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(Arc::clone(&identity))));
    let server = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(VERSIONS)?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(identity)));
    Ok(Handshakes::new(client, server))
}

/// Accepts the other end only if it holds the private key of `public_key`.
#[derive(Debug)]
struct SameKey {
    public_key: SubjectPublicKeyInfoDer<'static>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl SameKey {
    /// rustls tells the other end of this error with the alert `access_denied`.
    fn check_key(&self, presented: &CertificateDer<'_>) -> Result<(), Error> {
        if **presented != *self.public_key {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(())
    }

    fn check_signature(
        &self,
        message: &[u8],
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &self.public_key, signature, &self.algorithms)
    }
}

impl ServerCertVerifier for SameKey {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check_key(presented).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _presented: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        _presented: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_signature(message, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for SameKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        presented: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check_key(presented).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _presented: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        _presented: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_signature(message, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use rustls::sign::SigningKey;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    fn signer() -> Arc<dyn SigningKey> {
        let document = Ed25519KeyPair::generate().unwrap().to_pkcs8v1().unwrap();
        any_eddsa_type(&document.as_ref().into()).unwrap()
    }

    /// A node that shows the public key of `shown`, signs with `signer`, and accepts `accepted`.
    fn node(shown: &dyn SigningKey, signer: &Arc<dyn SigningKey>, accepted: &dyn SigningKey) -> Handshakes {
        let identity =
            CertifiedKey::new(vec![shown.public_key().unwrap().to_vec().into()], Arc::clone(signer));
        configure(Arc::new(identity), accepted.public_key().unwrap().into_owned()).unwrap()
    }

    /// The results of the client and of the server.
    async fn meet(client: &Handshakes, server: &Handshakes) -> (io::Result<()>, io::Result<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let outgoing = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (incoming, _) = listener.accept().await.unwrap();
        let (connected, accepted) = tokio::join!(client.connect("node", outgoing), server.accept(incoming));
        (connected.map(drop), accepted.map(drop))
    }

    #[tokio::test]
    async fn each_end_must_hold_the_private_key() {
        let ours = signer();
        let other = signer();
        let member = node(&*ours, &ours, &*ours);
        std::assert_matches!(meet(&member, &member).await, (Ok(()), Ok(())));

        // Both strangers accept the member, so that only the member's check can end the handshake.
        for stranger in [node(&*other, &other, &*ours), node(&*ours, &other, &*ours)] {
            assert!(meet(&stranger, &member).await.1.is_err(), "accepted as a client");
            assert!(meet(&member, &stranger).await.0.is_err(), "accepted as a server");
        }
    }
}
