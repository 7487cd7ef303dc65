//! Tests of the names by which nodes know each other.

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, exit};
use e2e::cluster::Cluster;
use e2e::origin::shards;
use e2e::status_client;
use oss_server::Config;

use crate::MIB;

#[test]
fn nodes_of_the_same_name_are_reported() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, Config::default(), shards(1, MIB))?;
    let start = |node| {
        let agent = cluster.agent(node).env("OSSC_PEERS_NODE", "same").option("--http", "127.0.0.1:0");
        agent.spawn()
    };
    let agents = [start(0)?, start(1)?];
    for (agent, other) in agents.iter().zip([1, 0]) {
        let other = cluster.address(other).to_string();
        let warning = agent.wait_for("node_name_taken")?;
        ensure!(warning.line().contains(&other), "{}", warning.line());
        ensure!(warning.line().contains("OSSC_PEERS_ADVERTISE"), "{}", warning.line());
        let status = status_client::status(status_client::http_address(agent)?)?;
        ensure!(status["peers"]["same_name"] == serde_json::json!([other]), "{status}");
    }
    agents.into_iter().try_for_each(|agent| agent.terminate()?.expect_status(exit::OK))
}

#[test]
fn nodes_that_listen_on_every_address_have_names_of_their_own() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, Config::default(), shards(1, MIB))?;
    for node in cluster.nodes() {
        let advertised = cluster.address(node).to_string();
        let start = cluster.agent(node).env("OSSC_PEERS_LISTEN", "0.0.0.0:0").arg("--exit-when-complete");
        let ended = start.env("OSSC_PEERS_ADVERTISE", &advertised).option("--peers-linger", "0").run()?;
        ended.expect_event("peer_exchange_started", &[&advertised.replace(['.', ':'], "-")])?;
    }
    Ok(())
}

#[test]
fn nodes_of_the_same_address_are_told_to_advertise_another() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, Config::default(), shards(1, MIB))?;
    // Both give one address as their own, as the containers of two hosts do.
    let start = |node| {
        let agent = cluster.agent(node).env("OSSC_PEERS_NODE", format!("n{node}"));
        agent
            .env("OSSC_PEERS_ADVERTISE", cluster.address(0).to_string())
            .option("--peers-linger", "0")
            .spawn()
    };
    let agents = [start(0)?, start(1)?];

    for agent in &agents {
        agent.wait_for(ALL_COMPLETE)?;
    }

    let warning = agents[0].wait_for("node_address_taken")?;
    ensure!(warning.str_field("node") == "n1", "{}", warning.line());
    ensure!(warning.line().contains("OSSC_PEERS_ADVERTISE"), "{}", warning.line());
    agents.into_iter().try_for_each(|agent| agent.terminate()?.expect_status(exit::OK))
}
