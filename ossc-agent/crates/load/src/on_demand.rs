//! Fetches only the files that a program asks for, if it may want few.
//!
//! A known engine reads all files that were chosen for it. Another program may read one shard. The others would take its link, and the
//! space for its results.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use super::Load;
use ossc_base::{ByteSize, FileId};
use ossc_config::{Config, Weights};
use ossc_hub_cache::HubFiles;
use ossc_modeldir::File;
use ossc_sys::file::FreeSpace;

/// How long a download waits for the next demand when only deferred files are left. The client fetches later ones itself.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Time in which the threads of a client have asked the hub about their files, and wait at the locks.
const DEMAND_TIME: Duration = Duration::from_secs(1);
/// Smallest file that counts as weights. Tokenizers have up to 17 MB.
pub const MIN_WEIGHT_BYTES: u64 = 20 << 20;

/// The demands of an unknown program.
pub(super) struct Demands {
    /// When it has asked for each file.
    files: BTreeMap<FileId, Instant>,
    is_deferred: bool,
    /// When a file was last being fetched.
    last_busy: Instant,
}

impl Demands {
    /// `None` for a known engine. Defers all files if the model would take more than half of the free space, or if
    /// earlier starts have done without some of its weights.
    pub(super) fn of(config: &Config, load: &Load) -> Option<Self> {
        config.weights.as_ref().filter(|weights| **weights == Weights::Unknown)?;
        let mut demands = Self { files: BTreeMap::new(), is_deferred: false, last_busy: Instant::now() };
        let missing =
            demands.unwanted(load).map(|file| file.object().size.saturating_sub(file.ready().bytes()));
        let missing = missing.fold(0, u64::saturating_add);
        if FreeSpace::bytes_in(load.model.model_dir()).is_some_and(|free| missing > free / 2) {
            demands
                .defer(load, &format!("{} would take more than half of the free space", ByteSize(missing)));
        } else if demands.was_used_in_part(load) {
            demands.defer(load, "earlier starts have used only a part of the model");
        }
        Some(demands)
    }

    pub(super) fn add(&mut self, file: &File) {
        self.files.entry(file.id()).or_insert_with(Instant::now);
    }

    /// Defers the other files if the program has skipped weights. Returns false if the download should end. To be called several
    /// times a second.
    pub(super) fn tick(&mut self, load: &Load) -> bool {
        if !self.is_deferred {
            self.add_linked(load);
            if self.has_skipped_weights(load) {
                self.defer(load, "the program has skipped weights");
            }
        }
        if !load.fetcher.file_counts().is_load_complete() {
            self.last_busy = Instant::now();
        }
        self.last_busy.elapsed() < TIMEOUT
    }

    /// Whether the cache has snapshots with files, and each lacks some of the weights that are missing.
    fn was_used_in_part(&self, load: &Load) -> bool {
        let snapshot = load.hub.as_ref().map(HubFiles::snapshot_dir).unwrap_or_default();
        let snapshots =
            snapshot.parent().and_then(|all| fs::read_dir(all).ok()).into_iter().flatten().flatten();
        let has_files = |path: &Path| fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some());
        let used: Vec<_> = snapshots.map(|entry| entry.path()).filter(|path| has_files(path)).collect();
        let lacks_weights = |snapshot: &Path| {
            self.unwanted(load).any(|file| is_weight(file) && !snapshot.join(&file.object().name).exists())
        };
        !used.is_empty() && used.iter().all(|snapshot| lacks_weights(snapshot))
    }

    /// Records the complete weights that the client has linked into its snapshot. It waits at no lock for these.
    fn add_linked(&mut self, load: &Load) {
        let Some(snapshot) = load.hub.as_ref().map(HubFiles::snapshot_dir) else { return };
        for file in load.model.files().iter().filter(|file| file.is_complete() && is_weight(file)) {
            if !self.files.contains_key(&file.id()) && snapshot.join(&file.object().name).exists() {
                self.add(file);
            }
        }
    }

    /// Whether the program has asked for weights, and not for some that are fetched before them. One that has may just read one
    /// file after the other.
    fn has_skipped_weights(&self, load: &Load) -> bool {
        let is_skipped = |file: &File| is_weight(file) && !self.files.contains_key(&file.id());
        let Some(skipped) = load.model.files().iter().find(|file| is_skipped(file)) else { return false };
        self.files.range(skipped.id()..).any(|(id, asked)| {
            asked.elapsed() >= DEMAND_TIME && load.model.file(*id).is_some_and(|file| is_weight(file))
        })
    }

    /// The incomplete files that the program has not asked for.
    fn unwanted<'a>(&'a self, load: &'a Load) -> impl Iterator<Item = &'a File> {
        load.model
            .files()
            .iter()
            .map(AsRef::as_ref)
            .filter(|file| file.lacks_bytes() && !self.files.contains_key(&file.id()))
    }

    fn defer(&mut self, load: &Load, reason: &str) {
        self.is_deferred = true;
        for file in self.unwanted(load) {
            load.fetcher.defer(file.id());
        }
        tracing::info!(
            event = "files_deferred",
            "{reason}; fetching only the files that the program asks for"
        );
    }
}

fn is_weight(file: &File) -> bool {
    file.object().size >= MIN_WEIGHT_BYTES
}
