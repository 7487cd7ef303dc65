//! Downloads the whole model first, and starts the user's program afterwards.
//!
//! This way works for every program and needs no privileges. Often there is nothing to download:
//!
//! - An offline start uses the files on the disk.
//! - If an agent serves the same model, the program starts at once, because the agent makes its reads wait too.
//! - If another download is running, the launcher waits for it to end, because its files appear one by one. A program
//!   with a hub's client does not wait for another user's download.

mod served_version;

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::attempt::Attempt;
use crate::agent::FirstLine;
use crate::agent::download::{StopSignals, with_monitor, with_stop_signals};
use crate::error::{Error, LoadError};
use crate::run::choice::Facts;
use crate::run::model::Model;
use crate::run::program;
use crate::run::reasons::BUSY;
use ossc_base::Object;
use ossc_config::{Config, HubClient};
use ossc_load::download::DownloadObserver;
use ossc_load::other_users::{has_earlier_weights, is_loaded_by_other_user};
use ossc_load::{Plan, SourceAnswer};
use ossc_modeldir::Error as DirError;
use ossc_status::Terminal;

/// How often to poll the other load.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Downloads the model, and returns when the program can read it.
///
/// If another download holds the directory, this function waits for that download to end. It then returns
/// [`Attempt::Unavailable`], and the caller chooses a way again.
///
/// `reason` explains why the program cannot start earlier. It is appended to the first log line.
pub(in crate::run) fn start(model: &mut Model, facts: &Facts, reason: &str) -> Result<Attempt, Error> {
    let attempt =
        if facts.has_nothing_to_load() { use_present_files(&model.config)? } else { download(model, reason) };

    // If another process is still loading the model, make it keep running for as long as the program does.
    if let Attempt::Ready(_) = attempt {
        program::join_load(&model.config);
    }
    Ok(attempt)
}

/// Starts on the local files, or on those of another user's load. Sends no request.
fn use_present_files(config: &Config) -> Result<Attempt, Error> {
    if config.offline {
        // The cache has checked the files that it borrows from another URL.
        if !config.run.chosen_version.as_ref().is_some_and(|chosen| chosen.is_borrowed) {
            ossc_load::use_local_files(config)?;
        }
        FirstLine::LocalFiles.log(config);
    } else {
        FirstLine::OtherLoad.log(config);
    }
    Ok(Attempt::Ready(Vec::new()))
}

fn download(model: &mut Model, reason: &str) -> Attempt {
    // The program has not started, so the progress bar has the terminal to itself.
    Terminal::set_shared(false);

    // The answer is the source's list of files, if the launcher has already asked for it.
    let answer = model.answer_for_load();
    // Make a second attempt list the source anew. It would follow a wait for another load, so this list would be stale.
    model.forget_answer();

    let Model { config, is_announced, .. } = model;
    let attempt = with_stop_signals(async |stop| {
        download_or_join(config, answer, Observer { reason, is_announced, objects: Vec::new(), stop }).await
    });
    Terminal::set_shared(true);

    attempt.unwrap_or_else(Attempt::Failed)
}

/// Downloads the model, unless an agent already serves it. The program needs no extra environment variables.
async fn download_or_join(
    config: &Config,
    answer: Option<SourceAnswer>,
    mut observer: Observer<'_>,
) -> Result<Attempt, Error> {
    let model_dir = &config.files.model_dir;
    if observer.stop.interrupt(is_served(config)).await? {
        observer.stop.interrupt(check_served_version(config, answer)).await?;
        FirstLine::OtherLoad.log(config);
        return Ok(Attempt::Ready(Vec::new()));
    }

    match with_monitor(config, answer, &mut observer).await {
        Ok(_) => {}
        // The download failed because another user's agent owns the directory. This user cannot query that agent, but
        // all its files are visible, so the program can use them.
        Err(_) if is_loaded_by_other_user(model_dir) && are_visible(&observer.objects, model_dir) => {
            // Fail if that agent's weights or configuration differ from the listed objects.
            served_version::compare(config, &observer.objects, /* excluded */ &[])?;
            FirstLine::OtherLoad.log(config);
        }
        Err(Error::Load(LoadError::ModelDir(DirError::Busy { .. }))) => {
            observer.stop.interrupt(wait_for_other_load(config)).await?;
            return Ok(Attempt::Unavailable(BUSY.to_owned()));
        }
        Err(error) => return Err(error),
    }
    Ok(Attempt::Ready(Vec::new()))
}

/// Fails unless the agent of the model directory serves the source's current version.
async fn check_served_version(config: &Config, answer: Option<SourceAnswer>) -> Result<(), Error> {
    // A directory never changes its version in a hub's cache, or in ossc's own cache (where `config.version` is set).
    if config.hub_client() == HubClient::None && config.version.is_none() {
        served_version::check(config, answer).await?;
    }
    Ok(())
}

/// Whether the program would start without a load of its own: offline, or on the files of another process. Fails if
/// those files are unusable. Writes nothing.
pub(in crate::run) async fn needs_no_load(config: &Config, facts: &Facts) -> Result<bool, Error> {
    if config.offline {
        ossc_load::check_local_files(config)?;
    }
    if facts.has_nothing_to_load() {
        return Ok(true);
    }

    let is_served = is_served(config).await?;
    if is_served {
        check_served_version(config, None).await?;
    }
    Ok(is_served)
}

/// Waits until the other load has ended, or has become an agent that serves the files.
async fn wait_for_other_load(config: &Config) -> Result<(), Error> {
    let is_busy = || {
        let unlocked = ossc_modeldir::check_unlocked(&config.files.model_dir, Duration::ZERO);
        matches!(unlocked, Err(DirError::Busy { .. }))
    };

    while is_busy() && !is_served(config).await? {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Whether an agent serves the model directory. Fails if that agent has another model.
async fn is_served(config: &Config) -> Result<bool, Error> {
    let path = &config.files.model_dir;
    let Ok(status) = ossc_status::Client::new(path).status().await else { return Ok(false) };

    // Outside of a cache, the agent must have loaded the same URL. In a cache, each directory belongs to one model, so
    // a different URL is only another spelling.
    let is_in_cache = config.hub_cache.is_some() || config.version.is_some();
    if status.source != config.urls() && !is_in_cache {
        return Err(DirError::Busy { path: path.clone(), pid: Some(status.agent.pid) }.into());
    }
    Ok(true)
}

/// Whether each object has a file of the right size in the model directory. False if there are no objects.
fn are_visible(objects: &[Object], model_dir: &Path) -> bool {
    let has_file = |object: &Object| {
        fs::metadata(model_dir.join(&object.name))
            .is_ok_and(|file| file.is_dir() || file.len() == object.size)
    };
    !objects.is_empty() && objects.iter().all(has_file)
}

/// Observes the download: remembers the objects to load, and logs the line that tells the user how the program starts.
struct Observer<'a> {
    reason: &'a str,
    /// Whether that line has been logged already, perhaps by an earlier attempt.
    is_announced: &'a mut bool,
    objects: Vec<Object>,
    stop: &'a mut StopSignals,
}

impl Observer<'_> {
    fn first_line(&self, plan: &Plan<'_>) -> FirstLine<'_> {
        let Self { reason, objects, .. } = self;
        let model_dir = &plan.spec().files.model_dir;
        let (file_count, _) = plan.listing.totals();
        // A hub's client library may be left to download some files itself.
        let has_client_files = plan.listing.hub.as_ref().is_some_and(|hub| !hub.left_to_client.is_empty());

        if plan.listing.is_recorded {
            FirstLine::LocalFiles
        } else if file_count == 0 && !has_client_files {
            FirstLine::NoFiles
        } else if objects.is_empty() || are_visible(objects, model_dir) {
            // The directory already has all files, so the program starts on this local copy.
            FirstLine::Copy
        } else if has_earlier_weights(model_dir) {
            FirstLine::UpdateFirst { reason }
        } else {
            FirstLine::DownloadFirst { bytes: plan.bytes_to_fetch(), reason }
        }
    }
}

impl DownloadObserver for Observer<'_> {
    async fn planned(&mut self, plan: &mut Plan<'_>) -> Result<(), LoadError> {
        self.objects.clone_from(&plan.listing.objects);

        let spec = plan.spec();
        if !*self.is_announced && !is_loaded_by_other_user(&spec.files.model_dir) {
            self.first_line(plan).log(spec);
        }
        *self.is_announced = true;
        Ok(())
    }

    async fn next_demand(&mut self) -> Option<Vec<String>> {
        self.stop.next_demand().await
    }
}
