//! Tests of a model whose files are in two stores.
//!
//! In most of them, one half is in OSS and the other in S3, in buckets of the same name. Each server accepts other keys.

use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, AgentCommand, Build, FILES_VISIBLE, READER_HELD, TIMEOUT, exit};
use e2e::content::Target;
use e2e::doctor::DoctorReport;
use e2e::origin::{ModelFile, Origin, from_store, shards};
use e2e::reader::Outcome;
use e2e::scratch::{FileSystem, Scratch};
use e2e::status_client;
use e2e::test_node::TestNode;
use e2e::traffic::{Load, check_sent, repeat_after_stalls};
use nix::sys::signal::Signal;
use oss_server::{ACCESS_KEY_ID, Authorization, Config, Dialect, Fault, Operation, Rule};
use serde_json::{Value, json};

use crate::{MIB, reader_command};

/// Rate limit of each server in bytes per second. Readers meet missing bytes.
const RATE: u64 = 40_000_000;
/// Keys of the server that speaks S3.
const KEYS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "AKIAOTHER"), ("AWS_SECRET_ACCESS_KEY", "other-secret")];

/// A node whose model is in OSS, and further files of the model in S3.
struct TwoStores {
    node: TestNode,
    other: Origin,
}

impl TwoStores {
    fn new(config: &Config, files: Vec<ModelFile>, others: Vec<ModelFile>) -> anyhow::Result<Self> {
        let node = TestNode::new(FileSystem::Ext4, config.clone(), files)?;
        let other = from_store(Dialect::S3, || Origin::start(config.clone(), others))?;
        other.server().keys().remove(ACCESS_KEY_ID);
        other.server().keys().add(KEYS[0].1, KEYS[1].1);
        Ok(Self { node, other })
    }

    fn urls(&self) -> [String; 2] {
        [self.node.origin().path(), self.other.path()]
    }

    fn agent(&self) -> AgentCommand {
        let agent = self.node.agent().envs(self.other.environment()).envs(KEYS);
        agent.env("OSSC_FROM", self.urls().join(", "))
    }

    /// A command that loads nothing, in the same environment.
    fn command(&self, words: &[&str]) -> anyhow::Result<Command> {
        let mut command = Command::new(Build::UnderTest.binary()?);
        command.args(words).env_clear().stdin(Stdio::null());
        command.envs(self.node.origin().environment()).envs(self.other.environment()).envs(KEYS);
        command.env("MODEL_DIR", self.node.model_dir()).env("OSSC_FROM", self.urls().join(" "));
        Ok(command)
    }

    fn targets(&self) -> Vec<Target> {
        let mut targets = self.node.targets();
        targets.extend(self.other.targets(&self.node.model_dir()));
        targets
    }

    fn verify_files(&self) -> anyhow::Result<()> {
        let files = self.node.origin().files().iter().chain(self.other.files());
        files.zip(self.targets()).try_for_each(|(file, target)| target.verify_file(file.size))
    }
}

/// Files with other names than those of `shards`.
fn others(count: usize, size: u64) -> Vec<ModelFile> {
    (0..count).map(|index| ModelFile::synthetic(&format!("adapter/{index}.bin"), size)).collect()
}

#[test]
fn readers_see_the_files_of_both_stores_slow() -> anyhow::Result<()> {
    repeat_after_stalls(load_from_both_stores)
}

fn load_from_both_stores() -> anyhow::Result<Load> {
    let config = Config { rate: RATE, ..Config::default() };
    let site = TwoStores::new(&config, shards(2, 24 * MIB + 5), others(2, 24 * MIB + 7))?;
    let agent =
        site.agent().few_connections().env("OSSC_HTTP", "0").option("--log-level", "debug").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let readers = ["pread", "mmap-shared", "io-uring", "dd"].map(|kind| {
        let reading = reader_command(kind, &site.node.scratch_dir()).ops(8);
        reading.spawn(&site.targets()).map(|reader| (kind, reader))
    });
    for reader in readers {
        let (kind, reader) = reader?;
        let outcome = reader.wait(TIMEOUT)?;
        ensure!(outcome == Outcome::Correct, "{kind}: {outcome:?}");
    }
    agent.wait_for(ALL_COMPLETE)?;
    let status = status_client::status(status_client::http_address(&agent)?)?;
    ensure!(status["source"] == site.urls().join(" "), "{}", status["source"]);
    let ended = agent.terminate()?;
    ended.expect_status(exit::OK)?;
    site.verify_files()?;
    for (origin, scheme) in [(site.node.origin(), Authorization::V4Header), (&site.other, Authorization::Aws)]
    {
        let foreign = origin.server().log().select(|entry| entry.authorization != scheme);
        ensure!(foreign.is_empty(), "requests with other keys: {foreign:#?}");
    }
    let verified = site.command(&["verify", "--deep", "--json"])?.output()?;
    let report: Value = serde_json::from_slice(&verified.stdout).context("the report")?;
    ensure!(report["status"] == "ok" && report["files"].as_array().is_some_and(|files| files.len() == 4));
    ensure!(report["from"] == json!(site.urls()) && report["oss_path"] == site.urls()[0], "{report}");
    let traffic = [site.node.origin(), &site.other]
        .into_iter()
        .try_for_each(|origin| check_sent(origin, origin.size()));
    Ok((vec![ended], traffic))
}

#[test]
fn a_bucket_adds_files_to_the_model_of_a_hub() -> anyhow::Result<()> {
    let node = TestNode::new(FileSystem::Ext4, Config::default(), others(2, MIB))?;
    let hub = from_store(Dialect::HuggingFace, || Origin::start(Config::default(), shards(2, MIB)))?;
    let urls = format!("{} {}", hub.path(), node.origin().path());
    let agent = node.agent().envs(hub.environment()).env("OSSC_FROM", urls);
    agent.clone().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    // Each file is compared as its own source lists it, whichever source comes first.
    for urls in [[hub.path(), node.origin().path()], [node.origin().path(), hub.path()]] {
        let verify = agent.clone().env("OSSC_FROM", urls.join(" ")).subcommand("verify");
        let ended = verify.arg("--deep").arg("--json").run()?;
        ended.expect_status(exit::OK)?;
        let agreeing = ended.output.matches("\"checksum_agrees\": true").count();
        ensure!(agreeing == 4, "{}", ended.output);
    }
    for origin in [node.origin(), &hub] {
        for (file, target) in origin.files().iter().zip(origin.targets(&node.model_dir())) {
            target.verify_file(file.size)?;
        }
    }
    Ok(())
}

#[test]
fn a_killed_load_from_two_stores_continues_slow() -> anyhow::Result<()> {
    let config = Config { rate: RATE, ..Config::default() };
    let site = TwoStores::new(&config, shards(1, 64 * MIB), others(1, 64 * MIB))?;
    // The agent's log ends with its keeper, at the deadline.
    let mut agent = site.agent().few_connections().option("--takeover-deadline", "1").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    for origin in [site.node.origin(), &site.other] {
        origin.wait_sent(origin.size() / 4 * 3, TIMEOUT)?;
    }
    agent.process().signal(Signal::SIGKILL)?;
    agent.wait()?;
    // The order of the sources does not matter.
    let [first, second] = site.urls();
    let agent = site.agent().env("OSSC_FROM", "").option("--from", second).option("--from", first).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    site.verify_files()?;
    for origin in [site.node.origin(), &site.other] {
        let (sent, size) = (origin.bytes_sent(), origin.size());
        // Blocks that were on their way are fetched again.
        ensure!(sent < size + size / 2, "{sent} bytes were sent of {size}");
    }
    Ok(())
}

#[test]
fn a_name_in_both_sources_is_an_error_with_both_urls() -> anyhow::Result<()> {
    let site = TwoStores::new(&Config::default(), shards(2, MIB), shards(2, MIB))?;
    let ended = site.agent().arg("--exit-when-complete").run()?;
    ended.expect_status(exit::REFUSED)?;
    let name = &site.node.origin().files()[0].name;
    for url in site.urls() {
        let url = format!("{url}{name}");
        ensure!(ended.log_text().contains(&url), "no {url}: {}", ended.log_text());
    }
    Ok(())
}

#[test]
fn an_unreachable_source_is_named_and_delays_only_its_own_readers() -> anyhow::Result<()> {
    let site = TwoStores::new(&Config::default(), shards(1, 8 * MIB), others(1, 8 * MIB))?;
    site.other.server().set_refusing(true)?;
    let ended = site.agent().arg("--exit-when-complete").run()?;
    ended.expect_status(exit::NETWORK)?;
    ensure!(ended.log_text().contains("s3://test-bucket/"), "{}", ended.log_text());
    site.other.server().set_refusing(false)?;
    let silence = Fault::Stall { after: None, time: None };
    site.other.server().faults().add(Rule::new(silence).operation(Operation::Get));
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    site.other.server().set_refusing(true)?;
    site.other.server().faults().clear();
    let targets = site.targets();
    let [first, second] = &targets[..] else { anyhow::bail!("two files") };
    let held = reader_command("pread", &site.node.scratch_dir()).ops(1).spawn([second])?;
    agent.wait_for(READER_HELD)?;
    let outcome = reader_command("pread", &site.node.scratch_dir()).ops(8).run([first], TIMEOUT)?;
    ensure!(outcome == Outcome::Correct, "a reader of the other store: {outcome:?}");
    site.other.server().set_refusing(false)?;
    ensure!(held.wait(TIMEOUT)? == Outcome::Correct);
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    site.verify_files()
}

#[test]
fn a_download_has_the_files_of_both_stores() -> anyhow::Result<()> {
    let site = TwoStores::new(&Config::default(), shards(2, MIB), others(2, MIB))?;
    let folder = Scratch::directory()?;
    let [first, second] = site.urls();
    let output =
        site.command(&["download", &first, "--from", &second])?.arg(folder.path().join("x")).output()?;
    ensure!(output.status.success(), "{output:?}");
    for origin in [site.node.origin(), &site.other] {
        for (file, target) in origin.files().iter().zip(origin.targets(&folder.path().join("x"))) {
            target.verify_file(file.size)?;
        }
    }
    Ok(())
}

#[test]
fn doctor_checks_both_stores_and_their_names() -> anyhow::Result<()> {
    let site = TwoStores::new(&Config::default(), shards(1, MIB), shards(1, MIB))?;
    let report = DoctorReport::from_command(&mut site.command(&["doctor", "--json", "--measure=0"])?)?;
    let is_listed = |check: &&Value| check["name"] == "list" && check["verdict"] == "ok";
    ensure!(report.checks()?.iter().filter(is_listed).count() == 2, "{report:#?}");
    report.expect_finding(("names", "fail", "the same file"))
}
