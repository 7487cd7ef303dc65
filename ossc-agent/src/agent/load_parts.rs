//! The components that the agent runs beside a download.
//!
//! Beside the download itself, the agent must hold readers, observe them, and answer status requests. The module
//! `startup` creates the components for that, and hands them to the module `load` in this struct.

use std::net::TcpListener;
use std::sync::Arc;

use super::comparison::Comparison;
use super::learn::AccessLearner;
use super::observe::ProbeSession;
use super::protection::ReaderProtection;
use super::status_server::UnpackingServer;
use ossc_hub_cache::CachedFile;
use ossc_sys::signals::Signals;

/// The parts that accompany a load whose files are visible.
pub(super) struct LoadParts {
    /// The client for listing the source a second time, when the download is complete. That listing reveals whether an
    /// upload has changed the model meanwhile.
    ///
    /// It is `None` if no file is fetched, and after the second listing.
    pub(super) source: Option<ossc_origin::Client>,
    /// Records in which order readers access the files, and predicts their next accesses.
    pub(super) learner: Arc<AccessLearner>,
    /// The eBPF probes that observe those accesses.
    pub(super) probes: ProbeSession,
    /// The parts that block the readers of incomplete files. `None` if every file was complete from the start.
    pub(super) protection: Option<ReaderProtection>,
    /// The files that need no download, because a hub's cache already has them.
    pub(super) downloaded: Vec<CachedFile>,
    /// Checks whether the files that existed before the load match the source.
    pub(super) comparison: Arc<Comparison>,
    /// The signal handlers, which are installed before the first file is visible.
    pub(super) signals: Signals,
    /// The listening TCP socket of the status server.
    pub(super) status_listener: Option<TcpListener>,
    /// Answers status requests until the real status server runs. It is needed if the agent first has to unpack the
    /// layers of a container image.
    pub(super) unpacking: UnpackingServer,
}
