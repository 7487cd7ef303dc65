//! Shows a library of models for `ossc-agent run`, or ends the command.

use std::ffi::OsString;

use super::status::report_outcome;
use crate::cli::exit::{self, Exit};
use crate::run::catalog::start::{Started, Wanted};
use crate::run::choice::Privileges;
use crate::run::facts::find_privileges;
use crate::run::model::Model;
use crate::run::preload::library::LdPreload;
use crate::run::program::Variables;
use ossc_config::{Environment, Flags};

/// Returns the program's command with the library's folder in it, and the variables that the program needs.
pub(super) fn show(
    wanted: &Wanted,
    flags: &Flags,
    environment: &Environment,
    ld_preload: LdPreload,
    has_sudo_option: bool,
) -> Result<(Vec<OsString>, Variables), Exit> {
    let main_model = Model::read(flags, environment).ok();
    let has_agent = |model: &Model| find_privileges(&model.config, false) != Privileges::None;
    let has_patterns = !flags.include.is_empty() || !flags.exclude.is_empty();

    let started = if has_sudo_option || main_model.as_ref().is_some_and(has_agent) {
        Err(wanted
            .refuse("an agent cannot serve one; hint: omit --sudo, and the options that only an agent has"))
    } else if main_model.is_none() && (has_patterns || flags.in_memory || flags.model_dir.is_some()) {
        Err(wanted.refuse(
            "--include, --exclude, --in-memory and --model-dir are for a single model; \
             hint: omit them; --library FOLDER=URL chooses the folder",
        ))
    } else {
        wanted.show(flags, environment, ld_preload)
    };

    match started {
        Ok(Started::Shown { command, variables }) => Ok((command, variables)),
        Ok(Started::Failed(status)) => Err(Exit::from_program(status)),
        Err(error) => Err(report_outcome(Err(error), exit::NO_LOG_ON_STDERR)),
    }
}
