//! Queries the state of a running agent. It uses the same interfaces as users do: the agent's own commands, its HTTP
//! port, and a browser.
//!
//! Tests use it to check the status, the metrics and the web page. Each request has its own connection, which is read
//! to its end.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::agent::{Agent, Build, TIMEOUT};
use crate::process::Process;

/// Event with the address of the status server.
const STATUS_ADDRESS_BOUND: &str = "status_address_bound";
/// Virtual milliseconds until the browser dumps a page. The page is drawn after its first request to the agent.
const VIRTUAL_TIME_BUDGET: &str = "--virtual-time-budget=3000";

/// The address of the status server of an agent that was started with `--http`.
pub fn http_address(agent: &Agent) -> anyhow::Result<SocketAddr> {
    let event = agent.wait_for(STATUS_ADDRESS_BOUND)?;
    event.str_field("address").parse().with_context(|| format!("no address: {}", event.line()))
}

/// Sends these bytes, and returns status, head and body of the response.
pub fn exchange(port: SocketAddr, request: &[u8]) -> anyhow::Result<(u16, String, String)> {
    let mut stream = TcpStream::connect(port)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(request)?;

    let mut reply = Vec::new();
    stream.read_to_end(&mut reply)?;
    let reply = String::from_utf8(reply).context("the response is not valid UTF-8")?;

    let (head, body) = reply.split_once("\r\n\r\n").with_context(|| format!("no response: {reply:?}"))?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).context("no status")?;
    Ok((status, head.to_owned(), body.to_owned()))
}

/// Requests a path, and returns the body if the status is 200.
pub fn get(port: SocketAddr, path: &str) -> anyhow::Result<String> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {port}\r\n\r\n");
    let (status, head, body) = exchange(port, request.as_bytes())?;
    ensure!(status == 200, "{path}: {head}");
    Ok(body)
}

/// The status of the load, from `/status.json`.
pub fn status(port: SocketAddr) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&get(port, "/status.json")?)?)
}

/// All samples of `/metrics`. The keys are name and labels, as they are written there.
pub fn metrics(port: SocketAddr) -> anyhow::Result<BTreeMap<String, f64>> {
    let text = get(port, "/metrics")?;
    ensure!(text.ends_with("# EOF\n"), "the metrics are truncated: {text}");

    let samples = text.lines().filter(|line| !line.starts_with('#'));
    samples
        .map(|line| {
            let (name, value) = line.rsplit_once(' ').with_context(|| format!("not a sample: {line}"))?;
            Ok((name.to_owned(), value.parse().with_context(|| format!("not a number: {line}"))?))
        })
        .collect()
}

/// Runs a subcommand of the agent's program on this model directory.
pub fn run_subcommand(model_dir: &Path, arguments: &[&str]) -> anyhow::Result<Output> {
    let mut command = Command::new(Build::UnderTest.binary()?);
    command.env_clear().env("MODEL_DIR", model_dir).args(arguments).stdin(Stdio::null());
    command.output().with_context(|| format!("run ossc-agent {arguments:?}"))
}

/// Opens the status page in a browser, and returns its HTML after its scripts have run. The browser stores its files in
/// `home`.
pub fn render_page(port: SocketAddr, home: &Path) -> anyhow::Result<String> {
    render_url(&format!("http://{port}/"), home)
}

/// As [`render_page`], for any page.
pub fn render_url(url: &str, home: &Path) -> anyhow::Result<String> {
    let mut command = Command::new("chromium");
    command
        .args([
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--dump-dom",
            VIRTUAL_TIME_BUDGET,
        ])
        .arg(format!("--user-data-dir={}", home.join("browser").display()))
        .arg(url)
        .env("HOME", home)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut browser =
        Process::spawn(&mut command).context("cannot start chromium: install it with `cargo xtask setup`")?;

    let mut page = String::new();
    let mut output = browser.child().stdout.take().context("the browser's output")?;
    output.read_to_string(&mut page)?;

    let status = browser.wait(TIMEOUT)?;
    ensure!(status.success(), "the browser exited with {status}: {page}");
    Ok(page)
}
