//! Client of the status server, over the socket in the model's state directory. Used by `cli`.

use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use hyper::header::HOST;
use hyper::{Method, Request};
use serde_json::Value;

use super::answer::{CONTROL_SOCKET, EvictResult, PrefetchResult};
use super::old_names;
use super::snapshot::{Snapshot, VERSION};
use ossc_http::exchange::round_trip;
use ossc_http::with_timeout;
use ossc_modeldir::ConnectOutcome;

/// An agent answers within milliseconds, even on a machine that is busy.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest response, in bytes: a hundred times the status of a large model.
const MAX_REPLY: usize = 64 << 20;

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// Why a request to the agent of a model directory failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No agent listens.
    #[error(
        "no agent serves {}: start one, or name another directory with --model-dir; an agent that has just \
         been started serves it when its files are visible", .0.display()
    )]
    NoAgent(PathBuf),
    /// The agent that listened has died.
    #[error("the agent of {} has died; look for the cause in its log, and start it again", .0.display())]
    AgentDied(PathBuf),
    /// The socket cannot be reached.
    #[error("cannot connect to the agent of {}; run this command as root", .0.display())]
    Connect(PathBuf, #[source] io::Error),
    /// The request would change something, and the model directory is read-only for this process.
    #[error(
        "{} is read-only here, which allows no control of its agent; run this command on the node or in the agent's container",
        .0.display()
    )]
    ReadOnly(PathBuf),
    /// A process of another user listens on the socket.
    #[error("user {} listens in place of the agent of {}; nothing was sent to it", .1, .0.display())]
    UnauthorizedUser(PathBuf, u32),
    /// The response is missing or incomplete.
    #[error("the agent of {} did not answer; check whether it is ending, and try again", .0.display())]
    NoResponse(PathBuf, #[source] AnyError),
    /// The agent rejected the request, for this reason.
    #[error("{}", .0.trim_end())]
    Rejected(String),
    /// The agent has another version of the status.
    #[error(
        "the agent has version {0} of the status, but this program reads version {VERSION}: use the version of \
         ossc-agent that the agent has"
    )]
    Version(u64),
}

/// Client for the agent of one model directory.
#[derive(Debug)]
pub struct Client {
    model_dir: PathBuf,
}

impl Client {
    /// Creates a client for this directory; nothing is sent yet.
    #[must_use]
    pub fn new(model_dir: &Path) -> Self {
        Self { model_dir: model_dir.to_owned() }
    }

    /// The status as JSON, as the agent writes it.
    pub async fn json(&self) -> Result<Bytes, Error> {
        self.send(Method::GET, "/status.json", "").await
    }

    /// The metrics, in the text format of OpenMetrics.
    pub async fn metrics(&self) -> Result<Bytes, Error> {
        self.send(Method::GET, "/metrics", "").await
    }

    /// The status.
    pub async fn status(&self) -> Result<Snapshot, Error> {
        let mut status: Value = self.parse(&self.json().await?)?;
        let found = status["version"].as_u64().unwrap_or(0);
        if found != u64::from(VERSION) {
            return Err(Error::Version(found));
        }
        old_names::replace(&mut status);
        serde_json::from_value(status).map_err(|error| self.no_response(error))
    }

    /// Ends the load, as SIGINT does.
    pub async fn cancel(&self) -> Result<(), Error> {
        self.send(Method::POST, "/cancel", "").await.map(drop)
    }

    /// Fetches a file, or all files below a directory, before everything that no reader waits for. `path` is relative
    /// to the model directory.
    pub async fn prefetch(&self, path: &str) -> Result<PrefetchResult, Error> {
        self.parse(&self.send(Method::POST, "/prefetch", path).await?)
    }

    /// Evicts a file, or all files below a directory, unless a program has them open; they are fetched again for the
    /// next reader. `path` is relative to the model directory.
    pub async fn evict(&self, path: &str) -> Result<EvictResult, Error> {
        self.parse(&self.send(Method::POST, "/evict", path).await?)
    }

    fn parse<T: serde::de::DeserializeOwned>(&self, text: &[u8]) -> Result<T, Error> {
        serde_json::from_slice(text).map_err(|error| self.no_response(error))
    }

    async fn send(&self, method: Method, path: &str, body: &str) -> Result<Bytes, Error> {
        let model_dir = || self.model_dir.clone();
        let connect = |error: io::Error| match error.kind() {
            io::ErrorKind::ReadOnlyFilesystem => Error::ReadOnly(model_dir()),
            _ => Error::Connect(model_dir(), error),
        };
        let connected = match method {
            Method::GET => CONTROL_SOCKET.connect_to_query(&self.model_dir),
            _ => CONTROL_SOCKET.connect(&self.model_dir),
        };
        let socket = match connected.map_err(connect)? {
            ConnectOutcome::Connected(socket) => std::os::unix::net::UnixStream::from(socket),
            ConnectOutcome::NotFound => return Err(Error::NoAgent(model_dir())),
            ConnectOutcome::Refused => return Err(Error::AgentDied(model_dir())),
        };
        if let Some(uid) = ossc_modeldir::unauthorized_uid(socket.as_fd()).map_err(connect)? {
            return Err(Error::UnauthorizedUser(model_dir(), uid));
        }
        socket.set_nonblocking(true).map_err(connect)?;
        let socket = tokio::net::UnixStream::from_std(socket).map_err(connect)?;
        let request = Request::builder().method(method).uri(path).header(HOST, "localhost");
        let request = request.body(body.to_owned().into()).map_err(|error| self.no_response(error))?;
        let exchanged =
            with_timeout(REQUEST_TIMEOUT, round_trip(socket, None, request, MAX_REPLY, &false.into())).await;
        let (head, body, _) = exchanged.map_err(|error| self.no_response(error))?;
        if head.status.is_success() {
            return Ok(Bytes::copy_from_slice(&body));
        }
        Err(Error::Rejected(String::from_utf8_lossy(&body).into_owned()))
    }

    fn no_response(&self, error: impl Into<AnyError>) -> Error {
        Error::NoResponse(self.model_dir.clone(), error.into())
    }
}
