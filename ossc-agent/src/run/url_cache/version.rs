//! Finds out which version of a URL a program gets.
//!
//! For a URL such as `s3://bucket/model`, the user's cache has a directory for each version that was loaded. A program
//! normally gets the current version of the *source*, the store behind the URL. If the source is down, the program gets
//! the newest complete version in the cache.

use std::path::{Path, PathBuf};

use super::dirs::{self, VersionDir};
use crate::agent::telemetry::Telemetry;
use crate::error::LoadError;
use ossc_base::{Object, version_of};
use ossc_config::{Config, UrlCache};
use ossc_load::version::Basis;
use ossc_load::{CachedVersions, LoadSpec, Place, Plan, Purpose, SourceAnswer, recorded};
use ossc_modeldir::{compare_read_only, listed_version};

/// The objects that the program gets.
#[derive(Debug)]
pub(in crate::run) struct Version {
    pub(super) objects: Vec<Object>,
    /// The objects that the source lists, but that the program does not need.
    pub(super) excluded: Vec<Object>,
    /// Why the program gets this version.
    pub(super) basis: Basis,
    /// The directory that has the objects, if they come from an earlier load.
    pub(super) copy: Option<PathBuf>,
    /// The source's listing, which the load reuses. `None` if the objects come from an earlier load.
    pub(in crate::run) answer: Option<SourceAnswer>,
}

impl Version {
    /// Whether the version comes from an earlier load, without confirmation by the source.
    pub(super) fn is_offline(&self) -> bool {
        self.copy.is_some()
    }

    /// Whether some objects are compressed image layers. The names of the files in a layer are unknown until a load
    /// unpacks it.
    pub(super) fn has_layers(&self) -> bool {
        self.objects.iter().any(Object::is_layer)
    }

    /// The other directories in which a load into `model_dir` looks for layers that are already unpacked.
    ///
    /// A version without layers needs no such directories. Its unchanged files are hard-linked from the other versions
    /// before the load starts.
    pub(super) fn other_copies(&self, cache: &UrlCache, model_dir: &Path) -> Vec<PathBuf> {
        if !self.has_layers() {
            return Vec::new();
        }
        dirs::everywhere(cache).into_iter().map(|dir| dir.path).filter(|path| path != model_dir).collect()
    }

    /// The string that identifies this version in the version file of its directory.
    pub(super) fn name(&self) -> String {
        match &self.copy {
            Some(dir) => listed_version(dir, &self.objects),
            None => version_of(&self.objects),
        }
    }
}

/// What [`plan`] does if the listing shows that the model in the source is incomplete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum IfIncomplete {
    /// Fall back to the newest complete version in the cache.
    UseCopy,
    /// Fail, so that the caller can try again with fewer of the model's files.
    Fail,
}

/// Lists the source of `spec`, and chooses the version. `config` is needed only for the audit log of the requests.
pub(in crate::run) async fn plan(
    config: &Config,
    spec: &LoadSpec,
    cache: &UrlCache,
    if_incomplete: IfIncomplete,
) -> Result<Version, LoadError> {
    let mut telemetry = Telemetry::default();
    // If the audit log cannot be opened, the load reports that later.
    telemetry.open_audit_log(config).ok();

    let cached = Cached { spec, cache, if_incomplete };
    let Plan { listing, basis, destination, answer, .. } =
        ossc_load::plan(spec, Purpose::Serve, Place::Cache(&cached), telemetry.observers.clone()).await?;

    let copy = if basis == Basis::Current { None } else { Some(destination.model_dir().to_owned()) };
    Ok(Version { objects: listing.objects, excluded: listing.excluded, basis, copy, answer })
}

/// The versions of a URL in all places of the cache.
#[derive(Debug)]
struct Cached<'a> {
    spec: &'a LoadSpec,
    cache: &'a UrlCache,
    if_incomplete: IfIncomplete,
}

impl CachedVersions for Cached<'_> {
    fn newest_complete(&self, basis: Basis) -> Option<(PathBuf, Vec<Object>)> {
        if basis == Basis::IncompleteSource && self.if_incomplete == IfIncomplete::Fail {
            return None;
        }

        // The candidates are the cache's directories, followed by `copy_dir`, where a model in memory is saved on disk.
        // Take the first candidate whose files all match their objects.
        let in_cache = |dir: VersionDir| dir.objects().map(|objects| (dir.path, objects));
        let in_copy_dir = |dir: &PathBuf| Some((dir.clone(), recorded::objects(self.spec, dir, None).ok()?));
        let mut copies = dirs::usable(self.cache)
            .into_iter()
            .filter_map(in_cache)
            .chain(self.spec.copy_dir.iter().filter_map(in_copy_dir));

        copies.find(|(dir, objects)| !objects.is_empty() && compare_read_only(dir, objects).is_some())
    }

    /// Returns the directories that a new version would replace. The load checks the new version against each of them.
    fn replaced(&self) -> Vec<PathBuf> {
        let mut replaced = dirs::versions(self.cache);

        // So far, the list has this user's own versions with the same selection of files, which will be pruned. Add the
        // newest complete version, wherever it is, even though it may never be pruned.
        if let Some(newest) = dirs::usable(self.cache).into_iter().find(VersionDir::is_complete)
            && !replaced.contains(&newest)
        {
            replaced.insert(0, newest);
        }
        replaced.into_iter().map(|dir| dir.path).collect()
    }
}
