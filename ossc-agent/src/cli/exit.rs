//! Turns every outcome and error of `ossc-agent` into an exit status.
//!
//! Scripts and systemd units may rely on the numbers, so only this module defines them. The constant `HELP` below lists
//! what each number means.

use std::fmt::Display;
use std::io;
use std::process::{ExitCode, Termination};

use super::logging::FATAL_ERROR;
use super::message::{print_error, print_message};
use crate::agent::{Error, Outcome, Status};
use crate::url_cache;
use ossc_base::error_chain;
use ossc_base::hint::Message;
use ossc_origin::TlsError;
use ossc_sys::command::{SIGNAL_STATUS_BASE, shell_status};

/// The exit statuses in the output of `ossc-agent help`.
pub(super) const HELP: &str = "\
Exit status:
  0  success, or the service was stopped by SIGTERM or SIGINT
  1  an internal error, or a check of doctor failed
  2  the command line, the environment or the configuration file is invalid
  3  the store refused a request: credentials, permission, bucket or prefix
  4  the files cannot be stored or removed: no space, an unsuitable file system,
     or files that are in the way or in use; offline: files are missing
  5  the kernel or the privileges do not allow reads to wait in the kernel
  6  the store cannot be reached: DNS, connection, TLS, or a timeout
  7  verify: a file differs from the source, or from what was loaded
  8  verify: a file is incomplete, but no file differs
  9  status, cancel, prefetch, evict: there is no such load, or it refuses;
     with --ready: not ready yet
 10  some files cannot be loaded, or the source is half uploaded
130  download, --exit-when-complete: stopped by SIGINT or `ossc-agent cancel`
143  download, --exit-when-complete: stopped by SIGTERM
  N  with a PROGRAM: its own status, or 128 + the signal that killed it;
     127 if it cannot be started; run: 126 if it exists but cannot be executed";

/// Installs a panic hook that exits the process when tokio cannot spawn a thread.
///
/// Tokio reports that failure only by a panic in one task. Without the hook, the load would wait forever for that task.
#[expect(clippy::exit, reason = "a panic hook cannot return an error; the stored state survives any exit")]
pub(super) fn exit_at_thread_limit() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if panic.payload_as_str().is_some_and(|text| text.starts_with("OS can't spawn worker thread")) {
            print_error(
                "cannot start a thread; hint: raise the limits on threads (ulimit -u, pids.max), or lower --threads",
            );
            std::process::exit(Exit::INTERNAL.0.into());
        }
        default_hook(panic);
    }));
}

/// The exit status of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Exit(u8);

impl Exit {
    /// Success.
    pub(super) const SUCCESS: Self = Self(0);
    /// An internal error.
    pub(super) const INTERNAL: Self = Self(1);
    /// Invalid arguments, environment or configuration.
    pub(super) const USAGE: Self = Self(2);

    /// A problem on this machine: files cannot be stored or removed.
    pub(super) const LOCAL: Self = Self(4);

    /// The store cannot be reached.
    const UNREACHABLE: Self = Self(6);

    /// No agent (the process that loads a model) is running, or its load has not reached the requested state.
    pub(super) const NOT_YET: Self = Self(9);

    /// Some files cannot be loaded.
    pub(super) const MISSING: Self = Self(10);

    /// The program of `run` exists but cannot be executed, as in a shell.
    pub(super) const NOT_EXECUTABLE: Self = Self(126);

    /// Whether the status means that the store refused a request, is unreachable, or lacks part of the model.
    pub(super) fn is_source_error(status: u8) -> bool {
        matches!(status, 3 | 6 | 10)
    }

    /// The status of a program that this process ran.
    pub(super) fn from_program(status: u8) -> Self {
        Self(status)
    }

    /// The status for a result of `verify`.
    pub(super) fn from_verify_status(status: Status) -> Self {
        Self(match status {
            Status::Ok => 0,
            Status::Different => 7,
            Status::Incomplete => 8,
        })
    }

    /// The number the shell sees.
    #[must_use]
    pub fn code(self) -> u8 {
        self.0
    }
}

impl From<Outcome> for Exit {
    fn from(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Stopped | Outcome::Complete => Self(0),
            Outcome::CommandExited(status) => Self(shell_status(status)),
            Outcome::Interrupted(signal) => {
                Self(u8::try_from(SIGNAL_STATUS_BASE + signal as i32).unwrap_or(u8::MAX))
            }
        }
    }
}

impl Termination for Exit {
    fn report(self) -> ExitCode {
        ExitCode::from(self.0)
    }
}

/// The value of the parameter `log_on_stderr` of [`report`] if the log goes to standard error.
pub(super) const LOG_ON_STDERR: bool = true;
/// The value of `log_on_stderr` if the log goes elsewhere, or may not have started yet.
pub(super) const NO_LOG_ON_STDERR: bool = false;

/// Reports an error with its causes, and returns the exit status for this kind of error.
///
/// The error is written to the log. It is also printed on standard error, unless the log already goes there
/// (`log_on_stderr`).
pub(super) fn report(error: &Error, log_on_stderr: bool) -> Exit {
    // If the error is a lack of space, `explain` adds a hint about unused models that could be removed.
    let mut message = Message::parse(&url_cache::explain(error));
    let exit = from_error(error);
    if exit == Exit::UNREACHABLE && message.hints.is_empty() {
        message
            .hints
            .push("check the endpoint and the network, or try again when the store is back".to_owned());
    }

    tracing::error!(name: FATAL_ERROR, event = "agent_failed", "{message}");
    if !log_on_stderr {
        print_error(&message);
    }
    exit
}

/// The status for this kind of error. [`HELP`] explains the numbers.
pub(super) fn from_error(error: &Error) -> Exit {
    Exit(match error {
        Error::Load(error) => load_error_status(error),
        Error::Config(_) | Error::ModelLibrary { .. } => 2,
        Error::Manifest(_)
        | Error::AgentKilled { .. }
        | Error::InMemory { .. }
        | Error::Cache(_)
        | Error::NotCached { .. }
        | Error::View { .. }
        | Error::DirectoryNotEmpty { .. } => 4,
        // The gate is the fanotify listener that makes readers wait for missing bytes.
        Error::Gate(_) => 5,
        Error::Command { .. } => 127,
        Error::Keeper(_) | Error::Interrupted(_) => 1,
        Error::Log { .. } | Error::Audit { .. } | Error::StateDir { .. } | Error::Http { .. } => 2,
    })
}

/// The status for an error of a load. [`HELP`] explains the numbers.
fn load_error_status(error: &ossc_load::Error) -> u8 {
    use ossc_load::Error;
    use ossc_origin::Error as Origin;
    match error {
        Error::OtherEndpoint { source, .. } => load_error_status(source),
        Error::Origin(Origin::Transport { .. } | Origin::Stalled { .. }) | Error::ListingTimeout { .. } => 6,
        Error::Origin(Origin::Service(error)) if error.is_from_proxy() => 6,
        Error::Origin(Origin::Setting { .. } | Origin::Tls(TlsError::CaFile { .. } | TlsError::NoRoots))
        | Error::NoGgufModel { .. }
        | Error::Peer(_) => 2,
        Error::Origin(_) | Error::VersionChanged { .. } | Error::VolumeChanged { .. } => 3,
        Error::ModelDir(_)
        | Error::AbandonedLoad { .. }
        | Error::OtherUserIsLoading { .. }
        | Error::OwnedByOtherUser { .. }
        | Error::Overtaken { .. }
        | Error::ServedVersionOutdated { .. }
        | Error::VersionInUse { .. }
        | Error::NothingRecorded { .. }
        | Error::IncompleteOffline { .. }
        | Error::MissingOffline { .. }
        | Error::NotEnoughMemory { .. }
        | Error::NoCopy { .. }
        | Error::OverBudget { .. }
        | Error::TmpfsBeyondLimit { .. }
        | Error::TooManyFiles { .. }
        | Error::Destination(_) => 4,
        Error::Missing { .. } | Error::IncompleteUpdate { .. } => 10,
        Error::Fetch(_) | Error::System(_) | Error::Cancelled => 1,
    }
}

/// Reports that the operating system refused something. `action` completes the sentence "cannot ...".
pub(super) fn from_system_error(action: &'static str, source: io::Error, log_on_stderr: bool) -> Exit {
    let add_action = ossc_sys::Error::context(action);
    report(&add_action(source).into(), log_on_stderr)
}

/// Prints why `ossc-agent trace` failed, and returns the status. That command logs to standard error, so a separate log
/// entry would repeat the message.
pub(super) fn from_trace_error(error: &ossc_trace::Error) -> Exit {
    print_error(error_chain(error));
    Exit(match error.class() {
        ossc_trace::Class::Program => 127,
        ossc_trace::Class::Unsupported => 5,
        ossc_trace::Class::Usage => 2,
        ossc_trace::Class::Other => 1,
    })
}

/// Reports why a request to an agent failed, on standard error.
pub(super) fn report_status_error(error: &ossc_status::Error) -> Exit {
    match error {
        // The agent names each file on a line of its own.
        ossc_status::Error::Rejected(reasons) => reasons.lines().for_each(print_error),
        _ => print_error(error_chain(error)),
    }
    Exit(match error {
        ossc_status::Error::NoAgent { .. }
        | ossc_status::Error::Connect { .. }
        | ossc_status::Error::UnauthorizedUser { .. }
        | ossc_status::Error::ReadOnly { .. }
        | ossc_status::Error::AgentDied { .. }
        | ossc_status::Error::Signal { .. }
        | ossc_status::Error::Rejected { .. } => 9,
        _ => 1,
    })
}

/// Prints a message of clap. Help and version go to standard output with exit status 0, and usage errors go to standard
/// error with exit status 2.
pub(super) fn from_clap_error(error: &clap::Error) -> Exit {
    let status = if error.use_stderr() { 2 } else { 0 };
    match error.print() {
        Ok(()) => Exit(status),
        // The output was closed, so the message cannot be printed.
        Err(_) => Exit(1),
    }
}

/// Reports that a command's result cannot be written to standard output, and returns the status for that.
pub(super) fn output_error(error: &io::Error) -> Exit {
    with_message(format!("cannot print the result: {error}"), Exit::INTERNAL)
}

/// Prints the message, and returns the status.
pub(super) fn with_message(message: impl Display, exit: Exit) -> Exit {
    if exit == Exit::SUCCESS {
        print_message(message);
    } else {
        print_error(message);
    }
    exit
}

/// Runs a command on an event loop of this thread.
pub(super) fn block_on(command: impl Future<Output = Exit>) -> Exit {
    match ossc_sys::wait::event_loop() {
        Ok(runtime) => tokio::task::LocalSet::new().block_on(&runtime, command),
        Err(error) => with_message(format_args!("cannot start the event loop: {error}"), Exit::INTERNAL),
    }
}
