//! `ossc-agent trace`: parses the arguments, runs the trace and sets the exit status.
//!
//! The command shows how a program reads its files, and where the time of its start goes. The work is done in
//! `ossc_trace`, whose [probes](ossc_bpf) observe the traced processes. The probes need privileges. So they may run in
//! a separate tracer process under sudo.

mod hints;

use std::ffi::OsString;
use std::io::{self, IsTerminal, stdout};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use super::message::{print_message, print_result};
use super::{Exit, exit, logging};
use crate::sudo::{self, Elevated, Task};
use ossc_base::error_chain;
use ossc_bpf::{FaultProbeMode, ReadProbeMode};
use ossc_config::{LogFormat, LogLevel};
use ossc_sys::command::shell_status;
use ossc_sys::privileges::{self, Capability};
use ossc_trace::{Format, TraceConfig, Tracer};

/// Arguments of `ossc-agent trace`.
///
/// Shows where the time of a start goes, until the program is ready or exits. Without root, it asks sudo for the probes
/// alone, and PROGRAM runs as you. With --path, it also lists which bytes of these files are read or mapped, until
/// Ctrl-C, the exit of the program or the end of the duration. Without --pid, --cgroup or a PROGRAM, it shows the
/// accesses of all processes. The exit status is that of PROGRAM, or else 0. It is 2 for wrong arguments, and 5 if the
/// kernel or the privileges do not allow eBPF.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("target").args(["pids", "cgroups", "command"]).multiple(true))]
#[command(group = clap::ArgGroup::new("traced").args(["command", "pids", "cgroups", "paths"]).multiple(true).required(true))]
pub(super) struct Trace {
    /// Trace this process and its descendants (repeatable)
    #[arg(long = "pid", value_name = "N")]
    pids: Vec<u32>,

    /// Trace every process of this cgroup v2 directory and of those below it (repeatable)
    #[arg(long = "cgroup", value_name = "PATH")]
    cgroups: Vec<PathBuf>,

    /// File to trace, or directory whose files are traced, with those of all directories below (repeatable) [default: the weights that the program opens]
    #[arg(long = "path", value_name = "DIR|FILE")]
    paths: Vec<PathBuf>,

    /// The program is ready when this shell command succeeds [default: when the health route of a known engine succeeds]
    #[arg(long, value_name = "COMMAND", requires = "target")]
    ready: Option<OsString>,

    /// After PROGRAM exits, keep tracing the processes that it leaves behind, such as a daemon
    #[arg(long, requires = "command")]
    follow: bool,

    /// Instead, read ahead PROGRAM's own files as `run` does, and list how many of their bytes it used; needs no root
    #[arg(long, requires = "command", conflicts_with_all = ["pids", "cgroups", "paths", "ready", "follow", "duration", "output", "format", "top", "reads"])]
    start: bool,

    /// End after this many seconds
    #[arg(long, value_name = "SECS", value_parser = seconds)]
    duration: Option<Duration>,

    /// Write the trace to this file and only the summary to standard output
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,

    /// Format of the trace
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    format: Format,

    /// Show a live table of the files instead of lines; without a terminal, lines are printed all the same
    #[arg(long, hide_short_help = true)]
    top: bool,

    /// How reads are observed
    #[arg(long, value_name = "HOW", default_value = "auto", hide_short_help = true)]
    reads: ReadProbeMode,

    /// How page faults are observed; `address` is for testing what older kernels need
    #[arg(long, value_name = "HOW", default_value = "auto", hide = true)]
    faults: FaultProbeMode,

    /// Program to start and trace; it keeps running after the trace, and its exit status is returned
    #[arg(trailing_var_arg = true, value_name = "PROGRAM")]
    command: Vec<OsString>,
}

impl Trace {
    /// Runs the trace.
    pub(super) fn run(self) -> Exit {
        start_logging();
        // `--start` is a separate mode without probes. It examines the program's own files, such as its libraries.
        if self.start {
            return match trace_start(&self.command) {
                Ok(status) => Exit::from_program(shell_status(status)),
                Err(source) => {
                    let name = self.command.into_iter().next().unwrap_or_default();
                    let program = name.to_string_lossy().into_owned();
                    exit::report(&crate::agent::Error::Command { program, source }, exit::LOG_ON_STDERR)
                }
            };
        }

        let is_on_terminal = self.output.is_none() && stdout().is_terminal();
        if is_on_terminal && matches!(self.format, Format::Perfetto | Format::Html) {
            print_message("this format cannot be shown in a terminal; hint: add --output FILE");
            return Exit::USAGE;
        }

        let config = TraceConfig {
            top: self.top && is_on_terminal && self.format == Format::Text,
            pids: self.pids,
            cgroups: self.cgroups,
            command: self.command,
            follow: self.follow,
            paths: self.paths,
            ready: self.ready,
            duration: self.duration,
            output: self.output,
            format: self.format,
            reads: self.reads,
            faults: self.faults,
        };
        hints::before_trace(&config);

        let outcome = match elevate_if_needed() {
            Some(Elevated { mut process, socket }) => {
                let outcome = ossc_trace::run(&config, Tracer::Connected(socket));
                // The tracer exits when its socket closes. Its exit status can be ignored, because it has reported any
                // failure through the socket.
                process.wait().ok();
                outcome
            }
            None => ossc_trace::run(&config, Tracer::InProcess),
        };

        match outcome {
            Ok(outcome) => {
                hints::after_trace(&config, outcome);
                outcome.status.map_or(Exit::SUCCESS, Exit::from_program)
            }
            Err(error) => exit::from_trace_error(&error),
        }
    }
}

/// The tracer's entry point: runs the probes for the `trace` command at the other end of `socket`.
///
/// sudo starts the tracer as `ossc-agent elevate`.
pub(super) fn serve(socket: UnixStream) -> io::Result<()> {
    start_logging();
    ossc_trace::serve(socket)
}

fn start_logging() {
    // The user is waiting for the output of the trace, so the log shows only problems.
    logging::start_on_stderr(LogLevel::Warn, LogFormat::Human);
}

/// Starts the tracer through sudo, if this process may not load eBPF programs itself.
///
/// If that fails, the trace is tried without privileges, and its error names the privileges that it needs.
fn elevate_if_needed() -> Option<Elevated> {
    let may_load_probes = privileges::has(Capability::CAP_BPF) && privileges::has(Capability::CAP_PERFMON);
    let is_administrator = privileges::has(Capability::CAP_SYS_ADMIN);
    // sudo is not used if it is not needed, or if it could not provide the privileges.
    if may_load_probes || is_administrator || !sudo::can_provide(Capability::CAP_SYS_ADMIN) {
        return None;
    }

    match sudo::start(Task::Trace) {
        Ok(elevated) => Some(elevated),
        Err(failure) => {
            print_message(format_args!("cannot run the probes as root: {}", error_chain(&failure)));
            None
        }
    }
}

/// Runs `trace --start`. Prints a table of the bytes that were read ahead and used in each file, once the program has
/// finished starting.
fn trace_start(words: &[OsString]) -> io::Result<ExitStatus> {
    let (program, arguments) = words.split_first().ok_or(io::ErrorKind::NotFound)?;
    // Reading ahead relies on a record of what the program read at its last start. The records are in the user's home.
    let has_record_store = crate::run::readahead::start_records().is_some();
    if !has_record_store {
        print_message(
            "nothing is read ahead or recorded; hint: set HOME or XDG_STATE_HOME to a folder of this user",
        );
    }

    // `restore` gives the program the signal state and the limits with which this process started.
    let mut child = ossc_sys::start_state::restore(Command::new(program).args(arguments)).spawn()?;
    let observed = crate::run::readahead::read_ahead(words, child.id(), |report| {
        for (path, [ahead, used]) in report.files {
            print_result(format_args!("{ahead:>10} ahead {used:>10} used  {path}"));
        }
        print_result(report.summary);
    });
    if let Err(error) = observed {
        print_message(error_chain(&error));
    }

    child.wait()
}

/// Parses a number of seconds, which may have a fraction.
fn seconds(text: &str) -> Result<Duration, String> {
    let number: f64 = text.parse().map_err(|_| "it is not a number of seconds".to_owned())?;
    Duration::try_from_secs_f64(number).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_seconds() {
        assert_eq!(seconds("1.5"), Ok(Duration::from_millis(1500)));
        for wrong in ["", "-1", "nan", "1m", "1e99"] {
            assert!(seconds(wrong).is_err(), "{wrong}");
        }
    }
}
