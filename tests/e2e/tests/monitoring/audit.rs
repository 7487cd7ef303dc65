//! Tests of the audit log. It must have a line for each request that agrees with what the server saw, and log rotation
//! must not lose or tear a line.
//!
//! The server's request log is the reference. Lines and entries are matched by the request's id.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, FILE_COMPLETE, FILES_VISIBLE, TIMEOUT, exit};
use e2e::eventually::eventually;
use e2e::origin::{PREFIX, shards};
use e2e::python;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use nix::sys::signal::Signal;
use oss_server::{Config, Entry, Fault, Operation, ReplyState, Rule};
use serde_json::Value;

use crate::MIB;

/// Rate limit of the server in bytes per second. The load takes some seconds, which is enough for several rotations.
const RATE: u64 = 40_000_000;
/// The agent has reopened its log files.
const LOG_REOPENED: &str = "log_reopened";

/// The lines of a log. Fails if a line is incomplete.
fn lines(path: &Path) -> anyhow::Result<Vec<Value>> {
    let text = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    ensure!(text.is_empty() || text.ends_with('\n'), "the last line is incomplete: {text}");
    text.lines().map(|line| serde_json::from_str(line).with_context(|| format!("not JSON: {line}"))).collect()
}

fn error(status: u16, code: &str) -> Fault {
    Fault::Error { status, code: code.to_owned() }
}

fn operation_name(operation: Operation) -> &'static str {
    match operation {
        Operation::Get => "get",
        Operation::Head => "head",
        Operation::List => "list",
        _ => "another",
    }
}

/// Compares the audit log with the server's log. Each answered request must have one line with the same values. All
/// other lines must be those of failed requests.
fn compare(lines: &[Value], entries: &[Entry]) -> anyhow::Result<()> {
    let mut by_id = BTreeMap::new();
    let mut failed = Vec::new();
    for line in lines {
        ensure!(line.get("lost").is_none(), "{line}");
        let Some(id) = line["request_id"].as_str() else {
            ensure!(line["error"].is_string(), "no request id: {line}");
            failed.push((line["key"].as_str(), line["range"].as_str()));
            continue;
        };
        ensure!(by_id.insert(id, line).is_none(), "a second line for the same request: {line}");
    }
    for entry in entries.iter().filter(|entry| entry.state == ReplyState::Complete) {
        let Some(line) = by_id.remove(entry.request_id.as_str()) else {
            // The agent closed the connection before it read the response head, although the server had sent
            // everything.
            let place =
                failed.iter().position(|line| *line == (Some(&*entry.key), entry.range_header.as_deref()));
            failed.swap_remove(place.with_context(|| format!("no line for {entry:?}"))?);
            continue;
        };
        let fits = line["operation"] == operation_name(entry.operation)
            && line["key"] == entry.key.as_str()
            && line["range"].as_str() == entry.range_header.as_deref()
            && line["status"] == entry.status
            && line["bytes"] == entry.sent
            && line["local"] == entry.peer.to_string()
            && line["code"].as_str() == entry.code.as_deref()
            && line.get("error").is_some() == (entry.status >= 400)
            && line["attempt"].as_u64() > Some(0)
            && (line["operation"] == "get") == line["lane"].is_string();
        ensure!(fits, "{line} differs from the server's log: {entry:?}");
        let (time, took) = (line["time"].as_str().unwrap_or_default(), line["duration_ms"].as_f64());
        ensure!(time.len() == "2026-01-02T03:04:05.678Z".len() && time.ends_with('Z'), "{line}");
        ensure!(took.is_some_and(|took| took >= 0.0), "{line}");
    }
    ensure!(by_id.is_empty(), "requests that the server did not receive: {by_id:?}");
    Ok(())
}

#[test]
pub(crate) fn audit_log_matches_the_server_log() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(3, 16 * MIB + 5))?;
    let faults = site.origin().server().faults();
    faults.add(Rule::new(error(500, "InternalError")).operation(Operation::Get).nth(2));
    faults.add(Rule::new(error(503, "ServiceUnavailable")).operation(Operation::List).nth(1));
    let path = site.state_dir().join("audit.log");
    let agent = site.agent().option("--audit-path", &path).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    ensure!(fs::metadata(&path)?.permissions().mode() & 0o777 == 0o600, "other users can read the audit log");
    let log = site.origin().server().log();
    ensure!(log.wait_idle(TIMEOUT));
    let (lines, entries) = (lines(&path)?, log.entries());
    compare(&lines, &entries)?;
    let again = |line: &&Value| line["attempt"] == 2;
    ensure!(lines.iter().filter(again).count() == 2, "not one retry for each error: {lines:?}");
    let bytes = |line: &Value| line["bytes"].as_u64().filter(|_| line["status"] == 206).unwrap_or(0);
    ensure!(lines.iter().map(bytes).sum::<u64>() == site.origin().size(), "{lines:?}");
    let text = fs::read_to_string(&path)?;
    for secret in [oss_server::ACCESS_KEY_SECRET, oss_server::ACCESS_KEY_ID, "ignature", "uthorization"] {
        ensure!(!text.contains(secret), "{secret} is in the audit log");
    }
    Ok(())
}

/// Waits until the server has answered this many requests for objects, so that there are lines before a rotation.
fn wait_requests(site: &TestNode, count: usize) -> anyhow::Result<()> {
    let done = |entries: &[Entry]| entries.iter().filter(|entry| entry.status == 206).count() >= count;
    ensure!(site.origin().server().log().wait(TIMEOUT, done), "fewer than {count} requests");
    Ok(())
}

#[test]
fn audit_log_survives_rotation_by_rename() -> anyhow::Result<()> {
    let config = Config { rate: RATE, ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, shards(32, 4 * MIB + 5))?;
    let (path, log) = (site.state_dir().join("audit.log"), site.state_dir().join("agent.log"));
    // The keeper writes to the log as well.
    let start = site.agent().option("--audit-path", &path).option("--log-path", &log);
    let mut agent = start.spawn()?;
    let rotated = |name: &str, nth: usize| site.state_dir().join(format!("{name}.log.{nth}"));
    for nth in 1..4 {
        wait_requests(&site, nth * 6)?;
        fs::rename(&path, rotated("audit", nth))?;
        fs::rename(&log, rotated("agent", nth))?;
        agent.process().signal(Signal::SIGHUP)?;
        eventually(|| {
            ensure!(path.exists() && log.exists(), "the agent has not opened new files");
            Ok(())
        })?;
    }
    eventually(|| {
        ensure!(fs::read_to_string(&log)?.contains(ALL_COMPLETE), "the load is not complete");
        Ok(())
    })?;
    agent.terminate()?.expect_status(exit::OK)?;
    ensure!(site.origin().server().log().wait_idle(TIMEOUT));
    let mut all = Vec::new();
    for nth in 1..4 {
        all.extend(lines(&rotated("audit", nth))?);
    }
    all.extend(lines(&path)?);
    compare(&all, &site.origin().server().log().entries())?;
    let mut events = Vec::new();
    for nth in 1..4 {
        events.extend(lines(&rotated("agent", nth))?);
    }
    events.extend(lines(&log)?);
    let count = |name: &str| events.iter().filter(|line| line["event"] == name).count();
    for name in [FILES_VISIBLE, ALL_COMPLETE, LOG_REOPENED] {
        ensure!(count(name) > 0, "no event {name}: {events:#?}");
    }
    ensure!(count(FILE_COMPLETE) == 32, "{events:#?}");
    Ok(())
}

#[test]
fn audit_log_survives_copytruncate() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(16, 4 * MIB + 5))?;
    let path = site.state_dir().join("audit.log");
    // This kind of rotation loses all lines between copy and truncation (logrotate(8)). The server holds its responses
    // in between, so that there are no such lines.
    let stall = Fault::Stall { after: None, time: None };
    let held = site.origin().server().faults().add(Rule::new(stall).operation(Operation::Get).skip(4));
    let agent = site.agent().option("--audit-path", &path).spawn()?;
    eventually(|| {
        let responses = lines(&path)?.iter().filter(|line| line["status"] == 206).count();
        ensure!(responses == 4, "{responses} responses are in the audit log");
        Ok(())
    })?;
    let copy = site.state_dir().join("audit.log.1");
    fs::copy(&path, &copy)?;
    fs::File::options().write(true).open(&path)?.set_len(0)?;
    held.release();
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    ensure!(site.origin().server().log().wait_idle(TIMEOUT));
    let all = [lines(&copy)?, lines(&path)?].concat();
    compare(&all, &site.origin().server().log().entries())
}

#[test]
fn sighup_reopens_the_audit_log_and_reaches_the_command() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 8 * MIB))?;
    let path = site.state_dir().join("audit.log");
    let script = "
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP, signal.SIGTERM})
print('ready', flush=True)
assert signal.sigwait({signal.SIGHUP}) == signal.SIGHUP
print('hung up', flush=True)
signal.sigwait({signal.SIGTERM})
";
    let python = python::interpreter()?;
    let command = [python.as_os_str(), "-c".as_ref(), script.as_ref()];
    let mut agent = site.agent().option("--audit-path", &path).command(command).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.output().wait_for("ready", TIMEOUT, |line| line.line() == "ready")?;
    let old = site.state_dir().join("audit.log.1");
    fs::rename(&path, &old)?;
    agent.process().signal(Signal::SIGHUP)?;
    agent.wait_for(LOG_REOPENED)?;
    agent.output().wait_for("hung up", TIMEOUT, |line| line.line() == "hung up")?;
    ensure!(lines(&path)?.is_empty() && lines(&old)?.iter().any(|line| line["key"] == PREFIX));
    agent.process().signal(Signal::SIGTERM)?;
    agent.wait()?.expect_status(exit::OK)
}
