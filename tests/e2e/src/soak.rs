//! Driver of the tests with random failures, which carries out a [`Plan`] under readers. It has three profiles:
//!
//! - `tests/recovery/crash_storm.rs` kills the agent many times during one load.
//! - `tests/recovery/node_week.rs` starts, stops, kills and resets the containers of a node.
//! - The soak test ([`run`]) loads random models under faults, kills, restarts and evictions. It runs one plan, or
//!   step, after the other: `ossc-soak` for hours, `tests/recovery/soak.rs` for half a minute. A failure is reported
//!   with the seed and the number of the step, and `--step` repeats that step alone.
//!
//! A seed determines everything except timing. The driver asserts the following (5 and 6 only outside of containers):
//!
//! 1. No reader sees a wrong byte. If only agents and keepers are killed, no reader gets an errno either. Where a
//!    container stops without a keeper service, its readers may get errors.
//! 2. Nothing hangs: readers, agents and keepers end, and loads complete, within [`TIMEOUT`].
//! 3. A load completes, or an error in the agent's log names the failed data or the reason why the agent exits. Without
//!    the faults, the next agent completes the load.
//! 4. Every file has the object's bytes afterwards, and nothing is left in `.ossc/incoming`.
//! 5. After a complete load the agent has no fanotify mark and no descriptor of a held reader, and no more descriptors
//!    than its threads, connections and files need.
//! 6. No agent uses more memory than promised ([`checks::MAX_RSS_KIB`]).
//! 7. No process, mount or loop device of a step is left, and no descriptor or thread of the whole soak.

pub mod checks;
mod containers;
mod plan;
mod step;

use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::ensure;

pub use plan::{Action, Plan, Readers};
pub use step::run_step;

/// Settings of a soak test.
#[derive(Debug, Clone)]
pub struct Config {
    /// Determines everything except timing.
    pub seed: u64,
    /// No step starts after this time.
    pub time: Duration,
    /// Runs only this step. `None` runs as many steps as the time allows.
    pub step: Option<u64>,
    /// Whether this process does nothing else, so that its descriptors and threads can be checked for leaks.
    pub owns_process: bool,
    /// The reader binary.
    pub reader: PathBuf,
}

/// Statistics of one or more steps.
#[derive(Debug, Default, Clone, Copy)]
pub struct SoakStats {
    /// Number of steps.
    pub steps: u64,
    /// Agents started.
    pub agents: u64,
    /// Agents killed.
    pub agent_kills: u64,
    /// Keepers killed.
    pub keeper_kills: u64,
    /// Agents stopped by a signal before the load was complete.
    pub stops: u64,
    /// Models removed with all their state, and loaded again.
    pub removals: u64,
    /// Loads that were completed and verified.
    pub loads: u64,
    /// Files whose pages were dropped from the page cache.
    pub evictions: u64,
    /// Objects replaced during a load.
    pub replacements: u64,
    /// Fault rules of the server. Each applies to up to a dozen requests.
    pub faults: u64,
    /// Readers that saw only correct bytes.
    pub readers_correct: u64,
    /// Readers that got an errno where one was allowed.
    pub readers_with_errno: u64,
    /// Failures that the agent reported in its log.
    pub reported_failures: u64,
    /// Bytes of objects that the server has sent.
    pub bytes: u64,
    /// The highest VmHWM of an agent, in KiB.
    pub peak_kib: u64,
    /// The highest number of descriptors of an agent after a complete load.
    pub descriptors: u64,
    /// Duration of the longest step in milliseconds.
    pub longest_ms: u64,
}

impl SoakStats {
    fn add(&mut self, step: &Self) {
        self.steps += step.steps;
        self.agents += step.agents;
        self.agent_kills += step.agent_kills;
        self.keeper_kills += step.keeper_kills;
        self.stops += step.stops;
        self.removals += step.removals;
        self.loads += step.loads;
        self.evictions += step.evictions;
        self.replacements += step.replacements;
        self.faults += step.faults;
        self.readers_correct += step.readers_correct;
        self.readers_with_errno += step.readers_with_errno;
        self.reported_failures += step.reported_failures;
        self.bytes += step.bytes;
        self.peak_kib = self.peak_kib.max(step.peak_kib);
        self.descriptors = self.descriptors.max(step.descriptors);
        self.longest_ms = self.longest_ms.max(step.longest_ms);
    }
}

impl fmt::Display for SoakStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "steps {}, longest {} ms; {} MiB sent", self.steps, self.longest_ms, self.bytes >> 20)?;
        writeln!(
            f,
            "agents started {}, killed {}, stopped early {}; keepers killed {}",
            self.agents, self.agent_kills, self.stops, self.keeper_kills
        )?;
        writeln!(
            f,
            "loads completed {}, models removed {}, files evicted {}, objects replaced {}, fault rules {}",
            self.loads, self.removals, self.evictions, self.replacements, self.faults
        )?;
        writeln!(
            f,
            "readers correct {}, with errno {} (where allowed), wrong 0; failures reported by the agent {}",
            self.readers_correct, self.readers_with_errno, self.reported_failures
        )?;
        write!(
            f,
            "peak memory of an agent {} KiB of {}; descriptors after a complete load {}",
            self.peak_kib,
            checks::MAX_RSS_KIB,
            self.descriptors
        )
    }
}

/// Runs steps until the time is over, and calls `report` with one message for each step.
///
/// The message of a failed step includes the options that repeat it. A failure does not end the soak test; the error at
/// the end states the number of failures.
pub fn run(config: &Config, mut report: impl FnMut(&str)) -> anyhow::Result<SoakStats> {
    let began = Instant::now();
    let before = checks::ProcessResources::current()?;

    let mut sum = SoakStats::default();
    let mut failed = 0;
    let mut number = config.step.unwrap_or(1);
    loop {
        let plan = Plan::random(config.seed, number);
        let started = Instant::now();
        let mut figures = SoakStats { steps: 1, ..SoakStats::default() };
        let outcome = run_step(&plan, &config.reader, &mut figures);
        figures.longest_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        sum.add(&figures);

        let seed = config.seed;
        match outcome {
            Ok(()) => report(&format!("step {number}: ok, {} ms: {plan}", figures.longest_ms)),
            Err(error) => {
                failed += 1;
                report(&format!(
                    "step {number} FAILED, repeat with --seed {seed} --step {number}: {plan}\n{error:#}"
                ));
            }
        }

        number += 1;
        if config.step.is_some() || began.elapsed() >= config.time {
            break;
        }
    }

    if config.owns_process {
        before.wait_released()?;
    }
    ensure!(failed == 0, "{failed} of {} steps failed\n{sum}", sum.steps);
    Ok(sum)
}
