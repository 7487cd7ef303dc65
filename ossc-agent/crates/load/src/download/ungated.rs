//! Checks whether a download has anything to do before it starts.
//!
//! ossc can let programs open a file while it is being fetched. A fanotify listener, the *gate*, then blocks each
//! reader until its bytes have arrived. A *download* is the kind of load that has no gate, so programs see only its
//! complete files.
//!
//! If the model is already complete, the download takes no lock and writes nothing. A complete model may therefore be
//! read-only, or belong to another user.

use std::cell::Cell;
use std::collections::HashSet;
use std::fs::File;
use std::ops::ControlFlow;
use std::path::Path;

use nix::unistd::syncfs;

use super::result::Download;
use crate::destination::Destination;
use crate::error::Result;
use crate::listing::{self, Listing};
use crate::other_users;
use crate::plan::Plan;
use crate::runtime::on_thread;
use crate::start::Readers;
use ossc_base::Object;
use ossc_fetch::{FileCounts, LoadProgress};
use ossc_formats::rival_names;
use ossc_hub_cache::HubFiles;
use ossc_modeldir::{Completeness, Condition, LoadedFile, StartOptions, UsageLock};
use ossc_origin::Client;
use ossc_spec::{LoadSpec, WaitMode};

/// The [`Readers`] of a download. No reader is blocked, because programs see only complete files.
#[derive(Debug, Default)]
pub(super) struct Ungated {
    /// The size of the model. [`Readers::prepare`] stores it here, and the download reads it afterwards.
    pub(super) totals: Cell<Totals>,
}

/// The size of a whole model.
///
/// The size includes the files that the load skips because they are already in a *hub cache*, the cache of a client
/// such as `huggingface_hub`.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Totals {
    /// The progress to report once the model is complete.
    pub(super) whole: LoadProgress,
    /// Whether the cache already holds all files.
    pub(super) is_cached: bool,
}

impl Readers for Ungated {
    /// The result of a download that had nothing to do, and the objects whose files are in the model directory.
    type Complete = (Download, Vec<Object>);

    async fn prepare(&self, plan: &mut Plan<'_>) -> Result<ControlFlow<Self::Complete, StartOptions>> {
        let spec = plan.planner.spec;
        let (file_count, bytes) = plan.listing.totals();
        let files = FileCounts { total: file_count, complete: file_count, evicted: 0 };
        // Listing a container image may already have fetched some of its layers.
        let fetched = plan.listing.layer_bytes;
        let whole = LoadProgress { ready: bytes, total: bytes, fetched, files, ..LoadProgress::default() };
        // Only a hub cache moves complete files out of the model directory. Its listing omits the cached files.
        let is_cached = plan.destination.moves_files() && plan.listing.objects.is_empty();
        self.totals.set(Totals { whole, is_cached });

        let has_cold_files = !plan.cold_files.is_empty();
        // Peers are other nodes that load the same model. While a load runs, they can get only the files that are part
        // of that load.
        let serves_peers = spec.peers.is_some() && !is_cached;
        // Whether a file that is already at the destination must still be part of the load. There are three reasons:
        // the load puts cold files (complete files on a slow disk) into memory, it serves the file to peers, or it must
        // sync the file to the disk.
        let needs_load = |condition| match condition {
            Condition::Complete { durable, .. } => {
                has_cold_files || serves_peers || (must_sync(spec) && !durable)
            }
            condition => condition == Condition::Unsynced,
        };
        let is_changed = match plan.prepare_destination(needs_load) {
            // The cache already has all files, so the error does not matter. The cache may be read-only, or in use by
            // an agent.
            Err(_) if is_cached && !plan.listing.hub.as_ref().is_some_and(HubFiles::has_stale_files) => false,
            is_changed => is_changed?,
        };

        let Plan { listing, destination, planner, .. } = plan;
        // `None` means that a load is needed. `Some` means that the model is complete, and holds the number of files
        // that were never compared with a checksum from the source.
        let unverified = match destination {
            Destination::Directory(_) if has_cold_files => None,
            Destination::Directory(model_dir) => {
                unverified_if_complete(spec, &planner.client, model_dir, listing).await?
            }
            Destination::HubCache { .. } | Destination::CompleteCache { .. } => {
                listing.objects.is_empty().then_some(0)
            }
        };
        let Some(unverified) = unverified else { return Ok(ControlFlow::Continue(StartOptions::default())) };

        if is_changed {
            // This process may have written as root, so give the files back to the destination's user.
            destination.release(None);
        }
        if let Some(hub) = &listing.hub {
            // Point the cache's revision to the cached files. The list of newly loaded files is empty.
            let earlier_commit = destination.version();
            hub.show(&[])?;
            if must_sync(spec) && (is_changed || destination.version() != earlier_commit) {
                sync_file_system(&hub.cache.folder)?;
            }
        }

        let model_dir = destination.visible_dir(listing.hub.as_ref());
        let download = Download { is_complete: true, model_dir, progress: whole, unverified };
        Ok(ControlFlow::Break((download, std::mem::take(&mut listing.objects))))
    }
}

/// Returns the number of unverified files if the model is complete and nothing is left of an earlier version. Returns
/// `None` if a load is needed.
pub(super) async fn unverified_if_complete(
    spec: &LoadSpec,
    client: &Client,
    model_dir: &Path,
    listing: &Listing,
) -> Result<Option<usize>> {
    let listed: HashSet<&str> =
        listing.objects.iter().chain(&listing.excluded).map(|object| object.name.as_str()).collect();
    // A file that the source no longer lists needs a load if a download would remove it (`is_in_scope`).
    let is_unlisted = |file: &LoadedFile| file.is_in_scope && !listed.contains(file.object.name.as_str());

    let Ok(loaded) = ossc_modeldir::loaded_files(model_dir, &listing::locations(spec), &listing.objects)
    else {
        return Ok(None);
    };

    // If identical files came from another URL, a load must rewrite their ready files (the per-file records of
    // downloaded blocks) to name this URL.
    let needs_new_records =
        loaded.iter().any(|file| file.is_superseded) && other_users::is_writable(model_dir);
    // A load removes or refuses a file that engines would prefer to the listed weights.
    let has_rival =
        !listing.is_recorded && rival_names(&listed).iter().any(|name| model_dir.join(name).is_file());
    // Leftovers are the state files of a killed load, which only another load cleans up.
    if loaded.iter().any(is_unlisted)
        || needs_new_records
        || has_rival
        || other_users::has_own_leftovers(model_dir)
    {
        return Ok(None);
    }

    // If the records do not prove that the files are complete, leave it to a load to examine them. A load needs a
    // writable directory, though. So if the directory is read-only, compare the files with their checksums here.
    let recorded = unverified_if_recorded(spec, model_dir, listing);
    if recorded.is_some() || other_users::is_writable(model_dir) {
        return Ok(recorded);
    }

    let (model_dir, mut objects) = (model_dir.to_owned(), listing.objects.clone());
    if !listing.is_recorded {
        listing::add_checksums(client, &model_dir, &mut objects).await?;
    }
    tracing::info!(
        event = "read_only_comparison_started",
        "the directory is read-only; comparing its files by checksum"
    );
    on_thread(move || ossc_modeldir::compare_read_only(&model_dir, &objects)).await
}

fn sync_file_system(folder: &Path) -> Result<()> {
    let synced = File::open(folder).and_then(|folder| Ok(syncfs(folder)?));
    Ok(synced.map_err(ossc_modeldir::Error::io("sync the file system of", folder))?)
}

/// Whether files that an earlier load has left unsynced must be synced now. The program of `run` does not wait for that.
fn must_sync(spec: &LoadSpec) -> bool {
    spec.sync_at_exit && spec.wait_mode == WaitMode::User
}

/// The number of unverified files, if the ready files prove that every object's file is complete and visible, and
/// synced if it [must be](must_sync).
fn unverified_if_recorded(spec: &LoadSpec, model_dir: &Path, listing: &Listing) -> Option<usize> {
    let found = ossc_modeldir::inspect(model_dir, spec.key_prefix(), listing.objects.clone()).ok()?;

    let mut unverified = 0;
    for (object, file) in found.files {
        let file = file.ok()?;
        let Completeness::Complete { verified, durable } = file.state else { return None };

        let is_current = file.object.size == object.size && file.object.etag == object.etag;
        if !is_current || !file.is_visible() {
            return None;
        }

        // A load also records the sync. Where no load can run, as beside an agent, the sync alone has to do.
        if must_sync(spec) && !durable {
            if other_users::is_writable(model_dir) && !UsageLock::is_held(model_dir) {
                return None;
            }
            File::open(&file.path).and_then(|file| file.sync_all()).ok()?;
        }
        if !verified && object.size > 0 {
            unverified += 1;
        }
    }
    Some(unverified)
}
