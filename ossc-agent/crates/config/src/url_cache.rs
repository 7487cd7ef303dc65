//! Names the folders that the URL of a store has in a user's cache.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::{Environment, Weights};

/// Most letters of a URL in the name of its folder. transformers makes a Python package of that name.
const MAX_NAME_LETTERS: usize = 32;
/// Most letters of a URL in the name that its folder has in release 0.4.
const MAX_LEGACY_LETTERS: usize = 200;

/// The place of a URL in the cache, before `run` has chosen the model directory of a version there.
#[derive(Debug, Clone)]
pub struct UrlCache {
    /// Has a model directory for each version, and for each choice of files.
    pub folder: PathBuf,
    /// The names of the directories with this program's choice are this and a number. It has only ASCII letters, digits and `_`.
    pub dir_prefix: String,
    /// The model directories that release 0.4 may have made for the URL.
    pub legacy_dirs: [PathBuf; 2],
}

impl UrlCache {
    /// A hash keeps users, servers and similar URLs apart. `None` for a user without a home directory.
    pub(crate) fn of(source: &ossc_origin::Config, weights: &Weights, env: &Environment) -> Option<Self> {
        let (models, url) = (env.cache_home()?.join("ossc/models"), source.url());
        let (url, endpoint) = (url.trim_end_matches('/'), source.endpoint.trim_end_matches('/'));
        let name = url.rsplit('/').next()?.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
        let hash = xxh3_64(format!("{} {endpoint} {url}", nix::unistd::geteuid()).as_bytes());
        let choice =
            xxh3_64(format!("{hash} {weights:?} {:?} {:?}", source.include, source.exclude).as_bytes());
        let legacy_dir = |slash| {
            let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
            let name = url.replace("://", "/").replace(|letter| !is_plain(letter), "--");
            let hash = xxh3_64(format!("{endpoint}{slash} {url}").as_bytes());
            models.join(format!("{name:.MAX_LEGACY_LETTERS$}--{hash:016x}"))
        };
        Some(Self {
            folder: models.join(format!("{name:.MAX_NAME_LETTERS$}_{hash:016x}")),
            dir_prefix: format!("{name:.MAX_NAME_LETTERS$}_{choice:016x}_"),
            legacy_dirs: ["", "/"].map(legacy_dir),
        })
    }
}

/// The version of a URL that `run` has chosen for its program.
#[derive(Debug, Serialize, Deserialize)]
pub struct ChosenVersion {
    /// Its directory in the [`UrlCache`].
    pub model_dir: PathBuf,
    /// See [`ossc_base::version_of`].
    pub version: String,
    /// The files are complete, and the source is not asked.
    pub is_offline: bool,
}

impl ChosenVersion {
    /// Has it as JSON for the processes of `run`. The program does not inherit it.
    pub const VARIABLE: &str = "OSSC_RUN_VERSION";

    pub(crate) fn of(env: &Environment) -> Option<Self> {
        serde_json::from_str(env.get_raw(Self::VARIABLE)?).ok()
    }
}
