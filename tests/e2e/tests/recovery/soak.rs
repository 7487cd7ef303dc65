//! Short soak test with a fixed seed, the same at every run. See `e2e::soak` for what it does and asserts. `cargo xtask
//! soak` runs a long one.

use std::time::Duration;

use e2e::soak::{Config, run};

use crate::READER;

/// No step starts after this time.
const TIME: Duration = Duration::from_secs(30);
const SEED: u64 = 1;

#[test]
fn short_soak_finds_no_failure_slow() -> anyhow::Result<()> {
    let config = Config { seed: SEED, time: TIME, step: None, owns_process: false, reader: READER.into() };
    let figures = run(&config, |line| println!("{line}"))?;
    println!("{figures}");
    Ok(())
}
