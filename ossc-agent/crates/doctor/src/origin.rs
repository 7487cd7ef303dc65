//! Checks the connection to the model's store for `ossc-agent doctor`.
//!
//! The checks cover name resolution, clock skew, permissions, and the throughput of each network interface (NIC).

use std::net::SocketAddr;
use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::report::Check;
use super::route;
use ossc_base::{ByteRange, ByteSize, Nic, Object, error_chain, per_second, total_size};
use ossc_config::LoadSpec;
use ossc_hub_cache::HubFiles;
use ossc_origin::{AddressingStyle, Client, Error, Kind, Listing, OSS, S3};

/// The clock skew above which OSS and S3 reject signatures (`RequestTimeTooSkewed`, 15 minutes).
const REFUSED_SKEW_SECONDS: i64 = 15 * 60;
/// The clock skew above which the check warns. Requests still succeed with such a skew, but the times in the local
/// log differ from the store's, and the skew may grow further.
const WARN_SKEW_SECONDS: i64 = 60;
/// Size in bytes of each request while measuring the throughput. It equals the size of a large download block.
const REQUEST_BYTES: u64 = 8 << 20;
/// Bytes that are read to check whether reading is allowed.
const SAMPLE_BYTES: u64 = 4096;
/// How long to wait for a running request after the time for a measurement is over.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Results of the checks of the connection to a store.
#[derive(Debug, Default)]
pub(super) struct OriginReport {
    pub(super) checks: Vec<Check>,
    /// The model's objects, or `None` if they could not be listed.
    pub(super) objects: Option<Vec<Object>>,
    /// The measured throughput in bytes per second, or `None` if it was not measured.
    pub(super) speed: Option<u64>,
}

/// What one connection received while the throughput was measured.
struct ReadOutcome {
    bytes: u64,
    /// The error that stopped the connection before the end of the measurement, if any.
    error: Option<Error>,
}

/// Checks the connection to each store of the model. Measures the throughput of the first store only.
pub(super) async fn check_sources(config: &LoadSpec, measure_time: Duration) -> OriginReport {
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
        report.checks.push(Box::pin(check_unique_names(config)).await);
    }
    report
}

/// Lists all sources together, which fails if two of them contain the same file.
async fn check_unique_names(config: &LoadSpec) -> Check {
    let listed = match Client::for_sources(config.sources.iter(), Default::default()) {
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
    config: &LoadSpec,
    source: &ossc_origin::SourceConfig,
    measure_time: Duration,
) -> OriginReport {
    match Client::new(source.clone()) {
        // Boxed, because the futures would otherwise nest deeper than the compiler allows.
        Ok(client) => Box::pin(check_with_client(config, source, &client, measure_time)).await,
        Err(error) => {
            let advice = "correct the setting that the message names";
            OriginReport {
                checks: vec![Check::fail("endpoint", error_chain(&error), advice)],
                ..OriginReport::default()
            }
        }
    }
}

/// Checks one source of the model step by step: its server, the listing, a read, and the throughput. If
/// `measure_time` is zero, the throughput is not measured.
async fn check_with_client(
    config: &LoadSpec,
    source: &ossc_origin::SourceConfig,
    client: &Client,
    measure_time: Duration,
) -> OriginReport {
    let mut checks = Vec::new();
    // These steps form one block, so that `?` ends them at the first failed check.
    let connect_and_list = async {
        // `path` returns `Some` only if the source is a local directory, which has no server to check.
        if source.path().is_none() {
            check_server(config, source, client, &mut checks).await?;
        }
        list(config, source, client).await
    };
    let (Listing { objects, archived, .. }, list_check) = match connect_and_list.await {
        Ok(listed) => listed,
        Err(failed_check) => {
            checks.push(failed_check);
            return OriginReport { checks, ..OriginReport::default() };
        }
    };
    checks.push(list_check);

    if let Some(check) = check_region(source, client.region()) {
        checks.push(check);
    }
    // Archived objects are in a cold storage class. They may have to be restored before they can be read.
    if let Some(first) = archived.first() {
        checks.push(check_archived_read(client, first, archived.len()).await);
    }

    // Test reads on the largest object, unless even that object is empty.
    let largest = objects.iter().max_by_key(|object| object.size);
    let sample = largest.filter(|object| object.size > 0).cloned();
    let mut speed = None;
    if let Some(sample) = sample {
        let read = check_read(client, source, &sample).await;
        let may_read = read.verdict == super::Verdict::Ok;
        checks.push(read);

        if may_read && !measure_time.is_zero() {
            let (rate_checks, total_rate) = measure_nics(config, client, &sample, &objects, measure_time);
            checks.extend(rate_checks);
            if total_rate > 0 {
                speed = Some(total_rate);
            }
        }
    }

    OriginReport { checks, objects: Some(objects), speed }
}

/// Adds the checks of the route, the endpoint and the clock. Returns the failed check if the server does not answer.
async fn check_server(
    config: &LoadSpec,
    source: &ossc_origin::SourceConfig,
    client: &Client,
    checks: &mut Vec<Check>,
) -> Result<(), Check> {
    let addresses = match client.resolve_endpoint().await {
        Ok(addresses) => addresses,
        Err(error) => {
            let advice = match addressing_advice(source, &error).await {
                Some(advice) => advice,
                None if *source.kind == OSS => {
                    "check the endpoint and DNS; inside a VPC of Alibaba Cloud, use the -internal endpoint"
                        .to_owned()
                }
                None => "check the endpoint and DNS".to_owned(),
            };
            return Err(Check::fail("endpoint", error_chain(&error), advice));
        }
    };

    checks.extend(config.fetch.nics.iter().map(|nic| route::check(nic, &addresses)));

    let advice = "check the endpoint, --nic, the firewall and the proxy";
    let reach = client
        .probe_endpoint()
        .await
        .map_err(|error| Check::fail("endpoint", error_chain(&error), advice))?;
    checks.push(check_endpoint(&source.endpoint, &addresses, reach.round_trip_time));
    checks.push(check_clock(reach.clock_offset_seconds, source.kind));
    Ok(())
}

/// Reports that the endpoint has answered. An empty `name` stands for the default endpoint of AWS.
fn check_endpoint(name: &str, addresses: &[SocketAddr], took: Duration) -> Check {
    let shown: Vec<String> = addresses.iter().take(4).map(ToString::to_string).collect();
    let name = if name.is_empty() { "S3 of AWS" } else { name };
    let seen = format!("{name} ({}) answered in {} ms", shown.join(", "), took.as_millis());
    Check::ok("endpoint", seen)
}

/// Checks the local clock. `store_ahead_seconds` is the store's time minus the local time.
fn check_clock(store_ahead_seconds: Option<i64>, kind: &Kind) -> Check {
    let Some(store_ahead) = store_ahead_seconds else {
        let advice = "check whether a proxy changes the responses";
        return Check::warn("clock", "the endpoint's response contains no time", advice);
    };

    let store = kind.noun;
    let seen = match store_ahead {
        0 => format!("in sync with {store}"),
        1.. => format!("{store_ahead} s behind {store}"),
        _ => format!("{} s ahead of {store}", store_ahead.unsigned_abs()),
    };

    let advice = "set the clock (chrony or systemd-timesyncd)";
    match store_ahead.saturating_abs() {
        // Clock skew is no failure for a hub, because requests to a hub are not signed.
        skew if skew > REFUSED_SKEW_SECONDS && kind.hub.is_none() => Check::fail("clock", seen, advice),
        skew if skew > WARN_SKEW_SECONDS => Check::warn("clock", seen, advice),
        _ => Check::ok("clock", seen),
    }
}

/// Returns a warning if an S3 bucket is not in the configured region. `found` is the region that S3 has reported.
///
/// With the wrong region, S3 refuses the first request of each connection.
fn check_region(config: &ossc_origin::SourceConfig, found: Option<&str>) -> Option<Check> {
    let given = config.region.as_deref()?;
    let found = found?;
    if *config.kind != S3 || given == found {
        return None;
    }

    let seen = format!("the bucket is in {found}, not in {given}");
    Some(Check::warn("region", seen, format!("set --region {found}, or AWS_REGION")))
}

/// Lists the objects that a download would fetch. Returns the listing together with a passed check, or else the
/// failed check.
async fn list(
    config: &LoadSpec,
    source: &ossc_origin::SourceConfig,
    client: &Client,
) -> Result<(Listing, Check), Check> {
    let began = Instant::now();
    // First send a single request to find out whether the store is limiting this client's request rate. If so, report
    // that as the failure. If the request fails for any other reason, try the listing anyway.
    let listing = match client.probe_rate_limit().await {
        Err(error) if error.is_throttled() => Err(error),
        _ => client.list_with_archived().await,
    };

    match listing {
        Ok(mut listing) => {
            // For a hub, reduce the listing to the files that a download would select. The result can be ignored:
            // with an existing listing, this call sends no request, so it cannot fail.
            drop(HubFiles::select(config, client, &mut listing).await);

            let objects = &listing.objects;
            let bytes = ByteSize(total_size(objects));
            let ms = began.elapsed().as_millis();
            let seen = format!("{} objects, {bytes}, in {ms} ms", objects.len());
            Ok((listing, Check::ok("list", seen)))
        }
        Err(error) => {
            let is_listing = true;
            let advice = match addressing_advice(source, &error).await {
                Some(advice) => advice,
                None => advice(&error, source, is_listing),
            };
            Err(Check::fail("list", error_chain(&error), advice))
        }
    }
}

/// Tries both addressing styles of S3: the bucket's name in the URL's path, and in the host name. If a listing succeeds
/// with one style, returns the advice to use that style.
async fn addressing_advice(config: &ossc_origin::SourceConfig, error: &Error) -> Option<String> {
    // Another style cannot help if the store rejects the access keys, or if the host name is an alias for the bucket (a
    // CNAME).
    let is_about_keys = error.service().is_some_and(|service| service.is_about_keys());
    let is_cname = config.addressing == Some(AddressingStyle::Cname);
    if *config.kind != S3 || is_cname || is_about_keys {
        return None;
    }

    for (flag_value, style) in [("path", AddressingStyle::Path), ("host", AddressingStyle::VirtualHost)] {
        let other = ossc_origin::SourceConfig { addressing: Some(style), ..config.clone() };
        if let Ok(client) = Client::new(other)
            && client.list_with_archived().await.is_ok()
        {
            return Some(format!("set --addressing {flag_value}: with it, the store lists the objects"));
        }
    }
    None
}

/// Checks whether archived objects can be read, by reading one of them. A bucket can be configured to allow real-time
/// access to archived objects.
async fn check_archived_read(client: &Client, first: &Object, count: usize) -> Check {
    let seen = format!("{count} objects are archived, such as {}", first.key);
    match read_first_bytes(client, first).await {
        Ok(()) => Check::ok("archived", format!("{seen}; they can be read")),
        Err(error) => {
            let advice = "restore them (ossutil restore), or allow real-time access of archived objects \
                          for the bucket";
            Check::fail("archived", format!("{seen}: {}", error_chain(&error)), advice)
        }
    }
}

async fn check_read(client: &Client, source: &ossc_origin::SourceConfig, object: &Object) -> Check {
    match read_first_bytes(client, object).await {
        Ok(()) => Check::ok("read", format!("{} can be read", object.key)),
        Err(error @ Error::NoRanges { .. }) => {
            let advice = "each file arrives in order, over one connection: let the server or its proxy forward the Range \
                 header";
            Check::warn("read", error_chain(&error), advice)
        }
        Err(error) => {
            let is_listing = false;
            let advice = advice(&error, source, is_listing);
            Check::fail("read", error_chain(&error), advice)
        }
    }
}

/// Reads the first bytes of an object.
async fn read_first_bytes(client: &Client, object: &Object) -> Result<(), Error> {
    if object.size == 0 {
        return Ok(());
    }

    // `None` leaves the choice of the NIC to the kernel.
    let mut connection = client.connection(None);
    let range = ByteRange::new(0, object.size.min(SAMPLE_BYTES));
    let mut body = connection.get(object, range).await?;
    // Receive the whole body in pieces of any size, and discard it.
    while body.next(usize::MAX).await?.is_some() {}
    Ok(())
}

/// Returns advice for an error, which depends on the kind of store. `is_listing` says whether a listing failed, as
/// opposed to a read.
fn advice(error: &Error, source: &ossc_origin::SourceConfig, is_listing: bool) -> String {
    (source.kind.advice)(error, source, is_listing)
        .unwrap_or_else(|| "correct the cause of this error, then run doctor again".to_owned())
}

/// Measures the throughput of each configured NIC, or of the default route. The NICs are measured one after another, so
/// that they do not compete for the store's bandwidth.
///
/// Returns the checks and the total rate in bytes per second. The last check estimates how long the whole download will
/// take.
fn measure_nics(
    config: &LoadSpec,
    client: &Client,
    sample: &Object,
    objects: &[Object],
    time: Duration,
) -> (Vec<Check>, u64) {
    let nics: Vec<Option<&Nic>> = match config.fetch.nics.as_slice() {
        // `None` stands for the default route.
        [] => vec![None],
        configured => configured.iter().map(Some).collect(),
    };
    let threads = config.fetch.threads.get();
    let connections_per_thread = config.fetch.connections_per_thread.get();
    let connections = threads.saturating_mul(connections_per_thread);

    let mut checks = Vec::new();
    let mut total_rate = 0;
    for nic in nics {
        let name = nic.map_or("throughput".to_owned(), |nic| format!("throughput {nic}"));
        match measure_nic(client, sample, nic, threads, connections_per_thread, time) {
            Ok(rate) => {
                total_rate += rate;
                let seen = format!("{}/s with {connections} connections", ByteSize(rate));
                checks.push(Check::ok(name, seen));
            }
            Err(error) => {
                checks.push(Check::fail(name, error_chain(&error), "check this source's route and NIC"))
            }
        }
    }

    let model_bytes = total_size(objects);
    // If nothing arrived, the rate is 0 and there is no estimate.
    if let Some(seconds) = model_bytes.checked_div(total_rate) {
        let seen = format!("{} in about {seconds} s at {}/s", ByteSize(model_bytes), ByteSize(total_rate));
        checks.push(Check::ok("time to load", seen));
    }
    (checks, total_rate)
}

/// Measures the bytes per second that arrive through `nic`, with as many threads and connections as a real download
/// uses.
///
/// Fails only if no bytes arrive. This function blocks the async runtime, which is harmless because nothing else runs
/// meanwhile.
fn measure_nic(
    client: &Client,
    sample: &Object,
    nic: Option<&Nic>,
    threads: u32,
    connections_per_thread: u32,
    time: Duration,
) -> Result<u64, Error> {
    let began = Instant::now();
    let until = began + time;

    let outcomes: Vec<ReadOutcome> = thread::scope(|scope| {
        let spawn = |index: u32| {
            let first = index * connections_per_thread;
            let connections = first..first + connections_per_thread;
            scope.spawn(move || read_on_this_thread(client, sample, nic, connections, until))
        };
        let handles: Vec<_> = (0..threads).map(spawn).collect();
        // A thread that panicked contributes no bytes.
        handles.into_iter().filter_map(|handle| handle.join().ok()).flatten().collect()
    });

    let bytes: u64 = outcomes.iter().map(|outcome| outcome.bytes).sum();
    match outcomes.into_iter().find_map(|outcome| outcome.error) {
        Some(error) if bytes == 0 => Err(error),
        // Bytes that arrive after `time` are not counted, so do not count the extra time either.
        _ => Ok(per_second(bytes, began.elapsed().min(time))),
    }
}

/// Opens one connection for each number in `connections`, and reads `sample` over all of them on the current thread.
/// Returns what each connection received.
fn read_on_this_thread(
    client: &Client,
    sample: &Object,
    nic: Option<&Nic>,
    connections: Range<u32>,
    until: Instant,
) -> Vec<ReadOutcome> {
    let runtime = match ossc_sys::wait::event_loop() {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(
                event = "measurement_thread_failed",
                %error,
                "cannot start the event loop of a measurement thread; the measured speed is too low"
            );
            return Vec::new();
        }
    };

    runtime.block_on(async {
        let mut tasks = JoinSet::new();
        for index in connections {
            let client = client.clone();
            let object = sample.clone();
            let nic = nic.cloned();
            tasks.spawn(async move { read_until(&client, &object, nic.as_ref(), index.into(), until).await });
        }
        tasks.join_all().await
    })
}

/// Reads the object over and over until the deadline, in blocks of `REQUEST_BYTES`. `index` is the number of the
/// connection. It is also the first block to read, so that the connections start at different offsets.
async fn read_until(
    client: &Client,
    object: &Object,
    nic: Option<&Nic>,
    index: u64,
    until: Instant,
) -> ReadOutcome {
    let mut connection = client.connection(nic.cloned());
    let block_count = object.size.div_ceil(REQUEST_BYTES).max(1);
    let mut bytes = 0_u64;

    let read = async {
        let mut block = index;
        loop {
            let start = (block % block_count) * REQUEST_BYTES;
            let range = ByteRange::new(start, (start + REQUEST_BYTES).min(object.size));
            let mut body = connection.get(object, range).await?;
            while let Some(piece) = body.next(usize::MAX).await? {
                if Instant::now() >= until {
                    return Ok(());
                }
                bytes = bytes.saturating_add(piece.len() as u64);
            }
            block = block.wrapping_add(1);
        }
    };

    let time_limit = until.saturating_duration_since(Instant::now()) + REQUEST_TIMEOUT;
    let error = match tokio::time::timeout(time_limit, read).await {
        Ok(Err(error)) => Some(error),
        // A timeout is no error. It ends the measurement, just as the deadline does.
        Ok(Ok(())) | Err(_) => None,
    };
    ReadOutcome { bytes, error }
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

    #[test]
    fn a_clock_is_judged_by_what_oss_refuses() {
        for (ahead, verdict, words) in [
            (Some(0), Verdict::Ok, "in sync"),
            (Some(59), Verdict::Ok, "behind"),
            (Some(-61), Verdict::Warn, "ahead"),
            (Some(901), Verdict::Fail, "901 s behind"),
            (Some(i64::MIN), Verdict::Fail, "ahead"),
            (None, Verdict::Warn, "no time"),
        ] {
            let check = check_clock(ahead, &OSS);
            assert_eq!(check.verdict, verdict, "{ahead:?}");
            assert!(check.seen.contains(words), "{}", check.seen);
        }
    }
}
