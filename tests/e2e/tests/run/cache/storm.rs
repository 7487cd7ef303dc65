//! Random starts, updates, kills and prunes, two at a time.
//!
//! There are ten models, and room for three. `OSSC_TEST_SEED` selects other steps, and `OSSC_TEST_CASES` is the number of steps of each of the two users.

use std::fs::File;
use std::sync::RwLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use e2e::agent::{TIMEOUT, exit};
use e2e::events::named;
use nix::sys::signal::Signal;

use super::{FOR_THREE, Limit, Site, expect_text};
use crate::run::url_cache::agent;

const MODELS: usize = 10;
const STEPS: u64 = 30;

struct Storm {
    site: Site,
    /// The number of each model's version. An upload waits for the starts, which would otherwise rightly fail.
    versions: [RwLock<u32>; MODELS],
    evictions: AtomicUsize,
}

impl Storm {
    fn step(&self, random: &mut fastrand::Rng) -> anyhow::Result<()> {
        let site = &self.site;
        // Half of the steps go to two models, so that the users meet.
        let index = if random.bool() { random.usize(..2) } else { random.usize(..MODELS) };
        let model = format!("m{index}");
        let start = site.serve(&model).option("--ld-preload", if random.u8(..4) == 0 { "off" } else { "on" });

        match random.u8(..10) {
            0..=5 => {
                let version = self.versions[index].read().map_err(|_| anyhow!("poisoned"))?;
                let ended = start.run()?;
                expect_text(&ended, &format!("{model} v{version}"))?;
                self.evictions.fetch_add(named(&ended.log, "cache_evicted").count(), Ordering::Relaxed);
            }
            6 | 7 => {
                let mut version = self.versions[index].write().map_err(|_| anyhow!("poisoned"))?;
                *version += 1;
                site.upload(&model, &format!("{model} v{version}"));
            }
            8 => {
                let _version = self.versions[index].read().map_err(|_| anyhow!("poisoned"))?;
                let mut running = start.spawn()?;
                // Any moment is as good as another.
                thread::sleep(Duration::from_millis(random.u64(..120)));
                running.process().signal(Signal::SIGKILL)?;
                running.process().wait(TIMEOUT)?;
            }
            _ => {
                let limit = format!("--max-size={}B", random.u64(..2 * FOR_THREE));
                let ended =
                    agent(&site.machine, &["cache", "prune", &limit])?.envs(site.variables()).output()?;
                // A model may have come into use since it was chosen.
                let is_refusal = String::from_utf8_lossy(&ended.stderr).contains("it is in use");
                ensure!(ended.status.code() == Some(exit::OK) || is_refusal, "{ended:?}");
            }
        }

        // While this lock is held, no load gets room, so the walk sees nothing twice.
        if let Ok(root) = File::open(site.root()) {
            root.lock()?;
            let stored = site.stored();
            ensure!(stored <= FOR_THREE, "the cache has {stored} bytes: {:#?}", site.entries()?);
        }
        Ok(())
    }
}

fn storm(limit: Limit) -> anyhow::Result<()> {
    let number = |name, default| std::env::var(name).map_or(Ok(default), |text| text.parse::<u64>());
    let (seed, steps) = (number("OSSC_TEST_SEED", 0)?, number("OSSC_TEST_CASES", STEPS)?);

    let storm = Storm { site: Site::for_three(limit)?, versions: Default::default(), evictions: 0.into() };
    let site = &storm.site;
    for index in 0..MODELS {
        site.upload(&format!("m{index}"), &format!("m{index} v0"));
    }

    let user = |number: u64| {
        let mut random = fastrand::Rng::with_seed(2 * seed + number);
        (0..steps).try_for_each(|step| {
            storm
                .step(&mut random)
                .with_context(|| format!("OSSC_TEST_SEED={seed}, user {number}, step {step}"))
        })
    };
    thread::scope(|scope| {
        let second = scope.spawn(|| user(1));
        user(0).and(second.join().map_err(|_| anyhow!("a user has panicked"))?)
    })?;
    site.machine.wait_until_idle()?;
    ensure!(storm.evictions.load(Ordering::Relaxed) > 0, "the cache was never full");

    // Whatever the storm has left can go.
    site.start_new(&["x", "y", "z"])?;
    site.expect_cached(&["x", "y", "z"])
}

#[test]
fn a_storm_on_a_small_disk_harms_no_start_slow() -> anyhow::Result<()> {
    storm(Limit::Disk)
}

#[test]
fn a_storm_stays_within_the_budget_slow() -> anyhow::Result<()> {
    storm(Limit::Budget)
}
