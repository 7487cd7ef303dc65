//! Holds the settings with which nodes share the blocks of a model.
//!
//! If many nodes download the same model, each node reads only a part from the object store. It gets the rest from its
//! peers. A node finds its peers by first contacting some known nodes, the *seeds*.
//!
//! The crate `config` fills in these settings from flags, environment variables and the configuration file.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use super::id::Name;
use ossc_base::Nic;
use ossc_http::secret::Secret;

/// Default port of a node and of a seed.
pub const DEFAULT_PORT: u16 = 7600;

/// Validated settings of the peer exchange.
#[derive(Debug, Clone)]
pub struct PeerConfig {
    /// Address on which this node serves its peers.
    pub listen: SocketAddr,
    /// Whether the node detects its own address, and ignores the IP address of `listen`.
    ///
    /// The node then uses the port of `listen` if that port is free, and otherwise another port.
    pub is_automatic: bool,
    /// The *seeds*, which are the nodes that this node contacts first, and which name all others. Each is an address or
    /// a host name with a port. This node may be among them.
    pub seeds: Vec<String>,
    /// Address at which other nodes reach this node, if it differs from `listen`. Port 0 means the listener's port.
    pub advertise: Option<SocketAddr>,
    /// Name of the cluster; nodes of other clusters are refused.
    pub cluster: Name,
    /// Name of this node. [`Self::node_name`] supplies the default.
    pub node: Option<Name>,
    /// Zone of this node; it shares blocks only with nodes of the same zone.
    pub zone: Option<Name>,
    /// This node's network speed in Gbit/s. A faster node reads a proportionally larger share of the model from the
    /// store.
    pub weight: f64,
    /// Rate limit for uploads to peers, bytes per second.
    pub serve_rate: Option<u64>,
    /// Maximum number of blocks that are sent to peers at a time.
    ///
    /// A few urgent blocks may exceed this number. A block is urgent if a process on the peer is waiting for it.
    pub serve_slots: NonZeroU32,
    /// How long a node keeps serving its peers after its own load has ended, before it exits.
    pub linger: Duration,
    /// The local network interfaces (NICs) through which this node sends and receives blocks.
    pub sources: Vec<Nic>,
    /// The manifest, which is a signed list of the hashes of all blocks. If it is set, blocks from peers must match it.
    pub manifest: Option<ManifestFiles>,
    /// How peers authenticate each other.
    pub security: Security,
    /// Settings that only tests use.
    pub test_hooks: TestHooks,
}

impl PeerConfig {
    /// The address at which other nodes reach this node, given that it listens at `own`.
    #[must_use]
    pub fn advertised(&self, own: SocketAddr) -> SocketAddr {
        match self.advertise {
            Some(address) if address.port() == 0 => SocketAddr::new(address.ip(), own.port()),
            address => address.unwrap_or(own),
        }
    }

    /// Name of this node, which listens at `address`.
    ///
    /// The default name is derived from the advertised address.
    pub(super) fn node_name(&self, address: SocketAddr) -> Name {
        if let Some(name) = &self.node {
            return name.clone();
        }

        let address = self.advertised(address);
        Name::from_host_and_port(&address.ip().to_string(), address.port())
    }
}

/// Settings for tests only. A release build has no way to set them.
#[derive(Debug, Clone, Copy, Default)]
pub struct TestHooks {
    /// When to start the load, chosen so that all nodes know each other by then.
    pub start: Option<SystemTime>,
    /// If set, a block is requested only from the node that is responsible for reading it from the store.
    pub owners_only: bool,
    /// If set, blocks are sent with wrong checksums.
    pub corrupt_checksums: bool,
}

/// How peers authenticate each other.
#[derive(Debug, Clone)]
pub enum Security {
    /// No authentication and no encryption: every host that reaches the port can read the model.
    Insecure,
    /// Mutual TLS with a private certificate authority.
    Tls(TlsFiles),
    /// Mutual TLS with an identity that is derived from the shared key in this file.
    Psk(PathBuf),
    /// Like [`Self::Psk`], but the key is given directly.
    Key(Secret),
}

/// A signed manifest and the key that verifies it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManifestFiles {
    /// The manifest.
    pub manifest: PathBuf,
    /// PEM file of the public key.
    pub public_key: PathBuf,
}

/// PEM files for mutual TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// Certificate of the cluster's authority.
    pub authority: PathBuf,
    /// This node's certificate.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}
