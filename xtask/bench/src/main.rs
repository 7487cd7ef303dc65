//! The benchmarks: `cargo xtask bench` and `cargo xtask cluster`.
//!
//! This program is compiled when one of these commands runs, and receives the command line. The scripts and the C
//! programs that the benchmarks start are in the folder above.

mod bench;
mod bench_pages;
mod cluster;
mod plot;

use std::process::ExitCode;

use clap::Parser;
use xtask::benchmarks::{ABOUT_BENCH, ABOUT_CLUSTER};

/// Benchmarks of ossc.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", disable_help_subcommand = true)]
enum Command {
    #[command(about = ABOUT_BENCH)]
    Bench(bench::Args),
    #[command(about = ABOUT_CLUSTER)]
    Cluster(cluster::Args),
}

fn main() -> ExitCode {
    let outcome = match Command::parse() {
        Command::Bench(args) => bench::bench(&args),
        Command::Cluster(args) => cluster::cluster(&args),
    };

    xtask::cli::finish(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// xtask accepts any arguments for a benchmark, so its own test of these rules cannot find a wrong one.
    #[test]
    fn the_rules_for_changed_files_name_valid_benchmarks() {
        let rules = include_str!("../../src/test/changed.rs");
        let is_benchmark = |text: &&str| text.starts_with("xtask bench") || text.starts_with("xtask cluster");
        let checks: Vec<&str> = rules.split('"').filter(is_benchmark).collect();

        assert!(!checks.is_empty());
        for check in checks {
            assert!(Command::try_parse_from(check.split(' ')).is_ok(), "{check}");
        }
    }
}
