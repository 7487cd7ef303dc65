//! Formats the `docker run` line that `run` suggests, which starts ossc inside the container.

use std::ffi::OsString;

use crate::cli::message::shell_words;
use ossc_config::Environment;
use ossc_engines::container_command_with_ossc;

/// Returns the line to suggest instead of `command`. `arguments` is the whole command line of this process.
///
/// Returns `None` if `command` starts no new container, or already starts ossc in the container.
pub(super) fn line_with_ossc(
    arguments: &[OsString],
    command: &[OsString],
    env: &Environment,
) -> Option<String> {
    let text = |word: &OsString| word.to_string_lossy().into_owned();
    let command: Vec<_> = command.iter().map(text).collect();

    // `arguments` is `ossc-agent run [OPTIONS] COMMAND`. Keep `run [OPTIONS]` for the container, but without `--sudo`,
    // which is meant for the host.
    let command_start = arguments.len().checked_sub(command.len())?;
    let run_arguments = arguments.get(1..command_start)?;
    let run_arguments: Vec<_> = run_arguments.iter().map(text).filter(|word| word != "--sudo").collect();

    let words = container_command_with_ossc(&command, &std::env::current_exe().ok()?, &run_arguments, env)?;
    Some(shell_words(&Vec::from_iter(words.into_iter().map(OsString::from))))
}
