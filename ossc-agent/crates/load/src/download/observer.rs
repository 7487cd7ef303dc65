//! The callbacks of a download: for programs that wait for it, and for its operator.

use std::path::Path;

use crate::error::Result;
use crate::handle::Load;
use crate::plan::Plan;
use crate::unpack::UnpackMonitor;
use ossc_base::{FileId, Object};
use ossc_origin::Observers;

/// Receives the events of a download on behalf of the programs that wait for its files.
#[expect(async_fn_in_trait, reason = "a download stays on one thread")]
pub trait DownloadObserver {
    /// Called after planning, before anything is written.
    ///
    /// May remove objects that this download must not fetch. For a hub cache, the plan lists only the objects that the
    /// cache lacks, and lists identical files only once.
    async fn planned(&mut self, _plan: &mut Plan<'_>) -> Result<()> {
        Ok(())
    }

    /// Called once the files have been created. An update makes none of the files visible until all are complete.
    fn started(&mut self, _load: &Load, _is_update: bool) {}

    /// Called once a file is complete and visible to clients.
    fn completed(&mut self, _object: &Object) {}

    /// Called once a file has failed for good, for example because of its checksum.
    fn failed(&mut self, _file: FileId) {}

    /// Waits for the names of the files to fetch next. `None` ends the download as interrupted. Cancel safe.
    async fn next_demand(&mut self) -> Option<Vec<String>>;

    /// Returns when copying a model from memory to disk must stop. The copy may outlast the program.
    /// Cancel safe.
    async fn stopped(&mut self) {
        while self.next_demand().await.is_some() {}
    }

    /// Whether a running program may have read files of the download. If so, an incomplete update is not rolled back.
    fn has_readers(&self) -> bool {
        false
    }

    /// Whether an agent serves this model directory. An agent may never exit, so a download does not wait for it.
    async fn is_served(_model_dir: &Path) -> bool {
        false
    }
}

/// Reports a download to its operator. The monitor `()` reports nothing.
pub trait DownloadMonitor: UnpackMonitor {
    /// The audit log and the trace.
    fn observers(&self) -> Observers {
        Observers::default()
    }

    /// Called once the files are laid out. A download may restart after [`Self::ended`].
    fn started(&mut self, _load: &Load) {}

    /// Called several times a second while files are fetched.
    fn progressed(&mut self, _load: &Load) {}

    /// Called when fetching stops.
    fn fetched(&mut self) {}

    /// Called when the load is over. The model directory stays locked until the monitor drops its references to the
    /// load.
    fn ended(&mut self) {}
}

impl DownloadMonitor for () {}
