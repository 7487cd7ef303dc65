//! Bench: throughput over rate-limited links, and failover when one of them fails. It measures the loss on one link,
//! the combined speed of two, four and unequal links, and the delay when one of two links fails. Links are veth pairs
//! between two network namespaces, with a token bucket each (`tests/network/src/links.rs`). The report is
//! docs/bench/sources.md.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use test_network::SERVER;
use test_network::links::Links;
use xtask::server::{Server, Settings};

use super::agent::Load;
use super::baseline::{Baseline, Mode};
use super::table::{median, sorted};
use super::{STALLS, Workload, reset_page_cache};
use crate::bench_pages::Conditions;

/// Share of a link's capacity that remains for file data after the headers of TCP and IP.
const PAYLOAD: f64 = 0.957;
/// Speed of a link in Mbit/s.
const RATE: u32 = 1000;
/// Time from the start of the agent until one of two links fails.
const LINK_FAILURE_AFTER: Duration = Duration::from_secs(2);

/// A row of the table.
struct Case {
    name: &'static str,
    /// Speed of each link in Mbit/s.
    rates: &'static [u32],
    scenario: LinkScenario,
    /// Target for the speed, relative to one link.
    min_speedup: f64,
}

#[derive(Clone, Copy, PartialEq)]
enum LinkScenario {
    Baseline,
    Load,
    LinkFailure,
    Stalls,
}

const CASES: [Case; 7] = [
    Case {
        name: "1 link, baseline",
        rates: &[RATE],
        scenario: LinkScenario::Baseline,
        min_speedup: f64::NAN,
    },
    Case { name: "1 link", rates: &[RATE], scenario: LinkScenario::Load, min_speedup: f64::NAN },
    Case { name: "2 links", rates: &[RATE, RATE], scenario: LinkScenario::Load, min_speedup: 1.95 },
    Case {
        name: "4 links",
        rates: &[RATE, RATE, RATE, RATE],
        scenario: LinkScenario::Load,
        min_speedup: 3.85,
    },
    Case {
        name: "1 link and one with a quarter of the speed",
        rates: &[RATE, RATE / 4],
        scenario: LinkScenario::Load,
        min_speedup: 0.95 * 1.25,
    },
    Case {
        name: "2 links, one fails after 2 s",
        rates: &[RATE, RATE],
        scenario: LinkScenario::LinkFailure,
        min_speedup: f64::NAN,
    },
    Case {
        name: "1 link, 1 % of the requests stall for 10 s",
        rates: &[RATE],
        scenario: LinkScenario::Stalls,
        min_speedup: f64::NAN,
    },
];
/// Indices in `CASES`.
const BASELINE_CASE: usize = 0;
const ONE_LINK_CASE: usize = 1;
const TWO_LINKS_CASE: usize = 2;

/// Target for the time of a load with one link, relative to the baseline.
const MAX_BASELINE_RATIO: f64 = 1.03;
/// Target for the time of a load with stalled requests, relative to a load without them.
const MAX_STALL_RATIO: f64 = 1.05;
/// Target for the delay after the failure of a link, compared with the minimum time, in seconds.
const MAX_FAILOVER_SECONDS: f64 = 2.0;

/// Runs the measurement and returns the report.
pub(super) fn report(rounds: usize, conditions: &Conditions, scratch: &Path) -> Result<String> {
    let baseline = Baseline::compile()?;
    let workload = Workload { files: 4, file_bytes: 512 << 20, connections: 8 };
    let mut seconds: [Vec<f64>; CASES.len()] = Default::default();
    for round in 0..rounds {
        for (case, seconds) in CASES.iter().zip(&mut seconds) {
            // Each run has its own thread, because it changes the network namespace of the thread.
            let run = || run_case(case, workload, &baseline, scratch);
            let time = std::thread::scope(|scope| scope.spawn(run).join())
                .map_err(|_| anyhow!("a run panicked"))??;
            eprintln!("round {round}, {}: {time:.2} s", case.name);
            seconds.push(time);
        }
    }
    let medians = seconds.map(|seconds| median(&sorted(seconds.into_iter())));
    Ok(text(workload, rounds, &conditions.to_string(), medians))
}

fn run_case(case: &Case, workload: Workload, baseline: &Baseline, scratch: &Path) -> Result<f64> {
    let links = Links::new(case.rates)?;
    let listen = format!("{SERVER}:0").parse().context("the server's address")?;
    let faults = if case.scenario == LinkScenario::Stalls { vec![STALLS.to_owned()] } else { Vec::new() };
    let settings = Settings {
        synthetic: workload.objects(),
        public: true,
        listen: Some(listen),
        faults,
        ..Settings::default()
    };
    let server = links.on_server(move || Server::start(&settings))??;
    let _memory = reset_page_cache(workload.bytes())?;
    if case.scenario == LinkScenario::Baseline {
        return Ok(baseline.run(&server, workload, 512, scratch, Mode::Buffers)?.seconds);
    }
    let began = Instant::now();
    let load = Load::start(None, &server, workload, &links.addresses(), scratch)?;
    if case.scenario == LinkScenario::LinkFailure {
        std::thread::sleep(LINK_FAILURE_AFTER.saturating_sub(began.elapsed()));
        links.kill(1)?;
    }
    Ok(load.finish(workload)?.seconds)
}

fn text(workload: Workload, rounds: usize, conditions: &str, seconds: [f64; CASES.len()]) -> String {
    let bytes = workload.bytes() as f64;
    let speed = |case: usize| bytes / seconds.get(case).unwrap_or(&f64::NAN);
    let failure = LINK_FAILURE_AFTER.as_secs_f64();
    let lines = CASES.iter().zip(seconds).enumerate().map(|(number, (case, seconds))| {
        let (measured, target) = match case.scenario {
            LinkScenario::Baseline => ("-".to_owned(), "-".to_owned()),
            LinkScenario::Load if number == ONE_LINK_CASE => {
                let ratio = speed(BASELINE_CASE) / speed(ONE_LINK_CASE);
                (format!("{ratio:.3} times the baseline's time"), format!("at most {MAX_BASELINE_RATIO}"))
            }
            LinkScenario::Load => {
                let ratio = speed(number) / speed(ONE_LINK_CASE);
                (
                    format!("{ratio:.2} times the speed of one link"),
                    format!("at least {:.2}", case.min_speedup),
                )
            }
            LinkScenario::Stalls => {
                let ratio = speed(ONE_LINK_CASE) / speed(number);
                (format!("{ratio:.3} times the time without stalls"), format!("at most {MAX_STALL_RATIO}"))
            }
            LinkScenario::LinkFailure => {
                // The minimum is the speed of two links up to the failure, and then the speed of one.
                let minimum =
                    failure + (bytes - speed(TWO_LINKS_CASE) * failure).max(0.0) / speed(ONE_LINK_CASE);
                (
                    format!("{:.2} s above the minimum", seconds - minimum),
                    format!("at most {MAX_FAILOVER_SECONDS}"),
                )
            }
        };
        let utilization = speed(number) * 8.0 / (case.rates.iter().sum::<u32>() as f64 * 1e6);
        format!("| {} | {seconds:.2} | {utilization:.3} | {measured} | {target} |\n", case.name)
    });
    let lines: String = lines.collect();
    let Workload { files, file_bytes, connections } = workload;
    format!(
        "## Several NICs\n\nWritten by `cargo xtask bench --nics`.\n\n{conditions}\n\
         {files} files of {} MiB are loaded over links that a token bucket limits to {RATE} Mbit/s each, with \
         {connections} connections. The time runs from the start of the process until the last byte is complete. \
         Medians of {rounds} rounds. The headers of TCP and IP leave {PAYLOAD} of the capacity for file data. A failed \
         link silently drops all packets to the client.\n\n\
         | links | time, s | share of the capacity | result | target |\n|---|---|---|---|---|\n{lines}",
        file_bytes >> 20,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_relative_to_one_link_and_to_the_minimum_time() {
        let workload = Workload { files: 4, file_bytes: 250_000_000, connections: 8 };
        let report = text(workload, 1, "", [10.0, 10.1, 5.0, 2.6, 8.2, 8.5, 10.2]);
        for line in [
            "| 1 link | 10.10 | 0.792 | 1.010 times the baseline's time | at most 1.03 |",
            "| 2 links | 5.00 | 0.800 | 2.02 times the speed of one link | at least 1.95 |",
            "| 2 links, one fails after 2 s | 8.50 | 0.471 | 0.44 s above the minimum | at most 2 |",
            "| 1 link, 1 % of the requests stall for 10 s | 10.20 | 0.784 | 1.010 times the time without stalls |",
        ] {
            assert!(report.contains(line), "{report}");
        }
    }
}
