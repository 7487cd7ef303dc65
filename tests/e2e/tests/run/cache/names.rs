//! Tests of the ids of versions, of rollbacks, and of `cache rm` and `cache prune`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{AgentOutput, exit};
use e2e::events::named;
use e2e::scratch::run;
use oss_server::{Dialect, Object};

use super::{Site, WEIGHTS, folder_of};
use crate::run::machine::WAY_CHOSEN;

/// The id in the first line of a start.
fn id_of(ended: &AgentOutput) -> anyhow::Result<String> {
    let line = named(&ended.log, WAY_CHOSEN).next().context("no first line")?;
    let id = line.str_field("version_id");
    ensure!(id.len() == 8 && line.str_field("message").contains(id), "{}", line.line());
    Ok(id.to_owned())
}

/// Uploads and starts a version of the model `a`, and returns its id.
fn release(site: &Site, text: &str) -> anyhow::Result<String> {
    site.upload("a", text);
    id_of(&site.expect(&site.serve("a"), text)?)
}

#[test]
fn the_previous_version_stays_and_starts_by_its_id_without_a_request() -> anyhow::Result<()> {
    let site = Site::roomy(Dialect::S3)?;
    let first = release(&site, "v1")?;
    let good = release(&site, "v2")?;
    let bad = release(&site, "v3")?;
    site.expect_cached(&["v2", "v3"])?;
    let table = site.command(&["cache", "ls"], exit::OK)?;
    ensure!(table.contains(&good) && table.contains(&bad) && !table.contains(&first), "{table}");

    site.take_fetched()?;
    let rollback = site.serve("a").option("--model-version", good.to_uppercase());
    for start in [rollback.clone(), rollback.arg("--offline")] {
        ensure!(id_of(&site.expect(&start, "v2")?)? == good);
    }
    ensure!(site.server().log().count(|_| true) == 0, "a named version has needed a request");

    // A rollback does not make its version the newest, but keeps it from being the one that goes.
    site.expect(&site.serve("a").arg("--offline"), "v3")?;
    site.expect(&site.serve("a").option("--model-version", &good), "v2")?;
    release(&site, "v4")?;
    site.expect_cached(&["v2", "v4"])
}

#[test]
fn a_named_version_is_never_replaced_by_another() -> anyhow::Result<()> {
    let site = Site::roomy(Dialect::S3)?;
    let old = release(&site, "v1")?;
    let current = release(&site, "v2")?;
    site.command(&["cache", "rm", &old], exit::OK)?;

    let start = site.serve("a").option("--model-version", &old);
    let expect_refusal = |ended: AgentOutput, status, text: &str| {
        ended.expect_status(status)?;
        ensure!(ended.output.is_empty() && ended.log_text().contains(text), "{}", ended.log_text());
        Ok(())
    };
    expect_refusal(start.run()?, exit::LOCAL, &format!("the source has {current}"))?;
    expect_refusal(start.clone().arg("--offline").run()?, exit::LOCAL, &format!("the cache has {current}"))?;
    site.server().delete(&format!("a/{WEIGHTS}"));
    expect_refusal(start.run()?, exit::REFUSED, "no object")?;

    expect_refusal(site.serve("a").option("--model-version", "latest").run()?, exit::USAGE, "cache ls")?;
    let folder = site.machine.home().join("folder");
    expect_refusal(start.clone().option("--model-dir", folder).run()?, exit::USAGE, "--model-version")?;

    // Another machine loads a version by its id, for as long as the source has it.
    site.upload("a", "v1");
    site.command(&["cache", "rm", &site.url("a")], exit::OK)?;
    site.expect(&start, "v1").map(drop)
}

/// Checks the text of the weights in the folder that a download has printed.
fn expect_in_folder(printed: &str, text: &str) -> anyhow::Result<()> {
    let weights = std::fs::read_to_string(Path::new(printed.trim()).join(WEIGHTS))?;
    let found = weights.split_whitespace().next();
    ensure!(found == Some(text), "{printed} has {found:?}, and not {text}");
    Ok(())
}

#[test]
fn a_pinned_version_keeps_its_path() -> anyhow::Result<()> {
    let site = Site::roomy(Dialect::S3)?;
    let good = release(&site, "v1")?;
    let pinned = site
        .command(&["download", "--cache", "--quiet", "--model-version", &good, &site.url("a")], exit::OK)?;

    // Later releases still share one path.
    site.upload("a", "v2");
    let second = site.expect(&site.serve("a"), "v2")?;
    site.upload("a", "v3");
    let third = site.expect(&site.serve("a"), "v3")?;
    ensure!(folder_of(&second) == folder_of(&third));

    expect_in_folder(&pinned, "v1")
}

#[test]
fn a_pinned_version_outlasts_releases_and_names_a_changed_file() -> anyhow::Result<()> {
    let site = Site::roomy(Dialect::S3)?;
    let good = release(&site, "v1")?;
    release(&site, "v2")?;
    let pinned = site
        .command(&["download", "--cache", "--quiet", "--model-version", &good, &site.url("a")], exit::OK)?;
    release(&site, "v3")?;
    release(&site, "v4")?;
    site.command(&["cache", "prune"], exit::OK)?;
    site.expect_cached(&["v1", "v4"])?;
    ensure!(site.command(&["cache", "ls"], exit::OK)?.matches("pinned").count() == 1);

    let weights = Path::new(pinned.trim()).join(WEIGHTS);
    std::fs::write(&weights, "edit")?;
    let ended = site.serve("a").option("--model-version", &good).run()?;
    ended.expect_status(exit::LOCAL)?;
    ended.expect_event("agent_failed", &[&format!("{} was changed", weights.display())])
}

#[test]
fn a_pinned_version_that_has_got_further_files_outlasts_a_prune() -> anyhow::Result<()> {
    let site = Site::roomy(Dialect::S3)?;
    let url = site.url("a");
    site.server().put("a/optimizer.pt", Object::bytes("state"));
    let good = release(&site, "v1")?;
    let pinned =
        site.command(&["download", "--cache", "--quiet", "--model-version", &good, &url], exit::OK)?;

    // While a program uses the pinned folder, further files go into a second one.
    let reader = std::fs::File::open(Path::new(pinned.trim()).join(WEIGHTS))?;
    site.command(&["download", "--cache", "--all-files", &url], exit::OK)?;
    release(&site, "v2")?;
    drop(reader);

    site.command(&["cache", "prune"], exit::OK)?;
    site.expect_cached(&["v1", "v2"])?;
    expect_in_folder(&pinned, "v1")
}

#[test]
fn rm_takes_a_prefix_and_says_what_it_has_freed() -> anyhow::Result<()> {
    let site = Site::roomy(Dialect::S3)?;
    for model in ["qwen/v1", "qwen/v2", "qwen-large"] {
        site.upload(model, if model == "qwen-large" { "large" } else { "same" });
        site.command(&["download", "--cache", &site.url(model)], exit::OK)?;
    }

    let other_spelling = site.url("qwen/v1").replace("s3:", "s3a:");
    let said = site.command(&["cache", "rm", "--dry-run", &other_spelling], exit::OK)?;
    ensure!(said.trim_end().ends_with(" KiB"), "shared weights are not freed: {said}");
    for option in ["--dry-run", "--"] {
        let said = site.command(&["cache", "rm", option, &site.url("qwen")], exit::OK)?;
        ensure!(said.lines().count() == 3 && said.trim_end().ends_with(" 4.0 MiB"), "{said}");
    }
    site.expect_cached(&["large"])?;
    ensure!(std::fs::read_dir(site.root())?.count() == 2, "the folder of a removed URL stays");
    Ok(())
}

#[test]
fn prune_takes_an_age_or_a_size_and_keeps_a_last_copy() -> anyhow::Result<()> {
    let site = Site::roomy(Dialect::S3)?;
    site.upload("pinned", "pinned");
    site.command(&["download", "--cache", &site.url("pinned")], exit::OK)?;
    site.start_new(&["old", "gone", "b", "c"])?;
    site.server().delete(&format!("gone/{WEIGHTS}"));
    for entry in site
        .entries()?
        .iter()
        .filter(|entry| ["old", "gone"].iter().any(|name| entry["url"] == site.url(name)))
    {
        let url_file = Path::new(entry["model_dir"].as_str().context("no folder")?).with_file_name("url");
        run(Command::new("touch").args(["-d", "40 days ago"]).arg(url_file))?;
    }

    site.command(&["cache", "prune", "--older-than=30d", &site.url("b")], exit::OK)?;
    site.command(&["cache", "prune", "--older-than=6w"], exit::OK)?;
    ensure!(site.entries()?.len() == 5);

    let said = site.command(&["cache", "prune", "--older-than=30d"], exit::OK)?;
    ensure!(said.contains(&format!("kept {}", site.url("gone"))) && said.contains("freed 4.0 MiB"), "{said}");
    site.expect_cached(&["pinned", "gone", "b", "c"])?;

    site.command(&["cache", "prune", "--max-size=13M"], exit::OK)?;
    site.expect_cached(&["pinned", "gone", "c"])?;
    site.command(&["cache", "prune", "--max-size=0"], exit::OK)?;
    site.expect_cached(&["gone"])
}

#[test]
fn rm_and_prune_say_whose_something_is() -> anyhow::Result<()> {
    let site = Site::roomy(Dialect::S3)?;
    site.upload("a", "a");
    site.command(&["download", &site.url("a"), "mine"], exit::OK)?;
    let snapshot = site.machine.cache().join("models--org--name/snapshots/1");
    std::fs::create_dir_all(&snapshot)?;

    for (name, owner) in [
        ("hf://org/name@main", "`hf cache rm model/org/name`"),
        ("org/name", "`hf cache rm model/org/name`"),
        (&snapshot.display().to_string(), "`hf cache rm model/org/name`"),
        ("ms://org/name", "ModelScope"),
        ("mine", "a model directory of yours"),
        ("/usr", "the user with the id 0"),
        (&site.url("a"), "the cache has no model"),
    ] {
        for command in ["rm", "prune"] {
            let said = site.command(&["cache", command, name], exit::USAGE)?;
            ensure!(said.contains(owner), "{name}: {said}");
        }
    }
    ensure!(site.machine.home().join("mine").join(WEIGHTS).exists());
    Ok(())
}
