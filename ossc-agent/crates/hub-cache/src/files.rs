//! Chooses which files of a hub's repository to download, and places them in the cache.
//!
//! An inference engine downloads models from a *hub* (Hugging Face or ModelScope) through a library, the hub's
//! *client*. ossc's download, the *load*, fills the client's cache in its place. The load skips the files that the
//! engine does not read, and the files that are already cached. It fetches identical files only once.
//!
//! The cache stores the contents of each file as a *blob*. A *snapshot* is a folder that links the blobs of one commit
//! under their file names. The user asks for a *revision*, which is a branch, a tag or a commit. For a branch, a small
//! file in the cache (the *reference*) names the commit.
//!
//! The load writes its files into the *model directory*, a folder inside the cache. There, a *ready file* records which
//! blocks of each file are downloaded. The load then *shows* each file, which means that it creates the entries by
//! which the client finds the file.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use super::choice::{self, exclude};
use super::contents::{self, Contents};
use super::index::{self, Index};
use super::leftovers::MovedBlobs;
use super::partial_files::BlobLock;
use super::placement::Listed;
use super::reference::{self, Reference};
use super::stale_files::{self, LoadedFiles};
use super::tree::{self, Tree};
use super::{leftovers, links, model_dir, partial_files, paths, placement};
use crate::error::Result;
use ossc_base::{ByteSize, Object, error_chain};
use ossc_formats::{FileRole, is_setting, series_of};
use ossc_modeldir::{Condition, File, ModelFiles};
use ossc_spec::{Hub, HubCache, HubClient, LoadSpec};

/// The files of one load, and their state in the cache of a hub's clients.
#[derive(Debug)]
pub struct HubFiles {
    /// The cache.
    pub cache: HubCache,
    /// The commit that is loaded.
    pub commit: String,
    /// Files that a client or an earlier load has already cached. This load does not fetch them.
    pub downloaded: Vec<Object>,
    /// Files that are identical to a file of the load, and share that file's blob.
    pub duplicates: Vec<Object>,
    /// Files of the model that the client fetches or links itself.
    pub left_to_client: Vec<Object>,
    /// Cached files that were hard-linked into the model directory again, and so are part of this load.
    linked: Vec<Object>,
    /// Names of files that earlier loads wrote, and that the hub no longer lists. These files are removed when the
    /// new version replaces the old one.
    stale: BTreeSet<String>,
    /// The commit that last changed each file. Empty unless the client keeps an index of these commits.
    last_commits: Index,
    /// How the program that `run` starts uses the hub's client. This determines when the snapshot and the branch are
    /// updated.
    client: HubClient,
    /// Whether the chosen files include no weights. The snapshot then is not a usable model.
    lacks_weights: bool,
    /// All files of the commit, if Hugging Face has listed them.
    tree: Option<Tree>,
}

/// An open file that the cache already had.
#[derive(Debug)]
pub struct CachedFile {
    /// The name of its object.
    pub name: String,
    /// Its size on the disk, in bytes.
    pub size: u64,
    /// The file, opened for reading.
    pub file: fs::File,
}

impl HubFiles {
    /// Moves the objects that the load does not need to the listing's excluded objects.
    ///
    /// Returns `None` if the model does not go into a hub's cache. The parameter `client` is ossc's own connection to
    /// the hub, not the engine's library.
    pub async fn select(
        spec: &LoadSpec,
        client: &ossc_origin::Client,
        listing: &mut ossc_origin::Listing,
    ) -> Result<Option<Self>> {
        Self::exclude_unread(spec, client, listing).await?;
        Self::select_missing(spec, client, listing).await
    }

    /// The first half of [`Self::select`]: excludes the objects that the program does not read.
    ///
    /// To decide that, it may download an index, which is the file that lists the shards of the weights.
    pub async fn exclude_unread(
        spec: &LoadSpec,
        client: &ossc_origin::Client,
        listing: &mut ossc_origin::Listing,
    ) -> Result<()> {
        // The snapshot is the folder in which the engine looks for files before it asks the hub.
        let snapshot = match &spec.hub_cache {
            Some(cache) if spec.hub_client() == HubClient::Locking => {
                Some(paths::snapshot_dir(cache, &listed_commit(cache, client).await?))
            }
            _ => None,
        };
        choice::exclude_unread(spec, client, listing, snapshot).await
    }

    /// The second half of [`Self::select`]: excludes the objects that the cache has. Sends no request.
    pub async fn select_missing(
        spec: &LoadSpec,
        client: &ossc_origin::Client,
        listing: &mut ossc_origin::Listing,
    ) -> Result<Option<Self>> {
        let Some(cache) = &spec.hub_cache else { return Ok(None) };
        let commit = listed_commit(cache, client).await?;
        let program_client = spec.hub_client();

        // A flat cache is the layout of older ModelScope clients. It has an index of the commit that last changed each
        // file.
        let last_commits = if cache.is_flat { client.last_commits() } else { Index::new() };
        // `spec.weights` is the rule by which the program chooses weight files. It is `None` if the choice of files
        // does not depend on a program.
        let lacks_weights =
            spec.weights.is_some() && listing.objects.iter().all(|object| is_setting(&object.name));
        let listed = listing.objects.iter().chain(&listing.excluded);
        let tree = (cache.hub == Hub::HuggingFace).then(|| Tree::new(&commit, listed));
        let mut hub =
            Self { last_commits, client: program_client, lacks_weights, tree, ..Self::new(cache, commit) };
        hub.exclude_downloaded(&mut listing.objects, &mut listing.excluded);

        if program_client.is_online() {
            // Give the files the time of the download as their modification time, as the client does. With the hub's
            // older time, a cleanup job that removes old files could remove them at once.
            for object in &mut listing.objects {
                object.modified = SystemTime::now();
            }
        }

        if spec.weights.is_some() && program_client != HubClient::Offline && !listing.objects.is_empty() {
            let shared = contents::shared_blobs(cache);
            // The cache may already store a file's blob for other models (see `contents::shared_blobs`). Leave such a
            // file to the client.
            let has_shared_blob =
                |object: &Object| paths::blob_of(cache, object).is_ok_and(|blob| shared.contains(&blob));
            hub.left_to_client = exclude(&mut listing.objects, &mut listing.excluded, has_shared_blob);
        }

        hub.exclude_duplicates(spec, &mut listing.objects, &mut listing.excluded);
        Ok(Some(hub))
    }

    /// Creates an empty selection for a commit.
    pub fn new(cache: &HubCache, commit: String) -> Self {
        Self {
            cache: cache.clone(),
            commit,
            downloaded: Vec::new(),
            duplicates: Vec::new(),
            left_to_client: Vec::new(),
            linked: Vec::new(),
            stale: BTreeSet::new(),
            last_commits: Index::new(),
            client: HubClient::None,
            lacks_weights: false,
            tree: None,
        }
    }

    /// Decides what the load does to the reference, the file that names the branch's commit.
    fn reference(&self) -> Reference {
        match self.client {
            // No client will ask the hub and update the reference, so the load has to.
            HubClient::None | HubClient::Offline => Reference::Move,
            // The client moves an existing reference itself. The load only creates a missing one.
            HubClient::Online if !self.lacks_weights => Reference::Create,
            // The snapshot holds only a part of the repository, which a program could mistake for the whole.
            HubClient::Online | HubClient::Locking => Reference::Unchanged,
        }
    }

    /// Selects files without asking the hub. `objects` come from the ready files of earlier loads, and the commit is
    /// the one that the cache has for the revision.
    ///
    /// The returned flag says whether the ready files describe that commit. If they do not, the caller cannot rely on
    /// them, for example because a client downloaded the commit. Returns `None` if the cache contains no such commit,
    /// or only a part of the commit.
    pub fn select_recorded(
        cache: &HubCache,
        objects: &mut Vec<Object>,
        excluded: &mut Vec<Object>,
    ) -> Option<(Self, bool)> {
        let has_records = !objects.is_empty();
        let mut hub = Self::new(cache, paths::cached_commit(cache)?);
        hub.exclude_downloaded(objects, excluded);
        // An update was interrupted. The snapshot still has the old version, but the ready files describe the new one.
        if stale_files::has_version_before_update(cache) {
            return Some((hub, false));
        }

        let loaded = paths::loaded_commit(cache);
        // Files are missing from the cache, and no load has recorded its commit. So the commit is only partly there.
        if loaded.is_none() && !objects.is_empty() {
            return None;
        }
        let is_described = has_records && loaded.as_ref() == Some(&hub.commit);
        Some((hub, is_described))
    }

    /// The folder in which engines read the files.
    pub fn snapshot_dir(&self) -> PathBuf {
        paths::snapshot_dir(&self.cache, &self.commit)
    }

    /// Moves the objects whose files are cached from `objects` to `excluded`.
    pub fn exclude_downloaded(&mut self, objects: &mut Vec<Object>, excluded: &mut Vec<Object>) {
        let contents = Contents::read(&self.cache, &self.commit);
        let is_cached = |object: &Object| contents.has(object, self.last_commits.get(&object.name));
        self.downloaded.extend(exclude(objects, excluded, is_cached));
    }

    /// Moves each object that has the same blob as an earlier object from `objects` to `excluded`.
    fn exclude_duplicates(&mut self, spec: &LoadSpec, objects: &mut Vec<Object>, excluded: &mut Vec<Object>) {
        // Duplicates can share a blob through symbolic links. A client without such links can do so only if it waits at
        // this load's locks.
        //
        // With a `copy_dir`, the loaded files are also kept as a copy on a disk, from which a later load can start.
        // That copy would lack any excluded duplicates, so they are loaded too.
        let shares_blobs = self.client == HubClient::Locking || !self.cache.has_no_symlinks;
        if self.cache.hub == Hub::HuggingFace && spec.copy_dir.is_none() && shares_blobs {
            let mut seen_blobs = HashSet::new();
            // The first object with a blob records that blob, and each later object with the same blob is a duplicate.
            let is_duplicate = |object: &Object| {
                let Ok(blob) = paths::blob_of(&self.cache, object) else { return false };
                let is_first_use = seen_blobs.insert(blob);
                !is_first_use
            };
            self.duplicates.extend(exclude(objects, excluded, is_duplicate));
        }
    }

    /// Adds the tool files to the load, unless the user's patterns exclude them.
    ///
    /// Tool files are `.gitattributes` and similar files, which a load skips by default. Without these files, an
    /// offline client considers the snapshot incomplete.
    pub fn add_tool_files(&mut self, spec: &LoadSpec, objects: &mut Vec<Object>, excluded: &mut Vec<Object>) {
        let Some(source) = spec.sources.first() else { return };
        // With `--include`, the user has chosen the files, so add nothing.
        if !source.include.is_empty() {
            return;
        }

        let is_added = |object: &mut Object| {
            ossc_origin::is_default_excluded(&object.name)
                && !ossc_origin::is_excluded(&object.name, &source.exclude)
                && ossc_base::validate_object_name(&object.name).is_ok()
                && !object.name.starts_with(ossc_modeldir::STATE_DIR)
        };

        let mut added: Vec<_> = excluded.extract_if(.., is_added).collect();
        self.exclude_downloaded(&mut added, excluded);

        // If only the tool files are missing, and the model directory is not writable or is locked, skip them. These
        // files are not important enough to make the load fail or wait.
        if objects.is_empty() && !added.is_empty() && !model_dir::is_free(&self.cache) {
            excluded.extend(added);
            return;
        }

        objects.extend(added);
        self.exclude_duplicates(spec, objects, excluded);
    }

    /// Changes the selection to the files that `verify` should expect in the cache.
    ///
    /// `verify` expects the files that are cached, and the files that a load has started to download. It does not
    /// expect the files that the last load left out. Returns the names of the files that were left out.
    pub fn select_loaded(&mut self, objects: &mut Vec<Object>, excluded: &mut Vec<Object>) -> Vec<String> {
        let cache = self.cache.clone();
        let commit = self.commit.clone();
        let contents = Contents::read(&cache, &commit);

        let downloaded_names: HashSet<&String> = self.downloaded.iter().map(|object| &object.name).collect();
        // An excluded file may be cached all the same. `undecided` keeps the files that are neither cached nor known to
        // be expected.
        let mut undecided =
            excluded.extract_if(.., |object| !downloaded_names.contains(&object.name)).collect();
        self.exclude_downloaded(&mut undecided, excluded);

        // A load records its commit only after it has created a ready file for each of its files. So if the commit is
        // recorded, a missing object without a ready file was left out on purpose. In that case, let `is_expected`
        // decide about the missing objects too.
        if paths::loaded_commit(&cache).is_some_and(|loaded| loaded == commit) {
            undecided.append(objects);
        }
        objects.extend(undecided.extract_if(.., |object| contents.is_expected(object)));

        let mut names: Vec<_> = undecided.iter().map(|object| object.name.clone()).collect();
        names.sort();
        excluded.append(&mut undecided);
        names
    }

    /// Prepares the model directory (see [`placement::prepare`]), and returns whether the directory changed.
    ///
    /// That step may link cached files back into the directory, which makes their objects part of the load again.
    /// `wanted` selects these files by their condition, such as complete or edited. `is_listed` means that the objects
    /// come from the hub's listing, and not from the ready files of earlier loads.
    pub fn prepare(
        &mut self,
        objects: &mut Vec<Object>,
        excluded: &mut Vec<Object>,
        is_listed: bool,
        wanted: impl Fn(Condition) -> bool,
    ) -> Result<bool> {
        if is_listed && self.cache.hub == Hub::ModelScope {
            self.prepare_snapshot(objects, excluded)?;
        }

        let listed = if is_listed { Some(Listed { missing: objects, excluded }) } else { None };
        let linked = placement::prepare(
            &self.cache,
            &self.commit,
            &self.downloaded,
            &self.duplicates,
            listed,
            wanted,
        )?;
        let Some(names) = linked else { return Ok(false) };

        self.linked = self.downloaded.extract_if(.., |object| names.contains(&object.name)).collect();
        excluded.retain(|object| !names.contains(&object.name));
        objects.extend(self.linked.iter().cloned());
        Ok(true)
    }

    /// Prepares an update of ModelScope's snapshot, which is changed in place.
    ///
    /// This finds the stale files, and records the update and its files. If no file is missing, there is nothing to
    /// wait for, so the stale files are removed at once.
    fn prepare_snapshot(&mut self, missing: &[Object], excluded: &[Object]) -> Result<()> {
        let loaded = LoadedFiles::read(&self.cache);
        self.stale = loaded.stale(missing.iter().chain(excluded));
        if missing.is_empty() {
            return self.remove_from_snapshot(self.stale.iter().collect());
        }

        stale_files::keep_edited(&self.cache, missing)?;
        stale_files::begin_update(&self.cache, self.replaces_version(missing, excluded))?;
        loaded.add(missing.iter().chain(&self.downloaded))
    }

    /// Opens the cached files.
    pub fn open_downloaded(&self) -> Vec<CachedFile> {
        let open = |object: &Object| {
            let file = ossc_sys::user_path::open(&paths::path(&self.cache, &self.commit, object)).ok()?;
            Some(CachedFile { name: object.name.clone(), size: file.metadata().ok()?.len(), file })
        };
        self.downloaded.iter().filter_map(open).collect()
    }

    /// Removes the cache's entries for the earlier versions that the files of this load are about to replace.
    pub fn withdraw(&self, model: &ModelFiles) -> Result<()> {
        if model.files().is_empty() {
            return Ok(());
        }

        placement::remove_replaced(&self.cache, model, &self.linked)?;
        links::withdraw(&self.cache, &self.commit, model.files().iter().map(|file| file.object()))
    }

    /// Whether the snapshot still contains files that the hub no longer lists.
    pub fn has_stale_files(&self) -> bool {
        self.stale.iter().any(|name| self.snapshot_dir().join(name).exists())
    }

    /// Whether this listing would replace the version that programs currently find in the cache under the same
    /// revision.
    pub fn replaces_version(&self, objects: &[Object], excluded: &[Object]) -> bool {
        let Self { cache, commit, .. } = self;
        let Some(cached) = paths::cached_commit(cache) else { return false };

        match cache.hub {
            Hub::HuggingFace => cached != *commit,
            // ModelScope uses one snapshot for all commits of a branch, so only the files can show a change.
            Hub::ModelScope => {
                let replaces_files =
                    objects.iter().any(|object| self.snapshot_dir().join(&object.name).exists());
                let removes_files =
                    || !LoadedFiles::read(cache).stale(objects.iter().chain(excluded)).is_empty();
                replaces_files || removes_files()
            }
        }
    }

    /// Whether the cached version of the revision contains any files, and lacks no shard of a sharded file. Weights are
    /// not required, because a program may need none.
    pub fn has_whole_version(&self) -> bool {
        let Some(commit) = paths::cached_commit(&self.cache) else { return false };
        let snapshot = paths::snapshot_dir(&self.cache, &commit);
        let names: Vec<_> =
            ossc_modeldir::all_files(&snapshot).filter(|name| snapshot.join(name).exists()).collect();

        let mut shards_found = HashMap::<_, usize>::new();
        for series in names.iter().filter_map(|name| series_of(name)) {
            *shards_found.entry(series).or_default() += 1;
        }

        let has_all_shards = shards_found.iter().all(|(series, found)| *found >= series.count);
        !names.is_empty() && has_all_shards
    }

    /// Names of the files in the snapshot that belong to an earlier version.
    ///
    /// Such files exist because ModelScope uses one snapshot for all commits of a branch.
    pub fn outdated<'a>(&'a self, model: &'a ModelFiles) -> Vec<&'a String> {
        let snapshot = self.snapshot_dir();
        let is_replaced = |file: &&Arc<File>| {
            // The snapshot's entry is this load's own file only if that file is visible and has the same inode.
            let is_other_file = |found: fs::Metadata| {
                !found.is_dir() && (!file.is_visible() || found.ino() != file.inode().ino)
            };
            self.cache.hub == Hub::ModelScope
                && snapshot.join(file.name()).metadata().is_ok_and(is_other_file)
        };

        let replaced = model.files().iter().filter(is_replaced).map(|file| file.name());
        replaced.chain(&self.stale).collect()
    }

    /// Removes the [`Self::outdated`] files.
    pub fn remove_outdated(&self, model: &ModelFiles) -> Result<()> {
        self.remove_from_snapshot(self.outdated(model))
    }

    /// Removes files from the snapshot.
    fn remove_from_snapshot(&self, mut names: Vec<&String>) -> Result<()> {
        if names.is_empty() {
            return Ok(());
        }

        // Remove the configuration first and the index last, so that no engine mistakes the remaining files for a
        // whole model.
        names.sort_by_key(|name| Reverse(FileRole::of(name)));
        let snapshot = paths::snapshot(&self.cache, &self.commit);

        paths::change(&self.cache, |folder| {
            stale_files::end_update(folder)?;
            for name in &names {
                folder.remove(&snapshot.join(name))?;
                folder.remove_empty_parents(&snapshot, name);
            }
            Ok(())
        })
    }

    /// Shows all files of the load in the cache.
    ///
    /// No program reads an incomplete file too early, because its name is a placeholder, or the gate blocks the read.
    pub fn show_all(&self, model: &ModelFiles) -> Result<()> {
        let is_complete = model.is_complete();
        self.remove_outdated(model)?;
        if !is_complete {
            self.remember_reference()?;
            if let Some(tree) = &self.tree {
                paths::change(&self.cache, |folder| tree.keep_spare(folder))?;
            }
        }

        // Show the index first and the configuration last, so that no engine starts before all files are shown.
        let mut files: Vec<_> = model.files().iter().collect();
        files.sort_by_key(|file| FileRole::of(file.name()));
        for file in files {
            if file.is_complete() && file.is_visible() {
                placement::show_complete(&self.cache, file)?;
            } else {
                links::link_staged(&self.cache, file.object())?;
            }
        }

        self.show(model.files())
    }

    /// Records the commit of the branch, so that the branch returns to it if the load ends incomplete, whoever has moved
    /// it meanwhile.
    pub fn remember_commit(&self) -> Result<()> {
        reference::remember(&self.cache, &self.commit)
    }

    /// Records the state of the branch, so that it can be restored if the load ends incomplete.
    fn remember_reference(&self) -> Result<()> {
        // A client that moves the reference itself does so before the snapshot is complete, too.
        if self.reference() != Reference::Unchanged {
            reference::remember(&self.cache, &self.commit)?;
        }
        // If the load creates the reference, restoring the branch means removing the reference again.
        if self.client != HubClient::None && self.reference() != Reference::Unchanged {
            reference::remember_absence(&self.cache, &self.commit)?;
        }
        Ok(())
    }

    /// Puts one complete file of a download into the cache.
    ///
    /// Only [`Self::show`] links the blobs into the snapshot, because an offline client would take the snapshot of an
    /// interrupted download for the whole model.
    pub fn show_file(&self, file: &File) -> Result<()> {
        if placement::place_file(&self.cache, file)? {
            // The file is now in its place in the cache, so it no longer needs its name in the model directory.
            placement::unstage(&self.cache, file)
        } else {
            // A model in memory stays in the model directory, so the cache can only link to it.
            links::link_staged(&self.cache, file.object())
        }
    }

    /// Links these objects into the snapshot.
    ///
    /// Does nothing if the client is huggingface_hub and waits for this load's locks. That client itself links the
    /// blobs that it asks for, and [`Self::link_whole_model`] links the remaining blobs.
    fn link_snapshot<'a>(&self, objects: impl Iterator<Item = &'a Object>) -> Result<()> {
        if self.client == HubClient::Locking {
            Ok(())
        } else {
            links::link_snapshot(&self.cache, &self.commit, objects)
        }
    }

    /// Links the blobs that huggingface_hub did not ask for into the snapshot, but only if all files are complete.
    ///
    /// A partial snapshot would mislead programs. The engine SGLang assumes that the weights in a snapshot are all
    /// the weights. Any program that asks for a specific commit also assumes that an existing snapshot of that commit
    /// is complete.
    fn link_whole_model(&self, loaded: &[Arc<File>]) {
        if !is_complete(loaded) {
            return;
        }

        let Self { cache, commit, downloaded, duplicates, left_to_client, .. } = self;
        let all_objects = || {
            loaded.iter().map(|file| file.object()).chain(downloaded).chain(duplicates).chain(left_to_client)
        };
        // If the revision is itself a commit, only add to a snapshot that the client has already created.
        if self.client == HubClient::Locking
            && all_objects().all(|object| paths::path(cache, commit, object).exists())
            && (cache.revision != *commit || self.snapshot_dir().exists())
        {
            // Ignore a failure, because the cache may be read-only.
            links::link_snapshot(cache, commit, all_objects()).ok();
        }

        // Link the blobs that no snapshot contains into a separate snapshot, under names that no program reads.
        leftovers::link_unnamed_blobs(cache, MovedBlobs::Keep);
    }

    /// Makes the loaded version final, so that the branch is not rolled back. All files must be complete.
    pub fn confirm(&self, loaded: &[Arc<File>]) -> Result<()> {
        self.link_whole_model(loaded);
        paths::change(&self.cache, |folder| {
            // Run both steps, even if the first one fails.
            let concluded = reference::confirm(folder);
            let ended = stale_files::end_update(folder);
            concluded.and(ended)
        })
    }

    /// Completes the snapshot with these files, and points the revision to the snapshot. The blobs must exist.
    pub fn show(&self, loaded: &[Arc<File>]) -> Result<()> {
        let Self { cache, commit, downloaded, duplicates, .. } = self;
        let all_objects = || loaded.iter().map(|file| file.object()).chain(downloaded).chain(duplicates);
        if all_objects().next().is_none() {
            return Ok(());
        }

        self.link_snapshot(all_objects())?;
        self.link_whole_model(loaded);
        self.adopt_downloaded();

        let index_entry =
            |object: &Object| Some((object.name.clone(), self.last_commits.get(&object.name)?.clone()));
        let updated = paths::change(cache, |folder| {
            index::add(folder, all_objects().filter_map(index_entry))?;
            tree::withdraw(folder, commit)?;
            reference::set_commit(folder, cache, commit, self.reference())?;
            if cache.hub == Hub::ModelScope && is_complete(loaded) {
                stale_files::end_update(folder)?;
            }
            links::remove_broken_links(folder)
        });
        match updated {
            // All files were already cached, so a failure to write is not fatal. The client also continues if it
            // cannot write the reference.
            Err(error) if loaded.is_empty() => {
                tracing::debug!(
                    event = "hub_cache_not_updated",
                    error = error_chain(&error),
                    "cannot write to the cache"
                );
            }
            updated => updated?,
        }

        tracing::info!(
            event = "model_in_hub_cache",
            folder = %cache.folder.display(),
            commit,
            "engines find the model by its name"
        );
        Ok(())
    }

    /// Takes the cached files into use.
    ///
    /// This removes their leftover partial downloads, warns about edited files, and logs how many cached files are
    /// used.
    fn adopt_downloaded(&self) {
        let Self { cache, commit, downloaded, .. } = self;
        for object in downloaded {
            partial_files::remove_partial_files(cache, object, BlobLock::NotHeld);

            let path = paths::path(cache, commit, object);
            if path.metadata().is_ok_and(|found| found.len() != object.size) {
                tracing::warn!(
                    event = "edited_file_kept",
                    file = %object.name,
                    real_path = %path.canonicalize().unwrap_or(path).display(),
                    "keeping a file whose size differs from the hub's; \
                     hint: to load it again, remove its real path"
                );
            }
        }

        if !downloaded.is_empty() {
            tracing::info!(
                event = "downloaded_files_used",
                files = downloaded.len(),
                bytes = %ByteSize(ossc_base::total_size(downloaded)),
                "using files that are already in the cache"
            );
        }
    }
}

/// The name of the snapshot for the version that `client` has listed.
async fn listed_commit(cache: &HubCache, client: &ossc_origin::Client) -> Result<String> {
    Ok(match cache.hub {
        Hub::HuggingFace => client.commit().await?.unwrap_or_else(|| cache.revision.clone()),
        Hub::ModelScope => cache.revision.clone(),
    })
}

fn is_complete(files: &[Arc<File>]) -> bool {
    files.iter().all(|file| file.is_complete())
}
