//! Says what the URL of another cached model means with the settings of this command.
//!
//! The cache needs that to ask a model's source before it evicts the model.

use crate::resolve::{check, merge_for_run};
use crate::{ChosenVersion, CommandReading, Flags, LoadSpec, Subcommand, UrlCache, UserCache};
use ossc_base::env_vars::{OSSC_EXCLUDE, OSSC_INCLUDE};

/// The load of all files of a URL, and the URL's place in the cache. `None` if the settings do not reach it, or forbid
/// requests.
#[must_use]
pub fn locate(cache: &UserCache, url: &str) -> Option<(LoadSpec, UrlCache)> {
    let flags = Flags {
        from: vec![url.to_owned()],
        subcommand: Subcommand::Download,
        in_cache: true,
        ..cache.access.clone()
    };
    let env = cache.env.clone().without(OSSC_INCLUDE).without(OSSC_EXCLUDE).without(ChosenVersion::VARIABLE);

    let merged = merge_for_run(&flags, &env, CommandReading::without_program(&env)).ok()?;
    let config = check(&flags, &merged, &env).ok()?;
    if config.offline {
        return None;
    }
    Some((config.load, config.run.url_cache?))
}
