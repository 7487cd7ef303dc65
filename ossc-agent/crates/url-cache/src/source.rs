//! Asks a store whether it still has a model, before the last copy goes.
//!
//! It has if a start would not need the copy: the source answers with a whole model, of whichever version, and lets it be
//! read. The command's settings and keys go only to the endpoint that they are for. A model from any other endpoint cannot be
//! confirmed, and neither can one whose store does not answer in time.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::time::timeout;

use crate::dir::VersionDir;
use ossc_base::Object;
use ossc_config::{LoadSpec, UserCache};
use ossc_load::download::check_readable;
use ossc_load::version::Basis;
use ossc_load::{CachedVersions, Place, Purpose};
use ossc_origin::{Client, Observers, SourceConfig};

/// The number of models that are asked for at the same time.
const PARALLEL_MODELS: usize = 16;

/// The newest copy of a URL.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Copy<'a> {
    pub(crate) url: &'a str,
    pub(crate) dir: &'a VersionDir,
}

/// Returns for each copy whether its source would deliver it again.
///
/// After one source has exceeded `limit`, no further one is asked, because each might take that long.
pub(crate) async fn confirm(
    cache: &UserCache,
    copies: &[Copy<'_>],
    observers: &Observers,
    limit: Duration,
) -> Vec<bool> {
    let has_timed_out = Cell::new(false);
    let ask = async |copy: &Copy<'_>| {
        if has_timed_out.get() {
            return false;
        }
        let answer = timeout(limit, is_at_source(cache, *copy, observers.clone())).await;
        has_timed_out.update(|earlier| earlier || answer.is_err());
        answer == Ok(Some(true))
    };
    stream::iter(copies).map(ask).buffered(PARALLEL_MODELS).collect().await
}

async fn is_at_source(cache: &UserCache, copy: Copy<'_>, observers: Observers) -> Option<bool> {
    let (spec, _) =
        ossc_config::locate(cache, copy.url).filter(|(_, place)| place.has_folder(copy.dir.folder()))?;
    let spec = LoadSpec { force_update: false, ..spec };

    let plan = ossc_load::plan(&spec, Purpose::Fetch, Place::Cache(&copy), observers).await.ok()?;
    // The permission to list objects does not imply the permission to read them.
    Some(check_readable(plan.client(), plan.listing.objects.clone()).await.is_ok())
}

impl CachedVersions for Copy<'_> {
    fn newest_complete(&self, _: Basis) -> Option<(PathBuf, Vec<Object>)> {
        None
    }

    fn replaced(&self) -> Vec<PathBuf> {
        vec![self.dir.path.clone()]
    }
}

/// Fails if the objects of a new load cannot be read, so that nothing is evicted in vain.
pub(crate) async fn check_new(
    sources: &[SourceConfig],
    missing: &[Object],
    observers: &Observers,
) -> Result<(), ossc_load::Error> {
    let client = Client::for_sources(sources, observers.clone())?;
    // A registry's client learns from the listing where the objects are.
    client.list_with_archived().await?;
    check_readable(&client, missing.to_vec()).await
}
