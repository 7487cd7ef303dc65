//! Finds the model that a COMMAND names.
//!
//! So `ossc-agent -- vllm serve ORG/NAME` needs no `--from`.
//!
//! Pure but for one look whether a local folder has the name. Takes only what needs no guess: the known argument of a
//! known engine, with the full name of a model of a hub. `resolve` calls it if no other setting names a model.

use std::ffi::OsString;

use super::Environment;
use ossc_base::text::parse_bool;

/// The model of a COMMAND.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NamedModel {
    /// As for `--from`.
    pub(super) url: String,
    /// Patterns of the files that the engine needs; empty = those of every engine.
    pub(super) include: Vec<String>,
    /// The words that name it, for the log.
    pub(super) argument: String,
}

/// How an engine is started, and where it expects the name of a model.
struct Engine {
    /// File name of the program, or the module after `python -m`.
    program: &'static str,
    /// Word that must follow the program; empty = none.
    subcommand: &'static str,
    /// Whether the model may be the next word.
    is_positional: bool,
    /// Options that name the model.
    options: &'static [&'static str],
    /// Variable with which it reads from ModelScope.
    modelscope: &'static str,
}

const VLLM: Engine = Engine {
    program: "vllm",
    subcommand: "serve",
    is_positional: true,
    options: &["--model"],
    modelscope: "VLLM_USE_MODELSCOPE",
};
const SGLANG: Engine = Engine {
    program: "sglang.launch_server",
    subcommand: "",
    is_positional: false,
    options: &["--model-path", "--model"],
    modelscope: "SGLANG_USE_MODELSCOPE",
};
const LLAMA: Engine = Engine {
    program: "llama-server",
    subcommand: "",
    is_positional: false,
    options: &["-hf", "-hfr", "--hf-repo"],
    modelscope: "",
};
/// The engines whose arguments are known.
const ENGINES: [Engine; 7] = [
    VLLM,
    Engine { program: "vllm.entrypoints.openai.api_server", subcommand: "", is_positional: false, ..VLLM },
    SGLANG,
    Engine { program: "sglang", subcommand: "serve", ..SGLANG },
    LLAMA,
    Engine { program: "llama-cli", ..LLAMA },
    Engine { program: "text-generation-launcher", options: &["--model-id"], ..LLAMA },
];
/// Options with which an engine looks for the files elsewhere.
const OTHER_PLACES: [&str; 5] = ["--download-dir", "--hf-file", "-hff", "--huggingface-hub-cache", "-m"];
/// Programs that start the engine where it does not see this cache: in a container, on another machine, with another `HOME`.
const OTHER_CACHES: [&str; 8] =
    ["docker", "podman", "nerdctl", "crictl", "kubectl", "ssh", "sudo", "setpriv"];
/// Ends of the variables that name another cache or hub, for env(1).
const CACHE_VARIABLES: [&str; 3] = ["HOME", "_CACHE", "_MODELSCOPE"];

/// The model of a hub that the COMMAND reads. `exists` tells whether a local path exists, which engines prefer, and
/// `has_same_cache` whether a user has the cache of this process, for runuser(1).
pub(super) fn find(
    command: &[OsString],
    env: &Environment,
    exists: impl Fn(&str) -> bool,
    has_same_cache: impl Fn(&str) -> bool,
) -> Option<NamedModel> {
    let words: Vec<&str> = command.iter().map(|word| word.to_str().unwrap_or_default()).collect();
    let (at, engine, arguments) = (0..words.len()).find_map(|at| {
        let (program, rest) = words.get(at..)?.split_first()?;
        let program = program.rsplit('/').next().unwrap_or(program);
        let engine = ENGINES.iter().find(|engine| engine.program == program)?;
        match (engine.subcommand, rest.split_first()) {
            ("", _) => Some((at, engine, rest)),
            (subcommand, Some((next, rest))) if *next == subcommand => Some((at, engine, rest)),
            _ => None,
        }
    })?;
    let has_other_cache = |word: &&str| match word.split_once('=') {
        Some((variable, _)) => CACHE_VARIABLES.iter().any(|end| variable.ends_with(end)),
        None => OTHER_CACHES.contains(&word.rsplit('/').next().unwrap_or(word)),
    };
    let (before, _) = words.split_at(at);
    let user = before.iter().position(|word| word.rsplit('/').next() == Some("runuser")).map(|at| {
        let options = before.get(at..).unwrap_or_default();
        value_of(options, "-u").or_else(|| value_of(options, "--user")).unwrap_or_default()
    });
    if before.iter().any(has_other_cache) || user.is_some_and(|user| !has_same_cache(user)) {
        return None;
    }
    let is_llama = engine.options == LLAMA.options;
    if is_llama && (env.get("LLAMA_CACHE").is_some() || value_of(arguments, "--model").is_some())
        // Random weights.
        || value_of(arguments, "--load-format") == Some("dummy")
        || OTHER_PLACES.iter().any(|option| value_of(arguments, option).is_some())
    {
        return None;
    }
    let positional = arguments.first().filter(|word| engine.is_positional && !word.starts_with('-'));
    let option = engine.options.iter().find_map(|option| Some((*option, value_of(arguments, option)?)));
    let (argument, named) = match (positional, option) {
        (Some(name), None) => ((*name).to_owned(), *name),
        (None, Some((option, name))) => (format!("{option} {name}"), name),
        _ => return None,
    };
    // `ORG/NAME:QUANTIZATION` of GGUF files.
    let (name, quantization) = match named.split_once(':') {
        Some((name, tag)) if is_llama || engine.modelscope == VLLM.modelscope => (name, Some(tag)),
        _ => (named, None),
    };
    let parsed = ossc_origin::parse_url(&format!("hf://{name}")).and_then(|(_, location)| location.ok());
    if !name.contains('/') || parsed.is_none_or(|location| location.bucket != name) || exists(name) {
        return None;
    }
    let is_modelscope = env.get(engine.modelscope).is_some_and(|value| match parse_bool(value) {
        // vLLM accepts no other word.
        Some(true) => engine.modelscope != VLLM.modelscope || value.eq_ignore_ascii_case("true"),
        _ => false,
    });
    let scheme = if is_modelscope { "ms" } else { "hf" };
    let revision = value_of(arguments, "--revision").map(|revision| format!("@{revision}"));
    Some(NamedModel {
        url: format!("{scheme}://{name}{}", revision.unwrap_or_default()),
        include: match quantization {
            Some(tag) => vec![quantization_pattern(tag)],
            None if is_llama => vec!["*.gguf".to_owned()],
            None => Vec::new(),
        },
        argument: format!("{} {argument}", engine.program),
    })
}

/// The value of an option, written as `--option VALUE` or `--option=VALUE`. The last one counts, and engines take `_` for `-`.
fn value_of<'a>(arguments: &[&'a str], option: &str) -> Option<&'a str> {
    let name = |word: &str| word.split('=').next().unwrap_or_default().replace('_', "-");
    let at = arguments.iter().rposition(|word| name(word) == option)?;
    match arguments.get(at)?.split_once('=') {
        Some((_, value)) => Some(value),
        None => arguments.get(at + 1).copied(),
    }
}

/// One pattern for the files of a quantization (`common/download.cpp` of llama.cpp, `gguf_utils.py` of vLLM), and for those
/// that engines load beside any.
fn quantization_pattern(tag: &str) -> String {
    let models = [tag.to_owned(), tag.to_ascii_uppercase(), tag.to_ascii_lowercase()]
        .map(|tag| format!("*{tag}.gguf,*{tag}-*.gguf"));
    format!("{{{},*mmproj*.gguf,*.json}}", models.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(line: &str, env: &[(&str, &str)]) -> Option<NamedModel> {
        let words: Vec<OsString> = line.split_whitespace().map(Into::into).collect();
        find(&words, &env.iter().copied().collect(), |path| path == "local/model", |user| user == "me")
    }

    #[test]
    fn known_arguments_of_engines_name_the_model() {
        for (line, url) in [
            ("vllm serve Qwen/Qwen3-8B --port 8000", "hf://Qwen/Qwen3-8B"),
            ("/venv/bin/python /venv/bin/vllm serve a/b", "hf://a/b"),
            ("numactl -N 0 vllm serve --port 1 --model a/b --revision v1", "hf://a/b@v1"),
            ("python3 -m vllm.entrypoints.openai.api_server --model=a/b", "hf://a/b"),
            ("python -m sglang.launch_server --model-path a/b --revision=refs/pr/1", "hf://a/b@refs/pr/1"),
            ("sglang serve --model-path a/b", "hf://a/b"),
            ("env VLLM_LOGGING_LEVEL=DEBUG vllm serve a/b", "hf://a/b"),
            ("runuser -u me -- env PATH=/usr/bin vllm serve a/b", "hf://a/b"),
            ("sglang serve --model_path c/d --model_path a/b", "hf://a/b"),
            ("./llama-server -hf a/b --port 1", "hf://a/b"),
            // Draft models, adapters and tokenizers are other models, which the engine loads itself.
            ("llama-server -hf a/b:Q8_0 -hfd c/d:Q4_0 --lora x.gguf", "hf://a/b"),
            ("vllm serve a/b --tokenizer c/d --enable-lora --lora-modules sql=e/f", "hf://a/b"),
            (r#"vllm serve a/b --speculative-config {"model":"c/d"}"#, "hf://a/b"),
            ("text-generation-launcher --model-id a/b", "hf://a/b"),
        ] {
            assert_eq!(found(line, &[]).unwrap().url, url, "{line}");
        }
        let on_modelscope = found("vllm serve a/b", &[("VLLM_USE_MODELSCOPE", "True")]).unwrap();
        assert_eq!((on_modelscope.url.as_str(), on_modelscope.argument.as_str()), ("ms://a/b", "vllm a/b"));
        assert_eq!(found("vllm serve a/b", &[("VLLM_USE_MODELSCOPE", "1")]).unwrap().url, "hf://a/b");
        let quantized = found("llama-server -hf a/b:q4_k_m", &[]).unwrap();
        assert_eq!(quantized.url, "hf://a/b");
        assert!(quantized.include[0].contains(",*Q4_K_M.gguf,"), "{:?}", quantized.include);
        let quantized = found("vllm serve a/b:Q8_0 --tokenizer c/d", &[]).unwrap();
        assert_eq!((quantized.url.as_str(), quantized.include.len()), ("hf://a/b", 1));
    }

    #[test]
    fn what_needs_a_guess_is_left() {
        for line in [
            "",
            "cat a/b",
            "python serve.py --model a/b",
            "vllm bench a/b",
            "vllm serve",
            "vllm serve --port 8000 a/b",
            "vllm serve local/model",
            "vllm serve /models/a",
            "vllm serve gpt2",
            "vllm serve a/b --model c/d",
            "vllm serve a/b --download-dir /models",
            "vllm serve a/b --download_dir=/models",
            "vllm serve a/b --load-format dummy",
            "llama-server -hf a/b -m /models/b.gguf",
            "llama-server -hf a/b --model b.gguf",
            "sglang serve --model-path a/b:Q8_0",
            "docker run --gpus all image vllm serve a/b",
            "ssh gpu1 vllm serve a/b",
            "sudo -u me vllm serve a/b",
            "setpriv --reuid=1000 --reset-env vllm serve a/b",
            "runuser -u other -- vllm serve a/b",
            "runuser vllm serve a/b",
            "env HF_HOME=/data vllm serve a/b",
            "vllm serve s3://a/b",
            "vllm serve ./a/b",
            "vllm serve a/b/c",
            "sh -c 'vllm serve a/b'",
        ] {
            assert_eq!(found(line, &[]), None, "{line}");
        }
    }
}
