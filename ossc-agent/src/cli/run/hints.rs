//! Hints that turn a first mistake into the command that works.

use std::ffi::OsString;
use std::path::Path;

use clap::error::{ContextKind, ContextValue};

use crate::agent::Error;
use crate::cli::exit::{self, Exit};
use crate::cli::message::print_message;
use crate::error::{is_secret_name, without_secret};

/// Reports a mistake in the arguments. If the first one is not a subcommand, it probably is a program.
pub(in crate::cli) fn suggest_for(
    error: &clap::Error,
    arguments: &[OsString],
    command: &clap::Command,
) -> Exit {
    let own = arguments.get(1..).unwrap_or_default();
    let typed = error.get(ContextKind::InvalidArg).or_else(|| error.get(ContextKind::InvalidSubcommand));
    let Some(ContextValue::String(typed)) = typed else { return exit::of_clap(error) };

    let is_subcommand = |word: &OsString| command.find_subcommand(word).is_some();
    if typed.starts_with('-')
        || own.first().is_none_or(is_subcommand)
        || error.get(ContextKind::SuggestedSubcommand).is_some()
    {
        return exit::of_clap(error);
    }

    print_message(format_args!(
        "'{}' is not a command of ossc-agent; to start it as a program: ossc-agent run {}",
        without_secret(typed),
        shell_words(own)
    ));
    Exit::USAGE
}

/// After a load failed for lack of privileges, suggests the commands that need none, or that acquire them.
pub(in crate::cli) fn suggest_without_privileges(error: &Error, arguments: &[OsString]) {
    if !matches!(error, Error::Gate(ossc_gate::Error::NotPrivileged)) {
        return;
    }

    let own = arguments.get(1..).unwrap_or_default();
    let words = shell_words(own);
    if own.iter().any(|word| word == "--") {
        print_message(format_args!("this needs no privileges: ossc-agent run {words}"));
    } else {
        print_message(format_args!(
            "as root: sudo ossc-agent {words}; without privileges: ossc-agent run {words} PROGRAM"
        ));
    }
}

/// Suggests the command that works if the program of `run` is a script, an assignment, a URL, a model or a whole
/// command line, or is not in the `PATH` that sudo set.
pub(super) fn suggest_for_missing_program(error: &Error, arguments: &[OsString]) {
    let Error::Command { program, source } = error else { return };
    let mut words = arguments.get(1..).unwrap_or_default().to_vec();
    let Some(at) = words.iter().position(|word| word == program.as_str()) else { return };

    if Path::new(program).is_file() {
        if Path::new(program).extension().is_some_and(|extension| extension == "py") {
            words.insert(at, "python3".into());
        } else if !program.contains('/') {
            words.splice(at..=at, [format!("./{program}").into()]);
        } else {
            return;
        }
        return print_message(format_args!("to start this file: ossc-agent {}", shell_words(&words)));
    }

    if source.kind() != std::io::ErrorKind::NotFound {
        return;
    }

    let is_model = program.split_once('/').is_some_and(|(owner, _)| !Path::new(owner).exists())
        && ossc_config::is_repository(program);
    if is_model || (program.contains("://") && !program.contains(' ')) {
        let url = if is_model { format!("hf://{program}") } else { program.clone() };
        words.splice(at..=at, ["--from".into(), url.into()]);
        if words.len() == at + 2 {
            words.push("PROGRAM".into());
        }
        print_message(format_args!("to name the model: ossc-agent {}", shell_words(&words)));
    } else if program.split_once(' ').is_some_and(|(first, _)| !first.contains(['/', '='])) {
        words.splice(at..=at, program.split_whitespace().map(OsString::from));
        print_message(format_args!("write the command without quotes: ossc-agent {}", shell_words(&words)));
    } else if program.split_once('=').is_some_and(|(name, _)| !name.contains('/')) {
        words.insert(at, "env".into());
        print_message(format_args!("to set a variable for the program: ossc-agent {}", shell_words(&words)));
    } else if !program.contains('/') && std::env::var_os("SUDO_COMMAND").is_some() {
        words.insert(1, "--sudo".into());
        print_message(format_args!(
            "sudo has replaced PATH; this keeps yours: ossc-agent {}",
            shell_words(&words)
        ));
    }
}

/// The words as a shell reads them back, without secrets.
pub(in crate::cli) fn shell_words(words: &[OsString]) -> String {
    let is_plain = |letter: char| letter.is_alphanumeric() || "-_./:=@,+%".contains(letter);
    let mut follows_secret_option = false;
    let quote = |word: &OsString| {
        let word = without_secret(&word.to_string_lossy());
        let is_secret_value = follows_secret_option;
        follows_secret_option = word.starts_with('-') && is_secret_name(&word);

        if is_secret_value {
            "...".to_owned()
        } else if !word.is_empty() && word.chars().all(is_plain) {
            word
        } else {
            format!("'{}'", word.replace('\'', r"'\''"))
        }
    };
    words.iter().map(quote).collect::<Vec<_>>().join(" ")
}
