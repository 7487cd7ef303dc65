//! Tests of the order that `run` learns from the opens of complete files.

use std::fs;

use anyhow::ensure;
use e2e::agent::exit;
use e2e::events::named;
use e2e::origin::shards;
use oss_server::Config;

use super::machine::Machine;
use super::preload::with_library;
use crate::MIB;

/// Smaller files are fetched first, whatever the order.
const SHARD: u64 = 34 * MIB;

#[test]
fn the_order_has_the_files_that_the_program_opens_after_the_load_and_just_before_its_end()
-> anyhow::Result<()> {
    let machine = Machine::new(Config::default(), shards(3, SHARD))?;
    let start = |name| with_library(&machine).arg("--on-disk").env("MODEL_DIR", machine.home().join(name));

    let script =
        r#"until test -e begin; do sleep 0.01; done; cd "$MODEL_DIR"; exec head -c1 *3-of* *1-of* *2-of*"#;
    let first = start("first").command(["sh", "-c", &format!("cd; {script} >/dev/null")]).spawn()?;
    first.wait_for("download_completed")?;
    machine.wait_until_load_is_gone()?;
    fs::write(machine.home().join("begin"), "")?;
    first.wait()?.expect_status(exit::OK)?;
    machine.wait_until_idle()?;

    let second =
        start("second").arg("--threads=1").arg("--connections=1").command(["sleep", "600"]).spawn()?;
    second.wait_for("download_completed")?;
    let log = second.terminate()?.log;
    let order: String = named(&log, "file_completed").map(|line| &line.str_field("file")[10..11]).collect();
    ensure!(order == "312", "{order}");
    machine.wait_until_idle()
}
