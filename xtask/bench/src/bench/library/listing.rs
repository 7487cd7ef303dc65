//! Times the start of a router on a very large library.

use std::fs;
use std::time::Instant;

use anyhow::{Result, ensure};

use super::site::{Models, Site};
use crate::bench::page;

const PREFIX: &str = "listing";
const MODELS: usize = 10_000;

pub(super) fn measure(site: &Site, rounds: usize) -> Result<String> {
    let local = site.folder()?;
    for number in 0..MODELS {
        fs::write(local.path().join(format!("model-{number:05}.gguf")), "GGUF")?;
    }
    site.upload(local.path(), PREFIX)?;

    let mut samples = Vec::new();
    for _ in 0..rounds {
        let (from_disk, _) = start(site, Models::Folder(local.path()))?;
        let (with_ossc, listing) = start(site, Models::Library(PREFIX))?;
        samples.push([from_disk, with_ossc, listing, with_ossc - listing]);
    }

    let [from_disk, with_ossc, listing, rest] =
        [0, 1, 2, 3].map(|column| page::seconds(samples.iter().map(|sample| sample[column])));
    Ok(format!(
        "From the start of the command until `/v1/models` has answered with all {MODELS} models.\n\n\
         | | {rounds} rounds, seconds |\n|---|---|\n\
         | local files | {from_disk} |\n\
         | `ossc-agent run` | {with_ossc} |\n\
         | of that, MinIO's listing | {listing} |\n\
         | of that, all else | {rest} |\n"
    ))
}

/// Returns the seconds until the router lists all models, and those that the requests of ossc's listing took.
fn start(site: &Site, models: Models<'_>) -> Result<(f64, f64)> {
    let home = site.folder()?;
    let began = Instant::now();
    let router = site.router(models, home.path(), &[])?;
    let count = router.count_models()?;
    let seconds = began.elapsed().as_secs_f64();
    ensure!(count == MODELS, "the router lists {count} models");

    let (_, requests) = router.finish()?;
    let pages = requests.iter().filter(|request| request["operation"] == "list");
    Ok((seconds, pages.filter_map(|page| page["duration_ms"].as_f64()).sum::<f64>() / 1000.0))
}
