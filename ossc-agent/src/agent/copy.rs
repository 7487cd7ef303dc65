//! Keeps a disk copy of a model that is loaded into memory.
//!
//! A model in memory is lost at a reboot. With a copy, the next load fills memory from the disk and from the object
//! store at the same time.
//!
//! The copy is a model directory like any other. It is written only after the load is complete, and does not fill the
//! page cache. So writing it never slows down a load or a reader. Errors of the copy are only logged, because the load
//! does not need the copy.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::fcntl::OFlag;

use ossc_base::{ByteSize, error_chain, millis};
use ossc_config::Config;
use ossc_fetch::Fetcher;
use ossc_modeldir::{CopyError, File, FinalizeOutcome, Location, ModelFiles, StartOptions};
use ossc_sys::file::{AlignedBuffer, FileSystem, modes, open_with_flags};
use ossc_sys::privileges;

/// Number of writer threads. Each writes one block at a time.
const THREADS: usize = 4;
/// Bytes that a thread writes between two syncs.
const FLUSH_BYTES: u64 = 16 << 20;
/// Interval at which the copy thread polls for the completion of the load.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the end of a load waits for the copy thread to exit.
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which the copy thread is polled during that wait.
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The copy of a load, and the thread that writes it.
#[derive(Debug)]
pub(super) struct DiskCopy {
    state: Arc<CopyState>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct CopyState {
    is_done: AtomicBool,
    is_cancelled: AtomicBool,
}

impl DiskCopy {
    /// Starts the thread that fills the model from the copy and then writes the copy.
    ///
    /// Returns `None` if no copy is configured, if the model is already on a disk, or if the thread cannot start.
    pub(super) fn start(config: &Config, model: &Arc<ModelFiles>, fetcher: &Fetcher) -> Option<Self> {
        let directory = config.copy_dir.clone()?;
        if model.files().iter().any(|file| file.is_on_disk()) {
            tracing::warn!(
                event = "disk_copy_ignored",
                "ignoring the copy directory, because the model directory is already on a disk"
            );
            return None;
        }

        let state = Arc::new(CopyState::default());
        let thread_state = Arc::clone(&state);
        let model = Arc::clone(model);
        let thread_fetcher = fetcher.clone();
        let locations = ossc_load::listing::locations(config);
        let copy = move || {
            if let Err(error) = run_copy(&thread_state, &directory, locations, &model, &thread_fetcher) {
                // The fetcher, which downloads the model, may be paused until the copy has been read. End the pause,
                // because the load must go on without the copy.
                thread_fetcher.resume();
                tracing::error!(
                    event = "disk_copy_failed",
                    copy_dir = %directory.display(),
                    error = error_chain(&*error),
                    "cannot complete the disk copy of the model; hint: fix the cause, and the next load will resume \
                     the copy"
                );
            }
            thread_state.is_done.store(true, Relaxed);
        };

        match thread::Builder::new().name("ossc-copy".into()).spawn(copy) {
            Ok(thread) => Some(Self { state, thread: Some(thread) }),
            Err(error) => {
                // As above, the load must not stay paused for the copy.
                fetcher.resume();
                tracing::error!(
                    event = "disk_copy_failed",
                    %error,
                    "cannot start the disk copy thread; the load continues without a copy"
                );
                None
            }
        }
    }

    /// Whether the thread is done, with or without success.
    pub(super) fn is_done(&self) -> bool {
        self.state.is_done.load(Relaxed)
    }
}

impl Drop for DiskCopy {
    /// Stops the copy once the blocks that are being written are done. The next load continues the copy.
    ///
    /// Waits at most [`JOIN_TIMEOUT`] for the thread. The thread may need longer if it is still comparing the files of
    /// an existing copy with their objects. In that case, the thread ends with the process.
    fn drop(&mut self) {
        self.state.is_cancelled.store(true, Relaxed);
        let Some(thread) = self.thread.take() else { return };

        let started = Instant::now();
        while !thread.is_finished() {
            if started.elapsed() > JOIN_TIMEOUT {
                return;
            }
            thread::sleep(JOIN_POLL_INTERVAL);
        }

        if thread.join().is_err() {
            tracing::error!(
                event = "disk_copy_failed",
                "the disk copy thread panicked; the next load will resume the copy"
            );
        }
    }
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The work of the copy thread: fills memory from the copy, waits for the load, and then writes what the copy lacks.
fn run_copy(
    state: &CopyState,
    directory: &Path,
    locations: Vec<Location>,
    model: &ModelFiles,
    fetcher: &Fetcher,
) -> Result<(), BoxError> {
    let copy = open_copy(directory, locations, model)?;
    // Capabilities belong to a thread, so this thread must drop the ones that it no longer needs by itself.
    privileges::retain_capabilities(privileges::AGENT);

    let copied: u64 = copy.files().iter().map(|file| file.ready().bytes()).sum();
    if copied > 0 && model.files().iter().any(|file| !file.is_complete()) {
        tracing::info!(
            event = "disk_copy_found",
            copy_dir = %directory.display(),
            bytes = %ByteSize(copied),
            "filling memory from the disk copy as well as from the source"
        );
        fetcher.fill_from(&copy)?;
    }

    // Wait until the load is complete. A file that was evicted from memory counts as loaded, and is not fetched again
    // for the copy.
    loop {
        let is_load_complete = fetcher.file_counts().is_load_complete();
        // The threads that fill memory may have found a damaged file in the copy. Those threads cannot take the file
        // out of the visible directory, so do that here.
        copy.hide_incomplete()?;
        if is_load_complete {
            break;
        }
        if state.is_cancelled.load(Relaxed) {
            return Ok(());
        }
        thread::sleep(POLL_INTERVAL);
    }

    let write_started = Instant::now();
    let written = write_missing_blocks(state, model, &copy)?;

    let missing = copy.files().iter().filter(|file| !file.is_complete()).count();
    if missing > 0 {
        // Save the progress, so that the next load continues the copy.
        copy.persist()?;
        if state.is_cancelled.load(Relaxed) {
            return Ok(());
        }
        return Err(format!("{missing} of {} files are incomplete", copy.files().len()).into());
    }

    // Give the files of the copy their visible names, and sync them.
    copy.publish_all()?;
    copy.persist()?;
    if written > 0 {
        tracing::info!(
            event = "disk_copy_completed",
            copy_dir = %directory.display(),
            bytes = %ByteSize(written),
            ms = millis(write_started.elapsed()),
            "disk copy complete"
        );
    }
    Ok(())
}

/// Creates the copy, or opens the existing copy.
fn open_copy(directory: &Path, locations: Vec<Location>, model: &ModelFiles) -> Result<ModelFiles, BoxError> {
    let objects: Vec<_> = model.files().iter().map(|file| file.object().clone()).collect();
    let block_size = model.files().first().map(|file| file.layout().block_size());

    // A new copy is no more open than the model directory.
    let is_new = !directory.exists();
    modes::create_dirs(directory, |_| ())?;
    if is_new {
        let folder = open_with_flags(directory, OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW)?;
        let closed_bits = !fs::metadata(model.model_dir())?.mode() & 0o077;
        modes::set_mode(&folder, folder.metadata()?.mode() & !closed_bits)?;
    }

    let file_system = FileSystem::of(fs::File::open(directory)?)?;
    if !file_system.is_disk() {
        let why = format!("the copy directory must be on a disk, but is on {}", file_system.name());
        return Err(why.into());
    }

    let config = ossc_modeldir::DirConfig { model_dir: PathBuf::from(directory), block_size };
    Ok(ModelFiles::open_with(&config, objects, StartOptions { locations, ..StartOptions::default() })?)
}

/// Writes the blocks that the copy lacks, and verifies and completes the files that then have all their blocks. Returns
/// the bytes written.
fn write_missing_blocks(state: &CopyState, model: &ModelFiles, copy: &ModelFiles) -> Result<u64, BoxError> {
    let mut missing = Vec::new();
    let files = model.files().iter().zip(copy.files());
    for (source, target) in files.filter(|(_, target)| !target.is_complete()) {
        if source.layout() != target.layout() {
            // The file in memory and its copy have different block sizes, so blocks cannot be copied one by one. Skip
            // the file. When the next version of the model is loaded, all files get the same block size.
            continue;
        }
        // `finalize` will verify the copy against the same checksums as the file in memory.
        target.copy_digests(source);
        let blocks = target.layout().blocks().filter(|block| !target.ready().is_ready(*block));
        missing.extend(blocks.map(|block| (target.id(), block)));
    }

    // The writer threads share this index, so each missing block is taken by one thread.
    let next_index = AtomicUsize::new(0);
    let write = || -> Result<u64, BoxError> {
        let mut buffer = AlignedBuffer::default();
        let mut written = 0;
        let mut unflushed = 0;

        while let Some((id, block)) = missing.get(next_index.fetch_add(1, Relaxed)).copied() {
            if state.is_cancelled.load(Relaxed) {
                break;
            }
            let (Some(source), Some(target)) = (model.file(id), copy.file(id)) else { continue };
            // The file in memory may be evicted at any time. Its block then has no checksum or fails the check, and is
            // skipped.
            let Some(expected) = source.block_crc64(block) else { continue };
            match target.copy_block(&*source.open()?, block, Some(expected), &mut buffer) {
                Err(CopyError::Checksum) => continue,
                copied => copied?,
            }

            let bytes = target.layout().range_of(block).len();
            written += bytes;
            unflushed += bytes;
            if unflushed >= FLUSH_BYTES {
                target.sync_and_drop_page_cache()?;
                unflushed = 0;
            }
        }
        Ok(written)
    };

    let written = thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS).map(|_| scope.spawn(write)).collect();
        // A thread that panicked counts as zero bytes. Its unwritten block leaves a file incomplete, which the caller
        // reports.
        let results = threads.into_iter().map(|thread| thread.join().unwrap_or(Ok(0)));
        results.sum::<Result<u64, BoxError>>()
    })?;

    for file in copy.files() {
        if !file.is_complete() && file.ready().is_full() {
            finalize(file)?;
        }
    }
    Ok(written)
}

/// Verifies the checksum of a file of the copy that has all its blocks, and marks the file as complete.
fn finalize(file: &Arc<File>) -> Result<(), BoxError> {
    // Each call adds one block to the file's checksum, and returns false when no block is left.
    while file.hash_next_block()? {}
    file.sync_and_drop_page_cache()?;

    if let FinalizeOutcome::Mismatch { expected, found } = file.finalize()? {
        file.invalidate();
        let name = file.name();
        let algorithm = found.algorithm();
        let why = format!("{name}: the copy's {algorithm} is {found}, but the object's is {expected}");
        return Err(why.into());
    }
    Ok(())
}
