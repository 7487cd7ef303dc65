//! Suggests a command that works after the agent lacked privileges or settings.

use std::ffi::OsString;

use crate::agent::Error;
use crate::cli::message::{print_hint, shell_words};
use ossc_config::{Environment, Flags};

/// Suggests commands that work, if this one lacks privileges or the variables that sudo has removed.
pub(super) fn suggest_commands(error: &Error, flags: &Flags, arguments: &[OsString]) {
    let words = shell_words(arguments.get(1..).unwrap_or_default());
    let has_program = !flags.command.is_empty();
    let asks_sudo = if has_program {
        format!("ossc-agent run --sudo {words}")
    } else if flags.is_for_targets() {
        format!("ossc-agent {words}")
    } else {
        format!("ossc-agent --pid $$ {words}")
    };
    let asks_sudo = asks_sudo.trim_end();

    match error {
        Error::Config(error) if error.is_missing_under_sudo() => {
            print_hint(format_args!("without sudo, this asks for it and keeps your variables: {asks_sudo}"));
        }
        Error::Gate(ossc_gate::Error::NotPrivileged) if has_program => {
            print_hint(format_args!("this needs no privileges: ossc-agent run {words}"));
        }
        Error::Gate(ossc_gate::Error::NotPrivileged) => {
            // With targets, this command has already tried sudo.
            if !flags.is_for_targets() {
                print_hint(format_args!("this asks sudo, and keeps your variables: {asks_sudo}"));
            }
            print_hint(format_args!("this needs no privileges: ossc-agent run {words} PROGRAM"));
        }
        _ => {}
    }
}

/// Suggests `warm` for a folder whose files are not one complete model of an earlier load.
pub(super) fn suggest_warm(error: &Error, flags: &Flags, environment: &Environment) {
    if matches!(error, Error::Config(error) if error.is_source_missing())
        && let Ok(model_dir) = ossc_config::model_dir(flags, environment)
        && ossc_modeldir::all_files(&model_dir).next().is_some()
    {
        let folder = shell_words(&[model_dir.into()]);
        print_hint(format_args!("to only read the folder's files into memory: ossc-agent warm {folder}"));
    }
}
