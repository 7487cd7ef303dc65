//! Errors that end a run. `cli` turns them into exit statuses.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Why a run failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Error {
    /// Command line, environment or configuration file.
    #[error(transparent)]
    Config(#[from] ossc_config::Error),
    /// The store refused a request or cannot be reached.
    #[error(transparent)]
    Oss(#[from] ossc_origin::Error),
    /// A hub is too slow for a program that waits.
    #[error("the hub has not listed {url} within {seconds} s")]
    ListingTimeout { url: String, seconds: u64 },
    /// The source of a volume has other objects than those that its pods were given.
    #[error("{url} has changed since its load began; a new pod gets the new version")]
    VersionChanged { url: String },
    /// The model directory cannot be used.
    #[error(transparent)]
    Store(#[from] ossc_modeldir::Error),
    /// A file that cannot be in a manifest.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// An offline start needs complete files.
    #[error(
        "cannot start offline: {incomplete} of the {files} files in {} are incomplete, so their readers would wait; \
         start without --offline", model_dir.display()
    )]
    Incomplete { incomplete: usize, files: usize, model_dir: PathBuf },
    /// Some files cannot be loaded, so a load with `--exit-when-complete` cannot be completed.
    #[error(
        "cannot complete the load: {missing} of {all} files cannot be loaded: {files}; fix the cause or leave them out \
         with --exclude, and start again (the files loaded so far are kept)"
    )]
    Missing { missing: usize, all: usize, files: String },
    /// The files of the source are loaded, but are not a whole checkpoint.
    #[error(
        "{url} is not a whole model: {missing}; start again when the upload has ended, or leave that file out with --exclude (the \
         files loaded so far are kept)"
    )]
    MissingShards { url: String, missing: String },
    /// The source has a part of a checkpoint, which must not replace the loaded one.
    #[error(
        "{url} is not a whole model: {missing}; the files in {} are unchanged. Start again when the upload has ended, or leave that \
         file out with --exclude", model_dir.display()
    )]
    IncompleteUpdate { url: String, missing: String, model_dir: PathBuf },
    /// Only root or the other user can continue the load.
    #[error(
        "another user's load into {} has ended before it was complete; `ossc-agent run --sudo` continues it",
        model_dir.display()
    )]
    AbandonedLoad { model_dir: PathBuf },
    /// An offline start needs an earlier load.
    #[error(
        "cannot start offline: {} has no files of this model from an earlier load; start without --offline",
        model_dir.display()
    )]
    NothingRecorded { model_dir: PathBuf },
    /// The agent keeps a descriptor open for each file.
    #[error(
        "cannot open the {files} files of the model: this process may open only {limit} descriptors; raise the \
         limit (ulimit -n, or LimitNOFILE= in the unit)"
    )]
    TooManyFiles { files: usize, limit: u64 },
    /// There is no tmpfs for a model in memory.
    #[error(
        "cannot {action} {}; mount a tmpfs there yourself, and the agent uses it: mount -t tmpfs -o \
         huge=within_size,size=90%,mode=755 tmpfs {}", path.display(), path.display()
    )]
    InMemory { action: &'static str, path: PathBuf, source: io::Error },
    /// A tmpfs mounted at the model directory would hide files.
    #[error(
        "cannot mount a tmpfs at {}: it would hide the files in this directory; choose an empty directory for a model \
         in memory, or move the files away", path.display()
    )]
    DirectoryNotEmpty { path: PathBuf },
    /// Engines would not find the model of a hub by its name.
    #[error(
        "cannot show the model in {}, the cache in which engines look for it; make the folder writable, name another with \
         HF_HOME, or give --model-dir and start the engine with that path", path.display()
    )]
    HubCache { path: PathBuf, source: io::Error },
    /// Readers cannot be held.
    #[error(transparent)]
    Gate(#[from] ossc_gate::Error),
    /// No keeper would hold readers if this process died.
    #[error(transparent)]
    Keeper(#[from] ossc_keeper::Error),
    /// The fetch threads cannot be started.
    #[error(transparent)]
    Fetch(#[from] ossc_fetch::StartError),
    /// The exchange with peers cannot be started.
    #[error(transparent)]
    Peer(#[from] ossc_peer::Error),
    /// The COMMAND cannot be started.
    #[error("cannot start {program}")]
    Command { program: String, source: io::Error },
    /// The log file cannot be opened.
    #[error("cannot append to the log file {}", path.display())]
    Log { path: PathBuf, source: io::Error },
    /// The audit log cannot be opened.
    #[error("cannot append to the audit log {}", path.display())]
    Audit { path: PathBuf, source: io::Error },
    /// The status server cannot listen on this address.
    #[error("cannot listen on {address} for --http; give another address or port")]
    Http { address: SocketAddr, source: io::Error },
    /// The state directory cannot be used.
    #[error("cannot use the state directory {}; give another one with --state-dir", path.display())]
    StateDir { path: PathBuf, source: io::Error },
    /// The operating system refused something that should always work.
    #[error(transparent)]
    System(#[from] ossc_sys::Error),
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
