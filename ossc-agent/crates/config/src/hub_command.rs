//! Finds the model that a PROGRAM names, and the weights that it reads.
//!
//! So `ossc-agent run vllm serve ORG/NAME` needs no `--from`. Takes only what needs no guess: the known argument of a known
//! engine, with the name of a model of a hub. Otherwise it gives the reason. `merge` calls it.

mod arguments;
mod engines;
pub(super) mod script;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::path::Path;

use self::arguments::Arguments;
use self::engines::{ENGINES, Engine, Family};
use super::{Environment, hub, source_url};
use ossc_base::text::{escape_control, parse_bool};

/// The weights that a PROGRAM reads from the repository of a hub.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Weights {
    /// The program is not a known engine.
    #[default]
    Unknown,
    /// Mistral's `consolidated*.safetensors` if the repository has them, else as [`Self::Indexed`].
    Consolidated,
    /// Those in `model.safetensors.index.json`, else all safetensors files, else all `.bin` files.
    Indexed,
    /// As [`Self::Indexed`], and all other safetensors files. SGLang downloads them, unless it finds weights in the snapshot.
    AllSafetensors,
    /// One GGUF model.
    Gguf {
        /// Its quantization, or the name of its file; None = the default of llama.cpp.
        tag: Option<String>,
        /// Whether the engine loads the `mmproj` file of the repository.
        has_projector: bool,
    },
    /// Every file of the repository.
    All,
    /// Options of the engine choose them by a rule that is not known here.
    Other,
}

/// The model of a PROGRAM.
#[derive(Clone)]
pub(super) struct NamedModel {
    /// As for `--from`.
    pub(super) url: String,
    /// The words that name it, for the log.
    pub(super) argument: String,
    /// The environment of the engine, which names its cache, its hub and its token.
    pub(super) env: Environment,
}

/// Why a PROGRAM has no model to load.
#[derive(Debug, Clone, Default)]
pub(super) struct NoModel {
    pub(super) reason: String,
    /// The engine reads a model of a hub, but not from the cache.
    pub(super) is_of_hub: bool,
}

/// Programs that start the engine where it does not see this cache: in a container, on another machine, with another `HOME`.
const OTHER_CACHES: [&str; 8] =
    ["docker", "podman", "nerdctl", "crictl", "kubectl", "ssh", "sudo", "setpriv"];

/// A PROGRAM that starts a known engine.
struct Start<'a> {
    /// The programs that start it, with their arguments.
    wrappers: &'a [&'a str],
    engine: &'static Engine,
    arguments: Arguments,
}

/// The model of a hub that the PROGRAM reads from the cache, and the weights that it reads of any model.
pub(super) fn find(command: &[OsString], env: &Environment) -> (Result<NamedModel, NoModel>, Weights) {
    let words: Vec<&str> = command.iter().map(|word| word.to_str().unwrap_or_default()).collect();
    let Some(start) = Start::find(&words) else {
        // An assignment, or a whole command in quotes, may have a secret.
        let word = words.first().and_then(|word| word.split('=').next()).unwrap_or_default();
        let first = word.split(' ').next().filter(|first| !first.contains('/'));
        let program = escape_control(first.unwrap_or_else(|| file_name(word)));
        let reason = format!("{program} is not a known engine, such as `vllm serve` or llama-server");
        return (Err(NoModel { reason, is_of_hub: false }), Weights::Unknown);
    };
    (start.model(env), start.weights())
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

impl<'a> Start<'a> {
    fn find(words: &'a [&'a str]) -> Option<Self> {
        (0..words.len()).find_map(|at| {
            let (wrappers, rest) = words.split_at(at);
            let (program, rest) = rest.split_first()?;
            let engine = ENGINES.iter().find(|engine| engine.program == file_name(program))?;
            let rest =
                if engine.subcommand.is_empty() { rest } else { rest.strip_prefix(&[engine.subcommand])? };
            Some(Self { wrappers, engine, arguments: Arguments::with_config_file(rest) })
        })
    }

    /// The value that names the model, and the words around it.
    fn named(&self) -> Result<(&str, String), String> {
        let Self { engine, arguments, .. } = self;
        let option = engine.options.iter().find_map(|option| Some((*option, arguments.value(option)?)));
        let positional = arguments.positional().filter(|_| engine.is_positional);
        match (positional, option) {
            (Some(_), Some((option, _))) if arguments.is_given(option) => Err("names two models".to_owned()),
            (Some(name), _) => Ok((name, name.to_owned())),
            (None, Some((option, name))) => Ok((name, format!("{option} {name}"))),
            (None, None) => Err("names no model of a hub".to_owned()),
        }
    }

    /// Splits `ORG/NAME:QUANTIZATION` of GGUF files.
    fn split_tag<'n>(&self, named: &'n str) -> (&'n str, Option<&'n str>) {
        match named.split_once(':').filter(|(_, tag)| !tag.contains('/')) {
            Some((name, tag)) if matches!(self.engine.family, Family::Vllm | Family::Llama) => {
                (name, Some(tag))
            }
            _ => (named, None),
        }
    }

    fn model(&self, env: &Environment) -> Result<NamedModel, NoModel> {
        let Self { engine, arguments, .. } = self;
        let fail = |reason: String, is_of_hub| NoModel { reason: escape_control(&reason), is_of_hub };
        let (named, argument) =
            self.named().map_err(|reason| fail(format!("{} {reason}", engine.program), false))?;
        let (name, _) = self.split_tag(named);
        if engine.family != Family::Client && Path::new(name).exists() {
            return Err(fail(format!("{name} is a local path"), false));
        }
        if !source_url::is_repository(name) {
            return Err(fail(format!("{named} is not the name of a model of a hub"), false));
        }
        let env = self.environment(env);
        if let Some(reason) = self.other_place(&env) {
            return Err(fail(reason, true));
        }
        let is_modelscope = env.get(engine.modelscope).is_some_and(|value| match engine.family {
            // `vllm/envs.py`.
            Family::Vllm => value == "1" || value.eq_ignore_ascii_case("true"),
            _ => parse_bool(value) == Some(true),
        });
        let scheme = if is_modelscope { "ms" } else { "hf" };
        let revision = arguments.value("--revision").map(|revision| format!("@{revision}"));
        let url = format!("{scheme}://{name}{}", revision.unwrap_or_default());
        if source_url::parse(&url).is_err() {
            return Err(fail("--revision names no branch, tag or commit".to_owned(), true));
        }
        Ok(NamedModel { url, argument: format!("{} {argument}", engine.program), env })
    }

    /// The environment after env(1) has changed it, in the variables of huggingface_hub.
    fn environment(&self, env: &Environment) -> Environment {
        let mut words = self.wrappers.iter().skip_while(|word| file_name(word) != "env");
        let mut env = env.clone();
        while let Some(word) = words.next() {
            env = match (*word, word.split_once('=')) {
                ("-u" | "--unset", _) => env.without(words.next().unwrap_or(&"")),
                (_, Some(("--unset", name))) => env.without(name),
                // The home directory is that of the user then.
                ("-i" | "-" | "--ignore-environment", _) => {
                    env.get("HOME").map(|home| ("HOME", home)).into_iter().collect()
                }
                (_, Some((name, value))) => env.with(name, value),
                _ => env,
            };
        }
        // vLLM also takes `true`, for the stored token.
        let token = self.engine.family.token_options().iter().find_map(|option| self.arguments.value(option));
        if let Some(token) = token.filter(|token| !token.is_empty() && parse_bool(token).is_none()) {
            env = env.with("HF_TOKEN", token);
        }
        if self.engine.family == Family::Llama {
            // Its own names for the settings of huggingface_hub (`common/arg.cpp`, `common/common.cpp`).
            if let Some(endpoint) = env.get("MODEL_ENDPOINT").map(str::to_owned) {
                env = env.with("HF_ENDPOINT", &endpoint);
            }
            let is_set = |name| env.get(name).and_then(parse_bool) == Some(true);
            if self.arguments.has("--offline") || is_set("LLAMA_OFFLINE") || is_set("LLAMA_ARG_OFFLINE") {
                env = env.with("HF_HUB_OFFLINE", "1");
            }
        }
        env
    }

    /// Why the engine does not read the model from the cache.
    fn other_place(&self, env: &Environment) -> Option<String> {
        let Self { wrappers, engine, arguments } = self;
        if let Some(program) =
            wrappers.iter().map(|word| file_name(word)).find(|it| OTHER_CACHES.contains(it))
        {
            return Some(format!("{program} may start the engine with another cache"));
        }
        if let Some(at) = wrappers.iter().position(|word| file_name(word) == "runuser") {
            let options = Arguments::new(wrappers.get(at..).unwrap_or_default());
            let user = options.value("-u").or_else(|| options.value("--user"));
            if !hub::has_cache_of(user.unwrap_or_default(), env) {
                return Some("runuser starts the engine with the cache of another user".to_owned());
            }
        }
        if let Some(option) =
            ["--help", "-h", "--version"].into_iter().find(|option| arguments.is_given(option))
        {
            return Some(format!("{option} reads no weights"));
        }
        if arguments.value("--load-format") == Some("dummy") {
            return Some("--load-format dummy reads no weights".to_owned());
        }
        let variable =
            Some("LLAMA_CACHE").filter(|name| engine.family == Family::Llama && env.get(name).is_some());
        let setting =
            engine.other_places.iter().copied().find(|option| arguments.has(option)).or(variable)?;
        Some(format!("with {setting}, {} does not read the cache of the hub", engine.program))
    }

    fn weights(&self) -> Weights {
        let Self { engine, arguments, .. } = self;
        let tag = self.named().ok().and_then(|(named, _)| self.split_tag(named).1);
        match engine.family {
            Family::Llama => Weights::Gguf {
                tag: arguments
                    .value("--hf-file")
                    .or_else(|| arguments.value("-hff"))
                    .or(tag)
                    .map(str::to_owned),
                has_projector: !engines::OTHER_PROJECTORS.iter().any(|option| arguments.has(option)),
            },
            Family::Client if arguments.has_only(&["--revision", "--token"]) => Weights::All,
            Family::Client => Weights::Other,
            _ if tag.is_some() => Weights::Gguf { tag: tag.map(str::to_owned), has_projector: false },
            _ if arguments.has("--ignore-patterns") => Weights::Other,
            // `model_loader/default_loader.py` of vLLM.
            family => match arguments.value("--load-format").unwrap_or("auto") {
                "auto" | "safetensors" if family == Family::Sglang => Weights::AllSafetensors,
                "auto" if family != Family::Vllm => Weights::Indexed,
                "auto" | "mistral" => Weights::Consolidated,
                "hf" | "safetensors" | "fastsafetensors" | "instanttensor" | "runai_streamer"
                | "bitsandbytes" => Weights::Indexed,
                _ => Weights::Other,
            },
        }
    }
}
