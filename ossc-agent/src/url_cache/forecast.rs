//! Foresees what a load would find in the user's cache, without reserving a directory.

use std::collections::HashSet;
use std::path::PathBuf;

use super::download::{may_succeed_with_fewer_files, pinned_to, with_weights};
use crate::agent::download::block_on;
use crate::error::Error;
use ossc_base::total_size;
use ossc_config::{ChosenVersion, Config, LoadSpec, UrlCache};
use ossc_load::download::{Forecast, Target};
use ossc_load::{Place, Plan, Purpose, SourceAnswer};
use ossc_origin::Observers;
use ossc_url_cache::IfIncomplete;

/// What the cache has of the version that a start would get.
pub(crate) enum Prospect {
    Complete(Forecast),
    /// The version needs a load. `answer` is the source's listing.
    Load {
        chosen: Box<ChosenVersion>,
        answer: Option<SourceAnswer>,
        dir: FutureDir,
    },
}

/// What the other models would give to the directory of a load.
pub(crate) struct FutureDir {
    /// The folder of the URL.
    folder: PathBuf,
    /// The names of the files that need no download.
    present: HashSet<String>,
    freed_bytes: u64,
}

/// Chooses the version, and looks for it in the cache.
pub(crate) fn prospect(
    config: &Config,
    spec: &LoadSpec,
    cache: &UrlCache,
    if_incomplete: IfIncomplete,
) -> Result<Prospect, Error> {
    let version = block_on(super::plan(config, spec, cache, if_incomplete))?;

    Ok(match ossc_url_cache::prospect(cache, &version) {
        ossc_url_cache::Prospect::Complete(folder) => {
            let total_bytes = total_size(&version.objects);
            Prospect::Complete(Forecast::complete(version.basis, &folder, Some(total_bytes)))
        }
        ossc_url_cache::Prospect::Load { chosen, present, freed_bytes } => {
            let dir = FutureDir { folder: cache.folder.clone(), present, freed_bytes };
            Prospect::Load { chosen: Box::new(chosen), answer: version.answer, dir }
        }
    })
}

impl FutureDir {
    /// Foresees the load of a plan for this directory.
    pub(crate) async fn forecast(&self, mut plan: Plan<'_>) -> Result<Forecast, Error> {
        let (_, total_bytes) = plan.listing.totals();
        plan.listing.objects.retain(|object| !self.present.contains(&object.name));

        let forecast = plan.forecast(self.freed_bytes).await?;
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

    let spec = pinned_to(spec, &chosen);
    block_on(async {
        let place = Place::Download(Target::ModelDir);
        let plan = ossc_load::plan_from(answer, &spec, Purpose::Serve, place, Observers::default()).await?;
        dir.forecast(plan).await
    })
}
