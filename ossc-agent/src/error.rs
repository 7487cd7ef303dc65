//! Errors that end a command. `cli` turns them into exit statuses.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

pub(crate) use ossc_load::Error as LoadError;

/// Whether an environment variable or an option with this name usually holds a secret.
pub(crate) fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    ["token", "key", "secret", "password"].iter().any(|end| name.ends_with(end))
}

/// Redacts a command-line word for a message: hides the value of a secret `NAME=VALUE` or `--option VALUE`.
pub(crate) fn without_secret(word: &str) -> String {
    // One word may be a whole command in quotes, so each of its space-separated parts is examined.
    let mut follows_secret_option = false;
    let redact = |part: &str| {
        let is_secret_value = follows_secret_option;
        follows_secret_option = part.starts_with('-') && is_secret_name(part);

        if is_secret_value {
            return "...".to_owned();
        }
        // The name need not end at the first `=`, as in `--env=HF_TOKEN=VALUE`.
        let mut names = part.match_indices('=').map(|(at, _)| &part[..at]);
        match names.find(|name| is_secret_name(name)) {
            Some(name) => format!("{name}=..."),
            None => part.to_owned(),
        }
    };
    word.split(' ').map(redact).collect::<Vec<_>>().join(" ")
}

/// Why a run failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Error {
    /// The command line, the environment or the configuration file is invalid.
    #[error(transparent)]
    Config(#[from] ossc_config::Error),
    /// The files cannot be listed, fetched or stored.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// A signal interrupted the startup, before programs could see any file of the model.
    #[error("the start was interrupted by {0}")]
    Interrupted(nix::sys::signal::Signal),
    /// A file cannot be included in a manifest (the signed list of the hashes of a model's blocks).
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// There is no tmpfs for a model in memory.
    #[error(
        "cannot {action} {}; hint: mount a tmpfs there yourself, and the agent will use it: mount -t tmpfs -o \
         huge=within_size,size=90%,mode=755 tmpfs {}", path.display(), path.display()
    )]
    InMemory { action: &'static str, path: PathBuf, source: io::Error },
    /// A tmpfs mounted at the model directory would hide files.
    #[error(
        "cannot mount a tmpfs at {}: it would hide the files in this directory; hint: choose an empty directory for \
         a model in memory, or move the files away", path.display()
    )]
    DirectoryNotEmpty { path: PathBuf },
    /// The gate cannot be started.
    #[error(transparent)]
    Gate(#[from] ossc_gate::Error),
    /// The keeper cannot be started or reached.
    #[error(transparent)]
    Keeper(#[from] ossc_keeper::Error),
    /// The user's program cannot be started.
    #[error("cannot start {}", without_secret(program))]
    Command { program: String, source: io::Error },
    /// The privileged process of `run --sudo` was killed during the download. The user's program may therefore lack
    /// files, or may have read zeros in place of missing bytes.
    #[error(
        "the process that sudo started was killed before {url} was loaded; hint: repeat the command to resume"
    )]
    AgentKilled { url: String },
    /// The log file cannot be opened.
    #[error("cannot append to the log file {}", path.display())]
    Log { path: PathBuf, source: io::Error },
    /// The audit log cannot be opened.
    #[error("cannot append to the audit log {}", path.display())]
    Audit { path: PathBuf, source: io::Error },
    /// The status server cannot listen on this address.
    #[error("cannot listen on {address} for --http; hint: choose another address or port")]
    Http { address: SocketAddr, source: io::Error },
    /// The user's cache cannot be written, or lacks the version that the command names.
    #[error(transparent)]
    Cache(ossc_url_cache::Error),
    /// A program cannot get a library of models.
    #[error("cannot show {url} as a library of models: {reason}")]
    ModelLibrary { url: String, reason: String },
    /// The folder that shows a library of models cannot be used.
    #[error(
        "cannot show a library of models in {}; hint: name another folder, with --library FOLDER=URL",
        path.display()
    )]
    View { path: PathBuf, source: io::Error },
    /// `verify` was given a URL that the user's cache lacks.
    #[error(
        "the cache has no model of {url} from this endpoint; hint: `ossc-agent cache ls` lists its models, \
         and `verify --from URL --model-dir DIR` checks a folder of your own"
    )]
    NotCached { url: String },
    /// The state directory cannot be used.
    #[error("cannot use the state directory {}; hint: choose another one with --state-dir", path.display())]
    StateDir { path: PathBuf, source: io::Error },
}

/// Lets `?` convert the errors of these crates into [`Error::Load`].
///
/// `LoadError` already has a variant for each of them. With variants here too, one error could take two forms.
macro_rules! from_parts_of_load {
    ($($part:ident),*) => {$(
        impl From<$part::Error> for Error {
            fn from(error: $part::Error) -> Self {
                Self::Load(error.into())
            }
        }
    )*};
}
from_parts_of_load!(ossc_modeldir, ossc_origin, ossc_peer, ossc_sys);

impl From<ossc_url_cache::Error> for Error {
    fn from(error: ossc_url_cache::Error) -> Self {
        match error {
            ossc_url_cache::Error::Load(error) => Self::Load(error),
            error => Self::Cache(error),
        }
    }
}

/// Why a file cannot be in a manifest.
#[derive(Debug, thiserror::Error)]
#[error("cannot create the manifest: {name}: {why}")]
pub struct ManifestError {
    /// Path of the file in the model directory.
    pub name: String,
    /// What is wrong with it, and what to do.
    pub why: String,
}
