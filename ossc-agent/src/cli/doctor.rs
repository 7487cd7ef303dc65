//! `ossc-agent doctor`: parses the arguments, prints the report and sets the exit status.
//!
//! The checks are in `ossc_doctor`.

use std::io::{Write as _, stdout};
use std::time::Duration;

use super::{Exit, exit, logging};
use ossc_config::{Environment, Flags, LogFormat, LogLevel};
use ossc_doctor::unit::run_as;
use ossc_doctor::{Verdict, check_peers, run_checks};

/// Arguments of `ossc-agent doctor`.
#[derive(Debug, clap::Args)]
pub(super) struct Doctor {
    #[command(flatten)]
    flags: Flags,

    /// Print JSON
    #[arg(long)]
    json: bool,

    /// Duration of the speed tests; 0 skips them
    #[arg(long, value_name = "SECONDS", default_value_t = 3)]
    measure: u16,

    /// Check with the settings, keys and sandbox of this systemd unit
    #[arg(long, value_name = "UNIT", conflicts_with = "Flags")]
    unit: Option<String>,
}

impl Doctor {
    /// Runs the checks and prints the report.
    pub(super) fn run(&self) -> Exit {
        if let Some(unit) = &self.unit {
            return self.run_as(unit);
        }

        // The report contains all problems, so only errors are logged.
        logging::start_on_stderr(LogLevel::Error, LogFormat::Human);
        let environment = Environment::from_process();
        exit::block_on(async {
            let report = match ossc_config::peers_without_model(&self.flags, &environment) {
                // The settings name peers but no model, so only the connections to them are checked.
                Ok(Some(peers)) => check_peers(&peers).await,
                peers => {
                    // An error in the settings does not end the command. It is passed on, to appear in the report.
                    let config = peers.and_then(|_| ossc_engines::resolve(&self.flags, &environment));
                    let config_or_error = config.as_ref().map_err(|error| error as &dyn std::error::Error);
                    run_checks(config_or_error, Duration::from_secs(self.measure.into())).await
                }
            };

            let text = if self.json { report.json().unwrap_or_default() + "\n" } else { report.to_string() };
            print(&text, report.verdict() != Verdict::Fail)
        })
    }

    /// Runs the checks with the settings and the sandbox of a systemd unit, and prints their report.
    fn run_as(&self, unit: &str) -> Exit {
        let json = if self.json { "--json " } else { "" };
        let offline = if self.flags.offline { "--offline " } else { "" };
        match run_as(unit, &format!("{json}{offline}--measure={}", self.measure)) {
            Ok((text, passed)) => print(&text, passed),
            Err(source) => {
                exit::from_system_error("run the checks as this unit", source, exit::NO_LOG_ON_STDERR)
            }
        }
    }
}

/// Prints the report, and returns the exit status. A report that cannot be printed counts as a failure.
fn print(text: &str, passed: bool) -> Exit {
    let is_printed = stdout().write_all(text.as_bytes()).is_ok();
    if is_printed && passed { Exit::SUCCESS } else { Exit::INTERNAL }
}
