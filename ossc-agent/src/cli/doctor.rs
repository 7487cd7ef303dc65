//! `ossc-agent doctor`: finds out which command to check, and prints the report.
//!
//! Each command foresees its own load. The further checks are in `ossc_doctor`.

pub(super) mod arguments;

use std::io::{Write as _, stdout};
use std::time::Duration;

use nix::unistd::geteuid;

use self::arguments::{Checked, Doctor, Options};
use super::download::{self, ExtraFiles};
use super::run::Run;
use super::{Exit, exit, logging};
use ossc_config::{Config, Environment, Flags, LogFormat, LogLevel, PeersOnly, Subcommand};
use ossc_doctor::unit::run_as;
use ossc_doctor::{CommandForecast, Report, Verdict, check_agent, check_command, check_peers};
use ossc_load::download::Target;
use ossc_sys::privileges::{self, Capability};

/// What the report calls the load of an ordinary user who has named no command.
const PLAIN_LOAD: &str = "a load without privileges; with sudo, doctor checks an agent";

/// What the doctor examines.
enum Subject {
    /// `run` or `download`.
    Command(CommandForecast),
    /// An agent. An error in its settings appears in the report, beside the checks of the machine.
    Agent(Box<Result<Config, ossc_config::Error>>),
    /// Only the connections to the peers, because the settings name no model.
    Peers(Box<PeersOnly>),
}

/// Runs the checks and prints the report.
pub(super) fn run(doctor: Doctor) -> Exit {
    let Doctor { flags, options, unit, checked } = doctor;
    if let Some(unit) = &unit {
        return run_as_unit(unit, &flags, &options);
    }

    // The report contains all problems, so only errors are logged.
    logging::start_on_stderr(LogLevel::Error, LogFormat::Human);
    let subject = match checked {
        Some(Checked::Run(run)) => Subject::Command(run.forecast()),
        Some(Checked::Download(download)) => Subject::Command(download.forecast()),
        None => subject_of_settings(flags, &options),
    };

    exit::block_on(async {
        let report = check(subject, Duration::from_secs(options.measure.into())).await;
        let text = if options.json { report.json().unwrap_or_default() + "\n" } else { report.to_string() };
        print(&text, report.verdict() != Verdict::Fail)
    })
}

/// Chooses what to check if the user has named no command: the one that would load this model for this user.
fn subject_of_settings(flags: Flags, options: &Options) -> Subject {
    let environment = Environment::from_process();
    let is_for_agent = options.agent || geteuid().is_root() || privileges::has(Capability::CAP_SYS_ADMIN);
    if !is_for_agent && !flags.command.is_empty() {
        return Subject::Command(Run::with_flags(flags).forecast());
    }

    let config = match ossc_config::peers_without_model(&flags, &environment) {
        Ok(Some(peers)) => return Subject::Peers(Box::new(peers)),
        Ok(None) => ossc_engines::resolve(&flags, &environment),
        Err(error) => Err(error),
    };

    // The variables of an agent may lack their directory by mistake, so only `--from` suggests the cache to root.
    let may_use_cache = !is_for_agent || (!options.agent && !flags.from.is_empty());
    let command = match config {
        Err(error) if error.is_missing() => {
            match may_use_cache.then(|| forecast_for_cache(flags, &environment)).flatten() {
                Some(command) => command,
                None => return Subject::Agent(Box::new(Err(error))),
            }
        }
        config if is_for_agent => return Subject::Agent(Box::new(config)),
        Ok(config) => download::forecast(PLAIN_LOAD, config, Target::ModelDir, ExtraFiles::Required),
        Err(error) => CommandForecast::refused(PLAIN_LOAD, &error),
    };
    Subject::Command(command)
}

/// Foresees `download --cache` for settings without a directory. Returns `None` unless they name a URL for the cache.
fn forecast_for_cache(flags: Flags, environment: &Environment) -> Option<CommandForecast> {
    let flags = Flags { subcommand: Subcommand::Download, in_cache: true, ..flags };
    let config = ossc_engines::resolve(&flags, environment).ok()?;

    let is_for_cache = config.run.url_cache.is_some();
    is_for_cache.then(|| {
        download::forecast("ossc-agent download --cache", config, Target::Cache, ExtraFiles::Required)
    })
}

async fn check(subject: Subject, measure_time: Duration) -> Report {
    match subject {
        Subject::Command(command) => check_command(&command, measure_time).await,
        Subject::Agent(config) => match &*config {
            Ok(config) => check_agent(Ok(&config.load), measure_time).await,
            Err(error) => check_agent(Err(error), measure_time).await,
        },
        Subject::Peers(peers) => check_peers(&peers).await,
    }
}

/// Runs the checks with the settings and the sandbox of a systemd unit, and prints their report.
fn run_as_unit(unit: &str, flags: &Flags, options: &Options) -> Exit {
    let json = if options.json { "--json " } else { "" };
    let offline = if flags.offline { "--offline " } else { "" };
    match run_as(unit, &format!("{json}{offline}--agent --measure={}", options.measure)) {
        Ok((text, passed)) => print(&text, passed),
        Err(source) => exit::from_system_error("run the checks as this unit", source, exit::NO_LOG_ON_STDERR),
    }
}

/// Prints the report, and returns the exit status. A report that cannot be printed counts as a failure.
fn print(text: &str, passed: bool) -> Exit {
    let is_printed = stdout().write_all(text.as_bytes()).is_ok();
    if is_printed && passed { Exit::SUCCESS } else { Exit::INTERNAL }
}
