//! Test of the dashboard in `packaging`.

use std::fs;
use std::path::Path;

use anyhow::ensure;

const FOLDER: &str = env!("CARGO_MANIFEST_DIR");

/// Prometheus asks once a minute by default. A rate over one minute then has a single sample, and the panel stays empty.
#[test]
fn the_dashboard_fits_every_scrape_interval() -> anyhow::Result<()> {
    let dashboard = fs::read_to_string(Path::new(FOLDER).join("../../packaging/grafana/ossc.json"))?;
    let ranges: Vec<&str> = dashboard.split("}[").skip(1).filter_map(|rest| rest.split(']').next()).collect();
    ensure!(!ranges.is_empty(), "the dashboard has no rate");
    ensure!(ranges.iter().all(|range| *range == "$__rate_interval"), "{ranges:?}");
    Ok(())
}
