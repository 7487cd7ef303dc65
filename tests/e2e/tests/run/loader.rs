//! Tests of the loader, the one process that works beside the program.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, Build, TIMEOUT, exit};
use e2e::eventually::eventually;
use e2e::origin::{PREFIX, from_store, shards};
use e2e::status_client::{metrics, render_page, status};
use e2e::user;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use oss_server::{Config, Dialect, Object};

use super::VLLM;
use super::machine::{Machine, WEIGHT_BYTES, wait_for_line};
use super::nodes::{self, KEY, SHARD_BYTES, enter_network, node, start_and_read};
use crate::MIB;

/// The address for `--http`, in a test with a network of its own.
const HTTP: &str = "127.0.0.1:9464";
/// Reads its weights, and stays unless `EXIT` is set.
const ENGINE: &str = r#"#!/bin/sh -e
cat "$2"/*.bin >/dev/null; echo read
test -n "$EXIT" || exec sleep 600
"#;

/// A machine with that engine, and the README's command for its bucket.
fn machine() -> anyhow::Result<(Machine, [String; 3])> {
    let machine = from_store(Dialect::S3, || Machine::new(Config::default(), shards(2, 2 * MIB)))?;
    machine.install("vllm", ENGINE)?;
    let command = ["vllm".to_owned(), "serve".to_owned(), machine.site.origin().path()];
    Ok((machine, command))
}

fn only_loader(machine: &Machine) -> anyhow::Result<Pid> {
    let loaders = machine.processes("loader")?;
    let [loader] = loaders[..] else { anyhow::bail!("not one loader: {loaders:?}") };
    Ok(loader)
}

#[test]
fn the_command_for_a_bucket_executes_ossc_three_times_whatever_its_phases() -> anyhow::Result<()> {
    enter_network()?;
    let (machine, command) = machine()?;
    let calls = machine.site.scratch_dir().join("calls").display().to_string();
    let strace = ["strace", "--follow-forks", "--seccomp-bpf", "--trace=execve", "--output", &calls];
    let start = machine.run_as_root().wrapped_by([&strace[..], &user::SETPRIV].concat());
    let start = start.env_remove("OSSC_FROM").env("EXIT", "1").command(command);

    let binary = Build::UnderTest.binary()?;
    let name = binary.file_name().context("no name")?.display().to_string();
    let expect_three = |start: &AgentCommand| {
        let ended = start.run()?;
        ended.expect_status(exit::OK)?;
        machine.wait_until_idle()?;

        // A line begins with `PID execve("PATH", `.
        let calls = fs::read_to_string(&calls)?;
        let paths = calls.lines().filter_map(|line| line.split_once("execve(")?.1.split_once(", "));
        let count = paths.filter(|(path, _)| path.ends_with(&format!("/{name}\""))).count();
        ensure!(count == 3 && ended.output.contains("read"), "{calls}");
        Ok(())
    };
    expect_three(&start).context("the first start")?;
    expect_three(&start).context("a start with a complete copy")?;

    let key = format!("{PREFIX}model-00001-of-00002.bin");
    machine.site.origin().server().put(&key, Object::synthetic(7, 2 * MIB));
    expect_three(&start.arg("--in-memory").env("OSSC_PEERS_KEY", KEY))
        .context("an update into memory, with peers")
}

#[test]
fn the_caller_goes_on_while_a_worker_with_its_own_log_runs() -> anyhow::Result<()> {
    let (machine, command) = machine()?;
    let worker = ENGINE.replacen('\n', "\nexec >~/log 2>&1\n", 1);
    machine.install("vllm", &worker)?;
    let start = machine.run().env_remove("OSSC_FROM").command(command);

    for (case, start) in [
        ("a model only in memory", start.clone().arg("--in-memory").arg("--disk-copy=off")),
        ("a download", start.clone()),
        ("a complete copy", start),
    ] {
        let mut running = start.spawn()?;
        // The wait fails as soon as the pipe ends, and says so.
        let end = running.log().wait_for("its end", TIMEOUT, |_| false).err().context("a line")?;
        ensure!(end.to_string().contains("the log has ended"), "{case}: {end}");

        eventually(|| {
            ensure!(fs::read_to_string(machine.home().join("log"))? == "read\n", "{case}: no weights");
            Ok(())
        })?;
        ensure!(running.process().is_running()?, "{case}: the worker has ended");
        running.terminate()?;
        machine.wait_until_idle()?;
        fs::remove_file(machine.home().join("log"))?;
    }
    Ok(())
}

#[test]
fn after_its_download_the_loader_holds_nothing_of_the_model_and_a_signal_ends_it() -> anyhow::Result<()> {
    for medium in ["--on-disk", "--in-memory"] {
        let (machine, command) = machine()?;
        let mut running = machine.run().env_remove("OSSC_FROM").arg(medium).command(command).spawn()?;
        wait_for_line(&running, "read")?;
        machine.wait_until_load_is_gone()?;

        let loader = only_loader(&machine)?;
        eventually(|| {
            let descriptors = fs::read_dir(format!("/proc/{loader}/fd"))?.flatten();
            let targets: Vec<PathBuf> = descriptors.flat_map(|it| fs::read_link(it.path())).collect();
            let is_of_model =
                |it: &PathBuf| it.starts_with(machine.home()) || it.to_string_lossy().contains("memfd:");
            ensure!(!targets.iter().any(is_of_model), "{medium}: {targets:?}");

            let threads = fs::read_dir(format!("/proc/{loader}/task"))?.flatten();
            let names: Vec<_> = threads.flat_map(|it| fs::read_to_string(it.path().join("comm"))).collect();
            ensure!(names.len() == 2 && names[1] == "ossc-timer\n", "{medium}: {names:?}");
            ensure!(fs::read_link(format!("/proc/{loader}/cwd"))? == Path::new("/"), "it keeps its folder");
            Ok(())
        })?;

        kill(loader, Signal::SIGTERM)?;
        eventually(|| machine.processes("loader")?.is_empty().then_some(()).context("it still runs"))?;
        ensure!(running.process().is_running()?, "the program has ended too");
        running.terminate()?;
        machine.wait_until_idle()?;
    }
    Ok(())
}

/// Waits until the loader reports a complete model without a download, and returns its status.
fn status_after_load(port: SocketAddr) -> anyhow::Result<serde_json::Value> {
    eventually(|| {
        let status = status(port)?;
        ensure!(status["state"] == "complete" && status["sources"] == serde_json::json!([]), "{status}");
        Ok(status)
    })
}

#[test]
fn a_user_serves_peers_and_metrics_for_as_long_as_the_program_runs() -> anyhow::Result<()> {
    let machine = nodes::machine()?;
    let port: SocketAddr = HTTP.parse()?;

    for (late_node, case) in [(1, "after a download"), (2, "after a start with a complete copy")] {
        let (first, _) = start_and_read(&machine, &node(&machine, 0).option("--http", HTTP))?;
        let status = status_after_load(port).context(case)?;
        let loader = only_loader(&machine)?;
        ensure!(status["agent"]["pid"] == loader.as_raw(), "{case}: {status}");
        ensure!(
            status["bytes"]["ready"] == 2 * SHARD_BYTES && status["files_complete"] == 2,
            "{case}: {status}"
        );

        let credentials = fs::read_to_string(format!("/proc/{loader}/status"))?;
        ensure!(credentials.contains(&format!("Uid:\t{0}\t{0}\t", user::ID)), "{credentials}");

        let (late, from_store) = start_and_read(&machine, &node(&machine, late_node))?;
        ensure!(from_store <= SHARD_BYTES / 10, "{case}: the store has sent {from_store} bytes");
        eventually(|| {
            let samples = metrics(port)?;
            let served = samples.get("ossc_peer_served_bytes_total").context("no counter")?;
            ensure!(*served >= f64::from(u32::try_from(SHARD_BYTES)?) * 1.9, "{case}: {samples:?}");
            Ok(())
        })?;

        nodes::end(&machine, [first, late])?;
        ensure!(TcpStream::connect(port).is_err(), "{case}: the port is still open");
    }
    Ok(())
}

#[test]
fn the_page_and_the_metrics_of_a_hubs_model_need_no_peers_slow() -> anyhow::Result<()> {
    enter_network()?;
    let machine = Machine::with_hub(&[])?;
    machine.install("vllm", "#!/bin/sh\nexec sleep 600\n")?;
    let port: SocketAddr = HTTP.parse()?;

    for case in ["after a download", "after a start with a complete copy"] {
        let running = machine.run().option("--http", HTTP).command(VLLM).spawn()?;
        let status = status_after_load(port).context(case)?;
        ensure!(
            status["files_complete"] == 4 && status["bytes"]["ready"].as_u64() > Some(2 * WEIGHT_BYTES),
            "{status}"
        );
        ensure!(
            metrics(port)?.get("ossc_ready_bytes").copied() == status["bytes"]["total"].as_f64(),
            "{case}"
        );

        let page = render_page(port, machine.site.state_dir())?;
        ensure!(page.contains("data-state=\"complete\"") && page.contains("config.json"), "{case}: {page}");

        let log = running.terminate()?.log_text();
        ensure!(!log.contains("option_ignored"), "{case}: {log}");
        machine.wait_until_idle()?;
    }
    Ok(())
}
