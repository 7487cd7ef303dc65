//! Tests that a failure which repeats without progress ends a download, in each step.

use anyhow::ensure;
use e2e::agent::AgentCommand;
use oss_server::{Config, Dialect, Entry, Fault, HubConfig, Object, Operation, Rule};

use super::small::{FILE, SmallDownload, expect_failure};
use crate::MIB;

/// Size of the file, which has several blocks.
const BYTES: u64 = 3 * MIB;
/// The exit status if some files cannot be loaded.
const INCOMPLETE: i32 = 10;

/// A store with one file, whose responses have this fault for ever.
fn store(dialect: Dialect, config: Config, rule: Rule) -> anyhow::Result<SmallDownload> {
    let site = SmallDownload::new(dialect, config)?;
    site.server.put(FILE, Object::synthetic(1, BYTES));
    site.server.faults().add(rule);
    Ok(site)
}

/// Expects the download to end with `cause`, although it would wait an hour in an outage.
fn expect_end(site: &SmallDownload, download: AgentCommand, cause: &str) -> anyhow::Result<()> {
    let download = download.option("--block-size", "1M").option("--request-tries", "4");
    expect_failure(&download.option("--reader-timeout", "3600"), INCOMPLETE, cause)?;

    let sent = site.server.log().bytes_sent(|_: &Entry| true);
    ensure!(sent < 4 * BYTES, "{sent} bytes were sent for a file of {BYTES}");
    ensure!(!site.path("model").join(FILE).exists(), "the file is visible");
    Ok(())
}

#[test]
fn a_body_that_always_breaks_off_ends_the_download() -> anyhow::Result<()> {
    let rule = Rule::new(Fault::Short { after: 1000 }).operation(Operation::Get).at(BYTES - 1);
    let site = store(Dialect::S3, Config::default(), rule)?;
    expect_end(&site, site.with_keys(), "before the end of the range")
}

#[test]
fn a_checksum_that_is_always_wrong_ends_the_download() -> anyhow::Result<()> {
    let rule = Rule::new(Fault::Flip { offset: MIB }).operation(Operation::Get);
    let site = store(Dialect::HuggingFace, Config::default(), rule)?;
    expect_end(&site, site.of("hf://org/name"), "even after fetching it again")
}

#[test]
fn an_invalid_answer_about_the_checksum_ends_the_download() -> anyhow::Result<()> {
    let invalid = Fault::Header { name: "ETag".to_owned(), value: String::new() };
    let site = store(Dialect::S3, Config::default(), Rule::new(invalid).method("HEAD").key(FILE))?;
    expect_end(&site, site.with_keys(), "ETag")
}

#[test]
fn a_term_that_always_breaks_off_ends_a_download_that_needs_xet() -> anyhow::Result<()> {
    let config = Config { hub: HubConfig { xet: true, ..HubConfig::default() }, ..Config::default() };
    let site =
        store(Dialect::HuggingFace, config, Rule::new(Fault::Short { after: 1000 }).target("*xorb=*"))?;
    let refusal = Fault::Error { status: 400, code: "BadRequest".to_owned() };
    site.server.faults().add(Rule::new(refusal).target("/storage/*SIGNATURE"));
    // The first refusals of plain HTTP count as an outage, so this download has more tries.
    let download = site.of("hf://org/name").option("--retry-pause", "1").option("--reader-timeout", "3600");
    expect_failure(&download, INCOMPLETE, "before the end of the range").map(drop)
}
