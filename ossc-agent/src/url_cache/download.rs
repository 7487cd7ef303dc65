//! Lets `download --cache` and `verify URL` use the directory that `run` uses for a URL.
//!
//! `ossc-agent run` keeps the model of a URL in the user's cache, with one directory for each version. It chooses the
//! weight files that the inference engine in its command reads. The other two commands know no engine, so this module
//! chooses the files for them.
//!
//! With `--try-all-files`, the files that engines do not read are optional. ossc's Python package passes that flag. For
//! example, the checkpoints of a training run may lie beside the model. They may be too large for the disk, unfinished,
//! archived, or missing from a read-only cache. None of that should keep the user from getting the model itself.

use std::collections::{BTreeSet, HashSet};
use std::path::PathBuf;

use nix::sys::signal::Signal;

use crate::agent::{self, Outcome};
use crate::error::{Error, LoadError};
use ossc_base::text::escape_control;
use ossc_base::{ByteSize, Object, error_chain, total_size};
use ossc_config::{ChosenVersion, Config, LoadSpec, UrlCache, Weights};
use ossc_fetch::LoadProgress;
use ossc_load::download::{Download, Target};
use ossc_load::version::{Failure, SourceError as _};
use ossc_modeldir::recorded_objects;
use ossc_origin::summarize_names;
use ossc_sys::start_state;
use ossc_url_cache::{Contents, IfIncomplete, Placed, Version, retention};

/// A function that shows the progress in place of the progress bar.
type ShowProgress = Option<fn(&LoadProgress)>;

/// Downloads the source's current version, unless one of the cache's locations already has that version.
pub(crate) fn download(
    config: &Config,
    cache: &UrlCache,
    show: ShowProgress,
) -> Result<(Outcome, Download), Error> {
    let version = plan(config, cache, IfIncomplete::UseCopy)?;
    load(config, cache, &version, show)
}

/// Downloads all files if that is possible. Otherwise downloads the files that engines read, and logs a warning.
pub(crate) fn try_all_files(
    config: &Config,
    cache: &UrlCache,
    show: ShowProgress,
) -> Result<(Outcome, Download), Error> {
    // `for_engines` is the cache's entry for the smaller choice of files. Without such a choice, there is no fallback.
    let Some(for_engines) = cache.for_engines() else { return download(config, cache, show) };

    // First try to load `whole`, the version with all files. The code after this statement runs only if that failed in
    // a way that fewer files might avoid. It then loads `part`, the files that engines read.
    let (whole, cause) = match plan(config, cache, IfIncomplete::Fail) {
        Ok(whole) => match load(config, cache, &whole, show) {
            Err(error) if may_succeed_with_fewer_files(&error, Some(&whole)) => (Some(whole), error),
            result => return result,
        },
        Err(error) if may_succeed_with_fewer_files(&error, None) => (None, error),
        Err(error) => return Err(error),
    };

    // The signal handlers of the failed download are still installed. They would swallow these signals while the source
    // is listed again.
    start_state::suspend_handlers([Signal::SIGINT, Signal::SIGTERM])
        .map_err(ossc_sys::Error::context("restore the actions of signals"))?;

    let Ok(part) = plan(config, &for_engines, IfIncomplete::UseCopy) else { return Err(cause) };
    if let Some(whole) = &whole {
        // A second load is pointless if the source has become unreachable, or if it would fetch the same files. The
        // number of objects proves nothing for a container image, because each compressed layer contains many files.
        let has_same_files = !whole.has_layers() && part.objects.len() == whole.objects.len();
        if part.is_offline() || has_same_files {
            return Err(cause);
        }
    }

    let (outcome, downloaded) = load(config, &for_engines, &part, show)?;
    // If an earlier version from the cache was used, the plan has already logged a warning.
    if downloaded.is_complete && !part.is_offline() {
        tracing::warn!(
            event = "optional_files_skipped",
            "loaded the model of {} without {}: {}",
            config.url(),
            describe_skipped(&part, whole.as_ref()),
            error_chain(&cause)
        );
    }
    Ok((outcome, downloaded))
}

/// Whether the files that engines do not read may have caused this error. `whole` is the version with all files, if the
/// source has listed it.
pub(super) fn may_succeed_with_fewer_files(error: &Error, whole: Option<&Version>) -> bool {
    match error {
        Error::Cache(ossc_url_cache::Error::Folder { .. }) => true,
        Error::Load(LoadError::Cancelled) => false,
        // The source is a container image. Each choice of files needs the same compressed layers, so fewer files would
        // not help.
        Error::Load(LoadError::Missing { .. } | LoadError::Origin(_))
            if whole.is_some_and(Version::has_layers) =>
        {
            false
        }
        Error::Load(error) => !matches!(error.failure(), Failure::Outage | Failure::EmptySource),
        _ => false,
    }
}

/// Names the files and top-level folders that `part` lacks. Leaves out what the user's patterns exclude anyway.
fn describe_skipped(part: &Version, whole: Option<&Version>) -> String {
    let unwanted: HashSet<_> =
        whole.iter().flat_map(|whole| &whole.excluded).map(|object| &object.name).collect();
    let skipped: Vec<&Object> =
        part.excluded.iter().filter(|object| !unwanted.contains(&object.name)).collect();
    if skipped.is_empty() {
        // The listing does not name the files in compressed layers.
        return "the files that engines do not read, if it has any".to_owned();
    }

    let top_level: BTreeSet<_> =
        skipped.iter().filter_map(|object| object.name.split_inclusive('/').next()).collect();
    let names: Vec<_> = top_level.into_iter().map(escape_control).collect();
    let size = ByteSize(total_size(skipped));
    format!("{} ({size})", summarize_names(&names, names.len()))
}

/// Lists the source, and chooses the version to load. `if_incomplete` says what to do if the source lacks files.
fn plan(config: &Config, cache: &UrlCache, if_incomplete: IfIncomplete) -> Result<Version, Error> {
    let spec = with_weights(config, cache.weights.clone());
    agent::download::block_on(super::plan(config, &spec, cache, if_incomplete))
}

/// Gives the version a directory, and fetches the files that it lacks.
fn load(
    config: &Config,
    cache: &UrlCache,
    version: &Version,
    show: ShowProgress,
) -> Result<(Outcome, Download), Error> {
    let spec = with_weights(config, cache.weights.clone());
    let placing = ossc_url_cache::place(&spec, cache, version, Contents::EqualFiles);
    let Placed { chosen, reservation, needs_no_load } =
        agent::download::block_on(async { Ok(placing.await?) })?;
    // The caller gets the folder from the output, and must be able to reserve it before another process removes it.
    std::mem::forget(reservation);

    if needs_no_load {
        ossc_url_cache::pin(cache, &chosen.model_dir);
        let total = total_size(&version.objects);
        let mut progress = LoadProgress { ready: total, total, ..LoadProgress::default() };
        progress.files.total = version.objects.len();
        let model_dir = chosen.model_dir;
        return Ok((Outcome::Complete, Download { is_complete: true, model_dir, progress, unverified: 0 }));
    }

    let result = agent::download::download(config, &pinned_to(spec, &chosen), Target::ModelDir, show);
    retention::remove_surplus(cache);
    if let Ok((Outcome::Complete, _)) = result {
        ossc_url_cache::pin(cache, &chosen.model_dir);
        if config.sync_at_exit {
            ossc_url_cache::sync(cache)?;
        }
    }
    result
}

/// Returns the settings of the load that `verify` should compare with its source.
///
/// For a URL in the cache, the settings name the newest directory of that URL. They select only the weight formats that
/// this directory contains. Otherwise `verify` would report files as missing that the user never wanted.
pub(crate) fn newest(config: &Config) -> Result<LoadSpec, Error> {
    let Some(cache) = &config.run.url_cache else { return Ok(config.load.clone()) };
    let (newest, has_all_files) =
        ossc_url_cache::newest_dir(cache).ok_or(Error::NotCached { url: cache.url.clone() })?;

    let objects = recorded_objects(&newest).unwrap_or_default();

    let has_safetensors = |prefix| {
        objects
            .iter()
            .any(|object| object.name.starts_with(prefix) && ossc_formats::is_safetensors(&object.name))
    };

    // Infer the rule that chose the weights. The directory's label shows whether all files were wanted. Otherwise the
    // weights show it: Mistral's format has `consolidated*.safetensors`, and the usual one has `model*.safetensors`.
    let weights = if has_all_files {
        Weights::All
    } else if !objects.is_empty() && objects.iter().all(|object| ossc_formats::gguf::is_weights(&object.name))
    {
        Weights::Gguf { tag: None, has_projector: false }
    } else if !has_safetensors("consolidated") {
        Weights::Indexed
    } else if has_safetensors("model") {
        Weights::AllSafetensors
    } else {
        Weights::Consolidated
    };
    Ok(in_dir(with_weights(config, weights), newest))
}

/// Returns `spec` with this choice of weights. If the user has passed `--include`, those patterns apply instead, as
/// they do for `run`.
pub(crate) fn with_weights(spec: &LoadSpec, weights: Weights) -> LoadSpec {
    let mut spec = spec.clone();
    if spec.sources.iter().all(|source| source.include.is_empty()) {
        spec.weights = Some(weights);
    }
    spec
}

/// Returns `spec` for a load of this version.
pub(super) fn pinned_to(mut spec: LoadSpec, chosen: &ChosenVersion) -> LoadSpec {
    chosen.apply_to(&mut spec);
    in_dir(spec, chosen.model_dir.clone())
}

/// Returns `spec` with another model directory.
fn in_dir(spec: LoadSpec, model_dir: PathBuf) -> LoadSpec {
    LoadSpec { files: ossc_modeldir::DirConfig { model_dir, ..spec.files }, ..spec }
}
