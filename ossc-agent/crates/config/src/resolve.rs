//! Validates the settings and builds a [`Config`] from them.
//!
//! Settings come from flags, environment variables and a JSON file. The module `merge` combines them, and this module
//! checks the result. It serves three commands:
//! - `ossc-agent run PROGRAM` starts a program while the program's model downloads. The program is usually an inference
//!   *engine*, whose command line may name the model, as in `vllm serve s3://models/m`.
//! - `ossc-agent download` only downloads a model.
//! - Without a subcommand, ossc runs as the *agent*, a privileged service of the node.
//!
//! The download of one model is a *load*. Its *source* is a bucket, a directory, or a model *hub* such as Hugging Face.
//! A hub's *client* is the library through which an engine downloads from that hub into a cache.
//!
//! This module reads the configuration file, and for an S3 source also AWS's configuration and credentials files. It
//! creates no files.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::num::{NonZeroU32, NonZeroU64};
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper::Uri;
use zeroize::Zeroizing;

use super::keys::{self, Object};
use super::merge::{Merged, given_urls, merge};
use super::program::CommandReading;
use super::{
    AgentSettings, ChosenVersion, Config, DEFAULT_CONFIG_PATH, DiskCopy, Environment, Error, EvictionLimits,
    Flags, HubClient, LoadSpec, LocalCommand, Log, LogFormat, LogLevel, OnChange, RunSettings,
    SecretVariables, Subcommand, Targets, UrlCache, Volume, WaitMode, Weights, config_file, hub, paths,
    peers, source, source_url, whole_series,
};
use ossc_base::text::{CURLY_QUOTES, escape_control, unquote};
use ossc_base::{BlockSize, ByteSize, Json, env_vars};
use ossc_origin::{CredentialSource, SettingError, Variables as _};
use ossc_spec::{CopyRule, ProgramMemory, VolumeLayout};
use ossc_telemetry::spans;

/// State directory, unless a setting names another.
pub const DEFAULT_STATE_DIR: &str = "/var/lib/ossc";
/// The upper limit for the number of threads.
///
/// This limit, `MAX_CONNECTIONS` and `MAX_ATTEMPTS` are far above any real use, and only catch typos.
const MAX_THREADS: u32 = 1024;
const MAX_CONNECTIONS: u32 = 1024;
const MAX_ATTEMPTS: u32 = 1000;
/// The number of tries that [`shorten_retry_pauses`] sets: 32, written as 1 + 31 to avoid an `unwrap`.
///
/// With the pauses between them, the tries last about a minute.
const CLIENT_TRIES: NonZeroU32 = NonZeroU32::MIN.saturating_add(31);
/// The longest pause between two tries that [`shorten_retry_pauses`] sets.
const CLIENT_RETRY_PAUSE: Duration = Duration::from_secs(4);
/// The upper limit for the request timeout and the retry pause: one hour.
const MAX_TIMEOUT_SECONDS: u32 = 3600;
/// The upper limit for the reader timeout: one year.
const MAX_READER_TIMEOUT_SECONDS: u32 = 365 * 86_400;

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

/// Reads the configuration file for `run`.
///
/// A default configuration file that this user cannot read belongs to the node's service alone. Any other fault of the
/// file is an error, because the file may name a proxy.
fn read_file_for_run(flags: &Flags, env: &Environment) -> Result<(Object, PathBuf), Error> {
    match read_file(flags, env) {
        Err(Error::Read { .. }) if flags.config.is_none() => Ok(Default::default()),
        result => result,
    }
}

/// Builds an agent's configuration from a configuration file and an environment, without flags. `name` identifies the
/// file in messages.
pub fn resolve_json(file: Json, name: &Path, env: &Environment) -> Result<Config, Error> {
    let invalid = |problem| Error::Invalid { path: name.to_owned(), problem };
    let file = config_file::from_json(&file).map_err(invalid)?;

    let flags = Flags::default();
    check(&flags, &merge(&flags, env, CommandReading::without_program(env), file, name)?, env)
}

/// Refuses a load that could write into its source directory, and limits parallel reads from directories.
fn check_directories(spec: &mut LoadSpec, flags: &Flags, env: &Environment) -> Result<(), Error> {
    for source in &mut spec.sources {
        let Some(path) = source.path() else { continue };

        // Refuse a local path that comes from `OSS_PATH`. Unrelated programs also use a variable of that name, so the
        // path may not be meant as a model source.
        if let Some(text) = env.get("OSS_PATH")
            && text.starts_with(['/', '.'])
            && flags.from.is_empty()
            && env.get(env_vars::OSSC_FROM).is_none()
        {
            let why = "it does not begin with oss://, s3:// or gs://; hint: name a directory with --from";
            return Err(Error::OssPath { text: escape_control(text), kind: "an OSS path", why });
        }

        // Without `--model-dir` or `--cache`, the model directory of `download` is only `.` so far. Check the source's
        // prefix in its place.
        let has_no_directory_flag =
            flags.subcommand == Subcommand::Download && flags.model_dir.is_none() && !flags.in_cache;
        let model_dir =
            if has_no_directory_flag { PathBuf::from(&source.prefix) } else { spec.files.model_dir.clone() };
        // The load writes to the model directory and to the copy directory. Both must be separate from the source.
        // `keep_apart` checks that, and also records each directory, so that later listings refuse links into it.
        let mut targets = [&model_dir].into_iter().chain(&spec.copy_dir);
        if let Some(written) = targets.find(|target| !source.keep_apart(target)) {
            let wanted = format!(
                "the load would write into its source {}; hint: choose a directory outside of it",
                path.display()
            );
            return Err(Error::invalid_value("model directory", written.to_string_lossy(), wanted));
        }
    }

    if spec.sources.iter().all(|source| source.path().is_some()) {
        let max_reads = NonZeroU32::new(ossc_sys::processors::scaled(ossc_origin::MAX_PARALLEL_READS))
            .unwrap_or(NonZeroU32::MIN);
        spec.fetch.max_connections = spec.fetch.max_connections.min(max_reads);
    }
    Ok(())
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
            can_read_url: program.local_copy.as_ref().is_some_and(|copy| copy.can_read_url),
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

/// Lets the program find the model's folder: in place of the model's URLs, and in `MODEL_DIR` if ossc has chosen it.
fn give_folder(config: &mut Config, flags: &Flags, merged: &Merged) {
    let Merged { settings, further, program, .. } = merged;
    let Some(copy) = program.local_copy.clone().or(program.source_copy.clone()) else { return };

    let folder = std::path::absolute(&config.files.model_dir).unwrap_or(config.files.model_dir.clone());
    if merged.has_source_in_cache(flags) {
        config.run.variables.push(("MODEL_DIR", folder.clone().into()));
    }
    let sources = std::iter::once(settings).chain(further).flat_map(|source| source.from.clone()).collect();
    config.run.local_command = Some(LocalCommand { copy, sources, folder });

    // Unless `--include` selects the files, download the weights that this program reads.
    if config.sources.iter().all(|source| source.include.is_empty()) {
        config.load.weights = merged.weights_for_folder(flags);
    }
}

/// Returns a `setting` with a listening address for the first model, and `None` for the other models.
///
/// `run` starts one load for each of its models, and only one of these loads can bind the address.
fn for_first_model<T>(setting: Option<T>, flags: &Flags) -> Option<T> {
    if flags.model_index == 0 { setting } else { None }
}

/// Where a load places the model.
#[derive(Default)]
struct Placement {
    /// `None` if no setting names a directory.
    model_dir: Option<PathBuf>,
    /// The version that has already been chosen for this load, if any.
    chosen: Option<ChosenVersion>,
    /// The user's cache for the model's URL. It is set only if `run` must still choose one of the versions there.
    url_cache: Option<UrlCache>,
}

/// Chooses the model directory.
///
/// This is the target of `download`, a folder in the user's cache, or the directory in the settings.
fn place_model(
    flags: &Flags,
    merged: &Merged,
    sources: &[ossc_origin::SourceConfig],
    engine_env: &Environment,
) -> Result<Placement, Error> {
    let Merged { settings, program, .. } = merged;
    // The user's cache is used if the program gets a folder in place of a URL. `download --cache` uses it too
    // (`flags.in_cache`), for a single source that is not a hub.
    let program_weights = merged.weights_for_folder(flags);
    let in_cache =
        program_weights.is_some() || (flags.in_cache && matches!(sources, [source] if !source.is_hub()));

    // A download never uses the directory of the node's service.
    if flags.subcommand == Subcommand::Download && !in_cache {
        let model_dir = flags.model_dir.clone().unwrap_or_else(|| ".".into());
        return Ok(Placement { model_dir: Some(model_dir), ..Placement::default() });
    }

    let chosen = merged.chosen_version.clone();

    // The flag `--model-dir` overrides the cache. The variable `MODEL_DIR` does not, because many container images set
    // it for a purpose of their own. The flag applies only to the main model. A companion, such as an adapter or a
    // draft model, stays in the cache.
    if in_cache
        && (flags.model_dir.is_none() || program.is_companion())
        && let [source] = sources
    {
        if let Some(chosen) = chosen {
            let model_dir = Some(chosen.model_dir.clone());
            return Ok(Placement { model_dir, chosen: Some(chosen), url_cache: None });
        }

        // The cache has a directory for each selection of files. `download --cache` does not know the engine, so it
        // selects either all files or the files that the common engines read.
        let download_weights = if flags.all_files { Weights::All } else { UrlCache::WEIGHTS };
        let url_cache = UrlCache::of(source, &program_weights.unwrap_or(download_weights), engine_env)?;
        let model_dir = Some(url_cache.folder.clone());
        return Ok(Placement { model_dir, chosen: None, url_cache: Some(url_cache) });
    }

    // `chosen` may be set outside the cache too, if a program loads ossc's `LD_PRELOAD` library without `run`. A helper
    // process then restarts an interrupted load with the version that the helper chose earlier.
    Ok(Placement { model_dir: settings.model_dir.clone(), chosen, url_cache: None })
}

/// Decides when a model that is loaded into memory is also copied to the disk.
fn copy_rule(settings: &Flags, env: &Environment) -> CopyRule {
    match settings.disk_copy.unwrap_or_default() {
        // In a Kubernetes pod, the copy must leave enough free space, or else the kubelet evicts pods. The kubelet sets
        // this variable in every container, even with `enableServiceLinks: false`.
        DiskCopy::Auto if env.get("KUBERNETES_SERVICE_HOST").is_some() => CopyRule::InPod,
        DiskCopy::Auto | DiskCopy::On => CopyRule::Always,
        DiskCopy::Off => CopyRule::Never,
    }
}

/// Builds the settings of the load.
///
/// The second result is the cache that holds the versions of the model's URL. It is `Some` only if one of those
/// versions has yet to be chosen.
fn load_spec(
    flags: &Flags,
    merged: &Merged,
    env: &Environment,
    warnings: &mut Vec<String>,
) -> Result<(LoadSpec, Option<UrlCache>), Error> {
    // `further` has the settings of each source after the first. `named_by` is set if only the program's command names
    // the model.
    let Merged { settings, further, named_by, program, .. } = merged;
    // If the program's command names the model, use the keys and tokens of the program's environment. A source that the
    // settings name uses the environment of ossc instead.
    let engine_env = if named_by.is_some() { &program.env } else { env };
    // ossc's Kubernetes driver sets this variable when it starts an agent to fill a volume.
    let volume_version = env.get(env_vars::internal::OSSC_VOLUME_VERSION).map(str::to_owned);
    let is_volume = volume_version.is_some();

    let fetch = fetch(settings, is_volume)?;
    let timeout = match settings.request_timeout_sec {
        Some(seconds) => duration("request timeout", seconds, MAX_TIMEOUT_SECONDS)?,
        None => ossc_origin::DEFAULT_REQUEST_TIMEOUT,
    };

    let check_source = |settings| {
        source::check(settings, engine_env, &fetch.nics, timeout, flags.profile.is_some(), warnings)
    };
    let mut sources: Vec<_> =
        std::iter::once(settings).chain(further).map(check_source).collect::<Result<_, _>>()?;

    // An engine is given one file of a split model, and opens the other files in the same folder. So whatever is meant
    // for an engine has them all. A plain download copies the one object, as `cp` does.
    if (flags.subcommand.is_run() || flags.in_cache)
        && let [source] = &mut sources[..]
        && !source.is_hub()
        && let Some(series) = whole_series(source)
    {
        // The tag of an image covers all parts.
        if source.revision.is_some() && !source.kind.has_layers {
            return Err(Error::PinnedPart { url: source.url() });
        }
        *source = series;
    }

    let Placement { model_dir, chosen, url_cache } = place_model(flags, merged, &sources, engine_env)?;
    let block_size = block_size(settings.block_size)?;
    let first_node = program.nodes.first.as_deref();
    let peers = if peers::is_on(&settings.peers, flags, env) {
        Some(peers::resolve(&settings.peers, env, &fetch.nics, first_node)?)
    } else {
        None
    };

    let mut spec = LoadSpec {
        sources,
        files: ossc_modeldir::DirConfig { model_dir: model_dir.clone().unwrap_or_default(), block_size },
        peers: for_first_model(peers, flags),
        fetch,
        state_dir: settings.state_dir.clone().unwrap_or_else(|| DEFAULT_STATE_DIR.into()),
        offline: settings.offline || chosen.as_ref().is_some_and(|chosen| chosen.is_offline),
        other_copies: chosen.as_ref().map(|chosen| chosen.other_copies.clone()).unwrap_or_default(),
        version: match settings.on_change {
            // `version` pins the load to one version. With `--on-change restart`, the load must follow later versions,
            // so the chosen version is not pinned.
            Some(OnChange::Restart) => volume_version,
            _ => volume_version.or(chosen.map(|chosen| chosen.version)),
        },
        volume: is_volume.then(|| VolumeLayout {
            folder: env.get(env_vars::internal::OSSC_VOLUME_FOLDER).map(str::to_owned),
        }),
        program_memory: ProgramMemory {
            can_stream: program
                .local_copy
                .as_ref()
                .is_some_and(|copy| copy.can_read_url && !copy.is_companion),
            ..program.memory.clone()
        },
        keep_edited: settings.keep_edited,
        force_update: settings.force_update,
        in_memory: settings.in_memory && !flags.on_disk,
        on_disk: flags.on_disk,
        copy_dir: settings.copy_dir.clone().filter(|_| flags.subcommand != Subcommand::Download),
        copy_rule: copy_rule(settings, env),
        sync_at_exit: !settings.no_fsync,
        ..LoadSpec::default()
    };

    // Respect the program's offline variables, so that `run` sends no request that the program would not send.
    let own_env = if flags.subcommand.is_run() { engine_env } else { env };
    spec.offline |= spec.sources.iter().any(|source| hub::is_offline(source, own_env));

    // An engine that is given a model's name looks for it only in the hub's cache, so the model must go there.
    let is_for_engine = (model_dir.is_none() || named_by.is_some()) && further.is_empty();
    let is_download = flags.subcommand == Subcommand::Download;
    let mut client = HubClient::None;
    if is_for_engine || (is_download && flags.model_dir.is_none()) {
        let weights;
        (client, weights) = hub::use_cache(&mut spec, &settings.command, program, own_env);
        if !settings.command.is_empty()
            && let Some(weights) = weights
        {
            choose_for_command(&mut spec, weights, named_by.is_some());
        }
    } else if !is_volume {
        // The model goes into a directory of its own. Files that the hub's cache already has are copied from there.
        spec.cached_copy = hub::find_cache(&spec, &settings.command, env);
    }

    match flags.subcommand {
        Subcommand::Download => spec.caller = env.sudo_caller(),
        Subcommand::Service => {
            spec.wait_mode = WaitMode::Service;
            spec.caller = env.sudo_caller();
            spec.other_copies.extend(
                env.get_raw(env_vars::internal::OSSC_VOLUME_COPIES)
                    .unwrap_or_default()
                    .lines()
                    .map(PathBuf::from),
            );
        }
        Subcommand::Run => {
            spec.wait_mode = WaitMode::Launcher(client);
            // Only the command line sets this timeout. A timeout in the file may be meant for the node's service.
            spec.client_timeout =
                if flags.reader_timeout_sec.is_some() { spec.fetch.reader_timeout } else { None };
            if client != HubClient::None {
                shorten_retry_pauses(&mut spec.fetch, settings);
            }
        }
    }

    if spec.hub_cache.is_none() {
        required_model_dir(model_dir)?;
    }
    check_directories(&mut spec, flags, env)?;

    Ok((spec, url_cache))
}

/// Builds the settings that concern readers, which are the processes that read the model's files.
///
/// `client` is the hub's client library through which the program of `run` finds the model.
fn agent_settings(settings: &Flags, env: &Environment, client: HubClient) -> Result<AgentSettings, Error> {
    let on_change = settings.on_change.unwrap_or_default();
    // The takeover deadline is how long readers wait for another agent after this agent has died.
    //
    // If the program uses a hub's client that is online, the default is 0. During a longer deadline, the incomplete
    // files would stay visible in the hub's cache. A program that starts without ossc would find those files, wait for
    // them, and fail.
    //
    // Otherwise the default is 120 s. A service manager restarts an agent sooner than that, and a person rarely waits
    // longer before looking for the cause.
    let takeover_seconds = if client.is_online() && on_change == OnChange::Fail { 0 } else { 120 };

    Ok(AgentSettings {
        targets: Targets { pids: settings.pids.clone(), cgroups: settings.cgroups.clone() },
        takeover_deadline: seconds(settings.takeover_deadline_sec, takeover_seconds),
        on_change,
        // The default of 30 s is many times longer than a restart takes. It is also short enough that readers soon
        // receive their error if the service was stopped for good.
        restart_deadline: seconds(settings.restart_deadline_sec, 30),
        secret_variables: secret_values(env),
        eviction: EvictionLimits {
            idle_timeout: settings.expire_time_sec.filter(|seconds| *seconds > 0).map(Duration::from_secs),
            memory_budget: nonzero_size(
                "memory budget",
                "write a number of bytes above 0, such as 64G",
                settings.memory_budget,
            )?
            .map(NonZeroU64::get),
        },
        warm_page_cache: !settings.no_warm,
        // `--pid` and `--cgroup` turn observation on, even if the configuration file turns it off.
        observe: !settings.no_observe || !settings.pids.is_empty() || !settings.cgroups.is_empty(),
        exit_when_complete: settings.exit_when_complete,
        #[cfg(debug_assertions)]
        is_gate_disabled: env.get(env_vars::internal::OSSC_TEST_GATE) == Some("off"),
    })
}

/// Warnings about sources whose requests are anonymous although the user may expect otherwise.
fn anonymous_warnings(
    sources: &[ossc_origin::SourceConfig],
    merged: &Merged,
    env: &Environment,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let lacks_key_settings = merged.settings.credentials.is_none()
        && ["OSS_ACCESS_KEY_ID", "AWS_ACCESS_KEY_ID"].iter().all(|name| env.get_raw(name).is_none());
    let has_no_keys = |source: &ossc_origin::SourceConfig| {
        !source.is_hub()
            && source.path().is_none()
            && matches!(source.credentials, CredentialSource::Anonymous)
    };

    if env.is_from_sudo() && lacks_key_settings && sources.iter().any(has_no_keys) {
        warnings.push(
            "no credentials found, so requests are anonymous; hint: sudo removes variables, so pass \
             --credentials-file, or omit sudo: `ossc-agent --pid N` and `ossc-agent run --sudo` ask for it themselves"
                .to_owned(),
        );
    }

    let is_anonymous = |settings: &Flags| settings.credentials.as_deref() == Some("anonymous");
    for (other, source) in merged.further.iter().zip(sources.iter().skip(1)) {
        if is_anonymous(other) && !is_anonymous(&merged.settings) {
            let url = source.url();
            warnings.push(format!(
                "requests to {url} are anonymous, because the credentials are for another store; hint: put this \
                 store's credentials into a profile, and write {}",
                url.replacen("://", "://PROFILE@", 1)
            ));
        }
    }
    warnings
}

/// Makes the load select its files by `weights`, the rule that says which weight files the engine reads.
///
/// `--include` normally overrides that rule. The exception is a command that names a model (`is_named`) in llama.cpp's
/// GGUF format.
fn choose_for_command(spec: &mut LoadSpec, weights: Weights, is_named: bool) {
    let [source] = &mut spec.sources[..] else { return };
    let is_named_gguf_model = is_named && matches!(weights, Weights::Gguf { .. });
    if is_named_gguf_model || source.include.is_empty() {
        spec.weights = Some(weights);
        if source.include.is_empty() {
            // Without a pattern, the listing would contain only one format of the weights. The rule must see all
            // formats.
            source.include.push("*".to_owned());
        }
    }
}

/// Collects the values of the environment variables that hold credentials.
fn secret_values(env: &Environment) -> SecretVariables {
    let names = source::secret_variables().into_iter().filter_map(|name| name.to_str().ok());
    let values =
        names.filter_map(|name| Some((name.to_owned(), Zeroizing::new(env.get_raw(name)?.to_owned()))));
    SecretVariables(values.collect())
}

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

fn required_model_dir(named: Option<PathBuf>) -> Result<PathBuf, Error> {
    named.ok_or(Error::Setting(SettingError::Missing {
        what: "model directory",
        flag: "--model-dir",
        env: "MODEL_DIR",
        key: "modelDir",
    }))
}

/// The configuration file and its path, both empty if there is none.
fn read_file(flags: &Flags, env: &Environment) -> Result<(Object, PathBuf), Error> {
    let default = Path::new(DEFAULT_CONFIG_PATH);
    let path = match &flags.config {
        Some(path) => env.path("--config", path)?,
        None if default.exists() => default.to_owned(),
        None => return Ok((Object::new(), PathBuf::new())),
    };

    Ok((config_file::read(&path)?, path))
}

/// Warnings about settings that have no effect here, and about unknown keys.
fn config_warnings(env: &Environment, Merged { settings, unknown, .. }: &Merged) -> Vec<String> {
    let mut warnings = Vec::new();

    let is_preloaded = env.get("LD_PRELOAD").is_some_and(|list| list.contains("libossc_preload"));
    if is_preloaded || env.get("ENABLE_CONNECTOR").is_some() {
        warnings.push(
            "LD_PRELOAD and ENABLE_CONNECTOR of the OSS Connector are not needed; hint: unset them for the program \
             that reads the model, or it starts a second load by itself"
                .to_owned(),
        );
    }

    for name in ["OSS_PATH", "MODEL_DIR"] {
        if let Some(value) = env.get_raw(name).filter(|value| value.contains(" #")) {
            warnings.push(format!(
                "{name} = '{}' contains ' #'; hint: if a comment begins there, write it on a line of its own",
                source_url::shown(value)
            ));
        }
    }

    warnings.extend(unknown.iter().map(|key| {
        match key.as_str() {
            "fastList" => "fastList has no effect: one listing is enough for the whole load".to_owned(),
            "broadcast" => {
                "broadcast has no effect; hint: to let nodes share a download, set the same OSSC_PEERS_KEY \
                        and OSSC_PEERS on all of them"
                    .to_owned()
            }
            _ => format!(
                "unknown configuration key '{}' ignored; hint: check its spelling",
                escape_control(key)
            ),
        }
    }));

    let options_of_the_end = [
        (settings.exit_when_complete, "--exit-when-complete"),
        (settings.peers.peers_linger_sec.is_some(), "--peers-linger"),
    ];
    for (is_given, option) in options_of_the_end {
        if is_given && !settings.command.is_empty() {
            warnings
                .push(format!("{option} has no effect with a PROGRAM: ossc exits when the program exits"));
        }
    }
    warnings
}

/// Builds the settings for fetching the model's bytes. `is_volume` says that the load fills a Kubernetes volume.
fn fetch(settings: &Flags, is_volume: bool) -> Result<ossc_fetch::FetchConfig, Error> {
    let mut config =
        ossc_fetch::FetchConfig { nics: settings.nics.clone(), ..ossc_fetch::FetchConfig::default() };
    config.has_copy = settings.copy_dir.is_some();
    if is_volume {
        // A pod's mount starts the load, so the readers are there from the beginning.
        config.has_early_readers = true;
        // If the store refuses requests, readers wait a while for an agent with other credentials.
        config.refusal_timeout = Volume::REFUSAL_TIMEOUT;
    }

    if let Some(threads) = settings.prefetch.vcpus {
        config.threads = bounded_count("threads", threads, MAX_THREADS)?;
    }
    if let Some(connections) = settings.prefetch.workers {
        config.connections_per_thread = bounded_count("connections", connections, MAX_CONNECTIONS)?;
        config.max_connections = config.threads.saturating_mul(config.connections_per_thread);
    }

    if let Some(tries) = settings.request_tries {
        config.tries = bounded_count("request tries", tries, MAX_ATTEMPTS)?;
        // Unless a reader timeout is set, the number of tries also limits how long readers wait.
        config.reader_timeout = None;
    }
    if let Some(seconds) = settings.reader_timeout_sec {
        config.reader_timeout = Some(duration("reader timeout", seconds, MAX_READER_TIMEOUT_SECONDS)?);
    }
    if let Some(seconds) = settings.retry_pause_sec {
        config.retry_pause = duration("retry pause", seconds, MAX_TIMEOUT_SECONDS)?;
    }

    let wanted = "write a number of bytes per second above 0, such as 500M";
    config.bandwidth_limit = nonzero_size("bandwidth limit", wanted, settings.bandwidth_limit)?;
    config.origin_max_rate = nonzero_size("origin max rate", wanted, settings.origin_max_rate)?;
    Ok(config)
}

/// Sets shorter retry pauses and more tries, for a program that waits in a hub's client.
///
/// ossc pauses after a failed request. Normally a reader is blocked in read(2) and ossc sees which bytes it needs,
/// which shortens the pause. But a hub's client waits at the lock files in its cache, and asks for no particular bytes.
/// So the pause itself must be short.
///
/// The additional tries let a request outlast an outage, so that the bytes of its unfinished blocks are not lost.
fn shorten_retry_pauses(config: &mut ossc_fetch::FetchConfig, settings: &Flags) {
    if settings.request_tries.is_none() {
        config.tries = CLIENT_TRIES;
    }
    if settings.retry_pause_sec.is_none() {
        config.retry_pause = CLIENT_RETRY_PAUSE;
    }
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

/// Checks that the size in the setting `name` is not 0. `advice` tells the user what to write instead.
fn nonzero_size(
    name: &'static str,
    advice: &str,
    given: Option<ByteSize>,
) -> Result<Option<NonZeroU64>, Error> {
    let fail = || Error::invalid_value(name, "0", advice);
    given.map(|bytes| NonZeroU64::new(bytes.0).ok_or_else(fail)).transpose()
}

/// File of the audit log. `-` is standard output, as for the access logs of web servers.
fn audit_path(path: &Path) -> PathBuf {
    if path == Path::new("-") { "/dev/stdout".into() } else { path.to_owned() }
}

fn otlp_endpoint(text: &str) -> Result<Uri, Error> {
    text.parse().ok().filter(spans::is_collector_uri).ok_or_else(|| {
        Error::invalid_value(
            "otlp",
            text,
            "write the address of a collector without TLS or a login, such as http://127.0.0.1:4318",
        )
    })
}

fn block_size(given: Option<ByteSize>) -> Result<Option<BlockSize>, Error> {
    let fail = |bytes: ByteSize| {
        Error::invalid_value("block size", bytes.to_string(), "write a power of two from 128K to 16M")
    };
    given.map(|bytes| BlockSize::new(bytes.0).ok_or_else(|| fail(bytes))).transpose()
}

/// Extracts the log settings.
#[must_use]
pub fn log(settings: &Flags) -> Log {
    // Do not open standard error by its path. That fails if standard error is a socket, as it is under journald.
    let is_stderr = |path: &&PathBuf| ["-", "/dev/stderr"].map(Path::new).contains(&path.as_path());
    Log {
        level: settings.log_level.unwrap_or(LogLevel::Info),
        format: settings.log_format.unwrap_or(LogFormat::Human),
        path: settings.log_path.as_ref().filter(|path| !is_stderr(path)).cloned(),
    }
}

fn seconds(given: Option<u32>, default: u32) -> Duration {
    Duration::from_secs(given.unwrap_or(default).into())
}

fn duration(name: &'static str, seconds: u32, max: u32) -> Result<Duration, Error> {
    Ok(Duration::from_secs(bounded_count(name, seconds, max)?.get().into()))
}

/// Checks that the value `given` for the setting `name` is between 1 and `max`.
fn bounded_count(name: &'static str, given: u32, max: u32) -> Result<NonZeroU32, Error> {
    NonZeroU32::new(given).filter(|count| count.get() <= max).ok_or_else(|| {
        Error::invalid_value(name, given.to_string(), format!("write a number from 1 to {max}"))
    })
}

/// Address of the status page. It must be a loopback address unless `--http-remote` is set.
fn status_address(settings: &Flags) -> Result<Option<SocketAddr>, Error> {
    let fail = |value: &str, wanted: &str| Error::invalid_value("http", value, wanted);
    let Some(text) = settings.http.as_deref() else { return Ok(None) };

    let is_remote = settings.http_remote;
    let address = listen_address(text, is_remote)
        .ok_or_else(|| fail(text, "write a port, or an IP address and a port, such as 127.0.0.1:9464"))?;
    if !address.ip().is_loopback() && !is_remote {
        let wanted = "other machines can reach it; hint: use a loopback address such as 127.0.0.1, or set --http-remote";
        return Err(fail(&address.to_string(), wanted));
    }
    Ok(Some(address))
}

/// Returns the host names under which programs may request the status page.
///
/// If a name is written with a port, the port is dropped, because the name is accepted with any port.
fn status_hosts(settings: &Flags) -> Result<Vec<String>, Error> {
    let hosts = source::patterns(env_vars::OSSC_HTTP_HOST, &settings.http_host)?;

    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let host_name = |host: &String| match host.split_once(':').map_or(&**host, |(name, _)| name) {
        name if !name.is_empty() && name.chars().all(is_plain) => Ok(name.trim_end_matches('.').to_owned()),
        _ => Err(Error::invalid_value(
            "http host",
            host,
            "write a host name such as node7.example.com, without https:// and without *",
        )),
    };
    hosts.iter().map(host_name).collect()
}

/// Parses an address to listen on.
///
/// A port without a host means the loopback address. If `is_remote` is set, such a port means all addresses of this
/// machine instead.
fn listen_address(text: &str, is_remote: bool) -> Option<SocketAddr> {
    let text = text.trim_start_matches("http://").trim_end_matches('/');
    let (host, port) = text.rsplit_once(':').unwrap_or(("", text));
    match host {
        "" | "*" if is_remote => Some((Ipv4Addr::UNSPECIFIED, port.parse().ok()?).into()),
        "" | "localhost" => Some((Ipv4Addr::LOCALHOST, port.parse().ok()?).into()),
        _ => text.parse().ok(),
    }
}
