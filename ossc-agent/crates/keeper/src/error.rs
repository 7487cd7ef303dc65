//! Errors in the communication between an agent and its keeper.
//!
//! A starting agent exits on any of these errors, because it cannot protect readers without a keeper. The keeper itself
//! only logs errors, and continues.

use std::io;
use std::path::PathBuf;

/// Why an agent cannot start a keeper, or cannot take over from an existing keeper.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Error {
    /// The keeper's process could not be started.
    #[error("cannot start the keeper, the process that holds readers if the agent dies")]
    Start(#[source] io::Error),
    /// Sending, receiving or listening failed.
    #[error("cannot {what} the keeper of {}", model_dir.display())]
    Io { what: &'static str, model_dir: PathBuf, source: io::Error },
    /// The keeper closed the connection or sent an unexpected message.
    #[error(
        "unexpected answer from the keeper of {}; hint: stop the programs that read the model, or wait until the \
         keeper's deadline has passed and they got EIO, then start the agent again",
        model_dir.display()
    )]
    UnexpectedReply { model_dir: PathBuf },
    /// The keeper closed every connection of this agent without an answer.
    #[error(
        "the keeper of {} refuses this agent: another agent is starting for this directory, or this one may not \
         write there; hint: the keeper's log names the cause",
        model_dir.display()
    )]
    Refused { model_dir: PathBuf },
    /// Agent and keeper are of incompatible versions.
    #[error(
        "the keeper of {} was started by another version of ossc-agent (protocol {theirs}, this agent has {ours}); \
         hint: start that version again, or wait until the keeper's deadline has passed and its readers got EIO",
        model_dir.display()
    )]
    VersionMismatch { model_dir: PathBuf, theirs: u64, ours: u64 },
    /// A process of another user listens on the keeper's socket.
    #[error(
        "the keeper of {} runs as user {uid}, whom this agent does not trust; hint: start the agent as that user",
        model_dir.display()
    )]
    UnauthorizedUser { model_dir: PathBuf, uid: u32 },
    /// The shared memory for the list of held readers could not be created or opened.
    #[error("cannot create or open the list of held readers (shared memory)")]
    Record(#[source] io::Error),
}

impl Error {
    /// Returns a function for `map_err` that wraps an I/O error. `what` completes "cannot ... the keeper".
    pub(super) fn io(what: &'static str, model_dir: &std::path::Path) -> impl Fn(io::Error) -> Self {
        let model_dir = model_dir.to_owned();
        move |source| Self::Io { what, model_dir: model_dir.clone(), source }
    }
}
