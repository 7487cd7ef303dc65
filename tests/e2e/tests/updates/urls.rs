//! Tests that a program never starts on the copy of another URL or endpoint.

use std::fs;

use anyhow::ensure;
use e2e::agent::{AgentCommand, exit};
use e2e::origin::shards;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use e2e::user;
use oss_server::{Config, Dialect, Fault, Rule};

use super::versions::named;
use super::{CONFIG, SINGLE, Site, checkpoint, only, with};
use crate::MIB;
use crate::download::MISSING;
use crate::recovery::keeper::wait_keeper_exit;

impl Site {
    /// `run` as the user and as root, with the program that prints the configuration.
    fn runs(&self, url: &str) -> [AgentCommand; 2] {
        let run = self.with_reader(self.node.agent().subcommand("run").option("--from", url));
        [run.clone().wrapped_by(user::SETPRIV), run]
    }

    /// Expects that the source at `url` is refused, and that no program starts.
    fn expect_no_start(&self, url: &str) -> anyhow::Result<()> {
        for run in self.runs(url) {
            let ended = run.run()?;
            ensure!(ended.output.is_empty(), "{url} has started on {}", ended.output);
            ended.expect_status(MISSING)?;
        }
        Ok(())
    }

    fn with_registry() -> anyhow::Result<Self> {
        Ok(Self { prefix: "", ..Self::new(Dialect::Registry)? })
    }

    fn url_of_tag(&self, tag: &str) -> String {
        self.url().replace("latest", tag)
    }
}

#[test]
fn a_program_gets_the_tag_that_is_named_whatever_its_size() -> anyhow::Result<()> {
    let (old, new) = (named("f16", "config.json large.gguf"), named("q4", "config.json q4.gguf"));
    for way in [1, 3] {
        let mut site = Site::with_registry()?;
        site.upload(&old);
        site.download().run()?.expect_status(exit::OK)?;
        site.upload(&new);
        site.ways(&site.url_of_tag("v2"))[way].run()?.expect_status(exit::OK)?;
        site.expect(&new)?;
        wait_keeper_exit(&site.node)?;
    }
    Ok(())
}

#[test]
fn only_the_same_tag_starts_on_the_copy_of_a_tag() -> anyhow::Result<()> {
    let (mut site, old) = (Site::with_registry()?, checkpoint("v1", 0));
    site.upload(&old);
    site.download().run()?.expect_status(exit::OK)?;
    site.upload(&only(&old, &[CONFIG]));
    site.expect_no_start(&site.url_of_tag("v2"))?;
    let pinned = site.url().replace(":latest", &format!("@sha256:{:064}", 1));
    let ended = site.agent().option("--from", pinned).arg("--offline").arg("--exit-when-complete").run()?;
    ensure!(ended.log_text().contains("has no complete copy of this model"), "{}", ended.log_text());
    for run in site.runs(&site.url_of_tag("v2")) {
        run.arg("--offline").run()?.expect_status(exit::LOCAL)?;
    }
    for run in site.runs(&site.url()) {
        run.run()?.expect_event("recorded_model_used", &[])?;
    }
    site.expect(&old)?;
    wait_keeper_exit(&site.node)
}

#[test]
fn a_prefix_that_begins_the_same_is_another_url() -> anyhow::Result<()> {
    let (site, old) = (Site::new(Dialect::Oss)?, checkpoint("v10", 0));
    site.download_from(&site.upload_to("v10", &old)).run()?.expect_status(exit::OK)?;
    site.expect_no_start(site.upload_to("v1", &named("v1", CONFIG)).trim_end_matches('/'))?;
    site.expect(&old)
}

#[test]
fn the_same_folder_of_another_share_is_another_url() -> anyhow::Result<()> {
    let (mut site, old) = (Site::with_share()?, checkpoint("v1", 0));
    site.publish(&old)?;
    site.download().run()?.expect_status(exit::OK)?;
    let other = site.node.disk().path().join("other/qwen");
    fs::create_dir_all(&other)?;
    fs::write(other.join(CONFIG), "of v2")?;
    site.expect_no_start(&other.to_string_lossy())?;
    site.expect(&old)
}

#[test]
fn the_same_prefix_of_another_bucket_is_another_url() -> anyhow::Result<()> {
    let site = Site::with_download(&checkpoint("v1", 0))?;
    let offline = site.agent().arg("--offline").arg("--exit-when-complete");
    let other = site.url().replace(site.node.origin().server().bucket(), "other-bucket");
    let ended = offline.clone().option("--from", other).run()?;
    ensure!(ended.log_text().contains("has no complete copy of this model"), "{}", ended.log_text());
    // A final slash makes no other URL.
    offline.option("--from", site.url().trim_end_matches('/')).run()?.expect_status(exit::OK)?;
    wait_keeper_exit(&site.node)
}

#[test]
fn the_hidden_files_of_a_failed_update_are_no_copy() -> anyhow::Result<()> {
    let old = checkpoint("v1", 0);
    let site = Site::with_download(&old)?;
    let new = with(&old, SINGLE, "model.safetensors of v2");
    // The download ends between its last byte and the switch.
    let url = site.upload_to("v2", &new);
    let (dir, kill) = (site.node.model_dir(), "inject=syncfs:signal=SIGKILL");
    let strace = ["strace", "-f", "-qq", "-o", "/dev/null", "-e", kill].map(str::to_owned);
    site.download_from(&url).wrapped_by([&strace[..], &user::SETPRIV.map(str::to_owned)].concat()).run()?;
    ensure!(fs::read_dir(dir.join(".ossc/incoming"))?.count() == 1, "no hidden file");
    site.node.origin().server().delete(&format!("models/v2/{SINGLE}"));
    site.expect_no_start(&url)?;
    site.expect(&old)
}

#[test]
fn each_version_in_a_registry_has_its_own_default_directory() -> anyhow::Result<()> {
    let mut site = Site::with_registry()?;
    let dir = site.node.model_dir();
    let in_dir = ["env", "-C", &dir.to_string_lossy()].map(str::to_owned);
    for version in ["v0.5b", "v7b"] {
        site.upload(&named(version, "model.gguf"));
        let download =
            site.node.agent().env_remove("MODEL_DIR").subcommand("download").arg(site.url_of_tag(version));
        download.wrapped_by(in_dir.clone()).run()?.expect_status(exit::OK)?;
    }
    let files = super::files_in(&dir)?;
    let folders = files.keys().filter_map(|name| name.split_once("-v"));
    ensure!(folders.map(|(_, rest)| rest).eq(["0.5b/model.gguf", "7b/model.gguf"]), "{files:?}");
    Ok(())
}

#[test]
fn a_copy_belongs_to_the_endpoint_that_has_last_listed_it() -> anyhow::Result<()> {
    let new_node = || TestNode::new(FileSystem::Ext4, Config::default(), shards(1, MIB));
    let (staging, production) = (new_node()?, new_node()?);
    let [first, second] = [&staging, &production].map(|node| node.origin().server().endpoint());
    let run = staging.agent().subcommand("run").command(["true"]);
    run.run()?.expect_status(exit::OK)?;

    let moved = run.clone().env("OSS_ENDPOINT", &second);
    let outage = Rule::new(Fault::Error { status: 404, code: "NoSuchBucket".into() });
    let failure = production.origin().server().faults().add(outage.clone());
    for (start, status) in [(moved.clone(), exit::REFUSED), (moved.clone().arg("--offline"), exit::LOCAL)] {
        let ended = start.run()?;
        ended.expect_status(status)?;
        ended.expect_event("agent_failed", &[&format!("came from {first} and not from {second}")])?;
    }

    // The second store has the same files, so the copy becomes its own without a download.
    failure.remove();
    moved.run()?.expect_status(exit::OK)?;
    ensure!(production.origin().bytes_sent() < MIB, "the same files were fetched again");

    production.origin().server().faults().add(outage);
    moved.run()?.expect_event("recorded_model_used", &["NoSuchBucket"])?;
    run.arg("--offline").run()?.expect_status(exit::LOCAL)
}
