//! Implements `ossc-agent trace`, which records the file accesses of processes. It shows which bytes of which files the
//! chosen processes access, in which order, and whether by system call or by page fault. It works with any files, and
//! fetches, holds and changes nothing.
//!
//! `cli` calls [`run()`]. The eBPF probes pass each access to a [`recorder`], which counts it and merges related accesses
//! into lines. An event loop writes these lines in the requested format, and the summary at the end. The summary always
//! states what the probes lost and what this kernel does not show.

mod access_pattern;
mod coalesce;
mod config;
mod error;
mod files;
mod format_writer;
mod html;
mod json;
mod perfetto;
mod plot;
mod range_set;
mod recorder;
mod run;
mod summary;
mod text;

pub use config::{Config, Format};
pub use error::Error;
pub use run::run;
