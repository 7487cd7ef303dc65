//! Tests of page cache warming. A complete model is in memory before its first reader starts.

use std::fs::File;
use std::os::unix::fs::{PermissionsExt, chown};
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, AgentCommand, Build, PROBES_ATTACHED, exit};
use e2e::eventually::eventually;
use e2e::memory_cgroup::MemoryCgroup;
use e2e::origin::{from_store, shards};
use e2e::page_cache::{cached_bytes, drop_cache};
use e2e::scratch::{FileSystem, Scratch};
use e2e::status_client;
use e2e::test_node::TestNode;
use oss_server::{Config, Dialect};

use crate::MIB;

#[test]
fn warming_reads_a_complete_model_into_the_page_cache() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(3, 16 * MIB + 5))?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    let files: Vec<_> = site.targets().iter().map(|target| target.path().to_owned()).collect();
    let start = || site.agent().option("--http", "127.0.0.1:0");

    files.iter().try_for_each(|file| drop_cache(file))?;
    let agent = start().arg("--no-warm").spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let status = status_client::status(status_client::http_address(&agent)?)?;
    ensure!(status["warming"].is_null(), "{status}");
    agent.terminate()?.expect_status(exit::OK)?;
    for file in &files {
        ensure!(cached_bytes(file)? < 8 * MIB, "{} was read in spite of --no-warm", file.display());
    }

    let agent = start().spawn()?;
    agent.wait_for("warmup_completed")?;
    let port = status_client::http_address(&agent)?;
    let (status, metrics) = (status_client::status(port)?, status_client::metrics(port)?);
    let warming = &status["warming"];
    let seen = |field: &str| warming[field].as_u64().unwrap_or(u64::MAX);
    ensure!(seen("total_bytes") == site.origin().size() && seen("left_bytes") == 0, "{warming}");
    ensure!(seen("read_bytes") + seen("cached_bytes") == site.origin().size(), "{warming}");
    ensure!(seen("read_bytes") > site.origin().size() / 2, "{warming}");
    ensure!(metrics.get("ossc_warming_left_bytes") == Some(&0.0), "{metrics:?}");
    agent.terminate()?.expect_status(exit::OK)?;
    for file in &files {
        ensure!(cached_bytes(file)? > 8 * MIB, "{} is not in memory", file.display());
    }
    site.verify_files()
}

/// `ossc-agent --pid N --model-dir DIR`, without any other setting.
fn with_only_the_folder(site: &TestNode) -> AgentCommand {
    let start = AgentCommand::new(site.state_dir()).option("--pid", std::process::id().to_string());
    start.option("--model-dir", site.model_dir())
}

#[test]
fn a_program_that_ends_right_after_its_reads_leaves_its_order() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 4 * MIB))?;
    let begin = site.scratch_dir().join("begin");
    let script = r#"until test -e "$0"; do sleep 0.01; done; exec cat "$MODEL_DIR"/*.bin > /dev/null"#;
    let agent = site.agent().command(["sh", "-c", script, &begin.to_string_lossy()]).spawn()?;

    // Only the probes see the reads of complete files.
    agent.wait_for("command_started")?;
    agent.wait_for(PROBES_ATTACHED)?;
    agent.wait_for(ALL_COMPLETE)?;
    std::fs::write(begin, "")?;
    agent.wait()?.expect_event("order_learned", &["8.0 MiB"])
}

#[test]
fn a_complete_folder_is_warmed_in_the_learned_order_without_its_source_slow() -> anyhow::Result<()> {
    for store in [Dialect::Oss, Dialect::S3, Dialect::Azure, Dialect::HuggingFace] {
        let site =
            from_store(store, || TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 4 * MIB)))?;
        let files: Vec<_> = site.targets().iter().map(|target| target.path().to_owned()).collect();

        // This test is the reader, so it outlives the agent's observation.
        let learner = site.agent().option("--pid", std::process::id().to_string()).spawn()?;
        learner.wait_for(PROBES_ATTACHED)?;
        learner.wait_for(ALL_COMPLETE)?;
        for file in files.iter().rev() {
            std::fs::read(file)?;
        }
        learner.wait_for("order_learned")?;
        learner.terminate()?.expect_status(exit::OK)?;

        files.iter().try_for_each(|file| drop_cache(file))?;
        site.origin().server().log().clear();

        let agent = with_only_the_folder(&site).spawn()?;
        agent.wait_for("learned_order_found")?;
        agent.wait_for("warmup_completed")?;
        agent.terminate()?.expect_status(exit::OK)?;

        for file in &files {
            ensure!(cached_bytes(file)? > 2 * MIB, "{} is not in memory", file.display());
        }
        ensure!(site.origin().server().log().select(|_| true).is_empty(), "{store:?} was asked");
        site.verify_files()?;
    }
    Ok(())
}

#[test]
fn a_folder_without_a_whole_model_needs_its_source_or_the_warm_command() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, MIB))?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    std::fs::remove_file(site.targets()[0].path())?;

    let ended = with_only_the_folder(&site).run()?;
    ended.expect_status(exit::USAGE)?;
    let log = ended.log_text();
    ensure!(log.contains("no model path") && log.contains("ossc-agent warm /"), "{log}");
    Ok(())
}

#[test]
fn warm_command_reads_any_files() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 8 * MIB + 5))?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    let files: Vec<_> = site.targets().iter().map(|target| target.path().to_owned()).collect();
    files.iter().try_for_each(|file| drop_cache(file))?;
    let output = Command::new(Build::UnderTest.binary()?).arg("warm").arg(site.model_dir()).output()?;
    ensure!(output.status.success(), "{output:?}");
    for file in &files {
        ensure!(cached_bytes(file)? > 4 * MIB, "{} is not in memory", file.display());
    }
    let output = Command::new(Build::UnderTest.binary()?).args(["warm", "/does/not/exist"]).output()?;
    ensure!(output.status.code() == Some(2), "{output:?}");
    ensure!(String::from_utf8_lossy(&output.stderr).contains("/does/not/exist"), "{output:?}");
    Ok(())
}

#[test]
fn warm_command_reads_files_of_other_users() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 8 * MIB + 5))?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    let copies: Vec<_> = ["of-root", "of-another"].map(|name| site.scratch_dir().join(name)).into();
    for (copy, target) in copies.iter().zip(site.targets()) {
        std::fs::copy(target.path(), copy)?;
        std::fs::set_permissions(copy, std::fs::Permissions::from_mode(0o644))?;
    }
    chown(&copies[1], Some(12345), Some(12345))?;
    // The program opens the files before it changes its user, because that one cannot reach the directory.
    let binary = Build::UnderTest.binary()?;
    let as_nobody = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];
    for (copy, user) in copies.iter().rev().zip([&[][..], &as_nobody]) {
        drop_cache(copy)?;
        let program = File::open(&binary)?;
        let mut command = Command::new("sh");
        command.args(["-c", "exec \"$@\" 3<\"$FILE\"", "sh"]).env("FILE", copy).args(user);
        let output = command.args(["/proc/self/fd/0", "warm", "/proc/self/fd/3"]).stdin(program).output()?;
        ensure!(output.status.success(), "{output:?}");
        ensure!(String::from_utf8_lossy(&output.stdout).starts_with("8.0 MiB read"), "{output:?}");
        ensure!(cached_bytes(copy)? > 4 * MIB, "{} is not in memory", copy.display());
    }
    Ok(())
}

#[test]
fn warming_leaves_the_page_cache_of_other_programs_alone() -> anyhow::Result<()> {
    let cgroup = MemoryCgroup::with_limit(192 * MIB)?;
    let inside = || {
        let [shell, option, join] = cgroup.wrapper();
        let mut command = Command::new(shell);
        command.args([option, join]);
        command
    };
    // On the machine's own disk: a loop device would cache every byte a second time.
    let site = TestNode::on_disk(Scratch::directory()?, Config::default(), shards(4, 64 * MIB))?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    let files: Vec<_> = site.targets().iter().map(|target| target.path().to_owned()).collect();
    let other = site.scratch_dir().join("other-program.bin");
    std::fs::write(&other, vec![7; 48 << 20])?;
    // The kernel may evict pages of its own accord at any step: those of the model, which then seems to fit, and those of the other
    // program. A warming that evicts them does so in each attempt.
    let warm = eventually(|| {
        files.iter().chain([&other]).try_for_each(|file| drop_cache(file))?;
        let copy = inside().arg("cat").arg(&other).output()?;
        let cached = cached_bytes(&other)?;
        ensure!(copy.stdout.len() == 48 << 20 && cached > 40 * MIB, "{cached} bytes are cached");
        // Outside the cgroup, which would otherwise have to make room for the program.
        drop(std::fs::read(Build::UnderTest.binary()?)?);
        let warm = inside().arg(Build::UnderTest.binary()?).arg("warm").arg(site.model_dir()).output()?;
        let has_stopped = String::from_utf8_lossy(&warm.stderr).contains("--reclaim");
        ensure!(has_stopped || !warm.status.success(), "{warm:?}");
        ensure!(cached_bytes(&other)? > 24 * MIB, "{} bytes are left", cached_bytes(&other)?);
        Ok(warm)
    })?;
    ensure!(warm.status.success(), "{warm:?}");
    ensure!(cached_bytes(&files[0])? > 32 * MIB, "little was read: {warm:?}");

    // The kernel may first evict the pages of the model, which were read only once.
    eventually(|| {
        let warm = inside()
            .arg(Build::UnderTest.binary()?)
            .args(["warm", "--reclaim"])
            .arg(site.model_dir())
            .output()?;
        ensure!(warm.status.success(), "{warm:?}");
        ensure!(cached_bytes(&other)? < 24 * MIB, "little was evicted: {warm:?}");
        Ok(())
    })
}
