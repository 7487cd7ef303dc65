//! The download of `run`, which gives way to another load of the same model.
//!
//! An agent shows all files at once, so the program can start. Another download shows them one by one, so this one waits for it.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::agent::download::{StopSignals, block_on};
use crate::agent::{Outcome, Way};
use crate::error::Error;
use crate::load::download::{DownloadObserver, DownloadOptions, download};
use crate::load::other_users::is_loaded_by_other_user;
use ossc_base::{ByteSize, Object};
use ossc_config::Config;
use ossc_modeldir::Error as DirError;

/// Interval of looks at the other load.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns when a program can read the model: it is downloaded, or an agent serves it. `advice` ends the line that announces a
/// download.
///
/// # Errors
/// Those of a download.
pub(crate) fn download_or_join(
    config: &Config,
    options: DownloadOptions,
    advice: &str,
) -> Result<Outcome, Error> {
    block_on(async {
        let mut stop = StopSignals::listen().map_err(ossc_sys::Error::context("receive signals"))?;
        tokio::select! {
            biased;
            _ = stop.next_demand() => Ok(stop.received.map_or(Outcome::Stopped, Outcome::Interrupted)),
            result = provide(config, options, advice) => result.map(|()| Outcome::Complete),
        }
    })
}

async fn provide(config: &Config, options: DownloadOptions, advice: &str) -> Result<(), Error> {
    let (url, model_dir) = (config.url(), config.store.model_dir.clone());
    let mut listed = Listed { advice: Some(advice), objects: Vec::new() };
    loop {
        if is_served(config).await? {
            Way::announce_other_load(&url);
            return Ok(());
        }
        match download(config, options, &mut listed).await {
            Ok(_) => return Ok(()),
            Err(_) if is_loaded_by_other_user(&model_dir) && listed.is_visible(&model_dir) => {
                Way::announce_other_load(&url);
                return Ok(());
            }
            Err(Error::Store(DirError::Busy { .. })) => {}
            Err(error) => return Err(error),
        }
        let is_busy = || {
            matches!(ossc_modeldir::check_unlocked(&model_dir, Duration::ZERO), Err(DirError::Busy { .. }))
        };
        while is_busy() && !is_served(config).await? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether an agent serves the model directory. Fails if that agent has another model.
async fn is_served(config: &Config) -> Result<bool, Error> {
    let path = &config.store.model_dir;
    match ossc_status::Client::new(path).status().await {
        Ok(status) if status.source != config.urls() && config.hub_cache.is_none() => {
            Err(DirError::Busy { path: path.clone(), pid: Some(status.agent.pid) }.into())
        }
        status => Ok(status.is_ok()),
    }
}

/// Records the objects of the listing, and announces their download once.
struct Listed<'a> {
    advice: Option<&'a str>,
    objects: Vec<Object>,
}

impl Listed<'_> {
    fn is_visible(&self, model_dir: &Path) -> bool {
        let has_file = |object: &Object| {
            fs::metadata(model_dir.join(&object.name)).is_ok_and(|file| file.len() == object.size)
        };
        !self.objects.is_empty() && self.objects.iter().all(has_file)
    }
}

impl DownloadObserver for Listed<'_> {
    fn claim(&mut self, config: &Config, objects: &mut Vec<Object>) -> Result<(), Error> {
        self.objects.clone_from(objects);
        let Some(advice) = self.advice.take() else { return Ok(()) };
        let (url, model_dir) = (config.url(), &config.store.model_dir);
        if is_loaded_by_other_user(model_dir) {
            return Ok(());
        }
        if objects.is_empty() || self.is_visible(model_dir) {
            Way::Present.announce(format_args!(
                "the files of {url} are there; the program starts when they are compared"
            ));
        } else {
            let size = ByteSize(objects.iter().map(|object| object.size).fold(0, u64::saturating_add));
            Way::DownloadFirst
                .announce(format_args!("downloading {url} ({size}) before the program starts; {advice}"));
        }
        Ok(())
    }

    fn completed(&mut self, _: &Object) {}

    async fn next_demand(&mut self) -> Option<Vec<String>> {
        std::future::pending().await
    }
}
