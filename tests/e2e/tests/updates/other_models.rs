//! Tests that a load keeps the files of other models in its directory.

use std::fs;

use anyhow::{Context, ensure};
use e2e::agent::{AgentOutput, exit};
use e2e::user;
use oss_server::Dialect;

use super::versions::named;
use super::{Files, Site, with};
use crate::recovery::keeper::wait_keeper_exit;

/// More than half of a site's disk.
const LARGE_BYTES: usize = 30 << 20;

fn both(first: &Files, second: &Files) -> Files {
    first.clone().into_iter().chain(second.clone()).collect()
}

/// Loads a URL in one of the four [`Site::ways`], and expects a success.
fn load(site: &Site, url: &str, way: usize) -> anyhow::Result<AgentOutput> {
    let ended = site.ways(url)[way].run()?;
    ended.expect_status(exit::OK)?;
    wait_keeper_exit(&site.node)?;
    Ok(ended)
}

#[test]
fn each_entrance_keeps_another_model_of_the_same_bucket_and_names_it_once() -> anyhow::Result<()> {
    let llm = named("llm", "qwen-00001-of-00002.gguf qwen-00002-of-00002.gguf");
    let embedding = named("embed", "bge.gguf");

    for way in 0..4 {
        let site = Site::new(Dialect::Oss)?;
        let llm_url = site.upload_to("llm", &llm);
        load(&site, &llm_url, way)?;

        let second = load(&site, &site.upload_to("embed", &embedding), way)?;
        site.expect(&both(&llm, &embedding)).with_context(|| format!("way {way}"))?;
        second.expect_event("other_file_kept", &[llm_url.trim_end_matches('/')])?;
        let log = second.log_text();
        ensure!(log.matches("also contains the model from").count() == 1, "{log}");

        // The first model is still whole for a start of its own.
        site.idle_log().clear();
        load(&site, &llm_url, way)?;
        ensure!(site.fetched().is_empty(), "way {way} has fetched {:?}", site.fetched());
        site.expect(&both(&llm, &embedding))?;
    }
    Ok(())
}

#[test]
fn a_download_keeps_any_folder_that_shares_no_name_of_weights_or_configuration() -> anyhow::Result<()> {
    for (first, second) in [
        ("config.json large.safetensors tokenizer.json", "q4.gguf"),
        ("large.onnx", "model_quantized.onnx"),
        ("a/adapter_model.safetensors", "b/adapter_model.safetensors"),
        ("tokenizer.json", "chat_template.jinja"),
    ] {
        let first = named("first", first);
        let second = named("second", second);

        let site = Site::with_download(&first)?;
        load(&site, &site.upload_to("second", &second), 0)?;
        site.expect(&both(&first, &second))?;
    }
    Ok(())
}

#[test]
fn two_tags_of_a_repository_may_be_two_models() -> anyhow::Result<()> {
    let llm = named("llm", "qwen.gguf");
    let embedding = named("embed", "bge.gguf");

    for way in [0, 2] {
        let mut site = Site { prefix: "", ..Site::new(Dialect::Registry)? };
        site.upload(&llm);
        load(&site, &site.url(), way)?;

        site.upload(&embedding);
        load(&site, &site.url().replace("latest", "v2"), way)?;
        site.expect(&both(&llm, &embedding))?;
    }
    Ok(())
}

#[test]
fn an_update_of_one_model_leaves_the_other_alone() -> anyhow::Result<()> {
    let embedding = named("embed", "bge.gguf");
    let renamed = named("v2", "qwen-v2.gguf");

    for way in [0, 2] {
        let mut site = Site::with_download(&named("v1", "qwen-v1.gguf"))?;
        load(&site, &site.upload_to("embed", &embedding), 0)?;

        site.upload(&renamed);
        load(&site, &site.url(), way)?;
        site.expect(&both(&renamed, &embedding))?;
    }
    Ok(())
}

#[test]
fn an_agent_keeps_a_model_in_an_unknown_format() -> anyhow::Result<()> {
    let speech = named("speech", "model.nemo");
    let llm = named("llm", "qwen.gguf");

    let site = Site::with_download(&speech)?;
    load(&site, &site.upload_to("llm", &llm), 2)?;
    site.expect(&both(&speech, &llm))
}

#[test]
fn a_model_that_gains_a_configuration_does_not_replace_its_neighbour() -> anyhow::Result<()> {
    let embedding = named("embed", "bge.bin config.json");
    let configured = named("llm", "qwen.gguf config.json");

    for way in [0, 2] {
        let mut site = Site::with_download(&named("llm", "qwen.gguf"))?;
        load(&site, &site.upload_to("embed", &embedding), 0)?;

        site.upload(&configured);
        load(&site, &site.url(), way)?;
        site.expect(&both(&embedding, &configured))?;
    }
    Ok(())
}

#[test]
fn a_model_whose_tokenizer_was_overwritten_starts_only_with_its_source() -> anyhow::Result<()> {
    let first = named("first", "qwen.gguf tokenizer.json README.md");
    let site = Site::with_download(&first)?;
    let offline = site.agent().subcommand("run").arg("--offline").command(["true"]).wrapped_by(user::SETPRIV);

    load(&site, &site.upload_to("documented", &named("documented", "gemma.gguf README.md")), 0)?;
    offline.run()?.expect_status(exit::OK)?;

    load(&site, &site.upload_to("second", &named("second", "bge.gguf tokenizer.json")), 0)?;
    offline.run()?.expect_status(exit::LOCAL)?;

    site.idle_log().clear();
    load(&site, &site.url(), 0)?;
    ensure!(!site.fetched().contains("qwen.gguf"), "the weights were fetched again");
    offline.run()?.expect_status(exit::OK)?;
    site.expect(&both(&both(&named("documented", "gemma.gguf"), &named("second", "bge.gguf")), &first))
}

#[test]
fn without_room_for_both_models_a_load_fails() -> anyhow::Result<()> {
    let first = with(&Files::new(), "first.bin", &"1".repeat(LARGE_BYTES));
    let second = with(&Files::new(), "second.bin", &"2".repeat(LARGE_BYTES));
    let site = Site::with_download(&first)?;
    let url = site.upload_to("second", &second);

    site.download_from(&url).run()?.expect_status(exit::LOCAL)?;
    site.expect(&first)?;

    site.ways(&url)[2].run()?.expect_status(exit::LOCAL)?;
    wait_keeper_exit(&site.node)?;
    site.expect(&first)
}

#[test]
fn an_agent_keeps_files_of_another_url_that_are_no_whole_model() -> anyhow::Result<()> {
    let tokenizer = named("tokenizer", "tokenizer.json");
    let llm = named("llm", "qwen.gguf");

    let site = Site::with_download(&tokenizer)?;
    load(&site, &site.upload_to("llm", &llm), 2)?;
    site.expect(&both(&tokenizer, &llm))
}

#[test]
fn a_release_for_triton_replaces_another_one() -> anyhow::Result<()> {
    let older = named("one", "net/config.pbtxt net/1/model.onnx");

    let site = Site::with_download(&named("two", "net/config.pbtxt net/2/model.onnx"))?;
    load(&site, &site.upload_to("one", &older), 0)?;
    site.expect(&older)
}

#[test]
fn an_update_deletes_no_file_that_the_user_has_brought() -> anyhow::Result<()> {
    let own = named("own", "qwen.gguf notes.txt checkpoint-100/qwen.gguf");

    for way in [0, 2] {
        let mut site = Site::with_download(&own)?;
        let model_dir = site.node.model_dir();
        // These are now the user's originals, which no load knows.
        fs::remove_dir_all(model_dir.join(".ossc"))?;
        load(&site, &site.url(), way)?;

        site.upload(&both(&named("own", "qwen.gguf"), &named("new", "notes.txt")));
        site.ways(&site.url())[way].clone().arg("--force-update").run()?.expect_status(exit::OK)?;
        wait_keeper_exit(&site.node)?;

        let mut names = fs::read_dir(&model_dir)?.flatten().map(|entry| entry.path());
        let notes =
            names.find(|path| path.to_string_lossy().contains("notes.txt.edited-")).context("no backup")?;
        ensure!(fs::read_to_string(notes)? == own["notes.txt"]);
        ensure!(
            fs::read_to_string(model_dir.join("checkpoint-100/qwen.gguf"))?
                == own["checkpoint-100/qwen.gguf"]
        );
    }
    Ok(())
}
