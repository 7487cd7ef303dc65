//! Decides which of a model's files to download into memory instead of onto disk.
//!
//! Before a load starts, ossc lists the source's files and compares them with the local ones. The result is a [`Plan`].
//!
//! With a fast network and a slow disk, a program gets the model sooner through memory. Two kinds of files qualify:
//!
//! - Missing files, which have to be downloaded anyway.
//! - Cold files, which are on a slow disk and mostly not in the page cache. Downloading them again is faster than
//!   reading them.
//!
//! While a file is only in memory, a placeholder link takes its place in the model directory. A program can only open a
//! placeholder through ossc's `LD_PRELOAD` library.
//!
//! This module gathers the facts. [`MemoryFacts::choose`] then picks the [`Medium`]: disk or memory.

use std::collections::HashSet;
use std::fs::File;
use std::path::Path;

use crate::error::Result;
use crate::medium::{Medium, MemoryFacts, space_needed};
use crate::other_users::is_writable;
use crate::plan::Plan;
use crate::setback::Setback;
use crate::update::{self, Comparison, Loader};
use crate::{disk_copy, recorded};
use ossc_base::{ByteRange, Object};
use ossc_formats::is_named_like_weights;
use ossc_hub_cache::HubFiles;
use ossc_modeldir::{MIN_ANONYMOUS_BYTES, all_files, has_placeholders};
use ossc_spec::{Hub, LoadSpec, WaitMode};
use ossc_sys::file::FreeSpace;
use ossc_sys::page_cache::cached_bytes;

impl Plan<'_> {
    /// Whether the program needs ossc's `LD_PRELOAD` library, without which it cannot read files that are in memory.
    ///
    /// This is the case if this load puts files into memory, or if another load is already doing so in the same
    /// directory.
    #[must_use]
    pub fn needs_library(&self) -> bool {
        let model_dir = self.destination.model_dir();

        // Loading into memory means downloading files and creating placeholders, so both must be possible.
        let may_download = self.uses_source();
        if !may_download || !is_writable(model_dir) || self.requires_files_on_disk() {
            return false;
        }

        // First consider the missing files on their own.
        let no_cold_files = HashSet::new();
        let chooses_memory = matches!(self.medium(&no_cold_files), Ok(Medium::Memory));
        if chooses_memory && !self.large_missing_files().is_empty() {
            return true;
        }

        // Even if nothing is missing, cold files may be downloaded again.
        if !self.cold_files().is_empty() {
            return true;
        }

        // Finally, check for another load into memory. A running load locks the directory.
        has_placeholders(model_dir) && ossc_modeldir::is_locked(model_dir)
    }

    /// Chooses between disk and memory for the missing files plus the files named in `cold`.
    ///
    /// Assumes that the program uses the `LD_PRELOAD` library.
    ///
    /// # Errors
    /// If the settings ask for memory, and the model does not fit there.
    pub(crate) fn medium(&self, cold: &HashSet<String>) -> Result<Medium> {
        match self.memory_facts(cold) {
            Some(facts) => facts.choose(),
            None => Ok(Medium::Disk { suggests_memory: false }),
        }
    }

    /// Logs a warning if a [`Setback`] is the only reason for not using memory.
    ///
    /// A setback is the record of an earlier load into memory that went wrong, for example because it was killed.
    pub(crate) fn log_setback(&self) {
        // The warning only concerns `ossc-agent run`. Skip it for a plain download and for the service.
        if matches!(self.spec().wait_mode, WaitMode::User | WaitMode::Service) {
            return;
        }

        let model_dir = self.destination.model_dir();
        if Setback::find(model_dir).is_none() {
            return;
        }

        // A setback is "decisive" if memory would have been chosen without it.
        let facts = self.memory_facts(&self.find_cold_files());
        if let Some(setback) = facts.and_then(MemoryFacts::decisive_setback) {
            setback.log(model_dir);
        }
    }

    /// Gathers the facts for choosing between disk and memory. Returns `None` if only the disk is an option.
    fn memory_facts(&self, cold: &HashSet<String>) -> Option<MemoryFacts> {
        // Count the bytes of old files that an update replaces. The local cache of a hub keeps all old versions, so
        // nothing is replaced there.
        let replaced_bytes = if self.listing.hub.is_none() { self.comparison().replaced_bytes() } else { 0 };
        if replaced_bytes > 0 && self.must_keep_old_version_visible() {
            return None;
        }

        let cold_bytes =
            ossc_base::total_size(self.listing.all_objects().filter(|object| cold.contains(&object.name)));
        let whole = ossc_base::total_size(self.listing.all_objects());
        let facts = MemoryFacts::for_objects(self.spec(), &self.listing.objects);
        Some(facts.with_cold_bytes(cold_bytes, whole).with_replaced_bytes(replaced_bytes))
    }

    /// Whether an update must go to the disk, so that the old version stays usable meanwhile.
    ///
    /// An update into memory replaces the old files with placeholders. That breaks programs which run without the
    /// `LD_PRELOAD` library, so the disk is preferred where possible.
    fn must_keep_old_version_visible(&self) -> bool {
        let model_dir = self.destination.model_dir();
        // Another load has already replaced the old version with placeholders, so there is nothing left to protect.
        if has_placeholders(model_dir) {
            return false;
        }

        let missing = recorded::missing_files(model_dir, self.listing.objects.clone()).unwrap_or_default();
        let has_room = FreeSpace::has_room(model_dir, space_needed(missing.iter().map(|object| object.size)));
        has_room && !self.spec().in_memory
    }

    /// Returns the names of the cold files to download into memory. This is either all of them or none.
    pub(crate) fn cold_files(&self) -> HashSet<String> {
        let cold = self.find_cold_files();
        if cold.is_empty() {
            return HashSet::new();
        }

        match self.medium(&cold) {
            Ok(Medium::Memory) => cold,
            _ => HashSet::new(),
        }
    }

    /// Finds all cold files, whether or not there is enough memory for them.
    fn find_cold_files(&self) -> HashSet<String> {
        let model_dir = self.destination.model_dir();
        if !self.uses_source() || !disk_copy::is_slow(model_dir) || !is_writable(model_dir) {
            return HashSet::new();
        }

        let path_of = |object: &Object| match &self.listing.hub {
            Some(hub) => ossc_hub_cache::path(&hub.cache, &hub.commit, object),
            None => model_dir.join(&object.name),
        };

        let missing = self.large_missing_files();
        let cold = self.listing.all_objects().filter(|object| {
            is_eligible_for_memory(object)
                && !missing.contains(&object.name)
                && is_cold(&path_of(object), object.size)
        });
        cold.map(|object| object.name.clone()).collect()
    }

    /// Returns the names of the files that must be downloaded and are eligible for memory.
    ///
    /// Excludes files that another tool put into the directory, because they may turn out to be up to date.
    fn large_missing_files(&self) -> HashSet<String> {
        let listing = &self.listing;
        let model_dir = self.destination.model_dir();
        let large = listing
            .objects
            .iter()
            .filter(|object| is_eligible_for_memory(object))
            .map(|object| object.name.clone());

        // For a hub, `objects` already leaves out the files that are cached. In a first load, nothing exists yet.
        if listing.hub.is_some() || update::is_first_load(model_dir, &listing.objects) {
            return large.collect();
        }
        let replacing = self.comparison().replacing();
        large.filter(|name| replacing.contains(name)).collect()
    }

    /// Compares the source's files with those in the model directory.
    fn comparison(&self) -> Comparison {
        update::compare(self.spec(), self.destination.model_dir(), &self.listing, Loader::InPlace)
    }

    /// Whether the files go into a hub's local cache that cannot work with placeholders.
    fn requires_files_on_disk(&self) -> bool {
        let Some(hub) = &self.listing.hub else { return false };

        // Without symbolic links, the hub's client library copies the cached files, so they must really be there.
        if hub.cache.has_no_symlinks {
            return true;
        }

        // For the ModelScope hub, an interrupted update into memory could not be rolled back. So a load that changes
        // the cached version must use the disk.
        hub.cache.hub == Hub::ModelScope && update::replaces_commit(self.spec(), &self.listing)
    }
}

/// Estimates [`Plan::needs_library`] from local files alone, without contacting the source.
///
/// If this returns false, the program can start right away, without waiting for the source's list of files.
#[must_use]
pub fn may_need_library(spec: &LoadSpec) -> bool {
    // The user has ruled out memory.
    if spec.on_disk {
        return false;
    }

    // Returns the size of the weights in a hub's local cache, if it holds a complete version of the model.
    let size_of_weights = |cache| {
        let commit = ossc_hub_cache::cached_commit(cache)?;
        let snapshot = ossc_hub_cache::snapshot_dir(cache, &commit);
        // The sizes are not known yet. With a size of 0, `is_weights` judges by the name alone.
        let weights = all_files(&snapshot).filter(|name| is_named_like_weights(name));
        let metadata = weights.filter_map(|name| snapshot.join(name).metadata().ok());
        let bytes: u64 = metadata.map(|metadata| metadata.len()).sum();
        (bytes > 0 && HubFiles::new(cache, commit).has_whole_version()).then_some(bytes)
    };

    // Assume that a new version would be as large as the cached one. Without a cached version, we cannot tell.
    let Some(bytes) = spec.hub_cache.as_ref().and_then(size_of_weights) else { return true };

    match MemoryFacts::of(spec, bytes).choose() {
        // This load would use the disk, but another load may have put files into memory.
        Ok(Medium::Disk { .. }) => has_placeholders(&spec.files.model_dir),
        _ => true,
    }
}

/// Whether an object is eligible for memory. Small files are not, and the files of compressed image layers are always
/// unpacked onto the disk.
fn is_eligible_for_memory(object: &Object) -> bool {
    let comes_from_image_layer = object.is_layer() || object.is_unpacked();
    object.size >= MIN_ANONYMOUS_BYTES && !comes_from_image_layer
}

/// Whether less than half of a file is in the page cache. False if the kernel does not report it.
fn is_cold(path: &Path, size: u64) -> bool {
    let cached = File::open(path).ok().and_then(|file| cached_bytes(&file, ByteRange::new(0, size)));
    cached.is_some_and(|bytes| bytes < size / 2)
}
