//! Syncs the files of a load to the disk while the load runs.
//!
//! A name must not survive a power loss without its bytes, so [`ModelFiles::publish`] syncs a complete file first. That
//! takes long if the whole file is still in the page cache. The [`Syncer`] therefore writes ready blocks to the disk
//! as they arrive, and syncs each file as soon as it is complete. Neither the load nor its readers wait for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::data_file::{File, WRITEBACK_STEP};
use super::error::{Context, Result};
use super::model_files::ModelFiles;
use super::parallel;
use ossc_base::{BlockIndex, ByteRange};

/// How often the thread looks for complete files and new blocks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The thread that syncs the files. Dropping this value stops the thread, and waits for the write in progress.
#[derive(Debug, Default)]
pub struct Syncer {
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Syncer {
    /// Starts the thread, unless the load is in memory or [skips syncs](crate::StartOptions::skips_sync).
    ///
    /// `report` is called with `Ok` after a file has been synced. The thread ends when all files are synced, or when it
    /// has reported an error.
    pub fn start(
        model: &Arc<ModelFiles>,
        report: impl Fn(Result<()>) + Send + Sync + 'static,
    ) -> Result<Self> {
        if model.skips_sync || !model.files().iter().any(|file| file.is_on_disk()) {
            return Ok(Self::default());
        }

        let is_stopped = Arc::new(AtomicBool::new(false));
        let stop_flag = Arc::clone(&is_stopped);
        let files = Arc::clone(model);
        let work = move || {
            if let Err(error) = run(&files, &stop_flag, || report(Ok(()))) {
                report(Err(error));
            }
        };

        let thread = thread::Builder::new().name("ossc-sync".into()).spawn(work);
        let thread = thread.context("start a thread to sync", model.model_dir())?;
        Ok(Self { is_stopped, thread: Some(thread) })
    }

    /// Tells the thread that a file has become complete.
    pub fn wake(&self) {
        if let Some(thread) = &self.thread {
            thread.thread().unpark();
        }
    }
}

impl Drop for Syncer {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.wake();
        if let Some(thread) = self.thread.take() {
            // The files of a thread that has panicked are synced when they are published.
            thread.join().ok();
        }
    }
}

fn run(model: &ModelFiles, is_stopped: &AtomicBool, on_synced: impl Fn() + Sync) -> Result<()> {
    let on_disk = model.files().iter().filter(|file| file.is_on_disk() && file.lacks_bytes());
    let mut loading: Vec<_> = on_disk.map(|file| LoadingFile::new(file)).collect();

    while !is_stopped.load(Ordering::Relaxed) && !model.is_stored() {
        // Complete files go first, because their names wait for the sync.
        let unsynced = model.unsynced_files();
        parallel::for_each(&unsynced, |file| file.persist())?;
        model.make_durable(&unsynced, is_stopped, &on_synced)?;

        loading.retain(|loading| loading.file.lacks_bytes());
        let has_more_blocks = write_new_blocks(&mut loading)?;
        if !has_more_blocks {
            thread::park_timeout(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Writes ready blocks to the disk for about one [`POLL_INTERVAL`]. Returns whether some may be left.
fn write_new_blocks(loading: &mut [LoadingFile<'_>]) -> Result<bool> {
    let began = Instant::now();
    for loading in loading {
        while let Some(range) = loading.take_unwritten() {
            loading.file.write_back_blocks(range)?;
            if began.elapsed() >= POLL_INTERVAL {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// An incomplete file on the disk.
struct LoadingFile<'a> {
    file: &'a File,
    /// For each block, whether it has been taken for writing. A block that is fetched again is left to the final sync.
    is_written: Vec<bool>,
}

impl<'a> LoadingFile<'a> {
    fn new(file: &'a File) -> Self {
        Self { file, is_written: vec![false; file.layout().block_count() as usize] }
    }

    /// Takes the first adjacent blocks that are ready and not written yet, up to [`WRITEBACK_STEP`] bytes.
    fn take_unwritten(&mut self) -> Option<ByteRange> {
        let mut taken: Option<ByteRange> = None;
        for (block, is_written) in (0..).map(BlockIndex).zip(&mut self.is_written) {
            let is_new = !*is_written && self.file.ready().is_ready(block);
            if taken.is_some_and(|range| !is_new || range.len() >= WRITEBACK_STEP as u64) {
                break;
            }
            if is_new {
                *is_written = true;
                let range = self.file.layout().range_of(block);
                taken = Some(ByteRange::new(taken.unwrap_or(range).start(), range.end()));
            }
        }
        taken
    }
}
