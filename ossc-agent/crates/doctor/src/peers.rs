//! Checks whether the configured peers answer and accept this node.
//!
//! `ossc-agent doctor` contacts each address of each of the [peers](ossc_peer) that the user lists with `--peers` (the
//! seeds), and prints one result with advice.

use std::net::SocketAddr;

use super::report::Check;
use ossc_base::error_chain;
use ossc_config::LoadSpec;
use ossc_peer::PeerConfig;
use ossc_peer::probe::{ProbeOutcome, SeedProbe, probe_seeds};

/// Checks the peers that a load would ask.
pub(super) async fn checks_for(spec: &LoadSpec) -> Vec<Check> {
    match &spec.peers {
        Some(peers) if !spec.offline => checks(peers).await,
        _ => Vec::new(),
    }
}

/// Checks each seed. An unreachable peer causes only a warning, because a download works without that peer, and the
/// peer may start later.
pub(super) async fn checks(config: &PeerConfig) -> Vec<Check> {
    match probe_seeds(config).await {
        Ok(seeds) => seeds.iter().flat_map(check_seed).collect(),
        // The probe could not be set up, normally because the keys that authenticate the nodes cannot be loaded.
        Err(error) => {
            let advice = "the agent does not start without these keys; see docs/guides/peers.md";
            vec![Check::fail("keys for peers", error_chain(&error), advice)]
        }
    }
}

/// Returns one check for each address of a seed.
fn check_seed(probe: &SeedProbe) -> Vec<Check> {
    let name = format!("peer {}", probe.seed);
    let addresses = match &probe.addresses {
        Ok(addresses) if addresses.is_empty() => return vec![unresolved(name, "it has no address")],
        Ok(addresses) => addresses,
        Err(error) => return vec![unresolved(name, &error.to_string())],
    };

    addresses.iter().map(|(address, outcome)| check_address(&name, address, outcome)).collect()
}

fn check_address(name: &str, address: &SocketAddr, outcome: &ProbeOutcome) -> Check {
    match outcome {
        ProbeOutcome::Reachable(node, time) => {
            Check::ok(name, format!("{node} at {address} answers in {} ms", time.as_millis()))
        }
        ProbeOutcome::NoBlock(node, error) => Check::warn(
            name,
            format!("{node} at {address} answers, but a block does not arrive: {error}"),
            "check that the MTU of both nodes fits the network between them; until then, blocks are read from the store",
        ),
        ProbeOutcome::NoReply(error) => Check::warn(
            name,
            format!("{address} accepts connections, but its answer does not arrive: {error}"),
            "check that the MTU of both nodes fits the network between them, and that the node is not frozen; \
             until then, blocks are read from the store",
        ),
        ProbeOutcome::Unreachable(error) => Check::warn(
            name,
            format!("no answer from {address}: {error}"),
            "allow TCP to that port, and start an agent there; until then, its blocks are read from the store",
        ),
        ProbeOutcome::Refused(error) => Check::fail(
            name,
            format!("{address} and this node do not accept each other: {error}"),
            "give both nodes the same --peers-cluster, and the same key or certificates of the same authority",
        ),
    }
}

fn unresolved(name: String, why: &str) -> Check {
    Check::warn(
        name,
        why,
        "correct --peers, or the name in DNS; until then, its blocks are read from the store",
    )
}
