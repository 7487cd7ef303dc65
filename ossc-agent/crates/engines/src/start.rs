//! Finds a known inference engine in the user's command, and reads the engine's settings.
//!
//! In `env A=1 vllm serve ORG/NAME`, the engine is vLLM, its *program* is `vllm`, and its *subcommand* is `serve`.
//! `env` is a wrapper. The engine's options and environment variables decide which model it reads, and where it looks
//! for that model. ossc needs both answers to download the model for the engine.

mod wrappers;

pub(super) use self::wrappers::{environment, names_cache, with_home};
use super::arguments::Arguments;
use super::engine::Engine;
use super::table::ENGINES;
use ossc_base::text::parse_bool;
use ossc_config::{Environment, Subcommand};
use ossc_origin::Variables as _;
use ossc_spec::Weights;

/// A command that starts a known engine.
pub(super) struct Start<'a> {
    /// All words of the command.
    pub(super) words: &'a [String],
    /// The words before the engine: wrapper programs such as env(1), with their arguments.
    pub(super) wrappers: &'a [String],
    /// The command of ossc that starts the engine.
    pub(super) subcommand: Subcommand,
    /// The name by which the command calls the engine, such as `vllm`. An engine may have several such names.
    pub(super) program: &'static str,
    pub(super) engine: &'static Engine,
    pub(super) arguments: Arguments,
    /// The engine's environment. It also contains the engine's own settings for the hub, translated into the equivalent
    /// variables of huggingface_hub.
    pub(super) env: Environment,
}

impl<'a> Start<'a> {
    /// Searches for a known engine at every position of the command.
    ///
    /// The words before the engine need not be known wrappers, because an unknown program such as `uv run` usually
    /// starts the engine on this machine.
    pub(super) fn find(words: &'a [String], subcommand: Subcommand, env: &Environment) -> Option<Self> {
        for position in 0..words.len() {
            let (wrappers, command) = words.split_at(position);
            let start = ENGINES.iter().filter(|engine| engine.names_model()).find_map(|engine| {
                let (program, after_subcommand) = engine.strip(command)?;
                let arguments = Arguments::with_config_file(after_subcommand, &engine.syntax);
                let env = wrappers::engine_environment(wrappers, env, subcommand);
                Some(Self { words, wrappers, subcommand, program, engine, arguments, env }.with_variables())
            });
            if start.is_some() {
                return start;
            }
        }
        None
    }

    /// Brings equivalent settings into one form, so that later code has to look in only one place.
    fn with_variables(mut self) -> Self {
        // A variable that stands for an option, such as `LLAMA_ARG_MODEL`, becomes the default of that option.
        for &(variable, option) in self.engine.option_variables {
            if let Some(value) = self.env.get(variable) {
                self.arguments.set_default(option, value);
            }
        }

        for &(name, variable) in self.engine.variables {
            // A setting such as `--hf-token` is copied into the equivalent variable of `huggingface_hub`. Boolean
            // values are skipped: for vLLM, `--hf-token true` means "use the stored token".
            if let Some((_, value)) = self.setting(&[name])
                && !value.is_empty()
                && parse_bool(value).is_none()
            {
                self.env = self.env.clone().with(variable, value);
                // A token in the command is explicit, so it wins over the variables that would hide `HF_TOKEN`.
                if variable == "HF_TOKEN" {
                    self.env = self.env.without("HF_PROFILE").without("HF_HUB_DISABLE_IMPLICIT_TOKEN");
                }
            }
        }
        // An engine that downloads without `huggingface_hub` ignores `HF_PROFILE`.
        if self.engine.has_own_client {
            self.env = self.env.without("HF_PROFILE");
        }

        let is_on = |name: &&str| self.arguments.has(name) || self.env.get_bool(name) == Some(true);
        if self.engine.offline.iter().any(is_on) {
            self.env = self.env.with("HF_HUB_OFFLINE", "1");
        }
        self
    }

    /// The first of these options and variables that is set, and its value.
    pub(super) fn setting(&self, names: &[&'static str]) -> Option<(&'static str, &str)> {
        names.iter().find_map(|name| {
            let value = self.arguments.value(name).or_else(|| self.env.get(name))?;
            Some((*name, value))
        })
    }

    /// Returns the name of the model, and the words of the command that specify it (for the log).
    pub(super) fn named(&self) -> Result<(&str, String), &'static str> {
        // The model is named by an option such as `--model`, or by a positional word. If the option is present, only a
        // word before all options counts as a second name. A later word is more likely a value of an unknown option.
        let has_option = self.engine.model.iter().any(|option| self.arguments.is_given(option));
        let positional = if has_option { self.arguments.leading_word() } else { self.arguments.positional() };
        let positional = positional.filter(|_| self.engine.is_positional);
        // An empty string among the subcommands means that the subcommand is optional. A word without a slash may then
        // be some other subcommand, so only `ORG/NAME` counts as a model.
        let requires_subcommand = !self.engine.subcommands.contains(&"");
        let positional = positional.filter(|name| name.contains('/') || requires_subcommand);

        match (positional, self.setting(self.engine.model)) {
            (Some(_), _) if has_option => Err("names two models"),
            (Some(name), _) => Ok((name, name.to_owned())),
            (None, Some((option, name))) => Ok((name, format!("{option} {name}"))),
            (None, None) => Err("names no model of a hub"),
        }
    }

    /// Splits `ORG/NAME[:TAG]` into the name and the weights that the tag selects. Only GGUF models have tags.
    pub(super) fn split_tag<'n>(&self, named: &'n str) -> (&'n str, Weights) {
        let (name, tag) = match named.split_once(':') {
            // A colon that is followed by a slash, as in a URL, starts no tag.
            Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
            _ => (named, None),
        };
        let weights = (self.engine.weights)(&self.arguments, tag);

        let is_gguf = matches!(weights, Weights::Gguf { .. });
        if is_gguf { (name, weights) } else { (named, weights) }
    }

    /// Whether the engine looks up model names on ModelScope.
    pub(super) fn uses_modelscope(&self) -> bool {
        let (variable, enabling_values) = self.engine.modelscope;
        let Some(value) = self.env.get(variable) else { return false };
        enabling_values.contains(&value.to_lowercase().as_str())
    }

    /// The option with which the engine only prints something, if the command has one.
    pub(super) fn query(&self) -> Option<&'static str> {
        let queries = ["--help", "-h", "--version"].iter().chain(self.engine.queries);
        queries.copied().find(|option| self.arguments.is_given(option))
    }

    /// Returns the reason why the engine would read no weights at all, if there is one.
    pub(super) fn reason_to_read_no_weights(&self) -> Option<String> {
        if let Some(option) = self.query() {
            return Some(format!("{option} reads no weights"));
        }

        let is_dummy = self.arguments.value("--load-format") == Some("dummy");
        is_dummy.then(|| "--load-format dummy reads no weights".to_owned())
    }

    /// Returns the reason why the engine would look for its model in a place of its own, if there is one.
    pub(super) fn reason_for_other_place(&self) -> Option<String> {
        let (setting, _) = self.setting(self.engine.other_places)?;
        Some(format!("with {setting}, {} does not read the cache of the hub", self.program))
    }

    /// Whether the engine runs its workers through Ray, which may place them on other machines.
    pub(super) fn has_ray_workers(&self) -> bool {
        let backends = ["--distributed-executor-backend", "--data-parallel-backend", "-dpb"];
        backends.iter().any(|option| self.arguments.value(option) == Some("ray"))
            || self.arguments.has("--use-ray")
    }
}
