//! Starts the status server of a load. Passes it the parts whose state it shows, the host names that it answers to,
//! and the port that it listens on. Called by `startup` and `load`.

use std::net::TcpListener;
use std::sync::Arc;

use tokio::sync::mpsc::UnboundedSender;

use super::Error;
use super::evictor::Evictor;
use super::load_parts::LoadParts;
use ossc_config::Config;
use ossc_load::Load;
use ossc_status::{
    EvictRequest, LoadComponents, LoadInfo, Server, ServerState, StatusCollector, own_host_names,
};

/// Binds the port of the status server. Called first, so that a port in use leaves nothing to undo.
pub(super) fn listen(config: &Config) -> Result<Option<TcpListener>, Error> {
    let Some(address) = config.status_address else { return Ok(None) };
    let fail = |source| Error::Http { address, source };
    let listener = TcpListener::bind(address).map_err(fail)?;
    let address = listener.local_addr().map_err(fail)?;
    tracing::info!(event = "status_address_bound", %address, "status server listens for HTTP requests");
    Ok(Some(listener))
}

/// Starts the server. The load continues if this fails. `evict` gets the requests of operators to evict files.
pub(super) fn serve(
    config: &Config,
    load: &Load,
    parts: &mut LoadParts,
    evictor: &Evictor,
    evict: UnboundedSender<EvictRequest>,
) -> (Arc<StatusCollector>, Option<Server>) {
    let model_dir = load.model.model_dir();
    let info = LoadInfo {
        source: config.urls(),
        model_dir: model_dir.display().to_string(),
        expire: config.agent.eviction.idle_timeout,
        budget: config.agent.eviction.memory_budget,
    };
    let components = LoadComponents {
        model: Arc::clone(&load.model),
        fetcher: load.fetcher.clone(),
        requests: parts.requests.clone(),
        prefetch_hits: parts.learner.prefetch_metrics(),
        evictions: evictor.metrics(),
        positions: parts.learner.positions(),
        peers: load.peers.clone(),
    };
    let hosts = config.status_hosts.iter().cloned().chain(own_host_names()).collect();
    let collector =
        Arc::new(StatusCollector::new(info, components, parts.initial_bytes_ready, parts.started));
    if let Some(protection) = &parts.protection {
        protection.show(&collector);
    }
    let state = ServerState {
        view: Arc::clone(&collector),
        cancel: config.command.is_empty().then(|| load.cancel_sender.clone()),
        evict,
        hosts,
    };
    let failed = |error: &std::io::Error| {
        tracing::error!(
            event = "status_server_failed",
            %error,
            "cannot start the status server; the load continues without it"
        );
    };
    let server = Server::start(state, model_dir, parts.status_listener.take());
    (collector, server.inspect_err(failed).ok())
}
