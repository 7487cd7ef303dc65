//! Serves the Prometheus metrics of the CSI driver and of its child processes.
//!
//! The agent of each [copy](crate::model_copy) has metrics of its own. The driver collects all these metrics, so that
//! Prometheus needs to scrape only one port on each node.

use std::future::pending;

use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;

use super::Error;
use super::cache::Cache;
use super::node_status::NodeStatus;
use super::settings::Settings;

/// The port that the Helm chart names `metrics`.
const PORT: u16 = 9464;

/// Counts the kubelet's requests to mount a new volume. The counter has one label, `result`.
#[derive(Clone, Default)]
pub(super) struct Mounts(Family<[(&'static str, &'static str); 1], Counter>);

impl Mounts {
    pub(super) fn count(&self, result: &'static str) {
        self.0.get_or_create(&[("result", result)]).inc();
    }
}

/// Serves the metrics to Prometheus, if the settings enable that. Returns only if the port cannot be bound.
pub(super) async fn serve(
    settings: &Settings,
    node: &NodeStatus,
    cache: &'static Cache,
    mounts: Mounts,
) -> Error {
    if !settings.metrics {
        return pending().await;
    }

    let listener = match TcpListener::bind((node.address(), PORT)).await {
        Ok(listener) => listener,
        Err(source) => return Error::io("listen at", "the port of the metrics")(source),
    };

    let node = node.name().to_owned();
    let collect = async move || {
        let mut texts = vec![(node.clone(), driver_metrics(cache, &mounts))];
        for copy in cache.copies() {
            // An unused copy has no agent that could answer, and is left out.
            if let Ok(text) = ossc_status::Client::new(&copy.record().dir).metrics().await {
                texts.push((format!("{node}/{}", copy.name()), String::from_utf8_lossy(&text).into_owned()));
            }
        }
        texts
    };
    // This `serve` never returns. The empty `match` converts its uninhabited result into an `Error`.
    match ossc_csi::metrics::serve(listener, collect).await {}
}

fn driver_metrics(cache: &Cache, mounts: &Mounts) -> String {
    let mut registry = Registry::with_prefix("ossc_driver");

    // Create each counter with the value 0, because Prometheus can detect the first increase of a counter only if it
    // has seen the counter before.
    for result in ["mounted", "mounted_in_outage", "waiting", "failed"] {
        drop(mounts.0.get_or_create(&[("result", result)]));
    }
    registry.register("mounts", "Calls from the kubelet to publish a new volume", mounts.0.clone());
    registry.register("evicted_copies", "Unused copies that were deleted", cache.evictions().clone());

    // `gauge_by_place` creates a metric with one gauge for each place that stores copies: a folder on a disk, or the
    // memory.
    let gauge_by_place = Family::<[(&str, String); 1], Gauge>::default;
    let used = gauge_by_place();
    let unused = gauge_by_place();
    let budget = gauge_by_place();
    for place in cache.places() {
        for (family, bytes) in [(&used, place.used), (&unused, place.unused), (&budget, place.budget)] {
            family.get_or_create(&[("place", place.name.clone())]).set(bytes.try_into().unwrap_or(i64::MAX));
        }
    }
    registry.register("used_bytes", "Size of the copies that pods or the chart need", used);
    registry.register("unused_bytes", "Size of the copies that may be deleted", unused);
    registry.register("budget_bytes", "Limit for all copies", budget);

    let mut text = String::new();
    // Writing to a String cannot fail.
    encode(&mut text, &registry).ok();
    text
}
