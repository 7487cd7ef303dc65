//! Connects the commands with the user's cache of URLs, which the crate `url-cache` owns.
//!
//! `download` is for `download --cache` and `verify`, and `forecast` lets `doctor` look into the cache.

pub(crate) mod download;
pub(crate) mod forecast;

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::agent::telemetry::Telemetry;
use crate::error::{Error, LoadError};
use ossc_base::{ByteSize, error_chain};
use ossc_config::{Config, Environment, Flags, LoadSpec, UrlCache, UserCache};
use ossc_modeldir::Error::{NoMemory, NoSpace};
use ossc_url_cache::{IfIncomplete, Version, entries};

/// The maximum number of models that the message about a full disk names.
const MAX_NAMED: usize = 5;

/// Lists the source of `spec`, and chooses the version. `config` is needed only for the audit log of the requests.
pub(crate) async fn plan(
    config: &Config,
    spec: &LoadSpec,
    cache: &UrlCache,
    if_incomplete: IfIncomplete,
) -> Result<Version, Error> {
    let mut telemetry = Telemetry::default();
    // If the audit log cannot be opened, the load reports that later.
    telemetry.open_audit_log(config).ok();

    Ok(ossc_url_cache::plan(spec, cache, if_incomplete, telemetry.observers.clone()).await?)
}

/// Formats an error for the user.
///
/// If the error is a lack of space, a hint lists the unused models on the same file system that the cache has not
/// evicted. The model that has been unused for the longest time comes first.
pub(crate) fn explain(error: &Error) -> String {
    let message = error_chain(error);
    let Error::Load(
        LoadError::ModelDir(NoSpace { path, .. } | NoMemory { path, .. })
        | LoadError::OverBudget { model_dir: path, .. },
    ) = error
    else {
        return message;
    };

    let cache = UserCache::of(&Flags::default(), &Environment::from_process());
    let mut roots = cache.map(|cache| cache.roots).unwrap_or_default();
    // An option of the inference engine may have chosen another root for the cache. `path` has the form
    // `ROOT/URL_FOLDER/MODEL_DIR`, so it reveals that root.
    if let Some(root) = path.ancestors().nth(2) {
        roots.push(root.to_owned());
    }

    // The device of a path, or of the nearest folder above it that exists.
    let device = |path: &Path| path.ancestors().find_map(|above| Some(above.metadata().ok()?.dev()));
    let mut unused = entries::list(&roots);
    unused.retain(|entry| !entry.is_in_use && entry.is_complete && device(&entry.model_dir) == device(path));

    let describe = |entry: &entries::Entry| {
        let pin = if entry.is_pinned { ", pinned" } else { "" };
        format!("{} ({}{pin})", entry.url, ByteSize(entry.bytes))
    };
    let named: Vec<_> = unused.iter().rev().take(MAX_NAMED).map(describe).collect();
    if named.is_empty() {
        return message;
    }
    format!("{message}; hint: `ossc-agent cache rm URL` removes an unused model: {}", named.join(", "))
}
