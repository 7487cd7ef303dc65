//! Tests with servers that do not answer a request for a range with that range.

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, FILES_VISIBLE, TIMEOUT, exit};
use e2e::origin::{from_store, shards};
use e2e::scratch::Scratch;
use e2e::test_node::TestNode;
use oss_server::{Config, Dialect, Fault, Operation, Rule};

use crate::{MIB, reader_command};

/// Exit status if some files cannot be downloaded.
const MISSING: i32 = 10;

#[test]
fn a_server_without_ranges_sends_each_file_over_one_connection() -> anyhow::Result<()> {
    for dialect in [Dialect::S3, Dialect::HuggingFace] {
        from_store(dialect, || {
            let site = TestNode::on_disk(Scratch::directory()?, Config::default(), shards(2, 70 * MIB))?;
            site.origin().server().faults().add(Rule::new(Fault::FullBody).operation(Operation::Get));
            let agent = site.agent().option("--block-size", "1M").spawn()?;
            agent.wait_for(FILES_VISIBLE)?;
            reader_command("pread", &site.scratch_dir())
                .ops(4)
                .spawn(&site.targets())?
                .expect_correct(TIMEOUT)?;
            agent.wait_for(ALL_COMPLETE)?;
            let ended = agent.terminate()?;
            ended.expect_status(exit::OK)?;
            ended.expect_event("ranges_ignored", &[])?;
            // The server also sends a whole file for each request that ends with the file, of which readers cause some. That is
            // far from one for each block.
            let whole = site.origin().server().log().count(|entry| entry.sent >= 70 * MIB);
            ensure!((2..35).contains(&whole), "{whole} files were sent for 140 blocks");
            site.verify_files()
        })?;
    }
    Ok(())
}

#[test]
fn a_load_ends_if_all_responses_are_invalid() -> anyhow::Result<()> {
    let site = TestNode::on_disk(Scratch::directory()?, Config::default(), shards(1, MIB))?;
    site.origin().server().faults().add(Rule::new(Fault::WrongRange { shift: 1 }).operation(Operation::Get));
    let agent = site.agent().option("--request-tries", "2").option("--reader-timeout", "3600");
    let ended = agent.arg("--exit-when-complete").run()?;
    ended.expect_status(MISSING)?;
    ensure!(ended.log_text().contains("Content-Range"), "{}", ended.log_text());
    Ok(())
}
