//! Runs the tuning guide's commands that store a learned order in a real bucket.

use std::path::Path;

use anyhow::{Result, ensure};

use super::servers::client;
use crate::agent_log::Event;
use crate::{cmd, manual};

const AGENT: &str = "ossc-agent --from s3://my-bucket/qwen3/";

/// One node learns the order in which `cat` reads `files`, and a second one must find it. `programs` has the `aws` command.
pub(super) fn test(programs: &Path, port: u16, files: &Path, dir: &Path) -> Result<()> {
    let script = format!(
        "sudo() {{ \"$@\"; }}
         aws s3 mb s3://my-bucket >&2
         aws s3 sync --only-show-errors \"$0\" s3://my-bucket/qwen3/
         export OSSC_STATE_DIR=$HOME/first-state
         {AGENT} --model-dir first --log-level warn -- cat first/small.bin first/large.bin >/dev/null
         {}
         export OSSC_STATE_DIR=$HOME/second-state
         {AGENT} --model-dir second --log-format json -- diff -r -x .ossc \"$0\" second 2>&1",
        manual::block("guides/tuning.md", "order export")?
    );
    let path = format!("{}:/usr/bin:/bin:{}", cmd::root().join("target/debug").display(), programs.display());
    let mut shell = client(Path::new("/bin/sh"), port, dir);
    let log = cmd::output(shell.args(["-ec", &script]).arg(files).env("PATH", path).current_dir(dir))?;
    let is_found = log.lines().filter_map(Event::parse).any(|event| event.is("shared_order_added"));
    ensure!(is_found, "the second node did not find the order in the bucket:\n{log}");
    println!("a second node finds the order that the guide's commands have stored");
    Ok(())
}
