//! Starts the program behind an agent, which makes its reads wait in the kernel.
//!
//! The launcher stays the program's parent, because incomplete files must be hidden when the program exits.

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
    let launcher = FromLauncher { pid: None, answer: model.answer_for_load() };

    let mut has_started = false;
    let result = oom_watcher::around_agent(&config, || {
        agent::run(&config, launcher, ListenFds::none(), log, &mut has_started)
    });

    match result {
        Ok(outcome) => Ok(Attempt::Finished(outcome)),
        Err(error) if has_started => Err(error),
        Err(error) if stops_any_load(&error) => Ok(Attempt::Failed(error)),
        Err(error) => Ok(Attempt::Unavailable(format!("readers cannot wait: {}", error_chain(&error)))),
    }
}

/// Whether a load without an agent would fail in the same way.
fn stops_any_load(error: &Error) -> bool {
    matches!(
        error,
        Error::Load(
            LoadError::Origin(_)
                | LoadError::ModelDir(ossc_modeldir::Error::NoSpace { .. })
                | LoadError::ListingTimeout { .. }
                | LoadError::IncompleteUpdate { .. }
        )
    )
}
