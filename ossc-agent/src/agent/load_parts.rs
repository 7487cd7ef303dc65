//! The parts that the agent adds to a running load.
//!
//! `startup` creates these parts, and `load` uses them and shows their state.

use std::fs::File;
use std::net::TcpListener;
use std::sync::Arc;

use super::comparison::Comparison;
use super::learn::AccessLearner;
use super::observe::ProbeSession;
use super::protection::ReaderProtection;
use super::status_server::UnpackingServer;
use ossc_sys::signals::Signals;

/// The parts that accompany a load whose files are visible.
pub(super) struct LoadParts {
    /// The client for listing the source again when the load is complete. It is `None` if no file is fetched, and
    /// becomes `None` once that listing is made.
    pub(super) source: Option<ossc_origin::Client>,
    pub(super) learner: Arc<AccessLearner>,
    pub(super) probes: ProbeSession,
    /// The parts that block the readers of incomplete files. `None` if every file was complete from the start.
    pub(super) protection: Option<ReaderProtection>,
    /// Name, size and descriptor of each complete model file that is already in the hub cache, and is therefore not a
    /// part of the load.
    pub(super) downloaded: Vec<(String, u64, File)>,
    /// The comparison of existing files with their objects.
    pub(super) comparison: Arc<Comparison>,
    /// The signal handlers, which are installed before the first file is visible.
    pub(super) signals: Signals,
    /// The bound port of the status server.
    pub(super) status_listener: Option<TcpListener>,
    /// Answers status requests until the status server runs, if the agent unpacked image layers while it started.
    pub(super) unpacking: UnpackingServer,
}
