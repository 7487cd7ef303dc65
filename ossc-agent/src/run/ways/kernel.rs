//! Runs the user's program while an agent makes its reads wait in the kernel.
//!
//! The agent runs inside the launcher, which stays the program's parent. When the program exits, the agent must still
//! be there to remove the incomplete files from view. A launcher without privileges uses the module `sudo` instead.

use std::sync::Arc;

use super::attempt::Attempt;
use crate::agent::{self, FromLauncher, ListenFds};
use crate::error::{Error, LoadError};
use crate::run::model::Model;
use crate::run::oom_watcher;
use ossc_base::error_chain;
use ossc_sys::log_file::LogFile;

/// Runs the agent in this process, until the program has exited.
pub(in crate::run) fn start(model: &mut Model, log: Option<Arc<LogFile>>) -> Result<Attempt, Error> {
    let config = model.settings.for_agent()?;
    // Only `run --sudo` sets `pid`. `answer` passes on the listing of the model, which saves a second request.
    let launcher = FromLauncher { pid: None, answer: model.answer_for_load() };

    let mut has_started = false;
    // The watcher tells the user if this process is killed while the model occupies memory on a tmpfs.
    let result = oom_watcher::around_agent(&config, || {
        agent::run(&config, launcher, ListenFds::none(), log, &mut has_started)
    });

    match result {
        Ok(outcome) => Ok(Attempt::Finished(outcome)),
        // Files may already be visible to the program, so it is too late to try another way.
        Err(error) if has_started => Err(error),
        Err(error) if stops_any_load(&error) => Ok(Attempt::Failed(error)),
        // Only the agent is at fault, so the launcher may try another way.
        Err(error) => Ok(Attempt::Unavailable(format!("readers cannot wait: {}", error_chain(&error)))),
    }
}

/// Whether a load without an agent would fail in the same way.
pub(in crate::run) fn stops_any_load(error: &Error) -> bool {
    matches!(
        error,
        Error::Load(
            LoadError::Origin(_)
                | LoadError::ModelDir(ossc_modeldir::Error::NoSpace { .. })
                | LoadError::ListingTimeout { .. }
                | LoadError::IncompleteUpdate { .. }
                | LoadError::OtherEndpoint { .. }
                | LoadError::VersionInUse { .. }
        )
    )
}
