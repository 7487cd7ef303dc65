//! Resolves single settings, for commands that load no model. The other settings need not be valid.

use std::io::ErrorKind;
use std::path::PathBuf;

use crate::keys::Object;
use crate::merge::{given_urls, merge};
use crate::resolve::{log, read_file, required_model_dir, resolve};
use crate::{
    CommandReading, DEFAULT_STATE_DIR, Environment, Error, Flags, Log, config_file, hub, peers, source_url,
};
use ossc_base::env_vars;
use ossc_origin::Variables as _;

/// Returns the log settings for reading files into the page cache ahead of a program, or `None` if that is turned off.
///
/// Reading ahead also speeds up a program for which ossc loads no model. So this function ignores all errors in the
/// settings.
pub fn warmup(flags: &Flags, env: &Environment) -> Option<Log> {
    let (file, path) = read_file(flags, env).unwrap_or_default();
    let merged = merge(
        &Flags { command: Vec::new(), ..flags.clone() },
        env,
        CommandReading::without_program(env),
        file,
        &path,
    );
    let no_warm = merged.map_or(flags.no_warm, |merged| merged.settings.no_warm);

    if no_warm { None } else { Some(log(flags)) }
}

/// Settings that name peers, but no model.
#[derive(Debug)]
pub struct PeersOnly {
    /// How to reach the peers.
    pub peers: ossc_peer::PeerConfig,
    /// Whether the user has forbidden all requests.
    pub offline: bool,
}

/// Returns the settings for peers (other nodes), if `ossc-agent doctor` is to check nothing but the peers.
///
/// This is the case if a flag or a variable names peers, and no setting names a model. Otherwise the result is `None`.
///
/// # Errors
/// If a setting is invalid, or if the configuration file is missing or invalid. Without the file, it is unknown whether
/// the file names a model.
pub fn peers_without_model(flags: &Flags, env: &Environment) -> Result<Option<PeersOnly>, Error> {
    if flags.peers.seeds.is_empty() && env.get(env_vars::OSSC_PEERS).is_none() {
        return Ok(None);
    }
    // Peers authenticate each other with a shared key. Use a dummy key if this node has none. The peer will refuse it,
    // but the refusal shows that the peer is reachable.
    let key = env.get(env_vars::OSSC_PEERS_KEY).unwrap_or("this node has no key");
    let env = env.clone().with(env_vars::OSSC_PEERS_KEY, key);

    let (file, path) = match read_file(flags, &env) {
        // Any user may test the connection to a peer, even if only root can read the default configuration file.
        Err(Error::Read { source, .. })
            if flags.config.is_none() && source.kind() == ErrorKind::PermissionDenied =>
        {
            (Object::new(), PathBuf::new())
        }
        result => result?,
    };

    let settings = merge(flags, &env, CommandReading::without_program(&env), file, &path)?.settings;
    if !settings.from.is_empty() {
        return Ok(None);
    }

    let peers = peers::resolve(&settings.peers, &env, &[], None)?;
    Ok(Some(PeersOnly { peers, offline: settings.offline }))
}

/// Resolves only the state directory, for commands that need no model.
pub fn state_dir(flags: &Flags, env: &Environment) -> Result<PathBuf, Error> {
    let named = directory(flags.state_dir.as_ref(), env_vars::OSSC_STATE_DIR, "stateDir", flags, env)?;
    Ok(env.path("state directory", &named.unwrap_or_else(|| DEFAULT_STATE_DIR.into()))?)
}

/// Resolves only the model directory, for commands that talk to the agent of a model.
pub fn model_dir(flags: &Flags, env: &Environment) -> Result<PathBuf, Error> {
    let named = directory(flags.model_dir.as_ref(), "MODEL_DIR", "modelDir", flags, env)?;
    // The model may be in a hub's cache. The user then gives its URL in place of a directory, or gives no directory.
    let hub_model_dir = match &named {
        Some(path) => hub::model_dir_of_url(path, env),
        None => resolve(flags, env).ok().and_then(|config| Some(config.load.hub_cache?.model_dir())),
    };
    if let Some(model_dir) = hub_model_dir {
        return Ok(model_dir);
    }

    let named = required_model_dir(named).map_err(|error| error.explained(None, env.is_from_sudo()))?;
    Ok(env.path("MODEL_DIR", &named)?)
}

/// Resolves one directory setting. The other settings need not be valid. The configuration file is read only if neither
/// a flag nor an environment variable names the directory.
fn directory(
    flag: Option<&PathBuf>,
    variable: &str,
    key: &str,
    flags: &Flags,
    env: &Environment,
) -> Result<Option<PathBuf>, Error> {
    if let Some(named) = flag.cloned().or_else(|| env.get(variable).map(PathBuf::from)) {
        return Ok(Some(named));
    }

    let (mut file, _) = read_file(flags, env)?;
    let is_for_hub = given_urls(flags, env).first().is_some_and(|url| source_url::is_hub_url(url));
    config_file::remove_placeholders(&mut file, is_for_hub);

    Ok(file.get(key).and_then(|value| value.as_str()).map(PathBuf::from))
}
