//! Polls an inference engine's health route until the engine is ready.
//!
//! The requests go to the address of the engine's own socket, in the engine's network namespace. They bypass proxies,
//! and carry no credentials. The engine may log each request, so the pauses between requests grow over time to keep its
//! log short.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};

use ossc_base::lock;
use ossc_engines::{HealthRoute, WhileStarting};
use ossc_sys::listeners::tcp_listeners;
use ossc_sys::process::monotonic_ns;
use ossc_sys::procfs;

/// The shortest pause between two requests. The pause grows to an eighth of the time since the first request.
const MIN_PAUSE: Duration = Duration::from_millis(50);
/// The longest pause between two requests.
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// Timeout of a request. SGLang's check may take 20 s.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of bytes that are read from a response. The rest is ignored.
const MAX_RESPONSE_BYTES: u64 = 4096;

/// What is known from the health route of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    /// The route is unknown or unusable, for example behind TLS.
    Unknown,
    /// The first request is not answered yet.
    Pending,
    /// The engine says that it is not ready.
    Starting,
    /// The engine has said that it is ready. The value is the time of that answer, counted from `Poller::origin_ns`.
    Ready(Duration),
    /// The engine has closed the port.
    Closed,
}

/// A handle to the thread that polls a route, with that thread's latest result. The thread exits when the handle is
/// dropped.
#[derive(Debug)]
pub(super) struct HealthCheck(Arc<Mutex<Health>>);

impl HealthCheck {
    /// Starts a thread that polls the route. [`Health::Ready`] will count from the `CLOCK_MONOTONIC` time `origin_ns`.
    ///
    /// Returns `None` if /proc does not show that the process listens on this port, or if the thread cannot be started.
    pub(super) fn start(route: &'static HealthRoute, pid: u32, port: u16, origin_ns: u64) -> Option<Self> {
        let poller = Poller { route, pid, address: listening_address(pid, port)?, origin_ns };

        let health = Arc::new(Mutex::new(Health::Pending));
        let result = Arc::downgrade(&health);
        std::thread::Builder::new().name("ossc-health".into()).spawn(move || poller.run(&result)).ok()?;
        Some(Self(health))
    }

    pub(super) fn health(&self) -> Health {
        *lock(&self.0)
    }
}

struct Poller {
    route: &'static HealthRoute,
    pid: u32,
    address: SocketAddr,
    /// The `CLOCK_MONOTONIC` time from which [`Health::Ready`] counts.
    origin_ns: u64,
}

impl Poller {
    /// Polls the route and stores each answer in `result`, for as long as the engine says that it is starting.
    fn run(&self, result: &Weak<Mutex<Health>>) {
        let can_connect = enter_network_of(self.pid).is_ok();
        let began = Instant::now();

        let mut health = Health::Pending;
        // Stop when the `HealthCheck` has been dropped.
        while result.strong_count() > 0 {
            health = if can_connect { self.poll(health) } else { Health::Unknown };
            if let Some(result) = result.upgrade() {
                *lock(&result) = health;
            }

            if health != Health::Starting {
                return;
            }
            std::thread::sleep((began.elapsed() / 8).clamp(MIN_PAUSE, MAX_PAUSE));
        }
    }

    /// Sends one request, and returns the new state.
    fn poll(&self, previous: Health) -> Health {
        let response = match self.request() {
            Ok(response) => response,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => return Health::Closed,
            // Treat any other failure like an invalid response.
            Err(_) => String::new(),
        };

        match is_ready(self.route.while_starting, &response) {
            Some(true) => Health::Ready(Duration::from_nanos(monotonic_ns().saturating_sub(self.origin_ns))),
            Some(false) => Health::Starting,
            // The route gave a valid answer before, but not this time. The engine is probably too busy to answer, or is
            // exiting, so keep polling.
            None if previous == Health::Starting => Health::Starting,
            None => Health::Unknown,
        }
    }

    fn request(&self) -> io::Result<String> {
        let mut stream = TcpStream::connect_timeout(&self.address, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;

        // With HTTP/1.0, the body is not chunked, and the server closes the connection after it.
        let request = format!(
            "GET {} HTTP/1.0\r\nHost: {}\r\nUser-Agent: ossc-agent\r\nConnection: close\r\n\r\n",
            self.route.path, self.address
        );
        stream.write_all(request.as_bytes())?;

        let mut response = Vec::new();
        stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response)?;
        Ok(String::from_utf8_lossy(&response).into_owned())
    }
}

/// Whether a response says that the engine is ready. Returns `None` if it is not the answer of a health route.
///
/// `while_starting` describes how this engine answers before it is ready.
fn is_ready(while_starting: WhileStarting, response: &str) -> Option<bool> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let status: u16 = head.strip_prefix("HTTP/1.")?.split_whitespace().nth(1)?.parse().ok()?;

    match while_starting {
        WhileStarting::Status(_) if status == 200 => Some(true),
        WhileStarting::Status(starting) if status == starting => Some(false),
        // Ollama's runner process answers 200 from the beginning, so only the body tells whether it is ready.
        WhileStarting::RunnerStatus if status == 200 => {
            let answer: serde_json::Value = serde_json::from_str(body).ok()?;
            let runner_status = answer.get("status")?;
            // 0 is Ollama's `ServerStatusReady`. Older versions of Ollama send a text instead of the number.
            Some(*runner_status == 0 || *runner_status == "ok")
        }
        _ => None,
    }
}

/// Returns the address at which a client can reach the process `pid` on `port`. If the process listens on all
/// addresses, that is the loopback address.
fn listening_address(pid: u32, port: u16) -> Option<SocketAddr> {
    let open_files = procfs::open_files(pid);
    let (_, mut address) = tcp_listeners(pid).into_iter().find(|(socket, address)| {
        address.port() == port && open_files.iter().any(|file| file.target == *socket)
    })?;

    match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    Some(address)
}

/// Moves this thread into the network namespace of a process. In any other namespace, the same port number may belong
/// to an unrelated program.
fn enter_network_of(pid: u32) -> io::Result<()> {
    let namespace = format!("/proc/{pid}/ns/net");
    if fs::read_link(&namespace)? != fs::read_link("/proc/thread-self/ns/net")? {
        setns(File::open(namespace)?, CloneFlags::CLONE_NEWNET)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::WhileStarting::{RunnerStatus, Status};
    use super::*;

    #[test]
    fn only_the_answers_of_a_health_route_count() {
        for (while_starting, response, expected) in [
            (Status(503), "HTTP/1.1 200 OK\r\n\r\n", Some(true)),
            (Status(503), "HTTP/1.0 503 Service Unavailable\r\nServer: a\r\n\r\n{}", Some(false)),
            (Status(400), "HTTP/1.1 400 Bad Request\r\n\r\n", Some(false)),
            (Status(503), "HTTP/1.1 404 Not Found\r\n\r\n", None),
            (Status(503), "SIP/2.0 200 OK\r\n\r\n", None),
            (Status(503), "", None),
            (RunnerStatus, "HTTP/1.0 200 OK\r\n\r\n{\"status\":3,\"progress\":0}\n", Some(false)),
            (RunnerStatus, "HTTP/1.0 200 OK\r\n\r\n{\"status\":0,\"progress\":1}\n", Some(true)),
            (RunnerStatus, "HTTP/1.0 200 OK\r\n\r\n{\"status\":\"ok\"}", Some(true)),
            (RunnerStatus, "HTTP/1.0 200 OK\r\n\r\nrunning", None),
        ] {
            assert_eq!(is_ready(while_starting, response), expected, "{response}");
        }
    }
}
