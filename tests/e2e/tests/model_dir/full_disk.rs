//! Tests of a disk that another program fills during a load.

use std::fs;
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, FILES_VISIBLE, exit};
use e2e::origin::shards;
use e2e::scratch::{Scratch, run, unmount};
use e2e::test_node::TestNode;
use oss_server::{Config, Fault, Operation, Rule};

use crate::MIB;
use crate::recovery::keeper::wait_keeper_exit;

#[test]
fn a_load_continues_as_soon_as_the_disk_has_space() -> anyhow::Result<()> {
    let site = TestNode::on_disk(Scratch::directory()?, Config::default(), shards(2, 8 * MIB))?;
    let dir = site.model_dir();
    fs::create_dir_all(&dir)?;
    run(Command::new("mount").args(["-t", "tmpfs", "-o", "size=100m,mode=755", "tmpfs"]).arg(&dir))?;
    let load = || {
        let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
        let held = site.origin().server().faults().add(stall);
        let agent = site.agent().option("--retry-pause", "3600").spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        ensure!(fs::write(dir.join("ballast"), vec![0; 100 << 20]).is_err(), "the disk has space");
        held.remove();
        agent.wait_for("block_failed")?;
        fs::remove_file(dir.join("ballast"))?;
        agent.wait_for(ALL_COMPLETE)?;
        agent.terminate()?.expect_status(exit::OK)?;
        site.verify_files()?;
        wait_keeper_exit(&site)
    };
    load().and(unmount(&dir))
}
