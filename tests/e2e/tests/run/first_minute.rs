//! Tests of what `run` prints and starts before the program has its model.

use std::fs;
use std::path::Path;

use anyhow::ensure;
use e2e::agent::{Build, TIMEOUT, exit};
use e2e::{python, user};
use nix::mount::{MsFlags, mount};
use oss_server::{Config, Object};

use super::machine::{Machine, SHARDS, WAIT_IN_SHELL, wait_for_end_of_load, wait_for_line};
use super::sudo::run_as_sudoer;
use super::{READ_BUCKET, VLLM, expect_bucket};
use crate::MIB;

/// When the file `go` exists, prints its process id, the children that wait(2) knows, and the zombies after the
/// download. Five processes stay: the timer, the one that reads ahead, and a parent for each and for the downloader.
const INIT: &str = "
import glob, os, sys, time
while not os.path.exists(sys.argv[1]): time.sleep(0.01)
try: print('child', os.wait())
except ChildProcessError: pass
while len(glob.glob('/proc/[0-9]*')) > 6: time.sleep(0.01)
print(os.getpid(), [stat for stat in glob.glob('/proc/[0-9]*/stat') if ') Z ' in open(stat).read()])
";

#[test]
fn a_program_that_is_process_1_gets_no_child() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let go = machine.site.scratch_dir().join("go");
    let container =
        [&["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"], &user::SETPRIV[..]].concat();
    let start = machine.run_as_root().wrapped_by(container).option("--from", machine.site.origin().path());
    let running =
        start.command([python::interpreter()?, "-c".into(), INIT.into(), go.clone().into()]).spawn()?;
    wait_for_end_of_load(&running)?;
    fs::write(go, "")?;
    let ended = running.wait()?;
    ended.expect_status(exit::OK)?;
    ensure!(ended.output.trim() == "1 []", "{}", ended.output);
    ensure!(machine.sent_weights(&[true]) == SHARDS, "{}", ended.log_text());
    Ok(())
}

#[test]
fn sudo_without_tracefs_prints_one_line() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    run_as_sudoer(&machine)?;
    // Only the processes of this test see these.
    for folder in ["/sys/kernel/tracing", "/sys/kernel/debug"].into_iter().filter(|it| Path::new(it).is_dir())
    {
        mount(Some("tmpfs"), folder, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
    }
    fs::copy(Build::UnderTest.binary()?, machine.site.scratch_dir().join("ossc-agent"))?;
    // The program ends when the thread that attaches the probes has ended. The agent is the process that has the state.
    let program = r#"cat "$MODEL_DIR"/*.bin | wc -c; for agent in $(grep -l "$OSSC_STATE_DIR" /proc/[0-9]*/cmdline); do
        while grep -qs ossc-attach "${agent%/*}"/task/*/comm; do sleep 0.05; done; done 2> /dev/null"#;
    let state = machine.site.state_dir().display().to_string();
    let settings =
        [format!("MODEL_DIR={}", machine.site.model_dir().display()), format!("OSSC_STATE_DIR={state}")];
    let start = [&settings[0], &settings[1], "ossc-agent", "run", "--sudo", "sh", "-c", program, &state];
    let ended = machine.alone(&start)?;
    let log = String::from_utf8(ended.stderr)?;
    ensure!(
        ended.status.success() && log.contains("wait in the kernel") && log.lines().count() == 1,
        "{log}"
    );
    Ok(())
}

#[test]
fn the_progress_of_a_slow_link_counts_the_bytes_of_unfinished_blocks_slow() -> anyhow::Result<()> {
    let machine = Machine::with_shards(Config { rate: 2_000_000, ..Config::default() }, &[])?;
    // The first of these blocks takes at least 8 s.
    machine.put_object(SHARDS[1], Object::synthetic(1, 48 * MIB));
    let start =
        machine.run().option("--block-size", (16 * MIB).to_string()).option("--reader-timeout", "3600");
    let running = start.env("WAIT_FOR", "never").command(VLLM).spawn()?;
    let line = running.log().wait_for("the progress", TIMEOUT, |line| line.name() == "load_progressed")?;
    running.terminate()?;
    let has_rate = ["KiB/s", "MiB/s"].iter().any(|unit| line.str_field("rate").ends_with(unit));
    ensure!(line.str_field("ready").ends_with("MiB"), "{}", line.line());
    ensure!(has_rate && !line.str_field("left").is_empty(), "{}", line.line());
    machine.wait_until_idle()
}

#[test]
fn a_program_that_cannot_be_started_has_the_status_that_a_shell_gives() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    for start in [machine.run(), run_as_sudoer(&machine)?, machine.run_with_agent()] {
        for (program, status) in [("/etc/passwd", 126), ("/etc", 126), ("/etc/no-such-program", 127)] {
            start.clone().command([program]).run()?.expect_status(status)?;
        }
    }
    machine.wait_until_idle()
}

#[test]
fn a_second_run_with_sudo_joins_without_an_error() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let start = run_as_sudoer(&machine)?.command(READ_BUCKET);
    let first = start.spawn()?;
    wait_for_line(&first, "started")?;
    let second = start.spawn()?;
    wait_for_line(&second, "started")?;
    let other = start.env("OSSC_FROM", format!("{}other/", machine.site.origin().path())).run()?;
    stall.remove();
    let (first, second) = (first.wait()?, second.wait()?);
    ensure!(!second.log_text().contains("agent_failed"), "{}", second.log_text());
    ensure!(!other.status.success() && other.log_text().contains("agent_failed"), "{}", other.log_text());
    expect_bucket(&machine, &first).and(expect_bucket(&machine, &second))
}

#[test]
fn the_status_of_a_program_that_fails_does_not_wait_for_slow_requests() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let (go, script) = (machine.site.scratch_dir().join("go"), format!("{WAIT_IN_SHELL}; exit 7"));
    let running = machine.run_with_agent().env("WAIT_FOR", &go).command(["sh", "-c", &script]).spawn()?;
    ensure!(stall.wait_held(1, TIMEOUT), "no request");
    fs::write(go, "")?;
    let ended = running.wait()?;
    ended.expect_status(7).and(ended.expect_event("requests_aborted", &["500ms"]))
}

/// Runs its arguments with a terminal as standard error, and prints all that the terminal has shown.
const IN_TERMINAL: &str = "
import os, subprocess, sys
terminal, stderr = os.openpty()
subprocess.run(sys.argv[1:], stderr=stderr, check=True)
os.close(stderr)
try:
    while text := os.read(terminal, 4096): sys.stdout.buffer.write(text)
except OSError: pass
";

#[test]
fn a_load_that_stops_with_its_program_writes_nothing_on_the_next_prompt() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    machine.install("vllm", &format!("#!/bin/sh\n{WAIT_IN_SHELL}\n"))?;

    let go = machine.home().join("go");
    let interpreter = python::interpreter()?.to_string_lossy().into_owned();
    let wrapper = [&[&*interpreter, "-c", IN_TERMINAL][..], &user::SETPRIV].concat();
    let start = machine.run_as_root().wrapped_by(wrapper).env("WAIT_FOR", &go);
    let running = start.command(["vllm", "serve", "."]).spawn()?;

    // The downloader aborts these requests when the program has exited, and warns about that.
    ensure!(stall.wait_held(1, TIMEOUT), "no request");
    fs::write(go, "")?;

    let shown = running.wait()?.output;
    ensure!(shown.contains("while the program starts") && !shown.contains("the load is stopping"), "{shown}");
    machine.wait_until_idle()
}
