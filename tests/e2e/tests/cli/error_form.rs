//! Tests that all commands print their fatal error in one form.

use std::net::TcpListener;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{AGENT_FAILED, Build};
use e2e::origin::shards;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::Config;
use serde_json::Value;

/// A prefix without objects.
const EMPTY_PREFIX: &str = "oss://test-bucket/models/none/";

/// Runs a command line that must fail, and returns its standard error. `setup` is shell code that runs before it.
fn stderr_of_failure(site: &TestNode, setup: &str, arguments: &str) -> anyhow::Result<String> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", &format!("{setup} exec \"$0\" {arguments}")]).arg(Build::UnderTest.binary()?);
    command.env_clear().envs(site.origin().environment()).env("PATH", "/usr/bin:/bin");
    command.env("HOME", site.state_dir()).env("OSSC_STATE_DIR", site.state_dir());
    command.env("DIR", site.model_dir()).env("EMPTY", EMPTY_PREFIX).current_dir(site.state_dir());

    let output = command.output()?;
    let stderr = String::from_utf8(output.stderr)?;
    ensure!(!output.status.success(), "`{arguments}` succeeded: {stderr}");
    Ok(stderr)
}

/// Checks that one line states `problem` and that only hints follow it. Returns the hints.
fn hints_after<'t>(stderr: &'t str, priority: &str, problem: &str) -> anyhow::Result<Vec<&'t str>> {
    ensure!(stderr.matches(problem).count() == 1, "{problem:?} is not stated once:\n{stderr}");
    ensure!(!stderr.contains("; hint: "), "a hint is not on its own line:\n{stderr}");

    let mut lines = stderr.lines().skip_while(|line| !line.contains(problem));
    let first = lines.next().context("no error")?;
    ensure!(first.starts_with(&format!("{priority}ossc-agent: ")), "{stderr}");

    let prefix = format!("{priority}  hint: ");
    let hints: Option<Vec<_>> = lines.map(|line| line.strip_prefix(&prefix)).collect();
    hints.with_context(|| format!("more than hints follow the error:\n{stderr}"))
}

#[test]
fn each_command_prints_its_error_once_with_the_hint_below() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Tmpfs, Config::default(), shards(1, 5))?;
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let agent = format!("--model-dir $DIR --http {}", taken.local_addr()?);

    for (arguments, problem, hint) in [
        (agent.as_str(), "cannot listen on", Some("another address")),
        ("verify $EMPTY", "the cache has no model", Some("cache ls")),
        ("cache rm $EMPTY", "the cache has no model", Some("cache ls")),
        ("order show 0123", "no learned order", Some("show`")),
        ("download $EMPTY $DIR", "matches no object", None),
        ("run --from $EMPTY --model-dir $DIR true", "matches no object", None),
        ("status --model-dir $DIR", "no agent", None),
        ("trace --path $DIR -- /missing/program", "cannot start", None),
        ("warm /missing/file", "cannot read", None),
    ] {
        let stderr = stderr_of_failure(&site, "", arguments)?;
        let hints = hints_after(&stderr, "", problem).context(arguments.to_owned())?;
        if let Some(hint) = hint {
            ensure!(hints.len() == 1 && hints[0].contains(hint), "{arguments}:\n{stderr}");
        }
    }
    Ok(())
}

#[test]
fn the_hint_of_an_error_has_a_journal_priority_too() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Tmpfs, Config::default(), Vec::new())?;
    let journal = "JOURNAL_STREAM=$(stat -L -c %d:%i /proc/self/fd/2)";

    // `verify` reports through its log, and `cache` has no log.
    for arguments in ["verify $EMPTY", "cache rm $EMPTY"] {
        let stderr = stderr_of_failure(&site, journal, arguments)?;
        ensure!(hints_after(&stderr, "<3>", "the cache has no model")?.len() == 1, "{stderr}");
    }
    Ok(())
}

#[test]
fn json_and_log_files_keep_an_error_and_its_hint_in_one_line() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Tmpfs, Config::default(), shards(1, 5))?;
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let agent = format!("--model-dir $DIR --http {}", taken.local_addr()?);
    let is_whole = |text: &str| text.contains("cannot listen on") && text.contains("; hint: ");

    let stderr = stderr_of_failure(&site, "", &format!("{agent} --log-format json"))?;
    let event: Value = serde_json::from_str(stderr.lines().last().context("no log")?)?;
    ensure!(event["event"] == AGENT_FAILED && event["message"].as_str().is_some_and(is_whole), "{stderr}");

    let stderr = stderr_of_failure(&site, "", &format!("{agent} --log-path log"))?;
    ensure!(hints_after(&stderr, "", "cannot listen on")?.len() == 1, "{stderr}");
    let log = std::fs::read_to_string(site.state_dir().join("log"))?;
    ensure!(log.lines().last().is_some_and(|line| line.contains("ERROR") && is_whole(line)), "{log}");
    Ok(())
}
