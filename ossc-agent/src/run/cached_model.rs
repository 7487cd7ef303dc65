//! Points `download --cache` and `verify URL` at the directory that `run` uses for a URL.
//!
//! `url_version` chooses the version and its directory. These commands know no engine, so this file chooses the weights.

use super::url_version;
use super::version_dirs::VersionDirs;
use crate::agent::{self, Outcome};
use crate::error::Error;
use ossc_base::total_size;
use ossc_config::{Config, UrlCache, Weights};
use ossc_fetch::LoadProgress;
use ossc_load::download::{Download, Target};
use ossc_modeldir::recorded_objects;

/// Downloads the version that the source has, unless a place of the cache has it. `show` replaces the progress bar.
pub(crate) fn download(
    mut config: Config,
    cache: &UrlCache,
    show: Option<fn(&LoadProgress)>,
) -> Result<(Outcome, Download), Error> {
    choose_weights(&mut config, UrlCache::WEIGHTS);
    let version = agent::download::block_on(async { Ok(url_version::list(&config, cache).await?) })?;
    let model_dir = url_version::choose_dir(&config, cache, &version)?.path;
    if version.is_offline() || !model_dir.starts_with(&cache.folder) {
        let total = total_size(&version.objects);
        let mut progress = LoadProgress { ready: total, total, ..LoadProgress::default() };
        progress.files.total = version.objects.len();
        return Ok((Outcome::Complete, Download { is_complete: true, model_dir, progress, unverified: 0 }));
    }
    config.load.files.model_dir = model_dir;
    config.load.version = Some(version.name());
    let result = agent::download::download(&config, Target::ModelDir, show);
    VersionDirs::lock(cache, &config.url()).map(|dirs| dirs.prune()).ok();
    result
}

/// If the settings name a URL in the cache, selects its newest directory of any choice, and the forms of the weights that this has.
pub(crate) fn select_newest(config: &mut Config) -> Result<(), Error> {
    let Some(cache) = config.run.url_cache.take() else { return Ok(()) };
    let newest = url_version::all_dirs(&cache).into_iter().next();
    config.load.files.model_dir = newest.ok_or(Error::NotCached { url: config.url() })?.path;
    let objects = recorded_objects(&config.files.model_dir).unwrap_or_default();
    let has = |start| {
        objects.iter().any(|object| object.name.starts_with(start) && object.name.ends_with(".safetensors"))
    };
    let weights = match (has("consolidated"), has("model")) {
        (true, true) => Weights::AllSafetensors,
        (true, false) => Weights::Consolidated,
        (false, _) => Weights::Indexed,
    };
    choose_weights(config, weights);
    Ok(())
}

/// `--include` replaces the choice, as it does for `run`.
fn choose_weights(config: &mut Config, weights: Weights) {
    if config.sources.iter().all(|source| source.include.is_empty()) {
        config.load.weights = Some(weights);
    }
}
