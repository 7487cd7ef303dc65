//! Tries every short sequence of events on the parts of `ossc-flow`.
//!
//! Time passes in steps, and all amounts are small numbers of them, so the sequences cover each order of the events.

use std::time::{Duration, Instant};

use ossc_base::Backoff;
use ossc_flow::{CircuitBreaker, ConcurrencyLimit, ConnectionController, TokenBucket};

const STEP: Duration = Duration::from_secs(1);

/// Calls `check` with every sequence of `length` of these events.
fn for_all_sequences<E: Copy>(events: &[E], length: usize, check: &mut impl FnMut(&[E])) {
    let mut places = vec![0; length];
    loop {
        check(&places.iter().map(|place| events[*place]).collect::<Vec<_>>());
        let Some(next) = places.iter().rposition(|place| place + 1 < events.len()) else { return };
        places[next] += 1;
        places[next + 1..].fill(0);
    }
}

/// In no period, more is sent than its length and the capacity allow, and nothing waits longer than that needs.
#[test]
fn a_token_bucket_keeps_the_rate_and_wastes_none() {
    let pauses_and_amounts: Vec<(u32, u32)> =
        (0..3).flat_map(|pause| (0..4).map(move |amount| (pause, amount))).collect();
    let capacity = 2 * STEP;
    for_all_sequences(&pauses_and_amounts, 4, &mut |requests| {
        let mut now = Instant::now();
        let (mut waiting, mut trying) = (TokenBucket::new(capacity, now), TokenBucket::new(capacity, now));
        let (mut begun, mut taken) = (Vec::new(), Vec::new());
        // The most that may be taken at a moment.
        let free = |earlier: &[(Instant, Duration)], now: Instant| {
            let since = |(first, (at, _)): (usize, &(Instant, Duration))| {
                let used: Duration = earlier[first..].iter().map(|(_, amount)| *amount).sum();
                (now - *at + capacity).checked_sub(used)
            };
            earlier
                .iter()
                .enumerate()
                .map(since)
                .min()
                .unwrap_or(Some(capacity))
                .map(|free| free.min(capacity))
        };
        for (pause, amount) in requests {
            now += *pause * STEP;
            let amount = *amount * STEP;
            let at = now + waiting.reserve(amount, now);
            let left = free(&begun, at);
            assert!(left.is_some() && (at == now || left == Some(Duration::ZERO)), "{requests:?}: {left:?}");
            begun.push((at, amount));
            let may_take = free(&taken, now).is_some_and(|free| amount <= free);
            assert_eq!(trying.try_acquire(amount, now), may_take, "{requests:?}");
            if may_take {
                taken.push((now, amount));
            }
        }
    });
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Answer {
    Failure,
    TooSlow,
    Reply,
    Success,
}

/// A target that fails is left alone, one that works is used at once, and none is left alone for ever.
#[test]
fn a_circuit_breaker_never_stays_open() {
    use Answer::{Failure, Reply, Success, TooSlow};
    let longest = 4 * STEP;
    let answers = [Failure, TooSlow, Reply, Success].map(|answer| [0, 1, 3].map(|pause| (pause, answer)));
    for_all_sequences(answers.as_flattened(), 4, &mut |sequence| {
        let (mut breaker, mut now) = (CircuitBreaker::new(Backoff::new(STEP, longest), 2), Instant::now());
        let mut failures_since_success = 0;
        for (pause, answer) in sequence {
            now += *pause * STEP;
            match answer {
                Failure => breaker.on_failure(now),
                TooSlow => breaker.on_slow(now),
                Reply => breaker.on_reply(),
                Success => breaker.on_success(),
            }
            match answer {
                Failure | TooSlow => failures_since_success += 1,
                Success => failures_since_success = 0,
                Reply => {}
            }
            let (is_closed, is_down) = (breaker.is_closed(now), breaker.has_reached_max_failures());
            assert!(!is_closed || !matches!(answer, Failure | TooSlow), "{sequence:?}");
            assert!(is_closed && !is_down || *answer != Success, "{sequence:?}");
            assert!(!is_down || failures_since_success >= 2, "{sequence:?}");
            assert!(breaker.is_closed(now + longest), "{sequence:?}");
        }
    });
}

/// Whatever is measured, a load has at least one connection, and no more than it may have.
#[test]
fn a_concurrency_limit_stays_within_its_bounds() {
    // Received steps of throughput and the latency; `None`: the store throttles.
    let events = [Some((0, 1)), Some((1, 1)), Some((9, 1)), Some((9, 50)), None];
    for max in [1, 3, 40] {
        for_all_sequences(&events, 5, &mut |sequence| {
            let (limit, mut now) = (ConcurrencyLimit::new(max, 2), Instant::now());
            let mut controller = ConnectionController::new(max, 2);
            controller.on_request(1 << 20, u64::MAX);
            for event in sequence {
                now += STEP;
                match event {
                    Some((bytes, latency)) => {
                        limit.on_bytes(bytes << 20, *latency * STEP / 100, now);
                        controller.on_response(*latency * STEP / 100, false);
                        for began in [now - STEP, now - STEP / 2] {
                            controller.on_bytes(
                                bytes << 24,
                                STEP,
                                began,
                                controller.limit(),
                                began + STEP / 2,
                            );
                        }
                    }
                    None => controller.on_throttled(now),
                }
                for current in [limit.limit(), controller.limit()] {
                    assert!((1..=max).contains(&current), "{current} of {max}: {sequence:?}");
                }
            }
        });
    }
}
