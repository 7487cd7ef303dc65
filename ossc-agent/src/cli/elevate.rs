//! `ossc-agent elevate`: the process that sudo starts for an agent or a tracer.

use super::exit::{self, Exit};
use super::trace;
use crate::sudo::{self, request};

/// Runs the subcommand.
pub(super) fn run() -> Exit {
    let served = match sudo::connect() {
        // `execute` replaces this process, so it returns only an error. The empty `match` converts the success type,
        // which has no values.
        Ok(Some((sudo::Task::Agent | sudo::Task::Run, socket))) => {
            request::execute(socket).map(|never| match never {})
        }
        Ok(Some((sudo::Task::Trace, socket))) => trace::serve(socket),
        Ok(None) => Ok(()),
        Err(error) => Err(error),
    };

    match served {
        Ok(()) => Exit::SUCCESS,
        Err(source) => exit::from_system_error(
            "take over the task of the process that started sudo",
            source,
            exit::NO_LOG_ON_STDERR,
        ),
    }
}
