//! Tracks the incomplete files of a load, and the reasons why some cannot be loaded.
//!
//! A load's [fetcher](ossc_fetch) downloads the blocks, and sends an event when a file is complete, is refused by the
//! source, or fails. The modules `agent` and `download` pass these events in.
//!
//! A plain download ends with an error when all remaining files are refused or have failed. The long-running agent
//! keeps going instead, and retries such files periodically.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::{Error, Result};
use ossc_base::{ByteSize, FileId};
use ossc_fetch::{Event, Fetcher, Progress};
use ossc_formats::is_essential;
use ossc_modeldir::{File, ModelFiles};
use ossc_spec::LoadSpec;

/// How long a load waits while no byte arrives.
#[derive(Debug, Clone, Copy)]
pub struct IdleTimeouts {
    /// The timeout while the host refuses connections, and no file is partly fetched.
    refused: Duration,
    /// The timeout while the host refuses connections, and a file is partly fetched.
    refused_within_file: Duration,
    /// The timeout while the host is silent, and no file is partly fetched. Giving up then loses no downloaded bytes.
    silent: Duration,
    /// The timeout while the host is silent, and a file is partly fetched.
    pub within_file: Duration,
}

impl IdleTimeouts {
    /// The same timeout in every case.
    #[must_use]
    pub const fn all(timeout: Duration) -> Self {
        Self { refused: timeout, refused_within_file: timeout, silent: timeout, within_file: timeout }
    }

    /// Returns the timeouts for a program that has its own hub client, such as `huggingface_hub`.
    ///
    /// That client takes over if the load gives up, and it may have a network route to the hub that this process lacks.
    /// So the load gives up soon if no file is partly fetched.
    ///
    /// In the middle of a file, the load is more patient, because the client would fetch that file again from its
    /// start. On a silent link the load waits 120 s, about twice as long as the client would. (The client retries 5
    /// times with pauses of 1 s, and each attempt waits 10 s: see `http_get` in its `file_download.py`.) If the server
    /// refuses connections, as it does during a restart, the load waits 30 s.
    ///
    /// The flag `--reader-timeout` replaces all these timeouts, through `spec.client_timeout`.
    #[must_use]
    pub fn for_client(spec: &LoadSpec) -> Self {
        if let Some(timeout) = spec.client_timeout {
            return Self::all(timeout);
        }

        // A reader timeout that was configured without the flag can only shorten the defaults.
        let max_timeout = spec.fetch.reader_timeout.unwrap_or(Duration::MAX);
        let seconds = |count| Duration::from_secs(count).min(max_timeout);
        Self {
            refused: seconds(5),
            refused_within_file: seconds(30),
            silent: seconds(20),
            within_file: seconds(120),
        }
    }
}

/// The files of a load that have not yet been reported as complete.
#[derive(Debug)]
pub struct PendingFiles {
    model: Arc<ModelFiles>,
    incomplete: BTreeSet<FileId>,
    /// Files that the object store refuses or that failed, with the reason.
    refused: BTreeMap<FileId, String>,
    /// The fetcher's progress counter at the last check.
    last_steps: u64,
    /// When a check last found that the progress counter had changed.
    last_activity: Instant,
}

impl PendingFiles {
    /// Collects the incomplete files.
    ///
    /// Call this before the fetcher starts. If an earlier run downloaded all blocks of a file, the fetcher completes
    /// that file immediately, and the file would not count as pending.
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
            // No real counter has this value, so the first check sees a change and starts the timeout. The setup before
            // that check may be slow, and must not count as idle time.
            last_steps: u64::MAX,
            last_activity: Instant::now(),
        }
    }

    /// The number of pending files.
    pub fn count(&self) -> usize {
        self.incomplete.len()
    }

    /// Returns the files that are not pending. The caller need not wait for an event about them.
    pub fn others(&self) -> impl Iterator<Item = &Arc<File>> {
        self.model.files().iter().filter(|file| !self.incomplete.contains(&file.id()))
    }

    /// Records an event of the fetcher. If the event completes a file, returns that file.
    ///
    /// A file can become complete more than once, because its contents may be evicted (freed) and then downloaded
    /// again.
    pub fn on_event(&mut self, event: Event) -> Option<Arc<File>> {
        match event {
            Event::Complete(id) => {
                self.incomplete.remove(&id);
                self.refused.remove(&id);
                let file = self.model.file(id)?;
                let name = file.name();
                let bytes = ByteSize(file.size());
                tracing::info!(event = "file_completed", file = %name, %bytes, "file complete");
                Some(Arc::clone(file))
            }
            Event::Refused(id, why) => {
                self.refused.insert(id, why);
                None
            }
            Event::Failed(id, failure) => {
                self.refused.insert(id, failure.error_chain());
                None
            }
        }
    }

    /// Marks all pending files as refused if the fetcher has made no progress for too long. Call this several times a
    /// second.
    pub fn give_up_if_idle(&mut self, fetcher: &Fetcher, timeouts: IdleTimeouts) {
        let (steps, failure) = fetcher.activity();
        if steps != self.last_steps {
            self.last_steps = steps;
            self.last_activity = Instant::now();
            return;
        }

        // Whether the host has refused a connection since the last progress.
        let is_refused = failure.refused_at.is_some_and(|time| time > self.last_activity);
        let timeout = match (is_refused, self.is_within_file(fetcher)) {
            (true, false) => timeouts.refused,
            (true, true) => timeouts.refused_within_file,
            (false, false) => timeouts.silent,
            (false, true) => timeouts.within_file,
        };
        if self.last_activity.elapsed() >= timeout {
            let seconds = timeout.as_secs();
            let cause = failure.cause;
            let why = format!("no data received for {seconds} s (--reader-timeout): {cause}");
            for file in &self.incomplete {
                self.refused.entry(*file).or_insert_with(|| why.clone());
            }
        }
    }

    /// Whether bytes of an incomplete file have arrived. Bytes in flight count too, because on a slow link no block may
    /// be finished yet.
    fn is_within_file(&self, fetcher: &Fetcher) -> bool {
        let Progress { bytes_ready, bytes_in_flight, .. } = fetcher.progress();
        let complete = self.model.files().iter().filter(|file| file.is_complete());
        let complete_bytes: u64 = complete.map(|file| file.size()).sum();
        // Any downloaded bytes beyond those of the complete files must belong to an incomplete file.
        bytes_ready > complete_bytes || bytes_in_flight > 0
    }

    /// Calls [`Self::give_up_if_idle`], and checks that the load can continue.
    ///
    /// # Errors
    /// If a write has failed, or the load has given up on all pending files.
    pub fn check(&mut self, fetcher: &Fetcher, timeouts: IdleTimeouts) -> Result<()> {
        if let Some(source) = fetcher.write_error() {
            return Err(ossc_modeldir::Error::io("write to", self.model.model_dir())(source).into());
        }
        self.give_up_if_idle(fetcher, timeouts);
        match self.completion_error() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    fn name(&self, file: FileId) -> Option<String> {
        self.model.file(file).map(|file| file.name().clone())
    }

    /// The names of the files that are refused or have failed, each with the reason.
    pub fn refused(&self) -> impl Iterator<Item = (String, String)> {
        self.refused.iter().filter_map(|(file, why)| Some((self.name(*file)?, why.clone())))
    }

    /// Returns the error that ends the load if every pending file has been refused. `None` if no file is pending.
    pub fn completion_error(&self) -> Option<Error> {
        let Self { model, incomplete, refused, .. } = self;
        let are_all_refused = incomplete.iter().all(|file| refused.contains_key(file));
        if !are_all_refused {
            return None;
        }

        // Report only the first file's reason, because the files usually fail for the same reason.
        let reason = refused.get(incomplete.first()?)?;
        let names: Vec<_> = incomplete.iter().filter_map(|file| self.name(*file)).collect();
        let files = ossc_origin::summarize_names(&names, names.len());

        // Suggest `--exclude` only if the model works without these files: none is weights, an index or a
        // configuration.
        let mut missing = incomplete.iter().filter_map(|file| model.file(*file));
        let advice = if missing.any(|file| is_essential(file.name(), file.size())) {
            "fix the cause if it persists, and start again"
        } else {
            "fix the cause or skip them with --exclude, and start again"
        };
        Some(Error::Missing {
            advice,
            missing: incomplete.len(),
            all: model.files().len(),
            files: format!("{files}: {reason}"),
        })
    }
}
