//! Suggests the correct command after a common mistake on the command line.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::Path;

use clap::error::{ContextKind, ContextValue};

use crate::agent::Error;
use crate::cli::exit::{self, Exit};
use crate::cli::message::{print_hint, shell_words};
use crate::error::without_secret;

/// Reports an error from parsing the arguments, and returns the exit status.
///
/// If the first argument is not a subcommand, the user has either mistyped one, or has left out `run` before a program.
/// The message then suggests the corrected command.
pub(in crate::cli) fn suggest_for(
    error: &clap::Error,
    arguments: &[OsString],
    command: &clap::Command,
) -> Exit {
    // `typed` is the word that clap has rejected. `arguments` starts with the name of this executable.
    let typed = error.get(ContextKind::InvalidArg).or_else(|| error.get(ContextKind::InvalidSubcommand));
    let (Some(ContextValue::String(typed)), [_, first, rest @ ..]) = (typed, arguments) else {
        return exit::from_clap_error(error);
    };

    // Clap's own message is good enough for an unknown option, for a mistake after a valid subcommand, and if it
    // already has a suggestion.
    let has_subcommand = command.find_subcommand(first).is_some();
    if typed.starts_with('-') || has_subcommand || error.get(ContextKind::SuggestedSubcommand).is_some() {
        return exit::from_clap_error(error);
    }

    // Look for swapped letters here, because clap finds no similar name for a word as short as `rnu`.
    let mut names = command.get_subcommands().map(clap::Command::get_name);
    let hint = match names.find(|name| has_swapped_letters(typed, name)) {
        Some(name) => format!("did you mean: ossc-agent {name} {}", shell_words(rest)),
        None => format!("to start it as a program: ossc-agent run {}", shell_words(&arguments[1..])),
    };
    let message =
        format_args!("'{}' is not a command of ossc-agent; hint: {}", without_secret(typed), hint.trim_end());
    exit::with_message(message, Exit::USAGE)
}

/// Whether swapping two neighboring letters of `typed` gives `name`.
fn has_swapped_letters(typed: &str, name: &str) -> bool {
    (1..typed.len()).any(|at| {
        let mut letters = typed.as_bytes().to_vec();
        letters.swap(at - 1, at);
        letters == name.as_bytes()
    })
}

/// What a user has typed in place of a program.
enum Mistake {
    /// A Python file that is not executable.
    PythonFile,
    /// A file in the working directory, without `./`.
    LocalFile,
    /// The name or the URL of a model.
    Model { url: String },
    /// A whole command line in quotes.
    QuotedCommand,
    /// `NAME=VALUE`.
    Assignment,
    /// A program that is not in the `PATH` that sudo has set.
    OutsideSudoPath,
}

impl Mistake {
    /// Guesses why `program` could not be started.
    fn find(program: &str, error: ErrorKind) -> Option<Self> {
        let path = Path::new(program);
        let has_slash = program.contains('/');
        if path.is_file() {
            if path.extension().is_some_and(|extension| extension == "py") {
                return Some(Self::PythonFile);
            }
            return if has_slash { None } else { Some(Self::LocalFile) };
        }
        if error != ErrorKind::NotFound {
            return None;
        }

        // `Qwen/Qwen3-8B` could be a path or a repository on a hub. It counts as a path if the folder `Qwen` exists.
        let is_local_path = program.split_once('/').is_none_or(|(folder, _)| Path::new(folder).exists());
        // As in `"vllm serve"`.
        let is_command_line = program.split_once(' ').is_some_and(|(first, _)| !first.contains(['/', '=']));
        // As in `HF_TOKEN=abc`.
        let is_assignment = program.split_once('=').is_some_and(|(name, _)| !name.contains('/'));

        if !is_local_path && ossc_config::is_repository(program) {
            Some(Self::Model { url: format!("hf://{program}") })
        } else if program.contains("://") && !program.contains(' ') {
            Some(Self::Model { url: program.to_owned() })
        } else if is_command_line {
            Some(Self::QuotedCommand)
        } else if is_assignment {
            Some(Self::Assignment)
        } else if !has_slash && std::env::var_os("SUDO_COMMAND").is_some() {
            Some(Self::OutsideSudoPath)
        } else {
            None
        }
    }
}

/// Suggests the command that works, if the program of `run` could not be started because of a [`Mistake`].
pub(super) fn suggest_for_missing_program(error: &Error, arguments: &[OsString]) {
    let Error::Command { program, source } = error else { return };
    let Some(mistake) = Mistake::find(program, source.kind()) else { return };

    let mut words = arguments.get(1..).unwrap_or_default().to_vec();
    let Some(at) = words.iter().position(|word| word == program.as_str()) else { return };

    let advice = match mistake {
        Mistake::PythonFile => {
            words.insert(at, "python3".into());
            "to start this file"
        }
        Mistake::LocalFile => {
            words[at] = format!("./{program}").into();
            "to start this file"
        }
        Mistake::Model { url } => {
            let is_last_word = words.len() == at + 1;
            if is_last_word {
                words.push("PROGRAM".into());
            }
            words.splice(at..=at, ["--from".into(), url.into()]);
            "to name the model"
        }
        Mistake::QuotedCommand => {
            words.splice(at..=at, program.split_whitespace().map(OsString::from));
            "write the command without quotes"
        }
        Mistake::Assignment => {
            words.insert(at, "env".into());
            "to set a variable for the program"
        }
        Mistake::OutsideSudoPath => {
            // The first word is `run`, so the option follows it.
            words.insert(1, "--sudo".into());
            "sudo has replaced PATH; this keeps yours"
        }
    };
    print_hint(format_args!("{advice}: ossc-agent {}", shell_words(&words)));
}
