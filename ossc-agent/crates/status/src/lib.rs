//! Reports the progress of a running load, and serves its status.
//!
//! A load is the work of getting one model into its directory. It is run either by the privileged agent or by an
//! unprivileged download.
//!
//! Progress goes to a terminal or a log. The server shows the same snapshot as text, as JSON, as a web page and as
//! metrics. This crate only reads counters, unless an operator requests a change over a socket. The process that runs
//! the load starts the server, and `cli` queries that server from another process.

mod answer;
mod client;
mod collect;
mod discovery;
mod old_names;
mod progress;
mod prometheus;
mod reader_positions;
mod server;
pub mod snapshot;
mod terminal;
mod text;

pub use answer::{EvictRequest, EvictResult, PrefetchResult, ServerState, own_host_names};
pub use client::{Client, Error};
pub use collect::{LoadComponents, LoadInfo, StatusCollector};
pub use progress::ProgressReporter;
pub use reader_positions::PositionTracker;
pub use server::Server;
pub use snapshot::DiskBottleneck;
pub use terminal::Terminal;
pub use text::{WindowSize, text, text_for_window};
