//! HTTP client of the OpenTelemetry exporter. It sends each batch of spans to the collector in one POST, with the
//! HTTP library that the agent uses anyway. The exporter calls it on the thread that sends batches and does nothing
//! else, so it may block.

use std::io;
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{HOST, HeaderValue};
use hyper::http::uri::{Parts, Uri};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use opentelemetry_http::{HttpClient, HttpError};
use tokio::runtime::{Builder, Runtime};

use ossc_base::lock;
use ossc_sys::socket::HappyEyeballs;

/// Port if the address has none.
const DEFAULT_PORT: u16 = 80;
/// Longest response that is read, in bytes: one that names rejected spans is short.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// Sends batches, each over a connection of its own.
#[derive(Debug)]
pub(super) struct CollectorClient {
    runtime: Runtime,
    timeout: Duration,
    dialer: HappyEyeballs,
    /// Why the last batch failed. Only the first failure in a row is logged.
    last_failure: Mutex<Option<String>>,
}

impl CollectorClient {
    pub(super) fn new(timeout: Duration) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Self { runtime, timeout, dialer: HappyEyeballs::default(), last_failure: Mutex::default() })
    }

    fn log_outcome(&self, outcome: &Result<Response<Bytes>, HttpError>) {
        let failure = match outcome {
            Ok(reply) if reply.status().is_success() => None,
            Ok(reply) => Some(format!("status {}", reply.status())),
            Err(error) => Some(error.to_string()),
        };
        let mut last = lock(&self.last_failure);
        if let (Some(failure), None) = (&failure, &*last) {
            tracing::warn!(
                event = "spans_rejected",
                failure,
                "the collector did not accept spans; they are dropped until it accepts some"
            );
        }
        *last = failure;
    }
}

#[async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let exchange = round_trip(&self.dialer, self.timeout, request);
        let exchange = async { tokio::time::timeout(self.timeout, exchange).await };
        // Nothing else runs on this thread, and the caller has no event loop of tokio.
        let outcome = self.runtime.block_on(exchange).unwrap_or_else(|elapsed| Err(elapsed.into()));
        self.log_outcome(&outcome);
        outcome
    }
}

async fn round_trip(
    dialer: &HappyEyeballs,
    limit: Duration,
    request: Request<Bytes>,
) -> Result<Response<Bytes>, HttpError> {
    let (mut head, body) = request.into_parts();
    let authority = head.uri.authority().ok_or("the address of the collector has no host")?.clone();
    let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
    let found = tokio::net::lookup_host((host, authority.port_u16().unwrap_or(DEFAULT_PORT))).await?;
    let (stream, remote) = dialer.connect(&found.collect::<Vec<_>>(), None, limit).await?;
    let mut target = Parts::default();
    target.path_and_query = head.uri.path_and_query().cloned();
    head.uri = Uri::from_parts(target)?;
    head.headers.insert(HOST, HeaderValue::from_str(authority.as_str())?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let exchange = async {
        let response = sender.send_request(Request::from_parts(head, Full::new(body)));
        let (head, body) = remote.watch(response, Result::is_ok).await?.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?.to_bytes();
        Ok(Response::from_parts(head, body))
    };
    let mut exchange = pin!(exchange);
    tokio::select! {
        biased;
        reply = &mut exchange => reply,
        _ = connection => exchange.await,
    }
}
