//! Chooses the version that a program gets of the URL in its command.
//!
//! That is the version that the source has, or during an outage the newest complete one. The launcher executes itself again with the
//! choice, so that each process of `run` has the same model directory and loads no other version into it.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use super::role::{self, Role};
use super::version_dirs::{self, VersionDir, VersionDirs};
use crate::agent::download::{StopSignals, block_on};
use crate::error::{Error, LoadError};
use ossc_base::{Object, version_of};
use ossc_config::{ChosenVersion, Config, UrlCache};
use ossc_load::download::DownloadObserver as _;
use ossc_load::update::{self, Loader};
use ossc_load::{Destination, listing, outage};
use ossc_modeldir::{compare_read_only, link_equal_files};
use ossc_origin::Observers;
use ossc_sys::file::FreeSpace;
use ossc_sys::{procfs, standard_error};

/// Interval of looks at the programs of earlier versions.
const CLEAN_INTERVAL: Duration = Duration::from_millis(500);
/// More than a layout needs besides the bytes of its files: a fixed part, and a share of these bytes.
const RESERVE_BYTES: u64 = 4 << 20;
const RESERVE_DIVISOR: u64 = 256;

/// The objects that the program gets.
#[derive(Debug)]
struct Version {
    objects: Vec<Object>,
    /// They are those of an earlier load.
    is_offline: bool,
}

/// Gives the version a model directory, and executes `run` again for it.
pub(super) fn choose_and_execute(config: &Config, cache: &UrlCache) -> Result<Infallible, Error> {
    let failed = |source| Error::Cache { path: cache.folder.clone(), source };
    let version = if config.offline {
        find_copy(config, cache).ok_or(LoadError::NothingRecorded { model_dir: cache.folder.clone() })?
    } else {
        list_unless_stopped(config, cache)?
    };
    let model_dir = match VersionDirs::lock(cache, &config.url()) {
        Ok(dirs) => reserve(config, cache, &dirs, &version)?.path,
        // An image may have the model in a read-only cache.
        Err(error) => (all_dirs(cache).into_iter().chain(cache.legacy_dirs.clone()))
            .find(|dir| compare_read_only(dir, &version.objects).is_some())
            .ok_or_else(|| failed(error))?,
    };
    let chosen =
        ChosenVersion { model_dir, version: version_of(&version.objects), is_offline: version.is_offline };
    let text = serde_json::to_string(&chosen).map_err(|error| failed(error.into()))?;
    Ok(role::execute_again(std::env::args_os(), ChosenVersion::VARIABLE, &text)
        .map_err(ossc_sys::Error::context("start ossc-agent again"))?)
}

fn all_dirs(cache: &UrlCache) -> Vec<PathBuf> {
    version_dirs::list_all(cache).into_iter().map(|dir| dir.path).collect()
}

/// The newest version whose files are all complete.
fn find_copy(config: &Config, cache: &UrlCache) -> Option<Version> {
    let own = version_dirs::list(cache).into_iter().filter_map(|dir| Some((dir.objects()?, dir.path)));
    // The directory of an image may belong to another user.
    let others = cache.legacy_dirs.iter().chain(&config.copy_dir);
    let others =
        others.filter_map(|dir| Some((listing::recorded_objects(config, dir, None).ok()?, dir.clone())));
    let (objects, _) = own.chain(others).find(|(objects, dir)| compare_read_only(dir, objects).is_some())?;
    Some(Version { objects, is_offline: true })
}

fn list_unless_stopped(config: &Config, cache: &UrlCache) -> Result<Version, Error> {
    block_on(async {
        // Process 1 of a container has no default actions.
        let mut stop = StopSignals::listen()?;
        let listed = tokio::select! {
            listed = list(config, cache) => Some(listed),
            _ = stop.next_demand() => None,
        };
        match (stop.finish().await, listed) {
            (None, Some(listed)) => Ok(listed?),
            (signal, _) => Err(Error::Interrupted(signal.unwrap_or(nix::sys::signal::Signal::SIGTERM))),
        }
    })
}

async fn list(config: &Config, cache: &UrlCache) -> Result<Version, LoadError> {
    let client = ossc_load::connect(config, Observers::default())?;
    let list = async {
        let mut listing = listing::list_source(config, &client, 0..=0).await?;
        // The weights of a side folder, such as `original`, are no model for the engine.
        listing.excluded.retain(|object| !object.name.contains('/'));
        for earlier in version_dirs::list(cache) {
            update::check(config, &Destination::Directory(earlier.path), &client, &listing, Loader::Agent)
                .await?;
        }
        Ok(Version { objects: listing.objects, is_offline: false })
    };
    outage::list_or_copy(config, &client, list, || find_copy(config, cache)).await
}

/// Finds or creates the directory of a version, and reserves it for the program.
fn reserve(
    config: &Config,
    cache: &UrlCache,
    dirs: &VersionDirs<'_>,
    version: &Version,
) -> Result<VersionDir, Error> {
    let failed = |source| Error::Cache { path: cache.folder.clone(), source };
    let (name, mut missing_bytes) = (version_of(&version.objects), 0);
    // A directory whose load has never laid out the files may lack links and space.
    let fits = |dir: &VersionDir| dir.has_version(&name) && (dir.is_in_use() || dir.objects().is_some());
    let found = version_dirs::list(cache).into_iter().find(fits);
    let is_new = found.is_none();
    let dir = found.map_or_else(|| dirs.create(), Ok).map_err(failed)?;
    // The tmpfs of a model in memory needs an empty directory.
    if is_new && !config.in_memory {
        missing_bytes = link_equal_files(&dir.path, &version.objects, &all_dirs(cache))?;
    }
    if is_new {
        dir.set_version(&name).map_err(failed)?;
    } else if !version.is_offline {
        // This only renews its time, and a full disk must not keep a program from a model that is there.
        dir.set_version(&name).ok();
    }
    dir.reserve_for_program().map_err(failed)?;
    dirs.prune();
    if needs_their_space(cache, missing_bytes) {
        dirs.remove_unused();
    }
    if version_dirs::list(cache).len() > 1 {
        // Without that process, the next start removes them.
        role::spawn_beside(Role::Cleaner(std::process::id()), None).ok();
    }
    Ok(dir)
}

/// Whether these bytes fit only without the unused versions. Otherwise those stay for an outage.
fn needs_their_space(cache: &UrlCache, bytes: u64) -> bool {
    let unused = version_dirs::list_all(cache).into_iter().filter(|dir| !dir.is_in_use());
    let freed: u64 = unused.map(|dir| dir.unshared_bytes()).sum();
    let needed = bytes.saturating_add(bytes / RESERVE_DIVISOR + RESERVE_BYTES);
    bytes > 0 && FreeSpace::bytes_in(&cache.folder).is_some_and(|free| free < needed && free + freed >= bytes)
}

/// The work of the cleaner: removes the earlier versions when the new one is complete and their programs have ended. It lasts no longer
/// than the process `program`.
pub(crate) fn remove_earlier_versions(config: &Config, program: u32) {
    let Some(cache) = &config.url_cache else { return };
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
