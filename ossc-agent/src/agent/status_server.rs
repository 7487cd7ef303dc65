//! Starts the server that reports the progress of a load.
//!
//! The server answers `ossc-agent status`, and serves HTTP if a TCP port is configured. It runs in four situations:
//! - In the agent.
//! - In a plain download, which has no privileges.
//! - In either of the two, while the layers of a container image are unpacked.
//! - In the loader of `run`, once the model is complete. It then only serves HTTP.
//!
//! This module collects what the server needs: the components whose state it shows, the accepted host names, and the
//! port.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::Error;
use ossc_base::Layout;
use ossc_config::Config;
use ossc_gate::GateMetrics;
use ossc_load::{LayerStreams, Load};
use ossc_modeldir::ModelFiles;
use ossc_peer::Peers;
use ossc_status::snapshot::LoaderKind;
use ossc_status::{
    CompleteModel, LoadComponents, LoadInfo, Server, ServerState, StatusCollector, own_host_names,
};

/// Binds the TCP port of the status server, if one is configured.
///
/// Call this before the load starts, so that there is nothing to undo if the port is in use.
pub(super) fn listen(config: &Config) -> Result<Option<TcpListener>, Error> {
    let Some(address) = config.status_address else { return Ok(None) };
    let fail = |source| Error::Http { address, source };
    let listener = TcpListener::bind(address).map_err(fail)?;
    let address = listener.local_addr().map_err(fail)?;
    tracing::info!(event = "status_address_bound", %address, "the status server is listening for HTTP requests");
    Ok(Some(listener))
}

/// Starts the server of a plain download, and returns it with the collector of its status.
///
/// `readers` counts the programs that wait for bytes inside ossc's `LD_PRELOAD` library.
pub(super) fn serve_download(
    config: &Config,
    load: &Load,
    readers: GateMetrics,
    port: Option<TcpListener>,
) -> (Arc<StatusCollector>, Option<Server>) {
    let info = info(config, &load.model, LoaderKind::Download);
    let view = Arc::new(StatusCollector::new(info, components(load), load.initial_bytes_ready, load.started));
    view.set_readers(readers);
    // A download is cancelled with a signal, and cannot evict files. So the server gets no channel for either.
    let state = ServerState { view: Arc::clone(&view), cancel: None, evict: None, hosts: hosts(config) };
    (view, start(state, &load.model, port))
}

/// Reports a complete model on the TCP port, if one is configured, for as long as the current runtime runs.
pub(crate) fn serve_complete(
    config: &Config,
    files: Vec<(String, Layout)>,
    peers: Option<Peers>,
) -> Result<(), Error> {
    let Some(port) = listen(config)? else { return Ok(()) };

    let model_dir = config.files.model_dir.display().to_string();
    let model =
        CompleteModel { source: config.urls(), model_dir, files, peers, start_time: SystemTime::now() };
    Ok(ossc_status::serve_complete(model, hosts(config), port)
        .map_err(ossc_sys::Error::context("start the status server"))?)
}

/// The status server of a load that is unpacking image layers.
///
/// The usual server needs the model's files, which do not exist until the layers are unpacked. This server fills the
/// gap. Without a server, a client would conclude that the load has ended.
pub(super) struct UnpackingServer {
    kind: LoaderKind,
    started: Instant,
    server: Option<Server>,
    cancel: UnboundedSender<()>,
    cancellations: UnboundedReceiver<()>,
}

impl UnpackingServer {
    /// Creates the state, but does not start the server yet.
    pub(super) fn new(kind: LoaderKind) -> Self {
        let (cancel, cancellations) = unbounded_channel();
        Self { kind, started: Instant::now(), server: None, cancel, cancellations }
    }

    /// Shows the status of these layers, in place of any earlier layers.
    pub(super) fn serve(&mut self, config: &Config, layers: &LayerStreams, port: Option<TcpListener>) {
        let LayerStreams { model, fetcher, requests, .. } = layers;
        let components = LoadComponents::new(model, fetcher, requests);
        let info = info(config, model, self.kind);
        let initial_bytes_ready = 0;
        let view = Arc::new(StatusCollector::new(info, components, initial_bytes_ready, self.started));

        // A download is cancelled with a signal instead. An agent that runs a user's program ends with that program.
        let can_be_cancelled = self.kind == LoaderKind::Agent && config.command.is_empty();
        let cancel = can_be_cancelled.then(|| self.cancel.clone());
        self.server = start(ServerState { view, cancel, evict: None, hosts: hosts(config) }, model, port);
    }

    /// Whether an operator cancelled the agent since the last call. For a download this is never true, because
    /// `ossc-agent cancel` stops a download with a signal.
    pub(super) fn is_cancelled(&mut self) -> bool {
        self.cancellations.try_recv().is_ok()
    }

    pub(super) fn stop(&mut self) {
        self.server = None;
    }
}

/// Returns the facts about a load that never change. The limits for evicting files (`expire`, `budget`) are left unset.
pub(super) fn info(config: &Config, model: &ModelFiles, kind: LoaderKind) -> LoadInfo {
    let model_dir = model.model_dir().display().to_string();
    LoadInfo { kind, source: config.urls(), model_dir, expire: None, budget: None }
}

/// The components that all kinds of load share.
pub(super) fn components(load: &Load) -> LoadComponents {
    LoadComponents {
        peers: load.peers.clone(),
        ..LoadComponents::new(&load.model, &load.fetcher, &load.requests)
    }
}

/// The host names that HTTP clients may use in their requests to the status server.
///
/// IP addresses and `localhost` are always accepted. Other names are refused, which prevents DNS rebinding.
pub(super) fn hosts(config: &Config) -> Vec<String> {
    let mut hosts: Vec<String> = config.status_hosts.clone();
    if config.status_address.is_some() {
        hosts.extend(own_host_names());
    }
    hosts
}

/// Starts the server. A failure is only logged, and the load continues.
pub(super) fn start(state: ServerState, model: &ModelFiles, port: Option<TcpListener>) -> Option<Server> {
    match Server::start(state, model.model_dir(), port) {
        Ok(server) => Some(server),
        Err(error) => {
            tracing::error!(
                event = "status_server_failed",
                %error,
                "cannot start the status server; the load continues without it"
            );
            None
        }
    }
}
