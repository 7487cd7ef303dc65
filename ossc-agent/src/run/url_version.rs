//! Gives the version of the URL in a command its model directory.
//!
//! The plan has the version of the source, or during an outage the newest complete one of the cache. The launcher executes itself again with the
//! choice, so that each process of `run` has the same model directory and loads no other version into it.
//!
//! A complete copy in another place of the cache is used where it is. So is one of `download --cache`, which has more files than most
//! programs choose, if the source is not asked or the files cannot be linked.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::version_dirs::{self, VersionDir, VersionDirs};
use crate::agent::telemetry::Telemetry;
use crate::error::{Error, LoadError};
use ossc_base::{Object, total_size, version_of};
use ossc_config::{ChosenVersion, Config, UrlCache};
use ossc_load::medium::space_needed;
use ossc_load::other_users::is_unfinished;
use ossc_load::version::Basis;
use ossc_load::{CachedVersions, LoadSpec, Plan, Purpose, SourceAnswer, recorded};
use ossc_modeldir::{
    compare_read_only, copy_equal_files, link_equal_files, listed_version, recorded_objects,
};
use ossc_sys::file::FreeSpace;
use ossc_sys::{procfs, standard_error};

/// Interval of looks at the programs of earlier versions.
const CLEAN_INTERVAL: Duration = Duration::from_millis(500);

/// The objects that the program gets.
#[derive(Debug)]
pub(super) struct Version {
    pub(super) objects: Vec<Object>,
    /// The other objects of the source.
    pub(super) excluded: Vec<Object>,
    /// The directory that has the objects, if they are those of an earlier load.
    copy: Option<PathBuf>,
    /// The listing for the load, unless the version is that of a copy.
    pub(super) answer: Option<SourceAnswer>,
}

impl Version {
    /// Whether the source has not confirmed it.
    pub(super) fn is_offline(&self) -> bool {
        self.copy.is_some()
    }

    /// Whether compressed layers stand for files, whose names only a load finds out.
    pub(super) fn has_layers(&self) -> bool {
        self.objects.iter().any(Object::is_layer)
    }

    /// The other directories from which a load into `model_dir` takes the files of equal layers. All other files are linked before.
    pub(super) fn other_copies(&self, cache: &UrlCache, model_dir: &Path) -> Vec<PathBuf> {
        let paths = self.has_layers().then(|| all_dirs(cache)).into_iter().flatten().map(|dir| dir.path);
        paths.filter(|path| path != model_dir).collect()
    }

    /// The name that its directory has for it.
    pub(super) fn name(&self) -> String {
        self.copy.as_ref().map_or_else(|| version_of(&self.objects), |dir| listed_version(dir, &self.objects))
    }
}

/// What the new directory of a version has before its load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Contents {
    /// Hard links to the equal files of other versions.
    EqualFiles,
    /// Nothing, because an agent mounts a tmpfs there.
    Empty,
}

/// What a plan does if the source provably has no whole model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IfIncomplete {
    /// It takes the newest complete version of the cache.
    UseCopy,
    /// It fails, because the caller has a smaller choice of files to try.
    Fail,
}

/// Gives the version a model directory for the program of `run`.
pub(super) fn choose_for_program(
    config: &Config,
    cache: &UrlCache,
    version: &Version,
    contents: Contents,
) -> Result<ChosenVersion, Error> {
    let dir = choose_dir(config, cache, version, contents)?;

    // No load may change the directory of another choice of files.
    let is_offline = version.is_offline() || is_superset(cache, &dir);
    let other_copies = version.other_copies(cache, &dir.path);
    Ok(ChosenVersion { model_dir: dir.path, version: version.name(), is_offline, other_copies })
}

/// Whether the cache has more than one version of the URL for the program's choice of files.
pub(super) fn has_earlier_versions(cache: &UrlCache) -> bool {
    version_dirs::list(cache).len() > 1
}

/// The model directory of a version, which is reserved for this process: a complete copy, or one of the program's choice in the URL's folder.
pub(super) fn choose_dir(
    config: &Config,
    cache: &UrlCache,
    version: &Version,
    contents: Contents,
) -> Result<VersionDir, Error> {
    let is_used_in_place = |dir: &VersionDir| match &version.copy {
        Some(copy) => dir.path == *copy && (is_elsewhere(cache, dir) || is_superset(cache, dir)),
        None => is_elsewhere(cache, dir),
    };
    for dir in candidates(cache).filter(is_used_in_place) {
        let _lock = dir.lock_url();
        if reserve_copy(cache, &dir, version) {
            return Ok(dir);
        }
    }
    let dirs = VersionDirs::lock(cache, &config.url())
        .map_err(|source| Error::Cache { path: cache.folder.clone(), source });
    dirs.and_then(|dirs| reserve(cache, &dirs, version, contents)).or_else(|error| {
        // The cache may be full, or the read-only one of an image.
        let has_version = |dir: &VersionDir| {
            let _lock = dir.lock_url();
            reserve_copy(cache, dir, version)
        };
        // Layers do not tell whether the directory of another choice has all files of this one.
        let dirs = if version.has_layers() { candidates(cache).collect() } else { all_dirs(cache) };
        dirs.into_iter().find(has_version).ok_or(error)
    })
}

/// Reserves a directory if it has all files of the version, and none that the source has dropped. The caller has the lock of its URL.
fn reserve_copy(cache: &UrlCache, dir: &VersionDir, version: &Version) -> bool {
    let listed: HashSet<_> = version.objects.iter().chain(&version.excluded).map(|it| &it.name).collect();
    let fits = if version.has_layers() {
        // The copy for an engine has the same layers as one with all files.
        let may_lack_files = cache.dir_prefix == cache.all_files_prefix && is_superset(cache, dir);
        let files = dir.objects().filter(|_| dir.has_version(&version.name()) && !may_lack_files);
        files.is_some_and(|files| compare_read_only(&dir.path, &files).is_some())
    } else {
        recorded_objects(&dir.path).is_ok_and(|all| all.iter().all(|it| listed.contains(&it.name)))
            && compare_read_only(&dir.path, &version.objects).is_some()
    };
    if fits {
        // The place may be read-only.
        dir.reserve_for_program().ok();
    }
    fits
}

/// The model directories of the URL in all places and of all choices, the newest first.
pub(super) fn all_dirs(cache: &UrlCache) -> Vec<VersionDir> {
    let folders = std::iter::once(&cache.folder).chain(&cache.other_folders);
    // The directory of an image may belong to another user.
    let legacy = cache.legacy_dirs.iter().filter(|path| path.is_dir()).cloned().map(VersionDir::legacy);
    let mut dirs: Vec<_> = folders.flat_map(|folder| version_dirs::list_in(folder)).chain(legacy).collect();
    dirs.sort_by_cached_key(|dir| Reverse(dir.last_listed()));
    dirs
}

/// The directories of [`all_dirs`] that have the files which the program chooses.
fn candidates(cache: &UrlCache) -> impl Iterator<Item = VersionDir> {
    let serves =
        |dir: &VersionDir| dir.is_legacy || dir.has_prefix(&cache.dir_prefix) || is_superset(cache, dir);
    all_dirs(cache).into_iter().filter(serves)
}

/// Whether the directory is of another choice, which has all files of the program's one.
fn is_superset(cache: &UrlCache, dir: &VersionDir) -> bool {
    cache.superset_prefixes.iter().any(|prefix| dir.has_prefix(prefix))
}

/// Whether the directory is in another place of the cache, or in the folder of another user.
fn is_elsewhere(cache: &UrlCache, dir: &VersionDir) -> bool {
    let above = |path: &Path| path.parent()?.canonicalize().ok();
    above(&dir.path) != if dir.is_legacy { above(&cache.folder) } else { cache.folder.canonicalize().ok() }
}

/// The directories of a URL in all places of the cache.
#[derive(Debug)]
struct Versions<'a> {
    spec: &'a LoadSpec,
    cache: &'a UrlCache,
    if_incomplete: IfIncomplete,
}

impl CachedVersions for Versions<'_> {
    fn newest_complete(&self, basis: Basis) -> Option<(PathBuf, Vec<Object>)> {
        if basis == Basis::IncompleteSource && self.if_incomplete == IfIncomplete::Fail {
            return None;
        }

        let cached = candidates(self.cache).filter_map(|dir| Some((dir.path.clone(), dir.objects()?)));
        let on_disk = self.spec.copy_dir.iter();
        let on_disk =
            on_disk.filter_map(|dir| Some((dir.clone(), recorded::objects(self.spec, dir, None).ok()?)));
        cached
            .chain(on_disk)
            .find(|(dir, objects)| !objects.is_empty() && compare_read_only(dir, objects).is_some())
    }

    fn replaced(&self) -> Vec<PathBuf> {
        let own = version_dirs::list(self.cache);
        // The versions of other places and choices are not pruned, so one counts only while it is the newest.
        let newest = candidates(self.cache).find(|dir| !is_unfinished(&dir.path) && dir.objects().is_some());
        newest.filter(|dir| !own.contains(dir)).into_iter().chain(own).map(|dir| dir.path).collect()
    }
}

/// Plans which version of `spec` the program gets. `config` has the audit log.
pub(super) async fn plan(
    config: &Config,
    spec: &LoadSpec,
    cache: &UrlCache,
    if_incomplete: IfIncomplete,
) -> Result<Version, LoadError> {
    let versions = Versions { spec, cache, if_incomplete };
    let mut telemetry = Telemetry::default();
    // The load reports an audit log that cannot be opened.
    telemetry.open_audit_log(config).ok();
    let Plan { listing, basis, destination, answer, .. } =
        ossc_load::plan(spec, Purpose::Cache(&versions), telemetry.observers.clone()).await?;
    let copy = (basis != Basis::Current).then(|| destination.model_dir().to_owned());
    Ok(Version { objects: listing.objects, excluded: listing.excluded, copy, answer })
}

/// Finds or creates the directory of a version, and reserves it for the program.
fn reserve(
    cache: &UrlCache,
    dirs: &VersionDirs<'_>,
    version: &Version,
    contents: Contents,
) -> Result<VersionDir, Error> {
    let failed = |source| Error::Cache { path: cache.folder.clone(), source };
    let (name, mut missing_bytes) = (version.name(), 0);
    // A directory whose load has never laid out the files may lack links and space. It may have unpacked layers, though.
    let has_begun = |dir: &VersionDir| dir.is_in_use() || dir.objects().is_some() || version.has_layers();
    let fits = |dir: &VersionDir| dir.has_version(&name) && has_begun(dir);
    let found = version_dirs::list(cache).into_iter().find(fits);
    let is_new = found.is_none();
    let dir = found.map_or_else(|| dirs.create(), Ok).map_err(failed)?;
    if is_new && contents == Contents::EqualFiles {
        let others: Vec<_> = all_dirs(cache).into_iter().map(|other| other.path).collect();
        missing_bytes =
            link_equal_files(&dir.path, &version.objects, &others).inspect_err(|_| drop(dir.remove()))?;
    }
    // The files of an image have new inodes, so they are not linked.
    if missing_bytes > 0
        && let Some(copy) = (version_dirs::list_in(&cache.folder).into_iter())
            .find(|other| is_superset(cache, other) && reserve_copy(cache, other, version))
    {
        dir.remove().ok();
        return Ok(copy);
    }
    if missing_bytes > 0
        && let Some((copy, files)) = find_unlinked_files(cache, &dir, version)
    {
        // The copy must not be removed to make room: it has the model if the further files cannot be loaded.
        copy.reserve_for_program().ok();
        if FreeSpace::has_room(&cache.folder, missing_bytes) {
            copy_equal_files(&dir.path, &files, &copy.path).inspect_err(|_| drop(dir.remove()))?;
            missing_bytes = missing_bytes.saturating_sub(total_size(&files));
        }
    }
    if is_new {
        dir.set_version(&name).map_err(failed)?;
    } else if !version.is_offline() {
        // This only renews its time, and a full disk must not keep a program from a model that is there.
        dir.set_version(&name).ok();
    }
    dir.reserve_for_program().map_err(failed)?;
    dirs.prune();
    if needs_their_space(cache, missing_bytes, version.objects.len()) {
        dirs.remove_unused();
    }
    Ok(dir)
}

/// For a new directory with all files: the copy for engines of the same version, and its files that could not be linked. Such a copy
/// is in an image, on another file system, or of another user.
fn find_unlinked_files(
    cache: &UrlCache,
    dir: &VersionDir,
    version: &Version,
) -> Option<(VersionDir, Vec<Object>)> {
    let for_engines = cache.for_engines()?;
    let listed: HashSet<_> = version.objects.iter().map(|it| (&it.name, it.etag.as_str())).collect();

    all_dirs(cache).into_iter().filter(|copy| copy.has_prefix(&for_engines.dir_prefix)).find_map(|copy| {
        let mut files = copy.objects()?;
        if !files.iter().all(|it| listed.contains(&(&it.name, it.etag.as_str()))) {
            return None;
        }

        files.retain(|file| !dir.path.join(&file.name).exists());
        let is_useful = !files.is_empty() && compare_read_only(&copy.path, &files).is_some();
        is_useful.then_some((copy, files))
    })
}

/// Whether these bytes, in at most so many files, fit only without the unused versions. Otherwise those stay for an outage.
fn needs_their_space(cache: &UrlCache, bytes: u64, files: usize) -> bool {
    let unused = version_dirs::list_all(cache).into_iter().filter(|dir| !dir.is_in_use());
    let freed: u64 = unused.map(|dir| dir.unshared_bytes()).sum();
    // Each file may end with a byte that takes a page.
    let needed = space_needed(std::iter::repeat_n(1, files).chain([bytes]));
    bytes > 0 && FreeSpace::bytes_in(&cache.folder).is_some_and(|free| free < needed && free + freed >= bytes)
}

/// The work of the cleaner: removes the earlier versions when the new one is complete and their programs have ended. It lasts no longer
/// than the process `program`.
pub(crate) fn remove_earlier_versions(config: &Config, program: u32) {
    let Some(cache) = &config.run.url_cache else { return };
    standard_error::close();
    // Otherwise its file system could not be unmounted.
    std::env::set_current_dir("/").ok();
    let mut is_alive = true;
    while is_alive && version_dirs::list(cache).len() > 1 {
        std::thread::sleep(CLEAN_INTERVAL);
        is_alive = procfs::is_alive(program);
        if cache.folder.exists() {
            VersionDirs::lock(cache, &config.url()).map(|dirs| dirs.prune()).ok();
        }
    }
}
