//! Implements `ossc-agent trace`, which explains a start and records file accesses.
//!
//! It shows where the chosen processes spend their time, and which bytes of which files they access, in which order,
//! and whether by system call or by page fault. It works with any files, and neither holds readers nor changes a file.
//!
//! `cli` calls [`run()`], which starts the program as the caller. The [`tracer`] needs privileges, and runs on a thread
//! or behind sudo. Its eBPF probes pass each access to a [`recorder`], which counts it and merges related accesses into
//! lines, and each state of a thread to a [`timeline`]. An event loop writes these lines in the requested format, and
//! the summary at the end. The summary always states what the probes lost and what this kernel does not show.
//!
//! The [`sampler`] finds out what sleeping threads wait for. At the end, [`attribution`] divides the measured waits
//! among these causes, and [`advice`] draws conclusions from them.
//!
//! [`readiness`] decides when a start is over, also for the line of `ossc-agent run`.

mod access_pattern;
mod advice;
mod arrivals;
mod attribution;
mod causes;
mod channel;
mod coalesce;
mod config;
mod dns;
mod error;
mod files;
mod format_writer;
mod html;
mod json;
mod live_threads;
mod load_poller;
mod output;
pub mod pace;
mod perfetto;
mod plot;
mod programs;
mod range_set;
pub mod readiness;
pub mod ready_command;
mod recorder;
mod rows;
mod run;
mod sampler;
mod samples;
mod start;
mod start_end;
mod summary;
mod tensors;
mod text;
mod threads;
mod timeline;
mod tracer;
mod waits;
mod weights_finder;

pub use config::{Config, Format};
pub use error::{Class, Error};
pub use run::{Outcome, Tracer, run};
pub use tracer::serve;
