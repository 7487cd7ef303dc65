//! Tests of a simulated cluster's concurrency, over one path and over one for each node.

use std::time::Duration;

use crate::cluster::{Links, Simulation, SimulationConfig};
use ossc_base::BlockSize;

/// A path to the origin: its latency in milliseconds, and the MB/s of a connection and of the whole path.
type Path = (u64, u32, u32);

/// Nodes with links of 10 Gbit/s, and a model for which their paths need `seconds`.
fn cluster(
    nodes: u32,
    has_own_paths: bool,
    (latency, connection, path): Path,
    seconds: u32,
) -> SimulationConfig {
    let block_size = BlockSize::MIN_AUTOMATIC;
    let time = |speed: u32| Duration::from_micros(block_size.bytes()) / speed;
    let links = Links {
        up: time(1250),
        down: time(1250),
        origin: time(path),
        first_byte: Duration::from_millis(latency),
        connection: time(connection),
        ..SimulationConfig::default().links
    };
    let bytes = u64::from(seconds * path * if has_own_paths { nodes } else { 1 }) * 1_000_000;
    let blocks = u32::try_from(bytes / block_size.bytes()).unwrap();
    let nodes = nodes as usize;
    SimulationConfig {
        nodes,
        blocks,
        block_size,
        links,
        has_own_paths,
        warm: true,
        ..SimulationConfig::default()
    }
}

fn slowest(sim: &Simulation) -> f64 {
    sim.took().into_iter().max().unwrap().as_secs_f64()
}

/// Runs a cluster. Checks that it reads the model once, and that it takes at most `most` times as long as one node.
fn check(config: &SimulationConfig, most: f64) -> Simulation {
    let alone = Simulation::run(SimulationConfig { nodes: 1, ..config.clone() });
    let sim = Simulation::run(config.clone());
    let (all, one, reads) = (slowest(&sim), slowest(&alone), sim.origin_reads());
    let (peak, peak_alone) = (sim.peak_transfers(), alone.peak_transfers());
    println!("{} nodes: {all:.1} s with {peak} connections; one: {one:.1} s with {peak_alone}", config.nodes);
    assert!(all <= one * most, "{all} s against {one} s: {config:?}");
    assert!(reads <= config.blocks + config.blocks / 50, "{reads} reads: {config:?}");
    sim
}

#[test]
fn nodes_on_one_path_take_no_longer_than_one() {
    for (nodes, path) in [(2, (100, 2, 100)), (4, (100, 9, 150)), (8, (30, 20, 50)), (3, (1, 100, 100))] {
        check(&cluster(nodes, false, path, 20), 1.1);
    }
}

#[test]
fn nodes_with_a_path_each_divide_the_time() {
    for (nodes, path) in [(4, (30, 20, 20)), (4, (100, 2, 20)), (8, (100, 2, 10)), (2, (200, 1, 100))] {
        check(&cluster(nodes, true, path, 20), 1.4 / f64::from(nodes));
    }
}

#[test]
fn nodes_on_one_path_do_not_outbid_each_other() {
    // 20 connections fill the path, and the controllers have time for many probes.
    let sim = check(&cluster(8, false, (100, 1, 20), 90), 1.05);
    assert!(sim.peak_transfers() <= 6 * 20, "{} connections", sim.peak_transfers());
}

#[test]
fn nodes_that_join_a_full_path_adopt_its_limit() {
    let config = SimulationConfig {
        spread: Duration::from_secs(30),
        warm: false,
        ..cluster(8, false, (100, 1, 20), 60)
    };
    let alone = Simulation::run(SimulationConfig { nodes: 1, ..config.clone() }).peak_transfers();
    let all = Simulation::run(config).peak_transfers();
    println!("{all} connections; one node: {alone}");
    assert!(all <= 4 * alone, "{all} connections, and {alone} of one node");
}

#[test]
fn nodes_back_off_together() {
    // The origin allows half of the connections that would fill the paths.
    let config = SimulationConfig { max_transfers: Some(40), ..cluster(8, true, (100, 2, 20), 15) };
    let sim = check(&config, 0.5);
    println!("{} throttled", sim.throttled());
    assert!((1..config.blocks / 10).contains(&sim.throttled()), "{} of {}", sim.throttled(), config.blocks);
}
