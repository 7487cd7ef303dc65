//! Starts the agent's status server, which also shows readers, predictions and evictions.

use std::sync::Arc;

use tokio::sync::mpsc::UnboundedSender;

use crate::agent::evictor::Evictor;
use crate::agent::load_parts::LoadParts;
use crate::agent::status_server::{components, hosts, info, start};
use ossc_config::Config;
use ossc_load::Load;
use ossc_status::snapshot::LoaderKind;
use ossc_status::{EvictRequest, LoadComponents, LoadInfo, Server, ServerState, StatusCollector};

/// Starts the server. Eviction requests of operators are sent to `evict`.
pub(super) fn serve(
    config: &Config,
    load: &Load,
    parts: &mut LoadParts,
    evictor: &Evictor,
    evict: UnboundedSender<EvictRequest>,
) -> (Arc<StatusCollector>, Option<Server>) {
    let info = LoadInfo {
        expire: config.agent.eviction.idle_timeout,
        budget: config.agent.eviction.memory_budget,
        ..info(config, &load.model, LoaderKind::Agent)
    };
    let components = LoadComponents {
        prefetch_hits: parts.learner.prefetch_metrics(),
        evictions: evictor.metrics(),
        positions: parts.learner.positions(),
        ..components(load)
    };
    let view = Arc::new(StatusCollector::new(info, components, load.initial_bytes_ready, load.started));
    if let Some(protection) = &parts.protection {
        protection.show(&view);
    }

    // An operator can cancel the load only if the agent has no program of its own.
    let cancel = config.command.is_empty().then(|| load.cancel_sender.clone());
    let state = ServerState { view: Arc::clone(&view), cancel, evict: Some(evict), hosts: hosts(config) };
    let server = start(state, &load.model, parts.status_listener.take());

    parts.unpacking.stop();
    if parts.unpacking.is_cancelled() {
        load.cancel();
    }
    (view, server)
}
