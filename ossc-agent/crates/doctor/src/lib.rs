//! `ossc-agent doctor` checks everything that loading a model depends on, before the load starts.
//!
//! For each item, the doctor reports whether the item is in order, what was found, and what to do. `cli` calls
//! [`check_command`] for `run` and `download`, or [`check_agent`], and prints the [`Report`].
//!
//! A check is skipped if it needs a result that an earlier check could not get. Offline, so is each check that
//! would send a request.
//!
//! The checks leave nothing behind: scratch files are unnamed, eBPF test programs are detached again, and downloaded
//! bytes are discarded. They change only one thing. An earlier load may have left a [kernel lock](ossc_bpf::lock). The
//! doctor removes such a lock if it no longer guards any file.

mod command;
mod kernel;
mod memory;
mod origin;
mod other_programs;
mod peers;
mod report;
mod route;
mod storage;
pub mod unit;

use std::time::Duration;

pub use self::command::{CommandForecast, Fate, ModelForecast, NoModel, check_command};
use self::origin::OriginReport;
pub use self::report::{Check, Report, Verdict};
use ossc_base::{error_chain, total_size};
use ossc_config::{LoadSpec, PeersOnly};

/// Checks what an agent needs: this machine, the model directory, and the connections to the sources of `config`.
///
/// An invalid configuration is reported first. Everything that does not depend on the configuration is still checked.
///
/// `measure_time` is how long to measure the throughput of each configured NIC or local address, and of the disk.
/// Zero skips both measurements.
pub async fn check_agent(
    config: Result<&LoadSpec, &dyn std::error::Error>,
    measure_time: Duration,
) -> Report {
    let mut report = Report::default();
    let config = match config {
        Ok(config) => Some(config),
        Err(error) => {
            let advice = "correct the configuration; everything that depends on it was not checked";
            report.add("configuration", vec![Check::fail("settings", error_chain(error), advice)]);
            None
        }
    };

    let model_dir = config.map(|config| storage::nearest_existing_dir(&config.files.model_dir));
    report.add("kernel", kernel::checks(model_dir.as_deref()));
    report.add("other programs", other_programs::checks());

    let network = match config {
        Some(config) => origin::check_sources(config, measure_time).await,
        None => OriginReport::default(),
    };
    let objects = network.objects.as_deref();

    if let Some(config) = config
        && let Some(dir) = &model_dir
    {
        let mut checks = storage::checks(config, dir, objects);
        checks.extend(storage::speed_checks(config, dir, &network, measure_time));
        report.add("storage", checks);
    }
    report.add("memory", memory::checks(objects.map(total_size)));
    report.add("network", network.checks);
    if let Some(config) = config {
        report.add("peers", peers::checks_for(config).await);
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
