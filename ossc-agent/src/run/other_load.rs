//! The download of `run`, which gives way to another load of the same model.
//!
//! An agent shows all files at once, so the program can start. Another download shows them one by one, so this one waits for it.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::preload::{
    self,
    downloader::{BUSY, Report, UPDATE},
    library::Variables,
};
use crate::agent::StartMode;
use crate::agent::dependents::join_load;
use crate::agent::download::{StopSignals, block_on, with_monitor};
use crate::agent::telemetry::Telemetry;
use crate::error::{Error, LoadError};
use ossc_base::Object;
use ossc_config::{Config, HubClient};
use ossc_load::download::DownloadObserver;
use ossc_load::other_users::{has_earlier_weights, is_loaded_by_other_user, is_unfinished};
use ossc_load::version::Basis;
use ossc_load::{Listing, Plan, Purpose};
use ossc_modeldir::{Error as DirError, is_essential};
use ossc_origin::Observers;

/// Interval of looks at the other load.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How the wait of a launcher has ended.
pub(super) enum Provided {
    /// The program can start, with these variables.
    Files(Variables),
    Interrupted(Signal),
    /// See [`Report::Failed`].
    Failed(u8),
}

/// Returns when a program can read the model: it is downloaded, or an agent or a downloader serves it. `library` has the
/// variables of the preloaded library, or why it cannot serve. `advice` ends the line that announces a hub's download.
///
/// # Errors
/// Those of a download.
pub(super) fn download_or_join(
    config: &Config,
    library: Result<Variables, String>,
    advice: &str,
) -> Result<Provided, Error> {
    let (model_dir, is_of_hub) = (&config.files.model_dir, config.hub_cache.is_some());
    unless_stopped(async {
        let stop = StopSignals::listen()?;
        let (advice, may_use_library) = match &library {
            _ if is_of_hub => (advice.to_owned(), library.is_ok()),
            // An agent shows its files at once, and no library can wait for it.
            Ok(_) if is_served(config).await? => (BUSY.to_owned(), false),
            // A start on a loaded model needs only one listing.
            Ok(_) if has_earlier_weights(model_dir) => (UPDATE.to_owned(), true),
            Ok(variables) => match start_library(variables).await {
                Ok(provided) => return Ok(Some(provided)),
                Err(reason) => (reason, false),
            },
            Err(reason) => (reason.clone(), false),
        };
        let mut listed = Listed {
            advice: Some(&advice),
            objects: Vec::new(),
            stop,
            may_use_library,
            needs_library: false,
        };
        while !provide(config, &mut listed).await? {
            // Another load may have left no model, as one in memory does, so that this is a first load.
            let needs_library = std::mem::take(&mut listed.needs_library)
                || !is_of_hub && is_unfinished(model_dir) && !is_served(config).await?;
            if let (true, Ok(variables)) = (needs_library, &library)
                && let Ok(provided) = start_library(variables).await
            {
                return Ok(Some(provided));
            }
        }
        // The program inherits the descriptor.
        std::mem::forget(join_load(model_dir));
        Ok(Some(Provided::Files(Vec::new())))
    })
    .map(|provided| provided.unwrap_or(Provided::Files(Vec::new())))
}

/// Returns when the preloaded library can give a hub's model from memory. `None` if the model goes to the disk.
///
/// # Errors
/// If this process cannot wait.
pub(super) fn start_in_memory(config: &Config, variables: &Variables) -> Result<Option<Provided>, Error> {
    unless_stopped(async {
        let mut telemetry = Telemetry::default();
        // The load reports an audit log that cannot be opened, and any error of the hub.
        telemetry.open_audit_log(config).ok();
        let plan = ossc_load::plan(config, Purpose::Medium, telemetry.observers.clone()).await;
        let needs_library = plan.is_ok_and(|plan| plan.needs_library());
        Ok(if needs_library { start_library(variables).await.ok() } else { None })
    })
}

/// Does `work` until SIGINT or SIGTERM arrives.
fn unless_stopped(
    work: impl Future<Output = Result<Option<Provided>, Error>>,
) -> Result<Option<Provided>, Error> {
    block_on(async {
        let mut stop = StopSignals::listen()?;
        // A running download gets the signal first, and ends in order.
        let result = tokio::select! {
            biased;
            result = work => result,
            _ = stop.next_demand() => Ok(None),
        };
        // Also after an error, because the program would start without the load.
        stop.finish().await.map_or(result, |signal| Ok(Some(Provided::Interrupted(signal))))
    })
}

/// Starts the downloader of the preloaded library. The error says why the program has to wait for a download instead.
async fn start_library(variables: &Variables) -> Result<Provided, String> {
    match preload::start().await {
        Report::Ready => Ok(Provided::Files(variables.clone())),
        Report::Interrupted => Ok(Provided::Interrupted(Signal::SIGINT)),
        Report::Failed(status) => Ok(Provided::Failed(status)),
        Report::Declined(reason) => Err(reason),
    }
}

/// Downloads the model, unless an agent serves it. Returns false after it has waited for another load
/// instead, or if the model needs the library.
async fn provide(config: &Config, listed: &mut Listed<'_>) -> Result<bool, Error> {
    let (url, model_dir) = (config.url(), &config.files.model_dir);
    if is_served(config).await? {
        // The directory of a chosen version has no other.
        if config.hub_client() == HubClient::None && config.version.is_none() {
            check_served_version(config).await?;
        }
        StartMode::announce_other_load(&url);
        return Ok(true);
    }
    match with_monitor(config, listed).await {
        Ok(_) if listed.needs_library => return Ok(false),
        Ok(_) => {}
        Err(_) if is_loaded_by_other_user(model_dir) && listed.is_visible(model_dir) => {
            compare_served_files(config, &listed.objects, &[])?;
            StartMode::announce_other_load(&url);
        }
        // The program reports the shards that it needs, as it does behind a gate.
        Err(Error::Load(error @ LoadError::MissingShards { .. })) => {
            tracing::warn!(event = "shards_missing", "{error}");
        }
        Err(Error::Load(LoadError::ModelDir(DirError::Busy { .. }))) => {
            let is_busy = || {
                matches!(ossc_modeldir::check_unlocked(model_dir, Duration::ZERO), Err(DirError::Busy { .. }))
            };
            while is_busy() && !is_served(config).await? {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            return Ok(false);
        }
        Err(error) => return Err(error),
    }
    Ok(true)
}

/// Whether an agent serves the model directory. Fails if that agent has another model.
async fn is_served(config: &Config) -> Result<bool, Error> {
    let path = &config.files.model_dir;
    match ossc_status::Client::new(path).status().await {
        Ok(status)
            if status.source != config.urls() && config.hub_cache.is_none() && config.version.is_none() =>
        {
            Err(DirError::Busy { path: path.clone(), pid: Some(status.agent.pid) }.into())
        }
        status => Ok(status.is_ok()),
    }
}

/// [`compare_served_files`], if the source answers with a whole model.
async fn check_served_version(config: &Config) -> Result<(), LoadError> {
    let Plan { listing: Listing { objects, excluded, .. }, basis, .. } =
        ossc_load::plan(config, Purpose::Join, Observers::default()).await?;
    if basis == Basis::Current { compare_served_files(config, &objects, &excluded) } else { Ok(()) }
}

/// Fails if the other agent serves other weights or settings than the source has, and warns of any other difference. That agent
/// cannot switch while its program runs.
fn compare_served_files(config: &Config, objects: &[Object], excluded: &[Object]) -> Result<(), LoadError> {
    let model_dir = &config.files.model_dir;
    let mut files = objects.iter().filter(|object| !object.name.ends_with('/'));
    // The directory may also have other models, which do not count.
    let recorded = ossc_load::recorded::objects(config, model_dir, None)
        .ok()
        .or_else(|| ossc_modeldir::recorded_objects(model_dir).ok())
        .filter(|_| !is_loaded_by_other_user(model_dir));
    let (replaced, added): (Vec<_>, _) = match &recorded {
        Some(recorded) => {
            let listed: HashMap<_, _> =
                objects.iter().chain(excluded).map(|it| (&it.key, &it.etag)).collect();
            let served: HashMap<_, _> = recorded.iter().map(|it| (&it.name, &it.etag)).collect();
            let replaced = recorded.iter().filter(|it| listed.get(&it.key) != Some(&&it.etag));
            (replaced.collect(), files.find(|it| served.get(&it.name) != Some(&&it.etag)))
        }
        None => (files.filter(|object| has_time_of_other_version(model_dir, object)).collect(), None),
    };
    if replaced.iter().any(|it| is_essential(&it.name, it.size)) {
        return Err(LoadError::ServedVersionOutdated { url: config.urls(), model_dir: model_dir.clone() });
    }
    if let Some(object) = added.or(replaced.first().copied()) {
        tracing::warn!(
            event = "served_version_outdated",
            file = %object.name,
            "the other ossc-agent serves an earlier version of {} or only a part of it, which the program reads; for the new one, stop that process first, or give another --model-dir",
            config.urls()
        );
    }
    Ok(())
}

/// Compares a file whose record is closed to this user. A load gives each file the time of its object, and restores it after a
/// write. So only a time after the creation of the file says nothing.
fn has_time_of_other_version(model_dir: &Path, object: &Object) -> bool {
    let Ok(file) = fs::metadata(model_dir.join(&object.name)) else { return false };
    let written_from = file.created().unwrap_or(object.modified);
    file.modified().is_ok_and(|time| time != object.modified && time < written_from)
}

/// Records the objects of the listing, and announces their download once.
struct Listed<'a> {
    advice: Option<&'a str>,
    objects: Vec<Object>,
    stop: StopSignals,
    /// Whether the download gives way to the library, once, if the model belongs in memory.
    may_use_library: bool,
    /// Whether it has given way.
    needs_library: bool,
}

impl Listed<'_> {
    fn is_visible(&self, model_dir: &Path) -> bool {
        let has_file = |object: &Object| {
            fs::metadata(model_dir.join(&object.name))
                .is_ok_and(|file| file.is_dir() || file.len() == object.size)
        };
        !self.objects.is_empty() && self.objects.iter().all(has_file)
    }
}

impl DownloadObserver for Listed<'_> {
    async fn planned(&mut self, plan: &mut Plan<'_>) -> Result<(), LoadError> {
        let (spec, objects) = (plan.spec(), &plan.listing.objects);
        self.objects.clone_from(objects);
        self.needs_library = std::mem::take(&mut self.may_use_library) && plan.needs_library();
        if self.needs_library {
            return Ok(());
        }
        let Some(advice) = self.advice.take() else { return Ok(()) };
        let (url, model_dir) = (spec.url(), &spec.files.model_dir);
        if is_loaded_by_other_user(model_dir) {
            return Ok(());
        }
        if plan.listing.is_recorded {
            StartMode::announce_local_files(spec);
        } else if objects.is_empty() || self.is_visible(model_dir) {
            StartMode::Present.announce(format_args!(
                "this machine has a copy of {url}; the program starts after ossc has checked it"
            ));
        } else if has_earlier_weights(model_dir) {
            // The update may be refused, or need only a few of the bytes.
            StartMode::DownloadFirst.announce(format_args!(
                "comparing {url} with the files in {}, and the program starts after any download; {advice}",
                spec.folder().display()
            ));
        } else {
            let bytes = plan.bytes_to_fetch();
            StartMode::DownloadFirst.announce_load(
                spec,
                bytes,
                format_args!("before the program starts; {advice}"),
            );
        }
        Ok(())
    }

    async fn next_demand(&mut self) -> Option<Vec<String>> {
        if self.needs_library { None } else { self.stop.next_demand().await }
    }
}
