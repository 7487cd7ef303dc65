//! Tests of the paths that replace URLs, and of URLs that engines cannot read.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use crate::{has_unreadable_url, resolve};
use ossc_config::{Config, Environment, Error, Flags, Subcommand};

fn run(from: &str, line: &str) -> Flags {
    let command = shlex::split(line).unwrap().into_iter().map(OsString::from).collect();
    let from = from.split_whitespace().map(str::to_owned).collect();
    Flags { from, command, subcommand: Subcommand::Run, ..Flags::default() }
}

fn home() -> Environment {
    Environment::from([("HOME", "/home/u")])
}

/// The command that starts on a folder with these files. `D` stands for the folder.
fn started(flags: Flags, files: &str) -> Result<String, Error> {
    let folder = tempfile::tempdir().unwrap();
    for name in files.split(' ') {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        // A placeholder is a link to itself.
        std::os::unix::fs::symlink(&path, &path).unwrap();
    }

    let config = resolve(&Flags { model_dir: Some(folder.path().into()), ..flags }, &home())?;
    let line = config.command_to_start()?.join(" ".as_ref());
    Ok(line.to_string_lossy().replace(folder.path().to_str().unwrap(), "D"))
}

#[test]
fn any_program_gets_paths_in_place_of_the_url_of_the_settings() {
    for (line, wanted) in [
        ("x s3://abc/m --a=s3://abc/m/ b=s3a://abc/m/sub/a.json", "x D --a=D/ b=D/sub/a.json"),
        ("x s3://abc/m2 s3://abc/ gs://abc/m --out s3://abc/m/results", ""),
        ("env MODEL=s3://abc/m/sub x", "env MODEL=D/sub x"),
        ("sh -c 'exec x \"s3://abc/m\"'", "env x D"),
        ("sh -c 'exec x'", "sh -c exec x"),
        ("apptainer exec a.sif x s3://abc/m", "apptainer exec --bind=D a.sif x D"),
        ("apptainer exec a.sif x", ""),
        ("ssh host x s3://abc/m", ""),
        ("vllm serve s3://abc/m/sub", "vllm serve D/sub --served-model-name=s3://abc/m/sub"),
        (
            "vllm serve /m --chat-template s3://abc/m/sub/a.json --served-model-name s3://abc/m",
            "vllm serve /m --chat-template D/sub/a.json --served-model-name s3://abc/m",
        ),
        ("vllm serve s3://abc/m --distributed-executor-backend ray", ""),
        ("llama-cli -m s3://abc/m", "llama-cli -m D/m.gguf"),
    ] {
        let wanted = if wanted.is_empty() { line } else { wanted };
        assert_eq!(started(run("s3://abc/m", line), "m.gguf sub/a.json").unwrap(), wanted);
    }

    let agent = Flags { subcommand: Subcommand::Service, ..run("oss://abc/m", "llama-cli -m oss://abc/m") };
    let agent = Flags { endpoint: Some("http://127.0.0.1:9".to_owned()), ..agent };
    assert_eq!(started(agent, "m.gguf").unwrap(), "llama-cli -m D/m.gguf");
}

#[test]
fn the_url_of_one_object_becomes_the_path_of_its_file() {
    for (url, files, wanted) in [
        ("s3://abc/m.onnx", "m.onnx other", "x D/m.onnx"),
        ("s3://abc/blob", "blob .ossc/state", "x D/blob"),
        ("s3://abc/whisper", "whisper weights.bin", "x D"),
        ("s3://abc/qwen2.5", "qwen2.5/config.json", "x D"),
    ] {
        assert_eq!(started(run(url, &format!("x {url}")), files).unwrap(), wanted);
    }
}

#[test]
fn other_arguments_keep_their_bytes() {
    let odd = OsString::from_vec(vec![0xff]);
    let mut flags = Flags { model_dir: Some("/tmp".into()), ..run("s3://abc/m", "x s3://abc/m") };
    flags.command.push(odd.clone());

    let command = resolve(&flags, &home()).unwrap().command_to_start().unwrap();
    assert_eq!(command, ["x".into(), "/tmp".into(), odd]);
}

#[test]
fn llama_cpp_gets_the_only_model_of_a_folder() {
    let start =
        |files: &str| started(run("", "llama-cli -m s3://abc/m"), files).map_err(|error| error.to_string());

    let series = "README.md mmproj.gguf q/m-00001-of-00002.gguf q/m-00002-of-00002.gguf";
    assert_eq!(start(series).unwrap(), "llama-cli -m D/q/m-00001-of-00002.gguf");
    let several = start(&format!("{series} b.gguf")).unwrap_err();
    assert!(several.ends_with("b.gguf, q/m-00001-of-00002.gguf"), "{several}");
    assert!(start("model.safetensors").unwrap_err().contains("has no GGUF model"));
}

#[test]
fn the_cache_is_the_folder_if_the_settings_name_none() {
    let variable = |config: Config| config.run.variables.into_iter().find(|(name, _)| *name == "MODEL_DIR");
    let resolved = |from, line| resolve(&run(from, line), &home());

    let named_by_engine = resolved("", "vllm serve s3://abc/m").unwrap();
    for line in ["x", "vllm serve s3://abc/m"] {
        let (_, folder) = variable(resolved("s3://abc/m/", line).unwrap()).unwrap();
        assert_eq!(folder, named_by_engine.files.model_dir);
    }
    assert_eq!(resolved("s3://abc/m", "vllm serve s3://abc/m").unwrap().weights, named_by_engine.weights);
    assert_eq!(variable(named_by_engine), None);
    assert_eq!(variable(resolved("hf://a/b", "x").unwrap()), None);

    // These programs could not read the cache, which also has no place for a model of two sources.
    for (from, line) in
        [("s3://abc/m", "gosu app x"), ("s3://abc/m", "srun x"), ("s3://abc/m s3://abc/n", "x")]
    {
        assert!(resolved(from, line).unwrap_err().is_missing(), "{line}");
    }
}

#[test]
fn an_engine_is_not_started_on_a_url_that_it_cannot_read() {
    for (from, line, reason) in [
        ("", "ssh host llama-server -m s3://abc/m.gguf", "ssh may start"),
        ("", "llama-server -m https://example.com/m.gguf", "not a known store"),
        ("", "llama-server -m hf://a/b/m.gguf", "-hf ORG/NAME"),
        ("", "llama-server -hf s3://abc/m.gguf", "not the name"),
        ("", "llama-server -m /m.gguf --mmproj s3://abc/m/", "needs a .gguf file"),
        ("", "llama-server -hf a/b --lora s3://a/b.gguf", "3 to 255"),
        ("", "vllm serve oss://abc/m --distributed-executor-backend ray", "workers of Ray"),
        ("", "vllm serve https://huggingface.co/a/b", "ORG/NAME"),
        ("", "vllm serve a/b --spec-model oss://abc/d", "no draft model"),
        ("", "srun vllm serve a/b --lora-modules a=oss://abc/a", "srun may start"),
        ("", "sudo text-generation-launcher --model-id s3://abc/m", "sudo may start"),
        ("s3://abc/m", "llama-server -m s3://abc/other.gguf", "another model"),
    ] {
        let flags = run(from, line);
        let error = resolve(&flags, &home()).unwrap_err();
        assert!(
            matches!(error, Error::Unreadable(_)) && error.to_string().contains(reason),
            "{line}: {error}"
        );
        assert!(has_unreadable_url(&flags, &home()), "{line}");
    }

    for line in [
        "srun vllm serve s3://abc/m --lora-modules a=gs://abc/a",
        "sglang serve redis://host/m --load-format remote",
        "llama-server -m s3://abc/m.gguf --help",
        "ssh host ossc-agent run llama-server -m s3://abc/m.gguf",
        "hf download hf://a/b",
    ] {
        let flags = run("", line);
        assert!(resolve(&flags, &home()).unwrap_err().is_no_model(), "{line}");
        assert!(!has_unreadable_url(&flags, &home()), "{line}");
    }
}
