//! Exports the metrics in the OpenMetrics text format, for Prometheus.
//!
//! Most metrics come from a [`Snapshot`] of the load's status. The labelled counters and the histograms of durations
//! are not in a snapshot, and come directly from the collector. docs/reference/monitoring.md lists all names.
//!
//! docs/concepts/how-it-works.md#terms explains the terms in the help texts, such as held, gate and keeper.

use std::fmt;
use std::time::SystemTime;

use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::{Registry, Unit};

use super::collect::{Detail, StatusCollector};
use super::complete_model::CompleteModel;
use super::snapshot::{PeerSharing, Snapshot, WarmupStats};
use ossc_telemetry::metrics::Labels;

/// Value of `Content-Type` for the metrics.
pub(super) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// All metrics as text.
pub(super) fn text(collector: &StatusCollector) -> Result<String, fmt::Error> {
    let snapshot = collector.snapshot(Detail::Summary);

    let mut registry = Registry::with_prefix("ossc");
    register_load(&mut registry, &snapshot, collector.start_time());
    register_evictions(&mut registry, &snapshot, collector);
    if let Some(warming) = &snapshot.warming {
        register_warming(&mut registry, warming);
    }
    register_network(&mut registry, &snapshot);
    if let Some(sharing) = &snapshot.peers {
        register_peers(&mut registry, sharing);
    }
    register_requests(&mut registry, &snapshot, collector);
    register_priorities(&mut registry, &snapshot);
    register_readers(&mut registry, &snapshot, collector);

    let mut text = String::new();
    encode(&mut text, &registry)?;
    Ok(text)
}

/// The metrics of a complete model as text. Those of a download are left out.
pub(super) fn text_of_complete(model: &CompleteModel) -> Result<String, fmt::Error> {
    let snapshot = model.snapshot();

    let mut registry = Registry::with_prefix("ossc");
    register_load(&mut registry, &snapshot, model.start_time);
    if let Some(sharing) = &snapshot.peers {
        register_peers(&mut registry, sharing);
    }

    let mut text = String::new();
    encode(&mut text, &registry)?;
    Ok(text)
}

/// Registers the metrics of the load's progress.
fn register_load(registry: &mut Registry, snapshot: &Snapshot, start_time: SystemTime) {
    // By Prometheus's convention, an info metric always has the value 1, and carries its information in a label.
    let build: Family<Labels<1>, Gauge> = Family::default();
    build.get_or_create(&[("version", snapshot.agent.version.clone())]).set(1);
    registry.register("build_info", "The agent's version, as a label", build);

    let since_1970 = start_time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let start = ConstGauge::new(since_1970.as_secs_f64());
    registry.register_with_unit(
        "start_time",
        "Start time of the agent, in seconds since 1970",
        Unit::Seconds,
        start,
    );

    let bytes = &snapshot.bytes;
    for (name, help, value) in [
        ("model", "Bytes of all files of the model", bytes.total),
        ("ready", "Bytes that can be read without waiting", bytes.ready),
        ("ready_at_start", "Bytes that were ready when the agent started", bytes.at_start),
    ] {
        registry.register_with_unit(name, help, Unit::Bytes, gauge(value));
    }

    for (name, help, value) in [
        (
            // While the layers of a container image are unpacked, the metrics for bytes, files and blocks describe
            // those layers, and not the model's files. The metric `unpacking` is then 1.
            "unpacking",
            "1 while bytes, files and blocks are those of layers that are being unpacked",
            snapshot.unpacking.into(),
        ),
        ("files", "Files of the model", snapshot.files_total),
        ("files_complete", "Files that are complete", snapshot.files_complete),
        ("files_evicted", "Files that were complete and are evicted now", snapshot.files_evicted),
        ("blocks", "Blocks of all files", snapshot.blocks.total),
        ("blocks_ready", "Blocks that are ready", snapshot.blocks.ready),
    ] {
        registry.register(name, help, gauge(value));
    }
}

/// Registers the metrics of evictions.
fn register_evictions(registry: &mut Registry, snapshot: &Snapshot, collector: &StatusCollector) {
    // A value that is `None` is not exported. Both values are `None` unless eviction is configured.
    let limits = &snapshot.eviction;
    for (name, help, value) in [
        ("memory", "Bytes of memory that files take, if that is limited", limits.memory_bytes),
        ("memory_budget", "Maximum bytes of memory that files may take", limits.budget_bytes),
    ] {
        if let Some(value) = value {
            registry.register_with_unit(name, help, Unit::Bytes, gauge(value));
        }
    }

    let metrics = &collector.components().evictions;
    let help = "Evictions of complete files, by cause";
    registry.register("evictions", help, metrics.evictions.clone());

    let help = "Bytes that evictions freed, by cause";
    registry.register_with_unit("evicted", help, Unit::Bytes, metrics.freed.clone());
}

fn register_warming(registry: &mut Registry, warming: &WarmupStats) {
    let help = "Bytes of complete files read from the disk ahead of readers";
    registry.register_with_unit("warming_read", help, Unit::Bytes, gauge(warming.read_bytes));

    let help = "Bytes of complete files that are still to be read ahead";
    registry.register_with_unit("warming_left", help, Unit::Bytes, gauge(warming.left_bytes));
}

fn register_network(registry: &mut Registry, snapshot: &Snapshot) {
    let received: Family<Labels<2>, Counter> = Family::default();
    let connections: Family<Labels<1>, Gauge> = Family::default();
    let up: Family<Labels<1>, Gauge> = Family::default();

    for stats in &snapshot.sources {
        // Only the store's entries name a network interface. The label is empty for the other sources.
        let nic = stats.nic.clone().unwrap_or_default();
        let labels = [("source", stats.source.clone()), ("nic", nic.clone())];
        received.get_or_create(&labels).inc_by(stats.received_bytes);

        // Only the entries for the store's network interfaces (NICs) have these two values.
        if let (Some(open), Some(is_up)) = (stats.connections, stats.up) {
            connections.get_or_create(&[("nic", nic.clone())]).set(open.into());
            up.get_or_create(&[("nic", nic)]).set(is_up.into());
        }
    }

    let help = "Bytes of objects received, by source (oss, peer or copy) and NIC";
    registry.register_with_unit("received", help, Unit::Bytes, received);
    registry.register("connections", "Active connections to the store, by NIC", connections);
    registry.register("nic_up", "0 while a NIC is not used because requests through it failed", up);

    let active = gauge(snapshot.connections.active.into());
    registry.register("connections_active", "Connections to the store that may be active now", active);
}

/// Registers the metrics of the exchange of blocks with peers.
fn register_peers(registry: &mut Registry, sharing: &PeerSharing) {
    registry.register("peers", "Other nodes that are reachable", gauge(sharing.members));
    let help = "Nodes whose blocks are no longer accepted because they sent wrong bytes";
    registry.register("peers_quarantined", help, gauge(sharing.quarantined));

    let bytes = &sharing.bytes;
    let reasons = [
        ("owner", bytes.owner),
        ("backup", bytes.backup),
        ("fallback", bytes.fallback),
        ("no_peers", bytes.no_peers),
        ("refetch", bytes.refetch),
    ];
    let help = "Bytes of blocks that this node requested from the store, by reason";
    registry.register_with_unit("peer_origin_read", help, Unit::Bytes, counters("reason", reasons));

    let help = "Bytes of blocks sent to peers";
    registry.register_with_unit("peer_served", help, Unit::Bytes, counter(bytes.served));

    let requests = &sharing.requests;
    // A block's owner is the node that reads it from the store. A holder is any node that already has it.
    let recipients = [("owner", requests.owner), ("holder", requests.holder)];
    registry.register("peer_requests", "Requests to peers for blocks", counters("to", recipients));

    let answers = [
        ("redirected", requests.redirected),
        ("not_yet", requests.not_yet),
        ("not_here", requests.not_here),
        ("busy", requests.busy),
        ("failed", requests.failed),
        ("corrupt", requests.corrupt),
    ];
    let help = "Requests to peers that did not return the block";
    registry.register("peer_misses", help, counters("answer", answers));
}

fn register_requests(registry: &mut Registry, snapshot: &Snapshot, collector: &StatusCollector) {
    let requests = &collector.components().requests;
    // The label for the HTTP status has two special values: `none` if no response arrived, and `given_up` if ossc
    // cancelled the request.
    let help = "Requests to the store that have ended, by operation, HTTP status (none without a response, given_up) \
                and error code";
    registry.register("requests", help, requests.completed.clone());
    registry.register("request_retries", "Requests to the store that were retries", requests.retries.clone());

    let help = "Duration of requests to the store up to their last byte";
    registry.register_with_unit("request_duration", help, Unit::Seconds, requests.durations.clone());

    let help = "Time from the start of ranged requests to the head of their response";
    registry.register_with_unit(
        "request_first_byte",
        help,
        Unit::Seconds,
        requests.time_to_first_byte.clone(),
    );

    let counts = &snapshot.requests;
    let help = "Responses of the store that asked for fewer requests";
    registry.register("throttled", help, counter(counts.throttled));
    registry.register("blocks_lost", "Blocks that failed after all retries", counter(counts.blocks_lost));
}

fn register_priorities(registry: &mut Registry, snapshot: &Snapshot) {
    let started: Family<Labels<1>, Counter> = Family::default();
    let queued: Family<Labels<1>, Gauge> = Family::default();
    for counts in &snapshot.priorities {
        let labels = [("priority", counts.priority.clone())];
        started.get_or_create(&labels).inc_by(counts.begun_blocks);
        queued.get_or_create(&labels).set(i64::try_from(counts.queued_blocks).unwrap_or(i64::MAX));
    }

    let help = "Blocks whose fetch has started, by priority: demand (a reader waits), planned, background";
    registry.register("priority_blocks", help, started);
    registry.register("priority_queued_blocks", "Missing blocks in the queue, by priority", queued);
}

fn register_readers(registry: &mut Registry, snapshot: &Snapshot, collector: &StatusCollector) {
    let readers = &snapshot.readers;
    registry.register("readers_held", "Readers that wait for bytes now", gauge(readers.held));

    let longest = ConstGauge::new(readers.longest_hold_seconds);
    let help = "Longest wait so far among the readers that are held now";
    registry.register_with_unit("longest_hold", help, Unit::Seconds, longest);

    let help = "Time that readers were held";
    registry.register_with_unit("reader_hold", help, Unit::Seconds, collector.gate_metrics().hold_times());

    let help = "Reader calls that failed instead of returning bytes";
    registry.register("readers_denied", help, counter(readers.denied_total));

    let help =
        "1 if the gate no longer receives events from the kernel: readers wait until the agent is restarted";
    registry.register("gate_broken", help, gauge(snapshot.gate_broken.into()));

    let help = "1 if the kernel refuses the lock of incomplete files: readers get zeros if agent and keeper are both killed";
    let is_missing = snapshot.kernel_lock.as_ref().is_some_and(|lock| !lock.attached);
    registry.register("kernel_lock_missing", help, gauge(is_missing.into()));

    let accesses = counters("result", [("hit", snapshot.prefetch.hits), ("miss", snapshot.prefetch.misses)]);
    let help =
        "First accesses of readers to blocks: hit if the bytes were ready, miss if the reader had to wait";
    registry.register("prefetch_accesses", help, accesses);
}

fn gauge(value: u64) -> ConstGauge<u64> {
    ConstGauge::new(value)
}

fn counter(value: u64) -> ConstCounter<u64> {
    ConstCounter::new(value)
}

/// Returns one counter for each entry of `counts`. An entry consists of a value of `label`, and the count for that
/// value.
fn counters(
    label: &'static str,
    counts: impl IntoIterator<Item = (&'static str, u64)>,
) -> Family<Labels<1>, Counter> {
    let family: Family<Labels<1>, Counter> = Family::default();
    for (name, count) in counts {
        family.get_or_create(&[(label, name.to_owned())]).inc_by(count);
    }
    family
}
