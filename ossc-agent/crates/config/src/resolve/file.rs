//! Finds and reads the configuration file that applies to a command.

use std::path::{Path, PathBuf};

use crate::keys::Object;
use crate::{DEFAULT_CONFIG_PATH, Environment, Error, Flags, config_file};
use ossc_origin::Variables as _;

/// The configuration file and its path, both empty if there is none.
pub(crate) fn read_file(flags: &Flags, env: &Environment) -> Result<(Object, PathBuf), Error> {
    let default = Path::new(DEFAULT_CONFIG_PATH);
    let path = match &flags.config {
        Some(path) => env.path("--config", path)?,
        None if default.exists() => default.to_owned(),
        None => return Ok((Object::new(), PathBuf::new())),
    };

    Ok((config_file::read(&path)?, path))
}

/// Reads the configuration file for `run`.
///
/// A default configuration file that this user cannot read belongs to the node's service alone. Any other fault of the
/// file is an error, because the file may name a proxy.
pub(super) fn read_file_for_run(flags: &Flags, env: &Environment) -> Result<(Object, PathBuf), Error> {
    match read_file(flags, env) {
        Err(Error::Read { .. }) if flags.config.is_none() => Ok(Default::default()),
        result => result,
    }
}
