//! Connects a model's download to its peers.
//!
//! Peers exchange blocks, so that not every node has to read every block from the store. A peer may ask this node for a
//! block that is still missing here. The request then goes to the fetcher, which downloads the block.

use std::sync::Arc;

use crate::error::Result;
use ossc_base::{BlockIndex, FileId};
use ossc_fetch::Fetcher;
use ossc_modeldir::ModelFiles;
use ossc_origin::AuditLog;
use ossc_peer::{BlockProvider, Peers};
use ossc_spec::LoadSpec;

/// Starts the exchange of blocks with peers, if it is configured. A complete model is served to peers, too.
pub(super) fn start(spec: &LoadSpec, model: &ModelFiles, audit: Option<AuditLog>) -> Result<Option<Peers>> {
    let Some(peers) = &spec.peers else { return Ok(None) };
    let exchange = Peers::start(peers, &buckets(spec), model, spec.fetch.peer_slots(), audit)?;
    Ok(Some(exchange))
}

/// The names by which peers know the sources.
pub(super) fn buckets(spec: &LoadSpec) -> Vec<String> {
    spec.sources.iter().map(ossc_origin::SourceConfig::bucket_id).collect()
}

/// Passes the requests of peers on to the fetcher.
pub(super) struct PeerFetchBridge {
    pub(super) model: Arc<ModelFiles>,
    pub(super) fetcher: Fetcher,
}

impl BlockProvider for PeerFetchBridge {
    fn fetch_block(&self, file: FileId, block: BlockIndex, done: Box<dyn FnOnce(bool) + Send>) {
        match self.model.file(file) {
            Some(found) => {
                let range = found.layout().range_of(block);
                // Queue the block at the priority of prefetching, and tell the peer's request the outcome.
                self.fetcher.plan_then(file, range, Box::new(move |result| done(result.is_ok())));
            }
            None => done(false),
        }
    }

    fn wake(&self) {
        self.fetcher.wake();
    }
}
