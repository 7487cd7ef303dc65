//! `ossc-agent verify`: checks whether the files of a model match its bucket.
//!
//! The result goes to standard output, as a table or as JSON, and errors go to standard error.

use std::io::{self, IsTerminal as _};

use clap::Args;

use super::agent_options::has_log_file;
use super::exit::{self, Exit};
use super::logging;
use super::message::{HINT_PREFIX, one_line, print_all, print_message};
use crate::agent::{self, FileReport, Report, Status};
use crate::url_cache;
use ossc_base::{ByteSize, Object};
use ossc_config::{AccessFlags, Config, Environment, Flags, LoadSpec, LogLevel, VolumeLayout};

/// Arguments of `ossc-agent verify`.
#[derive(Debug, Args)]
pub(super) struct Verify {
    /// The URL of a model in the cache, instead of --from and --model-dir
    #[arg(conflicts_with = "from")]
    url: Option<String>,

    /// Read every byte again from the disk and compare checksums with those of the store
    #[arg(long)]
    deep: bool,

    /// Print JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    access: AccessFlags,
}

impl Verify {
    /// Runs the subcommand.
    pub(super) fn run(mut self) -> Exit {
        // A URL as the argument acts like `--from URL`, except that the model's directory is looked up in ossc's cache.
        self.access.0.in_cache = self.url.is_some();
        self.access.0.from.extend(self.url);
        if self.access.0.block_size.is_some() {
            return refuse("--block-size");
        }
        let config = match resolve_access(self.access) {
            Ok(config) => config,
            Err(exit) => return exit,
        };

        if config.offline {
            print_message(
                "offline: comparing the files with the records of their load, and not with the source",
            );
        }

        // Name each file on a terminal, because reading a large model from the disk takes many minutes.
        let on_read = |object: &Object| {
            if io::stderr().is_terminal() {
                print_message(format_args!("reading {} ({})", object.name, ByteSize(object.size)));
            }
        };

        // A directory of ossc's Kubernetes volume driver may have the model in a subfolder.
        let volume = ossc_driver::subfolder_of(&config.files.model_dir)
            .map(|folder| VolumeLayout { folder: Some(folder.to_owned()) });
        let verify = |spec| agent::verify(&LoadSpec { volume, ..spec }, self.deep, on_read);
        // The cache may hold several versions of a URL. Verify the newest one.
        match url_cache::download::newest(&config).and_then(verify) {
            Ok(report) => print_report(&report, self.json),
            Err(error) => exit::report(&error, exit::LOG_ON_STDERR),
        }
    }
}

/// Like [`resolve_config`], for a command that compares files with their source.
///
/// An option that only a load can obey is refused. Only errors are logged, unless the flags say otherwise.
pub(super) fn resolve_access(AccessFlags(flags): AccessFlags) -> Result<Config, Exit> {
    let is_obeyed = |option: &String| {
        AccessFlags::SHOWN_OPTIONS.contains(&option.as_str())
            || ["--log-format", "--block-size", "--force-update"].contains(&option.as_str())
            || (option == "--log-path" && !has_log_file(&flags))
    };
    if let Some(option) = flags.given_options().iter().find(|option| !is_obeyed(option)) {
        return Err(refuse(option));
    }

    let log_level = flags.log_level.or(Some(LogLevel::Error));
    resolve_config(&Flags { log_level, ..flags })
}

fn refuse(option: &str) -> Exit {
    exit::with_message(format_args!("{option} applies only to a load; hint: leave it out"), Exit::USAGE)
}

/// Resolves a subcommand's settings from its flags and the environment, and starts logging to standard error.
///
/// On failure, prints the error and returns the exit status.
pub(super) fn resolve_config(flags: &Flags) -> Result<Config, Exit> {
    let config = ossc_engines::resolve(flags, &Environment::from_process())
        .map_err(|error| exit::report(&agent::Error::from(error), exit::NO_LOG_ON_STDERR))?;
    // Log to standard error even if a log file is configured.
    let log = ossc_config::Log { path: None, ..config.log.clone() };
    logging::start(&log).map_err(|error| exit::report(&error, exit::NO_LOG_ON_STDERR))?;

    for warning in &config.warnings {
        tracing::warn!(event = "needless_setting_found", "{warning}");
    }
    Ok(config)
}

/// Prints the report, and returns the exit status for it.
pub(super) fn print_report(report: &Report, json: bool) -> Exit {
    let text = if json {
        serde_json::to_string_pretty(report).map(|text| text + "\n")
    } else {
        Ok(as_table(report))
    };
    match text.map_err(io::Error::from).and_then(print_all) {
        Ok(()) => Exit::from_verify_status(report.status),
        Err(error) => exit::with_message(format_args!("cannot print the report: {error}"), Exit::INTERNAL),
    }
}

/// Formats the report with one line for each file. A file's problems and the advice for them follow its line.
fn as_table(report: &Report) -> String {
    let width = report.files.iter().map(|file| file.name.len()).max().unwrap_or(0).max("FILE".len());
    let mut text = String::new();
    // Appends one line to the text, with its control characters escaped.
    let mut push_line = |line: String| text += &(one_line(line) + "\n");

    push_line(format!("{:<width$}  {:<10}  {:>10}  {:>10}  CHECKSUM", "FILE", "STATUS", "SIZE", "READY"));
    for file in &report.files {
        let checksum = if file.checksum_agrees { "agrees" } else { "-" };
        let size = ByteSize(file.size).to_string();
        let ready = ByteSize(file.ready).to_string();
        let status = status_name(file.status);
        push_line(format!("{:<width$}  {status:<10}  {size:>10}  {ready:>10}  {checksum}", file.name));
        for finding in &file.findings {
            push_line(format!("    {}", finding.what));
            push_line(format!("    {HINT_PREFIX}{}", finding.advice));
        }
    }

    for name in &report.others {
        push_line(format!("{name:?} is not part of the model, but programs may take it for one"));
    }
    if let Some(first) = report.left_out.first() {
        push_line(format!(
            "files that the load has left out: {}, such as {first:?}; hint: to verify them too, select them with \
             --include",
            report.left_out.len()
        ));
    }

    let faulty_count = report.files.iter().filter(|file| file.status != Status::Ok).count();
    let is_unverified =
        |file: &&FileReport| file.status == Status::Ok && file.size > 0 && !file.checksum_agrees;
    let note = ossc_load::unverified_note(report.files.iter().filter(is_unverified).count());
    let how = if report.deep { "every byte was read again" } else { "by size, version and record" };
    push_line(format!(
        "{} of {} files in {} match {} ({how}){note}",
        report.files.len() - faulty_count,
        report.files.len(),
        report.model_dir.display(),
        report.oss_path
    ));
    text
}

fn status_name(status: Status) -> &'static str {
    match status {
        Status::Ok => "ok",
        Status::Incomplete => "incomplete",
        Status::Different => "different",
    }
}
