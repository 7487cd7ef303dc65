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
    /// Model directory as the settings name it, and block size. A load asks its destination for the directory.
    pub files: ossc_modeldir::Config,
    /// Where engines look for the model by its name, if the model directory is there.
    pub hub_cache: Option<HubCache>,
    /// The weights that the program reads from the cache of a hub, or from the copy of its URL; None = the choice of
    /// files does not depend on a program.
    pub weights: Option<Weights>,
    /// What the program does with memory.
    pub program_memory: ProgramMemory,
    /// Who waits for the load, and how.
    pub wait_mode: WaitMode,
    /// Threads, connections, source addresses.
    pub fetch: ossc_fetch::Config,
    /// Sharing blocks with other nodes; None = off.
    pub peers: Option<ossc_peer::Config>,
    /// Directory for what outlives a run besides the model: learned orders, sockets.
    pub state_dir: PathBuf,
    /// Start from the files on disk without requests to the store.
    pub offline: bool,
    /// The version that `run` or the CSI driver gave to programs (`ossc_base::version_of`). The load lays out no other
    /// version.
    pub version: Option<String>,
    /// Set if the CSI driver chose the objects. The load then skips the check that they form a whole model.
    pub volume: Option<VolumeLayout>,
    /// Model directories with other versions from the same source, whose equal files are copied.
    pub other_copies: Vec<PathBuf>,
    /// For a model directory: the model's folder in the cache of its hub's clients, whose equal files are copied.
    pub cached_copy: Option<HubCache>,
    /// Keep files that were edited after they were loaded, if the bucket still has the same version; else they are
    /// renamed.
    pub keep_edited: bool,
    /// Replace a loaded model without evidence that the source has a whole one.
    pub force_update: bool,
    /// Keep the model in memory. An agent uses a tmpfs, which it mounts at the model directory if there is none. A
    /// download for the preloaded library uses anonymous files.
    pub in_memory: bool,
    /// Load into the model directory, even if memory would be faster or the disk is too small.
    pub on_disk: bool,
    /// When the model directory gets a copy of anonymous files.
    pub copy_rule: CopyRule,
    /// Idle time after which an anonymous file is evicted, if the disk has no room for it.
    pub idle_timeout: Option<Duration>,
    /// Directory on a disk for a copy of a model in memory; None = no copy.
    pub copy_dir: Option<PathBuf>,
    /// How long the hub's client of a program waits while no byte arrives; None = its defaults. The reader timeout in
    /// `fetch` can only shorten those, because it may be meant for the readers of a service.
    pub client_timeout: Option<Duration>,
    /// Before the load ends, wait until the disk has stored all complete files.
    pub sync_at_exit: bool,
    /// The user who called sudo, and who will own the files.
    pub caller: Option<ossc_modeldir::Owner>,
}

/// When a model in anonymous files is copied into its directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CopyRule {
    /// If the disk keeps the reserve that the kubelet demands, and not into the pod's writable layer.
    InPod,
    /// If it fits.
    #[default]
    Always,
    /// Never.
    Never,
}

/// The layout of the copy behind volumes of the CSI driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeLayout {
    /// Folder of the model directory that contains the files, so that volumes do not show `.ossc`; None = the directory
    /// itself.
    pub folder: Option<String>,
}

impl LoadSpec {
    /// Whether `run` gave the version its own model directory, which may share files with an earlier version's.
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
