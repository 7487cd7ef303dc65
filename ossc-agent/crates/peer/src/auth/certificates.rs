//! Authenticates nodes with certificates of the cluster's own authority.
//!
//! Each node has a certificate with two DNS names:
//!
//! - `CLUSTER.peers.ossc` proves that the node belongs to the cluster. Both ends check this name when they connect.
//! - `NODE.CLUSTER.peers.ossc` identifies the node. It must match the node name in each request, so that one node
//!   cannot pose as another.
//!
//! Changed certificate files are reloaded without a restart. If the new files cannot be used, for example because the
//! key does not match the certificate, a warning is logged and the old certificates stay in use.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use zeroize::Zeroizing;

use super::handshake::{Handshakes, VERSIONS, provider};
use crate::config::TlsFiles;
use crate::error::Error;
use crate::id::Name;
use crate::refusal::Refusal;
use ossc_base::{error_chain, lock, text};
use ossc_http::TlsStream;
use ossc_http::tls::pem_problem;
use ossc_sys::small_file;

/// Parent domain of all names in certificates. The domain does not exist in the DNS, so no public certificate authority
/// issues certificates for these names.
pub(super) const DOMAIN: &str = "peers.ossc";

/// Maximum file size. Certificates and keys take a few KiB.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Certificate of this node, and the authority that it trusts.
pub(crate) struct Certificates {
    files: TlsFiles,
    cluster: Name,
    node: Name,
    /// The last valid TLS configuration, and the files' modification times at the last attempt to load them.
    ///
    /// The times are stored even after a failed attempt, so that invalid files cause only one warning.
    current: Mutex<(Handshakes, Stamp)>,
}

/// Modification times of the authority's certificate, this node's certificate, and its key.
type Stamp = [Option<SystemTime>; 3];

impl Certificates {
    /// Reads the certificate files and the key. Fails unless the certificate was issued for this node and cluster, and
    /// matches the key.
    pub(crate) fn load(files: &TlsFiles, cluster: &Name, node: &Name) -> Result<Self, Error> {
        // Take the modification times first. If a file changes while it is read, the next `reload` then sees a
        // difference.
        let stamp = modification_times(files);
        let current = load_configs(files, cluster, node)?;
        Ok(Self {
            files: files.clone(),
            cluster: cluster.clone(),
            node: node.clone(),
            current: Mutex::new((current, stamp)),
        })
    }

    /// Reloads the files if they changed.
    pub(crate) fn reload(&self) {
        let stamp = modification_times(&self.files);
        let previous_stamp = std::mem::replace(&mut lock(&self.current).1, stamp);
        if previous_stamp == stamp {
            return;
        }

        match load_configs(&self.files, &self.cluster, &self.node) {
            Ok(configs) => {
                lock(&self.current).0 = configs;
                tracing::info!(
                    event = "peer_certificates_reloaded",
                    certificate = %self.files.certificate.display(),
                    "reloaded the certificates for peers"
                );
            }
            Err(error) => {
                tracing::warn!(
                    event = "peer_certificates_rejected",
                    error = error_chain(&error),
                    "cannot use the changed certificates for peers; the old ones stay in use; \
                     hint: correct the files"
                );
            }
        }
    }

    fn current(&self) -> Handshakes {
        lock(&self.current).0.clone()
    }

    /// Performs the TLS handshake as the client.
    ///
    /// The cluster's name serves as the server name. So the handshake fails unless the server belongs to this cluster.
    pub(crate) async fn connect(&self, stream: TcpStream) -> io::Result<TlsStream> {
        self.current().connect(&cluster_name(&self.cluster), stream).await
    }

    /// Performs the TLS handshake as the server.
    ///
    /// The handshake verifies only who issued the client's certificate, so the cluster's name is checked afterwards.
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream> {
        let stream = self.current().accept(stream).await?;
        if !has_peer_name(&stream, &cluster_name(&self.cluster)) {
            return Err(Refusal::Cluster.into());
        }
        Ok(stream)
    }

    /// Whether the certificate of the other end was issued for `node`.
    pub(crate) fn is_node(&self, stream: &TlsStream, node: &Name) -> bool {
        has_peer_name(stream, &node_name(&self.cluster, node))
    }
}

/// Returns the DNS name that all certificates of a cluster contain.
pub(crate) fn cluster_name(cluster: &Name) -> String {
    format!("{cluster}.{DOMAIN}")
}

/// Returns the DNS name that only the certificate of `node` contains.
pub(crate) fn node_name(cluster: &Name, node: &Name) -> String {
    format!("{node}.{cluster}.{DOMAIN}")
}

/// Whether the other end's own certificate, the first of its chain, contains `name`.
fn has_peer_name(stream: &TlsStream, name: &str) -> bool {
    stream.peer_certificates().first().is_some_and(|certificate| has_name(certificate, name))
}

fn has_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    let Ok(parsed) = ParsedCertificate::try_from(certificate) else { return false };
    ServerName::try_from(name).is_ok_and(|name| verify_server_name(&parsed, &name).is_ok())
}

fn modification_times(files: &TlsFiles) -> Stamp {
    let modified = |path: &Path| std::fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
    [modified(&files.authority), modified(&files.certificate), modified(&files.key)]
}

fn read_file(path: &Path) -> Result<Zeroizing<Vec<u8>>, Error> {
    small_file::read(path, MAX_FILE_BYTES).map_err(Error::certificate(path))
}

/// Reads the certificates in a PEM file, which must contain at least one.
fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let certificates = CertificateDer::pem_slice_iter(&text::to_utf_8(&read_file(path)?))
        .collect::<Result<Vec<_>, _>>()
        .map_err(pem_problem)
        .map_err(Error::certificate(path))?;
    if certificates.is_empty() {
        // `Error::certificate(path)` returns a function that builds the error from its cause.
        return Err(Error::certificate(path)("the file has no PEM certificate"));
    }
    Ok(certificates)
}

/// Reads the files, and builds the TLS configurations for outgoing and for incoming connections.
fn load_configs(files: &TlsFiles, cluster: &Name, node: &Name) -> Result<Handshakes, Error> {
    let chain = read_certificates(&files.certificate)?;
    let names = [cluster_name(cluster), node_name(cluster, node)];
    let is_for_this_node = chain.first().is_some_and(|own| names.iter().all(|name| has_name(own, name)));
    if !is_for_this_node {
        return Err(Error::CertificateMismatch(files.certificate.clone(), node.clone(), cluster.clone()));
    }

    let key = PrivateKeyDer::from_pem_slice(&text::to_utf_8(&read_file(&files.key)?))
        .map_err(pem_problem)
        .map_err(Error::certificate(&files.key))?;

    let mut roots = RootCertStore::empty();
    for root in read_certificates(&files.authority)? {
        roots.add(root).map_err(Error::certificate(&files.authority))?;
    }
    let roots = Arc::new(roots);

    let provider = provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
        .build()
        .map_err(Error::certificate(&files.authority))?;

    let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(VERSIONS)
        .and_then(|server| {
            server.with_client_cert_verifier(verifier).with_single_cert(chain.clone(), key.clone_key())
        });
    let client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(VERSIONS)
        .and_then(|client| client.with_root_certificates(roots).with_client_auth_cert(chain, key));

    let client = client.map_err(Error::certificate(&files.certificate))?;
    let server = server.map_err(Error::certificate(&files.certificate))?;
    Ok(Handshakes::new(client, server))
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::ca;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    /// Creates an authority and the certificate of a node.
    fn issued(dir: &Path, cluster: &str, node: &str) -> TlsFiles {
        let ca = dir.join(format!("ca-{cluster}"));
        if !ca.exists() {
            ca::init(&ca, &name(cluster)).unwrap();
        }
        let out = dir.join(node);
        ca::issue(&ca, &name(node), 7, &out).unwrap();
        TlsFiles {
            authority: out.join("ca.pem"),
            certificate: out.join(format!("{node}.pem")),
            key: out.join(format!("{node}-key.pem")),
        }
    }

    /// Connects the two and exchanges a byte. Returns both ends of the connection.
    async fn meet(client: &Certificates, server: &Certificates) -> io::Result<(TlsStream, TlsStream)> {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let dial = async {
            let mut stream = client.connect(TcpStream::connect(address).await?).await?;
            stream.write_all(b"x").await?;
            stream.flush().await?;
            // With TLS 1.3, a client learns with the first byte whether its certificate was accepted.
            stream.read_u8().await?;
            Ok::<_, io::Error>(stream)
        };
        let take = async {
            let (stream, _) = listener.accept().await?;
            let mut stream = server.accept(stream).await?;
            stream.read_u8().await?;
            stream.write_all(b"y").await?;
            stream.flush().await?;
            Ok::<_, io::Error>(stream)
        };
        tokio::try_join!(dial, take)
    }

    #[tokio::test]
    async fn nodes_of_one_authority_know_each_other_by_name() {
        let dir = tempfile::tempdir().unwrap();
        let (blue, other) = (name("blue"), tempfile::tempdir().unwrap());
        let load = |dir: &Path, node: &str| {
            Certificates::load(&issued(dir, "blue", node), &blue, &name(node)).unwrap()
        };
        let (a, b, stranger) = (load(dir.path(), "a"), load(dir.path(), "b"), load(other.path(), "a"));
        let (at_a, at_b) = meet(&a, &b).await.unwrap();
        assert!(a.is_node(&at_a, &name("b")) && b.is_node(&at_b, &name("a")));
        assert!(!a.is_node(&at_a, &name("a")) && !b.is_node(&at_b, &name("c")));
        assert!(meet(&stranger, &b).await.is_err() && meet(&a, &stranger).await.is_err());
    }

    #[tokio::test]
    async fn a_certificate_is_for_one_cluster_and_one_node_and_can_be_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let files = issued(dir.path(), "blue", "a");
        let load = |cluster, node| Certificates::load(&files, &name(cluster), &name(node));
        assert!(matches!(load("red", "a"), Err(Error::CertificateMismatch { .. })));
        assert!(matches!(load("blue", "b"), Err(Error::CertificateMismatch { .. })));
        let a = load("blue", "a").unwrap();
        let b = Certificates::load(&issued(dir.path(), "blue", "b"), &name("blue"), &name("b")).unwrap();
        // An invalid certificate is not loaded.
        let good = std::fs::read(&files.certificate).unwrap();
        std::fs::write(&files.certificate, "rubbish").unwrap();
        lock(&a.current).1 = [None; 3];
        a.reload();
        meet(&a, &b).await.unwrap();
        // Certificates of another authority are loaded, and the old peer is no longer trusted.
        std::fs::write(&files.certificate, good).unwrap();
        let other = tempfile::tempdir().unwrap();
        let new = issued(other.path(), "blue", "a");
        for (from, to) in [
            (&new.authority, &files.authority),
            (&new.certificate, &files.certificate),
            (&new.key, &files.key),
        ] {
            std::fs::copy(from, to).unwrap();
        }
        lock(&a.current).1 = [None; 3];
        a.reload();
        assert!(meet(&a, &b).await.is_err());
    }

    #[test]
    fn keys_are_private_and_nothing_is_overwritten() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let files = issued(dir.path(), "blue", "a");
        for key in [&files.key, &dir.path().join("ca-blue/ca-key.pem")] {
            assert_eq!(std::fs::metadata(key).unwrap().permissions().mode() & 0o777, 0o600);
        }
        assert!(ca::init(&dir.path().join("ca-blue"), &name("blue")).is_err());
        assert!(ca::issue(&dir.path().join("ca-blue"), &name("a"), 1, &dir.path().join("a")).is_err());
    }
}
