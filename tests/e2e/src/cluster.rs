//! Test cluster of several nodes on one machine. The nodes load the same model from one bucket and share its blocks.
//! Each has its own model directory, state directory and address.
//!
//! The tests start an agent for each node. Each cluster reserves a part of the loopback network, so that tests need no
//! free port and do not interfere with each other.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;

use anyhow::{Context, bail};
use oss_server::Config;

use crate::agent::AgentCommand;
use crate::origin::{ModelFile, Origin};
use crate::scratch::{FileSystem, Scratch};

/// Size of the file system, which holds the copies of all nodes. The image is sparse.
const FILE_SYSTEM_BYTES: u64 = 4 << 30;
/// Port on which agents serve their peers.
const PORT: u16 = 7600;
/// Last byte of the address on which a cluster listens, so that no other process takes its network.
const RESERVATION_HOST: u8 = 254;

/// Directories and bucket of one test.
#[derive(Debug)]
pub struct Cluster {
    disk: Scratch,
    state_dirs: Vec<Scratch>,
    origin: Origin,
    network: [u8; 2],
    _reservation: TcpListener,
}

impl Cluster {
    /// Creates a cluster of `nodes` nodes, and starts a server with this configuration.
    pub fn new(nodes: u8, config: Config, files: Vec<ModelFile>) -> anyhow::Result<Self> {
        let disk = Scratch::mounted(FileSystem::Ext4, FILE_SYSTEM_BYTES)?;
        let origin = Origin::start(config, files)?;
        let state_dirs = (0..nodes).map(|_| Scratch::directory()).collect::<anyhow::Result<_>>()?;
        let (network, _reservation) = reserve_network()?;
        let cluster = Self { disk, state_dirs, origin, network, _reservation };

        for node in 0..nodes {
            let directory = cluster.model_dir(node);
            std::fs::create_dir(&directory).with_context(|| format!("make {}", directory.display()))?;
        }

        Ok(cluster)
    }

    /// The bucket.
    #[must_use]
    pub fn origin(&self) -> &Origin {
        &self.origin
    }

    /// The numbers of the nodes.
    pub fn nodes(&self) -> impl Iterator<Item = u8> + use<> {
        0..u8::try_from(self.state_dirs.len()).unwrap_or(u8::MAX)
    }

    /// The model directory of a node.
    #[must_use]
    pub fn model_dir(&self, node: u8) -> PathBuf {
        self.disk.path().join(format!("node-{node}"))
    }

    /// The address on which a node serves its peers.
    #[must_use]
    pub fn address(&self, node: u8) -> SocketAddr {
        let [a, b] = self.network;
        SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, a, b, node + 1)), PORT)
    }

    /// The agent of a node. It knows all nodes as peers and does not authenticate them.
    #[must_use]
    pub fn agent(&self, node: u8) -> AgentCommand {
        self.agent_with_peers(node).arg("--insecure-peers")
    }

    /// The agent of a node, without settings for the authentication of peers.
    #[must_use]
    pub fn agent_with_peers(&self, node: u8) -> AgentCommand {
        let seeds: Vec<_> = self.nodes().map(|node| self.address(node).to_string()).collect();
        self.agent_without_peers(node)
            .env("OSSC_PEERS_LISTEN", self.address(node).to_string())
            .env("OSSC_PEERS", seeds.join(","))
    }

    /// The agent of a node that does not share blocks.
    #[must_use]
    pub fn agent_without_peers(&self, node: u8) -> AgentCommand {
        let state = self.state_dirs.get(usize::from(node)).map_or(self.disk.path(), Scratch::path);
        AgentCommand::new(state).envs(self.origin.environment()).env("MODEL_DIR", self.model_dir(node))
    }

    /// Compares every byte of every file of a node.
    pub fn verify_files(&self, node: u8) -> anyhow::Result<()> {
        for (file, target) in self.origin.files().iter().zip(self.origin.targets(&self.model_dir(node))) {
            target.verify_file(file.size).with_context(|| format!("node {node}"))?;
        }
        Ok(())
    }
}

/// Reserves a loopback network for as long as the socket is open. Returns the second and third byte of its addresses.
fn reserve_network() -> anyhow::Result<([u8; 2], TcpListener)> {
    // Other programs use 127.0, and the servers of other tests 127.1 and those from 127.100 on. The choice is random,
    // because processes of the last cluster may still be exiting.
    for _ in 0..100 {
        let second = fastrand::u8(2..100);
        let third = fastrand::u8(..);
        let address = Ipv4Addr::new(127, second, third, RESERVATION_HOST);
        if let Ok(reservation) = TcpListener::bind((address, PORT)) {
            return Ok(([second, third], reservation));
        }
    }

    bail!("port {PORT} is in use on all loopback addresses")
}
