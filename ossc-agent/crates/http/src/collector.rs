//! Sends the spans of a load to an OpenTelemetry collector.
//!
//! The exporter calls the client on the thread that sends batches and does nothing else, so it may block.

use std::io;
use std::sync::Mutex;

use async_trait::async_trait;
use bytes::Bytes;
use hyper::header::USER_AGENT;
use hyper::{Request, Response, Uri};
use opentelemetry_http::{HttpClient, HttpError};
use tokio::runtime::Runtime;

use super::authority::Authority;
use super::dial::Dialer;
use super::exchange::{self, Limits};
use super::request_observer::{Operation, RequestInfo};
use super::uri;
use ossc_base::lock;
use ossc_telemetry::spans::{TIMEOUT, TraceExporter};

/// The size limit is small, because a response that names rejected spans is short.
const LIMITS: Limits = Limits { timeout: TIMEOUT, max_body_bytes: 64 << 10 };

/// Sends batches, each over a connection of its own.
#[derive(Debug)]
struct CollectorClient {
    runtime: Runtime,
    dialer: Dialer,
    /// Why the last batch failed. Only the first failure in a row is logged.
    last_failure: Mutex<Option<String>>,
}

/// Starts the trace of a load, whose spans go to this collector.
pub fn export_spans(collector: &Uri) -> io::Result<TraceExporter> {
    let client = CollectorClient {
        runtime: ossc_sys::wait::event_loop()?,
        dialer: Dialer::default(),
        last_failure: Mutex::default(),
    };
    TraceExporter::start(collector, client)
}

impl CollectorClient {
    /// Sends one batch.
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let (head, body) = request.into_parts();
        let url = head.uri.to_string();
        let (server, target) = uri::split_address(&url);
        let headers: Vec<_> = head
            .headers
            .iter()
            .filter(|(name, _)| **name != USER_AGENT)
            .filter_map(|(name, value)| Some((name.as_str(), value.to_str().ok()?)))
            .collect();

        let authority = &Authority::parse(server)?;
        let info = RequestInfo::control(Operation::Probe, target, 1);
        let request = exchange::Request {
            method: head.method,
            authority,
            hub: None,
            target,
            headers: &headers,
            body,
            info,
        };

        let response = exchange::send(&self.dialer, request, LIMITS).await?;
        Ok(Response::builder().status(response.status).body(response.body.to_vec().into())?)
    }

    fn log_outcome(&self, outcome: &Result<Response<Bytes>, HttpError>) {
        let failure = match outcome {
            Ok(reply) if reply.status().is_success() => None,
            Ok(reply) => Some(format!("status {}", reply.status())),
            Err(error) => Some(error.to_string()),
        };

        let mut last_failure = lock(&self.last_failure);
        if let Some(failure) = &failure
            && last_failure.is_none()
        {
            tracing::warn!(
                event = "spans_rejected",
                failure,
                "the collector did not accept spans; they are dropped until it accepts some"
            );
        }
        *last_failure = failure;
    }
}

#[async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let outcome = self.runtime.block_on(self.send(request));
        self.log_outcome(&outcome);
        outcome
    }
}
