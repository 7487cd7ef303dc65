//! Lists the known engines, with a row for each way to start one.
//!
//! To fetch the right files into the right cache, ossc must read a command as its engine does. So each row names the
//! files of the engine's source that it follows. The first row that matches a command wins.

use super::arguments::{Arguments, Syntax};
use super::engine::{
    ApiPort, Engine, HeaderReader, HealthRoute, Image, Names, UrlOption, ValueSyntax, WhileStarting,
};
use ossc_preload::protocol::VLLM_READY_TIMEOUT;
use ossc_spec::{MemoryUse, Weights};

/// The default values for a row of [`ENGINES`].
const DEFAULTS: Engine = Engine {
    programs: &[],
    subcommands: &[""],
    syntax: Syntax::USUAL,
    is_positional: false,
    takes_paths: true,
    model: &[],
    revision: &["--revision"],
    draft: &[],
    draft_revision: &[],
    variables: &[],
    option_variables: &[],
    queries: &[],
    offline: &[],
    other_places: &[],
    modelscope: ("", &[]),
    served_urls: &[],
    own_urls: &[],
    model_file: None,
    models_folder: None,
    alias: &[],
    companions: &[],
    has_own_client: false,
    only_downloads: false,
    first_node: &[],
    start_timeout: None,
    device: &["--device"],
    offloading: &[],
    // On a GPU with unified memory, vLLM (`utils/mem_utils.py`) and SGLang (`srt/utils/device.py`) treat `MemAvailable`
    // as the GPU's memory. So the engine may take all free host memory.
    host_memory: MemoryUse::AllFree,
    gpu_layers: None,
    // The weight files that `model.safetensors.index.json` lists.
    weights: |_, _| Weights::Indexed,
    health: None,
    header_reader: None,
    images: &[],
};
/// The health route that most servers have.
const HEALTH: HealthRoute = HealthRoute {
    path: "/health",
    while_starting: WhileStarting::Status(503),
    runs_without_model: false,
    port: ApiPort::Option { name: "--port", default: 8000 },
    absent_with: &[],
};
/// The URLs that vLLM and SGLang read through Run:ai's streamer (`SUPPORTED_SCHEMES` in their `runai_utils.py`).
const STREAMED_URLS: Names = &["s3://", "gs://", "az://"];

/// The settings of vLLM, from its `engine/arg_utils.py` and `envs.py`.
const VLLM: Engine = Engine {
    syntax: Syntax {
        switches: &[
            "--enforce-eager",
            "--async-scheduling",
            "--headless",
            "--language-model-only",
            "--skip-",
            "--fully-sharded-loras",
            "--grpc",
            "-ep",
        ],
        lists: &[
            "--served-model-name",
            "--lora-modules",
            "--lora-target-modules",
            "--logits-processors",
            "--api-key",
            "--allowed-",
            "--ignore-patterns",
        ],
        ..Syntax::USUAL
    },
    model: &["--model"],
    draft: &["--speculative-config.model", "-sc.model", "--spec-model"],
    draft_revision: &["--speculative-config.revision", "-sc.revision"],
    variables: &[("--hf-token", "HF_TOKEN"), ("--download-dir", "HF_HUB_CACHE")],
    modelscope: ("VLLM_USE_MODELSCOPE", &["1", "true"]),
    served_urls: &[""],
    own_urls: STREAMED_URLS,
    // `LoRAParserAction` in `entrypoints/openai/cli_args.py`.
    companions: &[UrlOption {
        names: &["--lora-modules"],
        syntax: ValueSyntax::Adapters { path_key: "path" },
    }],
    first_node: &["--master-addr", "--data-parallel-address", "-dpa"],
    start_timeout: Some(VLLM_READY_TIMEOUT),
    device: &["--device", "VLLM_TARGET_DEVICE"],
    offloading: &[
        "--cpu-offload-gb",
        "--offload-group-size",
        "--kv-offloading-size",
        "--enable-sleep-mode",
        "VLLM_CPU_KVCACHE_SPACE",
        "VLLM_CPU_OMP_THREADS_BIND",
    ],
    weights: |arguments, tag| {
        // By default, vLLM prefers Mistral's `consolidated*.safetensors` files if the repository has them.
        gguf(tag).unwrap_or_else(|| by_load_format(arguments, &["auto"], Weights::Consolidated))
    },
    ..DEFAULTS
};
/// vLLM's server listens after its warm-up (`entrypoints/serve/instrumentator/health.py`).
const VLLM_SERVER: Engine = Engine {
    health: Some(HealthRoute { absent_with: &["--grpc"], ..HEALTH }),
    // The server process reads the headers to find data types and layers (`parse_safetensors_file_metadata` in
    // `transformers_utils/utils.py`). Its children map the weights. They are not mistaken for the server, because they
    // change their command lines to `VLLM::EngineCore` or `VLLM::Worker`.
    header_reader: Some(HeaderReader { title: "VLLM::APIServer", extension: "safetensors" }),
    ..VLLM
};

/// The settings of SGLang, from its `srt/server_args.py` and `srt/environ.py`.
const SGLANG: Engine = Engine {
    syntax: Syntax { switches: &["--use-ray", "--skip-"], lists: &["--lora-paths"], ..Syntax::USUAL },
    model: &["--model-path", "--model"],
    draft: &["--speculative-draft-model-path", "--speculative-draft-model"],
    draft_revision: &["--speculative-draft-model-revision"],
    variables: &[("--download-dir", "HF_HUB_CACHE")],
    modelscope: ("SGLANG_USE_MODELSCOPE", &["1", "true", "yes", "y", "on"]),
    // Only these URLs are usable as a served name. In any other served name, SGLang reads the text after a colon as the
    // name of an adapter.
    served_urls: STREAMED_URLS,
    own_urls: STREAMED_URLS,
    companions: &[UrlOption {
        names: &["--lora-paths"],
        syntax: ValueSyntax::Adapters { path_key: "lora_path" },
    }],
    first_node: &["--dist-init-addr", "--nccl-init-addr"],
    offloading: &[
        "--cpu-offload-gb",
        "--offload-group-size",
        "--kt-weight-path",
        "--enable-hierarchical-cache",
        "--hicache-size",
        "--enable-paged-experts",
        "--enable-weights-cpu-backup",
        "SGLANG_USE_CPU_ENGINE",
    ],
    weights: |arguments, _| by_load_format(arguments, &["auto", "safetensors"], Weights::AllSafetensors),
    // SGLang listens before its warm-up. Its first successful health check generates a token, and so takes a second
    // (`srt/entrypoints/http_server.py`).
    health: Some(HealthRoute {
        port: ApiPort::Option { name: "--port", default: 30000 },
        absent_with: &["--smg-grpc-mode", "--grpc-mode"],
        ..HEALTH
    }),
    ..DEFAULTS
};

/// The settings of llama.cpp, from its `common/arg.cpp` and `common/common.cpp`.
pub(super) const LLAMA_CPP: Engine = Engine {
    model: &["-hf", "-hfr", "--hf-repo"],
    draft: &["-hfd", "-hfrd", "--hf-repo-draft", "--spec-draft-hf"],
    variables: &[("-hft", "HF_TOKEN"), ("--hf-token", "HF_TOKEN"), ("MODEL_ENDPOINT", "HF_ENDPOINT")],
    option_variables: &[
        ("LLAMA_ARG_HF_REPO", "--hf-repo"),
        ("LLAMA_ARG_HF_FILE", "--hf-file"),
        ("LLAMA_ARG_MODEL", "--model"),
        ("LLAMA_ARG_MODELS_DIR", "--models-dir"),
        ("LLAMA_ARG_MMPROJ", "--mmproj"),
        ("LLAMA_ARG_MMPROJ_URL", "--mmproj-url"),
        ("LLAMA_ARG_NO_MMPROJ_AUTO", "--no-mmproj-auto"),
        ("LLAMA_ARG_SPEC_DRAFT_HF_REPO", "--spec-draft-hf"),
        ("LLAMA_ARG_SPEC_DRAFT_MODEL", "--spec-draft-model"),
    ],
    model_file: Some(UrlOption { names: &["-m", "--model"], syntax: ValueSyntax::File }),
    companions: &[
        UrlOption { names: &["-mm", "--mmproj"], syntax: ValueSyntax::File },
        UrlOption { names: &["-md", "--model-draft", "--spec-draft-model"], syntax: ValueSyntax::File },
        UrlOption { names: &["--lora", "--lora-scaled"], syntax: ValueSyntax::FileList },
        UrlOption { names: &["--control-vector", "--control-vector-scaled"], syntax: ValueSyntax::FileList },
    ],
    queries: &["--usage", "--list-devices", "-cl", "--cache-list"],
    offline: &["--offline", "LLAMA_OFFLINE", "LLAMA_ARG_OFFLINE"],
    other_places: &["-m", "--model", "LLAMA_CACHE"],
    has_own_client: true,
    device: &["--device", "-dev", "LLAMA_ARG_DEVICE"],
    offloading: &[
        "-ot",
        "--override-tensor",
        "LLAMA_ARG_OVERRIDE_TENSOR",
        "-cmoe",
        "--cpu-moe",
        "LLAMA_ARG_CPU_MOE",
        "-ncmoe",
        "--n-cpu-moe",
        "LLAMA_ARG_N_CPU_MOE",
        "--n-cpu-ffn",
        "GGML_CUDA_ENABLE_UNIFIED_MEMORY",
    ],
    host_memory: MemoryUse::Copy,
    // By default, the layers that do not fit on the GPU stay on the host.
    gpu_layers: Some(&["-ngl", "--gpu-layers", "--n-gpu-layers", "LLAMA_ARG_N_GPU_LAYERS"]),
    weights: |arguments, tag| Weights::Gguf {
        tag: arguments.value("-hff").or_else(|| arguments.value("--hf-file")).or(tag).map(str::to_owned),
        // The engine loads the repository's projector (the part of a multimodal model that encodes images), unless one
        // of these options turns the projector off or names another file.
        has_projector: !["--no-mmproj", "--no-mmproj-auto", "-mm", "--mmproj", "-mmu", "--mmproj-url"]
            .iter()
            .any(|option| arguments.has(option)),
    },
    ..DEFAULTS
};
/// llama.cpp's server listens before it loads the model. If it is started without a model, it acts as a router, and
/// passes requests to child processes that each load one model.
const LLAMA_SERVER: Engine = Engine {
    alias: &["--alias", "-a", "LLAMA_ARG_ALIAS"],
    models_folder: Some(UrlOption { names: &["--models-dir"], syntax: ValueSyntax::File }),
    health: Some(HealthRoute { port: ApiPort::Any, runs_without_model: true, ..HEALTH }),
    ..LLAMA_CPP
};

/// The health route of Text Generation Inference. Its first check runs the model once (`backends/v3/src/backend.rs`).
const TGI_HEALTH: HealthRoute =
    HealthRoute { port: ApiPort::Option { name: "--port", default: 3000 }, ..HEALTH };

/// The settings of LMDeploy, from its `cli/utils.py`. `get_model` in its `utils.py` fetches all files except `*.pth`.
const LMDEPLOY: Engine = Engine {
    programs: &["lmdeploy"],
    syntax: Syntax { switches: &["--eager-mode"], lists: &["--adapters", "--api-keys"], ..Syntax::USUAL },
    is_positional: true,
    draft: &["--speculative-draft-model"],
    draft_revision: &["--revision"],
    other_places: &["--download-dir", "LMDEPLOY_USE_OPENMIND_HUB"],
    modelscope: ("LMDEPLOY_USE_MODELSCOPE", &["true"]),
    companions: &[UrlOption { names: &["--adapters"], syntax: ValueSyntax::AdapterFolders }],
    first_node: &["--dist-init-addr"],
    weights: |_, _| Weights::AllSafetensors,
    ..DEFAULTS
};

pub(super) static ENGINES: &[Engine] = &[
    Engine {
        programs: &["vllm", "vllm.entrypoints.cli.main"],
        subcommands: &["serve"],
        is_positional: true,
        images: &[Image { name: "vllm-openai", entry_point: &["vllm", "serve"] }],
        ..VLLM_SERVER
    },
    Engine {
        programs: &["vllm.entrypoints.launchers.api_server.entry", "vllm.entrypoints.openai.api_server"],
        ..VLLM_SERVER
    },
    Engine {
        programs: &["vllm", "vllm.entrypoints.cli.main"],
        // `bench serve` is not listed, because it only sends requests to a server and loads no model.
        subcommands: &[
            "run-batch",
            "preload",
            "bench latency",
            "bench throughput",
            "bench startup",
            "bench mm-processor",
        ],
        is_positional: true,
        ..VLLM
    },
    Engine { programs: &["vllm.entrypoints.openai.run_batch", "vllm.entrypoints.grpc_server"], ..VLLM },
    Engine { programs: &["sglang"], subcommands: &["serve"], is_positional: true, ..SGLANG },
    Engine { programs: &["sglang.launch_server"], ..SGLANG },
    // Dynamo downloads the repository with the crate hf-hub before it starts the engine (`lib/llm/src/hub.rs`).
    Engine {
        programs: &["dynamo.vllm"],
        variables: &[],
        other_places: &["--download-dir"],
        has_own_client: true,
        ..VLLM
    },
    Engine {
        programs: &["dynamo.sglang"],
        variables: &[],
        other_places: &["--download-dir"],
        has_own_client: true,
        health: None,
        ..SGLANG
    },
    Engine {
        programs: &["llama-server"],
        images: &[Image { name: "llama.cpp:server", entry_point: &["/app/llama-server"] }],
        ..LLAMA_SERVER
    },
    Engine {
        programs: &["llama-cli", "llama-completion", "llama-perplexity"],
        images: &[Image { name: "llama.cpp:light", entry_point: &["/app/llama-cli"] }],
        ..LLAMA_CPP
    },
    // The combined program of llama.cpp, from its `app/llama.cpp`.
    Engine { programs: &["llama"], subcommands: &["serve", "server"], ..LLAMA_SERVER },
    Engine {
        programs: &["llama"],
        subcommands: &["cli", "client", "completion", "complete", "perplexity"],
        ..LLAMA_CPP
    },
    Engine { programs: &["llama"], subcommands: &["download", "get"], only_downloads: true, ..LLAMA_CPP },
    // Text Generation Inference, from its `launcher/src/main.rs`.
    Engine {
        programs: &["text-generation-launcher", "tgi-entrypoint.sh"],
        model: &["--model-id", "MODEL_ID"],
        revision: &["--revision", "REVISION"],
        other_places: &["--huggingface-hub-cache", "--weights-cache-override", "WEIGHTS_CACHE_OVERRIDE"],
        health: Some(TGI_HEALTH),
        images: &[Image { name: "text-generation-inference", entry_point: &["/tgi-entrypoint.sh"] }],
        ..DEFAULTS
    },
    // The launcher passes its port on to the router, which serves the API.
    Engine { programs: &["text-generation-router"], health: Some(TGI_HEALTH), ..DEFAULTS },
    // The server of transformers, from its `cli/serve.py`. The model's name has the form
    // `ORG/NAME[@REVISION][:FILE.gguf]`. Without a name, the server loads the models that requests ask for.
    Engine {
        programs: &["transformers"],
        subcommands: &["serve"],
        syntax: Syntax { switches: &["--continuous-batching", "--compile"], ..Syntax::USUAL },
        is_positional: true,
        model: &["--force-model"],
        host_memory: MemoryUse::Conversion,
        weights: |_, tag| gguf(tag).unwrap_or(Weights::Indexed),
        health: Some(HealthRoute { runs_without_model: true, ..HEALTH }),
        ..DEFAULTS
    },
    // `commands/serve.py` and `llmapi/llm_args.py` of TensorRT-LLM. Its client fetches all files outside of `original`.
    Engine {
        programs: &["trtllm-serve"],
        subcommands: &["serve", "embeddings", "mm_embedding_serve", ""],
        syntax: Syntax { config_file: &["--config", "--extra-llm-api-options"], ..Syntax::USUAL },
        is_positional: true,
        revision: &["--hf-revision", "--revision"],
        draft: &["--speculative-config.speculative_model", "--speculative-config.speculative_model_dir"],
        offloading: &["--enable-sleep-mode"],
        weights: |_, _| Weights::AllSafetensors,
        health: Some(HealthRoute { absent_with: &["--grpc"], ..HEALTH }),
        ..DEFAULTS
    },
    Engine {
        subcommands: &["serve api_server"],
        health: Some(HealthRoute {
            port: ApiPort::Option { name: "--server-port", default: 23333 },
            absent_with: &["--proxy-url"],
            ..HEALTH
        }),
        ..LMDEPLOY
    },
    Engine { subcommands: &["chat"], ..LMDEPLOY },
    // NVIDIA's Triton server (`HandleServerHealth` in its `src/http_server.cc`).
    Engine {
        programs: &["tritonserver"],
        health: Some(HealthRoute {
            path: "/v2/health/ready",
            while_starting: WhileStarting::Status(400),
            port: ApiPort::Option { name: "--http-port", default: 8000 },
            ..HEALTH
        }),
        ..DEFAULTS
    },
    // `ollama serve` has no health route, but starts a child for each model. That is llama-server
    // (`llm/llama_server.go`), or in older versions this runner.
    Engine {
        programs: &["ollama"],
        subcommands: &["runner"],
        health: Some(HealthRoute {
            while_starting: WhileStarting::RunnerStatus,
            runs_without_model: true,
            port: ApiPort::Any,
            ..HEALTH
        }),
        ..DEFAULTS
    },
    // `cli/download.py` of huggingface_hub.
    Engine {
        programs: &["hf", "huggingface-cli"],
        subcommands: &["download"],
        syntax: Syntax { switches: &["--quiet"], lists: &["--include", "--exclude"], ..Syntax::USUAL },
        is_positional: true,
        takes_paths: false,
        variables: &[("--token", "HF_TOKEN")],
        other_places: &[
            "--local-dir",
            "--cache-dir",
            "--repo-type",
            "--type",
            "--force-download",
            "--dry-run",
        ],
        only_downloads: true,
        host_memory: MemoryUse::Copy,
        weights: |arguments, _| {
            // Without further arguments, the command downloads the whole repository. Any other argument may select
            // files.
            if arguments.has_only_name_and(&["--revision", "--token"]) {
                Weights::All
            } else {
                Weights::Other
            }
        },
        ..DEFAULTS
    },
];

/// The GGUF weights that a tag names, without the projector file that multimodal models have. `None` without a tag.
fn gguf(tag: Option<&str>) -> Option<Weights> {
    Some(Weights::Gguf { tag: Some(tag?.to_owned()), has_projector: false })
}

/// The weights that `--load-format` selects (`model_loader/default_loader.py` of vLLM).
///
/// Some formats, such as `auto`, mean different things in different engines. The caller lists these formats in
/// `engine_formats`, and passes the weights that they select as `engine_weights`.
fn by_load_format(arguments: &Arguments, engine_formats: Names, engine_weights: Weights) -> Weights {
    match arguments.value("--load-format").unwrap_or("auto") {
        // `Other` means that ossc cannot predict the files.
        _ if arguments.has("--ignore-patterns") => Weights::Other,
        format if engine_formats.contains(&format) => engine_weights,
        "mistral" => Weights::Consolidated,
        "hf" | "safetensors" | "fastsafetensors" | "instanttensor" | "runai_streamer" | "bitsandbytes" => {
            Weights::Indexed
        }
        _ => Weights::Other,
    }
}
