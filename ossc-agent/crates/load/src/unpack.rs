//! Unpacks the layers of an OCI (container) image into the model's files.
//!
//! A layer is an archive in a registry. Unlike an ordinary file, it cannot be read at arbitrary offsets. So the layers
//! are unpacked first, before the model's other files are created.
//!
//! A fetcher downloads each layer block by block (see `stream`). One thread hashes the blocks, and another decodes them
//! and writes the files (see `archive`). The layer itself is never stored. Its files become valid only once its digest
//! matches (`ossc_modeldir::UnpackedFiles`). The layer's index is kept for later loads.

mod archive;
mod stream;

use std::collections::{BTreeMap, HashSet};
use std::ops::ControlFlow;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream as streams};

use self::archive::Fault;
pub use self::stream::LayerStreams;
use self::stream::MAX_PARALLEL_LAYERS;
use crate::error::{Error, Result};
use crate::listing::{Listing, Preconnect, list_source};
use crate::recorded;
use crate::runtime::{TICK, on_thread};
use ossc_base::text::escape_control;
use ossc_base::{ByteSize, Object, total_size};
use ossc_fetch::{Fetcher, LoadProgress};
use ossc_modeldir::{File, Gating, UnpackedFiles, compare_read_only, layer_index, listed_version};
use ossc_origin::{Client, PackedLayer};
use ossc_spec::{LoadSpec, WaitMode};

/// How often to fetch a layer whose bytes are wrong. The same failure twice in a row ends the tries early.
const TRIES: u32 = 3;

/// Receives the progress of unpacking, for example to display it. Pass `()` to ignore the progress.
pub trait UnpackMonitor {
    /// Called once the fetch threads run. A load may unpack several times, with different layers each time.
    fn unpacking_started(&mut self, _layers: &LayerStreams) {}

    /// Called several times a second. Returning `Break` ends the load with [`Error::Cancelled`].
    fn unpacking_progressed(&mut self, _progress: &LoadProgress) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }

    /// Called when fetching these layers stops. The monitor may keep its references to the layers until the model's
    /// files are created.
    fn unpacking_ended(&mut self) {}
}

impl UnpackMonitor for () {}

/// A layer to unpack.
#[derive(Debug)]
struct Job {
    layer: PackedLayer,
    /// The ETags of the files to keep.
    ///
    /// `None` means that the layer's contents are not known yet. The user's `--include` and `--exclude` patterns then
    /// select the files.
    wanted: Option<HashSet<String>>,
}

/// Unpacks the layers of one load into a model directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Unpacker<'a> {
    /// The settings of the load.
    pub(crate) spec: &'a LoadSpec,
    /// The client that made the listing.
    pub(crate) client: &'a Client,
    /// The directory that receives the files.
    pub(crate) model_dir: &'a Path,
    /// Whether incomplete files will be visible to programs, whose reads of missing bytes are then blocked.
    pub(crate) gating: Gating,
}

impl Unpacker<'_> {
    /// Returns the listing with each layer replaced by its files. Unpacks the layers whose files the directory lacks.
    ///
    /// # Errors
    /// If a layer cannot be fetched, is no valid archive, or does not fit. Verified layers are kept for the next load.
    pub(crate) async fn expand(
        self,
        mut listing: Listing,
        monitor: &mut dyn UnpackMonitor,
    ) -> Result<Listing> {
        let list = || Box::pin(list_source(self.spec, self.client, Preconnect::None));
        let layered_version = listing.layered_version.take();
        // The place for unpacked files. `self.lock` opens it when a step first has to write.
        let mut files = None;
        let mut fetched_bytes = 0;

        // Another directory with an earlier version of the model may already have unpacked some of the layers. Take
        // over only the index of each such layer, with an empty list of files. The files are copied from that directory
        // later.
        let layers = listing
            .objects
            .iter()
            .filter(|object| object.is_layer())
            .filter_map(|object| self.client.layer_of(object));
        for layer in layers {
            if let Some(index) = self.spec.other_copies.iter().find_map(|other| layer_index(other, &layer.id))
            {
                self.lock(&mut files).await?.keep_layer(&layer.id, &index, Vec::new())?;
            }
        }
        // `files` is open only if an index was taken over. List again, because the client then lists the files of that
        // layer in place of the layer.
        if files.is_some() {
            listing = list().await?;
        }

        // Make two rounds, because the contents of one layer can show that the other layers of the image must be
        // unpacked too.
        for _ in 0..2 {
            let layers = listing
                .objects
                .iter()
                .filter(|object| object.is_layer())
                .filter_map(|object| self.client.layer_of(object));
            let jobs: BTreeMap<_, _> =
                layers.map(|layer| (layer.id.clone(), Job { layer, wanted: None })).collect();
            if !jobs.is_empty() {
                fetched_bytes += self.unpack(self.lock(&mut files).await?, jobs, monitor).await?;
                listing = list().await?;
            }
        }

        // A layer's index may be known although some of its files are missing. Unpack such layers again, and keep only
        // the missing files.
        let missing = self.missing_files(&listing).await?;
        if !missing.is_empty() {
            let files = self.lock(&mut files).await?;
            let mut jobs = BTreeMap::new();
            for object in missing.iter().filter(|object| !files.has(&object.etag)) {
                let Some(layer) = self.client.layer_of(object) else { continue };
                let job = jobs.entry(layer.id.clone()).or_insert(Job { layer, wanted: None });
                // `wanted` changes from `None` to a set at the layer's first missing file.
                job.wanted.get_or_insert_default().insert(object.etag.as_str().to_owned());
            }
            fetched_bytes += self.unpack(files, jobs, monitor).await?;
        }

        // The user may have pinned a version, which was computed from the listing of the layers. The listing now names
        // their files instead, and so yields another version. Record that these files are the pinned version.
        if let Some(version) = layered_version
            && self.spec.version.is_some()
            && listed_version(self.model_dir, &listing.objects) != version
        {
            self.lock(&mut files).await?.record_version(&listing.objects, &version)?;
        }
        Ok(Listing { layer_bytes: fetched_bytes, ..listing })
    }

    /// Returns `files`, after opening them and locking the directory if this is the first call.
    ///
    /// The lock is taken this late because a complete model needs no lock, and its directory may be read-only.
    async fn lock(self, files: &mut Option<Arc<UnpackedFiles>>) -> Result<Arc<UnpackedFiles>> {
        if let Some(files) = files {
            return Ok(Arc::clone(files));
        }

        let model_dir = self.model_dir.to_owned();
        let gating = self.gating;
        let opened = on_thread(move || UnpackedFiles::open(&model_dir, gating)).await??;
        Ok(Arc::clone(files.insert(Arc::new(opened))))
    }

    /// The files of layers that are neither in the model directory nor in another copy.
    ///
    /// This function may have to read files. If a file was not flushed to the disk before a reboot, it counts as
    /// present only if its contents match its checksum.
    async fn missing_files(self, listing: &Listing) -> Result<Vec<Object>> {
        let objects: Vec<_> = listing
            .objects
            .iter()
            .filter(|object| object.is_unpacked() && object.size > 0)
            .cloned()
            .collect();
        let model_dir = self.model_dir.to_owned();
        let others = self.spec.other_copies.clone();

        on_thread(move || {
            // If the directory's records cannot be read, all files count as missing.
            let mut missing = recorded::missing_files(&model_dir, objects.clone()).unwrap_or(objects);
            for other in &others {
                // If the records of the other copy name some of the missing files, verify these files there.
                // `compare_read_only` returns `Some` only if all of them are intact.
                let recorded = ossc_modeldir::complete_etags(other).unwrap_or_default();
                let (in_other_copy, rest): (Vec<_>, _) =
                    missing.iter().cloned().partition(|object| recorded.contains(object.etag.as_str()));
                if compare_read_only(other, &in_other_copy).is_some() {
                    missing = rest;
                }
            }
            // The remaining files may be intact in the model directory after all, although its records do not prove
            // that.
            if compare_read_only(&model_dir, &missing).is_some() { Vec::new() } else { missing }
        })
        .await
    }

    /// Unpacks the layers of these jobs, and returns the number of fetched bytes. Dropping the future ends the threads.
    async fn unpack(
        self,
        files: Arc<UnpackedFiles>,
        jobs: BTreeMap<String, Job>,
        monitor: &mut dyn UnpackMonitor,
    ) -> Result<u64> {
        let mut jobs: Vec<_> = jobs.into_values().collect();
        if jobs.is_empty() {
            return Ok(0);
        }

        // Start with the largest layer.
        jobs.sort_by_key(|job| std::cmp::Reverse(job.layer.object.size));
        let objects: Vec<_> = jobs.iter().map(|job| job.layer.object.clone()).collect();
        self.announce(total_size(&objects));

        let layers = Arc::new(LayerStreams::start(self.spec, self.client, &files, objects)?);
        let fetcher = &layers.fetcher;
        let _abort_on_drop = AbortOnDrop(fetcher);
        monitor.unpacking_started(&layers);

        // `layers.model` has one file for each job, in the same order. That file delivers the bytes of the job's layer.
        let start = |(job, layer): (Job, &Arc<File>)| {
            let layer = Arc::clone(layer);
            let layers = Arc::clone(&layers);
            let files = Arc::clone(&files);
            let client = self.client.clone();
            on_thread(move || unpack_layer(&job, &layer, &layers, &files, &client))
        };
        let jobs = streams::iter(jobs.into_iter().zip(layers.model.files()));
        let mut results = pin!(jobs.map(start).buffer_unordered(MAX_PARALLEL_LAYERS));

        let mut tick = tokio::time::interval(TICK);
        let mut failure = None;
        loop {
            // Wait until a layer is done, or until it is time to report progress. Either event may yield an error.
            let error = tokio::select! {
                result = results.next() => match result {
                    // The outer `Result` is that of the thread, and the inner one is that of the layer.
                    Some(result) => result.flatten().err(),
                    None => break,
                },
                _ = tick.tick(), if failure.is_none() => {
                    // Report no blocked readers. Only the decoder threads wait for these bytes, and they are not
                    // readers of the model.
                    let progress = LoadProgress { held: 0, ..fetcher.load_progress() };
                    monitor.unpacking_progressed(&progress).is_break().then_some(Error::Cancelled)
                }
            };
            // Do not return at the first error. Abort the fetcher, and keep looping until the other threads have ended
            // and removed their files.
            if let Some(error) = error {
                failure.get_or_insert(error);
                fetcher.abort();
            }
        }

        monitor.unpacking_ended();
        match failure {
            Some(error) => Err(error),
            None => Ok(fetcher.load_progress().fetched),
        }
    }

    fn announce(self, bytes: u64) {
        let url = self.spec.urls();
        let bytes = ByteSize(bytes);
        if self.spec.wait_mode == WaitMode::User {
            tracing::info!(event = "layers_unpacking", "downloading and unpacking {bytes} of {url}");
        } else {
            tracing::warn!(
                event = "layers_unpacking",
                "downloading and unpacking {bytes} of {url} before programs can read the model; \
                 hint: to let programs start at once, push the files one by one, with `oras push \
                 HOST/NAME:TAG FILE...` or modctl, to a registry whose storage uses TLS"
            );
        }
    }
}

/// Aborts the fetcher on drop, which makes the reads of the decoder threads fail.
///
/// Merely dropping a reference would not stop the fetcher, because the decoders and the monitor also refer to it.
struct AbortOnDrop<'a>(&'a Fetcher);

impl Drop for AbortOnDrop<'_> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Unpacks one layer from its `stream`.
///
/// The bytes may have been corrupted in transit, so an invalid layer is fetched again. The function gives up when the
/// same fault occurs twice in a row, or after [`TRIES`] tries.
fn unpack_layer(
    job: &Job,
    stream: &File,
    layers: &LayerStreams,
    files: &UnpackedFiles,
    client: &Client,
) -> Result<()> {
    let layer = &job.layer;
    let mut last_reason = String::new();
    let is_wanted = |name: &str, etag: &str| match &job.wanted {
        Some(wanted) => wanted.contains(etag),
        // A layer without a folder is a single file, which is always wanted. The patterns select among the files of an
        // archive.
        None => layer.folder.is_none() || client.admits(layer, name),
    };

    for _ in 0..TRIES {
        let (matches_digest, unpacked) =
            layers.read(stream, |bytes| archive::unpack(bytes, layer, files, &is_wanted))?;
        let reason = match unpacked {
            Err(Fault::Local(error)) => return Err(error.into()),
            Err(Fault::Invalid(reason)) => reason,
            Ok(_) if !matches_digest => "its bytes do not match its SHA-256".to_owned(),
            Ok((entries, unpacked)) => {
                let index = serde_json::to_vec(&entries).unwrap_or_default();
                files.keep_layer(&layer.id, &index, unpacked)?;
                // The digest has matched, so mark the layer's download as complete.
                stream.end_stream();
                return Ok(());
            }
        };

        if reason == last_reason {
            break;
        }
        tracing::warn!(
            event = "layer_invalid",
            layer = layer.object.name,
            reason,
            "fetching the layer again"
        );
        last_reason = reason;
    }

    let reason = format!("{} cannot be unpacked: {}", layer.object.name, escape_control(&last_reason));
    Err(Error::Origin(ossc_origin::Error::Listing { target: layers.url.clone(), reason }))
}
