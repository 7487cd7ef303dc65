//! Tests of `run` after a load of root has lost agent and keeper.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, AgentCommand, FILES_VISIBLE, exit};
use nix::sys::signal::{Signal, kill};

use super::machine::{Machine, SHARDS, WAIT_IN_SHELL, WITH_GATE, expect_way, wait_for_line};
use super::sudo::run_as_sudoer;
use super::{READ_BUCKET, VLLM, expect_bucket, expect_model};
use crate::recovery::keeper::{keepers, kill_agent, kill_with_keeper, wait_keeper_exit_of};

/// Starts root in a container without capabilities.
const WITHOUT_CAPABILITIES: [&str; 3] = ["setpriv", "--bounding-set=-sys_admin", "--inh-caps=-all"];

/// Kills agent and keeper while the store withholds the objects of `pattern`.
fn abandon(machine: &Machine, start: &AgentCommand, model_dir: &Path, pattern: &str) -> anyhow::Result<()> {
    let stall = machine.site.origin().server().faults().add(Machine::stall(pattern));
    let mut agent = start.spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    kill_with_keeper(&mut agent, model_dir)?;
    agent.wait()?;
    stall.remove();
    Ok(())
}

fn abandoned_cache() -> anyhow::Result<Machine> {
    let machine = Machine::with_hub(&[])?;
    let start = machine.site.agent().env_remove("MODEL_DIR").env("HOME", machine.home());
    abandon(&machine, &start, &machine.cache().join("models--org--name/ossc"), SHARDS[1])?;
    Ok(machine)
}

#[test]
fn the_client_fetches_the_files_of_an_abandoned_load() -> anyhow::Result<()> {
    let machine = abandoned_cache()?;
    let running = machine.run().command(VLLM).spawn()?;
    expect_way(&running, "alone")?;
    let ended = running.wait()?;
    ensure!(ended.log_text().contains("--sudo"), "{}", ended.log_text());
    expect_model(&machine, &ended)
}

#[test]
fn root_without_a_gate_hides_the_files_of_an_abandoned_load() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    abandon(&machine, &machine.site.agent(), &machine.site.model_dir(), "*.bin")?;
    let read_only = r#"mount --bind -o ro "$MODEL_DIR" "$MODEL_DIR"; exec "$@""#;
    let wrapper =
        ["unshare", "--mount", "sh", "-ec", read_only, "sh"].into_iter().chain(WITHOUT_CAPABILITIES);
    let refused = machine.run_as_root().wrapped_by(wrapper).arg("--offline").command(READ_BUCKET).run()?;
    refused.expect_status(exit::LOCAL)?;
    ensure!(refused.output.is_empty(), "the program has started on files that cannot be hidden");
    let start = machine.run_as_root().wrapped_by(WITHOUT_CAPABILITIES).arg("--offline");
    start.command(READ_BUCKET).run()?.expect_status(exit::LOCAL)?;
    ensure!(machine.site.targets().iter().all(|it| !it.path().exists()), "an incomplete file is visible");
    Ok(())
}

#[test]
fn no_program_starts_on_the_holes_of_an_abandoned_load() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    abandon(&machine, &machine.site.agent(), &machine.site.model_dir(), "*.bin")?;
    for start in [machine.run(), machine.run().arg("--offline")] {
        let refused = start.command(READ_BUCKET).run()?;
        refused.expect_status(exit::LOCAL)?;
        ensure!(refused.output.is_empty() && refused.log_text().contains("--sudo"), "{}", refused.log_text());
    }
    expect_bucket(&machine, &machine.run_with_agent().command(READ_BUCKET).run()?)
}

#[test]
fn the_program_of_sudo_ends_with_an_error_if_agent_and_keeper_are_killed() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let _stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let mut running =
        run_as_sudoer(&machine)?.command(["sh", "-c", "echo started; exec sleep 1000"]).spawn()?;
    wait_for_line(&running, "started")?;
    // A stopped agent cannot start a new keeper.
    machine.with_stopped_sudo(&mut running, |agent| {
        e2e::process::kill_together(&[keepers(&machine.site.model_dir())?, vec![agent]].concat())
    })?;
    let ended = running.wait()?;
    ended.expect_status(exit::LOCAL)?;
    ensure!(ended.log_text().contains("may be incomplete"), "{}", ended.log_text());
    Ok(())
}

#[test]
fn run_and_all_readers_fail_at_once_if_only_the_agent_of_sudo_is_killed() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let start = run_as_sudoer(&machine)?.with_own_deadline();
    // This program has not listed the directory yet, and would find a part of the model.
    let running = start.clone().command(["sh", "-c", "echo started; exec sleep 1000"]).spawn()?;
    wait_for_line(&running, "started")?;
    let mut reader = machine
        .run()
        .command(["sh", "-c", r#"set -- "$MODEL_DIR"/*.bin; echo started; cat "$1""#])
        .spawn()?;
    wait_for_line(&reader, "started")?;
    kill(machine.elevated_agent()?, Signal::SIGKILL)?;
    // Half of the usual takeover deadline.
    ensure!(!reader.process().wait(Duration::from_secs(60))?.success(), "the reader has got holes");
    let ended = running.wait()?;
    ended.expect_status(exit::LOCAL)?;
    ensure!(ended.log_text().contains("sudo started was killed"), "{}", ended.log_text());
    stall.remove();
    expect_bucket(&machine, &start.command(READ_BUCKET).run()?)
}

#[test]
fn the_client_fetches_the_files_of_a_killed_agent_of_sudo_slow() -> anyhow::Result<()> {
    let (machine, go) = (Machine::with_hub(&[])?, "go");
    let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
    let running = run_as_sudoer(&machine)?
        .arg(WITH_GATE)
        .env("WAIT_FOR", machine.home().join(go))
        .command(VLLM)
        .spawn()?;
    wait_for_line(&running, "started")?;
    kill(machine.elevated_agent()?, Signal::SIGKILL)?;
    wait_keeper_exit_of(&machine.model().join("ossc"))?;
    stall.remove();
    fs::write(machine.home().join(go), "")?;
    expect_model(&machine, &running.wait()?)
}

#[test]
fn a_program_with_its_whole_model_outlives_the_agent_of_sudo() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let go = machine.site.scratch_dir().join("go");
    let running =
        run_as_sudoer(&machine)?.env("WAIT_FOR", &go).command(["sh", "-c", WAIT_IN_SHELL]).spawn()?;
    running.wait_for(ALL_COMPLETE)?;
    kill(machine.elevated_agent()?, Signal::SIGKILL)?;
    machine.wait_until_load_is_gone()?;
    fs::write(go, "")?;
    running.wait()?.expect_status(exit::OK)
}

#[test]
fn a_load_whose_keeper_waits_is_not_abandoned() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let mut killed = machine.site.agent().spawn()?;
    killed.wait_for(FILES_VISIBLE)?;
    kill_agent(&mut killed)?;
    let running = machine.run().command(READ_BUCKET).spawn()?;
    expect_way(&running, "present")?;
    wait_for_line(&running, "started")?;
    stall.remove();
    let next = machine.site.agent().spawn()?;
    expect_bucket(&machine, &running.wait()?)?;
    next.terminate()?.expect_status(exit::OK)
}
