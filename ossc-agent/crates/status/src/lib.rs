//! Progress reporting and status server of a running load.
//!
//! Progress goes to a terminal or a log. The server shows one snapshot as text, as JSON, as a web page and as metrics.
//! This crate reads counters and changes nothing, except what an operator requests over a socket. An agent or a
//! download drives it; `cli` queries the server of another process.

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
