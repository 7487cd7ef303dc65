//! Tests of files that versions, URLs and choices of files have in common.

use std::fs::{self, File};
use std::io::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::ensure;
use e2e::agent::exit;
use e2e::events::named;
use oss_server::{Dialect, Object};

use super::{Limit, MODEL_BYTES, Site, WEIGHTS, expect_text, folder_of, wait_for_weights};

#[test]
fn releases_that_differ_in_their_configuration_are_fetched_and_stored_once_slow() -> anyhow::Result<()> {
    const WEIGHT_BYTES: u64 = 16 << 20;

    for dialect in [Dialect::S3, Dialect::Oss] {
        let site = Site::roomy(dialect)?;
        let url = |release| site.url(&format!("release-{release}"));
        for release in 0..15 {
            let uploaded = UNIX_EPOCH + Duration::from_secs(1_600_000_000 + release);
            let weights = Object::synthetic(1, WEIGHT_BYTES).last_modified(uploaded);
            site.server().put(&format!("release-{release}/{WEIGHTS}"), weights);
            site.server().put(&format!("release-{release}/config.json"), Object::bytes(release.to_string()));
            site.command(&["download", "--cache", &url(release)], exit::OK)?;
        }

        let limit = WEIGHT_BYTES * 105 / 100;
        let (fetched, stored) = (site.take_fetched()?, site.stored());
        ensure!(fetched <= limit && stored <= limit, "{dialect:?}: fetched {fetched}, stored {stored}");

        // Each release has its own time of upload, which must not make the others look edited.
        for release in [0, 14] {
            let log = site.command(&["download", "--cache", "--log-level=info", &url(release)], exit::OK)?;
            ensure!(!log.contains("compar") && log.contains("fetched 0 B"), "{log}");
            site.command(&["verify", "--deep", &url(release)], exit::OK)?;
        }
    }
    Ok(())
}

#[test]
fn weights_of_the_same_size_are_not_taken_for_equal() -> anyhow::Result<()> {
    let site = Site::roomy(Dialect::S3)?;
    site.start_new(&["a", "b"])?;
    ensure!(site.take_fetched()? >= 2 * MODEL_BYTES);
    site.expect_cached(&["a", "b"])
}

#[test]
fn an_edit_of_one_model_never_reaches_a_start_of_another() -> anyhow::Result<()> {
    let site = Site::roomy(Dialect::S3)?;
    let mut folders = Vec::new();
    for model in ["a", "b"] {
        site.upload(model, "same");
        site.server().put(&format!("{model}/config.json"), Object::bytes("{}"));
        folders.push(folder_of(&site.expect(&site.serve(model), "same")?));
    }
    ensure!(site.stored() < 2 * MODEL_BYTES, "the weights are not shared");

    // Root writes into a read-only file, and keeps its size.
    File::options().write(true).open(folders[0].join("config.json"))?.write_all(b"[]")?;
    ensure!(fs::read(folders[1].join("config.json"))? == b"{}");
    File::options().write(true).open(folders[0].join(WEIGHTS))?.write_all(b"edit")?;

    site.serve("b").arg("--offline").run()?.expect_status(exit::LOCAL)?;
    site.expect(&site.serve("b"), "same")?;
    ensure!(fs::read(folders[0].join(WEIGHTS))?.starts_with(b"edit"), "the edit is lost");

    site.upload("c", "same");
    site.expect(&site.serve("c"), "same").map(drop)
}

#[test]
fn a_model_that_shares_its_weights_with_one_that_stays_is_not_evicted_in_vain() -> anyhow::Result<()> {
    let site = Site::for_three(Limit::Budget)?;
    for model in ["old-prefix", "pinned"] {
        site.upload(model, "same");
    }
    site.expect(&site.serve("old-prefix"), "same")?;
    site.command(&["download", "--cache", &site.url("pinned")], exit::OK)?;
    site.start_new(&["b", "c"])?;

    site.upload("d", "d");
    let ended = site.expect(&site.serve("d"), "d")?;
    ensure!(named(&ended.log, "cache_evicted").count() == 1, "{}", ended.log_text());
    site.expect_cached(&["same", "c", "d"])?;
    site.expect(&site.serve("old-prefix").arg("--offline"), "same").map(drop)
}

#[test]
fn files_are_added_to_the_one_entry_of_a_version() -> anyhow::Result<()> {
    let site = Site::roomy(Dialect::S3)?;
    let url = site.url("a");
    site.upload("a", "a");
    for name in ["optimizer.pt", "original/model.pth"] {
        site.server().put(&format!("a/{name}"), Object::bytes(name));
    }
    let folder = folder_of(&site.expect(&site.serve("a"), "a")?);
    let id = site.entries()?[0]["version"].clone();
    site.take_fetched()?;

    site.command(&["download", "--cache", "--include=original/*", &url], exit::OK)?;
    let entries = site.entries()?;
    ensure!(entries.len() == 1 && entries[0]["version"] == id, "{entries:?}");
    ensure!(folder.join("original/model.pth").exists() && !folder.join("optimizer.pt").exists());
    ensure!(folder_of(&site.expect(&site.serve("a").arg("--offline"), "a")?) == folder);

    // The folder of a running program stays as it is, and goes after the program.
    let go = site.machine.home().join("go");
    let running = site.serve("a").env("WAIT_FOR", &go).spawn()?;
    wait_for_weights(&running)?;
    site.command(&["download", "--cache", "--all-files", &url], exit::OK)?;
    ensure!(!folder.join("optimizer.pt").exists(), "a program's folder has changed");
    fs::write(go, "")?;
    expect_text(&running.wait()?, "a")?;
    site.machine.wait_until_idle()?;

    let with_all = folder_of(&site.expect(&site.serve("a"), "a")?);
    ensure!(with_all.join("optimizer.pt").exists() && site.entries()?.len() == 1);
    ensure!(site.take_fetched()? < 100, "a file was fetched twice");
    Ok(())
}

#[test]
fn a_cached_prefix_serves_the_url_of_a_file_in_it() -> anyhow::Result<()> {
    let site = Site::roomy(Dialect::S3)?;
    site.machine.install("llama-server", "#!/bin/sh\ncat \"$2\"\n")?;
    let files = ["one.gguf", "q4/m-00001-of-00002.gguf", "q4/m-00002-of-00002.gguf"];
    for name in files {
        site.server().put(&format!("all/{name}"), Object::bytes(name));
    }
    let start = |name: &str| {
        let start = site.machine.run().env_remove("OSSC_FROM").envs(site.variables()).arg("--offline");
        start.command(["llama-server", "-m", &site.url(&format!("all/{name}"))]).run()
    };

    // Half of a series is no model.
    let half = ["download", "--cache", "--include=*1-of-*", "--force-update", &site.url("all")];
    site.command(&half, exit::OK)?;
    start(files[1])?.expect_status(exit::LOCAL)?;

    site.command(&["download", "--cache", "--all-files", &site.url("all")], exit::OK)?;
    for name in &files[..2] {
        let ended = start(name)?;
        ended.expect_status(exit::OK)?;
        ensure!(ended.output.trim() == *name, "{}", ended.output);
    }
    start("other.gguf")?.expect_status(exit::LOCAL)?;
    site.machine.wait_until_idle()
}
