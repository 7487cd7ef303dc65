//! Tests of `download --cache --try-all-files`, which Python's functions run.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, TIMEOUT, exit};
use e2e::events::named;
use e2e::scratch::{FileSystem, Scratch, run};
use oss_server::{Config, Dialect, Fault, Object, Operation, Rule};
use serde_json::Value;

use crate::MIB;
use crate::download::MISSING;
use crate::download::small::{FILE, IN_BUCKET, KEYS, SmallDownload};

const MODEL: &str = "model.safetensors";
const CHECKPOINT: &str = "checkpoint-9/model-00001-of-00002.safetensors";
const SECOND_SHARD: &str = "checkpoint-9/model-00002-of-00002.safetensors";
const DISK_BYTES: u64 = 16 * MIB;

/// A bucket with a model and a checkpoint, and a small disk for the cache.
struct Site {
    store: SmallDownload,
    disk: Scratch,
}

/// The result of a successful download.
struct Loaded {
    folder: PathBuf,
    /// The warning about skipped files.
    warning: Option<String>,
    log: String,
}

impl Site {
    fn new() -> anyhow::Result<Self> {
        let store = SmallDownload::new(Dialect::S3, Config::default())?;
        store.server.delete(FILE);
        let site = Self { store, disk: Scratch::mounted(FileSystem::Tmpfs, DISK_BYTES)? };

        site.put("config.json", "{}");
        site.put(MODEL, "v1");
        site.put(CHECKPOINT, "checkpoint");
        site.put(SECOND_SHARD, "checkpoint");
        Ok(site)
    }

    fn put(&self, name: &str, text: &str) {
        self.store.server.put(name, Object::bytes(text));
    }

    fn cache(&self) -> PathBuf {
        self.disk.path().join("models")
    }

    fn download(&self) -> AgentCommand {
        let download = self.store.bare(IN_BUCKET).arg("--cache").arg("--json");
        let download = download.env("AWS_ENDPOINT_URL", self.store.server.endpoint()).envs(KEYS);
        download.env("OSSC_CACHE_DIR", self.cache())
    }

    /// Runs a download with the log of the store cleared, and checks the version of the model.
    fn load(&self, download: &AgentCommand, version: &str) -> anyhow::Result<Loaded> {
        // The server may record the end of a response after the last download has exited.
        ensure!(self.store.server.log().wait_idle(TIMEOUT), "a response has not ended");
        self.store.server.log().clear();
        let ended = download.run()?;
        ended.expect_status(exit::OK)?;

        let result: Value = serde_json::from_str(ended.output.lines().last().context("no output")?)?;
        let folder = PathBuf::from(result["model_dir"].as_str().context("no folder")?);
        let log = ended.log_text();
        ensure!(fs::read_to_string(folder.join(MODEL))? == version, "the model is not {version}: {log}");

        let warning = named(&ended.log, "optional_files_skipped").next().map(|event| event.line().to_owned());
        Ok(Loaded { folder, warning, log })
    }

    fn try_all_files(&self, version: &str) -> anyhow::Result<Loaded> {
        self.load(&self.download().arg("--try-all-files"), version)
    }

    /// Fails if the last download has fetched an object whose key starts with `prefix`.
    fn expect_no_fetch(&self, prefix: &str) -> anyhow::Result<()> {
        let log = self.store.server.log();
        let fetched = log.select(|entry| entry.operation == Operation::Get && entry.key.starts_with(prefix));
        ensure!(fetched.is_empty(), "{fetched:?}");
        Ok(())
    }

    /// Gives the files of the cache new inodes, as the layer of an image does.
    fn bake(&self) -> anyhow::Result<()> {
        let built = self.disk.path().join("built");
        fs::rename(self.cache(), &built)?;
        run(Command::new("cp").arg("-a").args([&built, &self.cache()]))?;
        Ok(fs::remove_dir_all(built)?)
    }

    fn remount_read_only(&self) -> anyhow::Result<()> {
        run(Command::new("mount").args(["-o", "remount,ro"]).arg(self.disk.path()))
    }
}

impl Loaded {
    fn expect_all_files(&self) -> anyhow::Result<()> {
        ensure!(self.folder.join(CHECKPOINT).exists() && self.warning.is_none(), "{}", self.log);
        Ok(())
    }

    /// Checks that the checkpoint is left out, and that the warning names it and the cause.
    fn expect_only_model(&self, cause: &str) -> anyhow::Result<()> {
        let warning = self.warning.as_ref().with_context(|| format!("no warning in {}", self.log))?;
        ensure!(warning.contains("without checkpoint-9/ (") && warning.contains(cause), "{warning}");
        ensure!(!self.folder.join("checkpoint-9").exists(), "the folder has a part of the checkpoint");
        Ok(())
    }
}

#[test]
fn checkpoints_that_exceed_the_disk_are_left_out() -> anyhow::Result<()> {
    let site = Site::new()?;
    site.store.server.put(SECOND_SHARD, Object::synthetic(1, 2 * DISK_BYTES));

    site.try_all_files("v1")?.expect_only_model("MiB needed")?;
    site.expect_no_fetch("checkpoint-9")?;

    site.try_all_files("v1")?.expect_only_model("MiB needed")?;
    site.expect_no_fetch("")?;

    site.download().arg("--all-files").run()?.expect_status(exit::LOCAL)
}

#[test]
fn an_archived_checkpoint_is_left_out_until_it_is_restored() -> anyhow::Result<()> {
    let site = Site::new()?;
    let refusal = Rule::new(Fault::Error { status: 403, code: "InvalidObjectState".to_owned() });
    let archived = site.store.server.faults().add(refusal.operation(Operation::Get).key(SECOND_SHARD));

    site.try_all_files("v1")?.expect_only_model("InvalidObjectState")?;
    let fetches =
        site.store.server.log().count(|entry| entry.operation == Operation::Get && entry.key == MODEL);
    ensure!(fetches == 1, "the model was fetched {fetches} times");

    archived.remove();
    site.try_all_files("v1")?.expect_all_files()?;
    site.expect_no_fetch(MODEL)?;
    site.expect_no_fetch(CHECKPOINT)
}

#[test]
fn an_unfinished_checkpoint_holds_back_neither_a_first_load_nor_an_update() -> anyhow::Result<()> {
    let index = r#"{"weight_map": {"a": "model-00001-of-00002.safetensors", "b": "model-00002-of-00002.safetensors"}}"#;

    for is_update in [false, true] {
        let site = Site::new()?;
        if is_update {
            site.try_all_files("v1")?.expect_all_files()?;
        }
        site.put(MODEL, "v2");
        site.put("checkpoint-9/model.safetensors.index.json", index);
        site.store.server.delete(SECOND_SHARD);

        for _ in 0..2 {
            let loaded = site.try_all_files("v2")?;
            loaded.expect_all_files()?;
            ensure!(!loaded.log.contains("recorded_model_used"), "{}", loaded.log);
        }

        site.put(SECOND_SHARD, "checkpoint");
        site.try_all_files("v2")?.expect_all_files()?;
    }
    Ok(())
}

#[test]
fn an_unfinished_upload_of_the_model_keeps_the_earlier_version() -> anyhow::Result<()> {
    let site = Site::new()?;
    site.try_all_files("v1")?;

    site.store.server.delete(MODEL);
    site.put("model-1.safetensors", "v2");
    site.put(
        "model.safetensors.index.json",
        r#"{"weight_map": {"a": "model-1.safetensors", "b": "model-2.safetensors"}}"#,
    );

    let loaded = site.try_all_files("v1")?;
    ensure!(loaded.log.contains("recorded_model_used"), "{}", loaded.log);
    loaded.expect_all_files()
}

#[test]
fn a_model_that_cannot_be_fetched_is_an_error() -> anyhow::Result<()> {
    let site = Site::new()?;
    let refusal = Rule::new(Fault::Error { status: 403, code: "AccessDenied".to_owned() });
    let _refused = site.store.server.faults().add(refusal.operation(Operation::Get).key(MODEL));

    let ended = site.download().arg("--try-all-files").run()?;
    ended.expect_status(MISSING)?;
    ensure!(!ended.log_text().contains("optional_files_skipped"), "{}", ended.log_text());
    Ok(())
}

#[test]
fn a_read_only_cache_opens_with_either_choice_of_files_and_during_an_outage() -> anyhow::Result<()> {
    for has_all_files in [false, true] {
        let site = Site::new()?;
        let fill = if has_all_files { site.download().arg("--all-files") } else { site.download() };
        let baked = site.load(&fill, "v1")?.folder;
        site.bake()?;
        site.remount_read_only()?;

        let loaded = site.try_all_files("v1")?;
        site.expect_no_fetch("")?;
        ensure!(loaded.folder == baked, "{}", loaded.log);
        if has_all_files {
            loaded.expect_all_files()?;
        } else {
            loaded.expect_only_model("cannot write")?;
        }

        site.store.server.set_refusing(true)?;
        ensure!(site.try_all_files("v1")?.folder == baked);
    }
    Ok(())
}

#[test]
fn the_model_in_a_writable_cache_is_not_fetched_again() -> anyhow::Result<()> {
    for is_baked in [false, true] {
        let site = Site::new()?;
        site.load(&site.download(), "v1")?;
        if is_baked {
            site.bake()?;
        }

        site.try_all_files("v1")?.expect_all_files()?;
        site.expect_no_fetch(MODEL)?;
    }
    Ok(())
}

#[test]
fn the_model_of_an_image_is_not_removed_to_make_room_for_checkpoints() -> anyhow::Result<()> {
    let site = Site::new()?;
    // Both would fit on an empty disk, but not beside the first copy of the model.
    let model = "w".repeat(usize::try_from(DISK_BYTES * 3 / 8)?);
    site.put(MODEL, &model);
    site.put(SECOND_SHARD, &model);
    site.load(&site.download(), &model)?;
    site.bake()?;

    site.try_all_files(&model)?.expect_only_model("MiB needed")?;
    site.expect_no_fetch("")
}
