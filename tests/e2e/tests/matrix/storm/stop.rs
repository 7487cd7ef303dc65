//! The ways in which users, supervisors and the kernel end a start.

use std::fmt;

use e2e::process::kill_together;
use nix::sys::signal::{Signal, kill};

use crate::matrix::node::{Node, Running, TIME_LIMIT};

/// Which processes receive which signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    /// SIGTERM to the process that the user has started.
    Terminate,
    /// SIGTERM to all processes, as by systemd.
    TerminateAll,
    /// SIGTERM to the first process, and SIGKILL to the others when it has exited, as by `docker stop`.
    Container,
    /// SIGKILL to all processes at once.
    KillAll,
    /// SIGKILL to one process, as by the OOM killer. The number selects it, modulo the number of processes.
    KillOne(usize),
    /// All processes end at once, and the disk loses what the start has not synced.
    PowerCut,
}

impl Stop {
    pub(super) fn random(random: &mut fastrand::Rng) -> Self {
        match random.u8(..7) {
            0 | 1 => Self::KillOne(random.usize(..60)),
            2 => Self::PowerCut,
            _ => Self::random_of_supervisor(random),
        }
    }

    /// A stop that ends the whole start.
    pub(super) fn random_of_supervisor(random: &mut fastrand::Rng) -> Self {
        [Self::Terminate, Self::TerminateAll, Self::Container, Self::KillAll][random.usize(..4)]
    }

    /// Sends the first signal.
    pub(super) fn begin(self, node: &Node, running: &mut Running) -> anyhow::Result<()> {
        match self {
            Self::Terminate | Self::Container => {
                if running.process.is_running()? {
                    running.process.signal(Signal::SIGTERM)?;
                }
            }
            Self::TerminateAll => {
                for pid in node.processes()? {
                    // The process may have exited since the listing.
                    kill(pid, Signal::SIGTERM).ok();
                }
            }
            Self::KillAll => node.kill("")?,
            Self::PowerCut => {
                node.kill("")?;
                node.lose_unwritten_data()?;
            }
            Self::KillOne(number) => {
                let pids = node.processes()?;
                if !pids.is_empty() {
                    kill_together(&[pids[number % pids.len()]])?;
                }
            }
        }
        Ok(())
    }

    /// Does what follows the first signal.
    pub(super) fn complete(self, node: &Node, running: &mut Running) -> anyhow::Result<()> {
        if self == Self::Container {
            running.process.wait(TIME_LIMIT)?;
            node.kill("")?;
        }
        Ok(())
    }
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Terminate => f.write_str("SIGTERM to the first process"),
            Self::TerminateAll => f.write_str("SIGTERM to all processes"),
            Self::Container => f.write_str("SIGTERM to the first process, then SIGKILL to all"),
            Self::KillAll => f.write_str("SIGKILL to all processes"),
            Self::KillOne(number) => write!(f, "SIGKILL to process {number} modulo their number"),
            Self::PowerCut => f.write_str("a power cut"),
        }
    }
}
