//! Tests of a `--pid` or `--cgroup` that does not exist when the agent starts.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, PROBES_ATTACHED, exit};
use e2e::events::{named, text};
use e2e::eventually::eventually;
use e2e::origin::shards;
use e2e::scratch::{FileSystem, run};
use e2e::test_node::TestNode;
use oss_server::Config;

use crate::MIB;

const TARGET_NOT_FOUND: &str = "target_not_found";
/// Process ids are below 2^22 (`PID_MAX_LIMIT`).
const ABSENT_PID: &str = "4194304";

/// A cgroup that is removed when this is dropped.
struct Cgroup<'a>(&'a Path);

impl<'a> Cgroup<'a> {
    fn create(path: &'a Path) -> anyhow::Result<Self> {
        fs::create_dir(path).with_context(|| format!("create {}", path.display()))?;
        Ok(Self(path))
    }

    /// Reads a whole file with a process in this cgroup.
    fn read(&self, file: &Path) -> anyhow::Result<()> {
        let script = r#"echo $$ > "$0/cgroup.procs"; exec cat "$1" > /dev/null"#;
        run(Command::new("sh").args(["-ec", script]).arg(self.0).arg(file))
    }
}

impl Drop for Cgroup<'_> {
    fn drop(&mut self) {
        if let Err(error) = eventually(|| Ok(fs::remove_dir(self.0)?)) {
            eprintln!("cannot remove {}: {error}", self.0.display());
        }
    }
}

/// A path in the cgroup v2 tree that does not exist.
fn unused_cgroup_path() -> anyhow::Result<PathBuf> {
    let mounts = fs::read_to_string("/proc/mounts")?;
    let mount = mounts.lines().find(|line| line.contains(" cgroup2 ")).context("no cgroup v2")?;
    let tree = mount.split(' ').nth(1).context("no mount point")?;

    Ok(Path::new(tree).join(format!("ossc-late-{}", std::process::id())))
}

/// Waits until the agent has found its cgroup `times` times.
fn wait_until_observed(agent: &Agent, times: usize) -> anyhow::Result<()> {
    eventually(|| {
        let log = agent.log().snapshot();
        let found = named(&log, "cgroup_observed").count();
        ensure!(found == times, "{}", text(&log));
        Ok(())
    })
}

#[test]
fn a_target_that_does_not_exist_is_a_warning_and_the_model_loads() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(1, MIB))?;

    // With cgroup v1, the path of the packaged drop-in is outside the v2 tree, as the scratch directory is.
    let start = site
        .agent()
        .option("--pid", ABSENT_PID)
        .option("--cgroup", unused_cgroup_path()?)
        .option("--cgroup", site.scratch_dir().join("inference.slice"));
    let ended = start.arg("--exit-when-complete").run()?;

    ended.expect_status(exit::OK)?;
    ended.expect_event(TARGET_NOT_FOUND, &[ABSENT_PID, "no such process"])?;
    ended.expect_event(TARGET_NOT_FOUND, &["ossc-late", "when it appears"])?;
    ended.expect_event(TARGET_NOT_FOUND, &["inference.slice", "not in the cgroup v2 tree"])?;
    site.verify_files()
}

#[test]
fn a_cgroup_is_observed_each_time_that_it_appears() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 4 * MIB))?;
    let path = unused_cgroup_path()?;
    let agent = site.agent().option("--pid", ABSENT_PID).option("--cgroup", &path).spawn()?;

    // The gate sees no reads of complete files, so only the probes can learn from those below.
    agent.wait_for(PROBES_ATTACHED)?;
    agent.wait_for(ALL_COMPLETE)?;

    // Each file is read in a new cgroup of the same name, as by a service that restarts.
    for (times, target) in (1..).zip(site.targets()) {
        let cgroup = Cgroup::create(&path)?;
        wait_until_observed(&agent, times)?;
        cgroup.read(target.path())?;
    }

    // The probes are detached when they have seen a read of every block.
    agent.wait_for("probes_detached")?;
    agent.wait_for("order_learned")?;
    agent.terminate()?.expect_status(exit::OK)
}
