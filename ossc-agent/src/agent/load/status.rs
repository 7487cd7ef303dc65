//! Starts the agent's status server, through which operators watch and control a load.
//!
//! A plain download has a status server too. The agent's server also shows the blocked readers, the predictions of
//! their next reads, and the evictions.

use std::sync::Arc;

use tokio::sync::mpsc::UnboundedSender;

use crate::agent::evictor::Evictor;
use crate::agent::load_parts::LoadParts;
use crate::agent::status_server::{components, hosts, info, start};
use ossc_config::Config;
use ossc_load::Load;
use ossc_status::snapshot::LoaderKind;
use ossc_status::{EvictRequest, LoadComponents, LoadInfo, Server, ServerState, StatusCollector};

/// Starts the server. If an operator asks to evict a file, the request is sent to `evict`.
///
/// Returns the collector of the status, and the server unless it failed to start.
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
    // Add the state of the mechanisms that block readers to the status.
    if let Some(protection) = &parts.protection {
        protection.show(&view);
    }

    // If the agent runs a program for the user, the load ends with that program, and an operator cannot cancel it.
    let cancel = config.command.is_empty().then(|| load.cancel_sender.clone());
    let state = ServerState { view: Arc::clone(&view), cancel, evict: Some(evict), hosts: hosts(config) };
    let server = start(state, &load.model, parts.status_listener.take());

    // While the layers of a container image were unpacked, a temporary server answered status requests. Stop that
    // server, and carry out a cancellation that it has received.
    parts.unpacking.stop();
    if parts.unpacking.is_cancelled() {
        load.cancel();
    }
    (view, server)
}
