//! Decides when a starting server is ready to answer requests.
//!
//! The commands `trace` and `run` both report how long a program took to start. They observe the program, with eBPF or
//! through /proc, and pass their observations to this module.
//!
//! An open port does not prove that a program is ready. Inference engines may listen before their warm-up, and the
//! communication libraries NCCL and Gloo open ports early too. The only proof is a successful request to the health
//! route of a known engine. For any other program, this module makes a [`Guess`] from the program's ports, its accesses
//! to weights and its idle periods. The user is told that a guess is unconfirmed.
//!
//! [`engine`] recognizes the engines, [`health`] polls their health routes, and [`decision`] combines the evidence.

mod decision;
mod health;

use std::time::Duration;

pub use self::decision::{Activity, Guess, State};
use self::decision::{Decision, Port};
use self::health::HealthCheck;
use ossc_engines::PortOwner;

/// The listening ports of a program, and the answers of their health routes.
#[derive(Debug)]
pub struct Readiness {
    /// The `CLOCK_MONOTONIC` time from which all other times count.
    origin_ns: u64,
    ports: Vec<(Port, Option<HealthCheck>)>,
    decision: Decision,
}

impl Readiness {
    /// Creates the state for a program that does not listen yet. `origin_ns` is the `CLOCK_MONOTONIC` time from which
    /// all other times count.
    #[must_use]
    pub fn new(origin_ns: u64) -> Self {
        Self { origin_ns, ports: Vec::new(), decision: Decision::default() }
    }

    /// Records that a process of the program began to listen on the TCP port `number` at the time `since`.
    ///
    /// If the port serves the API of a known engine, a thread starts to poll the engine's health route. The thread ends
    /// when the route succeeds, or when `self` is dropped.
    pub fn record_listen(&mut self, pid: u32, number: u16, since: Duration) {
        let owner = port_owner(pid, number);
        let check = match owner {
            PortOwner::Api(route) => HealthCheck::start(route, pid, number, self.origin_ns),
            // An engine's internal port has no health route, and the route of any other server is unknown.
            PortOwner::Worker | PortOwner::Other => None,
        };

        // Replace any earlier entry for this port. A server may call listen(2) again, or may be restarted.
        self.ports.retain(|(port, _)| port.number != number);
        self.ports.push((Port::new(number, since, owner), check));
    }

    /// Returns what is known about the program at this moment.
    pub fn poll(&mut self, activity: &Activity) -> State {
        for (port, check) in &mut self.ports {
            if let Some(check) = check {
                port.health = check.health();
            }
        }

        let ports: Vec<_> = self.ports.iter().map(|(port, _)| *port).collect();
        self.decision.decide(&ports, activity)
    }

    /// The port that is most likely the server's, as of the last poll.
    #[must_use]
    pub fn port(&self) -> Option<u16> {
        self.decision.port
    }
}

/// Finds out who owns a port on which the process `pid` listens.
fn port_owner(pid: u32, port: u16) -> PortOwner {
    let lineage = std::iter::successors(Some(pid), |pid| ossc_sys::procfs::parent_pid(*pid).ok());
    PortOwner::of(port, lineage.map(command_line))
}

/// Returns the command line of a process, which is empty if the process has exited.
fn command_line(pid: u32) -> Vec<String> {
    let bytes = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).split_terminator('\0').map(str::to_owned).collect()
}
