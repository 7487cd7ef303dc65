//! Checks that `ossc-agent trace` names waits on this kernel.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use e2e::agent::Build;
use e2e::scratch::Scratch;
use serde_json::Value;

/// Waits once for each kind of cause that depends on a probe, or on the format of a file in /proc.
const WAITS: &str = r#"
import contextlib, fcntl, os, socket, time
time.sleep(1)

# A DNS response names the address, and a listener whose queue is full drops the connection.
resolver, name_server = socket.socketpair()
name_server.send(b"\0\1\x81\x80\0\1\0\1\0\0\0\0\3hub\4test\0\0\1\0\1\xc0\x0c\0\1\0\1\0\0\0\0\0\4\x7f\0\0\1")
resolver.recv(512)
hub = socket.create_server(("127.0.0.1", 0), backlog=0)
queued = socket.create_connection(hub.getsockname())
with contextlib.suppress(OSError):
    socket.create_connection(hub.getsockname(), 1)

with contextlib.suppress(FileExistsError):
    os.open("stale.lock", os.O_CREAT | os.O_EXCL)
time.sleep(2)

with contextlib.suppress(BlockingIOError):
    fcntl.flock(os.open("held.lock", os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
time.sleep(2)
"#;

#[test]
fn a_trace_names_sleeps_hosts_and_locks_slow() -> anyhow::Result<()> {
    let folder = Scratch::directory()?;
    fs::write(folder.path().join("stale.lock"), "")?;

    let mut command = Command::new("flock");
    command.args(["--close", "held.lock"]).arg(Build::UnderTest.binary()?);
    command.args(["trace", "--format", "json", "--", "python3", "-S", "-c", WAITS]);
    let ended = command.current_dir(folder.path()).stdin(Stdio::null()).output()?;
    let summary = String::from_utf8(ended.stderr)?;
    ensure!(ended.status.success(), "{summary}");

    let records = String::from_utf8(ended.stdout)?;
    let mut records = records.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let start = records.find(|record| record["type"] == "start").context("no start is explained")?;
    let causes = start["causes"].as_array().context("no causes")?;

    for (row, field, text) in [
        ("sleep", "process", "python3"),
        ("network", "name", "connecting to hub.test:"),
        ("lock", "name", "/stale.lock"),
        ("lock", "detail", "held by flock "),
    ] {
        let is_named =
            |cause: &Value| cause["row"] == row && cause[field].as_str().is_some_and(|it| it.contains(text));
        ensure!(causes.iter().any(is_named), "no {row} with {text}: {summary}");
    }
    println!("{summary}");
    Ok(())
}
