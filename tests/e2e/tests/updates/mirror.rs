//! Tests that an update mirrors its source, and is refused only on proof.

use std::fs;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{FILES_VISIBLE, exit};
use e2e::scratch::run;
use e2e::user;
use nix::sys::signal::Signal;
use oss_server::{Dialect, Fault, Operation, Rule};

use super::shares::expect_error;
use super::versions::named;
use super::{
    CONFIG, Files, INDEX, SINGLE, Site, UNCHECKED, checkpoint, expect_in, only, shard, with, without,
};
use crate::MIB;
use crate::download::MISSING;
use crate::recovery::keeper::wait_keeper_exit;

const PIPELINE: &str = "model_index.json";
const KEPT_ASIDE: &str = "earlier_version_kept";

/// A pipeline of diffusers that has these of its three components.
fn pipeline(version: &str, components: &[&str]) -> Files {
    let (mut files, mut index) = (Files::new(), serde_json::json!({"_class_name": "Pipeline"}));
    for component in ["unet", "vae", "safety_checker"] {
        index[component] = serde_json::json!([null, null]);
        if components.contains(&component) {
            index[component] = serde_json::json!(["diffusers", "Model"]);
            files.extend(named(version, &format!("{component}/{CONFIG} {component}/{SINGLE}")));
        }
    }
    with(&files, PIPELINE, &index.to_string())
}

/// Loads `old`, and then `new` in one of the four ways: from the same prefix, or from one of its own.
fn expect_mirror(old: &Files, new: &Files, way: usize, has_own_prefix: bool) -> anyhow::Result<()> {
    let mut site = Site::with_download(old)?;
    let url = if has_own_prefix { site.upload_to("v2", new) } else { site.url() };
    if !has_own_prefix {
        site.upload(new);
    }
    let ended = site.ways(&url)[way].run()?;
    ended
        .expect_status(exit::OK)
        .and(site.expect(new))
        .with_context(|| format!("way {way}: {:?}", new.keys()))?;
    wait_keeper_exit(&site.node)
}

#[test]
fn a_program_reads_the_retrained_weights_whatever_became_of_the_side_folders() -> anyhow::Result<()> {
    for (old, new, way) in [
        ("checkpoint-500/large.safetensors", "checkpoint-1000/large.safetensors", 1),
        ("checkpoint-500/large.safetensors", "checkpoint-1000/large.safetensors", 3),
        ("original/large.pth", "README.md", 1),
        ("original/large.pth", "README.md", 2),
    ] {
        let version = |name, side| named(name, &format!("{CONFIG} {SINGLE} {side}"));
        expect_mirror(&version("v1", old), &version("v2", new), way, false)?;
    }
    Ok(())
}

#[test]
fn a_version_under_its_own_prefix_leaves_nothing_of_the_last_one_in_any_layout() -> anyhow::Result<()> {
    for (old, new) in [
        ("config.json model.safetensors onnx/large.onnx", "config.json model.safetensors"),
        ("config.json pytorch_large.bin", "config.json model.safetensors quant_config.json"),
        ("config.json large.onnx", "config.json model_quantized.onnx"),
        ("large.onnx vocab.txt", "large.onnx"),
    ] {
        for way in [0, 1, 2] {
            expect_mirror(&named("v1", old), &named("v2", new), way, true)?;
        }
    }
    Ok(())
}

#[test]
fn a_version_may_lack_a_component_or_a_tokenizer() -> anyhow::Result<()> {
    let all = pipeline("v1", &["unet", "vae", "safety_checker"]);
    for way in [0, 2] {
        expect_mirror(&all, &pipeline("v2", &["unet", "vae"]), way, false)?;
        expect_mirror(&with(&checkpoint("v1", 2), "tokenizer.json", "t"), &checkpoint("v2", 2), way, false)?;
    }
    Ok(())
}

#[test]
fn a_folder_that_is_no_model_mirrors_its_source() -> anyhow::Result<()> {
    for (old, new) in [
        (
            "a/adapter_model.safetensors b/adapter_model.safetensors",
            "b/adapter_model.safetensors c/adapter_model.safetensors",
        ),
        ("large.npz b.npz", "b.npz c.npz"),
        ("1f/kernel.bin 2e/kernel.bin", "2e/kernel.bin 3d/kernel.bin"),
        ("1f/kernel.bin", "3d/kernel.so"),
    ] {
        for way in [1, 2] {
            expect_mirror(&named("v1", old), &named("v1", new), way, false)?;
        }
    }
    Ok(())
}

#[test]
fn a_stale_index_and_that_of_an_excluded_folder_prove_nothing() -> anyhow::Result<()> {
    let stale = only(&checkpoint("v2", 3), &[INDEX]);
    for weights in [SINGLE, "q4.gguf"] {
        let new = named("v2", &format!("{CONFIG} {weights}")).into_iter().chain(stale.clone()).collect();
        expect_mirror(&checkpoint("v1", 2), &new, 0, false)?;
    }
    let (mut site, new) = (Site::with_download(&checkpoint("v1", 0))?, checkpoint("v2", 0));
    let begun = without(&checkpoint("v3", 2), &[&shard(2, 2)]);
    let side = begun.into_iter().map(|(name, text)| (format!("checkpoint-9/{name}"), text));
    site.upload(&new.clone().into_iter().chain(side).collect());
    site.download().option("--exclude", "checkpoint-9/*").run()?.expect_status(exit::OK)?;
    site.expect(&new)
}

#[test]
fn each_proof_refuses_an_update_from_a_bucket_and_from_a_share() -> anyhow::Result<()> {
    // The lengths in these headers are below 128, so their bytes are text.
    let number = |value: u8| format!("{}\0\0\0\0\0\0\0", char::from(value));
    let header = r#"{"w": {"dtype": "U8", "shape": [4], "data_offsets": [0, 4]}}"#;
    let safetensors = format!("{}{header}123", number(header.len().try_into()?));
    // One tensor without a name and without dimensions, at the offset 96.
    let gguf = format!("GGUF\x03\0\0\0{}", [1, 0, 0, 0, 96].map(number).concat());
    let pointer =
        format!("version https://git-lfs.github.com/spec/v1\noid sha256:{:064}\nsize 4000000000\n", 0);
    let (old, whole) = (checkpoint("v1", 0), pipeline("v2", &["unet", "vae"]));
    for mut site in [Site::new(Dialect::Oss)?, Site::with_share()?] {
        site.publish(&old)?;
        site.download().run()?.expect_status(exit::OK)?;
        for (half, words) in [
            (without(&checkpoint("v2", 2), &[&shard(1, 2)]), "lists missing shards"),
            (without(&whole, &[&format!("vae/{SINGLE}")]), "lists a missing component: vae/"),
            (named("v2", "q-00001-of-00003.gguf q-00003-of-00003.gguf"), "one of 3 shards"),
            (with(&old, SINGLE, &pointer), "git lfs pull"),
            (with(&old, SINGLE, &safetensors), "model.safetensors is shorter than its header"),
            (
                with(&old, "q4.gguf", &gguf).into_iter().filter(|it| it.0 != SINGLE).collect(),
                "q4.gguf is shorter than its header",
            ),
            (only(&old, &[CONFIG]), "no weights at all"),
        ] {
            site.publish(&half)?;
            expect_error(&site.download(), MISSING, &[words, "--force-update"])?;
            site.run_as_user().run()?.expect_event("recorded_model_used", &[words])?;
            site.expect(&old)?;
        }
        let short = with(&old, SINGLE, &safetensors);
        site.publish(&short)?;
        site.download().arg("--force-update").run()?.expect_status(exit::OK)?;
        site.expect(&short)?;
    }
    Ok(())
}

/// A checkpoint whose shards have no numbers, so that only its index tells how many there are.
fn unnumbered(version: &str) -> Files {
    let index = serde_json::json!({"weight_map": {"a": "a.safetensors", "b": "b.safetensors"}});
    with(&named(version, "config.json a.safetensors b.safetensors"), INDEX, &index.to_string())
}

/// What a failed export leaves of it: one shard, and this text as the index.
fn failed_export(version: &str, index: &str) -> Files {
    with(&without(&unnumbered(version), &["b.safetensors"]), INDEX, index)
}

#[test]
fn an_unreadable_index_does_not_replace_a_readable_one() -> anyhow::Result<()> {
    let old = unnumbered("v1");
    let mut site = Site::with_download(&old)?;

    for index in ["", r#"{"weight_map": {"a": "a.safet"#, "<html>"] {
        site.upload(&failed_export("v2", index));
        expect_error(&site.download(), MISSING, &[INDEX, "empty, truncated or invalid", "--force-update"])?;
        site.expect(&old)?;
    }

    let [_, run_as_user, agent, run_as_root] = site.ways(&site.url());
    for start in [run_as_user, run_as_root] {
        start.run()?.expect_event("recorded_model_used", &[INDEX])?;
        site.expect(&old)?;
        wait_keeper_exit(&site.node)?;
    }

    expect_error(&agent, MISSING, &["empty, truncated or invalid"])?;
    site.expect(&old)
}

#[test]
fn an_unreadable_index_of_a_pipeline_does_not_replace_a_readable_one() -> anyhow::Result<()> {
    let old = pipeline("v1", &["unet", "vae"]);
    let mut site = Site::with_download(&old)?;

    site.upload(&with(&pipeline("v2", &["unet"]), PIPELINE, ""));
    expect_error(&site.download(), MISSING, &[PIPELINE, "empty, truncated or invalid"])?;
    site.expect(&old)
}

#[test]
fn an_unreadable_index_does_not_replace_a_readable_one_in_the_cache_of_a_hub() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::ModelScope)?;
    let start = site.node.agent().env_remove("MODEL_DIR").env("MODELSCOPE_CACHE", site.node.model_dir());
    let download = start.subcommand("download").arg(site.node.origin().path());
    let old = unnumbered("v1");
    site.upload(&old);
    download.run()?.expect_status(exit::OK)?;

    site.upload(&failed_export("v2", ""));
    expect_error(&download, MISSING, &["empty, truncated or invalid"])?;
    expect_in(&site.node.model_dir().join("models/org--name/snapshots/master"), &old)
}

#[test]
fn an_unreadable_index_is_proof_while_a_killed_update_hides_the_readable_one() -> anyhow::Result<()> {
    let old = unnumbered("v1");
    let mut site = Site::with_download(&old)?;
    site.upload(&with(&unnumbered("v2"), INDEX, &format!("{}\n", old[INDEX])));

    let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
    let held = site.node.origin().server().faults().add(stall.key("*b.safetensors"));
    let mut agent = site.agent().arg(UNCHECKED).option("--takeover-deadline", "0").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    agent.process().signal(Signal::SIGKILL)?;
    agent.wait()?;
    held.remove();
    wait_keeper_exit(&site.node)?;

    site.upload(&failed_export("v3", ""));
    let as_root = site.download().wrapped_by([""; 0]);
    expect_error(&as_root, MISSING, &["empty, truncated or invalid"])
}

#[test]
fn an_index_that_was_unreadable_before_proves_nothing() -> anyhow::Result<()> {
    let old = with(&unnumbered("v1"), INDEX, "another format");
    expect_mirror(&old, &failed_export("v2", ""), 0, false)
}

impl Site {
    fn count_hidden(&self) -> anyhow::Result<usize> {
        Ok(fs::read_dir(self.node.model_dir().join(".ossc/incoming"))?.count())
    }
}

#[test]
fn the_files_before_a_much_smaller_version_are_kept_aside_until_the_next_update() -> anyhow::Result<()> {
    let old = named("v1", "config.json large.safetensors");
    let small = named("v2", "config.json q4.gguf");
    for way in [0, 2] {
        let mut site = Site::with_download(&old)?;
        let load = |site: &mut Site, files: &Files| {
            site.upload(files);
            let ended = site.ways(&site.url())[way].run()?;
            ended.expect_status(exit::OK).and(site.expect(files)).and(wait_keeper_exit(&site.node))?;
            anyhow::Ok(ended)
        };
        load(&mut site, &small)?.expect_event(KEPT_ASIDE, &[".ossc/incoming"])?;
        // Neither a restart nor a further file is an update.
        for files in [small.clone(), with(&small, "README.md", "more")] {
            let log = load(&mut site, &files)?.log_text();
            ensure!(site.count_hidden()? == 2 && !log.contains(KEPT_ASIDE), "{log}");
        }
        // Other users find a finished load.
        let other = ["--reuid=4711", "--regid=4711", "--clear-groups", "find"];
        run(Command::new("setpriv").args(other).arg(site.node.model_dir()).current_dir("/"))?;
        load(&mut site, &old)?;
        ensure!(site.fetched().is_empty(), "fetched again: {:?}", site.fetched());
        ensure!(site.count_hidden()? == 0, "the small version is kept");
        load(&mut site, &small)?;
        load(&mut site, &named("v3", "config.json q4.gguf"))?;
        ensure!(site.count_hidden()? == 0, "the files have outlasted the next update");
    }
    Ok(())
}

#[test]
fn files_that_are_kept_aside_give_up_their_space() -> anyhow::Result<()> {
    let bytes =
        |name: &str, mib: u64| anyhow::Ok(with(&Files::new(), name, &"w".repeat((mib * MIB).try_into()?)));
    let (mut site, small) = (Site::with_download(&bytes("f16.gguf", 4)?)?, bytes("q4.gguf", 1)?);
    site.upload(&small);
    site.download().run()?.expect_event(KEPT_ASIDE, &[])?;
    let space = nix::sys::statvfs::statvfs(&site.node.model_dir())?;
    let ballast = space.blocks_available() * space.fragment_size() - 2 * MIB;
    run(Command::new("fallocate")
        .arg(format!("--length={ballast}"))
        .arg(site.node.disk().path().join("ballast")))?;
    let both = small.into_iter().chain(bytes("q8.gguf", 3)?).collect();
    site.upload(&both);
    site.download().run()?.expect_status(exit::OK)?;
    ensure!(site.count_hidden()? == 0, "the files are still there");
    site.expect(&both)
}

#[test]
fn files_of_another_tool_are_compared_with_a_source_that_has_no_checksums() -> anyhow::Result<()> {
    let files = with(&checkpoint("v1", 2), &shard(1, 2), &"several pieces".repeat(100_000));
    for mut site in [Site::with_share()?, Site::new(Dialect::Azure)?] {
        site.publish(&files)?;
        let dir = site.node.model_dir();
        let other = with(&files, CONFIG, &files[CONFIG].replace("v1", "v2"));
        for (copied, status) in [(&other, exit::LOCAL), (&files, exit::OK)] {
            copied.iter().try_for_each(|(name, text)| fs::write(dir.join(name), text))?;
            run(Command::new("chown").args(["-R", &user::ID.to_string()]).arg(&dir))?;
            site.download().run()?.expect_status(status)?;
            site.expect(copied)?;
        }
        site.idle_log().clear();
        site.download().run()?.expect_status(exit::OK)?;
        ensure!(site.fetched().is_empty(), "compared again: {:?}", site.fetched());
    }
    Ok(())
}
