//! The moments at which a start is stopped. Each is a point in its progress.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::ensure;
use e2e::events::named;
use oss_server::{Fault, Operation, Rule, RuleHandle};

use super::changes::Changes;
use super::machine::Machine;
use crate::matrix::entrance::SERVER_DONE;
use crate::matrix::model::{SHARD_BYTES, Version};
use crate::matrix::node::{Running, TIME_LIMIT, retry};

/// About the number of requests of a start, and of the names that it creates, renames and removes.
const REQUESTS: u64 = 12;
const CHANGES: usize = 60;
/// Bytes per second before [`Moment::Sent`]. On a faster link, a load would be over before the test has counted.
const LINK_RATE: u64 = 16 << 20;
/// The lowest rate that the server can have.
const STANDSTILL: u64 = 1;
const POLL_INTERVAL_MS: u8 = 5;

/// When a start is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Moment {
    /// The source has received the request with this number, and does not respond.
    Request(u64),
    /// The source holds back a byte of a file, and all processes have done what they can without it.
    Byte { file: &'static str, offset: u64 },
    /// The source has sent this number of bytes, and all processes have dealt with them.
    Sent(u64),
    /// The processes have created, renamed or removed this number of names. They are not held back.
    Change(usize),
    /// The engine has the model, and all processes are waiting.
    Serving,
}

/// A start that has come to a moment.
pub(super) struct Interrupted {
    pub(super) running: Running,
    /// [`Moment::Serving`] if the start has completed before the chosen moment.
    pub(super) moment: Moment,
}

impl Moment {
    pub(super) fn random(random: &mut fastrand::Rng, machine: &Machine) -> Self {
        match random.u8(..8) {
            0 => Self::Request(random.u64(1..=REQUESTS)),
            1..=3 => {
                let files = machine.model.files(Version::One);
                let weights: Vec<_> = files.iter().filter(|file| file.bytes.len() >= SHARD_BYTES).collect();
                let file = weights[random.usize(..weights.len())];
                Self::Byte { file: file.name, offset: random.u64(..file.bytes.len() as u64) }
            }
            4..=6 => Self::Change(random.usize(1..=CHANGES)),
            _ => Self::Serving,
        }
    }

    /// Begins a start, and returns at this moment. The source holds the start back until [`release`].
    pub(super) fn start_until(self, machine: &Machine) -> anyhow::Result<Interrupted> {
        let server = machine.server()?;
        ensure!(server.log().wait_idle(TIME_LIMIT), "the source still responds to the last start");
        server.log().clear();

        let stall = self.stall(machine).map(|rule| server.faults().add(rule));
        if let Self::Sent(_) = self {
            server.set_rate(LINK_RATE);
        }

        let mut changes = Changes::below(&machine.node.models())?;
        let mut running = machine.start()?;
        let began = Instant::now();
        while !self.has_come(machine, stall.as_ref(), &changes)? {
            if is_over(machine, &mut running)? {
                return Ok(Interrupted { running, moment: Self::Serving });
            }
            ensure!(began.elapsed() < TIME_LIMIT, "the start hangs, and cannot be stopped {self}");
            changes.wait(POLL_INTERVAL_MS)?;
        }

        if let Self::Sent(_) = self {
            server.set_rate(STANDSTILL);
        }
        if let Self::Sent(_) | Self::Byte { .. } = self {
            retry(TIME_LIMIT, || {
                ensure!(machine.is_waiting()?, "a process keeps running while the source sends nothing");
                Ok(())
            })?;
        }
        Ok(Interrupted { running, moment: self })
    }

    /// The rule by which the source holds the start at this moment.
    fn stall(self, machine: &Machine) -> Option<Rule> {
        match self {
            Self::Request(number) => Some(Rule::new(Fault::Stall { after: None, time: None }).nth(number)),
            Self::Byte { file, offset } => {
                let stall = Rule::new(Fault::Stall { after: Some(offset), time: None });
                Some(stall.at(offset).key(&machine.key_of(file)))
            }
            Self::Sent(_) | Self::Change(_) | Self::Serving => None,
        }
    }

    fn has_come(
        self,
        machine: &Machine,
        stall: Option<&RuleHandle<'_>>,
        changes: &Changes,
    ) -> anyhow::Result<bool> {
        Ok(match self {
            Self::Request(_) | Self::Byte { .. } => stall.is_some_and(|it| it.wait_held(1, Duration::ZERO)),
            Self::Sent(bytes) => {
                machine.server()?.log().bytes_sent(|entry| entry.operation == Operation::Get) >= bytes
            }
            Self::Change(count) => changes.count() >= count,
            Self::Serving => false,
        })
    }
}

/// Lets the source send at full speed again.
pub(super) fn release(machine: &Machine) -> anyhow::Result<()> {
    let server = machine.server()?;
    server.faults().clear();
    server.set_rate(0);
    Ok(())
}

/// Whether the command has exited, or its engine has reported and nothing else happens.
fn is_over(machine: &Machine, running: &mut Running) -> anyhow::Result<bool> {
    let has_reported = named(&running.output.snapshot(), SERVER_DONE).next().is_some();
    Ok(!running.process.is_running()? || has_reported && machine.is_waiting()?)
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Request(number) => write!(f, "at request {number}"),
            Self::Byte { file, offset } => write!(f, "at byte {offset} of {file}"),
            Self::Sent(bytes) => write!(f, "after {bytes} bytes"),
            Self::Change(count) => write!(f, "after {count} changes of names"),
            Self::Serving => f.write_str("after the load"),
        }
    }
}
