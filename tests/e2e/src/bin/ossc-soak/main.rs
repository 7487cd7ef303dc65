//! `ossc-soak`: runs the soak test of `e2e::soak` for a given time. `cargo xtask soak` starts it. It prints a line for
//! each step, and statistics at the end. For a failed step, the line has the seed and the number that repeat it. After
//! a failure, the other steps still run, and the exit status is 1.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::Parser;
use e2e::soak::{Config, run};

/// Loads random models under random readers, faults and kills, and checks the guarantees of the agent
#[derive(Debug, Parser)]
struct Arguments {
    /// Time in seconds after which no step starts
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Seed, which determines everything except timing [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Run only this step
    #[arg(long)]
    step: Option<u64>,
}

fn main() -> ExitCode {
    match soak(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("soak: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn soak(arguments: &Arguments) -> anyhow::Result<()> {
    let seed = arguments.seed.unwrap_or_else(|| fastrand::u64(..1 << 32));
    let reader: PathBuf = std::env::current_exe().context("own path")?.with_file_name("ossc-reader");
    let time = Duration::from_secs(arguments.seconds);
    let config = Config { seed, time, step: arguments.step, owns_process: true, reader };

    println!("soak: seed {seed}");
    let figures = run(&config, |line| println!("{line}"))?;
    println!("soak: seed {seed}, no failure\n{figures}");
    Ok(())
}
