//! Tests of an agent whose program waits at the locks of huggingface_hub.

use std::fs;

use anyhow::ensure;
use e2e::agent::{TIMEOUT, exit};
use nix::sys::signal::{Signal, kill};

use super::machine::{Machine, SHARDS, WITH_AGENT, expect_way, wait_for_line};
use super::sudo::run_as_sudoer;
use super::{VLLM, expect_model};
use crate::keeper::keepers;

#[test]
fn a_kill_of_all_processes_leaves_no_link_to_an_incomplete_file() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
    let start = run_as_sudoer(&machine)?.arg(WITH_AGENT).option("--reader-timeout", "3600");
    let mut running = start.command(VLLM).spawn()?;
    wait_for_line(&running, SHARDS[0])?;
    let mut processes = machine.processes("")?;
    processes.extend(keepers(&machine.model().join("ossc"))?);
    processes.iter().try_for_each(|pid| kill(*pid, Signal::SIGSTOP))?;
    running.process().signal(Signal::SIGKILL)?;
    processes.iter().for_each(|pid| kill(*pid, Signal::SIGKILL).unwrap_or_default());
    running.wait()?;
    stall.remove();
    let later = machine.alone(&VLLM)?;
    ensure!(
        machine.sent_weights(&[false]) == SHARDS[1..],
        "the client has not fetched the incomplete shard: {later:?}"
    );
    fs::remove_dir_all(machine.cache())?;
    ensure!(later.status.success() && later.stdout == machine.alone(&VLLM)?.stdout, "{later:?}");
    Ok(())
}

#[test]
fn the_program_gets_and_edits_each_file_when_it_is_complete() -> anyhow::Result<()> {
    for options in [&[WITH_AGENT][..], &["--in-memory"]] {
        let machine = Machine::with_hub(&[])?;
        let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
        let start = options.iter().fold(run_as_sudoer(&machine)?, |start, option| start.arg(option));
        let running = start.option("--reader-timeout", "3600").command(VLLM).spawn()?;
        expect_way(&running, "locks")?;
        wait_for_line(&running, SHARDS[0])?;
        let edit =
            machine.alone(&["sh", "-c", "test -w .cache/huggingface/hub/*/snapshots/*/model-00001-*"])?;
        ensure!(edit.status.success() || options != [WITH_AGENT], "the user may not write a complete file");
        stall.remove();
        let ended = running.wait()?;
        ensure!(machine.sent_weights(&[false]).is_empty(), "the client has fetched weights");
        machine.wait_until_idle()?;
        expect_model(&machine, &ended)?;
    }
    Ok(())
}

#[test]
fn a_load_that_fails_leaves_the_rest_and_the_status_to_the_program() -> anyhow::Result<()> {
    for (has_sudo, is_refused) in [(false, true), (true, true), (false, false)] {
        let machine = Machine::with_hub(&[])?;
        let rule = if is_refused { crate::hub_cache::refusal(SHARDS[1]) } else { Machine::stall(SHARDS[1]) };
        let (fault, go) = (machine.site.origin().server().faults().add(rule), machine.home().join("go"));
        let start = if has_sudo { run_as_sudoer(&machine)? } else { machine.run_as_root() };
        let running = start
            .arg(WITH_AGENT)
            .option("--reader-timeout", "1")
            .env("WAIT_FOR", &go)
            .command(VLLM)
            .spawn()?;
        running.log().wait_for("the end of the load", TIMEOUT, |line| line.str_field("way") == "alone")?;
        ensure!(
            fs::read_dir(machine.model().join("ossc/.ossc/incoming"))?.count() == 0,
            "an incomplete file takes space"
        );
        fault.remove();
        fs::write(go, "")?;
        let ended = running.wait()?;
        ended.expect_status(exit::OK)?;
        machine.wait_until_idle()?;
        expect_model(&machine, &ended)?;
    }
    Ok(())
}
