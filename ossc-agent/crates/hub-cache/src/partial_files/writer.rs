//! Extends the clients' partial files during a slow load.
//!
//! After a kill of all processes, a client finds only these. They cost a second write of each byte, so a load does without them if
//! the disk could be its bottleneck, or if space is tight.

use std::time::{Duration, Instant};

use super::{Limit, remove_suspect_files, write_partial};
use ossc_config::{Config, Process};
use ossc_modeldir::ModelFiles;
use ossc_sys::file::FreeSpace;

/// Shortest time between two copies.
const INTERVAL: Duration = Duration::from_secs(1);
/// Longest copy, because the event loop waits for it.
const COPY_TIMEOUT: Duration = Duration::from_millis(200);
/// The pause after a copy in multiples of its duration. A disk that throttles its writers gives the copies a twentieth of its time.
const PAUSE_RATIO: u32 = 20;
/// Bytes per second above which a load makes no copies. Twice as much is within the 125 MiB/s of the usual cloud disk (EBS gp3).
const MAX_RATE: f64 = 50e6;
/// Free space in multiples of the incomplete files: for them, for their copies, and for a client that begins them again.
const SPACE_RATIO: u64 = 3;

/// The time and the progress of the last copy of a load.
#[derive(Debug, Default)]
pub struct PartialFileWriter(Option<LastCopy>);

#[derive(Debug)]
struct LastCopy {
    began: Instant,
    pause: Duration,
    /// Bytes of the model that were ready.
    ready: u64,
}

impl PartialFileWriter {
    /// Makes a copy if one is due. To be called several times a second.
    pub fn tick(&mut self, config: &Config, model: &ModelFiles) {
        let Some(cache) =
            config.hub_cache.as_ref().filter(|_| config.is_continued_by_client() && !config.in_memory)
        else {
            return;
        };
        if self.0.as_ref().is_some_and(|last| last.began.elapsed() < last.pause) {
            return;
        }
        let (began, ready) =
            (Instant::now(), model.files().iter().map(|file| file.ready().bytes()).sum::<u64>());
        let is_slow = |last: &LastCopy| {
            ready.saturating_sub(last.ready) as f64 <= MAX_RATE * last.began.elapsed().as_secs_f64()
        };
        let incomplete = || model.files().iter().filter(|file| file.lacks_bytes());
        let has_room = || {
            let size = incomplete().map(|file| file.object().size).fold(0, u64::saturating_add);
            FreeSpace::bytes_in(model.model_dir()).is_some_and(|free| free / SPACE_RATIO >= size)
        };
        let has_lock = matches!(config.process, Process::RunDownloader(_));
        remove_suspect_files(cache, model, has_lock);
        if self.0.as_ref().is_some_and(is_slow) && has_room() {
            let limit = Limit::Deadline(Some(began + COPY_TIMEOUT));
            for file in incomplete().filter(|file| file.ready().bytes() > 0 && file.generation() == 0) {
                // The next copy, or the end of the load, tries again.
                file.open().and_then(|source| write_partial(cache, file, &source, has_lock, limit)).ok();
            }
        }
        self.0 = Some(LastCopy { began, pause: INTERVAL.max(began.elapsed() * PAUSE_RATIO), ready });
    }
}
