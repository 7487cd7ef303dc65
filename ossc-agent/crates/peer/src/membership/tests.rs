//! Tests of how nodes find each other, with real sockets and without a model.

use std::net::{SocketAddr, TcpListener};
use std::time::{Duration, Instant};

use crate::tests::config;
use crate::{PeerConfig, Peers};
use ossc_base::lock;

const ANY_PORT: &str = "127.0.0.1:0";
const TIMEOUT: Duration = Duration::from_secs(60);

fn start_at(listen: SocketAddr, seeds: &[SocketAddr]) -> Peers {
    let seeds = seeds.iter().map(ToString::to_string).collect();
    Peers::seed(&PeerConfig { listen, seeds, ..config() }, &[], Vec::new()).unwrap()
}

fn start(seeds: &[SocketAddr]) -> Peers {
    start_at(ANY_PORT.parse().unwrap(), seeds)
}

/// Whether `node` counts `other` as a live member that is no longer new.
fn knows(node: &Peers, other: &Peers) -> bool {
    node.inner.scheduler().nodes.is_settled(&other.inner.me, Instant::now())
}

fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn wait_until_all_know_each_other(nodes: &[&Peers]) {
    let knows_all = |node: &&Peers| nodes.iter().all(|other| knows(node, other));
    wait_until("all nodes know each other", || nodes.iter().all(knows_all));
}

#[test]
fn nodes_with_one_seed_find_each_other_and_a_late_node() {
    let first = start(&[]);
    let seeds = [first.inner.address];
    let mut nodes: Vec<_> = (0..12).map(|_| start(&seeds)).chain([first]).collect();
    wait_until_all_know_each_other(&nodes.iter().collect::<Vec<_>>());

    nodes.push(start(&[nodes[0].inner.address]));
    wait_until_all_know_each_other(&nodes.iter().collect::<Vec<_>>());
}

#[test]
fn two_groups_that_formed_apart_become_one() {
    let [left, right] = [start(&[]), start(&[])];
    let [left_member, right_member] = [&left, &right].map(|seed| start(&[seed.inner.address]));
    wait_until_all_know_each_other(&[&left, &left_member]);
    wait_until_all_know_each_other(&[&right, &right_member]);

    // This is what a seed's name does when it begins to resolve to a node of the other group.
    lock(&left.inner.members).add([right.inner.address]);
    wait_until_all_know_each_other(&[&left, &left_member, &right, &right_member]);
}

#[test]
fn a_node_that_restarts_is_found_although_its_seed_is_gone() {
    let seed = start(&[]);
    let seeds = [seed.inner.address];
    // No other test takes a port of this address while the node is down.
    let address = TcpListener::bind("127.0.0.77:0").unwrap().local_addr().unwrap();
    let [stayer, leaver] = [start(&seeds), start_at(address, &seeds)];
    wait_until_all_know_each_other(&[&seed, &stayer, &leaver]);

    seed.shutdown();
    leaver.shutdown();
    wait_until("both count as gone", || !knows(&stayer, &seed) && !knows(&stayer, &leaver));
    wait_until("neither is named", || lock(&stayer.inner.members).for_new_node().is_empty());

    let restarted = start_at(address, &seeds);
    wait_until_all_know_each_other(&[&stayer, &restarted]);
}
