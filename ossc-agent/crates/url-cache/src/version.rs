//! Finds out which version of a URL a program gets.
//!
//! That is normally the source's current version. If the source fails, it is the newest complete version in the cache.
//! A command that names a version gets that one or an error.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashSet};
use std::path::{Path, PathBuf};

use futures_util::{StreamExt as _, stream};

use crate::dir::{VersionDir, short_id};
use crate::error::Error;
use crate::folder::{UrlFolder, all_dirs, dirs_in, newest_first};
use crate::retention::contains;
use ossc_base::{Object, version_of};
use ossc_config::UrlCache;
use ossc_formats::{series_of, split_folder};
use ossc_load::listing::{MAX_PARALLEL_REQUESTS, locations};
use ossc_load::version::Basis;
use ossc_load::{CachedVersions, LoadSpec, Place, Plan, Purpose, SourceAnswer, recorded};
use ossc_modeldir::{EqualFiles, Location, compare_read_only, listed_version, recorded_objects};
use ossc_origin::{Client, Observers};

/// The size from which a file is shared with another version. A smaller one, such as a configuration, is copied or
/// fetched. People edit such files in place, and that must not change another model.
const MIN_LINKED_BYTES: u64 = 256 << 10;

/// The objects that the program gets.
#[derive(Debug)]
pub struct Version {
    /// The objects that the program reads.
    pub objects: Vec<Object>,
    /// The objects that the source lists, but that the program does not need.
    pub excluded: Vec<Object>,
    /// Why the program gets this version.
    pub basis: Basis,
    /// The source's listing, which the load reuses. `None` if the objects come from an earlier load.
    pub answer: Option<SourceAnswer>,
    /// The hash of `objects`, to which the load is pinned.
    pub(crate) hash: String,
    /// The hash of `objects` and `excluded`, as in a label.
    pub(crate) listing: String,
    /// Where the objects are, if they come from an earlier load.
    pub(crate) copy: Option<LocalCopy>,
    /// The directories of other URLs that have some of the files.
    pub(crate) donors: Vec<PathBuf>,
    /// The source of the objects.
    pub(crate) location: Location,
    /// Who is told about further requests.
    pub(crate) observers: Observers,
}

/// Where a complete version was found.
#[derive(Debug, Clone)]
pub(crate) enum LocalCopy {
    /// In a directory of the URL.
    Own(VersionDir),
    /// In a `subfolder` of the directory of a prefix above the URL, whose version file has `hash`.
    Above { dir: VersionDir, hash: String, subfolder: String },
    /// In `--copy-dir`, where a model in memory is saved.
    DiskCopy,
}

impl Version {
    /// Whether the version comes from an earlier load, without confirmation by the source.
    #[must_use]
    pub fn is_offline(&self) -> bool {
        self.copy.is_some()
    }

    /// Whether some objects are compressed image layers. The names of the files in a layer are unknown until a load
    /// unpacks it.
    #[must_use]
    pub fn has_layers(&self) -> bool {
        self.objects.iter().any(Object::is_layer)
    }

    /// All objects that the source lists.
    pub(crate) fn listed(&self) -> impl Iterator<Item = &Object> {
        self.objects.iter().chain(&self.excluded)
    }

    /// The objects whose files are worth a hard link.
    pub(crate) fn large_objects(&self) -> Vec<Object> {
        self.objects.iter().filter(|object| object.size >= MIN_LINKED_BYTES).cloned().collect()
    }

    /// Finds the equal files among all models of the endpoint. Requests the checksums that this takes.
    async fn find_donors(&mut self, cache: &UrlCache, client: &Client) {
        let large = self.large_objects();
        if large.is_empty() {
            return;
        }

        let mut folders = UrlFolder::own_beside(cache);
        folders.retain(|folder| {
            folder.path != cache.folder && cache.has_same_endpoint(&folder.url, &folder.path)
        });
        let own = all_dirs(cache);
        let dirs = own.iter().chain(folders.iter().flat_map(|folder| &folder.dirs));
        let dirs: Vec<_> = dirs.map(|dir| dir.path.clone()).collect();
        let equal = EqualFiles::find(&dirs, &large, self.location.clone());

        // An object without its checksum is simply fetched, and the load reports what is wrong with it.
        let add_checksum = async |object: &mut Object| {
            if let Ok(current) = client.head(object).await
                && current.etag == object.etag
            {
                object.digest = current.digest;
            }
        };
        let undecided = self.objects.iter_mut().filter(|object| equal.needs_checksum(object));
        stream::iter(undecided).for_each_concurrent(MAX_PARALLEL_REQUESTS, add_checksum).await;

        let donors: BTreeSet<_> = self.objects.iter().flat_map(|object| equal.dirs_with(object)).collect();
        self.donors = donors.into_iter().map(Path::to_owned).collect();
    }
}

/// What [`plan`] does if the listing shows that the model in the source is incomplete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfIncomplete {
    /// Fall back to the newest complete version in the cache.
    UseCopy,
    /// Fail, so that the caller can try again with fewer of the model's files.
    Fail,
}

/// Lists the source of `spec`, and chooses the version. Writes nothing.
///
/// # Errors
/// If neither the source nor the cache has a version that the command accepts.
pub async fn plan(
    spec: &LoadSpec,
    cache: &UrlCache,
    if_incomplete: IfIncomplete,
    observers: Observers,
) -> Result<Version, Error> {
    let cached = Cached { spec, cache, if_incomplete, found: RefCell::new(None) };
    let planned = ossc_load::plan(spec, Purpose::Serve, Place::Cache(&cached), observers.clone()).await;
    if let (Err(ossc_load::Error::NothingRecorded { .. }), Some(id)) = (&planned, &cache.named_version) {
        return Err(unknown_version(id, cache, None));
    }

    let plan = planned?;
    let client = plan.client().clone();
    let Plan { listing, basis, destination, answer, .. } = plan;
    let copy = cached.found.take().filter(|_| basis != Basis::Current);
    let hash = match copy {
        Some(_) => listed_version(destination.model_dir(), &listing.objects),
        None => version_of(&listing.objects),
    };

    let mut version = Version {
        listing: version_of(&[&listing.objects[..], &listing.excluded].concat()),
        objects: listing.objects,
        excluded: listing.excluded,
        basis,
        answer,
        hash,
        copy,
        donors: Vec::new(),
        // The cache is for models with one source.
        location: locations(spec).swap_remove(0),
        observers,
    };
    if version.is_offline() {
        return Ok(version);
    }

    let current = short_id(&version.listing);
    if let Some(id) = cache.named_version.as_ref().filter(|id| **id != current) {
        return Err(unknown_version(id, cache, Some(&current)));
    }
    if find_own(cache, &version).is_none() {
        version.find_donors(cache, &client).await;
    }
    Ok(version)
}

/// Whether a directory with these files is of the source's version, and has all that the program reads.
fn suffices(cache: &UrlCache, dir: &VersionDir, files: &[Object], version: &Version) -> bool {
    let is_accepted = cache.named_version.is_none() || dir.id() == cache.named_version;
    if version.has_layers() {
        // All choices of files are unpacked from the same layers, whose files the listing does not name.
        return is_accepted && dir.has_version(&version.hash) && dir.serves(cache);
    }
    is_accepted && contains(version.listed(), files) && contains(files, &version.objects)
}

/// Whether a directory [suffices], and the files are intact.
pub(crate) fn holds(cache: &UrlCache, dir: &VersionDir, version: &Version) -> bool {
    let Ok(files) = recorded_objects(&dir.path) else { return false };
    let wanted = if version.has_layers() { dir.objects() } else { Some(version.objects.clone()) };

    suffices(cache, dir, &files, version)
        && wanted.is_some_and(|wanted| compare_read_only(&dir.path, &wanted).is_some())
}

/// Finds the directory in the URL's own folder that has the version, or in which its load has begun.
pub(crate) fn find_own(cache: &UrlCache, version: &Version) -> Option<VersionDir> {
    let is_complete =
        |dir: &&VersionDir| dir.complete_objects().is_some_and(|files| suffices(cache, dir, &files, version));
    // A directory whose load has not begun may lack its links. Some layers may be unpacked before there are records.
    let is_begun = |dir: &&VersionDir| {
        let is_same_load = dir.has_version(&version.hash) || dir.label().load.as_ref() == Some(&version.hash);
        let is_accepted = cache.named_version.is_none() || dir.id() == cache.named_version;
        let has_begun = if version.has_layers() {
            dir.choices().contains(&cache.choice())
        } else {
            dir.is_reserved() || dir.objects().is_some()
        };
        is_same_load && is_accepted && has_begun
    };

    let dirs = dirs_in(&cache.folder);
    dirs.iter().find(is_complete).or_else(|| dirs.iter().find(is_begun)).cloned()
}

/// The error for a named version that cannot be had. `current` is the source's version, if the source was asked.
fn unknown_version(id: &str, cache: &UrlCache, current: Option<&str>) -> Error {
    let complete: Vec<_> = usable_dirs(cache).into_iter().filter(VersionDir::is_complete).collect();
    if let Some(dir) = complete.iter().find(|dir| dir.id().as_deref() == Some(id)) {
        let objects = dir.objects().unwrap_or_default();
        let changed = objects.into_iter().find(|object| !is_intact(&dir.path, std::slice::from_ref(object)));
        let file = dir.path.join(changed.map(|object| object.name).unwrap_or_default());
        return Error::ChangedVersion { id: id.to_owned(), url: cache.url.clone(), file };
    }

    let mut ids: Vec<_> = complete.iter().filter_map(VersionDir::id).collect();
    ids.dedup();

    let in_cache = if ids.is_empty() { "no complete version".to_owned() } else { ids.join(", ") };
    let at_source = current.map(|current| format!(", and the source has {current}")).unwrap_or_default();
    let found = format!("the cache has {in_cache}{at_source}");
    Error::UnknownVersion { id: id.to_owned(), url: cache.url.clone(), found }
}

/// The directories that can stand in for the source, the newest first.
///
/// Most models have no files beyond those that engines read, so these also stand in for all files.
fn usable_dirs(cache: &UrlCache) -> Vec<VersionDir> {
    let for_engines = cache.for_engines();
    let mut dirs = all_dirs(cache);
    dirs.retain(|dir| dir.serves(for_engines.as_ref().unwrap_or(cache)));
    dirs
}

/// The versions of a URL in all roots of the cache.
#[derive(Debug)]
struct Cached<'a> {
    spec: &'a LoadSpec,
    cache: &'a UrlCache,
    if_incomplete: IfIncomplete,
    /// The last result of `newest_complete`.
    found: RefCell<Option<LocalCopy>>,
}

/// A complete version, the folder with its files, and their objects.
type Complete = (LocalCopy, PathBuf, Vec<Object>);

impl Cached<'_> {
    /// The newest version in the directories of the URL, and of the prefixes above it.
    fn in_cache(&self) -> Option<Complete> {
        let above = self.cache.folders_above();
        let dirs =
            usable_dirs(self.cache).into_iter().chain(above.iter().flat_map(|(folder, _)| dirs_in(folder)));

        let is_accepted =
            |dir: &VersionDir| self.cache.named_version.is_none() || dir.id() == self.cache.named_version;
        let examine = |dir: VersionDir| match above.iter().find(|(folder, _)| folder == dir.folder()) {
            Some((_, name)) => file_in(dir, name),
            None => {
                let objects = dir.objects().filter(|objects| is_intact(&dir.path, objects))?;
                let path = dir.path.clone();
                Some((LocalCopy::Own(dir), path, objects))
            }
        };
        newest_first(dirs).into_iter().filter(is_accepted).find_map(examine)
    }

    fn in_copy_dir(&self) -> Option<Complete> {
        let dir = self.spec.copy_dir.as_ref().filter(|_| self.cache.named_version.is_none())?;
        let objects =
            recorded::objects(self.spec, dir, None).ok().filter(|objects| is_intact(dir, objects))?;
        Some((LocalCopy::DiskCopy, dir.clone(), objects))
    }
}

fn is_intact(dir: &Path, objects: &[Object]) -> bool {
    !objects.is_empty() && compare_read_only(dir, objects).is_some()
}

/// Finds the file `name` in the directory of a prefix, and all other parts if it belongs to a series.
fn file_in(dir: VersionDir, name: &str) -> Option<Complete> {
    let hash = dir.version()?;
    let series = series_of(name);
    let mut objects = dir.objects()?;
    objects.retain(|object| object.name == name || (series.is_some() && series_of(&object.name) == series));

    let names: HashSet<_> = objects.iter().map(|object| object.name.as_str()).collect();
    let is_whole = names.contains(name) && series.is_none_or(|series| series.count == names.len());
    if !is_whole || !is_intact(&dir.path, &objects) {
        return None;
    }

    let (subfolder, _) = split_folder(name);
    let path = dir.path.join(subfolder);
    Some((LocalCopy::Above { dir, hash, subfolder: subfolder.to_owned() }, path, objects))
}

impl CachedVersions for Cached<'_> {
    fn newest_complete(&self, basis: Basis) -> Option<(PathBuf, Vec<Object>)> {
        let takes_copy = match basis {
            Basis::Immutable => self.cache.named_version.is_some(),
            Basis::IncompleteSource => self.if_incomplete == IfIncomplete::UseCopy,
            _ => true,
        };
        if !takes_copy {
            return None;
        }

        let (copy, path, objects) = self.in_cache().or_else(|| self.in_copy_dir())?;
        self.found.replace(Some(copy));
        Some((path, objects))
    }

    /// The newest complete version for this choice of files, against which the load checks the new one.
    fn replaced(&self) -> Vec<PathBuf> {
        let newest = usable_dirs(self.cache).into_iter().find(VersionDir::is_complete);
        Vec::from_iter(newest.map(|dir| dir.path))
    }
}
