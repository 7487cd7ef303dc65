//! Decides when a program is ready, for both `trace` and `run`.
//!
//! An open port is no proof: engines listen before their warm-up, and so do NCCL and Gloo. Only the health route of a
//! known engine confirms that a server is ready. For any other program, the ports, the weights and the idle periods
//! allow a [`Guess`], which is reported as one.
//!
//! The caller observes the program, with eBPF or in /proc. [`engine`] recognizes the engines, [`health`] polls their
//! routes, and [`decision`] holds the rule.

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
    /// For a program that does not listen yet. `origin_ns` is the `CLOCK_MONOTONIC` time from which all others count.
    #[must_use]
    pub fn new(origin_ns: u64) -> Self {
        Self { origin_ns, ports: Vec::new(), decision: Decision::default() }
    }

    /// Records that a process of the program began to listen on a TCP port. If that is the API of a known engine, a
    /// thread polls its health route until it succeeds or this value is dropped.
    pub fn record_listen(&mut self, pid: u32, number: u16, since: Duration) {
        let owner = Owner::of_port(pid, number);
        let check = match owner {
            Owner::Api(engine) => HealthCheck::start(engine, pid, number, self.origin_ns),
            Owner::Worker | Owner::Other => None,
        };

        // A server may call listen(2) again, or be restarted.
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
