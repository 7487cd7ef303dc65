//! Validates the merged settings, and builds a [`Config`] from them.
//!
//! The module `merge` combines flags, environment variables and the JSON file. Each submodule checks the result for one
//! part of the `Config`. For an S3 source, they also read AWS's configuration and credentials files. They create no
//! files.

mod agent;
mod fetch;
mod file;
mod folder;
mod load;
mod monitoring;
mod numbers;
mod warnings;

use std::path::Path;

use self::agent::agent_settings;
use self::file::read_file_for_run;
use self::folder::give_folder;
use self::load::{for_first_model, load_spec};
use self::monitoring::{audit_path, otlp_endpoint, status_address, status_hosts};
use self::warnings::{anonymous_warnings, config_warnings};
use super::merge::{Merged, merge};
use super::{CommandReading, Config, Environment, Error, Flags, RunSettings, config_file, keys, paths};
use ossc_base::text::{CURLY_QUOTES, escape_control, unquote};
use ossc_base::{Json, env_vars};

pub(super) use self::file::read_file;
pub(super) use self::folder::required_model_dir;
pub use self::monitoring::log;

/// Like [`resolve_for`], for settings that concern no program.
pub(super) fn resolve(flags: &Flags, env: &Environment) -> Result<Config, Error> {
    resolve_for(flags, env, CommandReading::without_program(env))
}

/// Builds the configuration from the command line, the environment and the configuration file.
///
/// `reading` describes the program in `flags`. `ossc_engines::resolve` supplies it.
pub fn resolve_for(flags: &Flags, env: &Environment, reading: CommandReading) -> Result<Config, Error> {
    let is_run = flags.subcommand.is_run();
    let (file, path) = if is_run { read_file_for_run(flags, env)? } else { read_file(flags, env)? };
    let unknown_key = keys::unknown(&file).first().map(|key| escape_control(key));

    let config = merge(flags, env, reading, file, &path).and_then(|merged| check(flags, &merged, env));
    config.map_err(|error| error.explained(unknown_key, !is_run && env.is_from_sudo()))
}

/// Merges the settings of `run`.
pub(super) fn merge_for_run(
    flags: &Flags,
    env: &Environment,
    reading: CommandReading,
) -> Result<Merged, Error> {
    let (file, path) = read_file_for_run(flags, env)?;
    merge(flags, env, reading, file, &path)
}

/// Builds an agent's configuration from a configuration file and an environment, without flags. `name` identifies the
/// file in messages.
pub fn resolve_json(file: Json, name: &Path, env: &Environment) -> Result<Config, Error> {
    let invalid = |problem| Error::Invalid { path: name.to_owned(), problem };
    let file = config_file::from_json(&file).map_err(invalid)?;

    let flags = Flags::default();
    check(&flags, &merge(&flags, env, CommandReading::without_program(env), file, name)?, env)
}

/// Validates the merged settings, and builds the configuration.
///
/// `flags` holds the command line alone. Some rules depend on where a setting came from: for example, a proxy password
/// is refused only on the command line.
pub(super) fn check(flags: &Flags, merged: &Merged, env: &Environment) -> Result<Config, Error> {
    let Merged { settings, program, .. } = merged;
    let mut warnings = config_warnings(env, merged);
    refuse_visible_password(flags)?;
    refuse_curly_quotes(settings)?;
    let (load, url_cache) = load_spec(flags, merged, env, &mut warnings)?;
    warnings.extend(anonymous_warnings(&load.sources, merged, env));

    let mut config = Config {
        agent: agent_settings(settings, env, load.hub_client())?,
        run: RunSettings {
            model_count: merged.model_count,
            named_by: merged.named_by.clone(),
            is_companion: program.is_companion(),
            local_command: None,
            can_read_url: program.local_copy.as_ref().is_some_and(|copy| copy.can_read_url)
                && flags.named_version().is_none(),
            url_cache,
            chosen_version: merged.chosen_version.clone(),
            preload: program.preload,
            has_other_nodes: program.nodes.has_others || env.get(env_vars::OSSC_PEERS).is_some(),
            is_ray_node: program.nodes.is_ray_node,
            variables: program.variables.clone(),
        },
        load,
        command: settings.command.clone(),
        log: log(settings),
        status_address: for_first_model(status_address(settings)?, flags),
        status_hosts: status_hosts(settings)?,
        audit_path: settings.audit_path.as_deref().map(audit_path),
        otlp_endpoint: settings.otlp.as_deref().map(otlp_endpoint).transpose()?,
        warnings,
    };

    paths::normalize_all(&mut config, env)?;

    if config.hub_cache.is_none() {
        give_folder(&mut config, flags, merged);
    }
    Ok(config)
}

/// Refuses a password on the command line, which every user can see.
fn refuse_visible_password(flags: &Flags) -> Result<(), Error> {
    // A proxy address carries credentials in the form `user:password@host`.
    let has_password = flags.origin_proxy.as_ref().is_some_and(|text| text.contains('@'));
    if !has_password {
        return Ok(());
    }
    Err(Error::invalid_value(
        "--origin-proxy",
        "***",
        "every user can see a password on the command line; hint: set the address in OSSC_ORIGIN_PROXY, or as \
         \"originProxy\" in the configuration file",
    ))
}

/// Refuses a pattern in curly quotes, which would silently match no file.
fn refuse_curly_quotes(settings: &Flags) -> Result<(), Error> {
    let mut patterns = settings.include.iter().chain(&settings.exclude);
    match patterns.find(|pattern| unquote(pattern).starts_with(CURLY_QUOTES)) {
        Some(pattern) => {
            Err(Error::invalid_value("pattern", pattern, "it is in curly quotes; hint: use straight quotes"))
        }
        None => Ok(()),
    }
}
