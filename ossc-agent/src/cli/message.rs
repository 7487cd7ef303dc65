//! Prints messages and results of subcommands.
//!
//! The macros `println!` and `eprintln!` panic if the output is a closed pipe or a file on a full disk. A lost line
//! must not end a load, so this module ignores write errors on standard error.
//!
//! Control characters are escaped, because a message may quote names that come from a bucket or from another user.
//!
//! A message may end in advice, as in `problem; hint: advice`. Each such hint gets a line of its own:
//!
//! ```text
//! ossc-agent: problem
//!   hint: advice
//! ```

use std::ffi::OsString;
use std::fmt::Display;
use std::io::{ErrorKind, Write as _, stderr, stdout};

use crate::error::{is_secret_name, without_secret};
use ossc_base::hint::Message;
use ossc_base::text::escape_control;
use ossc_config::Environment;
use ossc_sys::standard_error;

/// The prefix of the first line of a message.
pub(super) const PROGRAM_PREFIX: &str = "ossc-agent: ";
/// The prefix of the line of a hint.
pub(super) const HINT_PREFIX: &str = "  hint: ";

/// Prints a message on standard error.
pub(super) fn print_message(message: impl Display) {
    print_lines("", message);
}

/// Prints a hint that belongs to the message before it.
pub(super) fn print_hint(hint: impl Display) {
    writeln!(stderr(), "{HINT_PREFIX}{}", one_line(hint)).ok();
}

/// Prints the error that ends the program on standard error.
pub(super) fn print_error(message: impl Display) {
    // The prefix `<3>` marks the line as an error for the journal (sd-daemon(3)).
    let priority = if is_journal() { "<3>" } else { "" };
    print_lines(priority, message);
}

/// Prints the problem and then the hints, each line prefixed with `priority`.
fn print_lines(priority: &str, message: impl Display) {
    let message = Message::parse(&one_line(message));

    let mut lines = vec![format!("{priority}{PROGRAM_PREFIX}{}\n", message.problem)];
    for hint in &message.hints {
        lines.push(format!("{priority}{HINT_PREFIX}{hint}\n"));
    }

    // A single write keeps the lines of other processes from separating a problem and its hints.
    stderr().write_all(lines.concat().as_bytes()).ok();
}

/// The text with its control characters escaped.
pub(super) fn one_line(text: impl Display) -> String {
    escape_control(&text.to_string())
}

/// Whether standard error goes to the journal of systemd.
pub(super) fn is_journal() -> bool {
    // systemd sets this variable to the device and inode of the journal's stream. Compare them with standard error,
    // because a child process may inherit the variable but write elsewhere.
    Environment::from_process().get("JOURNAL_STREAM").is_some_and(standard_error::is_stream)
}

/// Prints a result on standard output.
pub(super) fn print_result(result: impl Display) {
    if let Err(error) = print_all(one_line(result) + "\n") {
        print_message(format_args!("cannot print the result: {error}"));
    }
}

/// Writes to standard output. A pipe that the reader closed, as `head` does, is not an error.
pub(super) fn print_all(text: impl AsRef<[u8]>) -> std::io::Result<()> {
    let written = stdout().write_all(text.as_ref()).and_then(|()| stdout().flush());
    match written {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => written,
    }
}

/// Quotes the words for a shell, and hides their secrets.
pub(super) fn shell_words(words: &[OsString]) -> String {
    let is_plain = |letter: char| letter.is_alphanumeric() || "-_./:=@,+%".contains(letter);
    let mut follows_secret_option = false;
    let mut quoted = Vec::new();

    for word in words {
        let word = without_secret(&word.to_string_lossy());
        let is_secret_value = follows_secret_option;
        follows_secret_option = word.starts_with('-') && is_secret_name(&word);

        if is_secret_value {
            quoted.push("...".to_owned());
        } else if !word.is_empty() && word.chars().all(is_plain) {
            quoted.push(word);
        } else {
            quoted.push(format!("'{}'", word.replace('\'', r"'\''")));
        }
    }
    quoted.join(" ")
}
