//! Tests of status, metrics, page, audit log and trace without privileges.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, Build, FILE_COMPLETE, TIMEOUT, exit};
use e2e::collector::Collector;
use e2e::events::named;
use e2e::eventually::eventually;
use e2e::origin::{from_store, shards};
use e2e::process::Process;
use e2e::status_client::{http_address, metrics, render_page, status};
use nix::sys::signal::Signal;
use oss_server::{Config, Dialect, Fault, Operation, Rule};
use serde_json::Value;

use super::machine::{Machine, WEIGHT_BYTES};
use super::url_cache::{NO_AGENT, agent, expect};
use super::{READ_BUCKET, VLLM};

fn download(machine: &Machine) -> AgentCommand {
    machine.run().subcommand("download").arg(machine.site.origin().path()).arg(machine.site.model_dir())
}

/// The status of the load of this machine's model, as `status` alone lists it. Other tests have loads of the same user.
pub(super) fn listed_status(machine: &Machine) -> anyhow::Result<Value> {
    eventually(|| {
        let lines = expect(agent(machine, &["status", "--json"])?.env_remove("MODEL_DIR"), exit::OK)?;
        let is_own = |status: &Value| {
            status["model_dir"]
                .as_str()
                .is_some_and(|dir| dir.starts_with(&*machine.site.disk().path().to_string_lossy()))
        };
        lines.lines().flat_map(serde_json::from_str).find(is_own).context("the load is not listed")
    })
}

/// `ossc-agent WORDS --model-dir DIR` as the user.
fn control(machine: &Machine, words: &[&str]) -> anyhow::Result<Command> {
    let status = listed_status(machine)?;
    agent(machine, &[words, &["--model-dir", status["model_dir"].as_str().context("no directory")?]].concat())
}

/// Checks all reports of a load whose weights are withheld for a while. So many `readers` wait for them in the library.
fn check_reports(machine: &Machine, start: AgentCommand, weights: &str, readers: u64) -> anyhow::Result<()> {
    let (server, audit, collector) =
        (machine.site.origin().server(), machine.home().join("audit"), Collector::start("200 OK")?);
    let stall = server.faults().add(Machine::stall(weights));
    let running = start
        .option("--http", "0")
        .option("--audit-path", &audit)
        .option("--otlp", collector.url())
        .spawn()?;
    let port = http_address(&running)?;
    let of_port = eventually(|| {
        let status = status(port)?;
        let missing = status["bytes"]["total"]
            .as_u64()
            .zip(status["bytes"]["ready"].as_u64())
            .map(|(all, ready)| all - ready);
        ensure!(missing == Some(2 * WEIGHT_BYTES) && status["readers"]["held"] == readers, "{status}");
        Ok(status)
    })?;
    let (listed, samples) = (listed_status(machine)?, metrics(port)?);
    ensure!(listed["bytes"] == of_port["bytes"] && listed["agent"]["kind"] == "download", "{listed}");
    for (name, path) in [
        ("ossc_ready_bytes", "/bytes/ready"),
        ("ossc_model_bytes", "/bytes/total"),
        ("ossc_readers_held", "/readers/held"),
    ] {
        ensure!(
            samples.get(name).copied() == listed.pointer(path).and_then(Value::as_f64),
            "{name}: {samples:?}"
        );
    }
    let text = expect(&mut control(machine, &["status"])?, exit::OK)?;
    ensure!(text.contains("loading: ") && text.contains("cat (") == (readers > 0), "{text}");
    expect(&mut control(machine, &["status", "--ready", "visible"])?, NO_AGENT)?;
    let page = render_page(port, machine.site.state_dir())?;
    ensure!(
        page.contains("data-state=\"loading\"") && page.contains(&machine.site.origin().path()),
        "{page}"
    );
    let mut watching =
        Process::spawn(control(machine, &["status", "--watch", "--json"])?.stdout(Stdio::piped()))?;
    let mut lines = BufReader::new(watching.child().stdout.take().context("its output")?).lines();
    lines.next().context("no status")??;
    stall.remove();
    running.wait()?.expect_status(exit::OK)?;
    machine.wait_until_idle()?;
    lines.for_each(drop);
    ensure!(watching.wait(TIMEOUT)?.success(), "status --watch has failed");
    let lines: Vec<Value> =
        fs::read_to_string(audit)?.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    let is_weights = |line: &&Value| line["key"].as_str().is_some_and(|key| key.ends_with(&weights[1..]));
    let audited: u64 = lines.iter().filter(is_weights).filter_map(|line| line["bytes"].as_u64()).sum();
    ensure!(audited >= 2 * WEIGHT_BYTES && lines.iter().any(|line| line["operation"] == "list"), "{lines:?}");
    let scopes = collector.take_spans()?.into_iter().flat_map(|resource| resource.scope_spans);
    let names: Vec<_> = scopes.flat_map(|scope| scope.spans).map(|span| span.name).collect();
    for name in ["load", "list", "lay out", "first byte", "request", "file", "complete"] {
        ensure!(names.iter().any(|known| known == name), "no span {name}: {names:?}");
    }
    Ok(())
}

#[test]
fn download_has_all_reports_slow() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    check_reports(&machine, download(&machine), "*.bin", 0)
}

#[test]
fn a_load_through_the_library_has_all_reports_slow() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    check_reports(&machine, machine.run().arg("--ld-preload=on").command(READ_BUCKET), "*.bin", 1)
}

#[test]
fn a_load_behind_the_locks_of_a_hub_has_all_reports_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    check_reports(&machine, machine.run().command(VLLM), "*.safetensors", 0)
}

#[test]
fn cancel_ends_a_download_and_starts_no_program() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let _stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    for start in [download(&machine), machine.run().command(["echo", "started"])] {
        let running = start.spawn()?;
        let mut watching =
            Process::spawn(control(&machine, &["status", "--watch", "--json"])?.stdout(Stdio::piped()))?;
        let mut lines = BufReader::new(watching.child().stdout.take().context("its output")?).lines();
        lines.next().context("no status")??;
        expect(control(&machine, &["evict", "."])?.current_dir(machine.site.model_dir()), NO_AGENT)?;
        expect(&mut control(&machine, &["cancel"])?, exit::OK)?;
        let ended = running.wait()?;
        let is_interrupted =
            ended.status.signal() == Some(Signal::SIGINT as i32) || ended.status.code() == Some(130);
        ensure!(is_interrupted && ended.output.is_empty(), "{}: {}", ended.status, ended.output);
        ensure!(watching.wait(TIMEOUT)?.code() == Some(NO_AGENT), "an incomplete model is no success");
    }
    machine.wait_until_idle()
}

#[test]
fn prefetch_moves_a_file_of_a_download_to_the_front() -> anyhow::Result<()> {
    let machine = Machine::new(Config::default(), shards(12, WEIGHT_BYTES))?;
    let (origin, stall) = (machine.site.origin(), Rule::new(Fault::Stall { after: None, time: None }));
    let held = origin.server().faults().add(stall.operation(Operation::Get));
    let running = download(&machine).option("--threads", "1").option("--connections", "1").spawn()?;
    let (chosen, earlier) = (&origin.files()[9].name, &origin.files()[5].name);
    expect(&mut control(&machine, &["prefetch", chosen])?, exit::OK)?;
    held.release();
    let ended = running.wait()?;
    ended.expect_status(exit::OK)?;
    let mut complete = named(&ended.log, FILE_COMPLETE).map(|event| event.str_field("file"));
    ensure!(complete.find(|name| name == chosen || name == earlier) == Some(chosen), "{}", ended.log_text());
    Ok(())
}

#[test]
fn a_download_answers_its_user_and_root_but_no_other_user() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let _stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let running = download(&machine).spawn()?;
    listed_status(&machine)?;
    let (binary, dir) = (Build::UnderTest.binary()?, machine.site.model_dir());
    expect(Command::new(&binary).arg("status").env("MODEL_DIR", &dir), exit::OK)?;
    for word in ["status", "cancel"] {
        let mut stranger = Command::new("setpriv");
        stranger.args(["--reuid=4711", "--regid=4711", "--clear-groups", "--inh-caps=+dac_read_search"]);
        stranger.arg("--ambient-caps=+dac_read_search").arg(&binary).arg(word).env("MODEL_DIR", &dir);
        expect(&mut stranger, NO_AGENT)?;
    }
    listed_status(&machine)?;
    running.interrupt().map(drop)
}

#[test]
fn a_healthy_load_has_no_failed_request() -> anyhow::Result<()> {
    let machine = from_store(Dialect::S3, Machine::with_bucket)?;
    let (origin, download) = (machine.site.origin(), machine.run().subcommand("download"));
    let _stall = origin.server().faults().add(Machine::stall("*.bin"));
    // Without the slash, the URL may name an object.
    let running = download.arg(origin.path().trim_end_matches('/')).arg(machine.site.model_dir()).spawn()?;
    let status = listed_status(&machine)?;
    ensure!(!origin.server().log().select(|entry| entry.status == 404).is_empty(), "no request was refused");
    ensure!(status["requests"]["failed"] == 0, "{status}");
    running.interrupt().map(drop)
}

#[test]
fn a_taken_port_is_a_warning_for_download_and_run() -> anyhow::Result<()> {
    let (machine, taken) = (Machine::with_bucket()?, TcpListener::bind("127.0.0.1:0")?);
    let port = taken.local_addr()?.port().to_string();
    for start in [
        machine.run().option("--http", &port).command(["true"]),
        download(&machine).option("--http", &port),
        download(&machine).env("OSSC_HTTP", &port),
    ] {
        let ended = start.run()?;
        ended.expect_status(exit::OK)?;
        ended.expect_event("option_ignored", &["cannot listen"])?;
    }
    machine.site.verify_files()
}

#[test]
fn waiting_for_a_url_ends_with_the_result_of_its_download_slow() -> anyhow::Result<()> {
    // Other tests load the same URL as this user.
    let (machine, folder) = (Machine::with_bucket()?, format!("wait{}", std::process::id()));
    let (server, url) = (machine.site.origin().server(), format!("oss://test-bucket/{folder}"));
    server.put(&format!("{folder}/model.bin"), oss_server::Object::bytes("weights"));
    let wait = || agent(&machine, &["status", "--ready", "complete", "--wait", &url]);
    for is_killed in [true, false] {
        let stall = server.faults().add(Machine::stall("*.bin"));
        let mut waiting = Process::spawn(wait()?.stderr(Stdio::piped()))?;
        let mut lines = BufReader::new(waiting.child().stderr.take().context("its errors")?).lines();
        ensure!(lines.next().context("no line")??.contains("waiting: "), "it does not wait for the start");
        let mut running = Process::spawn(&mut agent(&machine, &["download", "--cache", &url])?)?;
        if is_killed {
            lines
                .find(|line| line.as_ref().is_ok_and(|line| line.contains("not complete")))
                .context("no line")??;
            running.signal(Signal::SIGKILL)?;
        }
        stall.remove();
        running.wait(TIMEOUT)?;
        ensure!(waiting.wait(TIMEOUT)?.code() == Some(if is_killed { NO_AGENT } else { exit::OK }));
    }
    expect(&mut wait()?, exit::OK).map(drop)
}

#[test]
fn an_audit_log_on_an_inherited_file_keeps_every_line() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    // The file belongs to root, and is not opened for appending.
    let (path, url, dir) =
        (machine.home().join("output"), machine.site.origin().path(), machine.site.model_dir());
    let file = fs::File::create(&path)?;
    let mut start = agent(&machine, &["download", "--audit-path", "-", &url, &dir.to_string_lossy()])?;
    ensure!(
        start.stdout(file.try_clone()?).stderr(file).status()?.success(),
        "{}",
        fs::read_to_string(&path)?
    );
    let text = fs::read_to_string(path)?;
    let records: Vec<_> = text.lines().filter(|line| line.contains("duration_ms")).collect();
    ensure!(
        records.len() >= 3 && records.iter().all(|line| serde_json::from_str::<Value>(line).is_ok()),
        "{text}"
    );
    Ok(())
}
