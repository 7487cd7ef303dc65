//! Test of a node with random starts, stops and failures of everything that runs there.
//!
//! Agents run in containers, some beside a keeper service, and readers outside of them read the model all the time. The
//! seed determines the events, but not their timing. No reader may see a wrong byte. A reader may get an error only if
//! its files were hidden meanwhile, by a stop of the agent on a node without a keeper service. `e2e::soak` carries out
//! the plan.

use std::time::Duration;

use anyhow::{Context, ensure};
use e2e::agent::{AGENT_DIED, FILES_VISIBLE, TIMEOUT};
use e2e::origin::shards;
use e2e::reader::Outcome;
use e2e::scratch::FileSystem;
use e2e::soak::Action::{self, KillAgent, Network, Reset, Start, StartService, StopContainer};
use e2e::soak::checks::child;
use e2e::soak::{Plan, Readers, SoakStats, run_step};
use nix::sys::signal::{Signal, kill};

use crate::recovery::crash_storm::{SEED_VARIABLE, env_number};
use crate::recovery::keeper::{held_reader, site};
use crate::{MIB, READER};

const EVENTS: u32 = 200;
const SEED: u64 = 3;
/// Size of each file, and rate limit of the server in bytes per second. A load takes some seconds.
const SHARD: u64 = 24 * MIB + 77;
const RATE: u64 = 30_000_000;
/// Longest pause between two events.
const MAX_PAUSE: Duration = Duration::from_millis(400);
/// Time between SIGTERM and SIGKILL of a `docker stop`, and of an eviction that allows little.
const GRACE_PERIODS: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(2)];
/// One long outage of the network. The others last for some events.
const OUTAGE: Duration = Duration::from_secs(20);
/// Number of concurrent readers, and how they read.
const READERS: usize = 4;
const KINDS: [&str; 6] = ["pread", "mmap-private", "mmap-shared", "sendfile", "io-uring", "read"];
/// Readers that must have ended without an error: many wait for an agent most of the time.
const MIN_CORRECT: u64 = 20;

#[test]
fn a_week_of_a_node_shows_no_wrong_byte_and_no_needless_error_slow() -> anyhow::Result<()> {
    let seed = env_number(SEED_VARIABLE, SEED)?;
    // On busy processors fewer readers end between the events, so a second week may follow.
    let mut correct = week(seed)?;
    if correct <= MIN_CORRECT {
        correct += week(seed.wrapping_add(1))?;
    }
    ensure!(correct > MIN_CORRECT, "only {correct} readers ended without an error");
    Ok(())
}

/// Returns the number of readers that ended without an error.
fn week(seed: u64) -> anyhow::Result<u64> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut actions = vec![StartService, Start];
    let (mut has_agent, mut is_network_up) = (true, true);
    for event in 1..=EVENTS {
        let added = match rng.u8(..16) {
            _ if !has_agent && rng.u8(..4) > 0 => vec![Start],
            0..=6 if has_agent => vec![StopContainer(GRACE_PERIODS[rng.usize(..GRACE_PERIODS.len())])],
            7..=9 if has_agent => vec![KillAgent],
            // Keeper service and agent start in any order, or the service is missing.
            10 => match rng.u8(..4) {
                0 => vec![Reset, Start],
                1 => vec![Reset, Start, StartService],
                _ => vec![Reset, StartService, Start],
            },
            _ => {
                is_network_up = !is_network_up;
                vec![Network(is_network_up)]
            }
        };
        has_agent = added.contains(&Start) || (has_agent && !matches!(added[0], StopContainer(_)));
        actions.extend(added);
        if event == EVENTS / 2 {
            actions.extend([Network(false), Action::Sleep(OUTAGE), Network(true)]);
            is_network_up = true;
        }
        actions.extend([Action::Read(MAX_PAUSE.mul_f64(rng.f64())), Action::ReloadIfComplete]);
    }
    actions.push(Network(true));
    actions.extend((!has_agent).then_some(Start));
    Ok(run(actions, seed)?.readers_correct)
}

/// A container that is stopped may get SIGKILL after 2 s, and readers that its keeper has not failed by then see zeros. A
/// keeper that answers each possible descriptor number needs a million write(2) calls, and on busy processors longer.
#[test]
fn a_container_whose_agent_is_dead_ends_after_few_system_calls() -> anyhow::Result<()> {
    const MAX_WRITES: u64 = 100_000;
    // The counters of a process include those of the children that it has waited for (proc_pid_io(5)).
    const COUNT_WRITES: &str =
        r#"unshare --pid --fork --kill-child --mount-proc "$@"; grep syscw /proc/$$/io"#;
    let site = site()?;
    let mut agent =
        site.agent().wrapped_by(["sh", "-c", COUNT_WRITES, "-"]).subcommand("supervise").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let reader = held_reader(&site, &agent)?;
    let supervisor = child(child(agent.process().pid()?, "unshare")?, "ossc-supervisor")?;
    kill(child(supervisor, "ossc-agent")?, Signal::SIGKILL)?;
    agent.wait_for(AGENT_DIED)?;
    kill(supervisor, Signal::SIGTERM)?;
    let writes: u64 = agent.wait()?.output.trim().trim_start_matches("syscw: ").parse()?;
    let outcome = reader.wait(TIMEOUT)?;
    ensure!(matches!(outcome, Outcome::Errno(_)), "{outcome:?}");
    ensure!((1..MAX_WRITES).contains(&writes), "the processes of the container wrote {writes} times");
    Ok(())
}

fn run(actions: Vec<Action>, seed: u64) -> anyhow::Result<SoakStats> {
    let plan = Plan {
        file_system: Some(FileSystem::Ext4),
        files: shards(3, SHARD),
        rate: RATE,
        faults: Vec::new(),
        in_containers: true,
        // With many connections on this slow link, no block would be complete before the next event.
        connections: Some((2, 4)),
        readers: Readers { count: READERS, reads: 1, kinds: KINDS.into() },
        actions,
        seed,
    };
    let mut figures = SoakStats::default();
    run_step(&plan, READER.as_ref(), &mut figures).with_context(|| format!("seed {seed}"))?;
    println!("{figures}");
    Ok(figures)
}
