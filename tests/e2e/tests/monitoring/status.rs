//! Tests of the status reports, metrics and audit log of a load. The `status` command, the status page, its JSON, the
//! metrics and the audit log agree with each other and with what the server saw. The rate of the load is limited.
//!
//! The agent uses one connection, so each byte is requested once. To stall a load, the server holds its responses.

use std::fs;
use std::io::{BufRead as _, Read as _, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Instant;

use anyhow::{Context, ensure};
use e2e::agent::{
    ALL_COMPLETE, Agent, AgentCommand, Build, FILE_COMPLETE, FILES_VISIBLE, READER_HELD, TIMEOUT, exit,
};
use e2e::cluster::Cluster;
use e2e::events::{Event, named};
use e2e::eventually::eventually;
use e2e::origin::shards;
use e2e::process::Process;
use e2e::scratch::FileSystem;
use e2e::status_client::{self, exchange, http_address, metrics, render_page, run_subcommand, status};
use e2e::test_node::TestNode;
use oss_server::{Config, Entry, Fault, Object, Operation, ReplyState, Rule, RuleHandle};
use serde_json::Value;

use crate::MIB;

/// Rate limit of the server in bytes per second. A load takes some seconds.
const RATE: u64 = 40_000_000;
/// Size of each of the three files.
const SHARD: u64 = 32 * MIB + 5;
/// Number of range requests that the server answers before it holds its responses. The start and the end of each file come first,
/// in one request each or more, so the held request is not for the last file.
const REQUESTS_BEFORE_STALL: u64 = 3;
/// Exit status of `status` and similar subcommands without an agent, or if it refuses.
const NO_AGENT: i32 = 9;

fn site() -> anyhow::Result<TestNode> {
    TestNode::new(FileSystem::Ext4, Config { rate: RATE, ..Config::default() }, shards(3, SHARD))
}

fn agent_command(site: &TestNode) -> AgentCommand {
    let slow = site.agent().option("--threads", "1").option("--connections", "1");
    slow.option("--http", "127.0.0.1:0").option("--block-size", "2M").option("--audit-path", audit_log(site))
}

fn audit_log(site: &TestNode) -> PathBuf {
    site.state_dir().join("audit.log")
}

/// Number and bytes of the complete ranges in the audit log.
fn audit_totals(site: &TestNode) -> anyhow::Result<(u64, u64)> {
    let (mut requests, mut bytes) = (0, 0);
    for line in fs::read_to_string(audit_log(site))?.lines() {
        let line: Value = serde_json::from_str(line).with_context(|| line.to_owned())?;
        if line["operation"] == "get" && line["status"] == 206 && line.get("error").is_none() {
            requests += 1;
            bytes += line["bytes"].as_u64().with_context(|| format!("no bytes: {line}"))?;
        }
    }
    Ok((requests, bytes))
}

/// Lets the server hold its responses after some requests.
fn stall_replies(site: &TestNode) -> RuleHandle<'_> {
    let stall = Fault::Stall { after: None, time: None };
    site.origin()
        .server()
        .faults()
        .add(Rule::new(stall).operation(Operation::Get).skip(REQUESTS_BEFORE_STALL))
}

/// Starts a process that reads a file from the start, and waits until it is held.
fn spawn_held_reader(site: &TestNode, agent: &Agent, shard: usize) -> anyhow::Result<Process> {
    let targets = site.targets();
    let mut command = e2e::user::command("cat");
    command.arg(targets[shard].path()).stdin(Stdio::null()).stdout(Stdio::null());
    let reader = Process::spawn(&mut command)?;
    agent.wait_for(READER_HELD)?;
    Ok(reader)
}

/// A stalled load with a held reader of the last file.
struct StalledLoad<'s> {
    held: RuleHandle<'s>,
    agent: Agent,
    port: SocketAddr,
    reader: Process,
}

impl<'s> StalledLoad<'s> {
    fn start(site: &'s TestNode) -> anyhow::Result<Self> {
        let held = stall_replies(site);
        let agent = agent_command(site).spawn()?;
        let port = http_address(&agent)?;
        ensure!(held.wait_held(1, TIMEOUT), "no reply was held");
        let reader = spawn_held_reader(site, &agent, 2)?;
        Ok(Self { held, agent, port, reader })
    }

    /// Resumes the load, and waits until it is complete and the reader has ended.
    fn resume(&mut self) -> anyhow::Result<()> {
        self.held.release();
        self.agent.wait_for(ALL_COMPLETE)?;
        ensure!(self.reader.wait(TIMEOUT)?.success());
        Ok(())
    }
}

/// Number and bytes of the ranges that the server has sent completely.
fn server_totals(site: &TestNode) -> (u64, u64) {
    let whole = |entry: &Entry| {
        entry.operation == Operation::Get && entry.status == 206 && entry.state == ReplyState::Complete
    };
    let entries = site.origin().server().log().select(whole);
    (entries.len() as u64, entries.iter().map(|entry| entry.sent).sum())
}

/// The number at this path of a JSON document.
fn number(json: &Value, path: &str) -> anyhow::Result<f64> {
    json.pointer(path).and_then(Value::as_f64).with_context(|| format!("no number {path}: {json}"))
}

#[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
fn float(number: u64) -> f64 {
    number as f64
}

/// The standard error of a command.
fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Waits until all reports match the server's log. Server and agent count the same bytes at slightly different times.
fn wait_consistent(site: &TestNode, port: SocketAddr) -> anyhow::Result<Value> {
    eventually(|| compare(site, port))
}

fn compare(site: &TestNode, port: SocketAddr) -> anyhow::Result<Value> {
    let (requests, sent) = server_totals(site);
    let audited = audit_totals(site)?;
    ensure!(audited == (requests, sent), "{audited:?} in the audit log of {requests} requests, {sent} bytes");
    let output = run_subcommand(&site.model_dir(), &["status", "--json"])?;
    ensure!(output.status.success(), "{}", stderr(&output));
    let from_command: Value = serde_json::from_slice(&output.stdout)?;
    for json in [&from_command, &status(port)?] {
        ensure!(number(json, "/version")? == 2.0);
        ensure!(number(json, "/sources/0/received_bytes")? == float(sent), "{sent} bytes were sent: {json}");
        ensure!(number(json, "/bytes/ready")? == float(sent), "{sent} bytes were sent: {json}");
        ensure!(number(json, "/bytes/total")? == float(site.origin().size()), "{json}");
        let files = json["files"].as_array().context("no files")?;
        let ready: f64 = files.iter().map(|file| file["ready"].as_f64().unwrap_or(-1.0)).sum();
        ensure!(ready == float(sent), "{json}");
    }
    let metrics = metrics(port)?;
    let metric = |name: &str| metrics.get(name).copied().with_context(|| format!("no {name} in {metrics:?}"));
    let got = metric("ossc_requests_total{operation=\"get\",status=\"206\",code=\"\"}")?;
    ensure!(got == float(requests), "{requests} requests were answered, not {got}");
    for (name, path) in [
        ("ossc_received_bytes_total{source=\"oss\",nic=\"routes\"}", "/sources/0/received_bytes"),
        ("ossc_ready_bytes", "/bytes/ready"),
        ("ossc_model_bytes", "/bytes/total"),
        ("ossc_files_complete", "/files_complete"),
        ("ossc_blocks_ready", "/blocks/ready"),
        ("ossc_readers_held", "/readers/held"),
        ("ossc_priority_blocks_total{priority=\"demand\"}", "/priorities/0/begun_blocks"),
        ("ossc_priority_queued_blocks{priority=\"demand\"}", "/priorities/0/queued_blocks"),
        ("ossc_priority_blocks_total{priority=\"background\"}", "/priorities/2/begun_blocks"),
        ("ossc_priority_queued_blocks{priority=\"background\"}", "/priorities/2/queued_blocks"),
        ("ossc_prefetch_accesses_total{result=\"miss\"}", "/prefetch/misses"),
    ] {
        let (metric, number) = (metric(name)?, number(&from_command, path)?);
        ensure!(metric == number, "{name} is {metric}, {path} is {number}");
    }
    let released = number(&from_command, "/readers/held_total")? - number(&from_command, "/readers/held")?;
    ensure!(metric("ossc_reader_hold_seconds_count")? == released, "{released} readers were released");
    Ok(from_command)
}

#[test]
fn status_metrics_and_audit_log_agree_with_the_server() -> anyhow::Result<()> {
    let site = site()?;
    let mut load = StalledLoad::start(&site)?;
    let port = load.port;
    let status = wait_consistent(&site, port)?;
    ensure!(status["state"] == "loading" && number(&status, "/bytes/ready")? > 0.0, "{status}");
    let waiting = &status["readers"]["waiting"][0];
    let pid = load.reader.pid()?.as_raw();
    ensure!(waiting["pid"] == pid && waiting["program"] == "cat" && waiting["start"] == 0, "{status}");
    ensure!(waiting["file"] == site.origin().files()[2].name.as_str(), "{status}");
    ensure!(status["files"][2]["blocks"].as_str().is_some_and(|blocks| blocks.contains('h')), "{status}");
    ensure!(number(&status, "/priorities/0/queued_blocks")? > 0.0, "a reader waits: {status}");
    let text = run_subcommand(&site.model_dir(), &["status"])?;
    let text = String::from_utf8(text.stdout)?;
    ensure!(text.contains("READERS THAT WAIT: 1") && text.contains(&format!("cat ({pid})")), "{text}");
    load.resume()?;
    let status = wait_consistent(&site, port)?;
    ensure!(status["state"] == "complete" && number(&status, "/eta_seconds")? == 0.0, "{status}");
    ensure!(number(&status, "/bytes/ready")? == float(site.origin().size()), "{status}");
    ensure!(number(&status, "/readers/held")? == 0.0 && number(&status, "/readers/denied_total")? == 0.0);
    let priorities = status["priorities"].as_array().context("no priorities")?;
    let sum = |name: &str| priorities.iter().filter_map(|counts| counts[name].as_f64()).sum::<f64>();
    ensure!(
        sum("begun_blocks") >= number(&status, "/blocks/total")? && sum("queued_blocks") == 0.0,
        "{status}"
    );
    for file in status["files"].as_array().context("no files")? {
        ensure!(file["state"] == "complete" && file["blocks"] == "o17", "{file}");
    }
    check_dashboard_metrics(port)?;
    load.agent.terminate()?.expect_status(exit::OK)?;
    // The next agent reports the bytes that were ready at its start.
    let agent = agent_command(&site).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let status = status_client::status(status_client::http_address(&agent)?)?;
    ensure!(status["files"][0]["blocks"] == "c17" && status["gate"].is_null(), "{status}");
    ensure!(number(&status, "/bytes/at_start")? == float(site.origin().size()), "{status}");
    agent.terminate()?.expect_status(exit::OK)?;
    let output = run_subcommand(&site.model_dir(), &["status"])?;
    let error = stderr(&output);
    ensure!(output.status.code() == Some(NO_AGENT) && error.contains("the last load into"), "{error}");
    ensure!(error.contains("is complete;"), "{error}");
    Ok(())
}

/// Checks that the agent has every metric that the dashboard and the alerts use.
fn check_dashboard_metrics(port: SocketAddr) -> anyhow::Result<()> {
    let metrics = metrics(port)?;
    let packaging = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging");
    for file in ["grafana/ossc.json", "prometheus/alerts.yaml"] {
        let text = fs::read_to_string(packaging.join(file)).with_context(|| file.to_owned())?;
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let names: Vec<_> = words.filter(|word| word.starts_with("ossc_")).collect();
        ensure!(!names.is_empty(), "{file} uses no metric");
        for name in names {
            let exists = metrics.keys().any(|sample| sample.split('{').next() == Some(name));
            ensure!(exists, "{file} uses {name}, which is not among {:?}", metrics.keys());
        }
    }
    Ok(())
}

#[test]
fn status_separates_bytes_from_peers() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, Config { rate: RATE, ..Config::default() }, shards(2, SHARD))?;
    let first = cluster.agent(0).spawn()?;
    first.wait_for(ALL_COMPLETE)?;
    let second = cluster.agent(1).option("--http", "127.0.0.1:0").spawn()?;
    second.wait_for(ALL_COMPLETE)?;
    let port = http_address(&second)?;
    let status = status(port)?;
    ensure!(status["sources"][1]["source"] == "peer" && status["sources"][1]["nic"].is_null(), "{status}");
    let from_peers = number(&status, "/sources/1/received_bytes")?;
    ensure!(from_peers > 0.0 && from_peers <= float(cluster.origin().size()), "{status}");
    let files = status["files"].as_array().context("no files")?;
    let has = |file: &Value, letter| file["blocks"].as_str().is_some_and(|blocks| blocks.contains(letter));
    ensure!(files.iter().any(|file| has(file, 'p')) && !files.iter().any(|file| has(file, 'c')), "{status}");
    let sample = "ossc_received_bytes_total{source=\"peer\",nic=\"\"}";
    ensure!(metrics(port)?.get(sample) == Some(&from_peers), "{status}");
    second.terminate()?.expect_status(exit::OK)?;
    first.terminate()?.expect_status(exit::OK)
}

#[test]
fn status_page_renders_in_a_browser_slow() -> anyhow::Result<()> {
    let site = site()?;
    let mut load = StalledLoad::start(&site)?;
    let port = load.port;
    let status = wait_consistent(&site, port)?;
    let shown = render_page(port, site.state_dir())?;
    // The load is stalled, so the page shows the same numbers.
    for file in status["files"].as_array().context("no files")? {
        let (name, ready) = (file["name"].as_str().context("no name")?, number(file, "/ready")?);
        let row = format!("data-name=\"{name}\" data-state=\"loading\" data-ready=\"{ready}\"");
        ensure!(shown.contains(&row), "{row} is not on the page: {shown}");
    }
    let held = format!("<dt>Readers held now</dt><dd>{}</dd>", number(&status, "/readers/held")?);
    ensure!(shown.contains(&held), "{held} is not on the page: {shown}");
    let pid = load.reader.pid()?.to_string();
    for words in [
        "data-state=\"loading\"",
        &site.origin().path(),
        ">cat<",
        &pid,
        "from the store",
        "a reader waits for it",
        "missing",
    ] {
        ensure!(shown.contains(words), "{words} is not on the page: {shown}");
    }
    for file in site.origin().files() {
        ensure!(shown.contains(&format!("{}: of 17 blocks ", file.name)), "{}: {shown}", file.name);
    }
    load.resume()?;
    let shown = render_page(port, site.state_dir())?;
    for words in ["body data-state=\"complete\"", "of 17 blocks 17 from the store", "data-ready=\"33554437\""]
    {
        ensure!(shown.contains(words), "{words} is not on the page: {shown}");
    }
    load.agent.terminate()?.expect_status(exit::OK)
}

#[test]
fn status_port_is_read_only_and_checks_the_host_header() -> anyhow::Result<()> {
    let site = site()?;
    let agent = agent_command(&site).env("OSSC_HTTP_HOST", "metrics.example.com, other").spawn()?;
    let port = http_address(&agent)?;
    agent.wait_for(FILES_VISIBLE)?;
    let host = fs::read_to_string("/proc/sys/kernel/hostname")?;
    for (request, expected) in [
        ("GET /metrics HTTP/1.1\r\nHost: Metrics.example.com:9464\r\n\r\n", 200),
        (&format!("GET /metrics HTTP/1.1\r\nHost: {}:9464\r\n\r\n", host.trim()), 200),
        ("GET /metrics HTTP/1.1\r\nHost: metrics.example.com.evil.example\r\n\r\n", 421),
        ("GET /status.json HTTP/1.1\r\nHost: evil.example\r\n\r\n", 421),
        ("GET / HTTP/1.1\r\nHost: evil.example:80\r\n\r\n", 421),
        ("GET /metrics HTTP/1.0\r\n\r\n", 421),
        ("GET /status.json HTTP/1.1\r\nHost: localhost:1\r\n\r\n", 200),
        ("POST /cancel HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n", 405),
        ("POST /prefetch HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\na", 405),
        ("GET /cancel HTTP/1.1\r\nHost: localhost\r\n\r\n", 405),
        ("DELETE / HTTP/1.1\r\nHost: localhost\r\n\r\n", 405),
        ("GET /../etc/passwd HTTP/1.1\r\nHost: localhost\r\n\r\n", 404),
        ("\x16\x03\x01 no HTTP\r\n\r\n", 400),
        (&format!("GET / HTTP/1.1\r\nHost: localhost\r\nX: {}\r\n\r\n", "x".repeat(64 << 10)), 431),
    ] {
        // The server need not read a request that it refuses. Its response to a long one may then be lost.
        let is_long = request.len() > 1 << 10;
        match exchange(port, request.as_bytes()) {
            Ok((status, head, _)) => ensure!(status == expected, "{head} for {request:?}"),
            Err(error) => ensure!(is_long, "{request:?}: {error:#}"),
        }
    }
    let (_, head, _) = exchange(port, b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
    ensure!(head.to_lowercase().contains("content-security-policy: default-src 'none'"), "{head}");
    // Clients that send no complete request can only occupy the connections of the port.
    let silent: Vec<_> = (0..100).map(|_| TcpStream::connect(port)).collect::<Result<_, _>>()?;
    for mut stream in &silent {
        // The server may have closed it.
        stream.write_all(b"GET").ok();
    }
    ensure!(
        run_subcommand(&site.model_dir(), &["status"])?.status.success(),
        "the status socket is not reachable"
    );
    drop(silent);
    eventually(|| status(port)).context("the port is still not reachable")?;
    // Another user cannot reach the socket.
    let binary = Build::UnderTest.binary()?;
    let mut stranger = Command::new("setpriv");
    stranger.args(["--reuid=65534", "--regid=65534", "--clear-groups"]).arg(binary).arg("status");
    let output = stranger.env("MODEL_DIR", site.model_dir()).output()?;
    ensure!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    let ended = site.agent().option("--http", "0.0.0.0:0").run()?;
    ended.expect_status(exit::USAGE)?;
    ensure!(ended.log_text().contains("--http-remote"), "{}", ended.log_text());
    let taken = std::net::TcpListener::bind("127.0.0.1:0")?;
    let ended = site.agent().option("--http", taken.local_addr()?.to_string()).run()?;
    ended.expect_status(exit::USAGE)
}

#[test]
fn status_exit_code_reports_readiness() -> anyhow::Result<()> {
    let site = site()?;
    let dir = site.model_dir();
    let ready = |how_far| run_subcommand(&dir, &["status", "--ready", how_far]);
    ensure!(ready("visible")?.status.code() == Some(NO_AGENT));
    let mut load = StalledLoad::start(&site)?;
    ensure!(ready("visible")?.status.success());
    let output =
        e2e::user::command(Build::UnderTest.binary()?).env("MODEL_DIR", &dir).arg("status").output()?;
    let error = stderr(&output);
    ensure!(output.status.code() == Some(NO_AGENT) && error.contains("as root"), "{error}");
    let output = ready("complete")?;
    let error = stderr(&output);
    ensure!(output.status.code() == Some(NO_AGENT) && error.contains("not complete"), "{error}");
    let start = |arguments: &[&str]| -> anyhow::Result<Process> {
        let mut command = Command::new(Build::UnderTest.binary()?);
        command.env_clear().env("MODEL_DIR", &dir).args(arguments).stdin(Stdio::null());
        Process::spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped()))
    };
    let mut waiting = start(&["status", "--ready", "complete", "--wait"])?;
    let mut watching = start(&["status", "--watch", "--json"])?;
    let mut first = String::new();
    let output = watching.child().stdout.take().context("its output")?;
    let mut output = std::io::BufReader::new(output);
    output.read_line(&mut first)?;
    ensure!(first.contains("\"version\":2"), "{first}");
    ensure!(waiting.is_running()?);
    load.resume()?;
    ensure!(waiting.wait(TIMEOUT)?.success() && ready("complete")?.status.success());
    load.agent.terminate()?.expect_status(exit::OK)?;
    let (mut rest, mut error) = (String::new(), String::new());
    output.read_to_string(&mut rest)?;
    watching.child().stderr.take().context("its errors")?.read_to_string(&mut error)?;
    ensure!(watching.wait(TIMEOUT)?.success() && error.contains("the agent has exited"), "{error}");
    // An agent that dies leaves its socket behind.
    let mut agent = agent_command(&site).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let deadline = Instant::now() + TIMEOUT;
    while !ready("visible")?.status.success() {
        ensure!(Instant::now() < deadline, "the agent does not answer");
    }
    agent.process().signal(nix::sys::signal::Signal::SIGKILL)?;
    agent.process().wait(TIMEOUT)?;
    let output = run_subcommand(&dir, &["status"])?;
    let error = stderr(&output);
    ensure!(output.status.code() == Some(NO_AGENT) && error.contains("has died"), "{error}");
    Ok(())
}

#[test]
fn prefetch_command_comes_next_and_cancel_ends_the_load() -> anyhow::Result<()> {
    let site = site()?;
    let held = stall_replies(&site);
    let agent = agent_command(&site).spawn()?;
    ensure!(held.wait_held(1, TIMEOUT), "no reply was held");
    let last = &site.origin().files()[2];
    let path = site.model_dir().join(&last.name);
    let output = run_subcommand(&site.model_dir(), &["prefetch", path.to_str().context("a path")?])?;
    ensure!(output.status.success(), "{output:?}");
    let output = run_subcommand(&site.model_dir(), &["prefetch", "no-such-file"])?;
    ensure!(output.status.code() == Some(NO_AGENT), "{output:?}");
    let output = run_subcommand(&site.model_dir(), &["prefetch", "/etc/passwd"])?;
    ensure!(output.status.code() == Some(exit::USAGE), "{output:?}");
    held.release();
    // The agent may first complete the first file, whose requests have started, but not the second one.
    let is_last = |event: &Event| event.name() == FILE_COMPLETE && event.str_field("file") == last.name;
    agent.log().wait_for("the last file", TIMEOUT, is_last)?;
    let output = run_subcommand(&site.model_dir(), &["cancel"])?;
    ensure!(output.status.success(), "{output:?}");
    let ended = agent.wait()?;
    ended.expect_status(exit::OK)?;
    let mut complete = named(&ended.log, FILE_COMPLETE).map(|event| event.str_field("file"));
    let second = site.origin().files()[1].name.as_str();
    let first_of_both = complete.find(|name| [second, &last.name].contains(name));
    ensure!(first_of_both == Some(&last.name), "{}", ended.log_text());
    let output = run_subcommand(&site.model_dir(), &["cancel"])?;
    ensure!(output.status.code() == Some(NO_AGENT), "{output:?}");
    // An agent with a command cannot be cancelled, because it exits with the command.
    let agent = agent_command(&site).command(["sleep", "1000"]).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let deadline = Instant::now() + TIMEOUT;
    while !run_subcommand(&site.model_dir(), &["status"])?.status.success() {
        ensure!(Instant::now() < deadline, "the agent does not answer");
    }
    let output = run_subcommand(&site.model_dir(), &["cancel"])?;
    let error = stderr(&output);
    ensure!(output.status.code() == Some(NO_AGENT) && error.contains("command"), "{error}");
    drop(agent);
    Ok(())
}

#[test]
fn status_reports_deleted_and_replaced_files() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(3, MIB))?;
    let agent = site.agent().option("--http", "127.0.0.1:0").spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let ready = || run_subcommand(&site.model_dir(), &["status", "--ready", "complete"]);
    ensure!(ready()?.status.success());
    fs::write(site.model_dir().join("old.index.json"), "{}")?;
    ensure!(ready()?.status.success(), "a file of another program makes the load not ready");
    let targets = site.targets();
    fs::remove_file(targets[0].path())?;
    fs::write(site.scratch_dir().join("other"), "other")?;
    fs::rename(site.scratch_dir().join("other"), targets[1].path())?;
    let output = ready()?;
    ensure!(output.status.code() == Some(NO_AGENT), "{output:?}");
    for part in ["was deleted", "was replaced", "start the agent again"] {
        ensure!(stderr(&output).contains(part), "no {part:?} in {output:?}");
    }
    let status = status(http_address(&agent)?)?;
    let displaced = status["displaced"].as_array().context("displaced")?;
    ensure!(displaced.len() == 2 && status["others"] == serde_json::json!(["old.index.json"]), "{status:#}");
    agent.terminate()?.expect_status(exit::OK)?;
    // Following the advice repairs the model.
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    site.verify_files()
}

#[test]
fn status_reports_unavailable_files_with_the_reason() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(3, MIB))?;
    let archived = &site.origin().files()[1];
    site.origin().server().put(&archived.key(), Object::synthetic(1, MIB).storage_class("Archive"));
    let agent = site.agent().option("--http", "127.0.0.1:0").spawn()?;
    let deadline = Instant::now() + TIMEOUT;
    while status(http_address(&agent)?)?["refused"][0]["name"] != archived.name.as_str() {
        ensure!(Instant::now() < deadline, "the status does not list {}", archived.name);
    }
    let text = String::from_utf8(run_subcommand(&site.model_dir(), &["status"])?.stdout)?;
    let refusal = format!("{} cannot be fetched: ", archived.name);
    ensure!(text.contains(&refusal) && text.contains("restore"), "{text}");
    Ok(())
}
