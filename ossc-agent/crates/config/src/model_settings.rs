//! One model's settings for `ossc-agent run`, in a form that other processes can receive.
//!
//! The launcher reads the command line and the configuration file once, and sends the result to its helper processes.
//! Each process then derives its own [`Config`].
//!
//! The configurations differ mainly in how the program waits for files that are still downloading:
//! - With a plain downloader, the program's `huggingface_hub` library waits at its own lock files.
//! - With ossc's `LD_PRELOAD` library, the program waits inside its calls to the C library.
//! - With an agent, the kernel can block the program's reads.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::merge::Merged;
use super::resolve::{check, merge_for_run};
use super::{
    ChosenVersion, CommandReading, Config, DEFAULT_STATE_DIR, Environment, Error, Flags, HubClient, OnChange,
    WaitMode,
};

/// How long the program's reads stay blocked while an agent under sudo restarts by re-executing itself.
const REEXEC_DEADLINE: Duration = Duration::from_secs(10);

/// All the input from which a model's configuration is built. It includes the secrets in the environment.
#[derive(Clone, Serialize, Deserialize)]
pub struct ModelSettings {
    #[serde(with = "crate::portable")]
    pub(super) flags: Flags,
    pub(super) merged: Merged,
    pub(super) env: Environment,
}

impl fmt::Debug for ModelSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ModelSettings").finish_non_exhaustive()
    }
}

impl ModelSettings {
    /// Reads the settings of the model that [`Flags::model_index`] selects. `reading` describes the program.
    ///
    /// # Errors
    /// If nothing names a model, or the configuration file is invalid.
    pub fn read(flags: &Flags, env: &Environment, reading: CommandReading) -> Result<Self, Error> {
        Ok(Self { flags: flags.clone(), merged: merge_for_run(flags, env, reading)?, env: env.clone() })
    }

    /// Pins the model to one of the versions that the user's cache holds for its URL. Configurations that are built
    /// afterwards use the directory of that version.
    pub fn set_version(&mut self, version: ChosenVersion) {
        self.merged.chosen_version = Some(version);
    }

    /// The configuration of the launcher, which may download before it starts the program.
    ///
    /// # Errors
    /// If a setting is invalid. The same holds for the other configurations.
    pub fn for_launcher(&self) -> Result<Config, Error> {
        check(&self.flags, &self.merged, &self.env)
    }

    /// The configuration of a helper process that runs beside the program, without the preloaded library. The helper
    /// downloads the model, or serves it to peers.
    pub fn for_downloader(&self) -> Result<Config, Error> {
        let mut config = self.for_launcher()?;
        // The program uses `huggingface_hub`, which waits for a lock file before it downloads a file. The helper holds
        // these locks while it downloads.
        if config.hub_client() == HubClient::Locking {
            config.load.wait_mode = WaitMode::DownloadLocks;
            audit_to_standard_error(&mut config);
        }
        Ok(config)
    }

    /// The configuration of the helper process that answers the requests of ossc's `LD_PRELOAD` library in the program.
    pub fn for_library(&self) -> Result<Config, Error> {
        let mut config = self.for_launcher()?;
        config.load.wait_mode = WaitMode::Preload(config.hub_client());
        // This helper may keep files in memory, and evicts idle files after the same time as an agent would.
        config.load.idle_timeout = config.agent.eviction.idle_timeout;
        audit_to_standard_error(&mut config);

        // The default state directory is a system directory, so use the user's own instead.
        if let Some(home) = self.env.state_home()
            && config.state_dir == *DEFAULT_STATE_DIR
        {
            config.load.state_dir = home.join("ossc");
        }
        Ok(config)
    }

    /// The configuration of an agent.
    pub fn for_agent(&self) -> Result<Config, Error> {
        let mut merged = self.merged.clone();
        // The configuration file may have an address for the status page that is meant for the machine's ossc service.
        // Only an agent may listen there, so the address was kept apart until now.
        merged.settings.http = merged.settings.http.or(merged.service_http.take());

        let mut config = check(&self.flags, &merged, &self.env)?;
        config.load.wait_mode = WaitMode::Kernel(config.hub_client());
        // The launcher has already logged the warnings.
        config.warnings.clear();
        Ok(config)
    }

    /// The configuration of an agent that sudo has started for an ordinary user.
    pub fn for_elevated_agent(&self) -> Result<Config, Error> {
        let mut config = self.for_agent()?;
        // The agent runs as root, but the files should belong to the user and follow the user's umask.
        config.load.caller = self.env.sudo_caller();
        if let Some(cache) = &mut config.load.hub_cache {
            cache.has_user_umask = true;
        }

        // Normally, reads stay blocked for a while after an agent dies, so that a new agent can take over. But `run`
        // cannot start a new agent here, because sudo has forgotten the password by then. So by default the reads fail
        // at once. They wait only if the agent may re-execute itself, which it does when the source changes.
        if self.merged.settings.takeover_deadline_sec.is_none() {
            let restarts = config.agent.on_change == OnChange::Restart;
            config.agent.takeover_deadline = if restarts { REEXEC_DEADLINE } else { Duration::ZERO };
        }
        Ok(config)
    }
}

/// Redirects the audit log from standard output (`--audit-path -`) to standard error.
///
/// A helper process is detached from the standard output.
fn audit_to_standard_error(config: &mut Config) {
    if let Some(path) = &mut config.audit_path
        && *path == *"/dev/stdout"
    {
        *path = "/dev/stderr".into();
    }
}

#[cfg(test)]
mod tests {
    use super::{HubClient as C, WaitMode as W, *};
    use crate::Subcommand;

    fn settings(command: &str, flags: Flags) -> ModelSettings {
        let command = command.split(' ').map(Into::into).collect();
        let flags = Flags { command, subcommand: Subcommand::Run, ..flags };
        let env = Environment::from([("HOME", "/home/u"), ("HF_TOKEN", "t")]);
        ModelSettings::read(&flags, &env, crate::tests::reading(&flags, &env)).unwrap()
    }

    #[test]
    fn each_process_has_its_way_to_wait() {
        let vllm = settings("vllm serve a/b", Flags::default());
        assert_eq!(vllm.for_downloader().unwrap().wait_mode, W::DownloadLocks);
        assert_eq!(vllm.for_elevated_agent().unwrap().wait_mode, W::Kernel(C::Locking));
        assert_eq!(vllm.for_library().unwrap().wait_mode, W::Preload(C::Locking));

        let llama = settings("llama-server -hf a/b", Flags::default());
        assert_eq!(llama.for_downloader().unwrap().wait_mode, W::Launcher(C::Online));
    }
}
