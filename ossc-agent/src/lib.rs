//! ossc-agent as a library: the agent, `run` and the command line.
//!
//! The lower parts are crates of their own, in `ossc-agent/crates` (docs/developers/architecture.md).

// `println!` and `eprintln!` panic if the output cannot be written. Use `cli::message` instead.
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod agent;
pub mod cli;
mod error;
mod run;
mod sudo;
mod url_cache;
