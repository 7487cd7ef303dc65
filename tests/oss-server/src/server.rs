//! The running server: listener, threads, and the interface for tests.
//!
//! One thread accepts connections, and each connection has its own thread. Dropping the server shuts down the sockets,
//! releases stalled responses, and waits until all threads have ended.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{Backlog, listen};
use rustls::ServerConfig;

use crate::auth::Keys;
use crate::config::Config;
use crate::connection;
use crate::distance::Distance;
use crate::faults::Faults;
use crate::hub;
use crate::log::Log;
use crate::metadata::Metadata;
use crate::objects::Object;
use crate::service::Service;
use crate::sync::lock;
use crate::tls;

/// Stack size of a connection's thread. It can be small, because buffers are on the heap.
const STACK: usize = 256 << 10;

/// Pause after an error of accept(2), for example because of too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// How long to retry if the address is in use, and the pause between two tries.
const BIND_TIMEOUT: Duration = Duration::from_secs(10);
const BIND_POLL: Duration = Duration::from_millis(20);

/// A running server; dropping it stops it.
#[derive(Debug)]
pub struct Server {
    service: Arc<Service>,
    address: SocketAddr,
    ca_pem: Option<String>,
    /// Socket for commands to the accepting thread, one byte each. Closing it ends the thread.
    control: Option<UnixStream>,
    acceptor: Option<JoinHandle<()>>,
}

impl Server {
    /// Starts a server. It accepts connections when this function returns.
    pub fn start(config: Config) -> Result<Self> {
        let listener = bind(config.listen).with_context(|| format!("cannot listen on {}", config.listen))?;
        let address = listener.local_addr().context("the listening socket has no address")?;
        let identity = if config.tls { Some(tls::identity(&config)?) } else { None };
        let (tls, ca_pem) = identity.map_or((None, None), |own| (Some(own.config), Some(own.ca_pem)));
        let service = Arc::new(Service::new(config).context("cannot create the log file")?);
        let (stop, stopped) = UnixStream::pair().context("cannot create a pair of sockets")?;
        let acceptor = Acceptor { service: Arc::clone(&service), tls, address, connections: Vec::new() };
        let acceptor = thread::Builder::new()
            .name("oss-accept".to_owned())
            .spawn(move || acceptor.run(listener, &stopped))
            .context("cannot start the accepting thread")?;
        Ok(Self { service, address, ca_pem, control: Some(stop), acceptor: Some(acceptor) })
    }

    /// Address the server listens on.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// URL of the server, such as `http://127.0.0.1:PORT`. Clients must use the path style with it.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("{}://{}", if self.ca_pem.is_some() { "https" } else { "http" }, self.address)
    }

    /// Name of the bucket.
    #[must_use]
    pub fn bucket(&self) -> &str {
        &self.service.config.bucket
    }

    /// Certificate of the certificate authority that clients must trust, in PEM format. `None` without TLS.
    #[must_use]
    pub fn ca_pem(&self) -> Option<&str> {
        self.ca_pem.as_deref()
    }

    /// Adds or replaces an object.
    pub fn put(&self, key: &str, object: Object) {
        self.service.objects.put(key, object, self.service.clock.now());
    }

    /// Adds all files below a folder. Their keys are `prefix` and the relative path. Returns the number of files.
    pub fn put_dir(&self, prefix: &str, dir: &Path) -> Result<usize> {
        self.service.objects.add_dir(prefix, dir, self.service.config.dialect)
    }

    /// Computes the ids that a hub lists its files with, so that no request waits for them.
    pub fn compute_file_ids(&self) {
        for object in self.service.objects.read().values() {
            hub::file_id(&self.service, object);
        }
    }

    /// Removes an object. Returns false if it does not exist.
    pub fn delete(&self, key: &str) -> bool {
        self.service.objects.delete(key)
    }

    /// ETag of an object, with quotes.
    #[must_use]
    pub fn etag(&self, key: &str) -> Option<String> {
        self.service.objects.get(key).map(|object| object.etag.clone())
    }

    /// The request log.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.service.log
    }

    /// The fault rules.
    #[must_use]
    pub fn faults(&self) -> &Faults {
        &self.service.faults
    }

    /// The access keys.
    #[must_use]
    pub fn keys(&self) -> &Keys {
        &self.service.keys
    }

    /// The credential services, if configured.
    #[must_use]
    pub fn metadata(&self) -> Option<&Metadata> {
        self.service.metadata.as_ref()
    }

    /// Limits all connections together to this many bytes per second, from now on. 0 removes the limit.
    pub fn set_rate(&self, bytes_per_second: u64) {
        self.service.limiter.set_shared(bytes_per_second);
    }

    /// Limits each connection to this many bytes per second, from now on. 0 removes the limit.
    pub fn set_connection_rate(&self, bytes_per_second: u64) {
        self.service.limiter.set_connection(bytes_per_second);
    }

    /// Sets the delays of later requests and connections.
    pub fn set_distance(&self, distance: Distance) {
        *lock(&self.service.distance) = distance;
    }

    /// With true, closes all connections and refuses new ones, like a machine whose server has crashed. With false,
    /// accepts connections again at the same address. The change is complete when this function returns. The test
    /// should use an address that no other test uses, such as `127.1.2.3`, so that it is still free later.
    pub fn set_refusing(&self, refusing: bool) -> Result<()> {
        let mut control = self.control.as_ref().context("the server has stopped")?;
        let command = if refusing { REFUSE } else { ACCEPT };
        control.write_all(&[command]).context("cannot send a command to the accepting thread")?;
        let mut done = [0];
        control.read_exact(&mut done).context("the accepting thread has ended")?;
        anyhow::ensure!(done == [DONE], "cannot listen on {} again", self.address);
        Ok(())
    }

    /// Limits the number of entries in a page of a listing, even if the client requests more.
    pub fn set_page_limit(&self, limit: Option<usize>) {
        self.service.set_page_limit(limit);
    }

    /// Sets by how many seconds the server's clock is ahead of the machine's clock.
    pub fn set_clock_offset(&self, seconds: i64) {
        self.service.clock.set_offset(seconds);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.control = None;
        if let Some(acceptor) = self.acceptor.take()
            && acceptor.join().is_err()
        {
            eprintln!("oss-server: the accepting thread panicked");
        }
    }
}

/// Commands to the accepting thread, and its answers.
const REFUSE: u8 = b'r';
const ACCEPT: u8 = b'a';
const DONE: u8 = b'd';
const FAILED: u8 = b'f';

/// The accepting thread and the connections it started.
struct Acceptor {
    service: Arc<Service>,
    tls: Option<Arc<ServerConfig>>,
    address: SocketAddr,
    connections: Vec<(JoinHandle<()>, Weak<TcpStream>)>,
}

impl Acceptor {
    fn run(mut self, listener: TcpListener, stopped: &UnixStream) {
        let mut listener = Some(listener);
        loop {
            match wait(listener.as_ref(), stopped) {
                WakeReason::Connection => {}
                WakeReason::Command(command) => {
                    let done = self.handle_command(command, &mut listener).is_ok();
                    // If the server was dropped meanwhile, the next wait ends the thread.
                    (&*stopped).write_all(&[if done { DONE } else { FAILED }]).unwrap_or_default();
                    continue;
                }
                WakeReason::Stop => break,
            }
            match listener.as_ref().map(TcpListener::accept) {
                Some(Ok((socket, _))) => self.start(socket),
                Some(Err(error))
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Some(Err(error)) if error.kind() == ErrorKind::ConnectionAborted => {}
                Some(Err(_)) => thread::sleep(ACCEPT_PAUSE),
                None => {}
            }
        }
        self.shut_down_connections();
        // After the sockets are shut down, so that waiting threads cannot send any more bytes.
        self.service.limiter.close();
        self.service.faults.clear();
        for (thread, _) in self.connections.drain(..) {
            if thread.join().is_err() {
                eprintln!("oss-server: a connection's thread panicked");
            }
        }
    }

    fn handle_command(&mut self, command: u8, listener: &mut Option<TcpListener>) -> io::Result<()> {
        if command == REFUSE {
            *listener = None;
            self.shut_down_connections();
        } else if listener.is_none() {
            *listener = Some(bind_again(self.address)?);
        }
        Ok(())
    }

    fn shut_down_connections(&self) {
        for (_, socket) in &self.connections {
            if let Some(socket) = socket.upgrade() {
                // Fails if the connection has just ended.
                socket.shutdown(Shutdown::Both).unwrap_or_default();
            }
        }
    }

    fn start(&mut self, socket: TcpStream) {
        self.connections.retain(|(thread, _)| !thread.is_finished());
        if socket.set_nonblocking(false).is_err() {
            return;
        }
        let socket = Arc::new(socket);
        let weak = Arc::downgrade(&socket);
        let (service, tls) = (Arc::clone(&self.service), self.tls.clone());
        let started =
            thread::Builder::new().name("oss-connection".to_owned()).stack_size(STACK).spawn(move || {
                // Errors are ignored, because the log contains the end of each request.
                connection::serve(&service, socket, tls).unwrap_or_default();
            });
        match started {
            Ok(thread) => self.connections.push((thread, weak)),
            Err(error) => eprintln!("oss-server: cannot start a thread for a connection: {error}"),
        }
    }
}

/// Reason why the accepting thread wakes up.
enum WakeReason {
    Connection,
    Command(u8),
    Stop,
}

/// Waits for a connection, a command, or the end of the server.
fn wait(listener: Option<&TcpListener>, stopped: &UnixStream) -> WakeReason {
    loop {
        let mut fds = vec![PollFd::new(stopped.as_fd(), PollFlags::POLLIN)];
        fds.extend(listener.map(|listener| PollFd::new(listener.as_fd(), PollFlags::POLLIN)));
        match poll(&mut fds, PollTimeout::NONE).map_err(io::Error::from) {
            Ok(_) if fds[0].any().unwrap_or(true) => {
                let mut command = [0];
                return match (&*stopped).read(&mut command) {
                    Ok(1) => WakeReason::Command(command[0]),
                    _ => WakeReason::Stop,
                };
            }
            Ok(_) => return WakeReason::Connection,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(_) => return WakeReason::Stop,
        }
    }
}

/// Creates a non-blocking listener with the longest backlog. With the 128 of the standard library, the kernel drops some
/// of 1,000 connections that arrive at once, and they take a second longer.
fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(address)?;
    listen(&listener, Backlog::MAXALLOWABLE)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Binds to the address again. Retries if a socket of a closing client still uses the port.
fn bind_again(address: SocketAddr) -> io::Result<TcpListener> {
    let until = Instant::now() + BIND_TIMEOUT;
    loop {
        match bind(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < until => {
                thread::sleep(BIND_POLL);
            }
            result => return result,
        }
    }
}
