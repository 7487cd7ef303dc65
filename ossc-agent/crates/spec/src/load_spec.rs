//! The settings of one load.
//!
//! Three kinds of callers start loads: the agent, `ossc-agent run`, and `ossc-agent download`. On Kubernetes, the
//! driver starts agents for the volumes of pods. Each load is described by a `LoadSpec`, which the crate `load` carries
//! out.
//!
//! The files go into a model directory, or into the cache of a hub.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::hub_cache::HubCache;
use crate::program_memory::ProgramMemory;
use crate::wait_mode::{HubClient, WaitMode};
use crate::weights::Weights;

/// The complete input of a load. With only `sources` and `files` set, it describes a plain download into a directory.
#[derive(Debug, Clone, Default)]
pub struct LoadSpec {
    /// The location and settings of each source of the model, indexed by `SourceId`. There is at least one source.
    pub sources: Vec<ossc_origin::SourceConfig>,
    /// The block size, and the model directory that the user has set.
    ///
    /// The files may really go elsewhere, such as into a hub's cache. The type `Destination` of the crate `load` knows
    /// the actual directory.
    pub files: ossc_modeldir::DirConfig,
    /// The hub's cache, if the model is loaded into it. Engines look there for a model by its name.
    pub hub_cache: Option<HubCache>,
    /// The rule that selects the weight files that the program reads, if the source has them in several formats.
    ///
    /// It applies if the program reads a hub's cache, or a local copy of the URL in its command. `None` if the choice
    /// of files does not depend on a program.
    pub weights: Option<Weights>,
    /// How much memory the program needs and may use. This decides whether the model may be loaded into memory.
    pub program_memory: ProgramMemory,
    /// Who waits for the load, and how.
    pub wait_mode: WaitMode,
    /// The settings of the download, such as its threads, its connections and the local addresses that it sends from.
    pub fetch: ossc_fetch::FetchConfig,
    /// The settings for sharing blocks with other nodes. `None` turns sharing off.
    pub peers: Option<ossc_peer::PeerConfig>,
    /// The directory for state that outlives this process, such as sockets and the order in which programs read the
    /// files in earlier starts.
    pub state_dir: PathBuf,
    /// Start from the files on disk without requests to the store.
    pub offline: bool,
    /// The version of the model that `run` or the CSI driver has already promised to programs. The load creates the
    /// files of this version only.
    ///
    /// A version is a hash of the list of files (`ossc_base::version_of`).
    pub version: Option<String>,
    /// The short id by which users know that version, if it is in the cache of URLs.
    pub version_id: Option<String>,
    /// Set if the load fills a volume of the CSI driver.
    pub volume: Option<VolumeLayout>,
    /// The model directories that hold other versions from the same source. The load copies identical files from these
    /// directories, and does not fetch them.
    pub other_copies: Vec<PathBuf>,
    /// The model's folder in the cache of its hub's clients, if the model is loaded somewhere else. Identical files are
    /// copied from there instead of fetched.
    pub cached_copy: Option<HubCache>,
    /// Whether to keep a file that was edited after it was loaded, provided that its object in the bucket has not
    /// changed. Without this setting, the edited file is renamed to make way for the original.
    pub keep_edited: bool,
    /// Whether to load even a source that is provably not a whole model, and to replace files that a program uses.
    pub force_update: bool,
    /// Keep the model in memory.
    ///
    /// An agent uses a tmpfs, and mounts one at the model directory if necessary. A download that serves a program
    /// through ossc's `LD_PRELOAD` library uses anonymous files, which exist only in memory and have no path.
    pub in_memory: bool,
    /// Load into the model directory, even if memory would be faster or the disk is too small.
    pub on_disk: bool,
    /// When a model in anonymous files is also copied into the model directory.
    pub copy_rule: CopyRule,
    /// Idle time after which an anonymous file is evicted, if the disk has no room for it.
    pub idle_timeout: Option<Duration>,
    /// The directory on a disk to which a model in memory is copied. With `None`, no such copy is made.
    pub copy_dir: Option<PathBuf>,
    /// How long the hub's client library in the program waits while no byte arrives. `None` means the default timeouts.
    ///
    /// `fetch` has a separate timeout for blocked reads. That timeout may have been configured for a service, and not
    /// for this program. So it can only shorten the client's default timeouts, and never lengthen them.
    pub client_timeout: Option<Duration>,
    /// Before the load ends, wait until the disk has stored all complete files.
    pub sync_at_exit: bool,
    /// The user who called sudo, and who will own the files.
    pub caller: Option<ossc_modeldir::Owner>,
}

/// When a model in memory is also copied into its model directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CopyRule {
    /// The rule for a Kubernetes pod. The kubelet evicts pods if a disk has too little free space, so copy the model
    /// only if enough space stays free. Never copy it into the container's writable layer.
    InPod,
    /// Copy the model if it fits.
    #[default]
    Always,
    /// Never copy the model.
    Never,
    /// The directory is in a cache whose budget has no room for the model. So the model is in memory, or not at all.
    OverBudget(OverBudget),
}

/// By how much a model misses the budget of its cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct OverBudget {
    /// The bytes that the missing files need.
    pub need: u64,
    /// The bytes that the budget would have left without the models that can be evicted.
    pub have: u64,
}

/// How the files are arranged in a model directory that the CSI driver mounts as volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeLayout {
    /// The subfolder of the model directory that contains the files, or `None` for the directory itself. A volume shows
    /// only that subfolder, so pods do not see the state directory `.ossc` beside it.
    pub folder: Option<String>,
}

impl LoadSpec {
    /// Whether `run` created a model directory for just this version. Such a directory may contain hard links to the
    /// files of an earlier version.
    #[must_use]
    pub fn has_own_version_dir(&self) -> bool {
        self.version.is_some() && self.volume.is_none()
    }

    /// URL of the first source, for the fields of logs and reports that hold only one.
    #[must_use]
    pub fn url(&self) -> String {
        self.sources.first().map(ossc_origin::SourceConfig::url).unwrap_or_default()
    }

    /// Returns the hub's client library through which the program reads the model, if it uses such a library.
    pub fn hub_client(&self) -> HubClient {
        self.wait_mode.policy().client
    }

    /// URLs of all sources, with a blank between them, as in `OSSC_FROM`.
    #[must_use]
    pub fn urls(&self) -> String {
        self.sources.iter().map(ossc_origin::SourceConfig::url).collect::<Vec<_>>().join(" ")
    }

    /// The folder that receives the model: its folder in the cache of a hub, or the model directory.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.hub_cache.as_ref().map_or(&self.files.model_dir, |cache| &cache.folder)
    }

    /// Returns the longest prefix that the paths of all sources within their buckets have in common.
    #[must_use]
    pub fn key_prefix(&self) -> &str {
        let first = self.sources.first().map_or("", |source| source.prefix.as_str());
        let is_common = |prefix: &&str| self.sources.iter().all(|source| source.prefix.starts_with(prefix));

        // Try each prefix of the first source's prefix. `get` skips the lengths that would split a UTF-8 character.
        let mut longest_first = (0..=first.len()).rev().filter_map(|length| first.get(..length));
        longest_first.find(is_common).unwrap_or_default()
    }
}
