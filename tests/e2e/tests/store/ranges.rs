//! Tests with servers that do not answer a request for a range with that range.

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, FILES_VISIBLE, REQUEST_STALLED, TIMEOUT, exit};
use e2e::events::named;
use e2e::origin::{from_store, shards};
use e2e::scratch::Scratch;
use e2e::test_node::TestNode;
use oss_server::{Config, Dialect, Entry, Fault, Operation, Rule};

use crate::{MIB, reader_command};

/// Exit status if some files cannot be downloaded.
const MISSING: i32 = 10;

#[test]
fn a_server_without_ranges_sends_each_file_over_one_connection_slow() -> anyhow::Result<()> {
    for dialect in [Dialect::S3, Dialect::HuggingFace] {
        from_store(dialect, || {
            let site = TestNode::on_disk(Scratch::directory()?, Config::default(), shards(2, 70 * MIB))?;
            site.origin().server().faults().add(Rule::new(Fault::FullBody).operation(Operation::Get));
            let agent = site.agent().option("--block-size", "1M").option("--log-level", "debug").spawn()?;
            agent.wait_for(FILES_VISIBLE)?;
            reader_command("pread", &site.scratch_dir())
                .ops(4)
                .spawn(&site.targets())?
                .expect_correct(TIMEOUT)?;
            agent.wait_for(ALL_COMPLETE)?;
            let ended = agent.terminate()?;
            ended.expect_status(exit::OK)?;
            ended.expect_event("ranges_ignored", &[])?;
            let (log, is_whole) = (site.origin().server().log(), |entry: &Entry| entry.sent >= 70 * MIB);
            ensure!(log.wait(TIMEOUT, |entries| entries.iter().filter(|entry| is_whole(entry)).count() >= 2));
            // A request may stall when the server has sent all of it.
            let (whole, stalls) = (log.count(is_whole), named(&ended.log, REQUEST_STALLED).count());
            ensure!(whole <= 2 + stalls, "{whole} files were sent, with {stalls} stalls");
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
