//! The program behind `cargo xtask`. It exits with status 0, or reports on standard error which step failed and why.

use std::process::ExitCode;

use xtask::cli;

fn main() -> ExitCode {
    cli::finish(cli::run())
}
