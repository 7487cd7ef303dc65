//! Bench: llama.cpp's router on a library of models in a real MinIO.
//!
//! `first_token` compares ossc with FUSE mounts, `storm` serves many models from a small disk, and `listing` starts on a
//! very large library. The report is in docs/bench/starts.md.

mod first_token;
mod listing;
mod site;
mod storm;

use anyhow::Result;

use self::site::Site;
use super::{Args, select};
use crate::bench_pages::{self, Conditions, STARTS};

/// The name of a measurement on the command line, its heading, and the function that takes it in so many rounds.
type Case = (&'static str, &'static str, fn(&Site, usize) -> Result<String>);

const CASES: [Case; 3] = [
    ("token", "The first token from a model that is not cached", first_token::measure),
    ("storm", "Thirty models on a disk for three", storm::measure),
    ("listing", "Ten thousand models", listing::measure),
];

/// The measurements whose names begin with one of `names`, or all.
pub(super) fn cases(names: &[String]) -> Result<Vec<&'static Case>> {
    select(&CASES, |case| case.0, names)
}

/// Runs the measurements, and replaces their sections in the page. Returns those.
pub(super) fn report(args: &Args, conditions: &Conditions) -> Result<String> {
    let agent = args.agent.first().cloned().unwrap_or_else(super::agent::release_build);
    let site = Site::start(&agent)?;

    let mut report = String::new();
    for (_, heading, measure) in cases(&args.columns)? {
        let section = format!("### {heading}\n\n{conditions}\n{}\n", measure(&site, args.rounds())?);
        bench_pages::publish(STARTS, &section, conditions)?;
        report += &section;
    }
    Ok(report)
}
