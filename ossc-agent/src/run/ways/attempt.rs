//! The result of trying one way to start the program.

use crate::agent::Outcome;
use crate::error::Error;
use crate::run::program::Variables;

/// How an attempt has ended. If a way returns `Err` instead of an `Attempt`, `run` always exits.
#[derive(Debug)]
pub(in crate::run) enum Attempt {
    /// The program can start, with these additional environment variables.
    Ready(Variables),
    /// The program has run as a child of this process, and has exited.
    Finished(Outcome),
    /// This way does not work at the moment, for this reason. Another one may.
    Unavailable(String),
    /// No way can load the model.
    Failed(Error),
    /// No way can load the model. Another process has logged why, and has exited with this status.
    Exited(u8),
}
