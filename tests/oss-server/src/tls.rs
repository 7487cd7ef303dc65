//! Creates a certificate authority and a server certificate for TLS.
//!
//! Both are created at the start of the server. Clients must trust the certificate of the authority, which tests get
//! from the server. Nothing is stored on disk.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::PrivateKeyDer;

use crate::config::Config;

/// TLS identity of the server.
#[derive(Debug)]
pub(crate) struct Identity {
    /// Configuration of all connections.
    pub(crate) config: Arc<ServerConfig>,
    /// Certificate of the certificate authority, in PEM format.
    pub(crate) ca_pem: String,
}

/// Creates a certificate authority and a certificate. The certificate is valid for the loopback addresses, `localhost`,
/// the bucket below `localhost`, and `tls_names`.
pub(crate) fn identity(config: &Config) -> Result<Identity> {
    let Config { bucket, tls_names: names, tls_self_signed, .. } = config;
    let ca_key = KeyPair::generate().context("cannot create the key of the certificate authority")?;
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    ca.distinguished_name.push(DnType::CommonName, "oss-server test authority");
    let ca_pem =
        ca.self_signed(&ca_key).context("cannot create the certificate of the certificate authority")?.pem();
    let issuer = Issuer::new(ca, ca_key);

    let fixed = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let in_host = format!("{bucket}.localhost");
    let names: Vec<String> = fixed.into_iter().chain([in_host]).chain(names.iter().cloned()).collect();
    let mut params = CertificateParams::new(names).context("a TLS name is not valid in a certificate")?;
    params.distinguished_name.push(DnType::CommonName, "oss-server");
    let key = KeyPair::generate().context("cannot create the server's key")?;
    let certificate = if *tls_self_signed {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.self_signed(&key)
    } else {
        params.signed_by(&key, &issuer)
    };
    let certificate = certificate.context("cannot sign the server's certificate")?;
    let ca_pem = if *tls_self_signed { certificate.pem() } else { ca_pem };
    let key = PrivateKeyDer::try_from(key.serialize_der()).map_err(anyhow::Error::msg)?;
    let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .context("TLS has no usable protocol version")?
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key)
        .context("the server's certificate is not valid")?;
    Ok(Identity { config: Arc::new(config), ca_pem })
}
