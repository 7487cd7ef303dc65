//! Test of https with a certificate authority from a file.
//!
//! The server creates a new authority and certificate at each start. `errors` tests that an unknown authority is
//! refused.

use anyhow::Context;
use e2e::agent::exit;
use e2e::origin::shards;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::Config;

use crate::MIB;

#[test]
fn https_with_a_custom_ca_loads_a_model() -> anyhow::Result<()> {
    let config = Config { tls: true, ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, shards(2, 16 * MIB + 5))?;
    let authority = site.scratch_dir().join("authority.pem");
    std::fs::write(&authority, site.origin().server().ca_pem().context("the server's authority")?)?;
    let start = site.agent().option("--ca-file", &authority).arg("--exit-when-complete");
    start.run()?.expect_status(exit::OK)?;
    site.verify_files()
}
