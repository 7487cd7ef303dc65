//! Shows the earlier version again after an agent's update has failed.
//!
//! An agent shows a new version before it has its bytes, and keeps the replaced files hidden until then. A download needs no rollback.

use std::time::{Duration, Instant};

use ossc_base::{Object, error_chain};
use ossc_config::Config;
use ossc_modeldir::{ModelFiles, StartOptions};

use super::listing::missing_files;
use super::{Destination, Error};

/// Interval of looks at the lock of the model directory.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The complete model that a directory has before a load.
#[derive(Debug)]
pub struct EarlierVersion {
    files: ossc_modeldir::Config,
    objects: Vec<Object>,
}

impl EarlierVersion {
    /// `None` if the destination has no complete model, or is the cache of a hub.
    #[must_use]
    pub fn find(config: &Config, destination: &Destination) -> Option<Self> {
        let Destination::Directory(model_dir) = destination else { return None };
        let objects =
            ossc_modeldir::recorded_objects(model_dir).ok().filter(|objects| !objects.is_empty())?;
        let files = ossc_modeldir::Config { model_dir: model_dir.clone(), ..config.files };
        missing_files(model_dir, objects.clone()).ok()?.is_empty().then_some(Self { files, objects })
    }

    /// Switches back, unless its files had to make room. The complete files of the new version stay hidden for the next load.
    pub fn restore(self) {
        match self.switch_back() {
            Ok(false) => {}
            Ok(true) => tracing::warn!(
                event = "earlier_version_restored",
                "the update has failed; the model directory shows the earlier version"
            ),
            Err(error) => tracing::warn!(
                event = "earlier_version_not_restored",
                error = error_chain(&error),
                "the update has failed, and the earlier version stays hidden; start again to complete the update"
            ),
        }
    }

    fn switch_back(self) -> Result<bool, Error> {
        if !ossc_modeldir::has_earlier_files(&self.files.model_dir) {
            return Ok(false);
        }
        // A thread of the failed load may still have its files.
        let deadline = Instant::now() + ossc_modeldir::LOCK_TIMEOUT;
        while ossc_modeldir::is_locked(&self.files.model_dir) && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        let model = ModelFiles::open_with(&self.files, self.objects, StartOptions::default())?;
        let is_whole = model.files().iter().all(|file| file.is_complete());
        let shown = if is_whole { model.publish_all().and_then(|()| model.flush_records()) } else { Ok(()) };
        if is_whole && shown.is_ok() {
            model.create_link();
            return Ok(true);
        }
        model.roll_back(|| ())?;
        Ok(shown.map(|()| false)?)
    }
}
