//! Exports the loading of a model as an OpenTelemetry trace.
//!
//! The root span covers the whole load. Its children are the steps of the load, the files, and a sample of the requests
//! to the store.
//!
//! A dedicated thread sends the spans in batches to the OpenTelemetry collector that the user has configured (OTLP,
//! protobuf over HTTP). If the collector does not accept a batch, the spans of that batch are dropped, and the load
//! continues.
//!
//! The module `agent` creates the trace. Each step is reported by the code that performs it, in `agent` or in the crate
//! `http`. docs/reference/monitoring.md lists the spans.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use hyper::Uri;
use opentelemetry::trace::{
    Span as _, SpanKind, Status, TraceContextExt as _, Tracer as _, TracerProvider as _,
};
use opentelemetry::{Context, KeyValue, Value};
use opentelemetry_http::HttpClient;
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider, Span};

use ossc_base::lock;
use ossc_sys::privileges;

/// Sampling interval for successful requests: every 100th request is exported. A span for each request would be too
/// much, because loading a model of 664 GB takes about 80,000 requests.
const SAMPLE_EVERY: u64 = 100;
/// Timeout for sending one batch to the collector.
pub const TIMEOUT: Duration = Duration::from_secs(5);
/// The path to use if the collector's address has no path (OTLP specification, "OTLP/HTTP Request").
const PATH: &str = "/v1/traces";

/// Exports the trace of one model load. Clones add their spans to the same trace.
#[derive(Debug, Clone)]
pub struct TraceExporter(Arc<ExporterState>);

#[derive(Debug)]
struct ExporterState {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    /// The root span, which covers the load. `None` after it has ended.
    load: Mutex<Option<Span>>,
    /// Context that makes a span a child of the load's span.
    parent: Context,
    started_at: SystemTime,
    /// Whether the span "first byte" was recorded. That span lasts from the start of the load until the first byte of
    /// any object arrives.
    has_first_byte: AtomicBool,
    /// Number of requests so far that succeeded at the first attempt. One in [`SAMPLE_EVERY`] of them is exported.
    requests: AtomicU64,
}

/// A completed request.
#[derive(Debug)]
pub struct RequestSpan<'a> {
    /// The purpose of the request: `get`, `head`, `list`, `credentials` or `probe`.
    pub operation: &'static str,
    /// The key of the object, or the prefix of a listing.
    pub key: &'a str,
    /// How long the request took. The request is assumed to have ended just now.
    pub took: Duration,
    /// Number of the attempt, from 1.
    pub attempt: u32,
    /// HTTP status, if there was a response.
    pub status: Option<u16>,
    /// Why the request failed.
    pub error: Option<&'a str>,
    /// Bytes of the reply's body.
    pub bytes: u64,
}

/// Whether the URI is a valid address for a collector: `http://HOST[:PORT][/PATH]`. The crate `config` checks the
/// setting with this function.
#[must_use]
pub fn is_collector_uri(uri: &Uri) -> bool {
    // A login would not be sent, but would stand in the log.
    let has_login = uri.authority().is_some_and(|authority| authority.as_str().contains('@'));
    uri.scheme_str() == Some("http") && uri.host().is_some_and(|host| !host.is_empty()) && !has_login
}

impl TraceExporter {
    /// Starts the trace, with the root span of the load. `collector` must satisfy [`is_collector_uri`].
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn start(collector: &Uri, client: impl HttpClient + 'static) -> io::Result<Self> {
        let endpoint = match collector.path() {
            "" | "/" => format!("{}{PATH}", collector.to_string().trim_end_matches('/')),
            _ => collector.to_string(),
        };

        // The provider starts its own thread to send spans. That thread inherits the Linux capabilities of the thread
        // that builds the provider, but needs none. So build the provider on a short-lived thread without privileges.
        let builder_thread =
            privileges::spawn("ossc-spans", privileges::NONE, || build_provider(endpoint, client))?;
        let Ok(provider) = builder_thread.join() else {
            return Err(io::Error::other("the thread that starts the exporter of spans panicked"));
        };
        let provider = provider?;

        let tracer = provider.tracer("ossc-agent");
        let began = SystemTime::now();
        let load =
            tracer.span_builder("load").with_start_time(began).start_with_context(&tracer, &Context::new());
        let context = load.span_context().clone();
        tracing::info!(
            event = "trace_export_started",
            // A query may contain a token.
            collector = %collector.to_string().split('?').next().unwrap_or_default(),
            trace = %context.trace_id(),
            "exporting an OpenTelemetry trace of the load"
        );

        Ok(Self(Arc::new(ExporterState {
            provider,
            tracer,
            load: Mutex::new(Some(load)),
            // A "remote" context holds only the ids of the root span. The span itself stays in `load`, for `end_load`.
            parent: Context::new().with_remote_span_context(context),
            started_at: began,
            has_first_byte: AtomicBool::new(false),
            requests: AtomicU64::new(0),
        })))
    }

    /// When the load began.
    #[must_use]
    pub fn started_at(&self) -> SystemTime {
        self.0.started_at
    }

    /// Records a step that began at `began` and ends now.
    pub fn record_step(
        &self,
        name: &'static str,
        began: SystemTime,
        attributes: impl IntoIterator<Item = (&'static str, Value)>,
    ) {
        self.start_span(name, SpanKind::Internal, began, attributes).end();
    }

    /// Records a completed request. A request that failed or is a retry is always exported. Of the requests that
    /// succeed at the first attempt, only a sample is exported.
    pub fn record_request(&self, request: &RequestSpan<'_>) {
        let succeeded_at_first_attempt = request.error.is_none() && request.attempt == 1;
        if succeeded_at_first_attempt {
            let number = self.0.requests.fetch_add(1, Ordering::Relaxed);
            if !number.is_multiple_of(SAMPLE_EVERY) {
                return;
            }
        }

        let now = SystemTime::now();
        let began = now.checked_sub(request.took).unwrap_or(now);
        let attributes = [
            ("oss.operation", request.operation.into()),
            ("oss.key", request.key.to_owned().into()),
            ("oss.attempt", i64::from(request.attempt).into()),
            ("oss.bytes", int_value(request.bytes)),
        ];
        let status = request.status.map(|status| ("http.response.status_code", i64::from(status).into()));
        let attributes = attributes.into_iter().chain(status);

        let mut span = self.start_span("request", SpanKind::Client, began, attributes);
        if let Some(error) = request.error {
            span.set_status(Status::error(error.to_owned()));
        }
        span.end_with_timestamp(now);
    }

    /// Call this whenever bytes of an object arrive. The first call records the span "first byte". Later calls cost
    /// only one atomic read.
    pub fn on_first_byte(&self) {
        if self.0.has_first_byte.load(Ordering::Relaxed) {
            return;
        }

        // Several threads may get here at once. The swap lets only one of them record the span.
        let was_recorded = self.0.has_first_byte.swap(true, Ordering::Relaxed);
        if !was_recorded {
            self.record_step("first byte", self.0.started_at, []);
        }
    }

    /// Ends the span of the load. `files` and `bytes` become its attributes. `incomplete` is the number of files that
    /// are not complete, and any such file marks the span as failed. Later calls do nothing.
    pub fn end_load(&self, files: usize, incomplete: usize, bytes: u64) {
        let Some(mut load) = lock(&self.0.load).take() else {
            return;
        };

        load.set_attribute(KeyValue::new("ossc.files", int_value(files as u64)));
        load.set_attribute(KeyValue::new("ossc.bytes", int_value(bytes)));
        if incomplete > 0 {
            load.set_status(Status::error(format!("{incomplete} files are not complete")));
        }
        load.end();
    }

    /// Flushes the remaining spans, with `limit` as the timeout. Called by the agent at the end of the run.
    pub fn shutdown(&self, limit: Duration) {
        if let Err(error) = self.0.provider.shutdown_with_timeout(limit) {
            tracing::warn!(
                event = "spans_not_flushed",
                %error,
                "cannot send the last spans to the collector; they are dropped"
            );
        }
    }

    fn start_span(
        &self,
        name: &'static str,
        kind: SpanKind,
        began: SystemTime,
        attributes: impl IntoIterator<Item = (&'static str, Value)>,
    ) -> Span {
        let attributes = attributes.into_iter().map(|(key, value)| KeyValue::new(key, value));
        let span = self.0.tracer.span_builder(name).with_kind(kind).with_start_time(began);
        span.with_attributes(attributes).start_with_context(&self.0.tracer, &self.0.parent)
    }
}

/// Converts a number to an attribute value. OpenTelemetry's integers are `i64`, so a larger number becomes `i64::MAX`.
#[must_use]
pub fn int_value(number: u64) -> Value {
    i64::try_from(number).unwrap_or(i64::MAX).into()
}

fn build_provider(endpoint: String, client: impl HttpClient + 'static) -> io::Result<SdkTracerProvider> {
    let exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(client)
        .with_protocol(Protocol::HttpBinary)
        .with_endpoint(endpoint)
        .with_timeout(TIMEOUT)
        .build()
        .map_err(io::Error::other)?;

    let version = KeyValue::new("service.version", env!("CARGO_PKG_VERSION"));
    let host = KeyValue::new("host.name", ossc_sys::procfs::host_name());
    let resource = Resource::builder().with_service_name("ossc-agent").with_attributes([version, host]);

    Ok(SdkTracerProvider::builder()
        .with_sampler(Sampler::AlwaysOn)
        .with_resource(resource.build())
        .with_batch_exporter(exporter)
        .build())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_collector_is_named_by_an_http_address() {
        for (address, is_one) in [
            ("http://127.0.0.1:4318", true),
            ("http://collector.local/otlp/v1/traces", true),
            ("https://collector.local", false),
            ("http://user:password@collector.local", false),
            ("collector:4318", false),
            ("/v1/traces", false),
        ] {
            assert_eq!(address.parse::<Uri>().is_ok_and(|uri| is_collector_uri(&uri)), is_one, "{address}");
        }
    }
}
