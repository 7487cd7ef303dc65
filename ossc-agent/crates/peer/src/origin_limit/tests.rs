//! Tests of the cluster's limit for reads from the origin, and of its measurements.

use super::*;

const WANTED: u32 = 1000;
const MB: f64 = 1e6;

/// Two nodes that hear each other at once.
struct Pair {
    nodes: [OriginLimit; 2],
    now: Instant,
}

impl Pair {
    /// The controllers begin with 32 reads, and then want far more.
    fn new() -> Self {
        let now = Instant::now();
        let mut pair = Self { nodes: [(); 2].map(|()| OriginLimit::new(now)), now };
        pair.exchange();
        assert_eq!(pair.nodes[0].own_reads(32), 16);
        pair.nodes[0].on_load(OriginLoad { reads: 16.0, rate: 16.0 * MB }, 32, now);
        pair.exchange();
        pair
    }

    fn exchange(&mut self) {
        let reports = self.nodes.each_ref().map(OriginLimit::report);
        for (node, other) in self.nodes.iter_mut().zip(reports.into_iter().rev()) {
            node.set_peers(1.0, std::iter::once((1.0, other)), self.now);
        }
    }

    fn reads(&self) -> u32 {
        self.nodes.iter().map(|node| node.own_reads(WANTED)).sum()
    }

    /// Runs on one path with these speeds of a connection and of the path. Returns the fewest and the most reads.
    fn run(&mut self, seconds: u32, connection: f64, path: f64) -> (u32, u32) {
        let (mut least, mut most) = (u32::MAX, 0);
        for _ in 0..seconds * 10 {
            self.now += MEASURE_INTERVAL;
            let all = self.reads();
            (least, most) = (least.min(all), most.max(all));
            for node in &mut self.nodes {
                let reads = f64::from(node.own_reads(WANTED));
                node.on_load(
                    OriginLoad { reads, rate: reads * connection.min(path / f64::from(all)) },
                    WANTED,
                    self.now,
                );
            }
            self.exchange();
        }
        (least, most)
    }
}

#[test]
fn the_limit_stays_near_what_the_path_needs_and_follows_it() {
    let mut pair = Pair::new();
    // The path becomes faster, and then each connection slower.
    for (connection, path, needed) in
        [(MB, 50.0 * MB, 50), (MB, 100.0 * MB, 100), (MB / 4.0, 100.0 * MB, 400)]
    {
        pair.run(30, connection, path);
        let (least, most) = pair.run(300, connection, path);
        assert!(least >= needed && most <= 4 * needed, "{least} to {most} reads where {needed} are needed");
    }
}

#[test]
fn noise_on_a_crowded_path_adds_no_reads() {
    let mut pair = Pair::new();
    pair.run(30, MB, MB);
    let before = pair.reads();

    // The path seems faster for a while, because slow reads report their bytes in bursts.
    for path in [MB, MB * 1.4].repeat(10) {
        assert_eq!(pair.run(20, MB, path), (before, before));
    }
}

#[test]
fn one_throttled_node_reduces_the_reads_of_all_once() {
    let mut pair = Pair::new();
    pair.run(3, MB, 50.0 * MB);
    let before = pair.nodes[1].own_reads(WANTED);
    for node in [0, 0, 1] {
        pair.nodes[node].on_throttled(WANTED, pair.now);
        pair.exchange();
    }
    let after = pair.nodes[1].own_reads(WANTED);
    assert!(after.abs_diff(before * 3 / 4) <= 1, "{before}, then {after}");
    assert_eq!(pair.run(5, MB, 50.0 * MB), (2 * after, 2 * after));
}

#[test]
fn a_node_without_loading_peers_has_no_limit() {
    let mut pair = Pair::new();
    pair.nodes[0].set_peers(1.0, std::iter::empty(), pair.now);
    pair.nodes[0].on_throttled(WANTED, pair.now);
    assert_eq!((pair.nodes[0].own_reads(WANTED), pair.nodes[0].report().limit), (WANTED, None));
}

#[test]
fn reports_survive_their_header() {
    for report in [OriginReport::default(), Pair::new().nodes[0].report()] {
        assert_eq!(OriginReport::from_header(&report.to_header()), Some(report));
    }
    for text in ["", "1", "NaN 1", "1 inf", "-1 1", "1 2 3", "1 2 3 -4 5 6 7 true"] {
        assert_eq!(OriginReport::from_header(text), None, "{text}");
    }
}

#[test]
fn the_meter_leaves_out_the_time_before_the_first_byte() {
    let (mut meter, begin) = (OriginMeter::default(), Instant::now());
    let measure = |tick: u32| {
        let load =
            meter.measure(u64::from(tick.saturating_sub(4)) * 1_000_000, 4, begin + MEASURE_INTERVAL * tick);
        format!("{:.1} {:.1}", load.reads, load.rate / MB)
    };
    let loads: Vec<_> = (0..10).map(measure).collect();
    assert_eq!(loads[7..], ["0.0 0.0", "4.0 10.0", "4.0 10.0"]);
}
