//! The result of trying one way to start the program.
//!
//! `ossc-agent run` starts a program while the program's model loads. There are several ways to do so, such as starting
//! an agent, preloading a library, or downloading the model first. The result of one way tells `run` whether to try
//! another way.

use crate::agent::Outcome;
use crate::error::Error;
use crate::run::program::Variables;

/// How an attempt has ended.
///
/// A way may also return `Err` instead of an `Attempt`. In that case, `run` always exits.
#[derive(Debug)]
pub(in crate::run) enum Attempt {
    /// The program can start, with these additional environment variables.
    Ready(Variables),
    /// The program has run as a child of this process, and has exited.
    Finished(Outcome),
    /// This way does not work at the moment, for this reason. Another way may work.
    Unavailable(String),
    /// No way can load the model.
    Failed(Error),
    /// No way can load the model. Another process has logged why, and has exited with this status.
    Exited(u8),
}
