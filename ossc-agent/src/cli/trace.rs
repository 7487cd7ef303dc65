//! `ossc-agent trace`: parses the arguments, runs the trace and sets the exit status. The work is in `ossc_trace`.

use std::ffi::OsString;
use std::io::{BufWriter, IsTerminal, stderr, stdout};
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use super::message::{print_message, print_result};
use super::{Exit, exit, logging};
use ossc_bpf::{FaultProbeMode, ReadProbeMode};
use ossc_config::{LogFormat, LogLevel};
use ossc_sys::command::shell_status;
use ossc_trace::{Config, Format};

/// Arguments of `ossc-agent trace`.
///
/// Shows where the time of a start goes, until the program is ready or ends. With --path, it also lists which bytes of
/// these files are read or mapped, until Ctrl-C, the end of the program or of the duration. Without --pid, --cgroup or a
/// PROGRAM, the accesses of all processes are shown. The exit status is that of PROGRAM, else 0; 2 for wrong arguments; 5
/// if the kernel or the privileges do not allow eBPF.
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

    /// The program is ready when this shell command succeeds [default: when it has accessed weights and listens on a TCP port]
    #[arg(long, value_name = "COMMAND", requires = "target")]
    ready: Option<OsString>,

    /// Instead, read ahead the own files of PROGRAM as `run` does, and list them with the bytes that it has used; needs no root
    #[arg(long, requires = "command", conflicts_with_all = ["pids", "cgroups", "paths", "ready", "duration", "output", "format", "top", "reads"])]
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

    /// Program to start and trace; it goes on running after the trace, and its exit status is returned
    #[arg(trailing_var_arg = true, value_name = "PROGRAM")]
    command: Vec<OsString>,
}

impl Trace {
    /// Runs the trace.
    pub(super) fn run(self) -> Exit {
        // Users wait for trace lines, so only problems of the probes are logged.
        logging::start_on_stderr(LogLevel::Warn, LogFormat::Human);
        if self.start {
            let program =
                self.command.first().map(|word| word.to_string_lossy().into_owned()).unwrap_or_default();
            return match trace_start(&self.command) {
                Ok(status) => Exit::of_program(shell_status(status)),
                Err(source) => exit::report(&crate::agent::Error::Command { program, source }, true),
            };
        }

        if self.output.is_none()
            && matches!(self.format, Format::Perfetto | Format::Html)
            && stdout().is_terminal()
        {
            print_message("this format cannot be shown in a terminal; add --output FILE");
            return Exit::USAGE;
        }

        let is_table = self.format == Format::Text && self.output.is_none() && stdout().is_terminal();
        let config = Config {
            top: self.top && is_table,
            pids: self.pids,
            cgroups: self.cgroups,
            command: self.command,
            paths: self.paths,
            ready: self.ready,
            duration: self.duration,
            output: self.output,
            format: self.format,
            reads: self.reads,
            faults: self.faults,
        };
        match ossc_trace::run(&config, &mut BufWriter::new(stdout().lock()), &mut stderr()) {
            Ok(status) => status.map_or(Exit::SUCCESS, Exit::of_program),
            Err(error) => exit::of_trace(&error),
        }
    }
}

/// Runs `trace --start`. The table is printed when the start is over.
fn trace_start(words: &[OsString]) -> std::io::Result<ExitStatus> {
    let (program, arguments) = words.split_first().ok_or(std::io::ErrorKind::NotFound)?;
    if crate::run::readahead::start_records().is_none() {
        print_message(
            "nothing is read ahead or recorded: set HOME or XDG_STATE_HOME to a folder of this user",
        );
    }

    let mut child = ossc_sys::start_state::restore(Command::new(program).args(arguments)).spawn()?;
    let observed = crate::run::readahead::read_ahead(words, child.id(), |report| {
        for (path, [ahead, used]) in report.files {
            print_result(format_args!("{ahead:>10} ahead {used:>10} used  {path}"));
        }
        print_result(report.summary);
    });
    if let Err(error) = observed {
        print_message(ossc_base::error_chain(&error));
    }

    child.wait()
}

/// Seconds with an optional fraction.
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
