//! Tests of what goes, and what stays, if a model does not fit.

use std::fs;
use std::io::Write as _;

use anyhow::ensure;
use e2e::agent::{AgentOutput, exit};
use e2e::events::named;
use oss_server::{Dialect, Fault, Object, Operation, Rule};

use super::{FOR_THREE, Limit, MODEL_BYTES, Site, WEIGHTS, expect_text, folder_of, wait_for_weights};
use crate::run::machine::WAY_CHOSEN;
use crate::run::url_cache::{agent, expect};

fn evictions(ended: &AgentOutput) -> Vec<String> {
    named(&ended.log, "cache_evicted").map(|event| event.str_field("message").to_owned()).collect()
}

#[test]
fn the_least_recently_used_model_makes_room() -> anyhow::Result<()> {
    for limit in [Limit::Disk, Limit::Budget] {
        let site = Site::for_three(limit)?;
        site.start_new(&["a", "b", "c"])?;
        site.expect(&site.serve("a"), "a")?;

        site.upload("d", "d");
        let lines = evictions(&site.expect(&site.serve("d"), "d")?);
        ensure!(matches!(&lines[..], [line] if line.contains(&site.url("b"))), "{limit:?}: {lines:?}");
        site.expect_cached(&["a", "c", "d"])?;

        site.take_fetched()?;
        site.expect(&site.serve("d"), "d")?;
        ensure!(site.take_fetched()? == 0 && site.stored() <= FOR_THREE, "{limit:?}");
    }
    Ok(())
}

#[test]
fn an_older_version_goes_before_any_model() -> anyhow::Result<()> {
    let site = Site::for_three(Limit::Budget)?;
    site.start_new(&["a", "b"])?;
    site.upload("b", "b2");
    site.expect(&site.serve("b"), "b2")?;
    site.expect_cached(&["a", "b", "b2"])?;

    site.start_new(&["c"])?;
    site.expect_cached(&["a", "b2", "c"])?;

    // The source has another version of this model, so no start would use its copy.
    site.upload("a", "a2");
    site.start_new(&["d"])?;
    site.expect_cached(&["b2", "c", "d"])
}

#[test]
fn a_model_stays_if_it_is_pinned_in_use_or_the_last_copy_slow() -> anyhow::Result<()> {
    for limit in [Limit::Disk, Limit::Budget] {
        let site = Site::for_three(limit)?;
        site.upload("pinned", "pinned");
        site.command(&["download", "--cache", &site.url("pinned")], exit::OK)?;
        site.start_new(&["gone", "used"])?;
        site.server().delete(&format!("gone/{WEIGHTS}"));
        let go = site.machine.home().join("go");
        let running = site.serve("used").env("WAIT_FOR", &go).spawn()?;
        wait_for_weights(&running)?;

        site.upload("new", "new");
        let refusal = site.command(&["download", "--cache", &site.url("new")], exit::LOCAL)?;
        ensure!(refusal.contains(", pinned)"), "{refusal}");
        ensure!(refusal.contains("OSSC_CACHE_SIZE") == matches!(limit, Limit::Budget), "{refusal}");

        let in_memory = site.serve("new").run()?;
        expect_text(&in_memory, "new")?;
        in_memory.expect_event(WAY_CHOSEN, &["into memory", "no room for a copy"])?;

        fs::write(&go, "")?;
        expect_text(&running.wait()?, "used")?;
        site.machine.wait_until_idle()?;
        site.expect_cached(&["pinned", "gone", "used"])?;
        ensure!(site.stored() <= FOR_THREE, "{limit:?}");

        site.expect(&site.serve("new"), "new")?;
        site.expect_cached(&["pinned", "gone", "new"])?;
    }
    Ok(())
}

#[test]
fn only_a_download_replaces_a_pinned_copy_for_lack_of_room() -> anyhow::Result<()> {
    let site = Site { budget: Some(MODEL_BYTES * 3 / 2), ..Site::roomy(Dialect::S3)? };
    site.upload("a", "v1");
    site.command(&["download", "--cache", &site.url("a")], exit::OK)?;

    site.upload("a", "v2");
    site.expect(&site.serve("a"), "v2")?.expect_event(WAY_CHOSEN, &["into memory"])?;
    site.expect_cached(&["v1"])?;

    site.command(&["download", "--cache", &site.url("a")], exit::OK)?;
    site.expect_cached(&["v2"])
}

#[test]
fn the_original_of_an_edited_file_gets_its_room_too() -> anyhow::Result<()> {
    let site = Site::for_three(Limit::Budget)?;
    site.start_new(&["a", "b", "c"])?;
    let weights = folder_of(&site.expect(&site.serve("c"), "c")?).join(WEIGHTS);
    fs::File::options().write(true).open(weights)?.write_all(b"edit")?;

    site.expect(&site.serve("c"), "c")?;
    ensure!(site.stored() <= FOR_THREE, "the edited file and its original exceed the budget");
    site.expect_cached(&["b", "c"])
}

#[test]
fn a_copy_stays_while_its_source_is_half_uploaded_or_unreadable() -> anyhow::Result<()> {
    let site = Site::for_three(Limit::Budget)?;
    site.server().put("half/config.json", Object::bytes("{}"));
    site.start_new(&["half", "denied", "c"])?;
    site.server().delete(&format!("half/{WEIGHTS}"));
    let refusal = Rule::new(Fault::Error { status: 403, code: "AccessDenied".to_owned() });
    let _refused = site.server().faults().add(refusal.operation(Operation::Get).key("denied/*"));

    site.start_new(&["d"])?;
    site.expect_cached(&["half", "denied", "d"])
}

#[test]
fn a_copy_from_another_endpoint_stays_and_that_endpoint_is_not_asked() -> anyhow::Result<()> {
    let site = Site::for_three(Limit::Budget)?;
    let other = Site::roomy(Dialect::S3)?;
    other.upload("a", "of the other");
    site.expect(&site.serve("a").option("--endpoint", other.server().endpoint()), "of the other")?;
    other.take_fetched()?;

    // This store has a model at the same URL.
    site.upload("a", "a");
    site.start_new(&["b", "c", "d"])?;
    ensure!(other.server().log().count(|_| true) == 0, "the other store was asked");
    site.expect_cached(&["of the other", "c", "d"])
}

#[test]
fn nothing_goes_for_a_model_that_is_too_large_or_cannot_be_read_slow() -> anyhow::Result<()> {
    for limit in [Limit::Disk, Limit::Budget] {
        let site = Site::for_three(limit)?;
        site.start_new(&["a", "b", "c"])?;

        site.server().put(&format!("large/{WEIGHTS}"), Object::synthetic(1, 4 * MODEL_BYTES));
        site.command(&["doctor", "download", "--cache", &site.url("large")], 1)?;
        site.command(&["download", "--cache", &site.url("large")], exit::LOCAL)?;

        site.upload("denied", "denied");
        site.command(&["doctor", "download", "--cache", &site.url("denied")], exit::OK)?;
        let refusal = Rule::new(Fault::Error { status: 403, code: "AccessDenied".to_owned() });
        let _refused = site.server().faults().add(refusal.operation(Operation::Get).key("denied/*"));
        site.command(&["download", "--cache", &site.url("denied")], exit::REFUSED)?;

        site.expect_cached(&["a", "b", "c"])?;
    }
    Ok(())
}

#[test]
fn an_eviction_leaves_the_files_of_the_user() -> anyhow::Result<()> {
    let site = Site::for_three(Limit::Disk)?;
    site.upload("a", "a");
    let notes = folder_of(&site.expect(&site.serve("a"), "a")?).join("notes.txt");
    fs::write(&notes, "mine")?;

    site.start_new(&["b", "c", "d"])?;
    site.expect_cached(&["b", "c", "d"])?;
    ensure!(fs::read(notes)? == b"mine");
    Ok(())
}

#[test]
fn a_previous_version_never_brings_a_pod_near_its_eviction() -> anyhow::Result<()> {
    for (is_tight, kept) in [(false, &["v1", "v2"][..]), (true, &["v2"])] {
        let site = Site::roomy(Dialect::S3)?;
        if is_tight {
            // One model leaves a fifth of the disk free, and two do not.
            let disk = nix::sys::statvfs::statvfs(site.disk.path())?;
            site.leave_free(disk.blocks() * disk.fragment_size() / 5 + MODEL_BYTES * 3 / 2)?;
        }

        for text in ["v1", "v2"] {
            site.upload("a", text);
            site.expect(&site.serve("a").env("KUBERNETES_SERVICE_HOST", "10.0.0.1"), text)?;
        }
        site.expect_cached(kept)?;
    }
    Ok(())
}

#[test]
fn an_empty_dir_keeps_a_previous_version_only_with_a_budget() -> anyhow::Result<()> {
    for (budget, kept) in [(None, &["v2"][..]), (Some(FOR_THREE), &["v1", "v2"])] {
        let site = Site { budget, ..Site::roomy(Dialect::S3)? };
        let volume = site.disk.path().join("volumes/kubernetes.io~empty-dir/models");
        fs::create_dir_all(&volume)?;
        fs::create_dir(site.root())?;
        e2e::user::allow_writes(&volume)?;
        e2e::scratch::run(std::process::Command::new("mount").arg("--bind").args([&volume, &site.root()]))?;

        let starts = ["v1", "v2"].into_iter().try_for_each(|text| {
            site.upload("a", text);
            site.expect(&site.serve("a").env("KUBERNETES_SERVICE_HOST", "10.0.0.1"), text).map(drop)
        });
        let result = starts.and_then(|()| site.expect_cached(kept));
        e2e::scratch::unmount(&site.root())?;
        result?;
    }
    Ok(())
}

#[test]
fn only_a_folder_that_is_all_cache_is_tagged_as_one() -> anyhow::Result<()> {
    let site = Site::roomy(Dialect::S3)?;
    site.start_new(&["a"])?;
    let tag = site.root().join("CACHEDIR.TAG");
    ensure!(fs::read_to_string(&tag)?.starts_with("Signature: 8a477f597d28d172789f06886806bc55"));

    fs::remove_file(&tag)?;
    fs::write(site.root().join("thesis.tex"), "mine")?;
    site.start_new(&["b"])?;
    ensure!(!tag.exists(), "a backup would skip the user's file");
    Ok(())
}

#[test]
fn a_budget_that_is_no_size_is_refused() -> anyhow::Result<()> {
    let site = Site::roomy(Dialect::S3)?;
    let mut download = agent(&site.machine, &["download", "--cache", &site.url("a")])?;
    for budget in ["plenty", "80"] {
        let refusal = expect(download.env("OSSC_CACHE_SIZE", budget), exit::USAGE)?;
        ensure!(refusal.contains("OSSC_CACHE_SIZE") && refusal.contains("500G"), "{refusal}");
    }

    let offline = site.serve("a").arg("--offline").env("OSSC_CACHE_SIZE", "plenty").run()?;
    offline.expect_status(exit::USAGE)?;
    ensure!(offline.output.is_empty(), "the engine was left to fetch its URL");
    Ok(())
}
