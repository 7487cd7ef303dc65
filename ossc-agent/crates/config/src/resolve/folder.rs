//! Chooses the model's folder, and lets the program find it.
//!
//! The folder is one that the settings name, or one in the user's cache. The module `hub` knows a hub's cache.

use std::num::NonZeroU32;
use std::path::PathBuf;

use crate::merge::Merged;
use crate::{
    ChosenVersion, Config, Environment, Error, Flags, LoadSpec, LocalCommand, Subcommand, UrlCache, Weights,
};
use ossc_base::env_vars;
use ossc_base::text::escape_control;
use ossc_origin::SettingError;

/// Where a load places the model.
#[derive(Default)]
pub(super) struct Placement {
    /// `None` if no setting names a directory.
    pub(super) model_dir: Option<PathBuf>,
    /// The version that has already been chosen for this load, if any.
    pub(super) chosen: Option<ChosenVersion>,
    /// The user's cache for the model's URL. It is set only if `run` must still choose one of the versions there.
    pub(super) url_cache: Option<UrlCache>,
}

/// Chooses the model directory.
///
/// This is the target of `download`, a folder in the user's cache, or the directory in the settings.
pub(super) fn place_model(
    flags: &Flags,
    merged: &Merged,
    sources: &[ossc_origin::SourceConfig],
    engine_env: &Environment,
) -> Result<Placement, Error> {
    let Merged { settings, program, .. } = merged;
    // The user's cache is used if the program gets a folder in place of a URL. `download --cache` uses it too
    // (`flags.in_cache`), for a single source that is not a hub.
    let program_weights = merged.weights_for_folder(flags);
    let in_cache =
        program_weights.is_some() || (flags.in_cache && matches!(sources, [source] if !source.is_hub()));

    // A download never uses the directory of the node's service.
    if flags.subcommand == Subcommand::Download && !in_cache {
        let model_dir = flags.model_dir.clone().unwrap_or_else(|| ".".into());
        return Ok(Placement { model_dir: Some(model_dir), ..Placement::default() });
    }

    let chosen = merged.chosen_version.clone();

    // The flag `--model-dir` overrides the cache. The variable `MODEL_DIR` does not, because many container images set
    // it for a purpose of their own. The flag applies only to the main model. A companion, such as an adapter or a
    // draft model, stays in the cache.
    if in_cache
        && (flags.model_dir.is_none() || program.is_companion())
        && let [source] = sources
    {
        if let Some(chosen) = chosen {
            let model_dir = Some(chosen.model_dir.clone());
            return Ok(Placement { model_dir, chosen: Some(chosen), url_cache: None });
        }

        // `download --cache` does not know the engine, so it selects all files, or those that the common engines read.
        let download_weights = if flags.all_files { Weights::All } else { UrlCache::WEIGHTS };
        let url_cache =
            UrlCache::of(source, &program_weights.unwrap_or(download_weights), flags, engine_env)?;
        let model_dir = Some(url_cache.folder.clone());
        return Ok(Placement { model_dir, chosen: None, url_cache: Some(url_cache) });
    }

    // `chosen` may be set outside the cache too, if a program loads ossc's `LD_PRELOAD` library without `run`. A helper
    // process then restarts an interrupted load with the version that the helper chose earlier.
    Ok(Placement { model_dir: settings.model_dir.clone(), chosen, url_cache: None })
}

pub(crate) fn required_model_dir(named: Option<PathBuf>) -> Result<PathBuf, Error> {
    named.ok_or(Error::Setting(SettingError::Missing {
        what: "model directory",
        flag: "--model-dir",
        env: "MODEL_DIR",
        key: "modelDir",
    }))
}

/// Refuses a load that could write into its source directory, and limits parallel reads from directories.
pub(super) fn check_directories(spec: &mut LoadSpec, flags: &Flags, env: &Environment) -> Result<(), Error> {
    for source in &mut spec.sources {
        let Some(path) = source.path() else { continue };

        // Refuse a local path that comes from `OSS_PATH`. Unrelated programs also use a variable of that name, so the
        // path may not be meant as a model source.
        if let Some(text) = env.get("OSS_PATH")
            && text.starts_with(['/', '.'])
            && flags.from.is_empty()
            && env.get(env_vars::OSSC_FROM).is_none()
        {
            let why = "it does not begin with oss://, s3:// or gs://; hint: name a directory with --from";
            return Err(Error::OssPath { text: escape_control(text), kind: "an OSS path", why });
        }

        // Without `--model-dir` or `--cache`, the model directory of `download` is only `.` so far. Check the source's
        // prefix in its place.
        let has_no_directory_flag =
            flags.subcommand == Subcommand::Download && flags.model_dir.is_none() && !flags.in_cache;
        let model_dir =
            if has_no_directory_flag { PathBuf::from(&source.prefix) } else { spec.files.model_dir.clone() };
        // The load writes to the model directory and to the copy directory. Both must be separate from the source.
        // `keep_apart` checks that, and also records each directory, so that later listings refuse links into it.
        let mut targets = [&model_dir].into_iter().chain(&spec.copy_dir);
        if let Some(written) = targets.find(|target| !source.keep_apart(target)) {
            let wanted = format!(
                "the load would write into its source {}; hint: choose a directory outside of it",
                path.display()
            );
            return Err(Error::invalid_value("model directory", written.to_string_lossy(), wanted));
        }
    }

    if spec.sources.iter().all(|source| source.path().is_some()) {
        let max_reads = NonZeroU32::new(ossc_sys::processors::scaled(ossc_origin::MAX_PARALLEL_READS))
            .unwrap_or(NonZeroU32::MIN);
        spec.fetch.max_connections = spec.fetch.max_connections.min(max_reads);
    }
    Ok(())
}

/// Lets the program find the model's folder: in place of the model's URLs, and in `MODEL_DIR` if ossc has chosen it.
pub(super) fn give_folder(config: &mut Config, flags: &Flags, merged: &Merged) {
    let Merged { settings, further, program, .. } = merged;
    let Some(copy) = program.local_copy.clone().or(program.source_copy.clone()) else { return };

    let folder = std::path::absolute(&config.files.model_dir).unwrap_or(config.files.model_dir.clone());
    if merged.has_source_in_cache(flags) {
        config.run.variables.push(("MODEL_DIR", folder.clone().into()));
    }
    let sources = std::iter::once(settings).chain(further).flat_map(|source| source.from.clone()).collect();
    config.run.local_command = Some(LocalCommand { copy, sources, folder });

    // Unless `--include` selects the files, download the weights that this program reads.
    if config.sources.iter().all(|source| source.include.is_empty()) {
        config.load.weights = merged.weights_for_folder(flags);
    }
}
