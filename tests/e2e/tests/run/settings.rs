//! Tests of settings that belong to the program of `run`, or to other programs.

use std::fs;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, exit};
use e2e::events::named;
use e2e::origin::{ModelFile, from_store};
use oss_server::{Config, Dialect};

use super::machine::{Machine, WAIT_IN_SHELL, WAY_CHOSEN, WEIGHT_BYTES, wait_for_end_of_load};

const LLAMA: [&str; 3] = ["llama-server", "-hf", "org/name"];

/// With a GGUF model, and a llama.cpp that prints the size of what the cache has.
fn with_llama(config: Config) -> anyhow::Result<Machine> {
    let files = vec![ModelFile::synthetic("m-Q8_0.gguf", WEIGHT_BYTES)];
    let machine = from_store(Dialect::HuggingFace, || Machine::new(config, files))?;
    machine
        .install("llama-server", "#!/bin/sh\ncat ~/.cache/huggingface/hub/*/snapshots/*/*.gguf | wc -c\n")?;
    Ok(machine)
}

#[test]
fn the_hub_and_the_offline_mode_of_llama_cpp_hold() -> anyhow::Result<()> {
    let machine = with_llama(Config::default())?;
    let server = machine.site.origin().server();
    let with_option = machine.run().command([&LLAMA[..], &["--offline"]].concat());
    for start in [with_option, machine.run().env("LLAMA_OFFLINE", "1").command(LLAMA)] {
        start.run()?.expect_status(exit::OK)?;
        ensure!(server.log().select(|_| true).is_empty(), "the hub was asked");
    }
    let [(_, hub), ..] = machine.site.origin().environment();
    let ended = machine.run().env_remove("HF_ENDPOINT").env("MODEL_ENDPOINT", hub).command(LLAMA).run()?;
    ensure!(ended.output.trim() == WEIGHT_BYTES.to_string(), "{}", ended.log_text());
    Ok(())
}

#[test]
fn the_token_of_the_command_line_opens_a_private_model() -> anyhow::Result<()> {
    let machine = with_llama(Config::default())?;
    let environment = machine.site.origin().environment();
    let (_, token) = environment.iter().find(|(name, _)| *name == "HF_TOKEN").context("no token")?;
    // Each waits for the download, which would end with it.
    let script = format!("#!/bin/sh\n{WAIT_IN_SHELL}\n");
    ["hf", "vllm", "llama-server"].iter().try_for_each(|name| machine.install(name, &script))?;
    for (index, words) in [
        "hf download org/name --token",
        "vllm serve org/name:Q8_0 --hf-token",
        "llama-server -hf org/name -hft",
    ]
    .iter()
    .enumerate()
    {
        let go = machine.site.scratch_dir().join(format!("go{index}"));
        let start = machine.run().env_remove("HF_TOKEN").env("WAIT_FOR", &go);
        let running = start.command(words.split(' ').chain([token.as_str()])).spawn()?;
        wait_for_end_of_load(&running)?;
        fs::write(go, "")?;
        let log = running.wait()?.log_text();
        ensure!(log.contains(ALL_COMPLETE) && !log.contains(token.as_str()), "{words}: {log}");
        machine.wait_until_idle()?;
        fs::remove_dir_all(machine.cache())?;
    }
    Ok(())
}

#[test]
fn a_local_path_in_oss_path_is_for_another_program() -> anyhow::Result<()> {
    let machine = with_llama(Config::default())?;
    let start = machine.run().env("OSS_PATH", "/mnt/oss");
    let ended = start.clone().command(LLAMA).run()?;
    ensure!(ended.output.trim() == WEIGHT_BYTES.to_string(), "{}", ended.log_text());
    let ended = start.command(["printenv", "OSS_PATH"]).run()?;
    ensure!(ended.output.trim() == "/mnt/oss", "{}", ended.log_text());
    Ok(())
}

#[test]
fn an_expired_token_costs_no_public_model_and_names_its_renewal() -> anyhow::Result<()> {
    for (public, status) in [(true, exit::OK), (false, exit::REFUSED)] {
        let machine = with_llama(Config { public, ..Config::default() })?;
        let token = machine.home().join("token");
        fs::write(&token, "hf_expired")?;
        let download = machine.run().subcommand("download").arg(machine.site.origin().path());
        let ended = download.env_remove("HF_TOKEN").env("HF_TOKEN_PATH", token).run()?;
        ended.expect_status(status)?;
        ensure!(ended.log_text().contains("hf auth login"), "{}", ended.log_text());
    }
    Ok(())
}

#[test]
fn a_program_that_sudo_has_taken_from_the_path_gets_the_command_that_works() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let ended = machine.run_as_root().env("SUDO_COMMAND", "ossc-agent").command(["of-a-venv"]).run()?;
    ended.expect_status(127)?;
    ensure!(ended.log_text().contains("ossc-agent run --sudo "), "{}", ended.log_text());
    Ok(())
}

#[test]
fn a_misspelled_key_gets_one_warning_with_and_without_privileges() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let file = machine.home().join("config.json");
    fs::write(&file, r#"{"inMemroy": true}"#)?;

    for start in [machine.run(), machine.run().option("--ld-preload", "on"), machine.run_as_root()] {
        let ended = start.option("--config", &file).command(["true"]).run()?;
        ended.expect_status(exit::OK)?;
        machine.wait_until_idle()?;

        let warnings =
            named(&ended.log, "needless_setting_found").filter(|it| it.line().contains("inMemroy"));
        ensure!(warnings.count() == 1, "{}", ended.log_text());
    }
    Ok(())
}

#[test]
fn a_repository_without_gguf_files_is_not_called_a_copy() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    machine.install("llama-server", "#!/bin/sh\n")?;

    let ended = machine.run().command(LLAMA).run()?;
    ended.expect_status(exit::OK)?;
    let first_line = named(&ended.log, WAY_CHOSEN).next().context("no first line")?.line();
    ensure!(first_line.contains("has no GGUF file"), "{first_line}");
    Ok(())
}
