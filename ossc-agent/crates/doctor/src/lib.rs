//! `ossc-agent doctor` checks everything that loading a model depends on, before the load starts.
//!
//! For each item, the doctor reports whether the item is in order, what was found, and what to do. `cli` calls
//! [`run_checks`] with the configuration of the load, and prints the [`Report`].
//!
//! A check is skipped if it needs a result that an earlier check could not get. Offline, so is each check that
//! would send a request.
//!
//! The checks leave nothing behind: scratch files are unnamed, eBPF test programs are detached again, and downloaded
//! bytes are discarded. They change only one thing. An earlier load may have left a [kernel lock](ossc_bpf::lock). The
//! doctor removes such a lock if it no longer guards any file.

mod kernel;
mod memory;
mod origin;
mod other_programs;
mod peers;
mod report;
mod route;
mod storage;
pub mod unit;

use std::path::{Path, PathBuf};
use std::time::Duration;

use self::origin::OriginReport;
pub use self::report::{Check, Report, Verdict};
use ossc_base::{Object, error_chain, total_size};
use ossc_config::{Config, PeersOnly};

/// Checks this machine, the model directory, and the connections to the buckets or hubs that `config` names.
///
/// An invalid configuration is reported first. Everything that does not depend on the configuration is still checked.
///
/// `measure_time` is how long to measure the throughput of each configured NIC or local address, and of the disk.
/// Zero skips both measurements.
pub async fn run_checks(config: Result<&Config, &dyn std::error::Error>, measure_time: Duration) -> Report {
    let mut report = Report::default();
    let config = match config {
        Ok(config) => Some(config),
        Err(error) => {
            let advice = "correct the configuration; everything that depends on it was not checked";
            report.add("configuration", vec![Check::fail("settings", error_chain(error), advice)]);
            None
        }
    };

    let model_dir = config.map(|config| nearest_existing_dir(&config.files.model_dir));
    report.add("kernel", kernel::checks(model_dir.as_deref()));
    report.add("other programs", other_programs::checks());

    let OriginReport { objects, checks: network, speed } = match config {
        Some(config) => check_origin(config, measure_time).await,
        None => OriginReport::default(),
    };

    if let Some(config) = config
        && let Some(dir) = &model_dir
    {
        report.add("storage", check_storage(config, dir, objects.as_deref(), speed, measure_time));
    }
    report.add("memory", memory::checks(objects.as_deref()));
    report.add("network", network);
    if let Some(config) = config
        && let Some(peers) = &config.peers
        && !config.offline
    {
        report.add("peers", peers::checks(peers).await);
    }
    report
}

/// Checks only whether the peers answer and accept this node. This needs neither a model nor privileges.
pub async fn check_peers(settings: &PeersOnly) -> Report {
    let checks = if settings.offline { vec![Check::offline()] } else { peers::checks(&settings.peers).await };

    let mut report = Report::default();
    report.add("peers", checks);
    report
}

/// Checks the storage of the model directory. `network_speed` is in bytes per second, if it was measured.
fn check_storage(
    config: &Config,
    dir: &Path,
    objects: Option<&[Object]>,
    network_speed: Option<u64>,
    measure_time: Duration,
) -> Vec<Check> {
    let mut checks = storage::checks(config, dir, objects);

    let is_on_disk = !config.in_memory && storage::is_on_disk(dir);
    if is_on_disk
        && let Some(objects) = objects
        && let Some(network_speed) = network_speed
    {
        checks.push(storage::disk_speed(dir, total_size(objects), network_speed, measure_time));
    }

    // Look for bottlenecks as if every file still had to be downloaded.
    let sizes: Vec<_> = objects.unwrap_or_default().iter().map(|object| object.size).collect();
    let is_speed_measured = network_speed.is_some();
    for (seen, advice) in ossc_load::bottlenecks::find(config, Some(dir), &sizes, is_speed_measured) {
        checks.push(Check::warn("bottleneck", seen, advice));
    }
    checks
}

/// Checks the connection to each store of the model. Measures the throughput of the first store only.
async fn check_origin(config: &Config, measure_time: Duration) -> OriginReport {
    if config.offline {
        return OriginReport { checks: vec![Check::offline()], ..OriginReport::default() };
    }

    let Some((first, others)) = config.sources.split_first() else { return OriginReport::default() };
    let mut report = check_source(config, first, measure_time).await;

    for source in others {
        let OriginReport { checks, objects, .. } = check_source(config, source, Duration::ZERO).await;
        let prefix_with_url =
            |check: Check| Check { seen: format!("{}: {}", source.url(), check.seen), ..check };
        report.checks.extend(checks.into_iter().map(prefix_with_url));

        // The model's objects are known only if every source was listed.
        report.objects = match (report.objects.take(), objects) {
            (Some(earlier), Some(further)) => Some([earlier, further].concat()),
            _ => None,
        };
    }

    if !others.is_empty() && report.objects.is_some() {
        report.checks.push(check_unique_names(config).await);
    }
    report
}

/// Lists all sources together, which fails if two of them contain the same file.
async fn check_unique_names(config: &Config) -> Check {
    let listed = match ossc_origin::Client::for_sources(config.sources.iter(), Default::default()) {
        // This kind of listing opens no connections for a download, and does not log archived objects.
        Ok(client) => client.list_with_archived().await.map(drop),
        Err(error) => Err(error),
    };

    match listed {
        Ok(()) => Check::ok("names", "each file of the model is in one source only"),
        Err(error) => Check::fail("names", error_chain(&error), "correct the cause that the message names"),
    }
}

async fn check_source(
    config: &Config,
    source: &ossc_origin::SourceConfig,
    measure_time: Duration,
) -> OriginReport {
    match ossc_origin::Client::new(source.clone()) {
        Ok(client) => origin::checks(config, source, &client, measure_time).await,
        Err(error) => {
            let advice = "correct the setting that the message names";
            OriginReport {
                checks: vec![Check::fail("endpoint", error_chain(&error), advice)],
                ..OriginReport::default()
            }
        }
    }
}

/// Returns the directory itself if it exists. Otherwise returns its nearest existing ancestor, in which it will be
/// created.
fn nearest_existing_dir(dir: &Path) -> PathBuf {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("/")).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_to_be_made_is_judged_by_the_one_above() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(nearest_existing_dir(dir.path()), dir.path());
        assert_eq!(nearest_existing_dir(&dir.path().join("a/b")), dir.path());
    }
}
