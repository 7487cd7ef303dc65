//! Tests that `trace` knows when a program is ready, or says that it cannot.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use e2e::agent::{Build, TIMEOUT};
use e2e::events::{EventLog, text};
use e2e::eventually::eventually;
use e2e::process::Process;
use e2e::python;
use e2e::safetensors::write_safetensors;
use e2e::scratch::{FileSystem, Scratch};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use super::{conda, llama};

/// A stand-in for an engine. `trace` recognizes engines by the name under which this script is installed.
pub(super) const WARMING_SERVER: &str = include_str!("warming_server.py");
/// The seconds for which that server sleeps after it begins to listen, in nanoseconds.
const WARM_UP_NS: u64 = 4_000_000_000;
/// Runs a command in a network of its own, where every port is free.
const IN_OWN_NETWORK: [&str; 5] = ["unshare", "--net", "sh", "-c", r#"ip link set lo up && exec "$0" "$@""#];

/// A folder with weights, in which the traced program runs.
struct Folder(Scratch);

impl Folder {
    fn new() -> anyhow::Result<Self> {
        let folder = Self(Scratch::mounted(FileSystem::Ext4, 64 << 20)?);
        write_safetensors(&folder.path("model.safetensors"), 1, 8, 1 << 20)?;

        let script = format!("#!{}\n{WARMING_SERVER}", python::interpreter()?.display());
        for name in ["sglang", "llama-server", "unknown"] {
            fs::write(folder.path(name), &script)?;
            fs::set_permissions(folder.path(name), Permissions::from_mode(0o755))?;
        }
        Ok(folder)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// `trace` with these options and this program.
    fn command(&self, words: &[&str]) -> anyhow::Result<Command> {
        let mut command = Command::new(Build::UnderTest.binary()?);
        command.args(["trace", "--format", "json", "--output", "trace.json"]).args(words);
        command.env("WEIGHTS", self.path("model.safetensors")).env("PORT", "0").current_dir(self.0.path());
        Ok(command)
    }

    fn record(&self, kind: &str) -> anyhow::Result<Value> {
        let trace = fs::read_to_string(self.path("trace.json"))?;
        let mut records = trace.lines().flat_map(serde_json::from_str::<Value>);
        records.find(|record| record["type"] == kind).with_context(|| format!("no {kind} in {trace}"))
    }

    /// Returns the record of the start, after checking that it lasts until the server was ready by its own clock.
    fn start_until_ready(&self, output: &str) -> anyhow::Result<Value> {
        let ready_line = output.lines().find_map(|line| line.strip_prefix("ready "));
        let ready_ns: u64 = ready_line.with_context(|| format!("not ready:\n{output}"))?.parse()?;

        let start = self.record("start")?;
        let began_ns = number(&self.record("trace")?["monotonic_ns"]) + number(&start["begin_ns"]);
        let duration_ns = number(&start["duration_ns"]);
        // The timeline has a resolution of a 256th of the start.
        ensure!(began_ns + duration_ns + duration_ns / 50 >= ready_ns, "ready too early:\n{output}");

        let rows = start["rows_ns"].as_object().context("no rows")?;
        ensure!(rows.values().map(number).sum::<u64>() == duration_ns, "{rows:?}");
        Ok(start)
    }
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

/// A trace whose program runs until its standard input is closed.
struct Running {
    process: Process,
    output: EventLog,
    errors: EventLog,
}

impl Running {
    fn spawn(command: &mut Command) -> anyhow::Result<Self> {
        let mut process =
            Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()))?;
        let output = EventLog::read_from(process.child().stdout.take().context("no output")?);
        let errors = EventLog::read_from(process.child().stderr.take().context("no errors")?);
        Ok(Self { process, output, errors })
    }

    fn wait_for_line(&self, start: &str) -> anyhow::Result<String> {
        let line = self.output.wait_for(start, TIMEOUT, |line| line.line().starts_with(start))?;
        Ok(line.line().to_owned())
    }

    /// Ends the program. Returns the standard output and the standard error.
    fn finish(mut self) -> anyhow::Result<(String, String)> {
        drop(self.process.child().stdin.take());
        let status = self.process.wait(TIMEOUT)?;

        let errors = text(&self.errors.wait_for_end(TIMEOUT));
        ensure!(status.success(), "{status}: {errors}");
        Ok((text(&self.output.wait_for_end(TIMEOUT)), errors))
    }
}

#[test]
fn an_engine_that_listens_before_its_warm_up_is_ready_when_its_route_says_so() -> anyhow::Result<()> {
    let folder = Folder::new()?;
    let mut command = folder.command(&IN_OWN_NETWORK)?;
    command.args(["./sglang", "serve"]).env("PORT", "30000").env("INTERNAL_PORT", "29500");

    let running = Running::spawn(&mut command)?;
    let headline = running.wait_for_line("Ready after ")?;
    let (output, _) = running.finish()?;

    let start = folder.start_until_ready(&output)?;
    ensure!(start["end"] == "listens" && start["port"] == 30000 && start["health_route"] == "/health");
    ensure!(!headline.contains("unconfirmed"), "{headline}");
    Ok(())
}

#[test]
fn an_unknown_server_only_listens_and_its_warm_up_is_recorded_slow() -> anyhow::Result<()> {
    let folder = Folder::new()?;
    let mut command = folder.command(&IN_OWN_NETWORK)?;
    command.arg("./unknown").env("PORT", "8000").env("INTERNAL_PORT", "41234");

    let running = Running::spawn(&mut command)?;
    let headline = running.wait_for_line("Ready after ")?;
    let (output, errors) = running.finish()?;

    let start = folder.start_until_ready(&output)?;
    let after_listening_ns =
        number(&start["begin_ns"]) + number(&start["duration_ns"]) - number(&start["listens_ns"]);
    ensure!(start["listens_ns"].is_u64() && after_listening_ns >= WARM_UP_NS, "{}", start["listens_ns"]);
    ensure!(start["end"] == "idle" && start["port"] == 8000 && start["health_route"].is_null());
    ensure!(headline.contains("(unconfirmed): it listens on port 8000"), "{headline}");
    ensure!(errors.contains("listens on port 8000") && errors.contains("--ready"), "{errors}");
    ensure!(!output.contains("asked"), "an unknown server has received a request");
    Ok(())
}

#[test]
fn the_real_llama_server_is_ready_when_it_answers_slow() -> anyhow::Result<()> {
    llama::install()?;
    let folder = Folder::new()?;
    let mut command = folder.command(&[&format!("{}/bin/llama-server", conda::PREFIX)])?;
    command.args(["--port", "0", "--ctx-size", "256", "--threads", "1", "--model"]).arg(python::model()?);

    let running = Running::spawn(&mut command)?;
    running.wait_for_line("Ready after ")?;
    let start = folder.record("start")?;

    let mut request = Command::new(python::interpreter()?);
    let ask = "import http.client, sys\nclient = http.client.HTTPConnection('127.0.0.1', sys.argv[1])\n\
               client.request('GET', '/props')\nprint(client.getresponse().status)";
    let answer = request.args(["-c", ask, &start["port"].to_string()]).output()?;
    ensure!(answer.stdout == b"200\n" && start["health_route"] == "/health", "{answer:?}");

    running.process.signal(Signal::SIGTERM)?;
    running.finish().map(drop)
}

#[test]
fn weights_without_a_suffix_are_known_by_their_first_bytes() -> anyhow::Result<()> {
    let folder = Folder::new()?;
    fs::rename(folder.path("model.safetensors"), folder.path("sha256-1"))?;
    fs::write(folder.path("sha256-2"), vec![1; 8 << 20])?;

    let mut command = folder.command(&["sh", "-c", "exec ./llama-server 3< sha256-2"])?;
    let running = Running::spawn(command.env("WEIGHTS", "sha256-1"))?;
    running.wait_for_line("Ready after ")?;
    let (output, _) = running.finish()?;

    ensure!(folder.start_until_ready(&output)?["weights_ns"].is_u64());
    let trace = fs::read_to_string(folder.path("trace.json"))?;
    ensure!(trace.contains("sha256-1") && !trace.contains("sha256-2"), "{trace}");
    Ok(())
}

#[test]
fn a_daemon_gets_the_line_that_traces_it() -> anyhow::Result<()> {
    const DAEMONIZE: [&str; 3] = ["sh", "-c", "DETACHED=1 ./llama-server > output 2>&1 & echo $! > pid"];

    let folder = Folder::new()?;
    let trace = |options: &[&str]| {
        let ended = Running::spawn(&mut folder.command(&[options, &DAEMONIZE].concat())?)?.finish();
        let daemon = Pid::from_raw(fs::read_to_string(folder.path("pid"))?.trim().parse()?);

        // `finish` has killed the process group of the trace, so the daemon may be gone already.
        kill(daemon, Signal::SIGKILL).ok();
        eventually(|| fs::read_link(format!("/proc/{daemon}/exe")).err().context("the daemon still runs"))?;
        ended
    };

    let (summary, errors) = trace(&[])?;
    ensure!(
        summary.contains("Ended after ") && errors.contains("trace --follow -- sh -c 'DETACHED"),
        "{errors}"
    );

    let (_, errors) = trace(&["--follow"])?;
    let start = folder.start_until_ready(&fs::read_to_string(folder.path("output"))?)?;
    ensure!(start["health_route"] == "/health" && !errors.contains("--follow"), "{errors}");

    // Without a server, the trace ends with the last process.
    let (summary, _) =
        Running::spawn(&mut folder.command(&["--follow", "sh", "-c", "sleep 1 &"])?)?.finish()?;
    ensure!(
        summary.contains("Ended after ") && number(&folder.record("start")?["duration_ns"]) >= 1_000_000_000
    );
    Ok(())
}

#[test]
fn docker_run_gets_the_line_with_a_cgroup() -> anyhow::Result<()> {
    let folder = Folder::new()?;
    std::os::unix::fs::symlink("/bin/true", folder.path("docker"))?;

    let (_, errors) = Running::spawn(&mut folder.command(&["./docker", "run", "image"])?)?.finish()?;
    let line = "--cgroup /sys/fs/cgroup/inference.slice --follow -- ./docker run --cgroup-parent=inference.slice image";
    ensure!(errors.contains(line), "{errors}");
    Ok(())
}
