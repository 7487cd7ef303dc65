//! Checks by checksum whether files that other programs wrote equal the model's files.
//!
//! The agent may find a file in the model directory that it did not write, or that has changed since. Such a file is
//! unproven until it is compared with its [object](ossc_base::Object).
//!
//! A thread compares these files while the model is already visible. A process that reads an unproven file is blocked
//! until that file is compared, so files with blocked readers come first.
//!
//! If a file differs from its object, its readers get an error. Once all files are compared, the agent then restarts
//! itself. The restart is needed because only the agent's startup code can move a wrong file out of the way, or report
//! all conflicting files together.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use tokio::sync::mpsc::UnboundedSender;

use super::protection::ReaderProtection;
use ossc_base::{ByteSize, FileId, error_chain, lock};
use ossc_fetch::{Event, Fetcher};
use ossc_gate::GateMetrics;
use ossc_modeldir::{File, ModelFiles};
use ossc_sys::privileges;

/// Maximum number of waiting readers that are considered when the next file is picked.
const MAX_READERS: usize = 64;

/// The progress and the results of the thread that compares the files.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    /// Number of files that are not compared yet.
    left: AtomicUsize,
    has_differing_file: AtomicBool,
    /// The files whose readers must get an error. Each file comes with the error message of its comparison, or with
    /// `None` if the file differs and a restart will replace it.
    failed: Mutex<Vec<(FileId, Option<String>)>>,
}

impl Comparison {
    /// Starts the thread, if there are files to compare.
    ///
    /// `protection` blocks the readers. It is `None` if no file needs that, and then nothing is compared.
    pub(super) fn start(
        model: &ModelFiles,
        fetcher: &Fetcher,
        protection: Option<&ReaderProtection>,
        events: UnboundedSender<Event>,
    ) -> Result<Arc<Self>, ossc_sys::Error> {
        let comparison = Arc::new(Self::default());
        // An unproven file exists on the disk, but has not been shown to equal its object.
        let files: Vec<_> = model.files().iter().filter(|file| file.is_unproven()).cloned().collect();
        let Some(protection) = protection else { return Ok(comparison) };
        if files.is_empty() {
            return Ok(comparison);
        }

        comparison.left.store(files.len(), Relaxed);
        let state = Arc::clone(&comparison);
        let fetcher = fetcher.clone();
        // The gate's metrics tell which files have blocked readers.
        let gate = protection.gate().metrics();
        let compare = move || state.compare_all(files, &fetcher, &gate, &events);
        let started = privileges::spawn("ossc-compare", privileges::AGENT, compare);
        started.map_err(ossc_sys::Error::context("start the thread that compares files"))?;
        Ok(comparison)
    }

    /// Whether files are still being compared.
    pub(super) fn is_running(&self) -> bool {
        self.left.load(Relaxed) > 0
    }

    /// Takes the files that failed since the last call. Each comes with its error, or with `None` if a restart will
    /// replace it.
    pub(super) fn take_failed(&self) -> Vec<(FileId, Option<String>)> {
        std::mem::take(&mut lock(&self.failed))
    }

    /// Whether all files are compared, and at least one file differs from its object.
    pub(super) fn needs_restart(&self) -> bool {
        !self.is_running() && self.has_differing_file.load(Relaxed)
    }

    fn compare_all(
        &self,
        mut files: Vec<Arc<File>>,
        fetcher: &Fetcher,
        gate: &GateMetrics,
        events: &UnboundedSender<Event>,
    ) {
        let bytes = ByteSize(files.iter().map(|file| file.size()).sum());
        tracing::info!(
            event = "file_comparison_started",
            files = files.len(),
            %bytes,
            "comparing existing files by checksum; their readers wait"
        );

        while !files.is_empty() {
            let waiting = gate.waiting(MAX_READERS);
            let is_awaited = |file: &Arc<File>| waiting.iter().any(|reader| reader.file == file.id());
            // Take the first file that has a blocked reader, or else simply the first file.
            let next_index = files.iter().position(is_awaited).unwrap_or(0);
            let file = files.remove(next_index);

            let id = file.id();
            let name = file.name();
            match file.compare() {
                // The file equals its object.
                Ok(true) => {
                    // The fetcher has made the file's readers wait. Let them continue.
                    fetcher.resume_file(id);
                    // An error is harmless: the receiver is gone only when the load has ended.
                    events.send(Event::Complete(id)).ok();
                }
                Ok(false) => {
                    tracing::warn!(
                        event = "file_differs",
                        file = name,
                        "an existing file differs from the listed object; its readers get an error, and the agent \
                         restarts after comparing all files"
                    );
                    lock(&self.failed).push((id, None));
                    self.has_differing_file.store(true, Relaxed);
                }
                Err(error) => {
                    let error = error_chain(&error);
                    tracing::error!(
                        event = "file_comparison_failed",
                        file = name,
                        error,
                        "cannot compare an existing file; its readers get an error"
                    );
                    lock(&self.failed).push((id, Some(error)));
                }
            }

            self.left.fetch_sub(1, Relaxed);
        }
    }
}
