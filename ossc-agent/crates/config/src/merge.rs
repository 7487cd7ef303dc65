//! Merges flags, environment variables and the configuration file into one set of settings.
//!
//! An environment variable overrides the file, and a flag overrides both. A value that is overridden, or that belongs
//! to a disabled feature, does not need to be valid.
//!
//! A model is downloaded from one or more sources, each given by a URL such as `s3://bucket/model/`. Each source gets
//! its own settings, because the endpoint and the credentials of one store do not fit another store.
//!
//! If no setting names the model, it is taken from the command of the user's program, as the [`CommandReading`] has it.
//!
//! A node may also run ossc as a system service. The default configuration file then describes the service's model, so
//! some of its keys must not apply to other commands.

use std::ffi::OsString;
use std::path::Path;

use serde_json::Value;

use super::config_file::{keep_machine_keys, remove_placeholders, set, take};
use super::flags::VARIABLES;
use super::keys::Object;
use super::layer::Layer;
use super::program::{CommandReading, NamedModel, NoModel, Program};
use super::source_url::{self, SourceUrl};
use super::{
    ChosenVersion, Environment, Error, Flags, LocalCopy, Subcommand, Unreadable, Volume, Weights, keys,
    values,
};
use ossc_base::env_vars;
use ossc_origin::OSS;

/// The keys of the store settings, which say how to reach and authenticate to one object store.
///
/// A model may have sources in several stores. These settings must not be applied to a source in another store.
pub(super) const STORE_KEYS: [&str; 10] = [
    "endpoint",
    "region",
    "signatureVersion",
    "cname",
    "pathStyle",
    "addressing",
    "credentials",
    "credentialsFile",
    "profile",
    "ecsRole",
];

/// The merged settings of flags, environment and file.
#[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
pub(super) struct Merged {
    /// The settings of the load, including the settings for the store of the first source.
    #[serde(with = "crate::portable")]
    pub(super) settings: Flags,
    /// The settings for each source after the first. Each entry has the endpoint and credentials of that source's
    /// store.
    #[serde(with = "crate::portable")]
    pub(super) further: Vec<Flags>,
    /// Keys of the file that match no setting.
    pub(super) unknown: Vec<String>,
    /// The number of models that the command loads. A `Merged` describes only one of them.
    pub(super) model_count: usize,
    /// The words of the program's command that name the model, if no setting names it.
    pub(super) named_by: Option<String>,
    /// What is known about the program that `run` starts.
    pub(super) program: Program,
    /// The weights that the engine reads, if its command repeats the URL of the settings.
    pub(super) source_weights: Option<Weights>,
    /// The status page's address from the configuration file, if the address is meant for the node's service and not
    /// for this command (see `is_beside_service`). Only an agent, ossc's privileged loading process, may listen on it.
    pub(super) service_http: Option<String>,
    /// The version of the model that `run` chose for its program, if the environment passes one on.
    pub(super) chosen_version: Option<ChosenVersion>,
    /// If the source is a library of models, the part of it to load.
    pub(super) library_part: Option<ossc_formats::ModelPath>,
}

/// Merges flags, environment and file. `path` is the file's path, for error messages.
pub(super) fn merge(
    flags: &Flags,
    env: &Environment,
    reading: CommandReading,
    mut file: Object,
    path: &Path,
) -> Result<Merged, Error> {
    let urls = given_urls(flags, env);
    let CommandReading { program, models: named, companions, source_copy, unreadable } = reading;
    if let Some(unreadable) = unreadable {
        return Err(Error::Unreadable(unreadable));
    }
    let program = Program { source_copy, ..program };

    let names_hub_model = match &named {
        Ok(_) => true,
        Err(error) => error.is_hub_model,
    };
    // A URL from the flags or the environment takes precedence over the model in the program's command.
    let is_for_hub = match urls.first() {
        Some(url) => source_url::is_hub_url(url),
        None => names_hub_model,
    };
    prepare_file(&mut file, flags, is_for_hub);

    // An invalid `from` is ignored here. The full parse in `merge_for` reports it, unless it is overridden.
    let file_urls = file.get("from").and_then(|from| values::urls(from).ok()).unwrap_or_default();
    let service_http = if is_beside_service(flags, &urls, &file_urls) { take_http(&mut file) } else { None };

    let has_model_dir =
        flags.model_dir.is_some() || env.get("MODEL_DIR").is_some() || file.contains_key("modelDir");
    // A chosen version is passed on only for the first model, the one that has an agent.
    let chosen_version = if flags.model_index == 0 { ChosenVersion::of(env) } else { None };
    let unknown = keys::unknown(&file);
    let mut merged =
        Merged { unknown, program, model_count: 1, service_http, chosen_version, ..Merged::default() };
    // `a.over(b)` is `a` if that is given, and otherwise `b`.
    let urls = urls.over(file_urls.clone());
    let named_url = match &named {
        Ok(models) => models.first().map(|model| &model.url),
        Err(_) => None,
    };
    let main_url = urls.first().or(named_url).cloned();
    let mut urls = merged.select_model(flags, urls, named, companions, has_model_dir)?;
    if urls.is_empty() {
        // Use an empty URL, so that the loop below still merges the other settings. The missing URL is reported later.
        urls.push(String::new());
    }

    let parse = |url: &String| source_url::parse(url).unwrap_or_default();
    let file_source = file_urls.first().map(parse);
    // `local_copy` is set if the engine's command names the model by a URL. The engine's own environment then says
    // which store that URL refers to.
    let env = if merged.program.local_copy.is_some() { &merged.program.env } else { env };
    let main_source = if merged.program.is_companion() { main_url.as_ref().map(parse) } else { None };
    let sources = urls.iter().map(parse).collect();
    let layers = Layers { flags, env, file, path, file_source, main_source, sources };

    for (index, (url, source)) in urls.into_iter().zip(&layers.sources).enumerate() {
        let is_further = index > 0;
        let mut settings = layers.merge_for(source, is_further)?;
        settings.from = if url.is_empty() { Vec::new() } else { vec![url] };

        if is_further {
            merged.further.push(settings);
        } else {
            merged.settings = settings;
        }
    }

    if let Some(copy) = &merged.program.local_copy {
        adapt_to_copy(&mut merged.settings, copy);
    }
    Ok(merged)
}

/// Clears the settings that do not apply to a URL from the program's command. `copy` describes that URL.
fn adapt_to_copy(settings: &mut Flags, copy: &LocalCopy) {
    // These settings are meant for the main model.
    if copy.is_companion {
        settings.in_memory = false;
        settings.copy_dir = None;
    }
    // The include and exclude patterns are also meant for the main model. A URL that names a file needs no patterns,
    // because the URL already selects what to load.
    if copy.is_companion || copy.url.as_deref().is_some_and(source_url::is_gguf_file) {
        settings.include.clear();
        settings.exclude.clear();
    }
}

/// Removes the status address from the file, and returns it.
fn take_http(file: &mut Object) -> Option<String> {
    values::text(file.remove("http")?).ok()?
}

/// Gives the model's URL its one key, and removes the keys that do not apply to this command.
fn prepare_file(file: &mut Object, flags: &Flags, is_for_hub: bool) {
    // The file may still contain dummy values from the example file.
    remove_placeholders(file, is_for_hub);

    if let Some(url) = file.remove(keys::OSS_PATH) {
        set(file, "from", url);
    }

    // The default file describes the model of the node's service. If `run` loads a hub's model, keep only the keys that
    // describe the machine.
    if flags.subcommand.is_run() && flags.config.is_none() && is_for_hub {
        keep_machine_keys(file);
    }
}

impl Merged {
    /// Whether the program of `run` gets a folder of the user's cache, because the settings name a URL and no folder.
    pub(super) fn has_source_in_cache(&self, flags: &Flags) -> bool {
        let is_one_store =
            self.further.is_empty() && !self.settings.from.iter().any(|url| source_url::is_hub_url(url));
        let can_use_folder = flags.subcommand.is_run() && self.program.source_copy.is_some();
        is_one_store && can_use_folder && self.settings.model_dir.is_none()
    }

    /// The weights to load for a program that gets a folder in place of a URL. `None` if the settings name the folder.
    pub(super) fn weights_for_folder(&self, flags: &Flags) -> Option<Weights> {
        if self.program.local_copy.is_some() {
            return Some(self.program.weights.clone());
        }
        self.has_source_in_cache(flags).then(|| self.source_weights.clone().unwrap_or(Weights::All))
    }

    /// Selects the model number `flags.model_index`, and returns the URLs of its sources.
    ///
    /// The main models are numbered first. They are the `urls` from the settings or, without such URLs, the models that
    /// the program's command has `named`. The `companions` are numbered after the main models.
    fn select_model(
        &mut self,
        flags: &Flags,
        urls: Vec<String>,
        named: Result<Vec<NamedModel>, NoModel>,
        companions: Vec<NamedModel>,
        has_model_dir: bool,
    ) -> Result<Vec<String>, Error> {
        let is_named_by_command = urls.is_empty() && !flags.command.is_empty();
        // Treat several hub URLs as separate models, each with its own folder in the cache. If a model directory is
        // set, the URLs are the sources of one model instead.
        let are_several_hub_urls = urls.len() > 1 && urls.iter().all(|url| source_url::is_hub_url(url));
        let are_separate_models = flags.subcommand.is_run() && are_several_hub_urls && !has_model_dir;

        let main_count = if is_named_by_command {
            named.as_ref().map_or(0, Vec::len)
        } else if are_separate_models {
            urls.len()
        } else {
            1
        };
        self.model_count = main_count + companions.len();

        // An index beyond the main models selects a companion.
        if let Some(index) = flags.model_index.checked_sub(main_count)
            && let Some(companion) = companions.into_iter().nth(index)
        {
            return Ok(self.use_named(companion));
        }
        if is_named_by_command {
            let named = named.map_err(|error| no_model_error(error, &flags.command))?;
            let model = selected_model(named, flags)?;
            if model.local_copy.is_some() && !flags.subcommand.is_run() {
                let reason = "only `ossc-agent run` takes a URL from the command".to_owned();
                return Err(no_model_error(NoModel::because(reason), &flags.command));
            }
            return Ok(self.use_named(model));
        }

        self.adapt_to_sources(&urls, named.ok().and_then(|models| models.into_iter().next()))?;
        if are_separate_models { Ok(vec![selected_model(urls, flags)?]) } else { Ok(urls) }
    }

    /// Prepares the program for the `urls` that the settings name. `named` is the model that its engine was given.
    fn adapt_to_sources(&mut self, urls: &[String], named: Option<NamedModel>) -> Result<(), Error> {
        let Some(NamedModel { url, argument, weights, local_copy: Some(copy) }) = named else {
            return Ok(());
        };

        match urls.iter().find_map(|source| source_url::path_below(&url, source)) {
            Some(below) => {
                self.program.source_copy = Some(copy);
                self.source_weights = below.is_empty().then_some(weights);
            }
            None if copy.can_read_url => {}
            None => {
                let reason = "the settings name another model; hint: leave out --from, or give it this URL";
                return Err(Error::Unreadable(Unreadable { argument, reason: reason.to_owned() }));
            }
        }
        Ok(())
    }

    /// Selects a model that the command names, and returns the URL of its only source.
    fn use_named(&mut self, model: NamedModel) -> Vec<String> {
        self.named_by = Some(model.argument);
        self.program.weights = model.weights;
        self.program.local_copy = model.local_copy;
        self.program.source_copy = None;
        vec![model.url]
    }
}

/// Builds the error for a command in which no loadable model was found.
fn no_model_error(NoModel { reason, is_final, advice, .. }: NoModel, command: &[OsString]) -> Error {
    // Only the engine itself can read the model, so no advice would help.
    if is_final {
        return Error::LeftToEngine { reason };
    }
    Error::NoModel { reason, advice: advice.unwrap_or_else(|| advice_for(command).to_owned()) }
}

/// Whether this command loads a different model than the node's service. The service's model is the one that the
/// default configuration file names.
///
/// Such a command must leave the status port to the service. Otherwise the service could not start, because its port
/// would be taken, and the programs that monitor the service would see the status of the wrong model.
fn is_beside_service(flags: &Flags, urls: &[String], file_urls: &[String]) -> bool {
    if flags.subcommand == Subcommand::Service || flags.config.is_some() {
        return false;
    }

    match (urls.first(), file_urls.first()) {
        (Some(url), Some(file_url)) => !source_url::is_same(url, file_url),
        _ => false,
    }
}

/// The model at `flags.model_index`. The model may be missing, because an engine's `--config` file may have changed
/// since the models were counted.
fn selected_model<T>(models: Vec<T>, flags: &Flags) -> Result<T, Error> {
    models.into_iter().nth(flags.model_index).ok_or(Error::NoModel {
        reason: "the command names fewer models than when it started".to_owned(),
        advice: "start it again".to_owned(),
    })
}

/// Returns advice for a program's command that names no model.
fn advice_for(command: &[OsString]) -> &'static str {
    let has_option =
        |option: &str| command.iter().any(|word| word.to_string_lossy().split('=').next() == Some(option));
    if has_option("--from") {
        "write --from before the program: ossc-agent run --from URL PROGRAM"
    } else if has_option("--local-dir") {
        "to load a model into a folder, use: ossc-agent download hf://ORG/NAME FOLDER"
    } else {
        "name one with --from URL, such as s3://BUCKET/PREFIX/ or hf://ORG/NAME"
    }
}

/// The URLs that the flags give, or else the URLs that the environment gives.
pub(super) fn given_urls(flags: &Flags, env: &Environment) -> Vec<String> {
    let env_urls = env.get(env_vars::OSSC_FROM).or_else(|| env.get("OSS_PATH")).map(source_url::split);
    let flag_urls: Vec<String> = flags.from.iter().flat_map(|text| source_url::split(text)).collect();
    flag_urls.over(env_urls.unwrap_or_default())
}

/// The three layers of settings (flags, environment and file) before they are merged, and the model's sources.
struct Layers<'a> {
    flags: &'a Flags,
    env: &'a Environment,
    file: Object,
    path: &'a Path,
    /// The first source in the file.
    file_source: Option<SourceUrl>,
    /// If the model is a companion, such as an adapter, the first source of the command's main model.
    main_source: Option<SourceUrl>,
    /// The sources of the model. There is at least one.
    sources: Vec<SourceUrl>,
}

/// An environment variable that is set, with the key of the file that it overrides.
struct Override<'a> {
    variable: &'static str,
    key: &'static str,
    text: &'a str,
}

impl Layers<'_> {
    /// Returns the settings for one source.
    ///
    /// `is_further` is true for every source but the first.
    fn merge_for(&self, source: &SourceUrl, is_further: bool) -> Result<Flags, Error> {
        // A setting such as `--endpoint` does not say which store it is for. It applies to the store of the first
        // source.
        let first = self.main_source.as_ref().or(self.sources.first());
        let is_in_first_store = first.is_none_or(|first| source.is_in_store_of(first));
        let mut combined = self.file_for(source, is_in_first_store);

        let overrides = self.overrides_for(source, is_in_first_store);
        for &Override { key, text, .. } in &overrides {
            set(&mut combined, key, text.into());
        }

        let flags = if is_in_first_store { self.flags.clone() } else { without_store(self.flags) };
        // Remove the keys that a flag overrides, so that their values need not be valid.
        for key in flags.given("").iter().filter_map(|field| keys::of_field(field)) {
            take(&mut combined, key);
        }
        // If blocks are not shared with peers, the settings for peers need not be valid either.
        let has_address = flags.peers.peers_listen.is_some()
            || combined.get("peers").is_some_and(|peers| peers.get("listen").is_some());
        if !has_address && !super::peers::has_key(self.flags, self.env) {
            combined.remove("peers");
        }

        let from_env_and_file: Flags = serde_path_to_error::deserialize(Value::Object(combined))
            .map_err(|error| self.blame(&error, &overrides))?;

        let flag_or_url_region = flags.region.clone().or_else(|| source.location.region.clone());
        let mut settings = flags.over(from_env_and_file);
        // The URL itself may contain an endpoint and a region. There are two cases:
        // - A source after the first has an endpoint in its URL. The URL's endpoint and region override all settings.
        // - Otherwise, the URL's endpoint is only a default. The region comes from the first of these that has one: the
        //   flag, the URL, the environment, the file.
        if is_further && source.location.endpoint.is_some() {
            settings.endpoint.clone_from(&source.location.endpoint);
            settings.region.clone_from(&source.location.region);
        } else {
            settings.endpoint = settings.endpoint.or_else(|| source.location.endpoint.clone());
            settings.region = flag_or_url_region.or(settings.region);
        }
        settings.endpoint = settings.endpoint.or(self.volume_setting(source, "endpoint"));
        self.choose_credentials(source, &mut settings);

        Ok(settings)
    }

    /// Builds the error for an invalid value. It names the variable that has set the key, or else the file.
    fn blame(
        &self,
        error: &serde_path_to_error::Error<serde_json::Error>,
        overrides: &[Override<'_>],
    ) -> Error {
        let key = error.path().to_string();
        match overrides.iter().rfind(|found| found.key == key) {
            Some(found) => Error::invalid_value(found.variable, found.text, error.inner().to_string()),
            None => Error::Invalid { path: self.path.to_owned(), problem: error.to_string() },
        }
    }

    /// Returns a copy of the file for one source. The file's store settings are removed if the source is in a different
    /// store.
    fn file_for(&self, source: &SourceUrl, is_in_first_store: bool) -> Object {
        let mut file = self.file.clone();
        let is_in_file_store = match &self.file_source {
            Some(file_source) => source.is_in_store_of(file_source),
            // If the file names no source, its store settings are for the first store. The exception is an OSS endpoint
            // in the file, which shows that the settings are not meant for another kind of store.
            None => is_in_first_store && (*source.kind == OSS || !has_endpoint_of_oss(&file)),
        };

        if !is_in_file_store {
            for key in STORE_KEYS {
                file.remove(key);
            }
        }
        file
    }

    /// The environment variables that are set and apply to this source. If two of them set the same key, the later
    /// entry wins.
    fn overrides_for(&self, source: &SourceUrl, is_in_first_store: bool) -> Vec<Override<'_>> {
        let is_used = |variable| !(source.kind.ignores)(variable, &source.location, self.env);
        let for_kind = source.kind.variables.iter().filter(|(variable, _)| is_used(variable));
        let general = VARIABLES.iter().filter(|(_, key)| is_in_first_store || !STORE_KEYS.contains(key));

        let mut overrides = Vec::new();
        for &(variable, key) in for_kind.chain(general) {
            let text = match self.env.get_raw(variable) {
                // Each line of a list of nodes may end with a comment. Use the raw text, because `get` would cut off
                // everything after the first comment.
                Some(lines) if key == "peers.seeds" && lines.contains('\n') => Some(lines),
                _ => self.env.get(variable),
            };
            if let Some(text) = text {
                overrides.push(Override { variable, key, text });
            }
        }
        overrides
    }

    /// Chooses the credentials for a source: the URL's profile, or the credentials of a Kubernetes (CSI) volume. A
    /// source does not receive credentials that belong to a different store.
    fn choose_credentials(&self, source: &SourceUrl, settings: &mut Flags) {
        let volume_credentials = self.volume_setting(source, "credentials");
        if let Some(profile) = &source.location.profile {
            settings.profile = Some(profile.clone());
            settings.credentials = volume_credentials.or(Some("file".to_owned()));
            return;
        }

        // Without a profile, a source uses the credentials in the environment. The environment holds only one set of
        // credentials for each kind of store, such as S3. That set is assumed to belong to the first store of that
        // kind. Requests to any other store of that kind are anonymous.
        let first_of_kind =
            self.sources.iter().find(|other| other.kind == source.kind && other.location.profile.is_none());
        if first_of_kind.is_some_and(|first| !source.is_in_store_of(first)) {
            settings.credentials = Some("anonymous".to_owned());
        } else if volume_credentials.is_some() {
            settings.credentials = volume_credentials;
        }
    }

    /// Reads the store setting `key` of a Kubernetes volume. ossc's CSI driver passes such settings in environment
    /// variables, with one set for each kind of store.
    fn volume_setting(&self, source: &SourceUrl, key: &str) -> Option<String> {
        self.env.get(&Volume::store_variable(source.kind, key)).map(str::to_owned)
    }
}

/// Returns the flags without the store settings, which apply only to the store of the first source.
fn without_store(flags: &Flags) -> Flags {
    Flags {
        endpoint: None,
        region: None,
        signature_version: None,
        cname: false,
        path_style: false,
        addressing: None,
        credentials: None,
        credentials_file: None,
        profile: None,
        ecs_role: None,
        ..flags.clone()
    }
}

/// Whether the file's endpoint belongs to Alibaba Cloud OSS, and is not one of its S3-compatible endpoints.
fn has_endpoint_of_oss(file: &Object) -> bool {
    let endpoint = file.get("endpoint").and_then(Value::as_str).unwrap_or_default();
    endpoint.contains(".aliyuncs.com") && !endpoint.contains("s3.")
}
