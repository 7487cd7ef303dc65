//! Collects the status of a complete model, which no load is fetching.
//!
//! The loader of `run` reports it for as long as its program runs. Only the numbers of the peers change.

use std::time::SystemTime;

use super::collect::{MAX_FILES, agent_info, block_symbol, peer_sharing, run_length_encode};
use super::snapshot::{BlockProgress, ByteProgress, FileStatus, LoadState, LoaderKind, Snapshot, VERSION};
use ossc_base::Layout;
use ossc_fetch::BlockState;
use ossc_peer::Peers;

/// A complete model on the disk.
#[derive(Debug)]
pub struct CompleteModel {
    /// The model's URL.
    pub source: String,
    /// The directory of the model's files.
    pub model_dir: String,
    /// The name of each file, with its division into blocks.
    pub files: Vec<(String, Layout)>,
    /// Sharing with other nodes, if it is enabled.
    pub peers: Option<Peers>,
    /// When the counters were zero.
    pub start_time: SystemTime,
}

impl CompleteModel {
    /// Returns the current status. All counters of a download are zero.
    pub(crate) fn snapshot(&self) -> Snapshot {
        let layouts = || self.files.iter().map(|(_, layout)| layout);
        let bytes = layouts().map(|layout| layout.size()).sum();
        let blocks = layouts().map(|layout| u64::from(layout.block_count())).sum();
        let file_count = self.files.len() as u64;
        let uptime = self.start_time.elapsed().unwrap_or_default();

        Snapshot {
            version: VERSION,
            agent: agent_info(LoaderKind::Download, self.start_time, uptime),
            source: self.source.clone(),
            model_dir: self.model_dir.clone(),
            state: LoadState::Complete,
            bytes: ByteProgress { total: bytes, ready: bytes, at_start: bytes },
            blocks: BlockProgress { total: blocks, ready: blocks },
            files_complete: file_count,
            files_total: file_count,
            eta_seconds: Some(0.0),
            peers: self.peers.as_ref().map(peer_sharing),
            files: self
                .files
                .iter()
                .take(MAX_FILES)
                .map(|(name, layout)| file_status(name, *layout))
                .collect(),
            ..Snapshot::default()
        }
    }
}

fn file_status(name: &str, layout: Layout) -> FileStatus {
    let blocks = vec![block_symbol(BlockState::AtStart); layout.block_count() as usize];
    FileStatus {
        name: name.to_owned(),
        state: LoadState::Complete,
        size: layout.size(),
        ready: layout.size(),
        block_size: layout.block_size().bytes(),
        blocks: run_length_encode(&blocks),
    }
}
