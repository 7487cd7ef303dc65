//! Errors that end the download of a model.
//!
//! A *load* lists the objects of a model in a *store* (a bucket, a model hub or a registry), and downloads them into
//! the *model directory*. An *agent* is a process that runs a load while programs already read the files.

use std::path::PathBuf;

use ossc_base::ByteSize;

/// The result of an operation of this crate.
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a load failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Error {
    /// The store refused a request or cannot be reached.
    #[error(transparent)]
    Origin(#[from] ossc_origin::Error),
    /// The source was silent for its request timeout.
    #[error(
        "listing {url} timed out after {seconds} s; hint: if the store is only slow, raise --request-timeout"
    )]
    ListingTimeout { url: String, seconds: u64 },
    /// An operator cancelled the load before its files were created.
    #[error("the load was cancelled; hint: start again to resume it")]
    Cancelled,
    /// The model was to be copied to its directory, but that is not allowed or the disk has no room.
    #[error("{} {reason}", model_dir.display())]
    NoCopy { model_dir: PathBuf, reason: crate::disk_copy::NoCopy },
    /// The model would take its cache past the budget.
    #[error(
        "the cache has no room for the model: {} needed, {} left within OSSC_CACHE_SIZE; hint: raise that budget",
        ByteSize(budget.need), ByteSize(budget.have)
    )]
    OverBudget { model_dir: PathBuf, budget: ossc_spec::OverBudget },
    /// The model directory cannot be used.
    #[error(transparent)]
    ModelDir(#[from] ossc_modeldir::Error),
    /// Some files cannot be loaded, so a load with `--exit-when-complete` cannot be completed.
    #[error(
        "cannot complete the load: {missing} of {all} files cannot be loaded: {files}; \
         hint: {advice} (the files loaded so far are kept)"
    )]
    Missing { missing: usize, all: usize, files: String, advice: &'static str },
    /// The source is provably not a whole model, so it is not loaded. Callers must not fall back to another way of
    /// loading.
    #[error(
        "{url} is not a whole model: {missing}; \
         hint: start again when the upload has finished, skip these files with --exclude, or load it anyway with \
         --force-update"
    )]
    IncompleteUpdate { url: String, missing: String },
    /// An engine needs one GGUF model, and was given the URL of a folder that has none or several.
    #[error("{url} {choices}")]
    NoGgufModel { url: String, choices: ossc_formats::gguf::Choices },
    /// The load would replace files that a running program uses.
    #[error(
        "cannot load {url}: a running program uses the files that it would replace in {}; \
         hint: stop that program first, use another directory, or put the URL itself into the command of \
         `ossc-agent run`, which gives each version its own folder",
        model_dir.display()
    )]
    VersionInUse { url: String, model_dir: PathBuf },
    /// The source has changed since a version of the model was chosen for the program.
    #[error("{url} changed during startup; hint: start again to load the new version")]
    VersionChanged { url: String },
    /// The source of a Kubernetes (CSI) volume has changed since a version of the model was chosen for the volume.
    #[error(
        "{url} has changed since its load began; hint: delete the pod, and the next one loads the new version"
    )]
    VolumeChanged { url: String },
    /// A running agent serves weights in the directory that differ from the source's weights.
    #[error(
        "another ossc-agent serves another model or an earlier version of {url} in {}; \
         hint: stop that process first, use a different --model-dir, or put the URL itself into the command",
        model_dir.display()
    )]
    ServedVersionOutdated { url: String, model_dir: PathBuf },
    /// Another user left an unfinished load, which only that user or root can continue.
    #[error(
        "the last load into {0}, with sudo or by another user, may be incomplete, and this user cannot \
         access its state; hint: `ossc-agent run --sudo` resumes it, and `sudo ossc-agent hide {0}` \
         releases any locked files",
        model_dir.display()
    )]
    AbandonedLoad { model_dir: PathBuf },
    /// Another node replaced the files. This can happen if the locks of a shared file system do not work across nodes.
    #[error("another node replaced files in {}; hint: try again when its load is complete", model_dir.display())]
    Overtaken { model_dir: PathBuf },
    /// Another user is loading the model, and has closed the state directory `.ossc` until the load is complete.
    #[error(
        "another user is loading into {}, and this user cannot access its state until that load is \
         complete; hint: start again then, or use another directory", model_dir.display()
    )]
    OtherUserIsLoading { model_dir: PathBuf },
    /// The state directory belongs to another user.
    #[error("cannot update {}: {cause}, or use another directory", model_dir.display())]
    OwnedByOtherUser { model_dir: PathBuf, cause: &'static str },
    /// Starting offline requires the files of an earlier load.
    #[error(
        "cannot start offline: {} has no complete copy of this model from an earlier load; \
         hint: start without --offline",
        model_dir.display()
    )]
    NothingRecorded { model_dir: PathBuf },
    /// The source has failed or is not asked, and the local copy of its URL came from another store.
    #[error(
        "cannot use the copy in {}, which came from {recorded} and not from {wanted}; \
         hint: to use that copy, set its endpoint again",
        model_dir.display()
    )]
    OtherEndpoint { model_dir: PathBuf, recorded: String, wanted: String, source: Box<Self> },
    /// An offline agent needs complete files.
    #[error(
        "cannot start offline: {incomplete} of the {files} files in {} are incomplete, so their readers \
         would wait; hint: start without --offline", model_dir.display()
    )]
    IncompleteOffline { incomplete: usize, files: usize, model_dir: PathBuf },
    /// An offline program would get a part of the model.
    #[error(
        "{} lacks {missing} of the {files} files of the model, such as {name}; \
         hint: start without --offline to load them",
        model_dir.display()
    )]
    MissingOffline { model_dir: PathBuf, name: String, missing: usize, files: usize },
    /// The settings ask for a model in memory that is too large.
    #[error(
        "not enough memory for the model: {} needed, {} free on this machine and within the limit of this \
         cgroup; hint: raise that limit, skip objects (--exclude), or load to the disk (ossc-agent run \
         --on-disk)", ByteSize(*need), ByteSize(*have)
    )]
    NotEnoughMemory { need: u64, have: u64 },
    /// The model fits into the tmpfs of its directory, but not into the free memory of the machine or cgroup.
    #[error(
        "the model's folder is in memory (tmpfs) and needs {}, but only {} are free on this machine and \
         within the limit of this container or cgroup; hint: raise that limit, or use a folder on a disk", ByteSize(*need), ByteSize(*have)
    )]
    TmpfsBeyondLimit { need: u64, have: u64 },
    /// The model has more files than this process may open. The agent keeps a descriptor open for each file.
    #[error(
        "cannot open the {files} files of the model: this process may open only {limit} descriptors; \
         hint: raise the limit (ulimit -n, or LimitNOFILE= in the unit)"
    )]
    TooManyFiles { files: usize, limit: u64 },
    /// The model cannot be put into the cache of the hub's client, where inference engines look for it by name.
    #[error(transparent)]
    Destination(ossc_hub_cache::Error),
    /// The fetch threads cannot be started.
    #[error(transparent)]
    Fetch(#[from] ossc_fetch::StartError),
    /// The exchange of blocks with peers, the other nodes that load the same model, cannot be started.
    #[error(transparent)]
    Peer(#[from] ossc_peer::Error),
    /// The operating system refused something that should always work.
    #[error(transparent)]
    System(#[from] ossc_sys::Error),
}

impl Error {
    /// Whether the same start may succeed later without any change, for example once the network is up.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::Origin(error) => error.is_retryable(),
            Self::ListingTimeout { .. } => true,
            Self::OtherEndpoint { source, .. } => source.is_temporary(),
            _ => false,
        }
    }
}

/// Maps each shared kind of error to this crate's own variant, so that callers need to match on only one variant.
impl From<ossc_hub_cache::Error> for Error {
    fn from(error: ossc_hub_cache::Error) -> Self {
        match error {
            ossc_hub_cache::Error::Origin(error) => error.into(),
            ossc_hub_cache::Error::ModelDir(error) => error.into(),
            ossc_hub_cache::Error::System(error) => error.into(),
            ossc_hub_cache::Error::NoGgufModel { url, choices } => Self::NoGgufModel { url, choices },
            ossc_hub_cache::Error::Folder { .. } => Self::Destination(error),
        }
    }
}
