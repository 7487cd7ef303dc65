//! The HTTP server that reports the status of a running load.
//!
//! Commands such as `ossc-agent status` and `cancel` are its clients. Every load listens on an abstract Unix socket,
//! which has a name but no file (see `discovery`). If configured, the server also listens on a TCP port that only
//! answers queries.
//!
//! A load is run either by an unprivileged download, or by an agent. An agent also listens on the *control socket* in
//! its state directory. The existence of that socket tells other loads of the same model that all files are visible in
//! the model directory. The agent accepts requests that change something only on the control socket, and only from
//! clients that may write to the directory.
//!
//! The control socket does not exist while the agent unpacks the layers of a container image, because the model's files
//! are not visible yet. During that time, the agent's administrator (see `procfs::is_local_administrator`) may cancel
//! the load through the abstract socket.
//!
//! The server runs on a separate thread, so that a busy server delays neither the load nor the processes that read the
//! model. That thread has no privileges. The server limits the number of concurrent connections, and serves one request
//! per connection within a timeout. It accepts headers and bodies of only a few KiB.

use std::io;
use std::mem::ManuallyDrop;
use std::net::TcpListener;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::answer::{self, CONTROL_SOCKET, Listener, ServerState, Subject};
use super::collect::SAMPLE_INTERVAL;
use super::complete_model::CompleteModel;
use super::discovery::{self, SocketKind};
use super::snapshot::LoaderKind;
use ossc_sys::{privileges, procfs, unix_socket};

/// Maximum number of concurrent connections per listener. Further connections are closed immediately.
const MAX_CONNECTIONS: usize = 32;
/// Timeout for a whole connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for reading the request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the request headers in bytes. hyper requires at least 8 KiB.
const MAX_HEADER_BYTES: usize = 16 << 10;
/// Delay before retrying a failed accept. The most likely cause of the failure is that no descriptor is free.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The server of one load. Dropping it removes the socket and stops the server's thread. As long as that thread runs,
/// it keeps the model's files open.
#[derive(Debug)]
pub struct Server {
    /// The model directory that contains the control socket; `None` if this load has no such socket.
    model_dir: Option<PathBuf>,
    /// The sender of a channel on which nothing is ever sent. Dropping it tells the thread to stop.
    shutdown: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    /// Starts the server.
    ///
    /// Call it with the model directory locked, once the files are visible or the unpacking of layers has begun. If a
    /// socket cannot be created, the failure is only logged, because the load works without the socket.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn start(state: ServerState, model_dir: &Path, port: Option<TcpListener>) -> io::Result<Self> {
        let kind = match state.view.kind() {
            LoaderKind::Agent if state.view.is_unpacking() => SocketKind::UnpackingAgent,
            LoaderKind::Agent => SocketKind::Agent,
            LoaderKind::Download => SocketKind::Download,
        };
        let socket_dir = (kind == SocketKind::Agent).then_some(model_dir);
        let sockets = open_sockets(kind, model_dir, socket_dir);

        // If the thread cannot start, its closure is dropped on the calling thread, together with this runtime. The
        // caller is itself inside a runtime, and Tokio panics if one runtime is dropped inside another. `ManuallyDrop`
        // avoids the panic, by leaking the runtime in that case.
        let runtime = ManuallyDrop::new(ossc_sys::wait::event_loop()?);
        let (shutdown, shutdown_requested) = oneshot::channel();
        let thread = privileges::spawn("ossc-status", privileges::NONE, move || {
            let runtime = ManuallyDrop::into_inner(runtime);
            let serve = serve(state, sockets, port);
            let outcome = runtime.block_on(async {
                tokio::select! {
                    outcome = serve => outcome,
                    _ = shutdown_requested => Ok(()),
                }
            });

            if let Err(error) = outcome {
                tracing::error!(
                    event = "status_server_stopped",
                    %error,
                    "the status server has stopped; the load continues without it"
                );
            }
        })?;

        Ok(Self { model_dir: socket_dir.map(Path::to_owned), shutdown: Some(shutdown), thread: Some(thread) })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(model_dir) = &self.model_dir
            && let Err(error) = CONTROL_SOCKET.unlink(model_dir)
        {
            tracing::debug!(
                event = "status_socket_remove_failed",
                %error,
                "cannot remove the status socket; the next agent replaces it"
            );
        }

        drop(self.shutdown.take());
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!(
                event = "status_server_panicked",
                "the thread of the status server panicked; hint: please report this bug"
            );
        }
    }
}

/// Reports a complete model on the TCP port, for as long as the current runtime runs.
///
/// There is no Unix socket, because a socket tells `ossc-agent status` and other loads that a load is running. `hosts`
/// is as in [`ServerState`].
///
/// # Errors
/// If the runtime cannot watch the port.
pub fn serve_complete(model: CompleteModel, hosts: Vec<String>, port: TcpListener) -> io::Result<()> {
    spawn_tcp(Arc::new(Subject::Complete { model, hosts }), port)
}

/// A function that decides what the client of a connection may do.
///
/// It returns `Listener::Socket` for control of the load, `Listener::QuerySocket` for queries only, or `None` for no
/// access. It is called only for clients that run as root or as the same user as this process.
type Authorize = Box<dyn Fn(BorrowedFd<'_>) -> Option<Listener> + Send>;

/// A listening Unix socket, with its access rule.
struct Socket {
    listener: UnixListener,
    authorize: Authorize,
}

/// Opens the control socket in `socket_dir`, if given, and the abstract socket. Failures are only logged.
fn open_sockets(kind: SocketKind, model_dir: &Path, socket_dir: Option<&Path>) -> Vec<Socket> {
    let control = socket_dir.map(control_socket);
    let discoverable = abstract_socket(kind, model_dir);

    let mut sockets = Vec::new();
    for opened in control.into_iter().chain([discoverable]) {
        match opened {
            Ok(socket) => sockets.push(socket),
            Err(error) => tracing::warn!(
                event = "status_socket_failed",
                %error,
                model_dir = %model_dir.display(),
                "cannot create the status socket; `ossc-agent status` cannot reach this load"
            ),
        }
    }
    sockets
}

/// Opens the socket in the agent's state directory.
fn control_socket(model_dir: &Path) -> io::Result<Socket> {
    let may_control = CONTROL_SOCKET.authorizer(model_dir)?;
    let authorize = move |client: BorrowedFd<'_>| {
        Some(if may_control(client) { Listener::Socket } else { Listener::QuerySocket })
    };

    Ok(Socket { listener: CONTROL_SOCKET.listen(model_dir)?.into(), authorize: Box::new(authorize) })
}

/// Opens the abstract socket.
///
/// Root in any container that shares the network namespace can connect to this socket. So a client that runs as root is
/// not necessarily entitled to see this agent. An agent therefore answers only its own administrator on this socket.
fn abstract_socket(kind: SocketKind, model_dir: &Path) -> io::Result<Socket> {
    let authorize = move |client: BorrowedFd<'_>| match kind {
        // These two kinds of load have no control socket, so they are controlled through this socket.
        SocketKind::Download => Some(Listener::Socket),
        SocketKind::UnpackingAgent if is_administrator(client) => Some(Listener::Socket),
        SocketKind::Agent if is_administrator(client) => Some(Listener::QuerySocket),
        SocketKind::UnpackingAgent | SocketKind::Agent => None,
    };

    Ok(Socket { listener: discovery::listen(kind, model_dir)?, authorize: Box::new(authorize) })
}

/// Whether the client is this agent's administrator. False if that cannot be determined.
fn is_administrator(client: BorrowedFd<'_>) -> bool {
    let Ok(pid) = unix_socket::peer_pid(client) else { return false };
    procfs::is_local_administrator(pid).unwrap_or(false)
}

/// Accepts connections on all listeners, and records a sample of the download speed at each interval. Returns only if a
/// listener cannot be set up.
async fn serve(state: ServerState, sockets: Vec<Socket>, port: Option<TcpListener>) -> io::Result<()> {
    let view = Arc::clone(&state.view);
    let subject = Arc::new(Subject::Load(state));

    for Socket { listener, authorize } in sockets {
        listener.set_nonblocking(true)?;
        let listener = tokio::net::UnixListener::from_std(listener)?;
        // Dropping the handle does not stop the task.
        drop(tokio::spawn(accept_unix(Arc::clone(&subject), listener, authorize)));
    }

    if let Some(port) = port {
        spawn_tcp(subject, port)?;
    }

    let mut tick = interval(SAMPLE_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        tick.tick().await;
        view.sample();
    }
}

/// Accepts connections on a Unix socket, and serves the clients that `authorize` admits.
async fn accept_unix(subject: Arc<Subject>, socket: tokio::net::UnixListener, authorize: Authorize) {
    // Clients that may only query have a separate limit on connections. Otherwise such clients, for example in a
    // container, could use up all connections and lock out the administrator.
    let control_slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let query_slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));

    loop {
        let Some((stream, _)) = accepted_or_delay(socket.accept().await).await else { continue };

        // `Ok(None)` means that the client runs as root or as this process's user.
        match ossc_modeldir::unauthorized_uid(stream.as_fd()) {
            Ok(None) => match authorize(stream.as_fd()) {
                Some(Listener::Socket) => {
                    serve_connection(&subject, Listener::Socket, stream, &control_slots)
                }
                Some(listener) => serve_connection(&subject, listener, stream, &query_slots),
                None => {}
            },
            rejected => {
                // Do not warn about other users on an abstract socket. Such connections are normal, because `ossc-agent
                // status` tries the sockets of all loads, including the loads of other users.
                let is_abstract = socket.local_addr().is_ok_and(|address| address.as_pathname().is_none());
                if !is_abstract {
                    tracing::warn!(
                        event = "status_client_rejected",
                        stranger = ?rejected,
                        "rejected a request to the status socket: the client is neither root nor the agent's user"
                    );
                }
            }
        }
    }
}

/// Accepts connections on the TCP port, in a task of the current runtime.
fn spawn_tcp(subject: Arc<Subject>, port: TcpListener) -> io::Result<()> {
    port.set_nonblocking(true)?;
    let port = tokio::net::TcpListener::from_std(port)?;
    drop(tokio::spawn(accept_tcp(subject, port)));
    Ok(())
}

/// Accepts and serves connections on the TCP port.
async fn accept_tcp(subject: Arc<Subject>, port: tokio::net::TcpListener) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));

    loop {
        let Some((stream, _)) = accepted_or_delay(port.accept().await).await else { continue };
        serve_connection(&subject, Listener::Tcp, stream, &slots);
    }
}

/// Returns the accepted connection. After a failure, sleeps for [`ACCEPT_RETRY_DELAY`] and returns `None`.
async fn accepted_or_delay<T>(accepted: io::Result<T>) -> Option<T> {
    match accepted {
        Ok(accepted) => Some(accepted),
        Err(error) => {
            tracing::debug!(
                event = "status_accept_failed",
                %error,
                "cannot accept a connection to the status server; retrying"
            );
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            None
        }
    }
}

/// Answers one request on a connection, in a separate task. Closes the connection if no slot is free.
fn serve_connection(
    subject: &Arc<Subject>,
    listener: Listener,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    slots: &Arc<Semaphore>,
) {
    let Ok(slot) = Arc::clone(slots).try_acquire_owned() else { return };

    let subject = Arc::clone(subject);
    let answer = service_fn(move |request| {
        let subject = Arc::clone(&subject);
        async move { Ok::<_, !>(answer::handle(&subject, listener, request).await) }
    });

    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .keep_alive(false)
        .max_buf_size(MAX_HEADER_BYTES);
    let connection = http.serve_connection(TokioIo::new(stream), answer);

    drop(tokio::spawn(async move {
        let _slot = slot;
        let problem = match timeout(CONNECTION_TIMEOUT, connection).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::debug!(
            event = "status_connection_failed",
            %problem,
            "a connection to the status server was interrupted"
        );
    }));
}
