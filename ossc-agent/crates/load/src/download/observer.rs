//! The two traits through which a download reports its events.
//!
//! A download fetches a model's [objects](ossc_base::Object) from a source such as a bucket. Two parties follow it. A
//! `DownloadObserver` acts for the programs that wait for the files: it learns when a file is complete, and says which
//! files to fetch next. A `DownloadMonitor` only shows the progress to the person who runs the command.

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
    /// Called once the source is listed, before anything is written.
    ///
    /// The observer may remove objects from the plan, so that they are not fetched. If the model goes into the cache of
    /// a hub such as Hugging Face, the plan omits the cached objects, and lists identical files only once.
    async fn planned(&mut self, _plan: &mut Plan<'_>) -> Result<()> {
        Ok(())
    }

    /// Called once the files have been created.
    ///
    /// An update makes none of the files visible until all are complete.
    fn started(&mut self, _load: &Load, _is_update: bool) {}

    /// Called if programs may read a complete file whose name still waits for the disk ([`File::release`]).
    ///
    /// [`File::release`]: ossc_modeldir::File::release
    fn verified(&mut self, _object: &Object) {}

    /// Called once a file is complete and visible to clients.
    fn completed(&mut self, _object: &Object) {}

    /// Called once a file has failed for good, for example because of its checksum.
    fn failed(&mut self, _file: FileId) {}

    /// Waits until a program needs files, and returns their names so that they are fetched next.
    ///
    /// `None` ends the download as interrupted. The future must be cancel safe.
    async fn next_demand(&mut self) -> Option<Vec<String>>;

    /// Waits until ossc must stop writing complete files to the disk.
    ///
    /// That work may continue after the program has exited. The future must be cancel safe.
    async fn stopped(&mut self) {
        while self.next_demand().await.is_some() {}
    }

    /// Whether a running program may have read files of the download. If so, an incomplete update does not restore the
    /// previous version.
    fn has_readers(&self) -> bool {
        false
    }

    /// Whether an agent, ossc's long-running service, is using this model directory. The download does not wait for
    /// such a directory to become free, because the agent may never exit.
    async fn is_served(_model_dir: &Path) -> bool {
        false
    }
}

/// Reports a download to its operator. The monitor `()` reports nothing.
pub trait DownloadMonitor: UnpackMonitor {
    /// Returns the optional recorders of the download's HTTP requests: the audit log and the OpenTelemetry trace.
    fn observers(&self) -> Observers {
        Observers::default()
    }

    /// Called once the files have been created. If the download restarts, this is called again after [`Self::ended`].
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
