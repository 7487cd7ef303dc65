//! Implements `ossc-agent trace`, which explains a program's startup time and records file accesses.
//!
//! A trace shows where the chosen processes spend their time during the "start", which lasts until the program is
//! ready. It also shows which bytes of which files they access, in which order, and whether by system call or by page
//! fault. Tracing works with any files. It never blocks a reader or changes a file.
//!
//! The agent's command line calls [`run()`], which starts the program as the user who invoked the command. The
//! [`tracer`] needs privileges, so it runs either on a thread of the same process or in a separate process under sudo.
//! Its [probes](ossc_bpf) report events, which take these paths:
//!
//! - Each file access goes to a [`recorder`], which counts the accesses and merges related ones into one line.
//! - Each change of a thread's state goes to a [`timeline`].
//!
//! An event loop writes the lines in the requested format, and writes a summary at the end. The summary always states
//! how many events the probes lost, and what cannot be observed on this kernel.
//!
//! The [`sampler`] collects the [`evidence`] of each wait: the system call, and the object behind it. At the end,
//! [`blame`] chooses the waits that delayed the start, and [`attribution`] divides the measured time among them. The
//! module [`advice`] then names the remedies that ossc has.
//!
//! [`readiness`] decides when a start is over. `ossc-agent run` uses it too, to report that its program is ready.

mod access_pattern;
mod advice;
mod arrivals;
mod attribution;
mod blame;
mod channel;
mod coalesce;
mod config;
mod dns;
mod error;
mod evidence;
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
mod weights_finder;

pub use config::{Format, TraceConfig};
pub use error::{Class, Error};
pub use run::{Outcome, Tracer, run};
pub use tracer::serve;
