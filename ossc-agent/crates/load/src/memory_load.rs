//! Decides which missing and cold files of a plan go into memory.
//!
//! A *cold* file is complete, but lies on a slow disk and is mostly not in the page cache. A *placeholder* is a link
//! that stands at a file's name until the file is complete.
//!
//! The module `medium` defines the rule that chooses between disk and memory. The same rule applies to a first load, an
//! update, and a model that is already complete.

use std::collections::HashSet;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;

use crate::error::Result;
use crate::medium::{Medium, MemoryFacts, space_needed};
use crate::other_users::is_writable;
use crate::plan::Plan;
use crate::setback::Setback;
use crate::update::{self, Comparison, Loader};
use crate::{disk_copy, recorded};
use ossc_base::{ByteRange, Object};
use ossc_hub_cache::HubFiles;
use ossc_modeldir::{MIN_ANONYMOUS_BYTES, VersionLock, all_files, has_placeholders, is_weights};
use ossc_spec::{Hub, LoadSpec, WaitMode};
use ossc_sys::file::FreeSpace;
use ossc_sys::lease;
use ossc_sys::page_cache::cached_bytes;

impl Plan<'_> {
    /// Whether the program needs ossc's `LD_PRELOAD` library, without which it cannot read files that are in memory.
    ///
    /// That is the case if this load puts files into memory. It is also the case while another load into memory is
    /// running in the directory. The program can then read that load's files in memory.
    #[must_use]
    pub fn needs_library(&self) -> bool {
        let model_dir = self.destination.model_dir();
        let fills_memory = || {
            let is_memory = matches!(self.medium(&HashSet::new()), Ok(Medium::Memory));
            let fetches_into_memory = is_memory && !self.large_missing_files().is_empty();
            fetches_into_memory || !self.cold_files().is_empty()
        };
        let has_other_load = || has_placeholders(model_dir) && ossc_modeldir::is_locked(model_dir);

        self.uses_source()
            && is_writable(model_dir)
            && !self.requires_files_on_disk()
            && (fills_memory() || has_other_load())
    }

    /// Chooses where the missing files go, assuming that the program uses the preloaded library. `cold` names the
    /// [`Self::cold_files`], which go into memory too.
    ///
    /// # Errors
    /// If the settings ask for memory, and the model does not fit there.
    pub(crate) fn medium(&self, cold: &HashSet<String>) -> Result<Medium> {
        match self.memory_facts(cold) {
            Some(facts) => facts.choose(),
            None => Ok(Medium::Disk { suggests_memory: false }),
        }
    }

    /// Logs a warning if the model stays out of memory only because earlier loads into memory went wrong.
    pub(crate) fn log_setback(&self) {
        let model_dir = self.destination.model_dir();
        let is_for_run = !matches!(self.spec().wait_mode, WaitMode::User | WaitMode::Service);
        if !is_for_run || Setback::find(model_dir).is_none() {
            return;
        }

        let facts = self.memory_facts(&self.slow_files());
        if let Some(setback) = facts.and_then(MemoryFacts::decisive_setback) {
            setback.log(model_dir);
        }
    }

    /// The facts for the choice of the medium. `None` if an update must go to the disk in any case.
    fn memory_facts(&self, cold: &HashSet<String>) -> Option<MemoryFacts> {
        // An update frees no space in a hub's cache, because the cache keeps its earlier commits.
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
    /// An update into memory replaces the old files with placeholders. A program that is already running cannot open
    /// these placeholders. If the load is killed, programs that run without ossc cannot open them either. So if the
    /// disk has room for both versions, the update normally goes to the disk. The exception is that the user has set
    /// `--in-memory`, and no program is using the old version.
    fn must_keep_old_version_visible(&self) -> bool {
        let model_dir = self.destination.model_dir();
        // Placeholders show that another load has already hidden the old version, and the running programs read the new
        // version.
        if has_placeholders(model_dir) {
            return false;
        }

        let missing = recorded::missing_files(model_dir, self.listing.objects.clone()).unwrap_or_default();
        let has_room = FreeSpace::has_room(model_dir, space_needed(missing.iter().map(|object| object.size)));
        let is_in_use = || VersionLock::is_any_in_use(model_dir) || has_open_weights(model_dir);
        has_room && (!self.spec().in_memory || is_in_use())
    }

    /// The names of the cold files that this load puts into memory.
    ///
    /// These are all [`Self::slow_files`] if the rule of `medium` chooses memory for them. Otherwise there are none.
    pub(crate) fn cold_files(&self) -> HashSet<String> {
        let slow = self.slow_files();
        if slow.is_empty() || matches!(self.medium(&slow), Ok(Medium::Memory)) {
            slow
        } else {
            HashSet::new()
        }
    }

    /// The names of the complete files that would be faster to fetch again than to read from their disk.
    fn slow_files(&self) -> HashSet<String> {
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

    /// The names of the large files that the load will certainly fetch. Files that another program created are not
    /// included, because the load first compares them with the source.
    fn large_missing_files(&self) -> HashSet<String> {
        let listing = &self.listing;
        let model_dir = self.destination.model_dir();
        let large = listing
            .objects
            .iter()
            .filter(|object| is_eligible_for_memory(object))
            .map(|object| object.name.clone());
        if listing.hub.is_some() || update::is_first_load(model_dir, &listing.objects) {
            return large.collect();
        }
        let replacing = self.comparison().replacing();
        large.filter(|name| replacing.contains(name)).collect()
    }

    fn comparison(&self) -> Comparison {
        update::compare(self.spec(), self.destination.model_dir(), &self.listing, Loader::Download)
    }

    /// Whether the layout of a hub's cache requires the files to be on the disk, and so rules out memory.
    ///
    /// There are two cases. First, a client that uses no symbolic links copies the files, so they must be real files.
    /// Second, the load updates a snapshot in ModelScope's cache. If a load into memory ended early, that update could
    /// not be rolled back.
    fn requires_files_on_disk(&self) -> bool {
        self.listing.hub.as_ref().is_some_and(|hub| {
            let is_modelscope = hub.cache.hub == Hub::ModelScope;
            hub.cache.has_no_symlinks
                || (is_modelscope && update::replaces_commit(self.spec(), &self.listing))
        })
    }
}

/// Whether the load may need the preloaded library, as far as can be told without a listing.
///
/// Returns false if the hub cache holds a version of the model, and a new version of the same size would go to the
/// disk. The program then need not wait for a listing.
#[must_use]
pub fn may_need_library(spec: &LoadSpec) -> bool {
    // The size of the weights in the cache, if the cache holds a whole version.
    let cached_bytes = |cache| {
        let commit = ossc_hub_cache::cached_commit(cache)?;
        let snapshot = ossc_hub_cache::snapshot_dir(cache, &commit);
        // The sizes are not known yet. With a size of 0, `is_weights` judges by the name alone.
        let weights = all_files(&snapshot).filter(|name| is_weights(name, 0));
        let metadata = weights.filter_map(|name| snapshot.join(name).metadata().ok());
        let bytes: u64 = metadata.map(|metadata| metadata.len()).sum();
        (bytes > 0 && HubFiles::new(cache, commit).has_whole_version()).then_some(bytes)
    };

    let is_for_disk = |bytes| matches!(MemoryFacts::of(spec, bytes).choose(), Ok(Medium::Disk { .. }));
    let stays_on_disk = spec.hub_cache.as_ref().and_then(cached_bytes).is_some_and(is_for_disk);
    if spec.on_disk {
        return false;
    }

    // Placeholders come from a load into memory, whose files the program can read only through the library.
    !stays_on_disk || has_placeholders(&spec.files.model_dir)
}

/// Whether a program has weights of this directory open or mapped. This finds programs that ossc has not started.
fn has_open_weights(model_dir: &Path) -> bool {
    // Do not open the files while an agent serves the directory, because opening an incomplete file could block.
    if ossc_modeldir::UsageLock::is_held(model_dir) {
        return false;
    }

    let is_open = |name: &String| {
        let path = model_dir.join(name);
        let is_file = path.symlink_metadata().is_ok_and(|file| file.is_file());
        is_file && File::open(path).and_then(|file| lease::is_open_elsewhere(file.as_fd())).unwrap_or(false)
    };
    all_files(model_dir).any(|name| is_weights(&name, 0) && is_open(&name))
}

/// Whether an object is eligible for memory. Small files are not, and the files of compressed image layers are always
/// unpacked onto the disk.
fn is_eligible_for_memory(object: &Object) -> bool {
    object.size >= MIN_ANONYMOUS_BYTES && !object.is_layer() && !object.is_unpacked()
}

/// Whether less than half of a file is in the page cache. False if the kernel does not report it.
fn is_cold(path: &Path, size: u64) -> bool {
    let cached = File::open(path).ok().and_then(|file| cached_bytes(&file, ByteRange::new(0, size)));
    cached.is_some_and(|bytes| bytes < size / 2)
}
