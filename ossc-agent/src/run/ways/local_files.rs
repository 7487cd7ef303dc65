//! Starts the program on files that are there, without a load of its own.

use super::attempt::Attempt;
use crate::agent::FirstLine;
use crate::error::Error;
use crate::run::program;
use ossc_config::Config;
use ossc_load::Purpose;
use ossc_origin::Observers;

/// Checks the files of an offline start. Sends no request.
pub(in crate::run) fn start(config: &Config) -> Result<Attempt, Error> {
    let plan = ossc_load::plan(config, Purpose::LocalFiles, Observers::default());
    ossc_load::runtime()?.block_on(plan)?.use_local_files()?;

    FirstLine::LocalFiles.log(config);
    program::join_load(config);
    Ok(Attempt::Ready(Vec::new()))
}

/// Leaves a hub's model to the load of another user. The hub's client fetches what that load does not deliver.
pub(in crate::run) fn join(config: &Config) -> Attempt {
    FirstLine::OtherLoad.log(config);
    program::join_load(config);
    Attempt::Ready(Vec::new())
}
