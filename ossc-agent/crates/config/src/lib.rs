//! Loads and validates the configuration.
//!
//! The JSON file of the OSS Connector, the environment variables and the command-line flags are merged into one
//! [`Config`]. A variable overrides the file, and a flag overrides both. `cli` calls [`resolve()`] once at startup, and
//! nothing is bound or created until it succeeds. Every part defines its own settings struct. Only this crate knows the
//! names of JSON keys and environment variables, except the variables that belong to a kind of source.

mod config_file;
mod env;
mod error;
mod flags;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/config.rs"]
pub mod fuzzing;
mod hub;
mod hub_command;
mod layer;
mod lenient;
mod merge;
mod model_settings;
mod paths;
mod peer_flags;
mod peers;
mod portable;
mod resolve;
mod settings;
mod source;
mod source_url;
mod url_cache;

pub use env::Environment;
pub use error::Error;
pub use flags::{AccessFlags, Flags, PrefetchFlags, Subcommand, unquote_values};
pub use hub_command::{Preload, has_known_engine, whole_series};
pub use model_settings::ModelSettings;
pub use ossc_spec::{
    CopyRule, Hub, HubCache, HubClient, LoadSpec, VolumeLayout, WaitMode, Weights, is_commit,
};
pub use resolve::{
    DEFAULT_STATE_DIR, log, model_dir, peers_without_model, resolve, resolve_json, state_dir, warmup,
};
pub use settings::{
    Addressing, AgentSettings, Config, DEFAULT_CONFIG_PATH, DiskCopy, EvictionLimits, Log, LogFormat,
    LogLevel, OnChange, RunSettings, SecretVariables, Targets, Volume,
};
pub use source::{secret_variables, secret_variables_of};
pub use source_url::is_repository;
pub use url_cache::{ChosenVersion, UrlCache};

#[cfg(test)]
mod tests;
