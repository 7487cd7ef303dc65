//! Tests that an incomplete update returns to the old version.

use std::fs;
use std::path::PathBuf;

use anyhow::ensure;
use e2e::agent::{AgentCommand, FILE_COMPLETE, TIMEOUT, exit};
use e2e::eventually::eventually;
use nix::sys::signal::Signal;
use oss_server::{Dialect, Fault, Operation, Rule};

use super::failures::denial;
use super::{CONFIG, Files, INDEX, Site, UNCHECKED, checkpoint, expect_in, files_in, shard, with, without};
use crate::download::MISSING;
use crate::recovery::keeper::wait_keeper_exit_of;

/// A directory or a snapshot of ModelScope that has `old`, while its source has `new`.
struct Update {
    site: Site,
    /// Where engines read, and the model directory.
    folders: [PathBuf; 2],
    start: AgentCommand,
    download: AgentCommand,
    old: Files,
    new: Files,
}

impl Update {
    fn new(store: Dialect, old_shards: usize) -> anyhow::Result<Self> {
        let mut site = Site::new(store)?;
        let (dir, agent) = (site.node.model_dir(), site.node.agent());
        let (folders, start, download) = if store.is_hub() {
            let start = agent.env_remove("MODEL_DIR").env("MODELSCOPE_CACHE", &dir);
            let download = start.clone().subcommand("download").arg(site.node.origin().path());
            (
                ["snapshots/master", "ossc"].map(|name| dir.join("models/org--name").join(name)),
                start,
                download,
            )
        } else {
            ([dir.clone(), dir], agent, site.download().wrapped_by([""; 0]))
        };
        let (old, new) = (
            with(&checkpoint("v1", old_shards), "a.txt", "same"),
            with(&checkpoint("v2", 3), "a.txt", "same"),
        );
        site.upload(&old);
        download.run()?.expect_status(exit::OK)?;
        site.upload(&new);
        Ok(Self { site, folders, start, download, old, new })
    }

    /// With a single file, with other names for the shards, and with the same.
    fn all(store: Dialect) -> impl Iterator<Item = anyhow::Result<Self>> {
        [0, 2, 3].into_iter().map(move |shards| Self::new(store, shards))
    }

    fn agent(&self) -> AgentCommand {
        self.start.clone().arg("--exit-when-complete").option("--takeover-deadline", "0")
    }

    fn expect(&self, files: &Files) -> anyhow::Result<()> {
        wait_keeper_exit_of(&self.folders[1])?;
        expect_in(&self.folders[0], files)
    }

    /// Starts a load, and kills it when only the last shard is missing.
    fn kill(&self, start: &AgentCommand) -> anyhow::Result<()> {
        self.kill_only(start)?.wait()?;
        wait_keeper_exit_of(&self.folders[1])
    }

    /// The same, but a keeper may stay.
    fn kill_only(&self, start: &AgentCommand) -> anyhow::Result<e2e::agent::Agent> {
        let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
        let held = self.site.node.origin().server().faults().add(stall.key(&format!("*{}", shard(3, 3))));
        let mut running = start.clone().arg(UNCHECKED).spawn()?;
        for name in [CONFIG, INDEX, &shard(1, 3), &shard(2, 3)] {
            running.log().wait_for(name, TIMEOUT, |line| {
                line.name() == FILE_COMPLETE && line.str_field("file") == name
            })?;
        }
        running.process().signal(Signal::SIGKILL)?;
        running.process().wait(TIMEOUT)?;
        held.remove();
        Ok(running)
    }

    /// Runs a load of which the source refuses the last shard.
    fn fail(&self, start: &AgentCommand, status: i32) -> anyhow::Result<()> {
        let denied = self.site.node.origin().server().faults().add(denial(&shard(3, 3)));
        start.run()?.expect_status(status)?;
        denied.remove();
        Ok(())
    }
}

#[test]
fn a_failed_update_shows_the_old_version_and_keeps_its_progress_slow() -> anyhow::Result<()> {
    for (update, is_agent_next) in Update::all(Dialect::Oss).zip([true, false].into_iter().cycle()) {
        let update = update?;
        update.fail(&update.agent(), MISSING)?;
        update.expect(&update.old)?;
        update.site.idle_log().clear();
        if is_agent_next { update.agent() } else { update.download.clone() }
            .run()?
            .expect_status(exit::OK)?;
        update.expect(&update.new)?;
        let fetched = update.site.fetched();
        ensure!(fetched.iter().all(|name| *name == shard(3, 3) || name == INDEX), "fetched: {fetched:?}");
    }
    Ok(())
}

#[test]
fn a_source_may_take_an_update_back_and_repeat_it_slow() -> anyhow::Result<()> {
    for update in Update::all(Dialect::Oss) {
        let mut update = update?;
        update.fail(&update.agent(), MISSING)?;
        for version in [update.old.clone(), update.new.clone()] {
            update.site.upload(&version);
            update.download.run()?.expect_status(exit::OK)?;
            update.expect(&version)?;
        }
    }
    Ok(())
}

#[test]
fn the_old_version_returns_after_a_program_that_has_failed_slow() -> anyhow::Result<()> {
    let update = Update::new(Dialect::Oss, 2)?;
    let program = ["env", "HF_HUB_OFFLINE=1", "cat", &update.folders[0].join(shard(3, 3)).to_string_lossy()]
        .map(str::to_owned);
    update.fail(&update.start.clone().command(program), 1)?;
    update.expect(&update.old)?;
    Ok(())
}

#[test]
fn a_service_that_is_stopped_in_an_update_shows_the_old_version_slow() -> anyhow::Result<()> {
    let update = Update::new(Dialect::Oss, 2)?;
    let denied = update.site.node.origin().server().faults().add(denial(&shard(3, 3)));
    let service = update.start.spawn()?;
    service.wait_for(e2e::agent::FILES_VISIBLE)?;
    service.terminate()?.expect_status(exit::OK)?;
    denied.remove();
    expect_in(&update.folders[0], &update.old)?;
    Ok(())
}

#[test]
fn a_program_that_succeeds_leaves_its_version_and_no_old_files_slow() -> anyhow::Result<()> {
    let mut update = Update::new(Dialect::Oss, 2)?;
    let dir = update.folders[0].clone();
    let run = |files| {
        update.start.clone().subcommand("run").arg("--sudo").command([
            "sh",
            "-c",
            &format!("cd {}; cat {files}", dir.display()),
        ])
    };
    let (of_all, of_one) = (run("*"), run(CONFIG));
    of_all.run()?.expect_status(exit::OK)?;
    update.expect(&update.new)?;
    ensure!(fs::read_dir(dir.join(".ossc/incoming"))?.next().is_none(), "the old files are left");
    update.site.upload(&checkpoint("v3", 3));
    let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
    let held = update.site.node.origin().server().faults().add(stall.key("*.safetensors"));
    let running = of_one.spawn()?;
    // Otherwise it may wait for programs that the command has started elsewhere.
    running.wait_for("command_exited")?;
    running.terminate()?;
    held.remove();
    ensure!(fs::read_to_string(dir.join(CONFIG))?.ends_with("v3"), "the old version is back");
    wait_keeper_exit_of(&dir)
}

#[test]
fn a_program_that_has_read_new_shards_gets_no_old_ones_slow() -> anyhow::Result<()> {
    let update = Update::new(Dialect::Oss, 3)?;
    let denied = update.site.node.origin().server().faults().add(denial(&shard(3, 3)));
    let service = update.start.clone().option("--restart-deadline", "0").spawn()?;
    service.wait_for(e2e::agent::FILES_VISIBLE)?;
    ensure!(fs::read(update.folders[0].join(shard(3, 3))).is_err(), "a refused file was read");
    service.terminate()?.expect_event("earlier_version_hidden", &["--offline"])?;
    denied.remove();
    update.fail(&update.agent(), MISSING)?;
    update.fail(&update.download, MISSING)?;
    let found = files_in(&update.folders[0])?;
    ensure!(found.iter().all(|(name, text)| update.new.get(name) == Some(text)), "{found:?}");
    update.agent().arg("--offline").run()?.expect_status(exit::OK)?;
    update.expect(&update.old)?;
    Ok(())
}

#[test]
fn the_old_version_outlasts_a_killed_update_and_a_failed_one_slow() -> anyhow::Result<()> {
    for (update, is_agent_next) in Update::all(Dialect::Oss).zip([false, true].into_iter().cycle()) {
        let mut update = update?;
        update.kill(&update.agent())?;
        update.site.upload(&checkpoint("v3", 3));
        update.fail(&if is_agent_next { update.agent() } else { update.download.clone() }, MISSING)?;
        update.expect(&update.old)?;
        update.download.run()?.expect_status(exit::OK)?;
        update.expect(&update.site.uploaded)?;
    }
    Ok(())
}

#[test]
fn an_offline_start_gets_the_old_version_after_an_interrupted_update_slow() -> anyhow::Result<()> {
    for (update, is_agent) in Update::all(Dialect::Oss).zip([true, false].into_iter().cycle()) {
        let update = update?;
        update.kill(&if is_agent { update.agent() } else { update.download.clone() })?;
        for _ in 0..2 {
            update.agent().arg("--offline").run()?.expect_status(exit::OK)?;
            update.expect(&update.old)?;
        }
        update.download.run()?.expect_status(exit::OK)?;
        update.expect(&update.new)?;
    }
    Ok(())
}

#[test]
fn a_snapshot_of_modelscope_outlasts_a_download_that_is_killed_or_fails_slow() -> anyhow::Result<()> {
    for update in Update::all(Dialect::ModelScope) {
        let update = update?;
        update.kill(&update.download)?;
        update.fail(&update.download, MISSING)?;
        update.agent().arg("--offline").run()?.expect_status(exit::OK)?;
        update.expect(&update.old)?;
        update.download.run()?.expect_status(exit::OK)?;
        update.expect(&update.new)?;
    }
    Ok(())
}

#[test]
fn a_gated_update_of_modelscope_that_fails_is_an_error_until_the_next_load_slow() -> anyhow::Result<()> {
    for (update, is_agent_next) in Update::all(Dialect::ModelScope).zip([true, false, true]) {
        let update = update?;
        update.fail(&update.agent(), MISSING)?;
        // Version 0.3.0 leaves these when it is killed in such an update.
        let saved = update.folders[1].with_file_name(".ossc-previous");
        fs::create_dir_all(saved.join("files"))?;
        fs::write(saved.join("files").join(CONFIG), &update.old[CONFIG])?;
        let record = r#"{"revision":"master","added":[],"replaced":["config.json"],"new":[],"index":{}}"#;
        fs::write(saved.join("update.json"), record)?;
        update.fail(&update.download, MISSING)?;
        ensure!(!update.agent().arg("--offline").run()?.status.success(), "a part counts as the model");
        if is_agent_next { update.agent() } else { update.download.clone() }
            .run()?
            .expect_status(exit::OK)?;
        update.expect(&update.new)?;
        ensure!(!saved.exists(), "the old files are left");
    }
    Ok(())
}

#[test]
fn an_offline_agent_takes_the_branch_of_a_hub_after_an_interrupted_update_slow() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::HuggingFace)?;
    let start = site.node.agent().env_remove("MODEL_DIR").env("HF_HUB_CACHE", site.node.model_dir());
    let download = start.clone().subcommand("download").arg(site.node.origin().path());
    site.upload(&checkpoint("v1", 2));
    download.run()?.expect_status(exit::OK)?;
    site.upload(&checkpoint("v2", 2));
    site.interrupt(&download, &shard(2, 2), || Ok(()))?;
    start.arg("--exit-when-complete").arg("--offline").run()?.expect_status(exit::OK)
}

#[test]
fn an_offline_program_starts_on_a_whole_version_only_slow() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    let offline = site.run_as_user().arg("--offline");
    site.upload(&checkpoint("v1", 2));
    site.interrupt(&site.download(), &shard(2, 2), || Ok(()))?;
    let refused = offline.run()?;
    refused.expect_status(exit::LOCAL)?;
    ensure!(refused.log_text().contains(&shard(2, 2)), "{}", refused.log_text());
    site.download().run()?.expect_status(exit::OK)?;
    site.upload(&checkpoint("v2", 3));
    site.interrupt(&site.download(), &shard(3, 3), || Ok(()))?;
    let started = offline.run()?;
    started.expect_status(exit::OK)?;
    ensure!(started.output.contains("of v1"), "{}", started.output);
    site.idle_log().clear();
    site.download().run()?.expect_status(exit::OK)?;
    ensure!(!site.fetched().contains(&shard(1, 3)), "fetched: {:?}", site.fetched());
    Ok(())
}

#[test]
fn a_file_becomes_a_folder_and_a_folder_a_file_slow() -> anyhow::Result<()> {
    for store in [Dialect::Oss, Dialect::ModelScope] {
        let (mut update, mut before) = (Update::new(store, 0)?, ("a.txt", "same"));
        let dir = update.folders[0].clone();
        for (name, version, start) in [
            ("a.txt/a/b", "v2", update.download.clone()),
            ("a.txt", "v3", update.download.clone()),
            ("a.txt/a", "v4", update.agent()),
            ("a.txt", "v5", update.agent()),
        ] {
            update.site.upload(&with(&checkpoint(version, 3), name, version));
            update.fail(&start, MISSING)?;
            if store == Dialect::Oss || version < "v4" {
                ensure!(fs::read_to_string(dir.join(before.0))? == before.1, "not {before:?}");
            }
            start.run()?.expect_status(exit::OK)?;
            ensure!(fs::read_to_string(dir.join(name))? == version, "not {version}");
            before = (name, version);
        }
        wait_keeper_exit_of(&update.folders[1])?;
    }
    Ok(())
}

#[test]
fn edited_files_return_with_the_old_version_slow() -> anyhow::Result<()> {
    let mut update = Update::new(Dialect::Oss, 2)?;
    for name in [CONFIG, INDEX, &shard(1, 2)] {
        let edited = format!("{}\n", update.old[name]);
        fs::write(update.folders[0].join(name), &edited)?;
        update.old.insert(name.to_owned(), edited);
    }
    for _ in 0..2 {
        update.fail(&update.agent(), MISSING)?;
        update.expect(&update.old)?;
    }
    update.download.run()?.expect_status(exit::OK)?;
    let (kept, loaded): (Files, Files) =
        files_in(&update.folders[0])?.into_iter().partition(|(name, _)| name.contains(".edited-"));
    ensure!(loaded == update.new && kept.len() == 3, "{kept:?} {loaded:?}");
    Ok(())
}

#[test]
fn the_reader_of_a_killed_update_gets_no_old_shards_slow() -> anyhow::Result<()> {
    let mut update = Update::new(Dialect::Oss, 3)?;
    let denied = update.site.node.origin().server().faults().add(denial(&shard(3, 3)));
    let mut service = update.start.clone().option("--takeover-deadline", "0").spawn()?;
    service.wait_for(e2e::agent::FILES_VISIBLE)?;
    fs::read(update.folders[0].join(shard(1, 3)))?;
    ensure!(fs::read(update.folders[0].join(shard(3, 3))).is_err(), "a refused file was read");
    let readers = update.folders[1].join(".ossc/ready/readers.old");
    eventually(|| Ok(readers.metadata()?))?;
    service.process().signal(Signal::SIGKILL)?;
    service.wait()?;
    denied.remove();
    wait_keeper_exit_of(&update.folders[1])?;

    let third = checkpoint("v3", 3);
    let half = without(&checkpoint("v4", 4), &[&shard(4, 4)]);
    let program = update.start.clone().command(["env", "HF_HUB_OFFLINE=1", "true"]);
    for (source, start) in [
        (update.new.clone(), update.download.clone()),
        (half, program),
        (third.clone(), update.download.clone()),
        (third, update.agent()),
    ] {
        update.site.upload(&source);
        let denied = update.site.node.origin().server().faults().add(denial(&shard(3, 3)));
        start.run()?.expect_event("earlier_version_hidden", &["--offline"])?;
        denied.remove();
        wait_keeper_exit_of(&update.folders[1])?;
        let first = fs::read_to_string(update.folders[0].join(shard(1, 3))).unwrap_or_default();
        ensure!(!first.ends_with("v1"), "the old version is back");
    }
    update.agent().arg("--offline").run()?.expect_status(exit::OK)?;
    update.expect(&update.old)?;
    Ok(())
}

#[test]
fn the_old_version_outlasts_a_takeover_that_meets_a_third_one_slow() -> anyhow::Result<()> {
    let mut update = Update::new(Dialect::Oss, 3)?;
    let _killed = update.kill_only(&update.start)?;
    update.site.upload(&checkpoint("v3", 3));
    let _denied = update.site.node.origin().server().faults().add(denial(&shard(3, 3)));
    let ended = update.agent().run()?;
    ended.expect_event("readers_taken_over", &[])?;
    ended.expect_status(MISSING)?;
    update.expect(&update.old)
}
