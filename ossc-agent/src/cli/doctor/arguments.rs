//! The arguments of `ossc-agent doctor`: the settings of a load, or a whole command.
//!
//! A command has a parser of its own, which is tried when the usual one has refused the arguments. As subcommands of
//! the usual parser, `run` and `download` would be built twice at each start of `ossc-agent`, and fill the reference
//! twice.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory as _, FromArgMatches as _};

use crate::cli::download::Download;
use crate::cli::help;
use crate::cli::run::Run;
use ossc_config::Flags;

const USAGE: &str = "\
ossc-agent doctor [OPTIONS] run [OPTIONS] PROGRAM [ARGS]...
       ossc-agent doctor [OPTIONS] download [OPTIONS] SOURCE [DIR]
       ossc-agent doctor [OPTIONS] [-- PROGRAM [ARGS]...]";

/// Arguments of `ossc-agent doctor`.
#[derive(Debug, clap::Args)]
#[command(override_usage = USAGE)]
pub(in crate::cli) struct Doctor {
    #[command(flatten)]
    pub(super) flags: Flags,

    #[command(flatten)]
    pub(super) options: Options,

    /// Check with the settings, keys and sandbox of this systemd unit
    #[arg(long, value_name = "UNIT", conflicts_with = "Flags")]
    pub(super) unit: Option<String>,

    #[arg(skip)]
    pub(super) checked: Option<Checked>,
}

/// The doctor's own options, which may also stand among those of a command.
#[derive(Debug, clap::Args)]
pub(super) struct Options {
    /// Print JSON
    #[arg(long, global = true)]
    pub(super) json: bool,

    /// Duration of the speed tests; 0 skips them
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = 3)]
    pub(super) measure: u16,

    /// Without a command, check an agent also if you are not root
    #[arg(long, hide_short_help = true)]
    pub(super) agent: bool,
}

/// The command to check.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Checked {
    /// Check what `ossc-agent run` needs for these arguments
    Run(Box<Run>),
    /// Check what `ossc-agent download` needs for these arguments
    Download(Box<Download>),
}

/// Check what a command needs
#[derive(Debug, clap::Parser)]
#[command(name = "doctor", bin_name = "ossc-agent doctor", no_binary_name = true, override_usage = USAGE)]
struct WithCommand {
    #[command(flatten)]
    options: Options,

    #[command(subcommand)]
    checked: Checked,
}

/// Parses a `doctor` with a command. `arguments` is the whole command line, which the usual parser has refused with
/// `error`.
///
/// The command's name may be left out. A URL then stands for `download`, and any other word for `run`.
pub(in crate::cli) fn with_command(
    arguments: &[OsString],
    error: clap::Error,
) -> Result<Doctor, clap::Error> {
    let Some(ContextValue::String(refused)) = error.get(ContextKind::InvalidArg) else { return Err(error) };
    let words = match arguments {
        [_, first, words @ ..] if first == "doctor" => words,
        _ => return Err(error),
    };

    let parse_as = |name: &str| parse([&[name.into()], words].concat());
    // Only `run` keeps literal quotes, because they may belong to the arguments of its program.
    let unquoted = ossc_config::unquote_values(words.to_vec());
    match refused.as_str() {
        "run" => parse(words.to_vec()),
        "download" => parse(unquoted),
        _ => match parse([vec!["download".into()], unquoted].concat()) {
            Ok(doctor) if matches!(&doctor.checked, Some(Checked::Download(it)) if it.has_url()) => {
                Ok(doctor)
            }
            _ => parse_as("run").or(Err(error)),
        },
    }
}

fn parse(words: Vec<OsString>) -> Result<Doctor, clap::Error> {
    let matches = help::grouped(WithCommand::command()).try_get_matches_from(words)?;
    let WithCommand { options, checked } = WithCommand::from_arg_matches(&matches)?;
    Ok(Doctor { flags: Flags::default(), options, unit: None, checked: Some(checked) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The command that a line names, and the values of `--json` and `--measure`.
    fn parsed(line: &str) -> Option<(&'static str, bool, u16)> {
        let arguments: Vec<OsString> = format!("ossc-agent {line}").split(' ').map(Into::into).collect();
        let error = crate::cli::command().try_get_matches_from(&arguments).unwrap_err();

        let Doctor { options, checked, .. } = with_command(&arguments, error).ok()?;
        let name = match checked? {
            Checked::Run(_) => "run",
            Checked::Download(_) => "download",
        };
        Some((name, options.json, options.measure))
    }

    #[test]
    fn the_options_of_the_doctor_stand_anywhere_before_the_program() {
        WithCommand::command().debug_assert();
        for (line, expected) in [
            ("doctor run vllm serve a/b --json --measure 1", Some(("run", false, 3))),
            ("doctor --json --measure 0 run --sudo -- vllm", Some(("run", true, 0))),
            ("doctor run --json --measure 0 vllm", Some(("run", true, 0))),
            ("doctor --measure 0 --sudo uv run vllm", Some(("run", false, 0))),
            ("doctor --json download ./share dir", Some(("download", true, 3))),
            ("doctor download s3://b/m --json --measure 0", Some(("download", true, 0))),
            ("doctor --cache s3://b/m", Some(("download", false, 3))),
            ("doctor python3 serve.py", Some(("run", false, 3))),
            ("doctor --from s3://b/m run vllm", None),
            ("doctor --unit a run vllm", None),
            ("doctor --jsno", None),
            ("doctor run", None),
            ("verify a b", None),
        ] {
            assert_eq!(parsed(line), expected, "{line}");
        }
    }
}
