//! Foresees what a load would find in the user's cache, without reserving a directory.

use std::collections::HashSet;
use std::path::PathBuf;

use super::dirs;
use super::download::{in_dir, may_succeed_with_fewer_files, with_weights};
use super::placement;
use super::version::{self, IfIncomplete};
use crate::agent::download::block_on;
use crate::error::Error;
use ossc_base::{Object, total_size};
use ossc_config::{ChosenVersion, Config, LoadSpec, UrlCache};
use ossc_load::download::{Forecast, Target};
use ossc_load::{Place, Plan, Purpose, SourceAnswer};
use ossc_modeldir::recorded_objects;
use ossc_origin::Observers;

/// What the cache has of the version that a start would get.
pub(in crate::run) enum Prospect {
    Complete(Forecast),
    /// The version needs a load. `answer` is the source's listing.
    Load {
        chosen: ChosenVersion,
        answer: Option<SourceAnswer>,
        dir: FutureDir,
    },
}

/// What the other versions would give to the directory of a load.
pub(in crate::run) struct FutureDir {
    /// The folder of the URL.
    folder: PathBuf,
    /// The objects of the other directories, from which equal files are linked.
    linkable: Vec<Object>,
    freeable_bytes: u64,
}

/// Chooses the version, and looks for it in the cache.
pub(in crate::run) fn prospect(
    config: &Config,
    spec: &LoadSpec,
    cache: &UrlCache,
    if_incomplete: IfIncomplete,
) -> Result<Prospect, Error> {
    let version = block_on(async { Ok(version::plan(config, spec, cache, if_incomplete).await?) })?;
    if let Some(copy) = version.copy.clone().or_else(|| placement::find_complete(cache, &version)) {
        let total_bytes = total_size(&version.objects);
        return Ok(Prospect::Complete(Forecast::complete(version.basis, &copy, Some(total_bytes))));
    }

    // No directory has this name, so it stands for an empty one.
    let new_dir = || cache.folder.join(format!("{}new", cache.dir_prefix));
    let model_dir = placement::find_begun(cache, &version).map_or_else(new_dir, |dir| dir.path);

    let others = dirs::everywhere(cache).into_iter().filter(|dir| dir.path != model_dir && dir.is_complete());
    let linkable = others.flat_map(|dir| recorded_objects(&dir.path).unwrap_or_default()).collect();
    let freeable_bytes = placement::freeable_bytes(cache, Some(&model_dir));
    let dir = FutureDir { folder: cache.folder.clone(), linkable, freeable_bytes };

    let other_copies = version.other_copies(cache, &model_dir);
    let chosen = ChosenVersion { model_dir, version: version.name(), is_offline: false, other_copies };
    Ok(Prospect::Load { chosen, answer: version.answer, dir })
}

impl FutureDir {
    /// Foresees the load of a plan for this directory.
    pub(in crate::run) async fn forecast(&self, mut plan: Plan<'_>) -> Result<Forecast, Error> {
        let (_, total_bytes) = plan.listing.totals();
        let linkable: HashSet<_> =
            self.linkable.iter().map(|object| (&object.name, object.etag.as_str())).collect();
        plan.listing.objects.retain(|object| !linkable.contains(&(&object.name, object.etag.as_str())));

        let forecast = plan.forecast(self.freeable_bytes).await?;
        Ok(Forecast { folder: self.folder.clone(), total_bytes: Some(total_bytes), ..forecast })
    }
}

/// Foresees `download --cache`.
pub(crate) fn download(config: &Config, cache: &UrlCache) -> Result<Forecast, Error> {
    foresee(config, cache, IfIncomplete::UseCopy)
}

/// Foresees `download --cache --try-all-files`.
pub(crate) fn try_all_files(config: &Config, cache: &UrlCache) -> Result<Forecast, Error> {
    let Some(for_engines) = cache.for_engines() else { return download(config, cache) };

    match foresee(config, cache, IfIncomplete::Fail) {
        Err(error) if may_succeed_with_fewer_files(&error, None) => download(config, &for_engines),
        result => result,
    }
}

fn foresee(config: &Config, cache: &UrlCache, if_incomplete: IfIncomplete) -> Result<Forecast, Error> {
    let spec = with_weights(config, cache.weights.clone());
    let (chosen, answer, dir) = match prospect(config, &spec, cache, if_incomplete)? {
        Prospect::Complete(forecast) => return Ok(forecast),
        Prospect::Load { chosen, answer, dir } => (chosen, answer, dir),
    };

    let spec = LoadSpec { version: Some(chosen.version), ..in_dir(spec, chosen.model_dir) };
    block_on(async {
        let place = Place::Download(Target::ModelDir);
        let plan = ossc_load::plan_from(answer, &spec, Purpose::Serve, place, Observers::default()).await?;
        dir.forecast(plan).await
    })
}
