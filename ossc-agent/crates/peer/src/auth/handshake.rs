//! The TLS handshake between two nodes, with certificates or with a shared key.
//!
//! Each node connects to all others within its first second, so a handshake is as cheap as TLS 1.3 allows. It uses
//! X25519 alone. No session is resumed, because all nodes have the same server name, and a ticket would mostly be
//! offered to a node that has not issued it.

use std::io;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::kx_group::X25519;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};
use tokio::net::TcpStream;

use ossc_http::TlsStream;

pub(super) const VERSIONS: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider { kx_groups: vec![X25519], ..ossc_http::tls::provider() })
}

/// The TLS configurations of this node, for outgoing and for incoming connections.
#[derive(Clone)]
pub(crate) struct Handshakes {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

impl Handshakes {
    pub(super) fn new(mut client: ClientConfig, mut server: ServerConfig) -> Self {
        client.resumption = Resumption::disabled();
        // The name would cross the network unencrypted, and selects nothing.
        client.enable_sni = false;
        server.send_tls13_tickets = 0;
        Self { client: Arc::new(client), server: Arc::new(server) }
    }

    /// Performs the handshake as the client. If the server has a certificate, it must contain `name`.
    pub(super) async fn connect(&self, name: &str, socket: TcpStream) -> io::Result<TlsStream> {
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        TlsStream::connect(Arc::clone(&self.client), name, socket).await
    }

    /// Performs the handshake as the server.
    pub(super) async fn accept(&self, socket: TcpStream) -> io::Result<TlsStream> {
        TlsStream::accept(Arc::clone(&self.server), socket).await
    }
}
