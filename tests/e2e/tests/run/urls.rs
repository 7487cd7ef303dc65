//! Tests of an engine whose command names the URL of a store.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, AgentOutput, exit};
use e2e::events::named;
use e2e::origin::from_store;
use e2e::user;
use oss_server::{Dialect, Object};

use super::machine::{Machine, WAY_CHOSEN, WEIGHT_BYTES};
use super::sudo::run_as_sudoer;

/// Prints its arguments, whether it has the store's key, and the size of the weights if it is given a folder.
const ENGINE: &str = r#"#!/bin/sh
echo "$@" ${AWS_SECRET_ACCESS_KEY:+key}
if test -d "$2"; then cat "$2"/*.bin | wc -c; fi
"#;

fn machine() -> anyhow::Result<Machine> {
    let machine = from_store(Dialect::S3, Machine::with_bucket)?;
    machine.install("vllm", ENGINE)?;
    Ok(machine)
}

fn serve(machine: &Machine, start: AgentCommand, url: &str) -> anyhow::Result<AgentOutput> {
    let ended = start.env_remove("OSSC_FROM").command(["vllm", "serve", url]).run()?;
    ended.expect_status(exit::OK)?;
    machine.wait_until_idle()?;
    Ok(ended)
}

#[test]
fn the_engine_gets_a_folder_of_its_user_and_keeps_its_name() -> anyhow::Result<()> {
    let machine = machine()?;
    let (url, models) = (machine.site.origin().path(), machine.home().join(".cache/ossc/models"));
    for (start, owner) in
        [(machine.run(), user::ID), (run_as_sudoer(&machine)?, user::ID), (machine.run_with_agent(), 0)]
    {
        let ended = serve(&machine, start.clone(), &url)?;
        let folder = PathBuf::from(ended.output.split(' ').nth(1).context("no folder")?);
        ensure!(folder.starts_with(&models), "{}\n{}", ended.output, ended.log_text());
        let wanted =
            format!("serve {} --served-model-name={url} key\n{}", folder.display(), 2 * WEIGHT_BYTES);
        ensure!(ended.output.trim() == wanted, "{}\n{}", ended.output, ended.log_text());
        for target in machine.site.origin().targets(&folder) {
            target.verify_file(WEIGHT_BYTES)?;
        }
        ensure!(fs::metadata(&folder)?.uid() == owner, "the folder belongs to another user");
        let mut other_user = Command::new("setpriv");
        other_user.args(["--reuid=4711", "--regid=4711", "--clear-groups", "ls"]).arg(&folder);
        ensure!(!other_user.output()?.status.success(), "another user can enter the folder");
        let sent = machine.site.origin().bytes_sent();
        ensure!(serve(&machine, start, &url)?.output.trim() == wanted, "the second start differs");
        ensure!(machine.site.origin().bytes_sent() == sent, "the second start has fetched again");
        fs::remove_dir_all(machine.home().join(".cache"))?;
    }
    ensure!(fs::read_dir(machine.site.model_dir())?.count() == 0, "MODEL_DIR was used");
    let start = machine.run().option("--model-dir", machine.site.model_dir());
    let ended = serve(&machine, start, &url)?;
    ensure!(
        ended.output.starts_with(&format!("serve {} ", machine.site.model_dir().display())),
        "{}",
        ended.output
    );
    machine.site.verify_files()
}

#[test]
fn the_engine_gets_the_model_directory_in_place_of_the_url_of_the_settings() -> anyhow::Result<()> {
    let machine = machine()?;
    let (url, folder) = (machine.site.origin().path(), machine.site.model_dir());
    let name = url.trim_end_matches('/');
    let with_flags = machine.run().option("--from", &url).option("--model-dir", &folder);
    let local = format!("serve {} --served-model-name={name}\n{}", folder.display(), 2 * WEIGHT_BYTES);
    for (start, named, wanted) in [
        (with_flags.clone(), name, &*local),
        (with_flags, "s3://test-bucket/other", "serve s3://test-bucket/other"),
        (machine.run(), name, &local),
        (machine.run_with_agent(), name, &local),
    ] {
        let ended = start.command(["vllm", "serve", named]).run()?;
        let output = ended.output.replace(" key", "");
        ensure!(output.trim() == wanted, "{output}\n{}", ended.log_text());
        machine.wait_until_idle()?;
    }
    machine.site.verify_files()
}

#[test]
fn any_program_gets_the_folder_of_the_cache() -> anyhow::Result<()> {
    let machine = machine()?;
    let url = upload(&machine, "own", &["config.json", "checkpoint-5/optimizer.pt"]);
    let script = r#"[ "$1" = "$MODEL_DIR" ] && cat "$1/config.json" "${2#--state=}" && echo " $3""#;
    machine.install("script", &format!("#!/bin/sh\n{script}\n"))?;
    let (state, results) = (format!("--state={url}/checkpoint-5/optimizer.pt"), format!("{url}/results"));

    let preloaded = machine.run().option("--ld-preload", "on");
    for start in [machine.run(), preloaded, run_as_sudoer(&machine)?, machine.run_with_agent()] {
        let start = start.env_remove("MODEL_DIR").option("--from", &url);
        for start in [start.clone(), start.arg("--offline")] {
            let ended = start.command(["script", &url, &state, &results]).run()?;
            let wanted = format!("config.jsoncheckpoint-5/optimizer.pt {results}");
            ensure!(ended.output.trim() == wanted, "{}\n{}", ended.output, ended.log_text());
            machine.wait_until_idle()?;
        }
        fs::remove_dir_all(machine.home().join(".cache/ossc/models"))?;
    }
    Ok(())
}

#[test]
fn a_second_run_does_not_load_into_the_folder_of_the_first() -> anyhow::Result<()> {
    let machine = machine()?;
    let (first, second) = (upload(&machine, "first", &["a.bin"]), upload(&machine, "second", &["b.bin"]));
    let start = |url: &str| {
        let start = machine.run().env_remove("MODEL_DIR").option("--from", url);
        start.command(["sh", "-c", "echo $MODEL_DIR/*"])
    };

    let outer = start(&first).run()?.output;
    let folder = outer.trim().strip_suffix("/a.bin").context(outer.clone())?;
    let inner = start(&second).env("MODEL_DIR", folder).run()?.output;
    ensure!(inner.trim().ends_with("/b.bin") && !inner.contains(folder), "{inner}");
    machine.wait_until_idle()
}

#[test]
fn the_command_runs_unchanged_without_a_listing_or_without_room() -> anyhow::Result<()> {
    let machine = machine()?;
    let url = machine.site.origin().path();
    machine.site.origin().server().put("large/model.bin", Object::synthetic(1, 1 << 30).without_crc64());
    for start in [machine.run(), run_as_sudoer(&machine)?, machine.run_with_agent()] {
        for (start, url) in [
            (start.clone().env("AWS_SECRET_ACCESS_KEY", "wrong"), url.as_str()),
            (start.clone(), "s3://test-bucket/nothing"),
            (start.arg("--on-disk"), "s3://test-bucket/large"),
        ] {
            let ended = serve(&machine, start, url)?;
            let is_said = named(&ended.log, WAY_CHOSEN).any(|line| line.str_field("way") == "alone");
            let log = ended.log_text();
            ensure!(ended.output.trim() == format!("serve {url} key") && is_said, "{}\n{log}", ended.output);
        }
    }
    Ok(())
}

/// Uploads files that have their names as their bytes, below a prefix. Returns its URL.
fn upload(machine: &Machine, prefix: &str, names: &[&str]) -> String {
    for name in names {
        machine.site.origin().server().put(&format!("{prefix}/{name}"), Object::bytes(*name));
    }
    format!("s3://test-bucket/{prefix}")
}

/// The names of the files that the engine finds for a URL.
fn files_of(machine: &Machine, url: &str) -> anyhow::Result<Vec<String>> {
    machine.install("vllm", "#!/bin/sh\ncd \"$2\" && find * ! -type d | LC_ALL=C sort\n")?;
    Ok(serve(machine, machine.run(), url)?.output.lines().map(str::to_owned).collect())
}

#[test]
fn the_folder_has_the_files_that_the_engine_reads() -> anyhow::Result<()> {
    let machine = machine()?;
    let read =
        ["2_Dense/model.safetensors", "config.json", "model.safetensors", "sparse_linear.pt", "tekken.bpe"];
    let spare = [
        "checkpoint-500/config.json",
        "checkpoint-500/model.safetensors",
        "optimizer.pt",
        "original/consolidated.00.pth",
        "pytorch_model-00001-of-00001.bin",
    ];
    let url = upload(&machine, "trained", &[read, spare].concat());
    let found = files_of(&machine, &url)?;
    ensure!(found == read, "{found:?}");
    let unknown = ["config.json", "model.onnx"];
    let found = files_of(&machine, &upload(&machine, "unknown", &unknown))?;
    ensure!(found == unknown, "{found:?}");
    Ok(())
}

#[test]
fn a_stale_index_does_not_reach_the_engine() -> anyhow::Result<()> {
    let machine = machine()?;
    let index = r#"{"weight_map": {"a": "model-00001-of-00002.safetensors", "b": "model-00002-of-00002.safetensors"}}"#;
    for (prefix, weights) in
        [("single", "model.safetensors"), ("resharded", "model-00001-of-00001.safetensors")]
    {
        machine
            .site
            .origin()
            .server()
            .put(&format!("{prefix}/model.safetensors.index.json"), Object::bytes(index));
        let found = files_of(&machine, &upload(&machine, prefix, &["config.json", weights]))?;
        ensure!(found == ["config.json", weights], "{found:?}");
    }
    Ok(())
}

#[test]
fn a_draft_model_at_a_url_leaves_the_command_unchanged() -> anyhow::Result<()> {
    let machine = machine()?;
    let (url, draft) =
        (machine.site.origin().path(), r#"--speculative-config={"model":"s3://test-bucket/eagle"}"#);
    let start = |more: &[&str]| {
        machine.run().env_remove("OSSC_FROM").command([&["vllm", "serve", &url, draft], more].concat()).run()
    };
    let unchanged = start(&[])?;
    ensure!(unchanged.output.trim() == format!("serve {url} {draft} key"), "{}", unchanged.output);
    ensure!(unchanged.log_text().contains("--load-format runai_streamer"), "{}", unchanged.log_text());
    let advised = start(&["--load-format", "runai_streamer"])?;
    ensure!(advised.output.trim().ends_with(&(2 * WEIGHT_BYTES).to_string()), "{}", advised.output);
    machine.wait_until_idle()
}

#[test]
fn python_can_make_a_package_of_the_name_of_the_folder() -> anyhow::Result<()> {
    let machine = machine()?;
    for prefix in ["Qwen2.5-0.5B".to_owned(), "long/".repeat(60) + "模型"] {
        let ended = serve(&machine, machine.run(), &upload(&machine, &prefix, &["m.bin"]))?;
        let folder = ended.output.split(' ').nth(1).context("no folder")?;
        let name = folder.rsplit('/').next().unwrap_or_default();
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        ensure!(folder.starts_with('/') && is_plain && name.len() < 64, "{folder}");
    }
    Ok(())
}

#[test]
fn a_slash_at_the_end_of_url_or_endpoint_gives_no_second_copy() -> anyhow::Result<()> {
    let machine = machine()?;
    let (url, endpoint) = (machine.site.origin().path(), machine.site.origin().server().endpoint());
    serve(&machine, machine.run(), url.trim_end_matches('/'))?;
    let sent = machine.site.origin().bytes_sent();
    serve(&machine, machine.run().env("AWS_ENDPOINT_URL", format!("{endpoint}/")), &url)?;
    ensure!(machine.site.origin().bytes_sent() == sent, "the second start has fetched again");
    Ok(())
}

#[test]
fn a_fallback_gives_only_advice_that_works() -> anyhow::Result<()> {
    let machine = machine()?;
    let advice =
        |start: AgentCommand, words: &[&str]| Ok::<_, anyhow::Error>(start.command(words).run()?.log_text());
    let in_pod = machine.run_as_root().wrapped_by([&user::SETPRIV[..], &["--no-new-privs"]].concat());
    let log = advice(in_pod, &["true"])?;
    ensure!(log.contains("--ld-preload on") && !log.contains("--sudo"), "{log}");
    let bare = machine.run().env_remove("OSSC_FROM").env_remove("MODEL_DIR");
    let log = advice(bare.clone(), &["true"])?;
    ensure!(log.contains("--from URL,"), "{log}");
    let advised = bare.clone().option("--from", machine.site.origin().path());
    advised.command(["true"]).run()?.expect_status(exit::OK)?;
    let with_ray = ["vllm", "serve", "s3://test-bucket/m", "--distributed-executor-backend=ray"];
    let log = advice(bare, &with_ray)?;
    ensure!(log.contains("FOLDER ray start") && log.matches("--from").count() == 1, "{log}");
    machine.wait_until_idle()
}
