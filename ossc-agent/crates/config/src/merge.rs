//! Merges flags, environment variables and the configuration file into one set of settings.
//!
//! An environment variable overrides the file, and a flag overrides both. A value that is overridden, or that belongs
//! to a disabled feature, does not need to be valid.

use std::ffi::OsString;
use std::path::Path;

use super::config_file::{keep_machine_keys, remove_placeholders, set, take, value_of};
use super::flags::VARIABLES;
use super::hub_command::{self, NoModel, Program};
use super::layer::Layer;
use super::source_url::{self, SourceUrl};
use super::{Environment, Error, Flags, RunProcess, Subcommand, Volume, lenient};
use ossc_base::Json;
use ossc_base::text::escape_control;
use ossc_origin::OSS;

/// Keys of settings that belong to one store.
const STORE_KEYS: [&str; 10] = [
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
#[derive(Default)]
pub(super) struct Merged {
    /// The settings of the load, with those for the store of the first source.
    pub(super) settings: Flags,
    /// The same for each further source, with those for its store.
    pub(super) further: Vec<Flags>,
    /// Keys of the file that match no setting.
    pub(super) unknown: Vec<String>,
    /// Total number of models. These settings describe one of them.
    pub(super) model_count: usize,
    /// The words of the PROGRAM that name the model, if no setting does.
    pub(super) named_by: Option<String>,
    pub(super) program: Program,
}

/// The sources in the configuration file.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct FileSources {
    #[serde(deserialize_with = "lenient::urls")]
    from: Vec<String>,
}

/// Merges flags, environment and file. `path` is the file's path, for error messages.
pub(super) fn merge(flags: &Flags, env: &Environment, file: Json, path: &Path) -> Result<Merged, Error> {
    let mut file = if let Json::Null = file { Json::Object(Vec::new()) } else { file };
    let mut urls = given_urls(flags, env);
    let (program, named) = hub_command::find(flags, env);
    let is_named = named.as_ref().map_or_else(|error| error.is_of_hub, |_| true);
    let is_for_hub = urls.first().map_or(is_named, |url| source_url::is_of_hub(url));
    remove_placeholders(&mut file, is_for_hub);
    if let Some(old) = take(&mut file, "ossPath").filter(|url| !lenient::is_unset(url)) {
        set(&mut file, "from", old);
    }
    if flags.subcommand.is_run() && flags.config.is_none() && is_for_hub {
        keep_machine_keys(&mut file);
    }
    let of_file = lenient::from_json::<FileSources>(&file).map(|(file, _)| file.from).unwrap_or_default();
    if is_beside_service(flags, &urls, &of_file) {
        take(&mut file, "http");
    }
    urls = urls.over(of_file.clone());
    let mut merged = Merged { program, model_count: 1, ..Merged::default() };
    let has_model_dir = flags.model_dir.is_some()
        || env.get("MODEL_DIR").is_some()
        || value_of(&mut file, "modelDir").is_some_and(|dir| !lenient::is_unset(dir));
    if urls.is_empty() && !flags.command.is_empty() {
        let named = named.map_err(|NoModel { reason, is_final, .. }| Error::NoModel {
            reason,
            advice: if is_final { "the engine reads its URL itself" } else { advice_for(&flags.command) },
        })?;
        merged.model_count = named.len();
        let model = selected(named, flags)?;
        (urls, merged.named_by, merged.program.weights) =
            (vec![model.url], Some(model.argument), model.weights);
        merged.program.local_copy = model.local_copy;
    } else if flags.subcommand.is_run()
        && urls.len() > 1
        && !has_model_dir
        && urls.iter().all(|url| source_url::is_of_hub(url))
    {
        // Each has its own folder in the cache. In a model directory they would be the sources of one model.
        merged.model_count = urls.len();
        urls = vec![selected(urls, flags)?];
    } else if let Some(model) = named.into_iter().flatten().next()
        && urls.iter().any(|url| source_url::is_same(url, &model.url))
    {
        merged.program.source_copy = model.local_copy;
    }
    // An error about a missing URL comes later.
    urls.resize(urls.len().max(1), String::new());
    let parse = |url: &String| source_url::parse(url).unwrap_or_default();
    let of_file = of_file.first().map(parse);
    // The engine's variables say which store its URL means.
    let env = if merged.program.local_copy.is_some() { &merged.program.env } else { env };
    let layers = Layers { flags, env, file, path, of_file, sources: urls.iter().map(parse).collect() };
    for (index, (url, source)) in urls.into_iter().zip(&layers.sources).enumerate() {
        let (settings, unknown) = layers.merge_for(source, index > 0)?;
        let settings =
            Flags { from: Some(url).filter(|url| !url.is_empty()).into_iter().collect(), ..settings };
        if index == 0 {
            (merged.settings, merged.unknown) = (settings, unknown);
        } else {
            merged.further.push(settings);
        }
    }

    Ok(merged)
}

/// Whether this is a download of another model than the one that the default file gives to the node's service.
///
/// Such a download must leave the status port to the service: the service cannot start without it, and its monitors
/// would see the wrong model's status.
fn is_beside_service(flags: &Flags, urls: &[String], file_urls: &[String]) -> bool {
    let is_download = match flags.subcommand {
        Subcommand::Service => false,
        Subcommand::Download => true,
        Subcommand::Run => !matches!(flags.process, RunProcess::Agent | RunProcess::ElevatedAgent),
    };
    if !is_download || flags.config.is_some() {
        return false;
    }

    match (urls.first(), file_urls.first()) {
        (Some(url), Some(file_url)) => !source_url::is_same(url, file_url),
        _ => false,
    }
}

/// The model at `flags.model_index`. An engine's `--config` file may have changed since its models were counted.
fn selected<T>(models: Vec<T>, flags: &Flags) -> Result<T, Error> {
    models.into_iter().nth(flags.model_index).ok_or(Error::NoModel {
        reason: "the command names fewer models than at its start".to_owned(),
        advice: "start it again",
    })
}

/// Advice for a PROGRAM that names no model.
fn advice_for(command: &[OsString]) -> &'static str {
    let has =
        |option: &str| command.iter().any(|word| word.to_string_lossy().split('=').next() == Some(option));
    if has("--from") {
        "write --from before the program: ossc-agent run --from URL PROGRAM"
    } else if has("--local-dir") {
        "this loads a model into a folder: ossc-agent download hf://ORG/NAME FOLDER"
    } else {
        "name one with --from hf://ORG/NAME, or with --from URL --model-dir FOLDER for a program that reads FOLDER"
    }
}

/// The URLs of the flags, else those of the environment.
pub(super) fn given_urls(flags: &Flags, env: &Environment) -> Vec<String> {
    let of_env = env.get("OSSC_FROM").or_else(|| env.get("OSS_PATH")).map(source_url::split);
    let of_flags: Vec<String> = flags.from.iter().flat_map(|text| source_url::split(text)).collect();
    of_flags.over(of_env.unwrap_or_default())
}

/// The settings as they are given, and the sources of the model.
struct Layers<'a> {
    flags: &'a Flags,
    env: &'a Environment,
    file: Json,
    path: &'a Path,
    /// The first source in the file.
    of_file: Option<SourceUrl>,
    /// At least one.
    sources: Vec<SourceUrl>,
}

impl Layers<'_> {
    /// Returns the settings for one source, and the keys of the file that match no setting.
    fn merge_for(&self, source: &SourceUrl, is_further: bool) -> Result<(Flags, Vec<String>), Error> {
        // Settings that do not name their store apply to the store of the first source.
        let is_in_first = self.sources.first().is_none_or(|first| source.is_in_store_of(first));
        let mut all = self.file.clone();
        let is_in_file = match &self.of_file {
            Some(of_file) => source.is_in_store_of(of_file),
            None => is_in_first && (*source.kind == OSS || !has_endpoint_of_oss(&all)),
        };
        if !is_in_file {
            STORE_KEYS.iter().for_each(|key| drop(take(&mut all, key)));
        }
        let is_used = |variable| !(source.kind.ignores)(variable, &source.location, self.env);
        let variables: Vec<_> = (source.kind.variables.iter().filter(|(variable, _)| is_used(variable)))
            .chain(VARIABLES.iter().filter(|(_, key)| is_in_first || !STORE_KEYS.contains(key)))
            .filter_map(|&(variable, key)| {
                // Each line of a list of nodes may have a comment, and `get` ends at the first one.
                let lines =
                    self.env.get_raw(variable).filter(|text| key == "peers.seeds" && text.contains('\n'));
                Some((variable, key, lines.or_else(|| self.env.get(variable))?))
            })
            .collect();
        for (_, key, text) in &variables {
            let value = Json::String((*text).to_owned().into());
            // Wrap the text in a list, so that a comma in a comment does not split it.
            let has_comments = *key == "peers.seeds" && text.contains('#');
            set(&mut all, key, if has_comments { Json::Array(vec![value]) } else { value });
        }

        let flags = if is_in_first { self.flags.clone() } else { without_store(self.flags) };
        for name in flags.given("") {
            take(&mut all, name.trim_start_matches("no_"));
        }
        if flags.peers.peers_listen.is_none() && !super::peers::has_key(self.flags, self.env) {
            forget_unused_peers(&mut all);
        }

        let (given, unknown) = lenient::from_json::<Flags>(&all).map_err(|problem| {
            let mut is_used =
                |key, text| take(&mut all, key).is_some_and(|value| value.as_str() == Some(text));
            let of_variable = variables
                .iter()
                .rev()
                .filter(|(_, key, text)| is_used(key, text))
                .find_map(|(name, key, text)| check_alone(name, key, text));
            let problem = problem.to_string();
            of_variable.unwrap_or_else(|| Error::Invalid { path: self.path.to_owned(), problem })
        })?;

        let region = flags.region.clone().or_else(|| source.location.region.clone());
        let mut settings = flags.over(given);
        if is_further && source.location.endpoint.is_some() {
            (settings.endpoint, settings.region) =
                (source.location.endpoint.clone(), source.location.region.clone());
        } else {
            settings.endpoint = settings.endpoint.or_else(|| source.location.endpoint.clone());
            settings.region = region.or(settings.region);
        }
        let of_volume = |key| self.env.get(&Volume::store_variable(source.kind, key)).map(str::to_owned);
        settings.endpoint = settings.endpoint.or(of_volume("endpoint"));
        settings.credentials = of_volume("credentials").or(settings.credentials);
        // The other keys in the environment are for the first store of the same kind.
        let is_of_kind = |other: &&SourceUrl| other.kind == source.kind && other.location.profile.is_none();
        if let Some(profile) = &source.location.profile {
            (settings.profile, settings.credentials) =
                (Some(profile.clone()), of_volume("credentials").or(Some("file".to_owned())));
        } else if !self.sources.iter().find(is_of_kind).is_none_or(|first| source.is_in_store_of(first)) {
            settings.credentials = Some("anonymous".to_owned());
        }
        Ok((settings, unknown))
    }
}

/// The flags without those for the store of the first source.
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

fn has_endpoint_of_oss(file: &Json) -> bool {
    let endpoint = file.get("endpoint").and_then(Json::as_str).unwrap_or_default();
    endpoint.contains(".aliyuncs.com") && !endpoint.contains("s3.")
}

/// Removes the values of `peers` if blocks are not shared. The keys stay, because one of them may be misspelled.
fn forget_unused_peers(all: &mut Json) {
    match (take(all, "peers.listen").filter(|listen| !lenient::is_unset(listen)), value_of(all, "peers")) {
        (Some(listen), _) => set(all, "peers.listen", listen),
        (None, Some(Json::Object(entries))) => entries.iter_mut().for_each(|(_, value)| *value = Json::Null),
        (None, _) => {}
    }
}

/// Checks one environment variable in isolation. Returns the error if its value is invalid for this key.
fn check_alone(variable: &'static str, key: &str, text: &str) -> Option<Error> {
    let mut alone = Json::Object(Vec::new());
    set(&mut alone, key, Json::String(text.to_owned().into()));
    let problem = lenient::from_json::<Flags>(&alone).err()?.to_string();

    let value = escape_control(text);
    let wanted = problem.strip_prefix(&format!("{key} = '{value}': ")).unwrap_or(&problem).to_owned();
    Some(Error::invalid_value(variable, value, wanted))
}
