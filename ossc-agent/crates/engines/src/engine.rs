//! Defines what ossc knows about an engine: the fields of a row in `table`.

use super::arguments::{Arguments, Syntax};
use crate::command_line::strip_command;
use ossc_spec::{MemoryUse, Weights};

pub(super) type Names = &'static [&'static str];

/// One way to start an engine.
///
/// A *setting* is an option or an environment variable. Where a field lists several settings, the first setting that is
/// set wins. An option is written with `-` in place of `_`, and `--option.KEY` is a key in the option's JSON or YAML.
pub(super) struct Engine {
    /// File names of the program, or modules after `python -m`.
    pub(super) programs: Names,
    /// The subcommands that load a model. One of them must follow the program. An empty string in the list means that
    /// the subcommand is optional.
    pub(super) subcommands: Names,
    /// How the arguments after the subcommand are parsed.
    pub(super) syntax: Syntax,
    /// Whether the model may be an argument without an option.
    pub(super) is_positional: bool,
    /// Whether the engine treats a model name as a local path if that path exists.
    pub(super) takes_paths: bool,
    /// The settings that name the model.
    pub(super) model: Names,
    /// The settings that name the model's revision.
    pub(super) revision: Names,
    /// The settings that name the draft model, a small second model for speculative decoding.
    pub(super) draft: Names,
    /// The settings that name the draft model's revision.
    pub(super) draft_revision: Names,
    /// Settings that are equivalent to an environment variable of huggingface_hub, each paired with that variable.
    pub(super) variables: &'static [(&'static str, &'static str)],
    /// Environment variables that are equivalent to an option, such as `("LLAMA_ARG_MODEL", "--model")`. If an option
    /// has several spellings (`-m`, `--model`), the pair uses the last spelling in the option's list.
    pub(super) option_variables: &'static [(&'static str, &'static str)],
    /// Further switches with which the engine only prints something, like `--help`.
    pub(super) queries: Names,
    /// Switches that keep the engine offline.
    pub(super) offline: Names,
    /// Settings with which the engine does not use the hub's usual cache, for example because they name another folder.
    pub(super) other_places: Names,
    /// The environment variable that selects ModelScope, and the values that turn it on.
    pub(super) modelscope: (&'static str, Names),
    /// The prefixes of the model URLs that the engine also accepts as `--served-model-name`, the model's name in its
    /// API. `[""]` matches every URL, and `[]` matches none.
    pub(super) served_urls: Names,
    /// The prefixes of the URLs that the engine reads itself.
    pub(super) own_urls: Names,
    /// The option that names the model's file, for an engine that reads a file and not a folder.
    pub(super) model_file: Option<UrlOption>,
    /// The option that names a folder of models, of which the engine loads whichever a request names.
    pub(super) models_folder: Option<UrlOption>,
    /// The settings that give the model of `model_file` a name in the engine's API.
    pub(super) alias: Names,
    /// The options that name additional weights: a projector (the image encoder of a multimodal model), a draft model,
    /// or adapters. If the value is a URL, ossc downloads it.
    pub(super) companions: &'static [UrlOption],
    /// Whether the engine downloads without huggingface_hub. Such an engine ignores that library's lock files, so ossc
    /// cannot make it wait by holding them.
    pub(super) has_own_client: bool,
    /// Whether the command only downloads the model, and does not run it.
    pub(super) only_downloads: bool,
    /// The options that give the address of the first of several machines.
    pub(super) first_node: Names,
    /// The variable that limits how long the engine waits for its own start, and a value that outlasts any download.
    pub(super) start_timeout: Option<(&'static str, &'static str)>,
    /// The settings that choose a device, such as `cpu`.
    pub(super) device: Names,
    /// The settings that keep weights or a cache in host memory.
    ///
    /// The list need not be complete. An unlisted setting may cause the model to be loaded into memory, and the engine to
    /// be killed for lack of memory. ossc recovers from that: the next start loads the model to the disk.
    pub(super) offloading: Names,
    /// How the engine uses host memory, unless all weights go to a discrete GPU.
    pub(super) host_memory: MemoryUse,
    /// The settings for the number of layers on the GPU. ossc assumes that the weights go to the GPU only if such a
    /// setting asks for all layers. `None` if the engine always puts all layers on the GPU.
    pub(super) gpu_layers: Option<Names>,
    /// Selects the weights that the engine reads, given its options and the `TAG` of a model name `ORG/NAME:TAG`.
    pub(super) weights: fn(&Arguments, Option<&str>) -> Weights,
    /// How to ask the engine whether it is ready. `None` if this command starts no HTTP server.
    pub(super) health: Option<HealthRoute>,
    /// Set if the process that this command starts leaves the mapping of weights to its children.
    pub(super) header_reader: Option<HeaderReader>,
    /// The container images that have this command as their entry point.
    pub(super) images: &'static [Image],
}

impl Engine {
    /// Checks whether `command` begins with one of the engine's programs, followed by one of its subcommands.
    ///
    /// If so, returns the program's name and the remaining words.
    pub(super) fn strip<'w>(&self, command: &'w [String]) -> Option<(&'static str, &'w [String])> {
        let (program, after_program) = self.programs.iter().find_map(|program| {
            let rest = strip_command(command, program)?;
            Some((*program, rest))
        })?;
        let after_subcommand =
            self.subcommands.iter().find_map(|subcommand| strip_command(after_program, subcommand))?;
        Some((program, after_subcommand))
    }

    /// Whether ossc knows where the command names its model. Of other engines, it knows only the health route.
    pub(super) fn names_model(&self) -> bool {
        self.is_positional || !self.model.is_empty()
    }
}

/// The HTTP path at which an engine tells whether it is ready.
#[derive(Debug, PartialEq, Eq)]
pub struct HealthRoute {
    /// The path, such as `/health`.
    pub path: &'static str,
    /// The answer until the engine is ready.
    pub while_starting: WhileStarting,
    /// Whether the route may also succeed before any model is loaded. If so, a success counts only after the engine has
    /// accessed weights.
    pub runs_without_model: bool,
    pub(super) port: ApiPort,
    /// Options with which the engine speaks another protocol, or chooses its ports itself.
    pub(super) absent_with: Names,
}

/// Which port serves the HTTP API.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ApiPort {
    /// Whichever port the server's own process listens on, because it opens only one.
    Any,
    /// The port that this command line option names, or `default` if the option is absent.
    Option { name: &'static str, default: u16 },
}

/// How the health route answers until the server is ready. Afterwards, it answers with status 200.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhileStarting {
    /// With this HTTP status.
    Status(u16),
    /// With HTTP status 200, as afterwards. Only the field `status` in the JSON body tells whether an Ollama runner is
    /// ready.
    RunnerStatus,
}

/// A process that reads the headers of weight files, and maps none of them.
pub(super) struct HeaderReader {
    /// The start of the title that the process may show in place of its command line.
    pub(super) title: &'static str,
    /// The extension of those files.
    pub(super) extension: &'static str,
}

/// A container image of an engine.
pub(super) struct Image {
    /// A part of the image's name.
    pub(super) name: &'static str,
    /// The words of its entry point, from its Dockerfile.
    pub(super) entry_point: Names,
}

/// An option in which the user may write a URL in place of a path.
pub(super) struct UrlOption {
    /// The spellings of the option. [`Engine::option_variables`] refers to the option by the last spelling.
    pub(super) names: Names,
    pub(super) syntax: ValueSyntax,
}

/// What follows a [`UrlOption`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueSyntax {
    /// The path of a GGUF file.
    File,
    /// Paths of GGUF files, separated by commas. Each may end in `:SCALE`.
    FileList,
    /// A word for each adapter: `NAME=FOLDER`, `FOLDER`, or a JSON object with the folder at this key.
    Adapters { path_key: &'static str },
    /// A word for each adapter: `NAME=FOLDER`, or a single `FOLDER`, which gets a fixed name.
    AdapterFolders,
}

impl ValueSyntax {
    /// Whether the option takes a word for each adapter, up to the next option.
    pub(super) fn takes_adapters(self) -> bool {
        matches!(self, Self::Adapters { .. } | Self::AdapterFolders)
    }
}

impl UrlOption {
    pub(super) fn long_name(&self) -> &'static str {
        self.names.last().copied().unwrap_or_default()
    }
}
