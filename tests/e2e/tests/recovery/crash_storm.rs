//! Kills the agent repeatedly at random moments of a load. Some kills hit it while it starts, and readers of many kinds
//! run all the time. None of them sees a wrong byte or an errno, the load completes, and little is fetched twice. If a
//! load completes before the last kill, its files are removed and the same model is loaded again. `e2e::soak` carries
//! out the plan.

use std::time::Duration;

use anyhow::{Context, ensure};
use e2e::origin::shards;
use e2e::scratch::FileSystem;
use e2e::soak::{Action, Plan, Readers, SoakStats, run_step};

use crate::{MIB, READER};

/// Number of kills, unless the environment variable sets another one.
const KILLS: u64 = 20;
const KILLS_VARIABLE: &str = "OSSC_STORM_KILLS";
/// Environment variable with the seed for kill times and readers, to repeat a failure.
pub(crate) const SEED_VARIABLE: &str = "OSSC_TEST_SEED";
const SHARDS: usize = 4;
const SHARD: u64 = 128 * MIB + 4321;
/// Rate limit of the server in bytes per second. Without kills, a load takes about ten seconds.
const RATE: u64 = 50_000_000;
/// One in this many kills happens at a random time after the start, the others after a random number of bytes.
const EARLY_KILL_ONE_IN: u64 = 4;
/// Latest time of an early kill. By then, the files are visible on a fast machine, but not on a slow one.
const MAX_EARLY_KILL_MS: u64 = 400;
/// Share of the model in percent over which the kills are distributed.
const PERCENT_UNDER_KILLS: u64 = 80;
const READERS: usize = 16;
/// Number of reads of each reader.
const READS: u64 = 4;
/// Bytes that may be fetched again for each kill: 2 % of the larger model.
const MAX_REFETCHED: u64 = SHARD * SHARDS as u64 / 100 * 2;

pub(crate) fn env_number(variable: &str, default: u64) -> anyhow::Result<u64> {
    Ok(std::env::var(variable).map_or(Ok(default), |text| text.parse())?)
}

#[test]
fn readers_see_no_wrong_byte_during_a_crash_storm_on_ext4_slow() -> anyhow::Result<()> {
    storm(FileSystem::Ext4, SHARDS, env_number(KILLS_VARIABLE, KILLS)?)
}

/// A smaller test, because only the behaviour of the file system after a kill differs.
#[test]
fn readers_see_no_wrong_byte_during_a_crash_storm_on_xfs_slow() -> anyhow::Result<()> {
    storm(FileSystem::Xfs, 2, env_number(KILLS_VARIABLE, KILLS / 2)?)
}

#[test]
fn readers_see_no_wrong_byte_during_a_crash_storm_on_btrfs_slow() -> anyhow::Result<()> {
    storm(FileSystem::Btrfs, 2, env_number(KILLS_VARIABLE, KILLS / 2)?)
}

fn storm(file_system: FileSystem, files: usize, kills: u64) -> anyhow::Result<()> {
    let seed = env_number(SEED_VARIABLE, 1)?;
    let mut rng = fastrand::Rng::with_seed(seed);
    let size = SHARD * files as u64;
    // Twice the mean, because the number is random.
    let most_bytes = size / 100 * PERCENT_UNDER_KILLS / kills * 2;
    let mut actions = vec![Action::Start, Action::AwaitFiles];
    for _ in 0..kills {
        let wait = match rng.u64(..EARLY_KILL_ONE_IN) {
            0 => Action::Sleep(Duration::from_millis(rng.u64(..MAX_EARLY_KILL_MS))),
            _ => Action::Fetch(rng.u64(..most_bytes)),
        };
        actions.extend([wait, Action::KillAgent, Action::Start]);
    }
    let plan = Plan {
        file_system: Some(file_system),
        files: shards(files, SHARD),
        rate: RATE,
        faults: Vec::new(),
        in_containers: false,
        // Few connections, because a kill can lose one block in flight for each.
        connections: Some((1, 4)),
        readers: Readers::of_fast_kinds(READERS, READS),
        actions,
        seed,
    };
    let mut figures = SoakStats::default();
    run_step(&plan, READER.as_ref(), &mut figures).with_context(|| format!("seed {seed}"))?;
    let refetched = figures.bytes.saturating_sub(size * figures.loads) / kills;
    println!("{figures}\nfetched again for each kill: {} KiB", refetched / 1024);
    ensure!(refetched <= MAX_REFETCHED, "seed {seed}: {refetched} bytes were fetched again for each kill");
    Ok(())
}
