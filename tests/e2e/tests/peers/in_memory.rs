//! Tests of nodes that share the blocks of a model in memory. Such blocks go from the socket straight into the files.

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, Agent, exit};
use e2e::cluster::Cluster;
use e2e::origin::shards;
use e2e::scratch::unshare_mount_namespace;

use crate::MIB;
use crate::peers::{PEER_STATS_REPORTED, origin_config};

#[test]
fn nodes_fill_each_others_memory() -> anyhow::Result<()> {
    unshare_mount_namespace()?;
    let cluster = Cluster::new(2, origin_config(), shards(2, 32 * MIB + 77))?;
    let start = |node| cluster.agent(node).arg("--in-memory").spawn();
    let agents: Vec<Agent> = cluster.nodes().map(start).collect::<anyhow::Result<_>>()?;
    for agent in &agents {
        agent.wait_for(ALL_COMPLETE)?;
    }
    let sent = cluster.origin().bytes_sent();
    ensure!(sent < cluster.origin().size() * 2, "nothing came from the other node");
    for agent in agents {
        let ended = agent.terminate()?;
        ended.expect_status(exit::OK)?;
        ended.expect_event(PEER_STATS_REPORTED, &[])?;
    }
    cluster.nodes().try_for_each(|node| cluster.verify_files(node))
}
