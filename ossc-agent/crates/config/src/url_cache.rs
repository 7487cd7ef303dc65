//! Computes where the user's cache keeps a model that an object store URL names.
//!
//! `ossc-agent run` may load `s3://bucket/qwen` into `~/.cache/ossc/models/qwen_HASH/qwen_CHOICE_1`, for example:
//! - `~/.cache/ossc/models` is a cache *root*.
//! - `qwen_HASH` is the URL's *folder*.
//! - `qwen_CHOICE_1` is a model directory, which holds one version of the model. Inference engines read different
//!   subsets of a model's files, so its name includes a hash of this *choice of files*.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, eaccess, geteuid};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::{Environment, Error, Weights};
use ossc_base::env_vars;
use ossc_modeldir::Owner;
use ossc_origin::Variables as _;

/// Maximum number of characters that a folder name takes from its URL. The name is kept short because the transformers
/// library reuses it as the name of a Python package.
const MAX_NAME_LETTERS: usize = 32;
/// The same limit in the folder names of release 0.4.
const MAX_LEGACY_LETTERS: usize = 200;

/// The folders in which the cache may hold the model of one URL. `run` later chooses one model directory among them.
#[derive(Debug, Clone)]
pub struct UrlCache {
    /// The URL, as `cache ls` shows it.
    pub url: String,
    /// The URL's folder. It contains a model directory for each combination of a version and a choice of files.
    pub folder: PathBuf,
    /// The name prefix of the model directories that have this program's choice of files. A number follows the prefix.
    /// The prefix contains only ASCII letters, digits and `_`, and is the same for all users.
    pub dir_prefix: String,
    /// The name prefixes of the model directories that have a wider choice of files, and so can serve this program too.
    /// `download --cache` creates such directories, with or without `--all-files`.
    pub superset_prefixes: Vec<String>,
    /// The prefix of `download --cache --all-files`.
    pub all_files_prefix: String,
    /// This program's choice of files.
    pub weights: Weights,
    /// The URL's folders in the other cache roots, and those of the superuser. This load only reads them.
    pub other_folders: Vec<PathBuf>,
    /// The model directories that release 0.4 may have made for the URL.
    pub legacy_dirs: Vec<PathBuf>,
    /// The user who has started this process with sudo, if it runs as root. The cache root may be in that user's home
    /// directory, so a new root must belong to that user.
    pub caller: Option<Owner>,
}

impl UrlCache {
    /// The choice of files for `download --cache`, which does not know the engine. These files serve vLLM, SGLang and
    /// transformers.
    pub const WEIGHTS: Weights = Weights::AllSafetensors;

    /// Returns the cache roots, which are the directories that may contain models. New models go into the first root.
    ///
    /// If an engine's command has the option `--download-dir`, `env` holds that value as `HF_HUB_CACHE`. The folders of
    /// Hugging Face are often shared or read-only, so a directory that this user cannot write comes last.
    ///
    /// # Errors
    /// If `OSSC_CACHE_DIR` is not a path, or the user has no home directory and names no other place.
    pub fn roots(env: &Environment) -> Result<Vec<PathBuf>, Error> {
        let path_in_variable = |name| env.get(name).map(|text| env.path(name, text.as_ref()));
        let hub_caches =
            ["HF_HUB_CACHE", "HF_HOME"].into_iter().filter_map(|name| path_in_variable(name)?.ok());
        let mut roots: Vec<_> =
            hub_caches.chain(env.cache_home()).map(|base| base.join("ossc/models")).collect();
        // `false` sorts first, so the writable roots come first. The sort keeps the order otherwise.
        roots.sort_by_key(|root| !is_writable(root));

        let named_root = path_in_variable(env_vars::OSSC_CACHE_DIR).transpose()?;
        // Make the paths absolute, because the processes of `run` change their working directory.
        let roots: Vec<_> = named_root.into_iter().chain(roots).flat_map(std::path::absolute).collect();
        if roots.is_empty() {
            return Err(Error::invalid_value(
                env_vars::OSSC_CACHE_DIR,
                "",
                "this user has no home directory; hint: name a folder",
            ));
        }
        Ok(roots)
    }

    /// Whether the folder belongs to this user or to root. The folder of any other user might contain files that are
    /// not the model's.
    #[must_use]
    pub fn is_trusted(folder: &Path) -> bool {
        folder
            .symlink_metadata()
            .is_ok_and(|metadata| metadata.is_dir() && trusted_users().contains(&metadata.uid()))
    }

    /// Narrows the choice from all files to the files that engines read ([`Self::WEIGHTS`]).
    ///
    /// Returns `None` if the choice is not all files, or if `--include` overrides both choices.
    #[must_use]
    pub fn for_engines(&self) -> Option<Self> {
        // For all files, `superset_prefixes` holds only the prefix of `WEIGHTS`. With `--include`, it is empty.
        let (Weights::All, [prefix]) = (&self.weights, &self.superset_prefixes[..]) else { return None };

        Some(Self {
            dir_prefix: prefix.clone(),
            superset_prefixes: vec![self.all_files_prefix.clone()],
            weights: Self::WEIGHTS,
            ..self.clone()
        })
    }

    /// Locates the source in the cache.
    ///
    /// Each folder name ends with a hash, so that different users, servers and similar URLs never share a folder.
    pub(crate) fn of(
        source: &ossc_origin::SourceConfig,
        weights: &Weights,
        env: &Environment,
    ) -> Result<Self, Error> {
        let roots = Self::roots(env)?;
        let url = source.named_url();
        let url = url.trim_end_matches('/');
        let endpoint = source.endpoint.trim_end_matches('/');

        let name = url.rsplit('/').next().unwrap_or(url);
        let name = name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
        // The folder name for each trusted user: this user's name first, and then root's.
        let names = trusted_users().map(|user| {
            let hash = xxh3_64(format!("{user} {endpoint} {url}").as_bytes());
            format!("{name:.MAX_NAME_LETTERS$}_{hash:016x}")
        });

        let prefix_of = |weights: &Weights| {
            let ossc_origin::SourceConfig { include, exclude, .. } = source;
            // `--include` replaces the choice of the engine.
            let weights = if include.is_empty() { Some(weights) } else { None };
            let choice = xxh3_64(format!("{endpoint} {url} {weights:?} {include:?} {exclude:?}").as_bytes());
            format!("{name:.MAX_NAME_LETTERS$}_{choice:016x}_")
        };
        let supersets: &[Weights] = match weights {
            _ if !source.include.is_empty() => &[],
            Weights::Consolidated | Weights::Indexed => &[Self::WEIGHTS, Weights::All],
            Weights::AllSafetensors => &[Weights::All],
            // `WEIGHTS` is not a true superset of all files. But most models have no further files, so a directory with
            // that choice often has them all. The Python functions of release 0.5 created such directories.
            Weights::All => &[Self::WEIGHTS],
            _ => &[],
        };

        let folder = roots[0].join(&names[0]);
        let candidates = roots.iter().flat_map(|root| names.iter().map(|name| root.join(name)));
        let other_folders = candidates.filter(|other| *other != folder && Self::is_trusted(other)).collect();

        // The endpoint in the hash of release 0.4 may have ended with a slash, so both forms are tried.
        let legacy_dir = |slash| {
            let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
            let name = url.replace("://", "/").replace(|letter| !is_plain(letter), "--");
            let hash = xxh3_64(format!("{endpoint}{slash} {url}").as_bytes());
            Some(env.cache_home()?.join(format!("ossc/models/{name:.MAX_LEGACY_LETTERS$}--{hash:016x}")))
        };

        Ok(Self {
            url: source.named_url(),
            folder,
            dir_prefix: prefix_of(weights),
            superset_prefixes: supersets.iter().map(prefix_of).collect(),
            all_files_prefix: prefix_of(&Weights::All),
            weights: weights.clone(),
            other_folders,
            legacy_dirs: ["", "/"].into_iter().filter_map(legacy_dir).collect(),
            caller: if geteuid().is_root() { env.sudo_caller() } else { None },
        })
    }
}

/// The users whose folders are trusted: this user, and root, who usually builds a container image.
fn trusted_users() -> [u32; 2] {
    [geteuid().as_raw(), 0]
}

/// Whether this user may write in the folder, or create it.
fn is_writable(folder: &Path) -> bool {
    let existing = folder.ancestors().find(|above| above.exists());
    eaccess(existing.unwrap_or(".".as_ref()), AccessFlags::W_OK).is_ok()
}

/// The version of a URL that `run` chose for its program.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChosenVersion {
    /// The version's directory in the [`UrlCache`].
    pub model_dir: PathBuf,
    /// The hash of the keys, sizes and ETags of the version's files. See [`ossc_base::version_of`].
    pub version: String,
    /// Whether the files are already complete, so that the load does not contact the source.
    pub is_offline: bool,
    /// The directories of other versions, from which the load copies identical files. See
    /// [`crate::LoadSpec::other_copies`].
    pub other_copies: Vec<PathBuf>,
}

impl ChosenVersion {
    /// The environment variable that passes this value, as JSON, to a `run` that ossc itself executes.
    ///
    /// ossc executes `run` in three cases: to restart an agent, to start an agent through sudo, and to load for a
    /// program that is configured for the OSS Connector. The user's program does not inherit the variable.
    pub const VARIABLE: &str = env_vars::internal::OSSC_RUN_VERSION;

    pub(crate) fn of(env: &Environment) -> Option<Self> {
        serde_json::from_str(env.get_raw(Self::VARIABLE)?).ok()
    }
}
