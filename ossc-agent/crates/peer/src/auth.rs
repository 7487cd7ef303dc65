//! Authenticates the nodes that exchange blocks, and encrypts their traffic.
//!
//! Otherwise any host that reaches a node's port, or listens on the network, could read the model. So each connection
//! between nodes goes through [`Auth`], and is TLS 1.3 in which both ends prove who they are:
//!
//! - with [`certificates`] of the cluster's own authority, or
//! - with an [`identity`] that they derive from a shared key.
//!
//! Only `--insecure-peers` turns that off.

mod certificates;
mod handshake;
mod identity;
mod psk;

use std::io;
use std::time::Duration;

use tokio::net::TcpStream;

use super::config::Security;
use super::error::Error;
use super::id::Name;
use super::protocol::RequestHead;
use super::refusal::Refusal;
use ossc_http::MaybeTlsStream as Stream;

use certificates::Certificates;
pub(super) use certificates::{cluster_name, node_name};
use handshake::Handshakes;
use psk::PreSharedKey;

/// How often to check the certificate files for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// Authentication of all connections of this node.
pub(super) enum Auth {
    /// Every host that reaches the port is accepted.
    Insecure,
    /// Peers need a certificate of the cluster's authority.
    Certificates(Box<Certificates>),
    /// Peers need the shared key of the cluster.
    Key(Handshakes),
}

/// Reads the key that the nodes share, if they are configured to use a shared key.
pub(super) fn shared_key(security: &Security) -> Result<Option<PreSharedKey>, Error> {
    match security {
        Security::Insecure | Security::Tls(_) => Ok(None),
        Security::Psk(file) => PreSharedKey::load(file).map(Some),
        Security::Key(key) => PreSharedKey::from_text(key.expose()).map(Some).map_err(Error::Key),
    }
}

impl Auth {
    /// Reads the configured keys.
    pub(super) fn new(security: &Security, cluster: &Name, node: &Name) -> Result<Self, Error> {
        if let Security::Tls(files) = security {
            return Ok(Self::Certificates(Box::new(Certificates::load(files, cluster, node)?)));
        }
        match shared_key(security)? {
            Some(key) => identity::handshakes(&key).map(Self::Key).map_err(Error::Identity),
            None => Ok(Self::Insecure),
        }
    }

    /// Secures an outgoing connection.
    pub(super) async fn connect(&self, socket: TcpStream) -> io::Result<Stream> {
        let stream = match self {
            Self::Insecure => return Ok(Stream::Plain(socket)),
            Self::Certificates(certificates) => certificates.connect(socket).await?,
            Self::Key(handshakes) => handshakes.connect(certificates::DOMAIN, socket).await?,
        };
        Ok(Stream::Tls(Box::new(stream)))
    }

    /// Secures an incoming connection.
    pub(super) async fn accept(&self, socket: TcpStream) -> io::Result<Stream> {
        let stream = match self {
            Self::Insecure => return Ok(Stream::Plain(socket)),
            Self::Certificates(certificates) => certificates.accept(socket).await?,
            Self::Key(handshakes) => handshakes.accept(socket).await?,
        };
        Ok(Stream::Tls(Box::new(stream)))
    }

    /// Whether the other end of a connection is the node that it claims to be. Only a certificate can prove a name,
    /// so without certificates every claim is accepted.
    pub(super) fn is_node(&self, stream: &Stream, node: &Name) -> bool {
        match (self, stream) {
            (Self::Insecure | Self::Key(_), _) => true,
            (Self::Certificates(certificates), Stream::Tls(stream)) => certificates.is_node(stream, node),
            (Self::Certificates(_), Stream::Plain(_)) => false,
        }
    }

    /// Checks whether a request may be answered.
    pub(super) fn check(
        &self,
        stream: &Stream,
        request: &RequestHead,
        cluster: &Name,
    ) -> Result<(), Refusal> {
        if request.cluster != *cluster {
            return Err(Refusal::Cluster);
        }
        if !self.is_node(stream, &request.from) {
            return Err(Refusal::Certificate);
        }
        Ok(())
    }

    /// Reloads changed certificates until the runtime shuts down.
    pub(super) async fn reload_periodically(&self) {
        if let Self::Certificates(certificates) = self {
            loop {
                tokio::time::sleep(RELOAD_INTERVAL).await;
                certificates.reload();
            }
        }
    }
}
