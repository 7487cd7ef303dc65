//! Points `download --cache` and `verify URL` at the directory that `run` uses for a URL.
//!
//! `url_version` chooses the version and its directory. These commands know no engine, so this file chooses the weights.

use std::path::PathBuf;

use super::url_version::{self, Contents};
use super::version_dirs::VersionDirs;
use crate::agent::{self, Outcome};
use crate::error::Error;
use ossc_base::total_size;
use ossc_config::{Config, LoadSpec, UrlCache, Weights};
use ossc_fetch::LoadProgress;
use ossc_load::download::{Download, Target};
use ossc_modeldir::recorded_objects;

/// Downloads the version that the source has, unless a place of the cache has it. `show` replaces the progress bar.
pub(crate) fn download(
    config: &Config,
    cache: &UrlCache,
    show: Option<fn(&LoadProgress)>,
) -> Result<(Outcome, Download), Error> {
    let spec = with_weights(config, cache.weights.clone());
    let version = agent::download::block_on(async { Ok(url_version::plan(config, &spec, cache).await?) })?;
    let model_dir = url_version::choose_dir(config, cache, &version, Contents::EqualFiles)?.path;
    if version.is_offline() || !model_dir.starts_with(&cache.folder) {
        let total = total_size(&version.objects);
        let mut progress = LoadProgress { ready: total, total, ..LoadProgress::default() };
        progress.files.total = version.objects.len();
        return Ok((Outcome::Complete, Download { is_complete: true, model_dir, progress, unverified: 0 }));
    }
    let other_copies = version.other_copies(cache, &model_dir);
    let spec = LoadSpec { version: Some(version.name()), other_copies, ..in_dir(spec, model_dir) };
    let result = agent::download::download(config, &spec, Target::ModelDir, show);
    VersionDirs::lock(cache, &config.url()).map(|dirs| dirs.prune()).ok();
    result
}

/// The load to compare with its source. For a URL in the cache, that of its newest directory of any choice, with the forms of the weights
/// that this directory has.
pub(crate) fn newest(config: &Config) -> Result<LoadSpec, Error> {
    let Some(cache) = &config.run.url_cache else { return Ok(LoadSpec::clone(config)) };
    let newest =
        url_version::all_dirs(cache).into_iter().next().ok_or(Error::NotCached { url: config.url() })?;
    let objects = recorded_objects(&newest.path).unwrap_or_default();
    let has = |start| {
        objects.iter().any(|object| object.name.starts_with(start) && object.name.ends_with(".safetensors"))
    };
    let weights = match (has("consolidated"), has("model")) {
        _ if newest.has_prefix(&cache.all_files_prefix) => Weights::All,
        (true, true) => Weights::AllSafetensors,
        (true, false) => Weights::Consolidated,
        (false, _) => Weights::Indexed,
    };
    Ok(in_dir(with_weights(config, weights), newest.path))
}

/// `--include` replaces the choice, as it does for `run`.
fn with_weights(spec: &LoadSpec, weights: Weights) -> LoadSpec {
    let is_chosen = spec.sources.iter().all(|source| source.include.is_empty());
    LoadSpec { weights: is_chosen.then_some(weights).or(spec.weights.clone()), ..spec.clone() }
}

fn in_dir(spec: LoadSpec, model_dir: PathBuf) -> LoadSpec {
    LoadSpec { files: ossc_modeldir::Config { model_dir, ..spec.files }, ..spec }
}
