//! Tests of the scheduler in a simulated cluster. They check how much all nodes together read from the origin, and
//! that the cluster recovers from failures. Links and clocks are simulated, and speeds are compared only with each
//! other, in simulated time.

use std::time::Duration;

use crate::cluster::{Links, Simulation, SimulationConfig};

const NODES: usize = 12;
const BLOCKS: u32 = 1200;

/// Average duration of a load.
fn mean(sim: &Simulation) -> Duration {
    let took = sim.took();
    took.iter().sum::<Duration>() / u32::try_from(took.len()).unwrap()
}

fn setup() -> SimulationConfig {
    SimulationConfig { nodes: NODES, blocks: BLOCKS, ..SimulationConfig::default() }
}

/// Reads from the origin, in percent of one model.
fn percent(sim: &Simulation) -> u64 {
    u64::from(sim.origin_reads()) * 100 / u64::from(BLOCKS)
}

#[test]
fn nodes_that_start_together_read_the_origin_once_and_take_no_longer_than_one_slow() {
    let alone = Simulation::run(SimulationConfig { nodes: 1, ..setup() });
    assert_eq!(alone.origin_reads(), BLOCKS);
    let sim = Simulation::run(setup());
    assert!(percent(&sim) <= 102, "{} %", percent(&sim));
    let (mean, one) = (mean(&sim), mean(&alone));
    assert!(mean <= one.mul_f64(1.25), "{mean:?} against {one:?}");
}

#[test]
fn nodes_that_join_one_by_one_read_little_more_slow() {
    let sim = Simulation::run(SimulationConfig { spread: Duration::from_secs(4), ..setup() });
    assert!(percent(&sim) <= 110, "{} %", percent(&sim));
}

#[test]
fn deaths_in_the_middle_cost_little_and_stop_nobody_slow() {
    let deaths = vec![(2, Duration::from_secs(2)), (7, Duration::from_secs(2))];
    let sim = Simulation::run(SimulationConfig { deaths, ..setup() });
    assert!(percent(&sim) <= 110, "{} %", percent(&sim));
    assert_eq!(sim.finished(), NODES - 2);
}

#[test]
fn node_that_sends_corrupt_blocks_is_quarantined_slow() {
    let sim = Simulation::run(SimulationConfig { corrupt_node: Some(3), ..setup() });
    assert!(percent(&sim) <= 120, "{} %", percent(&sim));
    assert_eq!(sim.finished(), NODES);
}

#[test]
fn a_slow_node_does_not_slow_the_others_slow() {
    let even = Simulation::run(setup());
    let sim = Simulation::run(SimulationConfig { slow: Some((NODES, 4)), ..setup() });
    assert!(percent(&sim) <= 105, "{} %", percent(&sim));
    let (others, before) = (mean(&sim), mean(&even));
    assert!(others <= before.mul_f64(1.1), "{others:?} against {before:?}");
}

#[test]
fn a_late_node_takes_everything_from_the_others_slow() {
    let sim = Simulation::run(SimulationConfig { late: Some((5, Duration::from_secs(60))), ..setup() });
    assert!(percent(&sim) <= 102, "{} %", percent(&sim));
    assert_eq!(sim.finished(), NODES);
}

#[test]
fn partitioned_nodes_read_everything_from_the_origin_slow() {
    let sim = Simulation::run(SimulationConfig { nodes: 3, partitioned: true, ..setup() });
    assert_eq!(sim.origin_reads(), 3 * BLOCKS);
    assert_eq!(sim.finished(), 3);
}

#[test]
fn scattered_reads_do_not_deadlock_slow() {
    // Every node reads the model from another position, so each waits for blocks that others own.
    let sim = Simulation::run(SimulationConfig { scattered: true, ..setup() });
    assert!(percent(&sim) <= 105, "{} %", percent(&sim));
    assert_eq!(sim.finished(), NODES);
}

#[test]
fn slow_links_do_not_cause_origin_fallback_slow() {
    // Blocks of 2 MiB at 100 Mbit/s, fifty for each node: blocks that all nodes wait for take seconds, and no node
    // may fall back to the origin.
    let each = Duration::from_millis(168);
    let links = Links { up: each, down: each, origin: each / 2, ..SimulationConfig::default().links };
    let slow = SimulationConfig { nodes: 8, blocks: 400, links, ..setup() };
    let alone = Simulation::run(SimulationConfig { nodes: 1, ..slow.clone() });
    let sim = Simulation::run(slow);
    // The first node reads a block of another owner before it knows the others.
    assert!(sim.origin_reads() <= 402, "{} of 400", sim.origin_reads());
    let (mean, one) = (mean(&sim), mean(&alone));
    assert!(mean <= one.mul_f64(1.15), "{mean:?} against {one:?}");
}

#[test]
fn stale_announcements_do_not_delay_the_load_slow() {
    // With so many nodes, polling all of them takes longer than an owner trusts an announcement.
    let many = SimulationConfig { nodes: 48, blocks: 2400, warm: true, ..setup() };
    let alone = Simulation::run(SimulationConfig { nodes: 1, ..many.clone() });
    let sim = Simulation::run(many);
    assert!(sim.origin_reads() <= 2410, "{} of 2400", sim.origin_reads());
    let (mean, one) = (mean(&sim), mean(&alone));
    assert!(mean <= one.mul_f64(1.25), "{mean:?} against {one:?}");
}

#[test]
fn first_blocks_of_a_load_arrive_early_slow() {
    // Blocks that nodes read from the origin at the same time also arrive at the same time: at the start, these are
    // few.
    let each = Duration::from_millis(33);
    let (down, first_byte) = (each * 3 / 2, each / 33);
    let links = Links {
        up: each,
        down,
        origin: each,
        connection: each,
        first_byte,
        ..SimulationConfig::default().links
    };
    let many = SimulationConfig { nodes: 48, blocks: 1600, warm: true, links, ..setup() };
    let (sim, alone) =
        (Simulation::run(many.clone()), Simulation::run(SimulationConfig { nodes: 1, ..many }));
    assert_eq!((sim.finished(), alone.finished()), (48, 1), "what never comes has no time");
    let (first, all) = (sim.read_until(16).into_iter().max().unwrap(), mean(&alone));
    assert!(first < all / 25, "{first:?} of {all:?}");
}
