//! Decides when a program is ready, for both `trace` and `run`.
//!
//! An open port does not prove that a program is ready. Inference engines may listen before their warm-up, and the
//! communication libraries NCCL and Gloo open ports early too. The only confirmation is the health route (an HTTP path)
//! of a known engine. For any other program, this module makes a [`Guess`] from the program's ports, its accesses to
//! weights and its idle periods. The user is told that the result is unconfirmed.
//!
//! The caller observes the program, either with eBPF or through /proc. [`engine`] recognizes the engines, [`health`]
//! polls their health routes, and [`decision`] combines the evidence.

mod decision;
mod engine;
mod health;

use std::time::Duration;

pub use self::decision::{Activity, Guess, State};
use self::decision::{Decision, Port};
use self::engine::Owner;
use self::health::HealthCheck;

/// The ports of a program, and what their health routes answer. Times count from an origin that the caller chooses.
#[derive(Debug)]
pub struct Readiness {
    /// The origin, by `CLOCK_MONOTONIC`.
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
    /// If the port serves the API of a known engine, a thread polls the engine's health route until the route succeeds,
    /// or until this value is dropped.
    pub fn record_listen(&mut self, pid: u32, number: u16, since: Duration) {
        let owner = Owner::of_port(pid, number);
        let check = match owner {
            Owner::Api(engine) => HealthCheck::start(engine, pid, number, self.origin_ns),
            Owner::Worker | Owner::Other => None,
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
