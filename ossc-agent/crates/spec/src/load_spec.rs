//! The settings of one load.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::hub_cache::HubCache;
use crate::program_memory::ProgramMemory;
use crate::wait_mode::{HubClient, WaitMode};
use crate::weights::Weights;

/// The complete input of a load. With only `sources` and `files` set, it describes a plain download into a directory.
#[derive(Debug, Clone, Default)]
pub struct LoadSpec {
    /// Location and settings of each source of the model, by `SourceId`. There is at least one.
    pub sources: Vec<ossc_origin::Config>,
    /// The block size, and the model directory as the settings name it. The files may really go elsewhere, such as into
    /// a hub's cache, so code in `load` asks its `Destination` for the actual directory.
    pub files: ossc_modeldir::Config,
    /// The hub's cache, if the model is loaded into it. Engines look there for a model by its name.
    pub hub_cache: Option<HubCache>,
    /// The weights that the program reads, either from a hub's cache or from the local copy of the URL in its command.
    /// `None` if the choice of files does not depend on a program.
    pub weights: Option<Weights>,
    /// What the program does with memory.
    pub program_memory: ProgramMemory,
    /// Who waits for the load, and how.
    pub wait_mode: WaitMode,
    /// Threads, connections, source addresses.
    pub fetch: ossc_fetch::Config,
    /// Sharing blocks with other nodes; None = off.
    pub peers: Option<ossc_peer::Config>,
    /// The directory for state that outlives this process, such as learned read orders and sockets.
    pub state_dir: PathBuf,
    /// Start from the files on disk without requests to the store.
    pub offline: bool,
    /// The version that `run` or the CSI driver gave to programs (`ossc_base::version_of`). The load creates the files
    /// of this version only.
    pub version: Option<String>,
    /// Set if the CSI driver chose the objects. The load then skips the check that they form a whole model.
    pub volume: Option<VolumeLayout>,
    /// Model directories with other versions from the same source. Identical files are copied from there instead of
    /// fetched.
    pub other_copies: Vec<PathBuf>,
    /// The model's folder in the cache of its hub's clients, if the model is loaded somewhere else. Identical files are
    /// copied from there instead of fetched.
    pub cached_copy: Option<HubCache>,
    /// Keep files that were edited after they were loaded, if the bucket still has the same version. Without this
    /// setting, edited files are renamed.
    pub keep_edited: bool,
    /// Replace a loaded model without evidence that the source has a whole one.
    pub force_update: bool,
    /// Keep the model in memory.
    ///
    /// An agent uses a tmpfs, which it mounts at the model directory if there is none. A download for the preloaded
    /// library uses anonymous files, which exist only in memory and have no path.
    pub in_memory: bool,
    /// Load into the model directory, even if memory would be faster or the disk is too small.
    pub on_disk: bool,
    /// When a model in anonymous files is also copied into the model directory.
    pub copy_rule: CopyRule,
    /// Idle time after which an anonymous file is evicted, if the disk has no room for it.
    pub idle_timeout: Option<Duration>,
    /// Directory on a disk for a copy of a model in memory; None = no copy.
    pub copy_dir: Option<PathBuf>,
    /// How long the program's hub client waits while no byte arrives. `None` means the default timeouts.
    ///
    /// The reader timeout in `fetch` cannot take the place of this field. It may be meant for the readers of a service,
    /// so it can shorten the default timeouts but never lengthen them.
    pub client_timeout: Option<Duration>,
    /// Before the load ends, wait until the disk has stored all complete files.
    pub sync_at_exit: bool,
    /// The user who called sudo, and who will own the files.
    pub caller: Option<ossc_modeldir::Owner>,
}

/// When a model in anonymous files is copied into its directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CopyRule {
    /// The rule for a Kubernetes pod. Copy the model only if the disk then still has the free space that the kubelet
    /// demands. Never copy it into the pod's writable layer.
    InPod,
    /// Copy the model if it fits.
    #[default]
    Always,
    /// Never copy the model.
    Never,
}

/// How the files are arranged in a model directory that the CSI driver mounts as volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeLayout {
    /// The subfolder of the model directory that contains the files, or `None` for the directory itself. With a
    /// subfolder, volumes do not show the state directory `.ossc`.
    pub folder: Option<String>,
}

impl LoadSpec {
    /// Whether `run` created a model directory for just this version. It may share files with the directory of an
    /// earlier version.
    #[must_use]
    pub fn has_own_version_dir(&self) -> bool {
        self.version.is_some() && self.volume.is_none()
    }

    /// URL of the first source, for the fields of logs and reports that hold only one.
    #[must_use]
    pub fn url(&self) -> String {
        self.sources.first().map(ossc_origin::Config::url).unwrap_or_default()
    }

    /// The client of a hub through which the program reads the model.
    pub fn hub_client(&self) -> HubClient {
        self.wait_mode.policy().client
    }

    /// URLs of all sources, with a blank between them, as in `OSSC_FROM`.
    #[must_use]
    pub fn urls(&self) -> String {
        self.sources.iter().map(ossc_origin::Config::url).collect::<Vec<_>>().join(" ")
    }

    /// The folder that receives the model: its folder in the cache of a hub, or the model directory.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.hub_cache.as_ref().map_or(&self.files.model_dir, |cache| &cache.folder)
    }

    /// The longest common prefix of the keys of all objects.
    #[must_use]
    pub fn key_prefix(&self) -> &str {
        let first = self.sources.first().map_or("", |source| source.prefix.as_str());
        let is_common = |prefix: &&str| self.sources.iter().all(|source| source.prefix.starts_with(prefix));

        let mut longest_first = (0..=first.len()).rev().filter_map(|length| first.get(..length));
        longest_first.find(is_common).unwrap_or_default()
    }
}
