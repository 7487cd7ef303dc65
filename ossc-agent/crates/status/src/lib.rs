//! Reports the progress of a model's download, and answers queries about it.
//!
//! A load writes its progress to a terminal or a log. It also runs a server, which shows the same numbers as text, as
//! JSON, as a web page and as metrics. Commands such as `ossc-agent status` use this crate's client to query that
//! server from another process.
//!
//! The server only reads counters, unless an operator requests a change over a Unix socket, as `ossc-agent cancel`
//! does.

mod answer;
mod client;
mod collect;
mod complete_model;
mod discovery;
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
pub use complete_model::CompleteModel;
pub use progress::ProgressReporter;
pub use reader_positions::PositionTracker;
pub use server::{Server, serve_complete};
pub use snapshot::DiskBottleneck;
pub use terminal::Terminal;
pub use text::{WindowSize, text, text_for_window};
