//! Prints messages and results of subcommands.
//!
//! The macros `println!` and `eprintln!` panic if the output is a closed pipe or a file on a full disk. A lost line
//! must not end a load, so write errors on standard error are ignored. Each text takes one line, because names in it
//! come from stores and from other users.

use std::fmt::Display;
use std::io::{ErrorKind, Write as _, stderr, stdout};

use ossc_base::text::escape_control;
use ossc_config::Environment;
use ossc_sys::standard_error;

/// Prints a message on standard error.
pub(super) fn print_message(message: impl Display) {
    writeln!(stderr(), "ossc-agent: {}", one_line(message)).ok();
}

/// Prints the error that ends the program on standard error.
pub(super) fn print_error(message: impl Display) {
    // The journal priority, as in the lines of the log.
    let priority = if is_journal() { "<3>" } else { "" };
    writeln!(stderr(), "{priority}ossc-agent: {}", one_line(message)).ok();
}

/// The text with its control characters escaped.
pub(super) fn one_line(text: impl Display) -> String {
    escape_control(&text.to_string())
}

/// Whether standard error goes to the journal of systemd.
pub(super) fn is_journal() -> bool {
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
