//! Tests with a bucket in S3, or in another store that speaks it.
//!
//! Most of them are tests of other modules, whose bucket is in S3 here. The others cover what only S3 has: regions, and the
//! differences between the stores (`oss_server::Dialect`). `sources` has the tests with two stores.

mod gateways;
mod servers;
mod settings;
mod sources;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, AgentCommand, exit};
use e2e::forward_proxy::ForwardProxy;
use e2e::origin::{ModelFile, from_store, shards};
use e2e::scratch::FileSystem;
use e2e::status_client;
use e2e::test_node::TestNode;
use oss_server::{Authorization, Config, Dialect, Entry};

use crate::{
    MIB, download, model_dir::in_memory, model_dir::verify, monitoring::audit, peers, peers::manifest,
    peers::origin_rate, readers, recovery::resume, store::faults, store::listing, store::on_change,
};

/// Names with characters that a client can encode wrongly.
const NAMES: [&str; 5] = ["a b+c%20.bin", "模型/100%.bin", "a&b=c;d,e.bin", "'(f)!*~@$.bin", "z.bin"];

#[test]
fn readers_of_every_kind_see_correct_bytes_slow() -> anyhow::Result<()> {
    from_store(Dialect::S3, readers::readers_of_every_kind_see_correct_bytes_on_ext4)
}

#[test]
fn origin_faults_never_cause_wrong_bytes_slow() -> anyhow::Result<()> {
    from_store(Dialect::S3, faults::origin_faults_never_cause_wrong_bytes_slow)
}

#[test]
fn two_nodes_read_the_model_once_slow() -> anyhow::Result<()> {
    from_store(Dialect::S3, peers::two_nodes_read_the_model_once)
}

#[test]
fn verify_reports_the_progress_of_a_load_slow() -> anyhow::Result<()> {
    from_store(Dialect::S3, verify::verify_reports_the_progress_of_a_load_slow)
}

#[test]
fn verify_detects_changed_objects() -> anyhow::Result<()> {
    from_store(Dialect::S3, verify::verify_detects_changed_objects)
}

#[test]
fn after_a_stop_only_what_is_missing_is_fetched() -> anyhow::Result<()> {
    from_store(Dialect::S3, resume::after_a_stop_only_what_is_missing_is_fetched_slow)
}

#[test]
fn changed_object_is_reloaded_without_disturbing_other_readers_slow() -> anyhow::Result<()> {
    from_store(Dialect::S3, on_change::changed_object_is_reloaded_without_disturbing_other_readers_slow)
}

#[test]
fn download_needs_no_privileges() -> anyhow::Result<()> {
    from_store(Dialect::S3, download::in_a_container_without_privileges_only_the_directory_changes)
}

#[test]
fn patterns_limits_audit_log_manifests_and_copies_work_slow() -> anyhow::Result<()> {
    let tests: [fn() -> anyhow::Result<()>; 5] = [
        listing::include_and_exclude_patterns_select_objects,
        origin_rate::origin_rate_limit_holds_for_one_node_slow,
        audit::audit_log_matches_the_server_log,
        manifest::signed_manifest_rejects_forged_peer_blocks_slow,
        in_memory::disk_copy_refills_memory_after_a_reboot,
    ];
    tests.into_iter().try_for_each(|test| from_store(Dialect::S3, test))
}

/// Loads the model and compares every byte.
fn load(site: &TestNode, agent: &AgentCommand) -> anyhow::Result<()> {
    agent.clone().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    site.verify_files()
}

#[test]
fn every_store_loads_files_with_unusual_names_from_many_pages_slow() -> anyhow::Result<()> {
    for store in
        [Dialect::S3, Dialect::Ceph, Dialect::Google, Dialect::R2, Dialect::Cos, Dialect::Obs, Dialect::B2]
    {
        let files = NAMES.map(|name| ModelFile::synthetic(name, 3 * MIB + 1)).to_vec();
        let config = Config { page_limit: Some(2), ..Config::default() };
        let site = from_store(store, || TestNode::new(FileSystem::Ext4, config, files))?;
        load(&site, &site.agent()).map_err(|error| error.context(format!("{store:?}")))?;
    }
    Ok(())
}

#[test]
fn the_region_is_found_if_it_is_missing_or_wrong() -> anyhow::Result<()> {
    let config = Config { region: "eu-central-1".to_owned(), ..Config::default() };
    let site = from_store(Dialect::S3, || TestNode::new(FileSystem::Ext4, config, shards(2, MIB)))?;
    load(&site, &site.agent().env_remove("AWS_REGION"))?;
    site.origin().server().put(&site.origin().files()[0].key(), oss_server::Object::synthetic(1, 9));
    site.agent().env("AWS_REGION", "us-west-2").arg("--exit-when-complete").run()?.expect_status(exit::OK)
}

#[test]
fn session_tokens_and_requester_pays_are_signed() -> anyhow::Result<()> {
    let config = Config { requester_pays: true, ..Config::default() };
    let site = from_store(Dialect::S3, || TestNode::new(FileSystem::Ext4, config, shards(2, MIB)))?;
    site.origin().server().keys().add_temporary("ASIATEST", "secret", "token/+value==", None);
    let keys = [("AWS_ACCESS_KEY_ID", "ASIATEST"), ("AWS_SECRET_ACCESS_KEY", "secret")];
    let agent = site.agent().envs(keys).env("AWS_SESSION_TOKEN", "token/+value==");
    agent.clone().arg("--exit-when-complete").run()?.expect_status(exit::REFUSED)?;
    load(&site, &agent.arg("--request-payer"))?;
    let others = site.origin().server().log().select(|entry| entry.authorization != Authorization::Aws);
    ensure!(others.is_empty(), "not signed: {others:#?}");
    Ok(())
}

#[test]
fn every_nic_carries_a_part_of_the_model() -> anyhow::Result<()> {
    const SOURCES: [&str; 2] = ["127.0.0.7", "127.0.0.8"];
    let site =
        from_store(Dialect::S3, || TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 64 * MIB)))?;
    load(&site, &site.agent().env("HTTP_SOURCE_IP", SOURCES.join(",")))?;
    for source in SOURCES {
        let through = |entry: &Entry| entry.peer.ip().to_string() == source;
        ensure!(site.origin().server().log().bytes_sent(through) > 0, "no byte through {source}");
    }
    Ok(())
}

/// The agent must not take an error of the store for one of the proxy.
#[test]
fn a_proxy_passes_on_requests_and_errors() -> anyhow::Result<()> {
    const SOURCE: &str = "127.0.0.9";
    let proxy = ForwardProxy::start()?;
    let site =
        from_store(Dialect::S3, || TestNode::new(FileSystem::Ext4, Config::default(), shards(2, MIB)))?;
    let agent = site.agent().env("OSSC_ORIGIN_PROXY", proxy.url()).env("HTTP_SOURCE_IP", SOURCE);
    let refused = agent.clone().env("AWS_SECRET_ACCESS_KEY", "wrong").arg("--exit-when-complete").run()?;
    refused.expect_status(exit::REFUSED)?;
    let text = refused.log_text();
    ensure!(text.contains("S3 answered 403 SignatureDoesNotMatch"), "{text}");
    load(&site, &agent)?;
    let direct = site.origin().server().log().select(|entry| entry.peer.ip().to_string() == SOURCE);
    ensure!(direct.is_empty(), "not through the proxy: {direct:#?}");
    Ok(())
}

#[test]
fn status_counts_files_that_cannot_be_verified() -> anyhow::Result<()> {
    for (store, count) in [(Dialect::Ceph, 2), (Dialect::S3, 0)] {
        let site = from_store(store, || TestNode::new(FileSystem::Ext4, Config::default(), shards(2, MIB)))?;
        let agent = site.agent().option("--http", "0").spawn()?;
        agent.wait_for(ALL_COMPLETE)?;
        let status = status_client::status(status_client::http_address(&agent)?)?;
        ensure!(status["files_unverified"] == count, "{store:?}: {}", status["files_unverified"]);
        agent.terminate()?.expect_status(exit::OK)?;
    }
    Ok(())
}

#[test]
fn a_link_of_another_user_chooses_no_credential_process() -> anyhow::Result<()> {
    let site =
        from_store(Dialect::S3, || TestNode::new(FileSystem::Ext4, Config::default(), shards(1, MIB)))?;
    let [home, log, ran] = ["home", "log", "ran"].map(|name| site.state_dir().join(name));
    std::fs::write(&log, format!("[default]\ncredential_process = touch {}\n", ran.display()))?;
    std::fs::create_dir(&home)?;
    std::os::unix::fs::chown(&home, Some(e2e::user::ID), None)?;
    std::os::unix::fs::symlink(&log, home.join("config"))?;
    let agent = site.agent().env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY");
    let agent = agent.env("AWS_CONFIG_FILE", home.join("config")).spawn()?;
    let event = agent.log().wait_for("credential_process", e2e::agent::TIMEOUT, |event| {
        event.line().contains("credential_process")
    })?;
    ensure!(event.line().contains("other users can change") && !ran.exists(), "{}", event.line());
    Ok(())
}
