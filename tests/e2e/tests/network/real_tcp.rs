//! Tests of loads over TCP on a path with delay, a queue and loss.
//!
//! The other tests of distant stores have a server that sleeps, so they meet neither slow start nor retransmissions.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, exit};
use e2e::eventually::eventually;
use e2e::origin::{ModelFile, shards};
use e2e::scratch::Scratch;
use e2e::test_node::TestNode;
use oss_server::Config;
use test_network::SERVER;
use test_network::path::CongestionControl::{Bbr, Cubic};
use test_network::path::{EmulatedPath, Shape};

use crate::MIB;

/// A node whose store is at the other end of a path.
pub(crate) struct DistantNode {
    pub(crate) site: TestNode,
    pub(crate) path: EmulatedPath,
}

impl DistantNode {
    /// Moves the calling thread into the node's network namespace. The store is an OSS with this configuration.
    pub(crate) fn new(shape: Shape, config: Config, files: Vec<ModelFile>) -> anyhow::Result<Self> {
        let path = EmulatedPath::new(shape)?;
        let config = Config { listen: format!("{SERVER}:0").parse()?, ..config };
        let site = path.on_server(move || TestNode::on_disk(Scratch::directory()?, config, files))??;
        Ok(Self { site, path })
    }

    /// `ossc-agent download` of the model.
    pub(crate) fn download(&self) -> AgentCommand {
        self.site.agent().subcommand("download").arg(self.site.origin().path()).arg(self.site.model_dir())
    }
}

#[test]
fn a_lossy_path_changes_no_byte() -> anyhow::Result<()> {
    for sender in [Cubic, Bbr] {
        let shape = Shape { loss: 0.02, sender, ..Shape::new(10, 100, 20) };
        let node = DistantNode::new(shape, Config::default(), shards(3, 2 * MIB + 1))?;
        node.download().run()?.expect_status(exit::OK)?;
        node.site.verify_files()?;
        let counters = node.path.counters();
        let min_packets = node.site.origin().size() / u64::from(shape.mtu) + counters.losses;
        ensure!(counters.losses > 0 && counters.packets >= min_packets, "{sender:?}: {counters:?}");
    }
    Ok(())
}

/// The other tests and the bench rely on this. A busy machine only lengthens the times.
#[test]
fn a_path_has_its_delay_speed_and_sender_and_counts_connections() -> anyhow::Result<()> {
    const BYTES: usize = 1 << 20;
    for sender in [Cubic, Bbr] {
        let shape = Shape { sender, ..Shape::new(20, 20, 5) };
        let path = EmulatedPath::new(shape)?;
        let listener = path.on_server(|| TcpListener::bind((SERVER, 0)))??;
        let began = Instant::now();
        let mut client = TcpStream::connect(listener.local_addr()?)?;
        ensure!(began.elapsed() >= shape.rtt, "connected after {:?}", began.elapsed());
        let (mut server, _) = listener.accept()?;
        let sockets = path.on_server(|| Command::new("ss").arg("-ti").output())?.context("run ss")?;
        let sockets = String::from_utf8(sockets.stdout)?;
        ensure!(sockets.contains(sender.name()), "{sockets}");

        let idle = TcpStream::connect(listener.local_addr()?)?;
        let began = Instant::now();
        let sending = std::thread::spawn(move || server.write_all(&vec![0; BYTES]));
        ensure!(client.read_to_end(&mut Vec::new())? == BYTES && sending.join().is_ok());
        ensure!(began.elapsed() >= shape.transmission_time(BYTES as u64), "{:?}", began.elapsed());
        let counters = path.counters();
        ensure!(
            (counters.connections, counters.peak_connections, counters.losses) == (1, 2, 0),
            "{counters:?}"
        );
        drop(idle);
        eventually(|| {
            ensure!(path.counters().connections == 0, "{:?}", path.counters());
            Ok(())
        })?;
    }
    Ok(())
}
