//! Mock collector of OpenTelemetry traces. It receives them over HTTP and returns the decoded spans.
//!
//! The tests of traces use it. The collector and its thread end when the handle is dropped.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use anyhow::{Context, ensure};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value;
use opentelemetry_proto::tonic::trace::v1::ResourceSpans;
use prost::Message;

/// A running collector.
#[derive(Debug)]
pub struct Collector {
    address: SocketAddr,
    shared: Arc<CollectorState>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct CollectorState {
    requests: Mutex<Vec<anyhow::Result<ExportTraceServiceRequest>>>,
    is_stopping: AtomicBool,
}

impl Collector {
    /// Starts a collector that answers each request with this status.
    pub fn start(status: &'static str) -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let shared = Arc::new(CollectorState::default());

        let state = Arc::clone(&shared);
        let thread = std::thread::spawn(move || {
            for stream in listener.incoming() {
                if state.is_stopping.load(Ordering::Acquire) {
                    return;
                }
                let request =
                    stream.map_err(anyhow::Error::from).and_then(|stream| receive_export(stream, status));
                state.requests.lock().unwrap_or_else(PoisonError::into_inner).push(request);
            }
        });

        Ok(Self { address, shared, thread: Some(thread) })
    }

    /// The URL on which it listens.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the spans received since the last call. Fails if a request did not follow the protocol.
    pub fn take_spans(&self) -> anyhow::Result<Vec<ResourceSpans>> {
        let taken = std::mem::take(&mut *self.shared.requests.lock().unwrap_or_else(PoisonError::into_inner));
        let requests: Vec<_> = taken.into_iter().collect::<anyhow::Result<_>>()?;
        Ok(requests.into_iter().flat_map(|request| request.resource_spans).collect())
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Release);

        // The connection wakes the thread from accept(2). A destructor cannot return errors.
        TcpStream::connect(self.address).ok();
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

fn receive_export(stream: TcpStream, status: &str) -> anyhow::Result<ExportTraceServiceRequest> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    let mut line = String::new();
    while reader.read_line(&mut line)? > 2 {
        head.push_str(&line.to_ascii_lowercase());
        line.clear();
    }
    ensure!(head.starts_with("post /v1/traces http/1.1"), "{head}");
    ensure!(head.contains("content-type: application/x-protobuf"), "{head}");

    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.with_context(|| head.clone())?.parse()?];
    reader.read_exact(&mut body)?;

    let reply = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n");
    reader.get_mut().write_all(reply.as_bytes())?;
    Ok(ExportTraceServiceRequest::decode(body.as_slice())?)
}

/// The string value of an attribute.
#[must_use]
pub fn string_attribute<'a>(
    attributes: &'a [opentelemetry_proto::tonic::common::v1::KeyValue],
    key: &str,
) -> Option<&'a str> {
    match attributes.iter().find(|attribute| attribute.key == key)?.value.as_ref()?.value.as_ref()? {
        any_value::Value::StringValue(text) => Some(text),
        _ => None,
    }
}
