//! The checked settings of a load.

use std::ffi::OsString;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper::Uri;
use zeroize::Zeroizing;

use crate::hub_cache::HubCache;
use crate::hub_command::Weights;
use crate::waiter::Waiter;

/// Configuration file that is read without `--config`, if it exists.
pub const DEFAULT_CONFIG_PATH: &str = "/etc/oss-connector/config.json";

/// The checked configuration of a run. It does not change after its check.
#[derive(Debug)]
pub struct Config {
    /// Location and settings of each source of the model, by `SourceId`. There is at least one.
    pub sources: Vec<ossc_origin::Config>,
    /// Model directory as the settings name it, and block size. A load asks its destination for the directory.
    pub files: ossc_modeldir::Config,
    /// Where engines look for the model by its name, if the model directory is there.
    pub hub_cache: Option<HubCache>,
    /// Number of the models of a hub that `run` loads, each with its own `Config`; 1 for any other load. [`Flags::model_index`] selects one.
    pub model_count: usize,
    /// The words of the PROGRAM that name the model, if no setting does.
    pub named_by: Option<String>,
    /// The weights that the PROGRAM reads from the cache of a hub, or from the copy of its URL; None = the choice of files does not depend on a PROGRAM.
    pub weights: Option<Weights>,
    /// Threads, connections, source addresses.
    pub fetch: ossc_fetch::Config,
    /// Sharing blocks with other nodes; None = off.
    pub peers: Option<ossc_peer::Config>,
    /// Processes whose accesses are observed; empty = all.
    pub targets: Targets,
    /// Directory for what outlives a run besides the model: learned orders, sockets.
    pub state_dir: PathBuf,
    /// How long readers wait for another agent after this one has died.
    pub takeover_deadline: Duration,
    /// Whether a setting names that time.
    pub is_takeover_deadline_given: bool,
    /// Reaction to an object that changes in the bucket.
    pub on_change: OnChange,
    /// How long readers wait for another agent after SIGTERM; zero = they get an error at once.
    pub restart_deadline: Duration,
    /// The variables of [`secret_variables`] that are set, for an agent that executes itself again.
    pub secret_variables: SecretVariables,
    /// Limits above which complete files are evicted.
    pub eviction: EvictionLimits,
    /// Start from the files on disk without requests to the store.
    pub offline: bool,
    /// What the CSI driver has decided for this load; None = no driver started it.
    pub volume: Option<Volume>,
    /// Model directories in which the CSI driver has other versions from the same source.
    pub other_copies: Vec<PathBuf>,
    /// For a model directory: the model's folder in the cache of its hub's clients, whose equal files are copied.
    pub cached_copy: Option<HubCache>,
    /// Keep files that were edited after they were loaded, if the bucket still has the same version; else they are renamed.
    pub keep_edited: bool,
    /// Replace a loaded model without evidence that the source has a whole one.
    pub force_update: bool,
    /// Keep the model on a tmpfs, which the agent mounts at the model directory if there is none.
    pub in_memory: bool,
    /// Directory on a disk for a copy of a model in memory; None = no copy.
    pub copy_dir: Option<PathBuf>,
    /// Read complete files from a disk into the page cache ahead of their readers.
    pub warm_page_cache: bool,
    /// `--reader-timeout` of `run`. Only this makes the client of a program wait longer: the timeout of a configuration file is for the readers of
    /// a service.
    pub reader_timeout_of_flag: Option<Duration>,
    /// Observe accesses with eBPF probes and learn their order.
    pub observe: bool,
    /// Exit with status 0 when every file is complete.
    pub exit_when_complete: bool,
    /// Before the agent exits, wait until the disk has stored all complete files.
    pub sync_at_exit: bool,
    /// Program to start once the files are visible; empty = none.
    pub command: Vec<OsString>,
    /// The program as it was typed, if [`Self::command`] has the model directory in place of its URL. It needs no load.
    pub command_with_url: Option<Vec<OsString>>,
    /// Set if that URL has no model directory yet, because `run` has to choose a version first.
    pub url_cache: Option<crate::UrlCache>,
    /// The version that the program of `run` reads ([`ossc_base::version_of`]). The load lays out no other.
    pub version: Option<String>,
    /// What the preloaded library can do for the PROGRAM.
    pub preload: crate::Preload,
    /// Who waits for the load, and how.
    pub waiter: Waiter,
    /// The user who has called sudo, for `run --sudo` and `sudo ossc-agent download`.
    pub caller: Option<ossc_modeldir::Owner>,
    /// Log settings.
    pub log: Log,
    /// Address of the status page; None = status only at the socket in the state directory of the model.
    pub status_address: Option<SocketAddr>,
    /// Host names besides those of this machine under which programs may ask for it.
    pub status_hosts: Vec<String>,
    /// File to which a JSON line is appended for each request.
    pub audit_path: Option<PathBuf>,
    /// OpenTelemetry collector for spans of the load; None = no spans.
    pub otlp_endpoint: Option<Uri>,
    /// Tests turn the gate off to check that they fail without it. No release build has this.
    #[cfg(debug_assertions)]
    pub is_gate_disabled: bool,
    /// Warnings about settings that have no effect, each a sentence for the log.
    pub warnings: Vec<String>,
}

/// The copy of a model behind volumes of the CSI driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// Hash of the objects. The agent loads no other version.
    pub version: String,
    /// Folder of the model directory that has the files, so that volumes do not show `.ossc`; None = the directory itself.
    pub folder: Option<String>,
}

impl Volume {
    /// How long readers wait for other keys. The kubelet passes a changed secret on within 90 s (`syncFrequency` and its jitter).
    pub const REFUSAL_TIMEOUT: Duration = Duration::from_secs(180);
    /// Variable by which the driver passes [`Self::version`] to its agents.
    pub const VERSION_VARIABLE: &str = "OSSC_VOLUME_VERSION";
    /// The same for [`Self::folder`].
    pub const FOLDER_VARIABLE: &str = "OSSC_VOLUME_FOLDER";
    /// The same for [`Config::other_copies`], with one path on each line.
    pub const COPIES_VARIABLE: &str = "OSSC_VOLUME_COPIES";
    /// Variable with the path of a new file, into which the agent writes the error that ends it.
    pub const ERROR_FILE_VARIABLE: &str = "OSSC_VOLUME_ERROR_FILE";

    /// The variable with the `credentials`, or the default `endpoint`, of a volume's sources of one kind. The settings of these names
    /// apply only to the store of the first source.
    #[must_use]
    pub fn store_variable(kind: &ossc_origin::Kind, key: &str) -> String {
        format!("OSSC_VOLUME_{}_{key}", kind.scheme).to_ascii_uppercase()
    }
}

/// Secret environment variables, with their values.
pub struct SecretVariables(pub Vec<(String, Zeroizing<String>)>);

impl fmt::Debug for SecretVariables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Reaction to an object that is replaced or deleted in the bucket during the load. Readers of the old version get an error in
/// either case.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnChange {
    /// Readers of the file get errors until the agent is started again.
    #[default]
    Fail,
    /// The agent lists the objects again and loads the new version as a new file.
    Restart,
}

/// Where requests have the name of the bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Addressing {
    /// Where the endpoint accepts it.
    Auto,
    /// In the host name.
    #[serde(alias = "virtual")]
    #[value(alias = "virtual")]
    Host,
    /// In the path.
    Path,
}

/// Limits above which complete files that no program has open are evicted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EvictionLimits {
    /// Longest time without use; None = no limit.
    pub idle_timeout: Option<Duration>,
    /// Most bytes of memory for all files; None = no limit.
    pub memory_budget: Option<u64>,
}

impl EvictionLimits {
    /// Whether there is any limit.
    #[must_use]
    pub fn is_limited(self) -> bool {
        self != Self::default()
    }
}

/// Processes whose accesses are observed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Targets {
    /// Process ids; all their descendants are included.
    pub pids: Vec<u32>,
    /// Cgroup v2 directories; descendant cgroups are included.
    pub cgroups: Vec<PathBuf>,
}

impl Config {
    /// URL of the first source, for the fields of logs and reports that have only one.
    #[must_use]
    pub fn url(&self) -> String {
        self.sources.first().map(ossc_origin::Config::url).unwrap_or_default()
    }

    /// The client of a hub through which the program reads the model.
    pub fn hub_client(&self) -> crate::HubClient {
        self.waiter.policy().client
    }

    /// URLs of all sources, with a blank between them, as in `OSSC_FROM`.
    #[must_use]
    pub fn urls(&self) -> String {
        self.sources.iter().map(ossc_origin::Config::url).collect::<Vec<_>>().join(" ")
    }

    /// The folder that gets the model: its folder in the cache of a hub, or the model directory.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.hub_cache.as_ref().map_or(&self.files.model_dir, |cache| &cache.folder)
    }

    /// The beginning that the keys of all objects have.
    #[must_use]
    pub fn key_prefix(&self) -> &str {
        let all = self.sources.first().map_or("", |source| source.prefix.as_str());
        let mut starts = (0..=all.len()).rev().filter_map(|length| all.get(..length));
        starts
            .find(|start| self.sources.iter().all(|source| source.prefix.starts_with(start)))
            .unwrap_or_default()
    }

    /// Whether accesses of all processes are observed, because no process, cgroup or command is named.
    #[must_use]
    pub fn observes_all_processes(&self) -> bool {
        self.targets == Targets::default() && self.command.is_empty()
    }
}

/// Log settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Log {
    /// Lowest level that is logged.
    pub level: LogLevel,
    /// Plain text or JSON.
    pub format: LogFormat,
    /// File to append to instead of standard error.
    pub path: Option<PathBuf>,
}

/// Severity threshold. The numbers of the connector's `logLevel` map to the first four (PhotonLibOS
/// `common/alog.h`: `ALOG_DEBUG` 0, `ALOG_INFO` 1, `ALOG_WARN` 2, `ALOG_ERROR` 3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// Details for troubleshooting.
    #[serde(alias = "0")]
    Debug,
    /// State changes that an operator needs to know.
    #[serde(alias = "1")]
    Info,
    /// Problems that the agent handles itself.
    #[serde(alias = "2")]
    Warn,
    /// Problems that the agent cannot solve.
    #[serde(alias = "3")]
    Error,
    /// Each block and each event of the gate.
    Trace,
}

/// Format of the log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Plain text.
    Human,
    /// One JSON object per line.
    Json,
}
