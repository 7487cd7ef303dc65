//! Tests of a late node's fallback, in a model of its sources and its link.

use super::*;
use crate::origin_limit::MEASURE_INTERVAL;
use ossc_base::{BlockIndex, FileId};

const MODEL_BYTES: u64 = 300_000;

/// Bytes per interval that the peers, the store and the node's own link allow, by the number of the interval.
type Limits = fn(u64) -> [u64; 3];

/// The intervals of a load, and the bytes from the store. In each interval, the node waits `run_delay` for a processor.
fn load(limits: Limits, run_delay: Duration) -> (u64, u64) {
    let (mut fallback, block) = (OriginFallback::new(1), (FileId(0), BlockIndex(0)));
    let mut sample = Sample {
        at: Instant::now(),
        origin_bytes: 0,
        peer_bytes: 0,
        missing_bytes: MODEL_BYTES,
        run_delay: Duration::ZERO,
        waits_for_holder: true,
        loading_nodes: 1,
        origin_peak: None,
    };
    let is_complete = |interval: &u64| {
        let [peers, store, link] = limits(*interval);
        // On a full link, the store has four of five connections.
        let origin = if fallback.has_budget() { store.min(link - peers.min(link / 5)) } else { 0 };
        fallback.insert(block, origin);
        fallback.remove(block);
        sample.at += MEASURE_INTERVAL;
        sample.run_delay += run_delay;
        sample.origin_bytes += origin;
        sample.peer_bytes += peers.min(link - origin);
        sample.missing_bytes = MODEL_BYTES.saturating_sub(sample.origin_bytes + sample.peer_bytes);
        fallback.measure(sample);
        sample.missing_bytes == 0
    };
    ((1..100_000).find(is_complete).unwrap(), sample.origin_bytes)
}

#[test]
fn a_node_beside_slow_peers_is_no_later_than_alone() {
    let cases: [(&str, Limits); 7] = [
        ("nothing arrives", |_| [0, 1000, 1000]),
        ("a low cap", |_| [200, 1000, 5000]),
        ("half of the link", |_| [500, 1000, 1000]),
        ("a little slower", |_| [850, 1000, 1000]),
        ("the peers go on from their disks", |at| [if at < 100 { 1000 } else { 100 }, 1000, 1000]),
        ("the peers hang", |at| [if at < 100 { 1000 } else { 0 }, 1000, 1000]),
        ("the store pauses", |at| [200, if (50..58).contains(&at) { 0 } else { 1000 }, 1000]),
    ];
    for (case, limits) in cases {
        let (intervals, _) = load(limits, Duration::ZERO);
        assert!(intervals <= MODEL_BYTES / 1000 * 11 / 10, "{case}: {intervals}");
    }
}

#[test]
fn a_node_beside_fast_peers_reads_little_from_the_store() {
    let cases: [(&str, Limits, u64); 7] = [
        ("the link is the limit", |_| [5000, 5000, 1000], 3),
        ("the store is as fast", |_| [1000, 1000, 5000], 3),
        ("the store is slower", |_| [1000, 300, 5000], 3),
        ("an outage", |_| [1000, 0, 5000], 0),
        ("a short load", |_| [20_000, 90_000, 90_000], 0),
        ("the node's disk throttles it", |at| [5000, 5000, if at < 100 { 1000 } else { 200 }], 5),
        ("the peers begin slowly", |at| [if at < 5 { 100 } else { 1000 }, 1000, 1000], 6),
    ];
    for (case, limits, percent) in cases {
        let (_, bytes) = load(limits, Duration::ZERO);
        assert!(bytes <= MODEL_BYTES * percent / 100, "{case}: {bytes}");
    }
}

#[test]
fn a_node_that_lacks_processors_needs_a_clearer_gain() {
    let percent = |limits: Limits, divisor| load(limits, MEASURE_INTERVAL / divisor).1 * 100 / MODEL_BYTES;
    assert!(percent(|_| [200, 1000, 1000], 10) > 70);
    assert!(percent(|_| [800, 1000, 1000], 10) <= 3);
    assert!(percent(|_| [200, 1000, 1000], 2) <= 5);
    assert!(percent(|_| [20, 1000, 1000], 2) > 90);
}
