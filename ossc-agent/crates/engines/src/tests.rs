//! Tests of the command lines of engines.

mod settings;
mod urls;

use std::ffi::OsString;

use crate::arguments::{Arguments, Syntax};
use crate::read;
use crate::table::ENGINES;
use ossc_config::{Environment, Flags, LocalCommand, NamedModel, NoModel, Program, Subcommand, Weights};

/// A part of the line in backticks is one word.
fn parse(line: &str, env: &[(&str, &str)]) -> (Program, Result<Vec<NamedModel>, NoModel>) {
    let words = |(at, part): (usize, &str)| -> Vec<_> {
        if at % 2 == 1 { vec![part.into()] } else { part.split_whitespace().map(Into::into).collect() }
    };
    let command = line.split('`').enumerate().flat_map(words).collect();
    let flags = Flags { command, subcommand: Subcommand::Run, ..Flags::default() };
    let reading = read(&flags, &env.iter().copied().collect());
    (reading.program, reading.models)
}

fn url(line: &str, env: &[(&str, &str)]) -> String {
    let urls = |models: Vec<NamedModel>| Vec::from_iter(models.into_iter().map(|model| model.url)).join(" ");
    parse(line, env).1.map_or_else(|error| error.reason, urls)
}

#[test]
fn known_arguments_of_engines_name_the_model() {
    for (line, wanted) in [
        ("vllm serve Qwen/Qwen3-8B --port 8000", "hf://Qwen/Qwen3-8B"),
        ("vllm serve gpt2", "hf://gpt2"),
        ("vllm serve --port 8000 gpt2", "hf://gpt2"),
        ("vllm serve --tokenizer c/d --enforce_eager a/b -tp 2", "hf://a/b"),
        ("vllm serve --lora-modules c/d e/f --cudagraph-capture-sizes 1 2 --port=1 a/b", "hf://a/b"),
        ("/venv/bin/python /venv/bin/vllm serve a/b", "hf://a/b"),
        ("numactl -N 0 vllm serve --port 1 --model a/b --revision v1", "hf://a/b@v1"),
        ("python3 -m vllm.entrypoints.openai.api_server --model=a/b", "hf://a/b"),
        ("python -m sglang.launch_server --model-path a/b --revision=refs/pr/1", "hf://a/b@refs/pr/1"),
        ("sglang serve --model_path c/d --model_path a/b", "hf://a/b"),
        ("env CUDA_HOME=/cuda TRITON_CACHE=/t vllm serve a/b", "hf://a/b"),
        ("env VLLM_USE_MODELSCOPE=1 vllm serve a/b", "ms://a/b"),
        ("env VLLM_USE_MODELSCOPE=True vllm serve a/b", "ms://a/b"),
        ("env VLLM_USE_MODELSCOPE=yes vllm serve a/b", "hf://a/b"),
        ("uvx vllm@latest serve a/b", "hf://a/b"),
        ("conda run -n ray vllm serve a/b", "hf://a/b"),
        ("/bin/sh -c `vllm serve a/b --port 1`", "hf://a/b"),
        (
            "tini -- bash -c `\n VLLM_USE_MODELSCOPE=1 exec vllm serve \\\n 'a/b' --revision \"v1\"\n`",
            "ms://a/b@v1",
        ),
        (r#"sh -c `vllm serve a/b -sc '{"model": "c/d"}'`"#, "hf://a/b hf://c/d"),
        ("env VLLM_USE_MODELSCOPE=1 numactl -i all vllm serve a/b", "ms://a/b"),
        ("apptainer exec --cleanenv a.sif vllm serve a/b", "hf://a/b"),
        ("./llama-server -hf a/b --port 1", "hf://a/b"),
        // The engine itself loads adapters and tokenizers.
        ("vllm serve a/b --tokenizer c/d --enable-lora --lora-modules sql=e/f", "hf://a/b"),
        ("text-generation-launcher --model-id a/b", "hf://a/b"),
        ("env MODEL_ID=a/b REVISION=v1 text-generation-launcher --port 80", "hf://a/b@v1"),
        ("env MODEL_ID=c/d /tgi-entrypoint.sh --model-id a/b", "hf://a/b"),
        ("vllm run-batch -i in.jsonl -o out.jsonl --model a/b", "hf://a/b"),
        ("vllm bench latency --model a/b", "hf://a/b"),
        ("vllm bench throughput --model a/b --input-len 32", "hf://a/b"),
        ("vllm bench startup --model a/b", "hf://a/b"),
        ("vllm preload --model a/b --tensor-parallel-size 4", "hf://a/b"),
        ("python -m vllm.entrypoints.cli.main serve a/b", "hf://a/b"),
        ("python -m vllm.entrypoints.openai.run_batch --model a/b", "hf://a/b"),
        ("python -m vllm.entrypoints.launchers.api_server.entry --model a/b", "hf://a/b"),
        ("python -m vllm.entrypoints.grpc_server --model a/b", "hf://a/b"),
        ("vllm bench mm-processor --model a/b", "hf://a/b"),
        ("vllm serve -ep a/b", "hf://a/b"),
        ("vllm serve --skip-mm-profiling a/b", "hf://a/b"),
        ("python -m dynamo.vllm --model a/b", "hf://a/b"),
        ("python -m dynamo.sglang --model-path a/b", "hf://a/b"),
        ("llama-completion -hf a/b", "hf://a/b"),
        ("llama perplexity -hf a/b", "hf://a/b"),
        ("llama download -hf a/b", "hf://a/b"),
        ("transformers serve --compile a/b", "hf://a/b"),
        ("transformers serve --force-model a/b", "hf://a/b"),
        ("trtllm-serve embeddings a/b", "hf://a/b"),
        ("trtllm-serve mm_embedding_serve a/b", "hf://a/b"),
        ("lmdeploy chat a/b", "hf://a/b"),
        ("vllm serve a/b --download_dir=/models", "hf://a/b"),
        ("sglang serve a/b --tp 2", "hf://a/b"),
        ("sglang serve --model-path a/b --lora-paths c d", "hf://a/b"),
        ("transformers serve --continuous-batching a/b@v1", "hf://a/b@v1"),
        ("trtllm-serve a/b --hf_revision v1", "hf://a/b@v1"),
        ("trtllm-serve serve --port 1 a/b", "hf://a/b"),
        ("lmdeploy serve api_server a/b --revision v1", "hf://a/b@v1"),
        ("env LMDEPLOY_USE_MODELSCOPE=True lmdeploy serve api_server a/b", "ms://a/b"),
        ("env LMDEPLOY_USE_MODELSCOPE=1 lmdeploy serve api_server a/b", "hf://a/b"),
        ("hf download a/b --revision v1", "hf://a/b@v1"),
    ] {
        assert_eq!(url(line, &[]), wanted, "{line}");
    }
    let on_modelscope = [("VLLM_USE_MODELSCOPE", "1")];
    assert_eq!(url("vllm serve a/b", &on_modelscope), "ms://a/b");
    for options in ["-u VLLM_USE_MODELSCOPE", "--unset=VLLM_USE_MODELSCOPE", "-i"] {
        assert_eq!(url(&format!("env {options} vllm serve a/b"), &on_modelscope), "hf://a/b");
    }
}

#[test]
fn a_draft_model_follows_the_main_one() {
    for (line, wanted) in [
        (
            r#"vllm serve a/b --revision v1 --speculative-config {"model":"c/d","n":5}"#,
            "hf://a/b@v1 hf://c/d",
        ),
        (r#"vllm serve a/b -sc={"model":"c/d","revision":"v2"}"#, "hf://a/b hf://c/d@v2"),
        ("vllm serve --speculative_config.model c/d a/b", "hf://a/b hf://c/d"),
        ("env VLLM_USE_MODELSCOPE=1 vllm serve a/b --spec-model c/d", "ms://a/b ms://c/d"),
        (r#"vllm serve a/b --speculative-config {"model":"ngram"}"#, "hf://a/b"),
        ("vllm serve a/b --spec-model a/b", "hf://a/b"),
        ("vllm serve a/b --spec-model /models/c", "hf://a/b"),
        (
            "sglang serve --model a/b --speculative-draft-model-path c/d --speculative-draft-model-revision v2",
            "hf://a/b hf://c/d@v2",
        ),
        (
            "lmdeploy serve api_server a/b --speculative-draft-model c/d --revision v1",
            "hf://a/b@v1 hf://c/d@v1",
        ),
        ("llama-server -hf a/b:Q8_0 -hfd c/d:Q4_0 --lora x.gguf", "hf://a/b hf://c/d"),
    ] {
        assert_eq!(url(line, &[]), wanted, "{line}");
    }
    let models = parse("llama-server -hf a/b -hff m.gguf -hfd c/d:Q4_0", &[]).1.unwrap();
    let gguf = |tag: &str, has_projector| Weights::Gguf { tag: Some(tag.to_owned()), has_projector };
    assert_eq!([&models[0].weights, &models[1].weights], [&gguf("m.gguf", true), &gguf("Q4_0", false)]);
}

#[test]
fn each_model_of_run_has_its_own_configuration() {
    let resolve = |from: &str, line: &str, model_index, model_dir: &str| {
        let (from, command) = (vec![from.to_owned()], line.split(' ').map(Into::into).collect());
        let flags = Flags { from, command, model_index, subcommand: Subcommand::Run, ..Flags::default() };
        crate::resolve(&flags, &[("HOME", "/h"), ("MODEL_DIR", model_dir)].into_iter().collect())
    };
    for (from, line) in [("hf://a/b hf://c/d", "python x.py"), ("", "vllm serve a/b --spec-model c/d")] {
        for (index, folder) in ["models--a--b", "models--c--d"].into_iter().enumerate() {
            let config = resolve(from, line, index, "").unwrap();
            assert_eq!((config.run.model_count, config.sources.len()), (2, 1));
            assert!(config.load.hub_cache.unwrap().folder.ends_with(folder));
        }
        assert!(resolve(from, line, 2, "").unwrap_err().is_no_model());
    }
    let merged = resolve("hf://a/b hf://c/d", "python x.py", 0, "/m").unwrap();
    assert_eq!((merged.run.model_count, merged.sources.len()), (1, 2));
    assert_eq!(resolve("hf://a/b", "vllm serve a/b --spec-model c/d", 0, "").unwrap().run.model_count, 1);
}

#[test]
fn the_config_file_of_an_engine_has_arguments() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let with = |text: &str, rest: &str| {
        std::fs::write(&file, text).unwrap();
        url(&format!("vllm serve {rest} --config {}", file.path().display()), &[])
    };
    let text = "port: 1\nmodel: \"a/b\"  # ours\r\nrevision: v1\ndownload_dir: null\nspeculative-config:\n  model: c/d\n";
    assert_eq!(with(text, ""), "hf://a/b@v1 hf://c/d");
    assert_eq!(with(text, "e/f --revision v2"), "hf://e/f@v2 hf://c/d");
    for text in [
        "{model: a/b, revision: 123}",
        "  model: a/b\n  revision: '123'",
        "\u{feff}---\n\"model\":\n  a/b\nrevision: >-\n  123\n",
        "served-model-name: &name a/b\nmodel: *name\nrevision: 123\ndownload-dir: false",
    ] {
        assert_eq!(with(text, ""), "hf://a/b@123", "{text}");
    }
    assert!(with("model: [a/b", "").contains("is not valid YAML"));
    assert!(with("revision: v1\nrevision: v2", "a/b").contains("duplicated key"));
    assert!(with("load_format: dummy", "a/b").contains("--load-format"));
    assert_eq!(url("vllm serve a/b --config /dev/zero", &[]), "hf://a/b");
}

#[test]
fn the_config_file_of_tensorrt_llm_names_its_draft_model() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (option, key) in
        [("--config", "speculative_model"), ("--extra_llm_api_options", "speculative_model_dir")]
    {
        std::fs::write(&file, format!("speculative_config:\n  max_draft_len: 3\n  {key}: c/d\n")).unwrap();
        assert_eq!(
            url(&format!("trtllm-serve a/b {option} {}", file.path().display()), &[]),
            "hf://a/b hf://c/d"
        );
    }
}

#[test]
fn no_row_hides_another() {
    for engine in ENGINES {
        for (program, subcommand) in
            engine.programs.iter().flat_map(|program| engine.subcommands.iter().map(move |it| (program, it)))
        {
            let words: Vec<_> =
                format!("{program} {subcommand}").split_whitespace().map(str::to_owned).collect();
            let first_match = ENGINES.iter().find(|row| row.strip(&words).is_some()).unwrap();
            assert!(std::ptr::eq(first_match, engine), "{words:?}");
        }
    }
}

#[test]
fn vllm_waits_for_its_engines_unless_the_user_has_set_a_limit() {
    let count = |line, variable| parse(line, &[(variable, "5")]).0.variables.len();
    for line in ["vllm serve /m", "vllm serve /m --api-server-count 2", "vllm serve /m -dp 2"] {
        assert_eq!(count(line, "A"), 1, "{line}");
    }
    assert_eq!(count("vllm serve /m --data-parallel-size 2", "VLLM_ENGINE_READY_TIMEOUT_S"), 0);
    assert_eq!(count("sglang serve /m -dp 2", "A"), 0);
}

#[test]
fn lists_switches_and_nested_keys_of_the_config_file_are_options() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "served_model_name:\n- qwen\n- other\nheadless: true\nuse-ray: false\nenforce-eager: no\n\
                speculative-config:\n  model: c/d\n  num_speculative_tokens: 5\n";
    std::fs::write(&file, text).unwrap();

    let arguments =
        Arguments::with_config_file(&[format!("--config={}", file.path().display())], &Syntax::USUAL);
    assert_eq!(arguments.value("--served-model-name"), Some("qwen"));
    assert_eq!(arguments.value("--speculative-config.model"), Some("c/d"));
    assert!(arguments.has("--headless") && !arguments.has("--use-ray") && !arguments.has("--enforce-eager"));
}

#[test]
fn a_command_without_a_model_has_a_reason() {
    for (line, reason, is_hub_model) in [
        ("/bin/cat a/b", "cat is not a known engine", false),
        ("python serve.py --model a/b", "python is not a known engine", false),
        ("vllm bench a/b", "vllm is not a known engine", false),
        ("timeout 30 python serve.py", "python is not a known engine", false),
        ("sh -c `vllm serve $MODEL`", "sh is not a known engine", false),
        ("sh -c `HF_HOME=~/h vllm serve a/b`", "sh is not a known engine", false),
        ("sh -c `cd /models && vllm serve a/b`", "sh is not a known engine", false),
        ("sh -c `. ./settings\nvllm serve a/b`", "sh is not a known engine", false),
        ("sh -c `vllm serve 'a/b`", "sh is not a known engine", false),
        ("bash -lc `vllm serve a/b`", "bash is not a known engine", false),
        ("vllm serve", "vllm names no model", false),
        ("vllm serve --unknown a/b", "vllm names no model", false),
        ("vllm serve --unknown x a/b c/d", "vllm names no model", false),
        ("vllm serve a/b --model c/d", "two models", false),
        // Tests run in the folder of their crate.
        ("vllm serve src/tests", "src/tests is a local path", false),
        ("vllm serve /models/a", "not the name", false),
        ("llama-server -hf s3://abc/b", "not the name", false),
        ("vllm serve hf://a/b", "write ORG/NAME", false),
        ("vllm serve s3://a/b", "3 to 255", false),
        ("vllm serve s3://abc/b --distributed-executor-backend ray", "workers of Ray", false),
        ("vllm serve s3://abc/b --model-loader-extra-config {}", "reads no folder", false),
        ("sglang serve s3://abc/b --load-format remote", "reads no folder", false),
        ("vllm serve s3://abc/b --load-format dummy", "reads no weights", false),
        ("vllm serve s3://abc/b --spec-model s3://abc/d", "no draft model", false),
        ("srun vllm serve s3://abc/b", "srun may start", false),
        ("vllm serve ./a/b", "not the name", false),
        ("vllm serve a/b/c", "not the name", false),
        ("sglang serve --model-path a/b:Q8_0", "not the name", false),
        ("env VLLM_USE_MODELSCOPE=1 vllm serve a/b --download-dir /d", "with --download-dir", true),
        ("lmdeploy serve api_server a/b --download-dir /d", "with --download-dir", true),
        ("vllm bench serve --model a/b", "vllm is not a known engine", false),
        ("trtllm-serve disaggregated -c d.yaml", "trtllm-serve names no model", false),
        ("transformers serve", "transformers names no model", false),
        ("text-generation-launcher", "names no model", false),
        ("vllm serve a/b --load-format dummy", "reads no weights", true),
        ("hf download a/b --help", "--help reads no weights", true),
        ("llama-server -hf a/b --list-devices", "--list-devices reads no weights", true),
        ("env WEIGHTS_CACHE_OVERRIDE=/w text-generation-launcher --model-id a/b", "WEIGHTS_CACHE", true),
        ("tritonserver --model-repository a/b", "tritonserver is not a known engine", false),
        ("llama-server -hf a/b -h", "-h reads no weights", true),
        ("vllm serve a/b --revision a..b", "--revision", true),
        ("llama-server -hf a/b -m /models/b.gguf", "with -m", true),
        ("llama-server -m oss://abc/m.gguf --model m.gguf", "names no model", false),
        ("llama-server -m oss://abc/m.gguf --help", "reads no weights", false),
        ("ssh host llama-server -m oss://abc/m.gguf", "ssh may start", false),
        ("apptainer exec --containall a.sif vllm serve a/b", "container does not see", true),
        ("env LLAMA_CACHE=/c llama-server -hf a/b", "with LLAMA_CACHE", true),
        ("hf download a/b --local-dir b", "with --local-dir", true),
        ("docker run --gpus all image vllm serve a/b", "docker may start", true),
        ("sudo -u me vllm serve a/b", "sudo may start", true),
        ("runuser -u nobody -- vllm serve a/b", "another user", true),
        ("env HF_HOME=/h gosu nobody vllm serve s3://abc/b", "gosu may start", false),
        ("su-exec nobody sh -c `vllm serve a/b`", "su-exec may start", true),
        ("setpriv --reuid 1 vllm serve a/b", "setpriv may start", true),
        ("srun -N 1 vllm serve a/b", "srun may start", true),
        ("ray job submit -- vllm serve a/b", "ray job submit may start", true),
        ("systemd-run --user vllm serve a/b", "systemd-run may start", true),
    ] {
        let found = parse(line, &[]).1.err().unwrap_or_default();
        assert!(found.reason.contains(reason) && found.is_hub_model == is_hub_model, "{line}: {found:?}");
    }
}

#[test]
fn a_model_is_loaded_for_an_isolated_container_that_may_see_the_cache() {
    for call in [
        "apptainer exec --containall -B /home/u/.cache",
        "apptainer exec --no-home --mount type=bind,src=/home/u/.cache,dst=/root/.cache",
        "apptainer exec --home /home/u",
        "env APPTAINER_BINDPATH=/home/u apptainer exec --contain",
        "env HF_HOME=/scratch apptainer exec --no-home",
        "env HF_HOME=/scratch apptainer exec --cleanenv --env HF_HOME=/scratch",
        "env HF_HOME=/scratch apptainer exec --pid",
    ] {
        let (_, models) = parse(&format!("{call} a.sif vllm serve a/b"), &[]);
        assert!(models.is_ok(), "{call}: {:?}", models.err());
    }
}

#[test]
fn a_model_is_loaded_for_another_user_who_has_a_cache() {
    for subcommand in [Subcommand::Service, Subcommand::Run] {
        for (line, has_model) in [
            ("runuser -u nobody -- env HF_HOME=/h vllm serve a/b", true),
            ("env HF_HOME=/h gosu nobody vllm serve a/b", true),
            ("gosu root vllm serve a/b", true),
            ("runuser -u nobody -- vllm serve a/b", false),
            ("runuser vllm serve a/b", false),
            ("gosu nobody vllm serve a/b", false),
        ] {
            let command = line.split(' ').map(Into::into).collect();
            let flags = Flags { command, subcommand, ..Flags::default() };

            let models = read(&flags, &[("HOME", "/home/u")].into()).models;
            assert_eq!(models.is_ok(), has_model, "{subcommand:?}: {line}");
        }
    }

    let (program, _) = parse("gosu root vllm serve a/b", &[("HOME", "/home/u")]);
    assert_eq!(program.env.get("HOME"), Some("/root"));
}

#[test]
fn a_service_loads_the_model_of_a_job() {
    for wrapper in ["srun -N 1", "ray job submit --", "systemd-run --scope"] {
        let command = format!("{wrapper} vllm serve a/b").split(' ').map(Into::into).collect();
        let flags = Flags { command, ..Flags::default() };

        let models = read(&flags, &[("HOME", "/root")].into()).models;
        assert!(models.is_ok(), "{wrapper}");
    }
}

#[test]
fn the_command_names_the_cache() {
    for (line, cache) in [
        ("env HF_HUB_CACHE=/c python serve.py", Some("/c")),
        ("env -C /tmp A=1 nice env HF_HUB_CACHE=/c vllm serve a/b", Some("/c")),
        ("sh -c `HF_HUB_CACHE=/c python serve.py`", Some("/c")),
        ("env HF_HUB_CACHE=/c vllm serve a/b --download-dir /d", Some("/d")),
        ("sglang serve a/b --download_dir=/d", Some("/d")),
        ("docker run image vllm serve a/b --download-dir /d", None),
        ("python serve.py HF_HUB_CACHE=/c", None),
        ("docker run image env HF_HUB_CACHE=/c vllm serve a/b", None),
    ] {
        assert_eq!(parse(line, &[]).0.env.get("HF_HUB_CACHE"), cache, "{line}");
    }
}

#[test]
fn options_choose_the_weights() {
    let gguf =
        |tag: Option<&str>, has_projector| Weights::Gguf { tag: tag.map(str::to_owned), has_projector };
    for (line, wanted) in [
        ("python serve.py", Weights::Unknown),
        ("vllm serve a/b", Weights::Consolidated),
        ("vllm serve a/b --load_format hf", Weights::Indexed),
        ("vllm serve a/b --load-format pt", Weights::Other),
        ("vllm serve a/b --ignore-patterns x", Weights::Other),
        ("vllm serve a/b:Q8_0", gguf(Some("Q8_0"), false)),
        ("sglang serve --model-path a/b", Weights::AllSafetensors),
        ("text-generation-launcher --model-id a/b", Weights::Indexed),
        ("llama-server -hf a/b", gguf(None, true)),
        ("llama-server -hf a/b:q8_0 --no-mmproj", gguf(Some("q8_0"), false)),
        ("env LLAMA_ARG_MMPROJ_URL=https://h/p.gguf llama-server -hf a/b", gguf(None, false)),
        ("env LLAMA_ARG_NO_MMPROJ_AUTO=1 llama-server -hf a/b", gguf(None, false)),
        ("llama-cli -hf a/b -hff x/m.gguf", gguf(Some("x/m.gguf"), true)),
        ("transformers serve a/b", Weights::Indexed),
        ("transformers serve a/b@v1:m.gguf", gguf(Some("m.gguf"), false)),
        ("trtllm-serve a/b", Weights::AllSafetensors),
        ("hf download --quiet a/b", Weights::All),
        ("hf download a/b config.json", Weights::Other),
        ("hf download a/b --include *.json", Weights::Other),
    ] {
        assert_eq!(parse(line, &[]).0.weights, wanted, "{line}");
    }
}

/// The command of a model that is in `folder`. A URL of a GGUF file is taken for one file of its folder.
fn with_path(model: NamedModel, folder: &str) -> Vec<OsString> {
    let source =
        if model.url.ends_with(".gguf") { model.url.rsplit_once('/').unwrap().0 } else { &model.url };
    let sources = vec![source.to_owned()];
    LocalCommand { copy: model.local_copy.unwrap(), sources, folder: folder.into() }.words().unwrap().unwrap()
}

#[test]
fn a_folder_replaces_the_url_of_a_store_and_clients_keep_their_name() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("engine.yaml");
    std::fs::write(&file, "model: s3://abc/m\n").unwrap();
    let with_file = format!("vllm serve --config {}", file.display());
    for (line, wanted) in [
        ("vllm serve s3://abc/m -tp 2", "vllm serve /d -tp 2 --served-model-name=s3://abc/m"),
        (
            "vllm serve --model=gs://abc/m/ --tokenizer gs://abc/m/ --served_model_name x gs://abc/m/",
            "vllm serve --model=/d --tokenizer /d --served_model_name x gs://abc/m/",
        ),
        (
            "sh -c `A=s3://abc/m exec vllm serve 's3://abc/m'`",
            "env A=s3://abc/m vllm serve /d --served-model-name=s3://abc/m",
        ),
        (
            "apptainer exec a.sif vllm serve https://abc.s3.amazonaws.com/m?X-Amz-Signature=1",
            "apptainer exec --bind=/d a.sif vllm serve /d --served-model-name=https://abc.s3.amazonaws.com/m",
        ),
        (
            "sglang serve --model-path s3://abc/m",
            "sglang serve --model-path /d --served-model-name=s3://abc/m",
        ),
        ("sglang serve oss://abc/m", "sglang serve /d"),
        ("vllm serve s3://abc/m.gguf", "vllm serve /d/m.gguf --served-model-name=s3://abc/m.gguf"),
        ("lmdeploy chat s3://abc/m --download-dir /x", "lmdeploy chat /d --download-dir /x"),
        ("transformers serve s3://abc/m", "transformers serve /d"),
        ("trtllm-serve oss://abc/m", "trtllm-serve /d"),
        (
            "env MODEL_ID=s3://abc/m text-generation-launcher",
            "env MODEL_ID=s3://abc/m text-generation-launcher --model-id=/d",
        ),
        (
            "llama-server -m oss://abc/x/m.gguf -c 9",
            "llama-server -m /d/m.gguf -c 9 --alias oss://abc/x/m.gguf",
        ),
        (
            "llama serve --model oss://abc/m.gguf -a oss://abc/m.gguf",
            "llama serve --model /d/m.gguf -a oss://abc/m.gguf",
        ),
        ("llama-cli --model a.gguf -m s3://abc/m.gguf", "llama-cli --model a.gguf -m /d/m.gguf"),
        (
            "env LLAMA_ARG_MODEL=s3://abc/m.gguf LLAMA_ARG_ALIAS=m llama-server",
            "env LLAMA_ARG_MODEL=s3://abc/m.gguf LLAMA_ARG_ALIAS=m llama-server --model /d/m.gguf",
        ),
        (&with_file, &format!("{with_file} --model=/d --served-model-name=s3://abc/m")),
    ] {
        let command = with_path(parse(line, &[]).1.unwrap().remove(0), "/d");
        assert_eq!(command.join(" ".as_ref()), wanted, "{line}");
    }
}

#[test]
fn a_path_replaces_the_url_of_each_companion() {
    for (line, wanted) in [
        (
            "llama-server -hf a/b -mm s3://abc/p.gguf -md s3://abc/d-00001-of-00002.gguf",
            "llama-server -hf a/b -mm /0/p.gguf -md /1/d-00001-of-00002.gguf",
        ),
        (
            "llama-cli --lora s3://abc/a.gguf,b.gguf --lora-scaled s3://abc/a.gguf:0.5,s3://abc/c.gguf:-1",
            "llama-cli --lora /0/a.gguf,b.gguf --lora-scaled /1/a.gguf:0.5,/2/c.gguf:-1",
        ),
        (
            "env LLAMA_ARG_MMPROJ=s3://abc/p.gguf llama-server",
            "env LLAMA_ARG_MMPROJ=s3://abc/p.gguf llama-server --mmproj /0/p.gguf",
        ),
        (
            "vllm serve s3://abc/m --lora-modules a=s3://abc/a b=org/b c=oss://abc/c=1 --tokenizer s3://abc/t",
            "vllm serve s3://abc/m --lora-modules a=/0 b=org/b c=/1 --tokenizer s3://abc/t",
        ),
        ("vllm serve --lora_modules=a=s3://abc/a s3://abc/m", "vllm serve --lora_modules=a=/0 s3://abc/m"),
        (
            r#"vllm serve /m --lora-modules {"name":"s3://abc/a","path":"s3://abc/a"}"#,
            r#"vllm serve /m --lora-modules {"name":"s3://abc/a","path":"/0"}"#,
        ),
        (
            r#"sglang serve a/b --lora-paths s3://abc/a {"lora_name":"b","lora_path":"gs://abc/b"}"#,
            r#"sglang serve a/b --lora-paths s3://abc/a=/0 {"lora_name":"b","lora_path":"/1"}"#,
        ),
        ("lmdeploy chat a/b --adapters s3://abc/a", "lmdeploy chat a/b --adapters /0"),
        ("lmdeploy chat a/b --adapters a=s3://abc/a b=s3://abc/b", "lmdeploy chat a/b --adapters a=/0 b=/1"),
        (
            "srun vllm serve a/b --lora-modules a=s3://abc/a",
            "srun vllm serve a/b --lora-modules a=s3://abc/a",
        ),
    ] {
        let command = line.split(' ').map(Into::into).collect();
        let mut flags = Flags { command, subcommand: Subcommand::Run, ..Flags::default() };

        // The launcher replaces them one by one, from the last to the first.
        let count = read(&flags, &Environment::default()).companions.len();
        for index in (0..count).rev() {
            let companion = read(&flags, &Environment::default()).companions.remove(index);
            flags.command = with_path(companion, &format!("/{index}"));
        }
        assert_eq!(flags.command.join(" ".as_ref()), wanted, "{line}");
    }
}

#[test]
fn the_settings_of_the_main_model_do_not_apply_to_a_companion() {
    let command =
        "vllm serve /m --lora-modules a=oss://abc/a b=s3://abc/b".split(' ').map(Into::into).collect();
    let flags = Flags {
        command,
        subcommand: Subcommand::Run,
        from: vec!["oss://abc/m".to_owned()],
        endpoint: Some("http://127.0.0.1:9".to_owned()),
        model_dir: Some("/m".into()),
        include: vec!["model*".to_owned()],
        in_memory: true,
        ..Flags::default()
    };
    let version = r#"{"model_dir": "/m", "version": "1", "is_offline": false, "other_copies": []}"#;
    let env = [("HOME", "/h"), (ossc_config::ChosenVersion::VARIABLE, version)].into();

    for (model_index, is_in_store_of_model) in [(1, true), (2, false)] {
        let config = crate::resolve(&Flags { model_index, ..flags.clone() }, &env).unwrap();
        let source = &config.sources[0];

        assert_eq!(config.run.model_count, 3);
        assert!(
            config.files.model_dir.starts_with("/h/.cache") && source.include.is_empty() && !config.in_memory
        );
        assert_eq!(source.endpoint.contains("127.0.0.1"), is_in_store_of_model);
    }
}

#[test]
fn each_url_and_server_has_its_own_folder_in_the_cache() {
    let folder = |line: &str| {
        let command = line.split(' ').map(Into::into).collect();
        let flags = Flags { command, subcommand: Subcommand::Run, ..Flags::default() };
        let env = [
            ("HOME", "/h"),
            ("MODEL_DIR", "/other"),
            ("AWS_ACCESS_KEY_ID", "a"),
            ("AWS_SECRET_ACCESS_KEY", "b"),
        ];
        let config = crate::resolve(&flags, &env.into()).unwrap();
        config.files.model_dir.display().to_string()
    };
    let plain = folder("vllm serve s3://abc/x/m");
    assert!(plain.starts_with("/h/.cache/ossc/models/m_"), "{plain}");
    assert_eq!(plain, folder("vllm serve s3://abc/x/m/"));
    assert_ne!(plain, folder("vllm serve s3://abc/x--m"));
    assert_ne!(plain, folder("env AWS_ENDPOINT_URL=http://127.0.0.1:9 vllm serve s3://abc/x/m"));
    assert!(folder(&format!("vllm serve s3://abc/{}", "模".repeat(300))).len() < 255);
}

#[test]
fn llama_cpp_names_its_model_behind_a_subcommand_or_in_a_variable() {
    for (line, tag) in [
        ("llama serve -hf a/b", None),
        ("llama cli -hf a/b:Q8_0", Some("Q8_0")),
        ("env LLAMA_ARG_HF_REPO=a/b LLAMA_ARG_HF_FILE=m.gguf llama-server", Some("m.gguf")),
        (
            "env LLAMA_ARG_HF_REPO=c/d LLAMA_ARG_HF_FILE=x.gguf llama serve -hf a/b -hff m.gguf",
            Some("m.gguf"),
        ),
    ] {
        let model = parse(line, &[]).1.unwrap().remove(0);
        let weights = Weights::Gguf { tag: tag.map(str::to_owned), has_projector: true };
        assert_eq!((model.url.as_str(), model.weights), ("hf://a/b", weights), "{line}");
    }
}
