//! Tests of request signing. They cover signatures V4 and V1, with a permanent key and with a temporary key and its
//! token, and unsigned requests to a public bucket.
//!
//! The server verifies signatures with its own code and logs the form of each request. A model must load completely
//! with each form.

use anyhow::ensure;
use e2e::agent::exit;
use e2e::origin::shards;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::{Authorization, Config};

use crate::MIB;

/// A temporary key: id, secret and token.
const STS: (&str, &str, &str) = ("STS.TESTKEY0001", "STSTESTSECRET0001", "CAIStest/Token+value==");

#[test]
fn every_signature_version_loads_a_model() -> anyhow::Result<()> {
    for (version, temporary, expected) in [
        ("4", false, Authorization::V4Header),
        ("4", true, Authorization::V4Header),
        ("1", false, Authorization::V1Header),
        ("1", true, Authorization::V1Header),
    ] {
        let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 3 * MIB))?;
        let mut start = site.agent().env("OSSC_SIGNATURE_VERSION", version);
        if temporary {
            let (id, secret, token) = STS;
            site.origin().server().keys().add_temporary(id, secret, token, None);
            start = start
                .env("OSS_ACCESS_KEY_ID", id)
                .env("OSS_ACCESS_KEY_SECRET", secret)
                .env("OSS_SESSION_TOKEN", token);
        }
        load(&site, &start, expected)?;
    }
    Ok(())
}

#[test]
fn requests_are_unsigned_without_a_key() -> anyhow::Result<()> {
    let config = Config { public: true, ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, shards(2, 3 * MIB))?;
    let start = site.agent().env("OSS_ACCESS_KEY_ID", "").env("OSS_ACCESS_KEY_SECRET", "");
    load(&site, &start, Authorization::Anonymous)
}

fn load(site: &TestNode, start: &e2e::agent::AgentCommand, expected: Authorization) -> anyhow::Result<()> {
    start.clone().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    site.verify_files()?;
    let others = site.origin().server().log().select(|entry| entry.authorization != expected);
    ensure!(others.is_empty(), "all requests should be signed as {expected:?}: {others:#?}");
    Ok(())
}
