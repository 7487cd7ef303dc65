//! Finds the models that a PROGRAM names, and the weights that it reads.
//!
//! As a result, `ossc-agent run vllm serve ORG/NAME` needs no `--from`. This module never guesses: it accepts only the
//! known argument of a known engine, with the name of a hub's model or the URL of a store. Otherwise it returns the
//! reason. `merge` calls it.

mod arguments;
mod engines;
mod local_copy;
mod memory;
mod nodes;
mod preload;
mod script;
mod spec_types;
#[cfg(test)]
mod tests;
mod wrappers;

use std::path::Path;

use self::arguments::Arguments;
use self::engines::{ENGINES, Engine, LLAMA_CPP};
pub(super) use self::local_copy::LocalCopy;
use self::nodes::Nodes;
pub use self::preload::Preload;
use self::wrappers::with_home;
use super::{Environment, Flags, source_url};
use ossc_base::command_line::{self, program_name, strip_command};
use ossc_base::text::{escape_control, parse_bool};
use ossc_origin::Variables as _;
use ossc_spec::{ProgramMemory, Weights};

/// How a PROGRAM reads models of a hub.
#[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
pub(super) struct Program {
    /// Its environment, in the variables of huggingface_hub, which name its cache, its hub and its token.
    pub(super) env: Environment,
    #[serde(with = "spec_types::WeightsForm")]
    pub(super) weights: Weights,
    /// Set by [`Self::read_scripts`].
    pub(super) cache_use: CacheUse,
    /// See [`Engine::has_own_client`].
    pub(super) has_own_client: bool,
    /// Set if the model is named by the URL of a store.
    pub(super) local_copy: Option<LocalCopy>,
    /// Set if the command contains the URL of a source that the settings name. The load stays as they describe it.
    pub(super) source_copy: Option<LocalCopy>,
    /// Only the launcher starts the program, so its helpers do not receive this.
    #[serde(skip)]
    pub(super) preload: Preload,
    pub(super) nodes: Nodes,
    #[serde(with = "spec_types::ProgramMemoryForm")]
    pub(super) memory: ProgramMemory,
}

/// Whether a PROGRAM asks the hub before it reads the cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) enum CacheUse {
    #[default]
    AsksHub,
    /// It never asks the hub.
    Offline,
    /// It asks the hub only if the cache lacks the model.
    TriesCacheFirst,
}

impl Program {
    /// Searches the command and its scripts for signs that the hub's client stays offline.
    pub(super) fn read_scripts(&mut self, flags: &Flags, offline_variables: &[&str]) {
        let command = &flags.command;
        let is_run = flags.subcommand.is_run();
        let is_offline = script::sets_any(command, offline_variables)
            || (!is_run && script::sets_any(command, &[script::LOCAL_FILES_ONLY]));

        self.cache_use = if is_offline {
            CacheUse::Offline
        } else if is_run && self.weights == Weights::Unknown && script::tries_cache(command) {
            CacheUse::TriesCacheFirst
        } else {
            CacheUse::AsksHub
        };
    }
}

/// A model that a PROGRAM names.
pub(super) struct NamedModel {
    /// As for `--from`.
    pub(super) url: String,
    /// The words that name it, for the log.
    pub(super) argument: String,
    pub(super) weights: Weights,
    /// See [`Program::local_copy`].
    pub(super) local_copy: Option<LocalCopy>,
}

/// Why a PROGRAM has no model to load.
#[derive(Debug, Default)]
pub(super) struct NoModel {
    pub(super) reason: String,
    /// The engine reads a model of a hub, but not from the cache.
    pub(super) is_hub_model: bool,
    /// The engine names a model that it has to read by itself, so that no option of ossc would help.
    pub(super) is_final: bool,
}

/// A PROGRAM that starts a known engine.
struct Start<'a> {
    /// All words of the PROGRAM.
    words: &'a [String],
    /// The programs that start it, with their arguments.
    wrappers: &'a [String],
    /// Whether `ossc-agent run` starts it.
    is_run: bool,
    program: &'static str,
    engine: &'static Engine,
    arguments: Arguments,
    /// As in [`Program`].
    env: Environment,
}

/// Returns how the PROGRAM reads models of a hub, and the models that it names, the main model first.
pub(super) fn find(flags: &Flags, env: &Environment) -> (Program, Result<Vec<NamedModel>, NoModel>) {
    let words = command_line::words(&flags.command);
    let start = Start::find(&words, flags.subcommand.is_run(), env);
    let preload = Preload::of(&words, start.as_ref());
    let nodes = Nodes::of(&words, start.as_ref(), env);
    let gpus = if flags.subcommand.is_run() { ossc_sys::gpus::count_discrete() } else { 0 };
    let memory = memory::of(&words, start.as_ref(), env, gpus);

    let Some(start) = start else {
        let (wrappers, rest) = command_line::split_wrappers(&words);
        let reason = unknown_engine_reason(rest);

        // The other programs of llama.cpp have the same options, and so do scripts that pass them on.
        let has_own_client = words.iter().any(|word| LLAMA_CPP.model.contains(&word.as_str()));
        let env = with_home(rest, environment(wrappers, env));
        let program = Program { env, has_own_client, preload, nodes, memory, ..Program::default() };
        return (program, Err(NoModel { reason, ..NoModel::default() }));
    };

    let (_, weights) = start.split_tag(start.named().map_or("", |(named, _)| named));
    // The folders that an engine names elsewhere are not those of this machine and this user.
    let env = match start.foreign_wrapper() {
        Some(_) => with_home(command_line::split_wrappers(&words).1, env.clone()),
        None => start.env.clone(),
    };

    let program = Program {
        env,
        weights,
        cache_use: CacheUse::default(),
        has_own_client: start.engine.has_own_client,
        local_copy: None,
        source_copy: None,
        preload,
        nodes,
        memory,
    };
    (program, start.models())
}

/// Explains that the program of this command is not a known engine.
fn unknown_engine_reason(command: &[String]) -> String {
    // Show only the program's name, because a whole command in quotes may contain a secret.
    let word = command.first().map_or("", String::as_str);
    let name =
        word.split(' ').next().filter(|first| !first.contains('/')).unwrap_or_else(|| program_name(word));
    let name = escape_control(if name.is_empty() { "the command" } else { name });

    format!("{name} is not a known engine, such as `vllm serve` or llama-server")
}

/// The environment after each env(1) among the wrappers has changed it.
fn environment(wrappers: &[String], env: &Environment) -> Environment {
    let mut words = wrappers.iter().map(String::as_str);
    let mut env = env.clone();
    let mut is_inside_env = false;

    while let Some(word) = words.next() {
        match (word, word.split_once('=')) {
            ("-u" | "--unset", _) if is_inside_env => env = env.without(words.next().unwrap_or_default()),
            (_, Some(("--unset", name))) if is_inside_env => env = env.without(name),
            ("-C" | "--chdir", _) if is_inside_env => _ = words.next(),
            // Keep `HOME`: the program falls back to the user's home directory.
            ("-i" | "-" | "--ignore-environment", _) if is_inside_env => {
                env = env.get("HOME").map(|home| ("HOME", home)).into_iter().collect();
            }
            (_, Some((name, value))) if is_inside_env => env = env.with(name, value),
            _ => is_inside_env = program_name(word) == "env" || (is_inside_env && word.starts_with('-')),
        }
    }
    env
}

impl<'a> Start<'a> {
    /// Finds the engine behind any programs, because an unknown one, such as `uv run`, usually starts it here.
    fn find(words: &'a [String], is_run: bool, env: &Environment) -> Option<Self> {
        (0..words.len()).find_map(|at| {
            let (wrappers, rest) = words.split_at(at);
            ENGINES.iter().find_map(|engine| {
                let (program, rest) =
                    engine.programs.iter().find_map(|it| Some((*it, strip_command(rest, it)?)))?;
                let rest = engine.subcommands.iter().find_map(|it| strip_command(rest, it))?;
                let arguments = Arguments::with_config_file(rest);
                let env = wrappers::engine_environment(wrappers, env, is_run);
                Some(Self { words, wrappers, is_run, program, engine, arguments, env }.with_variables())
            })
        })
    }

    /// Translates the variables of the engine into its options, and its settings into the variables of huggingface_hub.
    fn with_variables(mut self) -> Self {
        for &(variable, option) in self.engine.option_variables {
            if let Some(value) = self.env.get(variable) {
                self.arguments.set_default(option, value);
            }
        }

        for &(name, variable) in self.engine.variables {
            // vLLM also takes `--hf-token true`, for the stored token.
            if let Some((_, value)) = self.setting(&[name])
                && !value.is_empty()
                && parse_bool(value).is_none()
            {
                self.env = self.env.clone().with(variable, value);
            }
        }

        let is_on = |name: &&str| self.arguments.has(name) || self.env.get_bool(name) == Some(true);
        if self.engine.offline.iter().any(is_on) {
            self.env = self.env.with("HF_HUB_OFFLINE", "1");
        }
        self
    }

    /// The first of these options and variables that is set, and its value.
    fn setting(&self, names: &[&'static str]) -> Option<(&'static str, &str)> {
        names
            .iter()
            .find_map(|name| Some((*name, self.arguments.value(name).or_else(|| self.env.get(name))?)))
    }

    /// The value that names the model, and the words around it.
    fn named(&self) -> Result<(&str, String), &'static str> {
        // Beside that option, a later word is one of several values of an unknown option.
        let has_option = self.engine.model.iter().any(|option| self.arguments.is_given(option));
        let positional = if self.engine.is_positional { self.arguments.positional(has_option) } else { None };
        // Where the subcommand is optional, a name without an organization may be another subcommand.
        let positional =
            positional.filter(|name| name.contains('/') || !self.engine.subcommands.contains(&""));

        match (positional, self.setting(self.engine.model)) {
            (Some(_), _) if has_option => Err("names two models"),
            (Some(name), _) => Ok((name, name.to_owned())),
            (None, Some((option, name))) => Ok((name, format!("{option} {name}"))),
            (None, None) => Err("names no model of a hub"),
        }
    }

    /// The name in `ORG/NAME[:TAG]`, and its weights. Only GGUF models have tags.
    fn split_tag<'n>(&self, named: &'n str) -> (&'n str, Weights) {
        let (name, tag) = named.split_once(':').filter(|(_, tag)| !tag.contains('/')).unzip();
        let weights = (self.engine.weights)(&self.arguments, tag);

        match name {
            Some(name) if matches!(weights, Weights::Gguf { .. }) => (name, weights),
            _ => (named, weights),
        }
    }

    fn models(&self) -> Result<Vec<NamedModel>, NoModel> {
        let Self { program, engine, .. } = self;
        let no_name = |reason| NoModel { reason: format!("{program} {reason}"), ..NoModel::default() };
        let (named, argument) = self.named().map_err(no_name)?;

        let main = match ossc_origin::parse_url(named) {
            Some((kind, _))
                if kind.hub.is_none() && named.contains("://") && !engine.served_urls.is_empty() =>
            {
                self.copied_model(named).map_err(|reason| NoModel {
                    reason,
                    is_hub_model: false,
                    is_final: self.is_run,
                })?
            }
            _ => self.model(named, &argument, engine.revision)?,
        };
        let draft = self.draft_model(named);

        Ok([main].into_iter().chain(draft).collect())
    }

    /// The draft model of speculative decoding, if it differs from the main model and can be loaded.
    fn draft_model(&self, main_name: &str) -> Option<NamedModel> {
        let (option, name) = self.setting(self.engine.draft)?;
        // A name without an organization is a method, such as vLLM's `ngram`.
        if !name.contains('/') || name == main_name {
            return None;
        }

        let mut model = self.model(name, &format!("{option} {name}"), self.engine.draft_revision).ok()?;
        // The options that name a GGUF file or a projector apply to the main model.
        if matches!(model.weights, Weights::Gguf { .. }) {
            model.weights =
                Weights::Gguf { tag: name.split(':').nth(1).map(str::to_owned), has_projector: false };
        }
        Some(model)
    }

    /// The model with this name, at the revision that one of these settings specifies.
    fn model(&self, named: &str, argument: &str, revision: &[&'static str]) -> Result<NamedModel, NoModel> {
        let Self { program, engine, .. } = self;
        let not_on_hub =
            |reason: &str| NoModel { reason: escape_control(reason), is_hub_model: false, is_final: false };
        let not_cached = |reason: &str| NoModel { is_hub_model: true, ..not_on_hub(reason) };

        let (name, weights) = self.split_tag(named);
        if engine.takes_paths && Path::new(name).exists() {
            return Err(not_on_hub(&format!("{name} is a local path")));
        }
        if !source_url::is_repository(name.split('@').next().unwrap_or(name)) {
            let reason = format!("{} is not the name of a model of a hub", source_url::shown(named));
            return Err(not_on_hub(&reason));
        }

        if let Some(reason) = self.other_place() {
            return Err(not_cached(&reason));
        }
        let is_modelscope = self.uses_modelscope();
        if is_modelscope && self.arguments.has("--download-dir") {
            return Err(not_cached("with --download-dir, the client of ModelScope does not read its cache"));
        }

        let scheme = if is_modelscope { "ms" } else { "hf" };
        let revision = self.setting(revision).map(|(_, revision)| format!("@{revision}"));
        let url = format!("{scheme}://{name}{}", revision.unwrap_or_default());
        if source_url::parse(&url).is_err() {
            return Err(not_cached("--revision names no branch, tag or commit"));
        }

        Ok(NamedModel { url, argument: format!("{program} {argument}"), weights, local_copy: None })
    }

    /// Whether the engine looks up model names on ModelScope.
    fn uses_modelscope(&self) -> bool {
        let (variable, values) = self.engine.modelscope;
        self.env.get(variable).is_some_and(|value| values.contains(&&*value.to_lowercase()))
    }

    fn has_ray_workers(&self) -> bool {
        let backends = ["--distributed-executor-backend", "--data-parallel-backend", "-dpb"];
        backends.iter().any(|it| self.arguments.value(it) == Some("ray")) || self.arguments.has("--use-ray")
    }

    /// The model at the URL of a store, or why the engine has to read that URL itself.
    fn copied_model(&self, url: &str) -> Result<NamedModel, String> {
        let Self { program, engine, arguments, .. } = self;
        let has_draft_url = self.setting(engine.draft).is_some_and(|(_, draft)| draft.contains("://"));
        let format = arguments.value("--load-format");

        if !self.is_run {
            return Err("only `ossc-agent run` takes a URL from the command".to_owned());
        }
        if self.has_ray_workers() {
            return Err("the workers of Ray may run on machines without the model's folder; each node gets one from `ossc-agent run --from URL --model-dir FOLDER ray start`".to_owned());
        }
        if format == Some("remote") || (format.is_none() && arguments.has("--model-loader-extra-config")) {
            // vLLM chooses its streamer for a URL, and its loader of folders refuses the streamer's settings.
            return Err(format!(
                "with these options, {program} reads no folder; --load-format runai_streamer does"
            ));
        }
        if has_draft_url && format.is_none_or(|format| format == "auto") {
            // The draft model uses the main model's loader.
            return Err(format!(
                "beside a folder, {program} reads no draft model from a URL unless it has --load-format runai_streamer"
            ));
        }

        // The folder of a URL is private to this user and this machine, whatever cache the engine has.
        if let Some(wrapper) = self.nonlocal_wrapper() {
            return Err(format!("{wrapper} may start the engine as another user, or on another machine"));
        }
        if let Some(reason) = self.other_place() {
            return Err(reason);
        }
        source_url::parse(url).map_err(|error| error.to_string())?;

        let argument = format!("{program} {}", source_url::shown(url));
        let local_copy = LocalCopy::new(self, url);
        let weights = (engine.weights)(arguments, None);
        Ok(NamedModel { url: url.to_owned(), argument, weights, local_copy: Some(local_copy) })
    }

    /// Why the engine does not read the model from the cache.
    fn other_place(&self) -> Option<String> {
        let Self { program, engine, arguments, .. } = self;
        if let Some(wrapper) = self.foreign_wrapper() {
            return Some(format!("{wrapper} may start the engine as another user, or with another cache"));
        }
        if let Some(option) =
            ["--help", "-h", "--version"].into_iter().find(|option| arguments.is_given(option))
        {
            return Some(format!("{option} reads no weights"));
        }
        if arguments.value("--load-format") == Some("dummy") {
            return Some("--load-format dummy reads no weights".to_owned());
        }

        let (setting, _) = self.setting(engine.other_places)?;
        Some(format!("with {setting}, {program} does not read the cache of the hub"))
    }
}
