//! The ways in which a load or a download ends without an error.

use std::process::ExitStatus;

use nix::sys::signal::Signal;

/// Result of a run that did not fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// SIGTERM, SIGINT or an operator stopped an agent that was serving readers. The fetched bytes are kept.
    Stopped,
    /// This signal stopped a download before every file was complete. The fetched bytes are kept.
    Interrupted(Signal),
    /// Every file is complete, and the settings ask to exit at that point.
    Complete,
    /// The program that the agent started has exited with this status.
    CommandExited(ExitStatus),
}
