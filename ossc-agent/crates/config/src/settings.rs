//! The validated settings of a command that loads a model.
//!
//! Users give settings as flags, as environment variables and in a configuration file. This crate merges and checks
//! them, and the rest of ossc sees only the resulting `Config`.
//!
//! Some settings apply to only one way of loading. The agent shows a model's files at once, and blocks their readers
//! until the bytes have arrived. `ossc-agent run` instead starts one program, such as `vllm serve`, and loads the
//! models that the program's command names. The *Connector* is Alibaba Cloud's OSS Connector, whose configuration file
//! ossc also reads.

use std::ffi::OsString;
use std::fmt;
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::PathBuf;
use std::time::Duration;

use hyper::Uri;
use zeroize::Zeroizing;

use crate::{LogFormat, LogLevel, OnChange};
use ossc_base::env_vars;
use ossc_spec::LoadSpec;

/// Configuration file that is read without `--config`, if it exists.
pub const DEFAULT_CONFIG_PATH: &str = "/etc/oss-connector/config.json";
/// State directory, unless a setting names another.
pub const DEFAULT_STATE_DIR: &str = "/var/lib/ossc";

/// The validated settings of a command. Dereferences to its [`LoadSpec`], the part that the download itself needs.
///
/// A `Config` does not change after it is built. `run` sends [`crate::ModelSettings`] to its helper processes, and each
/// helper builds its own `Config` from those.
#[derive(Debug)]
pub struct Config {
    /// What is loaded, and where.
    pub load: LoadSpec,
    /// How the agent blocks and observes readers.
    pub agent: AgentSettings,
    /// What `run` has learned from the program's command line.
    pub run: RunSettings,
    /// Program to start once the files are visible, as the user typed it; empty = none.
    pub command: Vec<OsString>,
    /// Log settings.
    pub log: Log,
    /// TCP address of the status page. With `None`, the status is available only at a Unix socket in the model's state
    /// directory.
    pub status_address: Option<SocketAddr>,
    /// Additional host names that the status page accepts in requests. This machine's own names are always accepted.
    pub status_hosts: Vec<String>,
    /// File to which a JSON line is appended for each request.
    pub audit_path: Option<PathBuf>,
    /// OpenTelemetry collector for spans of the load; None = no spans.
    pub otlp_endpoint: Option<Uri>,
    /// Warnings about settings that have no effect, each a sentence for the log.
    pub warnings: Vec<String>,
}

/// The settings for readers: how they are blocked and observed, and when their agent exits.
#[derive(Debug)]
pub struct AgentSettings {
    /// Processes whose accesses are observed; empty = all.
    pub targets: Targets,
    /// How long readers wait for another agent after this one has died.
    pub takeover_deadline: Duration,
    /// Reaction to an object that changes in the bucket.
    pub on_change: OnChange,
    /// How long readers wait for another agent after SIGTERM; zero = they get an error at once.
    pub restart_deadline: Duration,
    /// The secret environment variables that were set. The agent wipes them from its environment, and needs this copy
    /// to pass them on when it re-executes itself.
    pub secret_variables: SecretVariables,
    /// Limits above which complete files are evicted from memory.
    pub eviction: EvictionLimits,
    /// Read complete files from a disk into the page cache ahead of their readers.
    pub warm_page_cache: bool,
    /// Whether to observe accesses with eBPF probes, so that the next load can fetch the bytes in the order of use.
    pub observe: bool,
    /// Exit with status 0 when every file is complete.
    pub exit_when_complete: bool,
    /// Whether the gate, which blocks readers until their bytes have arrived, is off. Tests turn it off to check that
    /// they fail without it. Release builds lack this field.
    #[cfg(debug_assertions)]
    pub is_gate_disabled: bool,
}

/// What `run` has learned from the program's command line.
#[derive(Debug)]
pub struct RunSettings {
    /// Number of models that `run` loads, each with its own `Config`; 1 for any other load. [`Flags::model_index`]
    /// selects one.
    pub model_count: usize,
    /// The words of the program's command that name the model. `None` if a setting names the model instead.
    pub named_by: Option<String>,
    /// Whether this model only accompanies the main model, and the command names it by a URL. Examples are a LoRA
    /// adapter, a draft model and the projector of a vision model.
    pub is_companion: bool,
    /// How [`Config::command_to_start`] puts paths into the command.
    pub local_command: Option<crate::LocalCommand>,
    /// Whether only the command names the model, by a URL that the engine can read itself if ossc fails.
    pub can_read_url: bool,
    /// The URL's place in the user's cache, which has a directory for each version of the model. It is set only until
    /// `run` has chosen a version.
    pub url_cache: Option<crate::UrlCache>,
    /// The chosen version of the model. `run` chooses it, or a helper process does if the program uses ossc's
    /// `LD_PRELOAD` library without `run`.
    pub chosen_version: Option<crate::ChosenVersion>,
    /// What ossc's `LD_PRELOAD` library, which makes a program wait for incomplete files, can do for this program.
    pub preload: crate::Preload,
    /// Other machines probably load the same model.
    pub has_other_nodes: bool,
    /// The program is `ray start`, whose workers stay in the background.
    pub is_ray_node: bool,
    /// Additional environment variables for the program, if ossc loads its model.
    pub variables: Vec<(&'static str, OsString)>,
}

/// A namespace for the settings of an agent that the Kubernetes CSI driver starts for a volume. It has no values.
#[derive(Debug)]
pub enum Volume {}

impl Volume {
    /// How long readers wait for new credentials after the store has refused the old ones. The kubelet delivers a
    /// changed secret within 90 s (`syncFrequency` and its jitter).
    pub const REFUSAL_TIMEOUT: Duration = Duration::from_secs(180);

    /// The name of the variable through which the driver passes a setting for all sources of one kind, such as S3.
    ///
    /// `key` is `credentials` or `endpoint`. The ordinary settings with these names apply only to a model's first
    /// source, but a volume may have sources of several kinds.
    #[must_use]
    pub fn store_variable(kind: &ossc_origin::Kind, key: &str) -> String {
        format!("{}{}_{key}", env_vars::internal::OSSC_VOLUME_, kind.scheme).to_ascii_uppercase()
    }
}

/// Secret environment variables, with their values.
pub struct SecretVariables(pub Vec<(String, Zeroizing<String>)>);

impl fmt::Debug for SecretVariables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Limits above which complete files that no program has open are evicted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EvictionLimits {
    /// Longest time without use; None = no limit.
    pub idle_timeout: Option<Duration>,
    /// Maximum memory for all files, in bytes; None = no limit.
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

impl Deref for Config {
    type Target = LoadSpec;

    fn deref(&self) -> &LoadSpec {
        &self.load
    }
}

impl Config {
    /// The program's command, with local paths in place of the model's URLs. The model's files must be visible.
    ///
    /// # Errors
    /// If the engine needs one GGUF model, and its folder has none or several.
    pub fn command_to_start(&self) -> Result<Vec<OsString>, crate::Error> {
        let with_paths = self.run.local_command.as_ref().map(crate::LocalCommand::words).transpose()?;
        Ok(with_paths.flatten().unwrap_or_else(|| self.command.clone()))
    }

    /// Whether accesses of all processes are observed, because no process, cgroup or command is named.
    #[must_use]
    pub fn observes_all_processes(&self) -> bool {
        self.agent.targets == Targets::default() && self.command.is_empty()
    }
}

/// Log settings.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Log {
    /// Lowest level that is logged.
    pub level: LogLevel,
    /// Plain text or JSON.
    pub format: LogFormat,
    /// File to append to instead of standard error.
    #[serde(with = "crate::portable")]
    pub path: Option<PathBuf>,
}
