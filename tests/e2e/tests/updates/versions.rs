//! Tests that an update never costs the model, and that a directory has one version.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, AgentCommand, Build, TIMEOUT, exit};
use e2e::process::kill_together;
use e2e::scratch::run;
use oss_server::{Dialect, Fault, Object, Operation, Rule};

use super::failures::denial;
use super::{CONFIG, Files, SINGLE, Site, checkpoint, expect_in, shard, with, without};
use crate::download::MISSING;
use crate::recovery::keeper::{keepers, wait_keeper_exit, wait_keeper_exit_of};

/// Files with these names. The word `large` in a name stands for weights of a real size.
pub(super) fn named(version: &str, names: &str) -> Files {
    let text =
        |name: &str| format!("{name} of {version}").repeat(if name.contains("large") { 1000 } else { 1 });
    names.split(' ').map(|name| (name.to_owned(), text(name))).collect()
}

impl Site {
    /// Uploads a version to a prefix of its own, and returns its URL.
    pub(super) fn upload_to(&self, folder: &str, files: &Files) -> String {
        let origin = self.node.origin();
        for (name, text) in files {
            origin.server().put(&format!("models/{folder}/{name}"), Object::bytes(text.clone()));
        }
        origin.path().replace("test/", &format!("{folder}/"))
    }

    /// Each way to load a URL into the model directory: two of the user, and two with an agent.
    pub(super) fn ways(&self, url: &str) -> [AgentCommand; 4] {
        let read_all = r#"find "$0" -name .ossc -prune -o -type f -exec cat {} + >/dev/null"#;
        let program = ["sh", "-c", read_all, &self.node.model_dir().to_string_lossy()].map(str::to_owned);
        let agent = self.node.agent().option("--from", url);
        let run = agent.clone().subcommand("run").command(program);
        let as_user = run.clone().wrapped_by(e2e::user::SETPRIV);
        [self.download_from(url), as_user, agent.arg("--exit-when-complete"), run.arg("--sudo")]
    }

    /// Loses what the disk has not stored. The journal has all changes of names, as some seconds after them.
    pub(super) fn lose_power(&self) -> anyhow::Result<()> {
        let (disk, _device) = (self.node.disk(), self.node.disk().device()?);
        File::create(disk.path().join("commit"))?.sync_all()?;
        run(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(disk.path()))?;
        disk.mount_again()
    }
}

#[test]
fn the_beginning_of_an_upload_costs_no_weights() -> anyhow::Result<()> {
    let flat = "config.json large.safetensors";
    for (loaded, begun) in [
        (flat, "README.md"),
        (flat, "config.json rng_state.pth"),
        (flat, "adapter_config.json"),
        (flat, "large-00001-of-00003.gguf large-00002-of-00003.gguf"),
        (".metadata large_0.distcp", ".metadata"),
    ] {
        let (old, new) = (named("v1", loaded), named("v2", begun));
        let mut site = Site::with_download(&old)?;
        site.upload(&new);
        let dir = site.node.model_dir();
        let has = |(name, text): (&String, &String)| {
            std::fs::read_to_string(dir.join(name)).is_ok_and(|found| found == *text)
        };
        let agent = site.node.agent().arg("--exit-when-complete");
        for start in [site.download(), agent.clone()] {
            let ended = start.run()?;
            ensure!(old.iter().all(has), "{begun} has replaced {loaded}");
            ended.expect_status(MISSING)?;
            ensure!(ended.log_text().contains("--force-update"), "{}", ended.log_text());
        }
        agent.arg("--force-update").run()?.expect_status(exit::OK)?;
        ensure!(new.iter().all(has) && !old.iter().any(has), "{begun} has not replaced {loaded}");
        wait_keeper_exit(&site.node)?;
    }
    Ok(())
}

#[test]
fn the_cache_of_a_hub_keeps_its_weights_for_a_commit_without_any() -> anyhow::Result<()> {
    for (store, variable) in
        [(Dialect::HuggingFace, "HF_HUB_CACHE"), (Dialect::ModelScope, "MODELSCOPE_CACHE")]
    {
        let (mut site, old) = (Site::new(store)?, checkpoint("v1", 0));
        let download = site.node.agent().subcommand("download").arg(site.url());
        let download = download.env(variable, site.node.model_dir());
        site.upload(&old);
        download.run()?.expect_status(exit::OK)?;
        site.upload(&named("v2", "README.md"));
        download.run()?.expect_status(MISSING)?;
        expect_in(&snapshot(&site, store)?, &old)?;
    }
    Ok(())
}

/// The folder in which programs find the model of a hub.
pub(super) fn snapshot(site: &Site, store: Dialect) -> anyhow::Result<std::path::PathBuf> {
    let cache = site.node.model_dir();
    if store == Dialect::ModelScope {
        return Ok(cache.join("models/org--name/snapshots/master"));
    }
    let model = cache.join("models--org--name");
    Ok(model.join("snapshots").join(std::fs::read_to_string(model.join("refs/main"))?))
}

#[test]
fn half_a_version_under_another_prefix_replaces_nothing_in_any_way() -> anyhow::Result<()> {
    let old = checkpoint("v1", 3);
    let site = Site::with_download(&old)?;
    for start in site.ways(&site.upload_to("v2", &without(&checkpoint("v2", 3), &[&shard(3, 3)]))) {
        let ended = start.run()?;
        site.expect(&old)?;
        ended.expect_status(MISSING)?;
        ensure!(!ended.log_text().contains("readers cannot wait"), "a fallback: {}", ended.log_text());
    }
    Ok(())
}

#[test]
fn a_version_under_another_prefix_replaces_the_last_one_as_a_whole() -> anyhow::Result<()> {
    let extras = named("v1", "adapter_config.json chat_template.jinja");
    for way in 0..4 {
        let site = Site::with_download(&checkpoint("v1", 2).into_iter().chain(extras.clone()).collect())?;
        let new = checkpoint("v2", way % 3);
        site.ways(&site.upload_to("v2", &new))[way].run()?.expect_status(exit::OK)?;
        site.expect(&new)?;
        wait_keeper_exit(&site.node)?;
    }
    Ok(())
}

/// Lets a download of a version under a prefix of its own fail, and returns its URL.
fn fail_update(site: &Site, folder: &str, files: &Files) -> anyhow::Result<String> {
    let (url, denied) =
        (site.upload_to(folder, files), site.node.origin().server().faults().add(denial(SINGLE)));
    site.download_from(&url).run()?.expect_status(MISSING)?;
    denied.remove();
    Ok(url)
}

#[test]
fn the_emptied_prefix_of_a_failed_update_costs_no_weights() -> anyhow::Result<()> {
    let old = checkpoint("v1", 0);
    let site = Site::with_download(&old)?;
    let url = fail_update(&site, "v2", &checkpoint("v2", 0))?;
    for name in old.keys() {
        site.node.origin().server().delete(&format!("models/v2/{name}"));
    }
    site.upload_to("v2", &named("v2", "README.md"));
    let ended = site.download_from(&url).run()?;
    site.expect(&old)?;
    ended.expect_status(MISSING)
}

#[test]
fn a_version_goes_as_a_whole_after_failed_updates() -> anyhow::Result<()> {
    let version = |name, template| with(&checkpoint(name, 0), "chat_template.jinja", template);
    for template in ["equal", "another"] {
        let site = Site::with_download(&version("v1", "equal"))?;
        fail_update(&site, "v2", &version("v2", template))?;
        fail_update(&site, "v3", &checkpoint("v3", 0))?;
        site.download_from(&site.upload_to("v4", &checkpoint("v4", 0))).run()?.expect_status(exit::OK)?;
        site.expect(&checkpoint("v4", 0))?;
    }
    Ok(())
}

#[test]
fn a_configuration_that_a_failed_update_has_kept_still_belongs_to_its_weights() -> anyhow::Result<()> {
    let old = checkpoint("v1", 0);
    let site = Site::with_download(&old)?;
    fail_update(&site, "v2", &with(&old, SINGLE, "other weights"))?;
    site.agent().arg("--offline").arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    wait_keeper_exit(&site.node)?;
    let ended = site.download_from(&site.upload_to("v3", &named("v3", CONFIG))).wrapped_by([""; 0]).run()?;
    site.expect(&old)?;
    ended.expect_status(MISSING)
}

#[test]
fn an_adapter_stays_beside_each_version_of_its_base() -> anyhow::Result<()> {
    let site = Site::with_download(&with(&checkpoint("v1", 0), "README.md", "base"))?;
    let adapter = named("adapter", "README.md adapter_config.json adapter_model.safetensors");
    site.download_from(&site.upload_to("adapter", &adapter)).run()?.expect_status(exit::OK)?;
    site.expect(&checkpoint("v1", 0).into_iter().chain(adapter.clone()).collect())?;
    site.download_from(&site.upload_to("v2", &checkpoint("v2", 2))).run()?.expect_status(exit::OK)?;
    site.expect(&checkpoint("v2", 2).into_iter().chain(adapter).collect())
}

#[test]
fn an_update_survives_a_power_loss() -> anyhow::Result<()> {
    let version = |name: &str| with(&checkpoint(name, 0), SINGLE, &name.repeat(500_000));
    for (store, variable, is_agent) in [
        (Dialect::Oss, "MODEL_DIR", false),
        (Dialect::Oss, "MODEL_DIR", true),
        (Dialect::HuggingFace, "HF_HUB_CACHE", false),
        (Dialect::HuggingFace, "HF_HUB_CACHE", true),
        (Dialect::ModelScope, "MODELSCOPE_CACHE", false),
    ] {
        let mut site = Site::new(store)?;
        let dir = site.node.model_dir();
        let start = site.node.agent().env_remove("MODEL_DIR").env(variable, &dir);
        let start = match (is_agent, store.is_hub()) {
            (true, _) => start.arg("--exit-when-complete"),
            (false, true) => start.subcommand("download").arg(site.url()),
            (false, false) => site.download(),
        };
        site.upload(&version("v1"));
        start.clone().arg("--fsync").run()?.expect_status(exit::OK)?;
        site.upload(&version("v2"));
        start.run()?.expect_status(exit::OK)?;
        wait_keeper_exit_of(&if store.is_hub() { dir.join("models--org--name/ossc") } else { dir.clone() })?;
        site.lose_power()?;
        let folder = if store.is_hub() { snapshot(&site, store)? } else { dir };
        expect_in(&folder, &version("v2")).with_context(|| format!("{store:?}, agent: {is_agent}"))?;
    }
    Ok(())
}

#[test]
fn a_file_that_is_added_to_a_model_survives_a_power_loss() -> anyhow::Result<()> {
    let (mut site, old) = (Site::new(Dialect::Oss)?, checkpoint("v1", 2));
    site.upload(&old);
    site.download().arg("--fsync").run()?.expect_status(exit::OK)?;
    let new = with(&old, "chat_template.jinja", "t");
    site.upload(&new);
    site.download().run()?.expect_status(exit::OK)?;
    site.lose_power()?;
    expect_in(&site.node.model_dir(), &new)
}

#[test]
fn shards_that_are_overwritten_during_an_update_replace_nothing() -> anyhow::Result<()> {
    let (old, new, first) = (checkpoint("v1", 3), checkpoint("v2", 3), shard(1, 3));
    for way in [0, 2, 3] {
        let mut site = Site::with_download(&old)?;
        site.upload(&with(&old, &first, &new[&first]));
        let (server, start) = (site.node.origin().server(), &site.ways(&site.url())[way]);
        let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
        let held = server.faults().add(stall.key(&format!("*{first}")));
        let running = start.spawn()?;
        ensure!(held.wait_held(1, TIMEOUT), "no request");
        site.upload_to("test", &without(&new, &[&first]));
        held.remove();
        let ended = running.wait()?;
        ended.expect_status(MISSING)?;
        wait_keeper_exit(&site.node)?;
        // The program of `run` has not ended in time for a rollback.
        if way == 3 && ended.log_text().contains("earlier_version_hidden") {
            site.expect(&without(&old, &[&first]))?;
            site.agent().arg("--offline").arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
        }
        site.expect(&old)?;
        start.run()?.expect_status(exit::OK)?;
        site.expect(&new)?;
        wait_keeper_exit(&site.node)?;
    }
    Ok(())
}

#[test]
fn an_agent_that_restarts_on_a_change_loads_the_shards_that_were_overwritten() -> anyhow::Result<()> {
    let (old, new, first) = (checkpoint("v1", 2), checkpoint("v2", 2), shard(1, 2));
    let mut site = Site::with_download(&old)?;
    site.upload(&with(&old, &first, &new[&first]));
    let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
    let held = site.node.origin().server().faults().add(stall.key(&format!("*{first}")));
    let running = site.agent().option("--on-change", "restart").arg("--exit-when-complete").spawn()?;
    ensure!(held.wait_held(1, TIMEOUT), "no request");
    site.upload_to("test", &without(&new, &[&first]));
    held.remove();
    running.wait()?.expect_status(exit::OK)?;
    site.expect(&new)?;
    wait_keeper_exit(&site.node)
}

/// Lets the power fail when an agent has completed an update, and hides incomplete files as a boot does. Returns both versions.
fn lose_power_before_sync(
    site: &mut Site,
    start: &AgentCommand,
    model_dir: &Path,
) -> anyhow::Result<[Files; 2]> {
    let [old, new] = ["v1", "v2"].map(|name| with(&checkpoint(name, 0), SINGLE, &name.repeat(500_000)));
    site.upload(&old);
    start.clone().arg("--exit-when-complete").arg("--fsync").run()?.expect_status(exit::OK)?;
    wait_keeper_exit_of(model_dir)?;
    site.upload(&new);
    let mut agent = start.clone().arg("--no-fsync").spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    kill_together(&[keepers(model_dir)?, vec![agent.process().pid()?]].concat())?;
    agent.wait()?;
    wait_keeper_exit_of(model_dir)?;
    site.lose_power()?;
    run(Command::new(Build::UnderTest.binary()?).args(["hide", "--state-dir"]).arg(site.node.state_dir()))?;
    Ok([old, new])
}

#[test]
fn a_directory_has_a_whole_version_after_a_power_loss_before_the_sync() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    let (start, dir) = (site.agent(), site.node.model_dir());
    let [old, new] = lose_power_before_sync(&mut site, &start, &dir)?;
    start.arg("--offline").arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    // The agent syncs within seconds.
    site.expect(&old).or_else(|_| site.expect(&new))
}

#[test]
fn pointers_of_git_lfs_replace_no_weights() -> anyhow::Result<()> {
    let (mut site, old) = (Site::with_share()?, checkpoint("v1", 0));
    site.publish(&old)?;
    site.download().run()?.expect_status(exit::OK)?;
    let pointer =
        format!("version https://git-lfs.github.com/spec/v1\noid sha256:{:064}\nsize 4000000000\n", 0);
    site.publish(&with(&old, SINGLE, &pointer))?;
    super::shares::expect_error(&site.download(), MISSING, &["git lfs pull"])?;
    site.expect(&old)
}

#[test]
fn a_dry_run_names_the_changes_of_an_update_and_makes_none() -> anyhow::Result<()> {
    let old = with(&checkpoint("v1", 0), "notes.md", "old");
    let mut site = Site::with_download(&old)?;
    let new = with(&without(&old, &["notes.md"]), SINGLE, "of a new version");
    site.upload(&new);
    let ended = site.download().arg("--dry-run").run()?;
    ended.expect_status(exit::OK)?;
    let expected = "fetch model.safetensors (16 B)\nremove notes.md\ndry run: 1 to fetch, 1 to remove";
    ensure!(ended.output.trim() == expected, "{}", ended.output);
    site.expect(&old)?;
    let ended = site.download().run()?;
    ended.expect_event("update_started", &["notes.md"])?;
    ended.expect_event("file_unlisted", &["notes.md"])?;
    ended.expect_event("file_replaced", &[])?;
    ensure!(ended.log_text().matches("WARN").count() == 1, "{}", ended.log_text());
    Ok(())
}

#[test]
fn a_refused_dry_run_names_the_changes_and_the_reason() -> anyhow::Result<()> {
    let old = checkpoint("v1", 0);
    let mut site = Site::with_download(&old)?;
    site.upload(&with(&Files::new(), CONFIG, "new"));
    let ended = site.download().arg("--dry-run").run()?;
    ended.expect_status(MISSING)?;
    let expected = "fetch config.json (3 B)\nremove model.safetensors\ndry run: 1 to fetch, 1 to remove";
    ensure!(ended.output.trim() == expected, "{}", ended.output);
    ensure!(ended.log_text().contains("no weights"), "{}", ended.log_text());
    site.expect(&old)
}

/// Empties the current ready files, as a power loss does before the kernel has written them.
fn tear_ready_files(model_dir: &Path) -> anyhow::Result<()> {
    let paths = std::fs::read_dir(model_dir.join(".ossc/ready"))?.flatten().map(|entry| entry.path());
    Ok(paths.filter(|path| path.extension().is_none()).try_for_each(|path| std::fs::write(path, ""))?)
}

#[test]
fn a_configuration_goes_with_its_weights_after_failed_updates_and_torn_records() -> anyhow::Result<()> {
    let old = checkpoint("v1", 0);
    let site = Site::with_download(&old)?;
    fail_update(&site, "v2", &with(&old, SINGLE, "other weights"))?;
    fail_update(&site, "v3", &checkpoint("v3", 0))?;
    tear_ready_files(&site.node.model_dir())?;
    let new = named("v4", SINGLE);
    site.download_from(&site.upload_to("v4", &new)).run()?.expect_status(exit::OK)?;
    site.expect(&new)
}

#[test]
fn blobs_that_a_power_loss_has_damaged_with_their_records_are_fetched_again() -> anyhow::Result<()> {
    let (mut site, files) =
        (Site::new(Dialect::HuggingFace)?, with(&checkpoint("v1", 2), &shard(1, 2), &"v1".repeat(500_000)));
    let start = site.node.agent().env_remove("MODEL_DIR").env("HF_HUB_CACHE", site.node.model_dir());
    let start = start.subcommand("download").arg(site.url()).wrapped_by(e2e::user::SETPRIV);
    site.upload(&files);
    start.clone().arg("--no-fsync").run()?.expect_status(exit::OK)?;
    site.lose_power()?;
    // An engine reads its configuration, whose hole the page cache then hides.
    let blobs = std::fs::read_dir(site.node.model_dir().join("models--org--name/blobs"))?.flatten();
    for blob in blobs.filter(|blob| blob.metadata().is_ok_and(|about| about.len() < 100)) {
        std::fs::read(blob.path())?;
    }
    start.run()?.expect_status(exit::OK)?;
    expect_in(&snapshot(&site, Dialect::HuggingFace)?, &files)
}

/// The power fails while an agent shows `new` in place of version 1.
fn site_with_torn_update(new: &Files) -> anyhow::Result<Site> {
    let mut site = Site::new(Dialect::Oss)?;
    let (start, dir) = (site.agent(), site.node.model_dir());
    site.upload(&checkpoint("v1", 0));
    start.clone().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    wait_keeper_exit_of(&dir)?;
    nix::unistd::syncfs(std::fs::File::open(&dir)?)?;
    site.upload(new);
    let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
    let _stalled = site.node.origin().server().faults().add(stall);
    let mut agent = start.spawn()?;
    agent.wait_for("files_visible")?;
    kill_together(&[keepers(&dir)?, vec![agent.process().pid()?]].concat())?;
    agent.wait()?;
    wait_keeper_exit_of(&dir)?;
    site.node.origin().server().faults().clear();
    site.lose_power()?;
    tear_ready_files(&dir)?;
    // The page cache then hides the hole.
    for name in new.keys().filter(|name| name.ends_with(".safetensors")) {
        ensure!(std::fs::read(dir.join(name))?.iter().all(|byte| *byte == 0), "no zeros");
    }
    Ok(site)
}

#[test]
fn the_zeros_of_an_update_with_torn_records_are_no_edit() -> anyhow::Result<()> {
    let new = checkpoint("v2", 0);
    let site = site_with_torn_update(&new)?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    site.expect(&new)
}

#[test]
fn a_rollback_hides_new_files_whose_records_are_torn() -> anyhow::Result<()> {
    for new in [named("v2", "renamed.safetensors"), checkpoint("v2", 0)] {
        let site = site_with_torn_update(&new)?;
        site.agent().arg("--exit-when-complete").arg("--offline").run()?.expect_status(exit::OK)?;
        site.expect(&checkpoint("v1", 0))?;
    }
    Ok(())
}

#[test]
fn the_next_download_of_a_user_repairs_a_first_one_after_a_power_loss() -> anyhow::Result<()> {
    let old = checkpoint("v1", 2);
    let mut site = Site::new(Dialect::Oss)?;
    site.upload(&old);
    site.download().arg("--no-fsync").run()?.expect_status(exit::OK)?;
    site.lose_power()?;
    site.download().run()?.expect_status(exit::OK)?;
    site.expect(&old)
}
