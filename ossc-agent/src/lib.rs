//! ossc-agent as a library: agent, `run` and command line.
//! The lower parts are crates of their own, in `ossc-agent/crates` (docs/developers/architecture.md).

// These macros panic if the output cannot be written (`cli::message`).
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod agent;
pub mod cli;
mod error;
mod run;
mod sudo;
