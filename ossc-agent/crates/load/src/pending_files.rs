//! The files that a load waits for, and why some cannot be loaded. `agent` and `download` pass it the events of the fetcher.
//!
//! A download fails when only refused files are left. Any other load continues, and requests them again from time to time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::Error;
use ossc_base::{ByteSize, FileId};
use ossc_fetch::{Event, Fetcher};
use ossc_modeldir::{File, ModelFiles};
use ossc_status::{LoadProgress, RefusedFile};

/// Most files that an error message names.
const MAX_NAMED: usize = 10;
/// Most files in the status. Programs that wait for the load compare their number with that of the missing files.
const MAX_IN_STATUS: usize = 1000;

/// The files of a load that have not been complete yet.
#[derive(Debug)]
pub struct PendingFiles {
    model: Arc<ModelFiles>,
    incomplete: BTreeSet<FileId>,
    /// Files that the object store refuses or that failed, with the reason.
    refused: BTreeMap<FileId, String>,
    /// The fetcher's count of steps, and since when it has this value.
    last_activity: (u64, Instant),
}

impl PendingFiles {
    /// To be called before the fetcher starts, which finalizes full files of an earlier run at once.
    pub fn of(model: &Arc<ModelFiles>) -> Self {
        Self {
            model: Arc::clone(model),
            incomplete: model
                .files()
                .iter()
                .filter(|file| !file.is_complete())
                .map(|file| file.id())
                .collect(),
            refused: BTreeMap::new(),
            last_activity: (0, Instant::now()),
        }
    }

    /// Number of the files.
    pub fn count(&self) -> usize {
        self.incomplete.len()
    }

    /// The files that need no event of the fetcher.
    pub fn others(&self) -> impl Iterator<Item = &Arc<File>> {
        self.model.files().iter().filter(|file| !self.incomplete.contains(&file.id()))
    }

    /// Records an event of the fetcher. Returns the file that became complete, which may have been evicted before.
    pub fn on_event(&mut self, event: Event) -> Option<Arc<File>> {
        match event {
            Event::Complete(id) => {
                self.incomplete.remove(&id);
                self.refused.remove(&id);
                let file = self.model.file(id)?;
                let (name, bytes) = (&file.object().name, ByteSize(file.layout().size()));
                tracing::info!(event = "file_completed", file = %name, %bytes, "file complete");
                return Some(Arc::clone(file));
            }
            Event::Refused(id, why) => self.refused.insert(id, why),
            Event::Failed(id, failure) => self.refused.insert(id, failure.error_chain()),
        };
        None
    }

    /// Gives up all files if the fetcher has not advanced for `timeout`. To be called several times a second.
    pub fn give_up_if_idle(&mut self, fetcher: &Fetcher, timeout: Duration) {
        let (steps, failure) = fetcher.activity();
        if steps != self.last_activity.0 {
            self.last_activity = (steps, Instant::now());
        } else if self.last_activity.1.elapsed() >= timeout {
            let why =
                format!("no byte has arrived for {} s (--reader-timeout): {failure}", timeout.as_secs());
            for file in &self.incomplete {
                self.refused.entry(*file).or_insert_with(|| why.clone());
            }
        }
    }

    /// The same with one timeout while no file is partly there, so that giving up loses nothing, and another one afterwards.
    ///
    /// # Errors
    /// If a write has failed, or all files are given up.
    pub fn check(
        &mut self,
        fetcher: &Fetcher,
        at_start: Duration,
        within_file: Duration,
    ) -> Result<(), Error> {
        if let Some(source) = fetcher.write_error() {
            return Err(ossc_modeldir::Error::io("write into", self.model.model_dir())(source).into());
        }
        let complete = self.model.files().iter().filter(|file| file.is_complete());
        let has_partial_file =
            LoadProgress::of(fetcher, 0).ready > complete.map(|file| file.object().size).sum();
        self.give_up_if_idle(fetcher, if has_partial_file { within_file } else { at_start });
        self.completion_error().map_or(Ok(()), Err)
    }

    fn name(&self, file: FileId) -> Option<String> {
        self.model.file(file).map(|file| file.object().name.clone())
    }

    /// The first refused files, for the status.
    pub fn refused(&self) -> Vec<RefusedFile> {
        let refused =
            |(file, why): (&FileId, &String)| Some(RefusedFile { name: self.name(*file)?, why: why.clone() });
        self.refused.iter().filter_map(refused).take(MAX_IN_STATUS).collect()
    }

    /// The error that ends the load, if all of the files are refused.
    pub fn completion_error(&self) -> Option<Error> {
        let Self { model, incomplete, refused, .. } = self;
        if incomplete.is_empty() || !incomplete.iter().all(|file| refused.contains_key(file)) {
            return None;
        }
        let reasons = incomplete
            .iter()
            .filter_map(|file| Some(format!("{}: {}", self.name(*file)?, refused.get(file)?)));
        let mut files = reasons.take(MAX_NAMED).collect::<Vec<_>>().join("; ");
        if let more @ 1.. = incomplete.len().saturating_sub(MAX_NAMED) {
            files.push_str(&format!("; and {more} more"));
        }
        Some(Error::Missing { missing: incomplete.len(), all: model.files().len(), files })
    }
}
