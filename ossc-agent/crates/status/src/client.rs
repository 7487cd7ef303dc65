//! Queries and controls a running download from another process.
//!
//! Commands such as `ossc-agent status` and `ossc-agent cancel` send HTTP requests over a Unix socket. They address
//! the process that fills a model directory. That is either an agent or an unprivileged download.
//!
//! Every load listens on an abstract socket, which has a name but no file (see `discovery`). The agent also listens on
//! a socket file in its state directory, `MODEL_DIR/.ossc`.

use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::HOST;
use hyper::{Method, Request};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use super::answer::{CONTROL_SOCKET, EvictResult, PrefetchResult};
use super::discovery::{self, Address, Owner, SocketKind};
use super::snapshot::{Snapshot, VERSION};
use ossc_http::exchange::round_trip;
use ossc_http::with_timeout;
use ossc_modeldir::ConnectOutcome;
use ossc_sys::unix_socket;

/// Timeout of a request. An agent normally responds within milliseconds, even on a busy machine.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response in bytes. This is a hundred times the size of a large model's status.
const MAX_REPLY: usize = 64 << 20;

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// Why a request to the agent of a model directory failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No agent listens.
    #[error(
        "no agent serves {}, and no download of this user loads it; hint: start one, or name another directory with \
         --model-dir; a load that has just started answers once its files are laid out", .0.display()
    )]
    NoAgent(PathBuf),
    /// The agent's socket exists, but nothing listens on it any more, so the agent has died.
    #[error("the agent of {} has died; hint: look for the cause in its log, and start it again", .0.display())]
    AgentDied(PathBuf),
    /// The socket cannot be reached.
    #[error("cannot connect to the agent of {}; hint: run this command as root", .0.display())]
    Connect(PathBuf, #[source] io::Error),
    /// The request would change something, and the model directory is read-only for this process.
    #[error(
        "{} is read-only here, so its agent cannot be controlled; hint: run this command on the node or in the \
         agent's container",
        .0.display()
    )]
    ReadOnly(PathBuf),
    /// A process of another user listens on the socket. The number is that user's id.
    #[error("user {} is listening in place of the agent of {}; nothing was sent to it", .1, .0.display())]
    UnauthorizedUser(PathBuf, u32),
    /// The response is missing or incomplete.
    #[error("the agent of {} did not answer; hint: check whether it is exiting, and try again", .0.display())]
    NoResponse(PathBuf, #[source] AnyError),
    /// The agent rejected the request, for this reason.
    #[error("{}", .0.trim_end())]
    Rejected(String),
    /// The signal that cancels a download cannot be sent.
    #[error("cannot stop the download into {}; hint: run this command in its container", .0.display())]
    Signal(PathBuf, #[source] Errno),
    /// The agent uses another version of the status format.
    #[error(
        "the agent reports version {0} of the status, but this program reads version {VERSION}; hint: use the same \
         version of ossc-agent as the agent"
    )]
    Version(u64),
}

/// Client for the load of one model directory.
#[derive(Debug)]
pub struct Client {
    model_dir: PathBuf,
    target: Target,
}

/// The load that a client queries.
#[derive(Debug)]
enum Target {
    /// The agent of the directory, through the socket in its state directory. That socket exists once the agent has
    /// made the model's files visible.
    Agent,
    /// The download into the directory, or else the directory's agent.
    ///
    /// Unlike `Agent`, this target also reaches an agent before the model's files are visible, while that agent unpacks
    /// them from a container image.
    AnyLoad,
    /// The load that listens on this abstract socket, provided that the load runs as the same user as this process.
    Address(Address),
    /// The load that listens on this abstract socket, whichever user it runs as. The socket was looked up by process
    /// id.
    Process(Address),
}

impl Client {
    /// Creates a client for the agent of this directory, without sending anything. The agent answers once it has made
    /// the model's files visible.
    #[must_use]
    pub fn new(model_dir: &Path) -> Self {
        Self { model_dir: model_dir.to_owned(), target: Target::Agent }
    }

    /// Creates a client for the download or the agent of this directory.
    #[must_use]
    pub fn for_any_load(model_dir: &Path) -> Self {
        Self { model_dir: model_dir.to_owned(), target: Target::AnyLoad }
    }

    /// Creates a client for the load of the process `pid`. Returns `None` if that process runs no load.
    #[must_use]
    pub fn for_process(pid: u32) -> Option<Self> {
        // If the process has several sockets, the last one is used.
        let address = discovery::for_process(pid).pop()?;
        // This target needs no directory to connect, so the path stays empty.
        Some(Self { model_dir: PathBuf::new(), target: Target::Process(address) })
    }

    /// Returns a client and the status for each running load of this user, sorted by model directory. Loads that do not
    /// answer are left out.
    pub async fn list_own_loads() -> Vec<(Self, Snapshot)> {
        let mut loads = Vec::new();
        for address in discovery::all() {
            let mut client = Self { model_dir: PathBuf::new(), target: Target::Address(address) };
            if let Ok(status) = client.status().await {
                client.model_dir = status.model_dir.clone().into();
                loads.push((client, status));
            }
        }

        loads.sort_by(|(a, _), (b, _)| a.model_dir.cmp(&b.model_dir));
        loads
    }

    /// The status as JSON, as the agent writes it.
    pub async fn json(&self) -> Result<Bytes, Error> {
        self.send(Method::GET, "/status.json", "").await
    }

    /// The metrics, in the text format of OpenMetrics.
    pub async fn metrics(&self) -> Result<Bytes, Error> {
        self.send(Method::GET, "/metrics", "").await
    }

    /// The parsed status.
    pub async fn status(&self) -> Result<Snapshot, Error> {
        let status: Value = self.parse(&self.json().await?)?;
        let version = status["version"].as_u64().unwrap_or(0);

        // An earlier version will do if it has all fields, as the agent has that still runs during an upgrade.
        match serde_json::from_value(status) {
            Ok(snapshot) if version <= u64::from(VERSION) => Ok(snapshot),
            Err(error) if version == u64::from(VERSION) => Err(self.no_response(error)),
            _ => Err(Error::Version(version)),
        }
    }

    /// Cancels the load, as SIGINT does.
    pub async fn cancel(&self) -> Result<(), Error> {
        // A download is stopped by a signal instead of a request, for two reasons. First, the kernel then checks
        // whether this user may stop the download. Second, an `ossc-agent run` that owns the download then exits as it
        // does after Ctrl-C.
        if let Some(download) = self.discover(SocketKind::Download) {
            return interrupt_peer(&download).map_err(|errno| Error::Signal(self.model_dir.clone(), errno));
        }

        self.send(Method::POST, "/cancel", "").await?;
        Ok(())
    }

    /// Asks the load to move a file, or all files below a directory, to the front of its downloads. Only bytes that a
    /// process is already waiting for keep a higher priority. `path` is relative to the model directory.
    pub async fn prefetch(&self, path: &str) -> Result<PrefetchResult, Error> {
        self.parse(&self.send(Method::POST, "/prefetch", path).await?)
    }

    /// Evicts a file, or all files below a directory, unless a program has them open. An evicted file is fetched again
    /// for its next reader. `path` is relative to the model directory.
    pub async fn evict(&self, path: &str) -> Result<EvictResult, Error> {
        self.parse(&self.send(Method::POST, "/evict", path).await?)
    }

    fn parse<T: serde::de::DeserializeOwned>(&self, text: &[u8]) -> Result<T, Error> {
        serde_json::from_slice(text).map_err(|error| self.no_response(error))
    }

    /// Connects to the abstract socket of the directory's load, if that load is of this kind.
    ///
    /// Only [`Target::AnyLoad`] searches for such a socket. For other targets, the result is always `None`.
    fn discover(&self, kind: SocketKind) -> Option<UnixStream> {
        match self.target {
            Target::AnyLoad => discovery::connect(kind, &self.model_dir),
            Target::Agent | Target::Address(_) | Target::Process(_) => None,
        }
    }

    /// Connects to the target, for a request with this method.
    fn connect(&self, method: &Method) -> Result<UnixStream, Error> {
        let no_agent = || Error::NoAgent(self.model_dir.clone());

        match &self.target {
            Target::Address(address) => address.connect(Owner::ThisUser).ok_or_else(no_agent),
            Target::Process(address) => address.connect(Owner::AnyUser).ok_or_else(no_agent),
            Target::Agent | Target::AnyLoad => match self.discover(SocketKind::Download) {
                Some(download) => Ok(download),
                None => self.connect_to_agent(method),
            },
        }
    }

    /// Connects to the socket in the agent's state directory, and checks which user listens on it.
    fn connect_to_agent(&self, method: &Method) -> Result<UnixStream, Error> {
        let model_dir = || self.model_dir.clone();
        let connect_error = |error: io::Error| match error.kind() {
            io::ErrorKind::ReadOnlyFilesystem => Error::ReadOnly(model_dir()),
            _ => Error::Connect(model_dir(), error),
        };

        // A request that changes something must prove that this process may write to the model directory. A query can
        // do without that proof.
        let outcome = match *method {
            Method::GET => CONTROL_SOCKET.connect_to_query(&self.model_dir),
            _ => CONTROL_SOCKET.connect(&self.model_dir),
        };
        let socket = match outcome.map_err(connect_error)? {
            ConnectOutcome::Connected(socket) => UnixStream::from(socket),
            ConnectOutcome::NotFound => return Err(Error::NoAgent(model_dir())),
            ConnectOutcome::Refused => return Err(Error::AgentDied(model_dir())),
        };

        if let Some(uid) = ossc_modeldir::unauthorized_uid(socket.as_fd()).map_err(connect_error)? {
            return Err(Error::UnauthorizedUser(model_dir(), uid));
        }
        Ok(socket)
    }

    /// Sends a request to the target, and returns the body of the response.
    async fn send(&self, method: Method, path: &str, body: &str) -> Result<Bytes, Error> {
        if let Some(socket) = self.discover(SocketKind::UnpackingAgent) {
            match self.exchange(socket, method.clone(), path, body).await {
                // The agent may have just finished unpacking, or may not accept this process as its administrator. In
                // both cases, try the other sockets.
                Err(Error::NoResponse(..)) => {}
                result => return result,
            }
        }

        let socket = self.connect(&method)?;
        self.exchange(socket, method, path, body).await
    }

    /// Sends one request over `socket`, and returns the body of the response.
    async fn exchange(
        &self,
        socket: UnixStream,
        method: Method,
        path: &str,
        body: &str,
    ) -> Result<Bytes, Error> {
        let connect_error = |error| Error::Connect(self.model_dir.clone(), error);
        socket.set_nonblocking(true).map_err(connect_error)?;
        let socket = tokio::net::UnixStream::from_std(socket).map_err(connect_error)?;

        let request = Request::builder().method(method).uri(path).header(HOST, "localhost");
        let request = request.body(body.to_owned().into()).map_err(|error| self.no_response(error))?;

        // `round_trip` sets this flag when the head of the response arrives. This caller does not need it.
        let has_head = AtomicBool::new(false);
        let response =
            with_timeout(REQUEST_TIMEOUT, round_trip(socket, None, request, MAX_REPLY, &has_head)).await;
        let (head, body, _) = response.map_err(|error| self.no_response(error))?;

        if !head.status.is_success() {
            return Err(Error::Rejected(String::from_utf8_lossy(&body).into_owned()));
        }
        Ok(Bytes::copy_from_slice(&body))
    }

    fn no_response(&self, error: impl Into<AnyError>) -> Error {
        Error::NoResponse(self.model_dir.clone(), error.into())
    }
}

/// Sends SIGINT to the process at the other end of `socket`.
fn interrupt_peer(socket: &UnixStream) -> Result<(), Errno> {
    let pid = unix_socket::peer_pid(socket.as_fd()).map_err(|_| Errno::ESRCH)?;

    // The pid is 0 if the process is not visible in this pid namespace. That value must not reach kill(2), because
    // kill(2) with pid 0 signals the caller's own process group.
    match i32::try_from(pid) {
        Ok(pid) if pid > 0 => kill(Pid::from_raw(pid), Signal::SIGINT),
        _ => Err(Errno::ESRCH),
    }
}
