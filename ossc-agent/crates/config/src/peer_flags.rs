//! The settings for sharing a download with other nodes, as users write them.
//!
//! [Peers](ossc_peer) can fetch a model's blocks from each other instead of from the object store. These settings are a
//! part of `Flags`. The module `peers` checks them, and turns them into the configuration of a node.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;

use serde::Deserialize;

use super::layer::settings;
use super::values::{seeds, size, switch};
use ossc_base::ByteSize;

settings! {
/// Settings for sharing blocks: flags, and the section `peers` of the JSON file.
#[derive(Debug, Clone, Default, clap::Args, Deserialize)]
#[serde(default, expecting = "an object in braces")]
pub struct PeerFlags {
    /// Share blocks with other nodes, and serve them at this address; the variable OSSC_PEERS_KEY needs no address [JSON: peers.listen]
    #[arg(long, value_name = "IP:PORT")]
    #[serde(rename = "listen")]
    pub peers_listen: Option<SocketAddr>,

    /// Addresses of other nodes, HOST or HOST:PORT, comma-separated; a name may have many addresses, and this node may be among
    /// them [JSON: peers.seeds]
    #[arg(id = "peers_seeds", long = "peers", value_name = "HOST:PORT")]
    #[serde(deserialize_with = "seeds")]
    pub seeds: Vec<String>,

    /// Address at which other nodes reach this one, if it differs from --peers-listen; IP alone means the port on
    /// which it listens [JSON: peers.advertise]
    #[arg(long, value_name = "IP:PORT")]
    #[serde(rename = "advertise")]
    pub peers_advertise: Option<String>,

    /// Name of the cluster; nodes of other clusters are refused [JSON: peers.cluster] [default: ossc]
    #[arg(long, value_name = "NAME")]
    #[serde(rename = "cluster")]
    pub peers_cluster: Option<String>,

    /// Unique name of this node [JSON: peers.node] [default: from its address]
    #[arg(long, value_name = "NAME")]
    #[serde(rename = "node")]
    pub peers_node: Option<String>,

    /// Zone of this node; it shares blocks only with nodes of the same zone, and each zone reads the store once [JSON:
    /// peers.zone]
    #[arg(long, value_name = "NAME")]
    #[serde(rename = "zone")]
    pub peers_zone: Option<String>,

    /// Speed of this node's network in Gbit/s; the node reads a proportional share of the model from the store. Set it on all
    /// nodes or on none [JSON: peers.gbps] [default: 1]
    #[arg(long, value_name = "N")]
    #[serde(rename = "gbps")]
    pub peers_gbps: Option<f64>,

    /// Rate limit for uploads to other nodes in bytes per second, such as 500M [JSON: peers.serveRate]
    #[arg(long, value_name = "SIZE")]
    #[serde(rename = "serveRate", deserialize_with = "size")]
    pub peers_serve_rate: Option<ByteSize>,

    /// Upload slots: the maximum number of blocks sent to other nodes at a time. A few more are reserved for blocks that readers wait
    /// for [JSON: peers.serveSlots] [default: 16, or a third of the CPUs if that is more]
    #[arg(long, value_name = "N")]
    #[serde(rename = "serveSlots")]
    pub peers_serve_slots: Option<NonZeroU32>,

    /// With --exit-when-complete: how long to serve other nodes after the load is complete [JSON: peers.lingerSec]
    /// [default: 600]
    #[arg(long = "peers-linger", value_name = "SECONDS")]
    #[serde(rename = "lingerSec")]
    pub peers_linger_sec: Option<u32>,

    /// Signed manifest that blocks of other nodes must match, created by `ossc-agent manifest create` [JSON:
    /// peers.manifest]
    #[arg(long, value_name = "FILE")]
    #[serde(rename = "manifest")]
    pub peers_manifest: Option<PathBuf>,

    /// PEM file of the public key for the manifest's signature [JSON: peers.manifestKey]
    #[arg(long, value_name = "FILE")]
    #[serde(rename = "manifestKey")]
    pub peers_manifest_key: Option<PathBuf>,

    /// PEM file of the certificate authority that issued the certificates of all nodes [JSON: peers.ca]
    #[arg(long, value_name = "FILE")]
    #[serde(rename = "ca")]
    pub peers_ca: Option<PathBuf>,

    /// PEM file of this node's certificate [JSON: peers.cert]
    #[arg(long, value_name = "FILE")]
    #[serde(rename = "cert")]
    pub peers_cert: Option<PathBuf>,

    /// PEM file of this node's private key [JSON: peers.key]
    #[arg(long, value_name = "FILE")]
    #[serde(rename = "key")]
    pub peers_key: Option<PathBuf>,

    /// File with a key that all nodes share, instead of certificates. It authenticates the nodes and encrypts their
    /// traffic [JSON: peers.pskFile]
    #[arg(long, value_name = "FILE")]
    #[serde(rename = "pskFile")]
    pub peers_psk_file: Option<PathBuf>,

    /// Share blocks without authentication or encryption, with anyone who can reach the port
    #[arg(long = "insecure-peers")]
    #[serde(deserialize_with = "switch")]
    pub insecure: bool,
}
}
