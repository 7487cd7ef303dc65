//! Tests of what `run` puts into a hub's cache, and what stays there.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use anyhow::ensure;
use e2e::agent::{AgentCommand, AgentOutput, exit};
use e2e::user;
use oss_server::Object;

use super::machine::{Machine, SHARDS, WAIT_IN_SHELL, WITH_AGENT, wait_for_end_of_load};
use super::partial_files::idle_log;
use crate::MIB;

/// Runs a script when the load has ended.
fn run_after_load(machine: &Machine, start: AgentCommand, script: &str) -> anyhow::Result<AgentOutput> {
    let go = machine.site.scratch_dir().join("go");
    let running =
        start.env("WAIT_FOR", &go).command(["sh", "-c", &format!("{WAIT_IN_SHELL}; {script}")]).spawn()?;
    let waited = wait_for_end_of_load(&running);
    fs::write(&go, "")?;
    let ended = running.wait()?;
    machine.wait_until_idle()?;
    fs::remove_file(go)?;
    waited.and(ended.expect_status(exit::OK)).map(|()| ended)
}

#[test]
fn weights_that_a_program_has_not_used_stay_where_the_tools_of_the_hub_see_them_slow() -> anyhow::Result<()> {
    for (file, has_agent) in [(SHARDS[0], false), ("config.json", false), ("config.json", true)] {
        let machine = Machine::with_hub(&[])?;
        for (seed, name) in (1..).zip(SHARDS) {
            machine.put_object(name, Object::synthetic(seed, 20 * MIB));
        }
        let start =
            if has_agent { super::sudo::run_as_sudoer(&machine)?.arg(WITH_AGENT) } else { machine.run() };
        let start = start.option("--from", machine.site.origin().path());
        run_after_load(&machine, start.clone(), &format!("hf download org/name {file}"))?;
        let listed = String::from_utf8(machine.alone(&["hf", "cache", "ls"])?.stdout)?;
        ensure!(listed.contains("41.9M"), "{file}, agent {has_agent}: {listed}");
        idle_log(&machine)?.clear();
        run_after_load(&machine, start, "vllm serve org/name")?;
        let sent = machine.sent_weights(&[true, false]);
        ensure!(sent.is_empty(), "fetched again: {sent:?}");
    }
    Ok(())
}

#[test]
fn a_snapshot_with_only_a_configuration_gets_its_weights_ahead_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    machine.put_object(SHARDS[1], Object::synthetic(1, 20 * MIB));
    ensure!(machine.alone(&["hf", "download", "org/name", "config.json"])?.status.success(), "no snapshot");
    run_after_load(&machine, machine.run().option("--from", machine.site.origin().path()), "true")?;
    let sent = machine.sent_weights(&[true]);
    ensure!(sent == SHARDS, "{sent:?}");
    Ok(())
}

#[test]
fn a_program_that_root_starts_as_another_user_can_use_a_cache_that_is_open_to_all_slow() -> anyhow::Result<()>
{
    let machine = Machine::with_hub(&["pytorch_model.bin"])?;
    let volume = machine.site.disk().path().join("volume");
    fs::create_dir(&volume)?;
    fs::set_permissions(&volume, Permissions::from_mode(0o777))?;
    let start = machine.run_as_root().option("--from", machine.site.origin().path()).env("HF_HOME", &volume);
    // As supervisord does with `user=`.
    let ended =
        run_after_load(&machine, start, &format!("exec {} vllm serve org/name", user::SETPRIV.join(" ")))?;
    ensure!(
        machine.sent_weights(&[false]).is_empty(),
        "the client has fetched weights:\n{}",
        ended.log_text()
    );
    machine.put("config.json", "{}");
    let later = machine.alone(&[&format!("HF_HOME={}", volume.display()), "hf", "download", "org/name"])?;
    ensure!(later.status.success() && !machine.cache().exists(), "{later:?}");
    Ok(())
}
