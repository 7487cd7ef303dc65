//! Evicts complete files that are not in use.
//!
//! Eviction frees memory and disk space. It has three causes: a file is idle for long (`expireTimeSec`), all files
//! together take too much memory (`--memory-budget`), or an operator asks for it (`ossc-agent evict`). For a file on a
//! disk, the first two causes release only the page cache. On a tmpfs, and at an operator's request, the file's data is
//! removed. A process that reads the file is then blocked until the data is fetched again.
//!
//! A file with an open descriptor or a mapping is never evicted. The agent's event loop (the module `load`) drives the
//! evictor. Each scan for idle files and each eviction is a *job*, which runs on a blocking thread. Only one job runs
//! at a time.
//!
//! A file whose data is removed would read as zeros, so its readers must be blocked first. Two things therefore happen
//! before [`File::evict`] is called. The gate (the fanotify listener that blocks readers) watches the file again. And
//! the keeper (the process that keeps readers blocked while the agent restarts) receives the file's descriptor.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::{JoinError, JoinHandle};

use super::Error;
use super::protection::ReaderProtection;
use ossc_base::{ByteSize, FileId, error_chain};
use ossc_config::Config;
use ossc_fetch::Fetcher;
use ossc_modeldir::{EvictOutcome, File, ModelFiles};
use ossc_status::EvictRequest;
use ossc_sys::open_watch::OpenWatch;
use ossc_telemetry::metrics::{self, EvictionCause};

/// When a file was last used.
#[derive(Debug, Clone, Copy)]
struct FileUse {
    /// When the file became complete, or was last seen in use.
    last_used: Instant,
    /// Whether an eviction was attempted since `last_used`. A failed attempt counts too, so that it is not repeated in
    /// every scan. Scans skip such a file until its next use.
    is_evicted: bool,
}

/// A file to evict.
#[derive(Debug)]
struct EvictionTask {
    file: Arc<File>,
    cause: EvictionCause,
    /// The request of an operator, if there is one.
    request: Option<EvictRequest>,
}

/// The result of a job, which is a scan of all files or the eviction of one file.
#[derive(Debug)]
pub(super) enum JobResult {
    Scanned {
        /// The total number of bytes that the model's files occupy in memory.
        memory_bytes: u64,
        /// The indexes of the files that are open or mapped.
        in_use: Vec<usize>,
        /// The index of each file to evict, and the reason.
        selected: Vec<(usize, EvictionCause)>,
    },
    Evicted(Result<EvictOutcome, ossc_modeldir::Error>),
}

/// Evicts the files of one load.
#[derive(Debug)]
pub(super) struct Evictor {
    limits: ossc_config::EvictionLimits,
    /// Whether no request may fetch the bytes of an evicted file again.
    is_offline: bool,
    model: Arc<ModelFiles>,
    /// Reports which files were opened (inotify), so that a short use between two scans is noticed.
    open_watch: Option<OpenWatch>,
    /// The last use of each file, by the file's index.
    file_uses: Vec<FileUse>,
    queue: VecDeque<EvictionTask>,
    /// The file that is being evicted; `None` during a scan.
    current: Option<EvictionTask>,
    /// The scan or eviction that is running on another thread.
    job: Option<JoinHandle<JobResult>>,
    metrics: metrics::EvictionMetrics,
}

impl Evictor {
    /// Starts to watch when files are opened, if there is an idle timeout or a memory budget.
    pub(super) fn start(config: &Config, model: &Arc<ModelFiles>) -> Self {
        let limits = config.agent.eviction;
        let open_watch = if limits.is_limited() { watch_opens(model) } else { None };
        let file_use = FileUse { last_used: Instant::now(), is_evicted: false };
        Self {
            limits,
            is_offline: config.offline,
            model: Arc::clone(model),
            open_watch,
            file_uses: vec![file_use; model.files().len()],
            queue: VecDeque::new(),
            current: None,
            job: None,
            metrics: metrics::EvictionMetrics::default(),
        }
    }

    /// The metrics of the evictions.
    pub(super) fn metrics(&self) -> metrics::EvictionMetrics {
        self.metrics.clone()
    }

    /// Starts the idle time of a file that became complete.
    pub(super) fn on_file_complete(&mut self, id: FileId) {
        self.mark_used(id.index());
    }

    fn mark_used(&mut self, index: usize) {
        if let Some(file_use) = self.file_uses.get_mut(index) {
            *file_use = FileUse { last_used: Instant::now(), is_evicted: false };
        }
    }

    /// Whether a job is evicting this file.
    pub(super) fn is_evicting(&self, id: FileId) -> bool {
        self.current.as_ref().is_some_and(|task| task.file.id() == id)
    }

    /// Queues an eviction that an operator requests.
    pub(super) fn request(&mut self, request: EvictRequest) {
        if let Some(file) = self.model.file(request.file).cloned() {
            self.queue.push_back(EvictionTask {
                file,
                cause: EvictionCause::Requested,
                request: Some(request),
            });
        }
    }

    /// Starts a scan for files to evict, unless a job is running or files are queued. Call this every few seconds.
    pub(super) fn start_scan(&mut self) {
        if !self.limits.is_limited() || self.job.is_some() || !self.queue.is_empty() {
            return;
        }

        if let Some(open_watch) = &self.open_watch {
            for index in open_watch.drain() {
                self.mark_used(index);
            }
        }

        let model = Arc::clone(&self.model);
        let file_uses = self.file_uses.clone();
        let limits = self.limits;
        self.job = Some(tokio::task::spawn_blocking(move || scan(&model, &file_uses, limits)));
    }

    /// Waits for the result of the current job, or forever if there is none. Cancel safe.
    pub(super) async fn job_result(&mut self) -> JobResult {
        let Some(job) = &mut self.job else { return std::future::pending().await };
        let result = job.await;
        self.job = None;
        result.unwrap_or_else(|error| {
            log_failed_job(&error);
            // The job has panicked or was cancelled. Report that nothing was evicted, even if the job was a scan:
            // `on_job_result` ignores this result when no eviction is in progress.
            JobResult::Evicted(Ok(EvictOutcome::NotEvictable))
        })
    }

    /// Handles the result of a job.
    ///
    /// Returns the file if its data should have been removed but is still there. The caller then treats that file like
    /// a newly completed one, and moves it to its destination.
    pub(super) fn on_job_result(
        &mut self,
        result: JobResult,
        protection: Option<&ReaderProtection>,
        fetcher: &Fetcher,
    ) -> Option<Arc<File>> {
        match result {
            JobResult::Scanned { memory_bytes, in_use, selected } => {
                self.metrics.set_memory(memory_bytes);
                for index in in_use {
                    self.mark_used(index);
                }
                for (index, cause) in selected {
                    if let Some(file) = self.model.files().get(index).cloned() {
                        self.queue.push_back(EvictionTask { file, cause, request: None });
                    }
                }
                None
            }
            JobResult::Evicted(outcome) => {
                let task = self.current.take()?;
                let has_kept_data = task.is_data_removed() && task.file.is_complete();
                let kept = has_kept_data.then(|| Arc::clone(&task.file));

                // Undo the preparations of `start_next`. If the data is still there, readers need not be blocked.
                if task.is_data_removed() {
                    if let Some(protection) = protection
                        && task.file.is_complete()
                    {
                        protection.release(&task.file);
                    }
                    fetcher.resume_file(task.file.id());
                }

                self.report(task, outcome.map_err(Error::from));
                kept
            }
        }
    }

    /// Starts the next eviction, unless a job is running. `protect` makes the gate and the keeper block the file's
    /// readers.
    pub(super) fn start_next(
        &mut self,
        fetcher: &Fetcher,
        mut protect: impl FnMut(&Arc<File>) -> Result<(), Error>,
    ) {
        while self.job.is_none()
            && let Some(task) = self.queue.pop_front()
        {
            let file = Arc::clone(&task.file);
            let is_in_use = file.is_in_use();
            // An adopted file is the user's. Offline, or if a file was unpacked from an image layer, no request
            // could fetch its bytes again.
            let is_irreplaceable = file.is_adopted() || self.is_offline || file.object().is_unpacked();
            let would_lose_data = task.is_data_removed() && is_irreplaceable;
            // If the file cannot be evicted, this is the outcome to report. `None` means that the eviction proceeds.
            let outcome_if_skipped = if would_lose_data || !file.is_complete() {
                Some(Ok(EvictOutcome::NotEvictable))
            } else {
                match is_in_use {
                    Ok(false) => None,
                    Ok(true) => Some(Ok(EvictOutcome::InUse)),
                    Err(error) => Some(Err(error.into())),
                }
            };
            if let Some(outcome) = outcome_if_skipped {
                self.report(task, outcome);
                continue;
            }

            let is_data_removed = task.is_data_removed();
            if is_data_removed {
                // Fetch no block of the file while it is emptied. Its readers wait until `resume_file`.
                fetcher.suspend_file(file.id());
                if let Err(error) = protect(&file) {
                    fetcher.resume_file(file.id());
                    self.report(task, Err(error));
                    continue;
                }
            }

            let evict = move || if is_data_removed { file.evict() } else { file.drop_page_cache() };
            self.job = Some(tokio::task::spawn_blocking(move || JobResult::Evicted(evict())));
            self.current = Some(task);
        }
    }

    /// Clears the queue and waits for the current job. Call this before files are hidden, and before the gate stops.
    pub(super) async fn finish(&mut self) {
        self.queue.clear();
        if let Some(job) = self.job.take()
            && let Err(error) = job.await
        {
            log_failed_job(&error);
        }
    }

    /// Logs and records the outcome of an eviction, and answers the operator who requested it, if there is one.
    fn report(&mut self, task: EvictionTask, outcome: Result<EvictOutcome, Error>) {
        let EvictionTask { file, cause, request } = task;
        let name = file.name();
        let index = file.id().index();

        match &outcome {
            Ok(EvictOutcome::Freed(freed)) => {
                tracing::info!(
                    event = "file_evicted",
                    file = name,
                    %cause,
                    emptied = !file.is_complete(),
                    freed = %ByteSize(*freed),
                    "file evicted"
                );
                self.metrics.on_evicted(cause, *freed);
            }
            Ok(EvictOutcome::InUse) => self.mark_used(index),
            Ok(EvictOutcome::NotEvictable) => {}
            Err(error) => {
                let error = error_chain(error);
                tracing::warn!(
                    event = "eviction_failed",
                    file = name,
                    %cause,
                    error,
                    "cannot evict the file; it keeps its memory and disk space until a later eviction succeeds"
                );
            }
        }

        if let Some(file_use) = self.file_uses.get_mut(index) {
            file_use.is_evicted = matches!(outcome, Ok(EvictOutcome::Freed(_)) | Err(_));
        }

        if let Some(request) = request {
            // An error is harmless: the client may have disconnected.
            request.reply.send(outcome.map_err(|error| error_chain(&error))).ok();
        }
    }
}

impl EvictionTask {
    /// Whether this task is meant to remove the data from the file, and not only from the page cache.
    fn is_data_removed(&self) -> bool {
        self.cause == EvictionCause::Requested || !self.file.is_on_disk()
    }
}

fn log_failed_job(error: &JoinError) {
    tracing::error!(
        event = "eviction_failed",
        %error,
        "the eviction task failed; the files may keep their memory and disk space"
    );
}

/// Starts to watch for opens of the model's files. Logs a warning and returns `None` if that fails.
fn watch_opens(model: &ModelFiles) -> Option<OpenWatch> {
    let watch = || -> std::io::Result<OpenWatch> {
        let mut open_watch = OpenWatch::new()?;
        for file in model.files() {
            open_watch.add(file.fd(), file.id().index())?;
        }
        Ok(open_watch)
    };

    match watch() {
        Ok(open_watch) => Some(open_watch),
        Err(error) => {
            tracing::warn!(
                event = "open_watch_failed",
                %error,
                "cannot watch which files are opened, so a file that was read only briefly may be evicted as \
                 unused; hint: raise fs.inotify.max_user_watches"
            );
            None
        }
    }
}

/// Measures the memory that the files occupy, finds the files in use, and selects the files to evict.
fn scan(model: &ModelFiles, file_uses: &[FileUse], limits: ossc_config::EvictionLimits) -> JobResult {
    let now = Instant::now();
    let mut memory_bytes = 0;
    let mut in_use = Vec::new();
    let mut idle = Vec::new();

    for (index, (file, file_use)) in model.files().iter().zip(file_uses).enumerate() {
        // If the kernel does not report the resident bytes, the whole file counts until it is evicted.
        let estimate = if file_use.is_evicted { 0 } else { file.size() };
        let bytes = file.resident_bytes().unwrap_or(estimate);
        memory_bytes += bytes;

        if !file.is_complete() || file_use.is_evicted || bytes == 0 {
            continue;
        }

        // If the kernel cannot tell whether the file is in use, the eviction fails later and logs the error.
        if matches!(file.is_in_use(), Ok(true)) {
            in_use.push(index);
        } else {
            idle.push(IdleFile {
                index,
                idle_time: now.saturating_duration_since(file_use.last_used),
                memory_bytes: bytes,
            });
        }
    }

    JobResult::Scanned { memory_bytes, in_use, selected: select_files(idle, memory_bytes, limits) }
}

/// A complete file that no process has open.
#[derive(Debug, Clone, Copy)]
struct IdleFile {
    index: usize,
    /// Time since the last use.
    idle_time: Duration,
    memory_bytes: u64,
}

/// Selects the files that are idle for longer than the limit. Then selects further files, longest idle first, until
/// `memory_bytes` is within the budget.
fn select_files(
    mut files: Vec<IdleFile>,
    mut memory_bytes: u64,
    limits: ossc_config::EvictionLimits,
) -> Vec<(usize, EvictionCause)> {
    files.sort_by_key(|file| (std::cmp::Reverse(file.idle_time), file.index));

    let mut selected = Vec::new();
    for file in files {
        let cause = if limits.idle_timeout.is_some_and(|timeout| file.idle_time >= timeout) {
            EvictionCause::Expired
        } else if limits.memory_budget.is_some_and(|budget| memory_bytes > budget) {
            EvictionCause::Budget
        } else {
            break;
        };

        memory_bytes = memory_bytes.saturating_sub(file.memory_bytes);
        selected.push((file.index, cause));
    }
    selected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evictor_selects_longest_idle_files_until_within_budget() {
        let files = || {
            let idle = |(index, seconds)| IdleFile {
                index,
                idle_time: Duration::from_secs(seconds),
                memory_bytes: 10,
            };
            [(0, 5), (1, 50), (2, 7), (3, 50)].map(idle).to_vec()
        };
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        for (expire, budget, chosen) in [
            (None, None, vec![]),
            (seconds(50), None, vec![(1, EvictionCause::Expired), (3, EvictionCause::Expired)]),
            (seconds(51), None, vec![]),
            // Files in use take 20 of the 60 bytes.
            (None, Some(60), vec![]),
            (None, Some(59), vec![(1, EvictionCause::Budget)]),
            (None, Some(41), vec![(1, EvictionCause::Budget), (3, EvictionCause::Budget)]),
            (
                seconds(50),
                Some(35),
                vec![(1, EvictionCause::Expired), (3, EvictionCause::Expired), (2, EvictionCause::Budget)],
            ),
            (
                None,
                Some(0),
                vec![
                    (1, EvictionCause::Budget),
                    (3, EvictionCause::Budget),
                    (2, EvictionCause::Budget),
                    (0, EvictionCause::Budget),
                ],
            ),
        ] {
            assert_eq!(
                select_files(
                    files(),
                    60,
                    ossc_config::EvictionLimits { idle_timeout: expire, memory_budget: budget }
                ),
                chosen,
                "{expire:?} {budget:?}"
            );
        }
    }
}
