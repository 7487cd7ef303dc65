//! Creates the files of a model, and starts the threads that download their bytes.
//!
//! A load first lists the objects in the model's source. This module performs the next two steps:
//!
//! 1. `lay_out` creates a file for each object, or resumes the file that an earlier load left. New files stay hidden in
//!    the subdirectory `.ossc` until the caller makes them visible.
//! 2. `Layout::start` starts the downloads, and the exchange of blocks with peers.
//!
//! The destination is either a plain directory or a hub's cache, such as `~/.cache/huggingface/hub`.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{MissedTickBehavior, interval};

use crate::destination::Destination;
use crate::error::{Error, Result};
use crate::handle::Load;
use crate::listing::{Listing, locations};
use crate::medium::Medium;
use crate::pending_files::PendingFiles;
use crate::placement::Placement;
use crate::runtime::{TICK, on_thread};
use crate::shards;
use crate::trace::LoadTrace;
use crate::{bottlenecks, disk_copy, peer_bridge, update};
use ossc_base::{BlockSize, ByteSize, Object, error_chain, millis};
use ossc_fetch::Fetcher;
use ossc_hub_cache::HubFiles;
use ossc_modeldir::{
    DirectoryRole, Gating, Marker, ModelFiles, ObjectsFrom, OpenReport, OtherFile, StartOptions,
};
use ossc_origin::{Client, Observers};
use ossc_peer::Peers;
use ossc_spec::LoadSpec;
use ossc_sys::file::modes;

/// The descriptors that a load needs in addition to those of its files: for sockets, the fanotify events of blocked
/// readers, eBPF programs and the log.
const DESCRIPTORS_BESIDES_FILES: u64 = 512;

/// Creates or resumes the files, on a separate thread.
///
/// This may have to read and compare all existing files, which can take long. Meanwhile, the calling thread must stay
/// free, so that it can ask systemd to extend the start timeout.
///
/// `cold_files` names complete files that are to be loaded into memory although they are already on the disk.
pub(crate) async fn lay_out(
    spec: &LoadSpec,
    destination: &Destination,
    mut listing: Listing,
    options: StartOptions,
    cold_files: &HashSet<String>,
    started: Instant,
) -> Result<Layout> {
    // The layers (archives) of a container image have been unpacked by now. An index of each layer lets the listing
    // name the files instead of the layer. So a remaining layer means that its index is unreadable.
    if listing.has_layers() {
        let reason = "the indexes of its unpacked layers cannot be read from the model directory".to_owned();
        return Err(ossc_origin::Error::Listing { target: spec.urls(), reason }.into());
    }

    let limit = ossc_sys::process::raise_nofile_limit()
        .map_err(ossc_sys::Error::context("raise the open file limit"))?;
    let required = required_descriptors(&listing.objects, spec.files.block_size);
    let has_descriptors = required <= limit;

    // A load into memory needs one more descriptor for each file, for the file's counterpart in memory. If the limit is
    // too low for that, load to the disk instead.
    let required_in_memory = required + listing.objects.len() as u64;
    let in_memory = options.in_memory && required_in_memory <= limit;

    // A gated load blocks the readers of incomplete files with fanotify, and needs an open descriptor for each file.
    // Any other load can close and reopen files.
    if !has_descriptors && options.gating == Gating::Gated {
        return Err(Error::TooManyFiles { files: listing.objects.len(), limit });
    }
    let descriptor_budget = if has_descriptors {
        // All files can stay open, so no budget is needed.
        None
    } else {
        // The budget is the number of files that may be open at once. Divide by two, because a file may need a second
        // descriptor for its journal, which records the blocks that have been downloaded.
        usize::try_from(limit.saturating_sub(DESCRIPTORS_BESIDES_FILES) / 2).ok()
    };

    let options = match destination.open()? {
        None => options,
        // `open` returns a directory only for a hub's cache. Files are downloaded in this staging directory, and move
        // into the cache when they are complete.
        Some(staging_dir) => StartOptions {
            directory: Some(staging_dir),
            role: DirectoryRole::Staging,
            keep_edited: true,
            ..options
        },
    };
    if !listing.excluded.is_empty() {
        // Excluded files normally stay on the disk as they are. The exception is a shard (one file of split weights)
        // whose sibling shards this load replaces. Taking the old shard off the list gets it removed, so that two
        // versions are not mixed.
        let comparison = update::compare(spec, destination.model_dir(), &listing, update::Loader::InPlace);
        listing.excluded.retain(|object| !comparison.stale_shards.contains(&object.name));
    }

    // `names_objects` is true if each URL names a single object instead of a folder. The other files in the directory
    // then probably belong to the same model, so the warning about another model's files is skipped below.
    let names_objects = shards::names_objects(spec, &listing);
    let replaces_commit = update::replaces_commit(spec, &listing);
    let Listing { objects, excluded, is_recorded, hub, layer_bytes, .. } = listing;
    // Without a fresh listing from the source (`is_recorded`), files that a user has edited are always kept.
    let keep_edited = options.keep_edited || is_recorded;
    let options = StartOptions {
        excluded,
        keep_edited,
        objects_from: if is_recorded { ObjectsFrom::Records } else { ObjectsFrom::Listing },
        locations: locations(spec),
        descriptors: descriptor_budget,
        owner: spec.caller,
        in_memory,
        is_sparse: spec.wait_mode.policy().is_sparse,
        skips_sync: !spec.sync_at_exit,
        other_copies: spec.other_copies.clone(),
        ..options
    };

    let config = ossc_modeldir::DirConfig { model_dir: destination.model_dir().to_owned(), ..spec.files };
    // A hub's client may have left partial files in its cache. Do not resume them if there are peers: any user of this
    // machine may have written those bytes, and peers must not receive them.
    let cache = if spec.peers.is_none() { destination.cache().cloned() } else { None };
    let cached_copy = spec.cached_copy.clone();
    let resume = move |model: &ModelFiles| {
        // If the model is loaded elsewhere but a hub's cache has identical files, copy them instead of fetching them.
        if let Some(cache) = &cached_copy {
            ossc_hub_cache::copy_cached_files(cache, model);
        }
        if let Some(cache) = &cache {
            ossc_hub_cache::resume_partial_files(cache, model);
        }
    };
    let open_and_resume = move || -> Result<ModelFiles, ossc_modeldir::Error> {
        let model = ModelFiles::open_with(&config, objects, options)?;
        resume(&model);
        Ok(model)
    };
    // The first `?` is for a failure of the thread, and the second for a failure to open the files.
    let model = on_thread(open_and_resume).await??;
    // A load that replaces the version in a hub's cache must sync its files, even if it is asked to skip the sync.
    if replaces_commit {
        model.require_sync();
    }

    log_report(model.report(), started);
    if !names_objects {
        log_other_models(&model.report().other_url_files);
    }

    // For a load into memory, the stand-in is a second set of files in memory. It receives the bytes in place of the
    // files on the disk.
    let stand_in = if in_memory { model.stand_in(cold_files)? } else { None };
    Ok(Layout {
        stand_in,
        stored: Arc::new(model),
        destination: destination.clone(),
        hub,
        has_descriptors,
        started,
        layer_bytes,
    })
}

/// The files after they have been laid out. New files are still hidden.
#[derive(Debug)]
pub(crate) struct Layout {
    /// The files in the model directory.
    pub(crate) stored: Arc<ModelFiles>,
    /// The files that receive the bytes instead of `stored`, if the model is loaded into memory.
    stand_in: Option<ModelFiles>,
    destination: Destination,
    hub: Option<HubFiles>,
    /// Whether the descriptor limit allows every file to stay open. Sharing blocks with peers requires open files.
    has_descriptors: bool,
    started: Instant,
    /// The bytes of OCI image layers that were fetched to find the files.
    layer_bytes: u64,
}

/// The options for fetching the files of a layout.
pub(crate) struct FetchOptions {
    /// The settings of the fetch threads.
    pub(crate) settings: ossc_fetch::FetchConfig,
    /// Whether peers take part.
    pub(crate) peers: PeerUse,
    /// The audit log for the requests between peers, and the exporter for the spans of files.
    pub(crate) observers: Observers,
    /// Whether this load takes over the blocked readers of an earlier process, after a restart.
    ///
    /// If such a load fails to start, root stays the owner of the files. Any other load gives them to the destination's
    /// user.
    pub(crate) is_takeover: bool,
    /// Whether the objects come from the records of an earlier load, and not from a listing.
    pub(crate) is_recorded: bool,
    /// Where the downloaded bytes are stored first: on the disk or in memory.
    pub(crate) medium: Medium,
}

/// Whether a load exchanges blocks with peers, if its settings name any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerUse {
    /// The load never uses peers.
    Off,
    /// The load continues without peers if the exchange cannot start, for example because an agent on this machine
    /// already listens on the address.
    Optional,
    /// The load fails if the exchange cannot start.
    Required,
}

impl Layout {
    /// Starts the threads that fetch and verify the files. If that fails, undoes the layout.
    pub(crate) fn start(self, spec: &LoadSpec, client: Client, options: FetchOptions) -> Result<Load> {
        let stored = Arc::clone(&self.stored);
        let destination = self.destination.clone();
        let is_takeover = options.is_takeover;

        match self.fetch(spec, client, options) {
            Ok(load) => Ok(load),
            Err(error) => {
                destination.undo(&stored, is_takeover)?;
                Err(error)
            }
        }
    }

    fn fetch(self, spec: &LoadSpec, client: Client, options: FetchOptions) -> Result<Load> {
        let Self { stored, stand_in, destination, hub, has_descriptors, started, layer_bytes } = self;
        // `model` is the set of files that receives the downloaded bytes: the files in memory if there are any, and
        // otherwise the same files as `stored`.
        let (model, medium) = match stand_in {
            Some(stand_in) => (Arc::new(stand_in), options.medium),
            None => (Arc::clone(&stored), Medium::Disk { suggests_memory: false }),
        };
        // Spread the files in memory over the NUMA nodes. This must happen before they are written.
        crate::medium::interleave(spec, &model);

        let peers = start_peers(spec, &model, &options, has_descriptors)?;
        mark_executables(&stored, &client);
        log_bottlenecks(spec, &model, medium);

        let pending = PendingFiles::of(&model);
        let (event_sender, events) = unbounded_channel();
        let requests = client.metrics();
        let source = if options.is_recorded { None } else { Some(client.clone()) };
        // Blocks may also come from a copy on the disk, instead of from the network.
        let has_copy = options.settings.has_copy || has_blocks_on_disk(&model, &stored);

        // A load that was stopped once may be stopped again, and a stop loses all unfinished blocks. With
        // `follows_stop`, the connections therefore work together on the first blocks, to finish them early. This is
        // useful only if finished blocks reach the disk. A takeover after a restart does not count as a stop.
        let keeps_blocks = || matches!(medium, Medium::Disk { .. }) || check_copy(spec, &stored).is_ok();
        let was_stopped = take_stop(&stored);
        let follows_stop = was_stopped && !options.is_takeover && keeps_blocks();

        let fetcher = Fetcher::start(
            &ossc_fetch::FetchConfig { has_copy, follows_stop, ..options.settings },
            Arc::clone(&model),
            client,
            peers.clone(),
            event_sender.clone(),
        )?;
        if let Some(peers) = &peers {
            peers.set_block_provider(Arc::new(peer_bridge::PeerFetchBridge {
                model: Arc::clone(&model),
                fetcher: fetcher.clone(),
            }));
        }

        // Remove the old versions of these files from the hub's cache.
        if let Some(hub) = &hub {
            hub.withdraw(&stored)?;
        }

        let policy = spec.wait_mode.policy();
        let copy_check = check_copy(spec, &stored);
        let placement = Placement { destination, model: stored, hub, policy };

        let (cancel_sender, cancellations) = unbounded_channel();
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Ok(Load {
            source,
            requests,
            layer_bytes,
            trace: LoadTrace::start(&options.observers),
            started,
            initial_bytes_ready: fetcher.progress().bytes_ready,
            model,
            medium,
            no_copy: copy_check.err(),
            placement,
            fetcher,
            peers,
            pending,
            event_sender,
            cancel_sender,
            events,
            cancellations,
            tick,
        })
    }
}

/// Starts the exchange with peers, if it is configured and `options` allow it.
fn start_peers(
    spec: &LoadSpec,
    model: &ModelFiles,
    options: &FetchOptions,
    has_descriptors: bool,
) -> Result<Option<Peers>> {
    if !has_descriptors && spec.peers.is_some() {
        tracing::warn!(
            event = "peers_unavailable",
            "downloading without peers, which need a descriptor for each file; \
             hint: raise the limit (ulimit -n)"
        );
    }
    if options.peers == PeerUse::Off || !has_descriptors {
        return Ok(None);
    }

    match peer_bridge::start(spec, model, options.observers.audit.clone()) {
        Err(error) if options.peers == PeerUse::Optional => {
            tracing::warn!(
                event = "peers_unavailable",
                error = error_chain(&error),
                "downloading without peers"
            );
            Ok(None)
        }
        started => started,
    }
}

/// Lets all who may read a new file execute it, if it is executable at its source.
fn mark_executables(stored: &ModelFiles, client: &Client) {
    let new_files = stored.files().iter().filter(|file| !file.is_visible());
    for file in new_files.filter(|file| client.is_executable(file.object())) {
        let marked = file.open().and_then(|file| {
            let mode = file.metadata()?.mode();
            modes::set_mode(&file, mode | (mode & 0o444) >> 2)
        });
        // Some file systems dictate the mode, so an error is ignored.
        marked.ok();
    }
}

/// Warns about the limits of this machine that will slow the load.
fn log_bottlenecks(spec: &LoadSpec, model: &ModelFiles, medium: Medium) {
    let files = model.files().iter().filter(|file| file.lacks_bytes());
    let missing = Vec::from_iter(files.map(|file| file.size() - file.ready().bytes()));
    let directory = matches!(medium, Medium::Disk { .. }).then(|| model.model_dir());

    // The disk's speed has not been measured, so a disk that may be slow also causes a warning.
    let is_measured = false;
    for (seen, advice) in bottlenecks::find(spec, directory, &missing, is_measured) {
        tracing::warn!(event = "bottleneck_expected", "{seen}; hint: {advice}");
    }
}

/// Checks whether a model in memory may be copied to the disk, and whether the disk has room for it.
///
/// The old files that this load replaces or removes count as free space.
fn check_copy(spec: &LoadSpec, stored: &ModelFiles) -> Result<(), disk_copy::NoCopy> {
    let OpenReport { replaced, unlisted, .. } = stored.report();
    let size_of =
        |name| stored.model_dir().join(name).symlink_metadata().map_or(0, |metadata| metadata.len());
    let replaced_bytes = replaced.iter().chain(unlisted).map(size_of).sum();
    disk_copy::check(spec.copy_rule, stored, replaced_bytes)
}

/// Whether the last load into this directory was stopped or killed.
///
/// Such a load has left either incomplete files or the marker file `stopped`. This function removes the marker.
fn take_stop(stored: &ModelFiles) -> bool {
    let has_marker = Marker::Stopped.read(stored.model_dir()).is_some();
    if has_marker {
        // Ignore a failure. The next load then sets `follows_stop` needlessly, which costs only a round trip.
        Marker::Stopped.remove(stored.model_dir()).ok();
    }
    has_marker || stored.report().resumed.files > 0
}

/// Whether an earlier load left blocks on disk that a file in memory can reuse.
pub(super) fn has_blocks_on_disk(model: &ModelFiles, stored: &ModelFiles) -> bool {
    model
        .files()
        .iter()
        .zip(stored.files())
        .any(|(file, stored)| file.is_anonymous() && stored.ready().bytes() > 0)
}

/// Number of complete files that were not verified against a checksum from their source.
pub fn count_unverified(model: &ModelFiles) -> usize {
    model.files().iter().filter(|file| file.is_unverified()).count()
}

/// The text to append to the final message of a load that has this many unverified files.
pub fn unverified_note(files: usize) -> String {
    let subject = match files {
        0 => return String::new(),
        1 => "1 file was".to_owned(),
        _ => format!("{files} files were"),
    };
    format!("; {subject} not compared with a checksum, or differed from an ETag that may be no MD5")
}

/// The number of descriptors that a load on a disk needs. Each file needs one, and a file with several blocks needs
/// another for its journal.
fn required_descriptors(objects: &[Object], block_size: Option<BlockSize>) -> u64 {
    let total = ossc_base::total_size(objects);
    let block = block_size.unwrap_or_else(|| BlockSize::for_model(total)).bytes();
    let journals = objects.iter().filter(|object| object.size > block).count();
    (objects.len() + journals) as u64 + DESCRIPTORS_BESIDES_FILES
}

/// Logs which files `ModelFiles` found, and which of them it replaces, hides or keeps.
fn log_report(report: &OpenReport, started: Instant) {
    tracing::info!(
        event = "files_laid_out",
        new = report.new.files,
        resumed = report.resumed.files,
        resumed_bytes = %ByteSize(report.resumed.bytes),
        complete = report.complete.files,
        unproven = report.unproven.files,
        ms = millis(started.elapsed()),
        "files laid out"
    );

    let replaced = report.replaced.len();
    let removed = &report.unlisted;
    if replaced + removed.len() > 0 {
        tracing::warn!(
            event = "update_started",
            replaced,
            removed = (!removed.is_empty()).then(|| ossc_origin::summarize_names(removed, removed.len())),
            "the loaded model differs from its source; updating it"
        );
    }

    for (event, names) in [("file_replaced", &report.replaced), ("file_unlisted", removed)] {
        for file in names {
            tracing::info!(event, file, "file is outdated");
        }
    }

    for name in &report.edited {
        tracing::warn!(
            event = "edited_file_kept",
            file = %name,
            "keeping a file that was edited since it was loaded"
        );
    }
}

/// Warns about weights that were loaded from other URLs and stay in the directory, with one line for each URL. `files`
/// are sorted by their URLs.
fn log_other_models(files: &[OtherFile]) {
    for files_of_url in files.chunk_by(|a, b| a.url == b.url) {
        let names = files_of_url.iter().map(|file| file.name.clone());
        // The sizes are unknown here. With a size of 0, only the name decides whether a file counts as weights.
        let weights: Vec<_> = names.filter(|name| ossc_formats::is_named_like_weights(name)).collect();
        if weights.is_empty() {
            continue;
        }

        let url = files_of_url.first().and_then(|file| file.url.as_deref());
        tracing::warn!(
            event = "other_file_kept",
            file = ossc_origin::summarize_names(&weights, weights.len()),
            "the directory also contains the model from {}, which is kept; \
             hint: if that is an earlier version, remove its files, or engines may read them",
            url.unwrap_or("another URL")
        );
    }
}
