//! Decides when the complete files of a download become visible under their names.
//!
//! A download writes each file under a hidden name, and later publishes the file under its real name. Normally a file
//! is published as soon as it is complete. But an update replaces an older version of the model, and programs must not
//! see a mixture of both versions. So an update on disk publishes nothing until all of its files are complete.
//!
//! A name must not survive a power loss without its bytes, so a file is published only after the [`Syncer`] has synced
//! it. A program need not wait for that: the file is *released* first, and the preloaded library then receives its
//! descriptor, as it does for a file in memory.
//!
//! In a directory, the index files are published first. An engine that found some shards without their index would
//! mistake these shards for the whole model.

use std::sync::Arc;

use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::timeout;

use super::observer::DownloadObserver;
use crate::destination::Destination;
use crate::error::Result;
use crate::handle::Load;
use crate::medium::Medium;
use crate::runtime::TICK;
use crate::update;
use ossc_formats::{FileRole, is_weights};
use ossc_modeldir::{File, MIN_ANONYMOUS_BYTES, Syncer};
use ossc_spec::LoadSpec;

/// The complete files that are waiting to be published.
#[derive(Debug)]
pub(super) struct Publisher {
    /// The indexes that are not visible yet, and must be published before all other files.
    first: Vec<Arc<File>>,
    /// The complete files that wait for other files.
    waiting: Vec<Arc<File>>,
    /// The complete files that wait only for the disk.
    syncing: Vec<Arc<File>>,
    syncer: Syncer,
    /// The reports of `syncer`.
    synced: UnboundedReceiver<Result<(), ossc_modeldir::Error>>,
    /// Whether `syncer` has ended with an error.
    has_failed: bool,
    /// Whether this load is an update on disk, which publishes nothing until all of its files are complete.
    pub(super) is_update: bool,
    /// The number of incomplete weight files.
    ///
    /// Some loads list the source again at the end, to detect that an upload was in progress. Only these loads keep
    /// this count, and it is `None` for all others. When the count reaches 0, the last weight file stays hidden until
    /// the second listing, so that no program can finish reading a mixed model.
    missing_weights: Option<usize>,
}

impl Publisher {
    /// Creates the publisher, and tells the fetcher to fetch the indexes first.
    pub(super) fn new(load: &Load, spec: &LoadSpec) -> Result<Self> {
        let mut first = Vec::new();
        // `stored` describes the files on the disk. For a load into memory, `load.model` holds other files.
        let stored = &load.placement.model;
        let replaces_files = if let Destination::Directory(_) = load.placement.destination {
            let (visible, hidden): (Vec<_>, Vec<_>) =
                load.model.files().iter().partition(|file| file.is_visible());
            let is_index = |file: &&Arc<File>| FileRole::of(file.name()) == FileRole::Index;
            first.extend(hidden.into_iter().filter(is_index).cloned());

            // Adding an index beside existing weights also counts as an update. Engines would follow the new index, and
            // stop reading the existing weights.
            let adds_index_to_weights =
                !first.is_empty() && visible.iter().any(|file| is_weights(file.name(), file.size()));
            stored.is_update() || stored.has_previous_version() || adds_index_to_weights
        } else {
            load.placement.hub.as_ref().is_some_and(|hub| !hub.outdated(stored).is_empty())
            // The destination is a hub's cache. ModelScope keeps all commits of a branch in one folder, so that folder may
            // contain files of an earlier version.
        };

        for index in &first {
            load.fetcher.plan_first(index.id());
        }

        let hidden_weights = load.model.files().iter().filter(|file| is_hidden_weights(file)).count();
        // A load into memory does not hold files back: its placeholders (links that stand in for incomplete files)
        // replace the old version's files immediately.
        let is_update = replaces_files && matches!(load.medium, Medium::Disk { .. });
        // The source must be listed again if the load replaces files as it goes, or if it reuses files of an earlier
        // version. In both cases, the first listing may have mixed two versions.
        let replaces_files_at_once = replaces_files && !is_update;
        let is_listed_again = replaces_files_at_once || update::shares_files(spec, &load.model);
        let missing_weights = is_listed_again.then_some(hidden_weights);

        let (reports, synced) = unbounded_channel();
        // Sending fails only while the publisher is being dropped.
        let syncer = Syncer::start(&load.model, move |report| drop(reports.send(report)))?;
        Ok(Self {
            first,
            waiting: Vec::new(),
            syncing: Vec::new(),
            syncer,
            synced,
            has_failed: false,
            is_update,
            missing_weights,
        })
    }

    /// Adds a complete file, and tells the observer of the files that programs may now read.
    pub(super) fn add(
        &mut self,
        load: &Load,
        file: &Arc<File>,
        observer: &mut impl DownloadObserver,
    ) -> Result<()> {
        self.syncer.wake();
        self.waiting.push(Arc::clone(file));
        self.first.retain(|index| index.id() != file.id());
        if let Some(count) = &mut self.missing_weights
            && is_hidden_weights(file)
        {
            *count = count.saturating_sub(1);
        }

        let awaits_index = !self.first.is_empty();
        let awaits_second_listing = self.missing_weights == Some(0);
        let must_wait = self.is_update || awaits_index || awaits_second_listing;
        if must_wait { Ok(()) } else { self.pass_on_waiting(load, observer) }
    }

    /// Waits until the disk has stored another file. The future may be dropped without losing an error.
    pub(super) async fn next_sync(&mut self) -> Result<()> {
        let mut reports = Vec::new();
        if self.synced.recv_many(&mut reports, usize::MAX).await == 0 {
            return std::future::pending().await;
        }

        self.has_failed |= reports.iter().any(Result::is_err);
        Ok(reports.into_iter().collect::<Result<(), _>>()?)
    }

    /// Whether the name of a complete file still waits for the disk.
    pub(super) fn awaits_disk(&self, load: &Load) -> bool {
        // A refused update makes its files incomplete again, and nothing syncs those.
        let is_syncing = |file: &Arc<File>| file.is_complete() && load.model.delays_name_of(file);
        let can_show = !self.syncing.is_empty() && self.syncing.iter().all(|file| file.is_complete());
        !self.has_failed && (can_show || self.waiting.iter().any(is_syncing))
    }

    /// Releases the files of at least `min_bytes` that wait for the disk.
    pub(super) fn release(&self, min_bytes: u64, observer: &mut impl DownloadObserver) {
        for file in self.syncing.iter().filter(|file| file.size() >= min_bytes && !file.is_released()) {
            file.release();
            observer.verified(file.object());
        }
    }

    /// Passes on the files that were held back for the second listing. All files must be complete.
    pub(super) async fn add_last(
        &mut self,
        load: &Load,
        spec: &LoadSpec,
        observer: &mut impl DownloadObserver,
    ) -> Result<()> {
        if self.missing_weights.is_none() || self.is_update {
            return Ok(());
        }

        // List the source a second time, to detect an upload that was in progress during the first listing.
        if let Some(source) = &load.source {
            update::check_shown(spec, source, &load.model).await?;
        }
        self.pass_on_waiting(load, observer)
    }

    /// Switches to the new version, whose files are all complete.
    pub(super) async fn finish(&mut self, load: &Load, spec: &LoadSpec) -> Result<()> {
        if self.is_update {
            // Save the records of the downloaded blocks first. After a kill, the next download can then complete the
            // switch without fetching any bytes.
            load.model.flush_records()?;
            // List the source a second time, and fail if the model has changed since the first listing.
            if let Some(source) = &load.source {
                update::check_unchanged(spec, source, &load.model).await?;
            }
            if let Some(hub) = &load.placement.hub {
                // The new version must be safely on the disk before the old version is removed.
                load.model.sync_update()?;
                hub.remove_outdated(&load.model)?;
                self.waiting.sort_by_key(|file| FileRole::of(file.name()));
                for file in self.waiting.drain(..) {
                    show(load, &file)?;
                }
            }
        }

        // For a load into memory, the placeholders stay until their files are copied to disk.
        if let Medium::Disk { .. } = load.medium {
            load.model.publish_all()?;
        }
        // In a hub's cache, complete the folder of the commit, and point the revision to that folder.
        if let Some(hub) = &load.placement.hub {
            hub.show(load.placement.model.files())?;
        }
        Ok(())
    }

    /// Lets the waiting files become visible as soon as the disk has stored them.
    fn pass_on_waiting(&mut self, load: &Load, observer: &mut impl DownloadObserver) -> Result<()> {
        let mut has_synced_file = false;
        for file in self.waiting.drain(..) {
            // A file in memory gets no name, so it does not wait for that of an index.
            if file.is_anonymous() {
                show(load, &file)?;
                observer.completed(file.object());
            } else {
                has_synced_file |= !load.model.delays_name_of(&file);
                self.syncing.push(file);
            }
        }

        // Thousands of files may be waiting for the disk, so go through them only if that can show one.
        if has_synced_file {
            self.show_synced(load, observer)?;
        }

        // Programs edit, link and move small files, for which a descriptor is no substitute. Their sync is short, so
        // they are released only if they still wait at the next tick.
        self.release(MIN_ANONYMOUS_BYTES, observer);
        Ok(())
    }

    /// Publishes the complete files as the disk stores them, until none waits for the disk.
    pub(super) async fn show_all_synced(
        &mut self,
        load: &Load,
        observer: &mut impl DownloadObserver,
    ) -> Result<()> {
        while self.awaits_disk(load) {
            // A file may also be synced without a report, because the syncer had reported it before it was added.
            if let Ok(synced) = timeout(TICK, self.next_sync()).await {
                synced?;
            }
            self.show_synced(load, observer)?;
        }
        Ok(())
    }

    /// Publishes the files that the disk has stored.
    pub(super) fn show_synced(&mut self, load: &Load, observer: &mut impl DownloadObserver) -> Result<()> {
        // `FileRole` defines the order in which files should become visible.
        self.syncing.sort_by_cached_key(|file| FileRole::of(file.name()));

        let mut awaits_index = false;
        for file in std::mem::take(&mut self.syncing) {
            if awaits_index || load.model.delays_name_of(&file) {
                awaits_index |= FileRole::of(file.name()) == FileRole::Index;
                self.syncing.push(file);
            } else {
                show(load, &file)?;
                observer.completed(file.object());
            }
        }
        Ok(())
    }
}

/// Publishes a file at its destination.
fn show(load: &Load, file: &File) -> Result<()> {
    // Flush the file's record of downloaded blocks first. If this process were killed while that record is incomplete,
    // the next load would hide the file again. An error is harmless here, because the write is retried at the end.
    file.flush_record().ok();
    load.model.publish(file.id())?;

    // Also show the file in the hub's cache, unless the file exists only in anonymous memory.
    if let Some(hub) = &load.placement.hub
        && !file.is_anonymous()
    {
        hub.show_file(file)?;
    }
    Ok(())
}

fn is_hidden_weights(file: &File) -> bool {
    !file.is_visible() && is_weights(file.name(), file.size())
}
