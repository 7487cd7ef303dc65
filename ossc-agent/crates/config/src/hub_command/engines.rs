//! The table of the engines whose arguments are known.

/// Engines that choose their files in the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    Vllm,
    Sglang,
    /// text-generation-inference.
    Tgi,
    Llama,
    /// The command of huggingface_hub.
    Client,
}

/// How an engine is started, and where it expects the name of a model.
pub(super) struct Engine {
    /// File name of the program, or the module after `python -m`.
    pub(super) program: &'static str,
    /// Word that must follow the program; empty = none.
    pub(super) subcommand: &'static str,
    pub(super) family: Family,
    /// Whether the model may be an argument without an option.
    pub(super) is_positional: bool,
    /// Options that name the model.
    pub(super) options: &'static [&'static str],
    /// Options with which it looks for the files elsewhere.
    pub(super) other_places: &'static [&'static str],
    /// Variable with which it reads from ModelScope.
    pub(super) modelscope: &'static str,
}

const VLLM: Engine = Engine {
    program: "vllm",
    subcommand: "serve",
    family: Family::Vllm,
    is_positional: true,
    options: &["--model"],
    other_places: &["--download-dir"],
    modelscope: "VLLM_USE_MODELSCOPE",
};
const SGLANG: Engine = Engine {
    program: "sglang.launch_server",
    subcommand: "",
    family: Family::Sglang,
    is_positional: false,
    options: &["--model-path", "--model"],
    modelscope: "SGLANG_USE_MODELSCOPE",
    ..VLLM
};
const LLAMA: Engine = Engine {
    program: "llama-server",
    family: Family::Llama,
    options: &["-hf", "-hfr", "--hf-repo"],
    other_places: &["-m", "--model"],
    modelscope: "",
    ..SGLANG
};
const CLIENT: Engine = Engine {
    program: "hf",
    subcommand: "download",
    family: Family::Client,
    is_positional: true,
    options: &[],
    other_places: &["--local-dir", "--cache-dir", "--repo-type", "--type", "--force-download", "--dry-run"],
    modelscope: "",
};

pub(super) static ENGINES: [Engine; 9] = [
    VLLM,
    Engine { program: "vllm.entrypoints.openai.api_server", subcommand: "", is_positional: false, ..VLLM },
    SGLANG,
    Engine { program: "sglang", subcommand: "serve", ..SGLANG },
    LLAMA,
    Engine { program: "llama-cli", ..LLAMA },
    Engine {
        program: "text-generation-launcher",
        family: Family::Tgi,
        options: &["--model-id"],
        other_places: &["--huggingface-hub-cache"],
        modelscope: "",
        ..SGLANG
    },
    CLIENT,
    Engine { program: "huggingface-cli", ..CLIENT },
];

/// Options with which llama.cpp does not load the projector of the repository (`common/arg.cpp`).
pub(super) const OTHER_PROJECTORS: [&str; 6] =
    ["--no-mmproj", "--no-mmproj-auto", "-mm", "--mmproj", "-mmu", "--mmproj-url"];

impl Family {
    /// The options that replace `HF_TOKEN`.
    pub(super) fn token_options(self) -> &'static [&'static str] {
        match self {
            Self::Client => &["--token"],
            Self::Vllm => &["--hf-token"],
            Self::Llama => &["--hf-token", "-hft"],
            Self::Sglang | Self::Tgi => &[],
        }
    }
}
