//! Tests of the forms in which a command names its model.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, exit};
use e2e::eventually::eventually;
use e2e::scratch::{run, unmount};
use e2e::user;

use super::machine::{Machine, SHARDS, WAIT_IN_SHELL, wait_for_end_of_load};

/// Checks that the agent has fetched the shards into this cache while the program waited, and into no other.
fn expect_load(machine: &Machine, start: AgentCommand, cache: &Path) -> anyhow::Result<()> {
    let go = machine.site.scratch_dir().join("go");
    let running = start.env("WAIT_FOR", &go).spawn()?;
    let waited = wait_for_end_of_load(&running);
    fs::write(&go, "")?;
    let ended = running.wait()?;
    machine.wait_until_idle()?;
    waited.and(ended.expect_status(exit::OK))?;
    let sent = machine.sent_weights(&[true]);
    ensure!(sent == SHARDS, "{sent:?}\n{}", ended.log_text());
    ensure!(fs::read_dir(cache.join("models--org--name/blobs"))?.count() >= SHARDS.len(), "no blobs");
    ensure!(cache == machine.cache() || !machine.cache().exists(), "the default cache has a copy");
    machine.site.origin().server().log().clear();
    fs::remove_dir_all(cache)?;
    Ok(fs::remove_file(go)?)
}

/// A machine on which these programs only wait for the test.
fn with_programs(names: &[&str]) -> anyhow::Result<Machine> {
    let machine = Machine::with_hub(&[])?;
    names.iter().try_for_each(|name| machine.install(name, &format!("#!/bin/sh\n{WAIT_IN_SHELL}\n")))?;
    Ok(machine)
}

#[test]
fn a_shell_line_a_variable_or_another_engine_names_the_model() -> anyhow::Result<()> {
    let machine = with_programs(&["vllm", "uvx", "text-generation-launcher", "lmdeploy"])?;
    for words in [
        &["sh", "-c", "exec vllm serve 'org/name' --port 8000"][..],
        &["uvx", "vllm@latest", "bench", "latency", "--model", "org/name"],
        &["env", "MODEL_ID=org/name", "text-generation-launcher"],
        &["lmdeploy", "serve", "api_server", "org/name"],
    ] {
        expect_load(&machine, machine.run().command(words), &machine.cache()).context(words.join(" "))?;
    }
    Ok(())
}

#[test]
fn the_model_goes_into_the_cache_that_the_command_names() -> anyhow::Result<()> {
    let machine = with_programs(&["vllm", "application"])?;
    let cache = machine.home().join("weights");
    let path = cache.display().to_string();
    expect_load(
        &machine,
        machine.run().command(["vllm", "serve", "org/name", "--download-dir", &path]),
        &cache,
    )?;
    let start = machine.run().option("--from", machine.site.origin().path());
    expect_load(&machine, start.command(["env", &format!("HF_HUB_CACHE={path}"), "application"]), &cache)
}

#[test]
fn each_model_of_the_command_goes_into_the_cache_slow() -> anyhow::Result<()> {
    // The hub has one repository, which it also finds in another case.
    let two = ["--from", "hf://org/name", "--from", "hf://Org/Name"];
    let draft = ["vllm", "serve", "org/name", "--speculative-config", r#"{"model": "Org/Name"}"#];
    for (is_root, options, words) in [
        (false, &two[..], &["application"][..]),
        (false, &[], &draft),
        (false, &two, &["env", "HF_HUB_OFFLINE=1", "application"]),
        (true, &two, &["env", "HF_HUB_OFFLINE=1", "application"]),
    ] {
        let machine = with_programs(&["vllm", "application"])?;
        let (go, start) = (
            machine.site.scratch_dir().join("go"),
            if is_root { machine.run_with_agent() } else { machine.run() },
        );
        let start = options.iter().fold(start, |start, word| start.arg(word));
        let running = start.env("WAIT_FOR", &go).command(words).spawn()?;
        let loaded = eventually(|| {
            for folder in ["models--org--name", "models--Org--Name"] {
                let snapshot = fs::read_dir(machine.cache().join(folder).join("snapshots"))?
                    .next()
                    .context("no snapshot")??;
                SHARDS.iter().try_for_each(|name| fs::read(snapshot.path().join(name)).map(drop))?;
            }
            Ok(())
        });
        fs::write(go, "")?;
        let ended = running.wait()?;
        loaded
            .and(ended.expect_status(exit::OK))
            .with_context(|| format!("{words:?}: {}", ended.log_text()))?;
        machine.wait_until_idle()?;
    }
    Ok(())
}

#[test]
fn an_engine_that_may_have_another_cache_gets_no_load() -> anyhow::Result<()> {
    let machine = with_programs(&["srun", "ray", "systemd-run", "ssh"])?;
    for wrapper in ["srun", "ray job submit", "systemd-run", "ssh"] {
        let ended = machine.run().command(wrapper.split(' ').chain(super::VLLM)).run()?;
        ended.expect_status(exit::OK)?;
        machine.wait_until_idle()?;
        let (log, requests) = (ended.log_text(), machine.site.origin().server().log().select(|_| true));
        ensure!(requests.is_empty() && log.contains(&format!("{wrapper} may start")), "{wrapper}: {log}");
    }
    Ok(())
}

#[test]
fn the_model_of_a_job_goes_into_a_shared_cache() -> anyhow::Result<()> {
    let machine = with_programs(&["srun"])?;
    let on_server = machine.home().join("server");
    let share = machine.home().join("share");
    for folder in [&on_server, &share] {
        fs::create_dir(folder)?;
        std::os::unix::fs::chown(folder, Some(user::ID), Some(user::ID))?;
    }
    run(Command::new("bindfs").arg(&on_server).arg(&share))?;

    // A compute node without internet cannot fetch the model by itself.
    let cache = share.join("hub");
    let job = ["srun", "--export=ALL,HF_HUB_OFFLINE=1", "vllm", "serve", "org/name"];
    let ended = machine.run().env("HF_HUB_CACHE", &cache).command(job).run();
    let idle = machine.wait_until_idle();
    unmount(&share)?;
    idle?;
    ended?.expect_status(exit::OK)?;

    let model = on_server.join("hub/models--org--name");
    let commit = fs::read_to_string(model.join("refs/main")).context("the job finds no model")?;
    for shard in SHARDS {
        ensure!(model.join("snapshots").join(&commit).join(shard).exists(), "{shard} is missing");
    }
    Ok(())
}

#[test]
fn the_model_of_an_engine_behind_gosu_goes_into_its_cache() -> anyhow::Result<()> {
    let machine = with_programs(&["gosu"])?;
    let cache = machine.home().join("weights");

    let command = ["gosu", "nobody", "vllm", "serve", "org/name"];
    let start = machine.run_with_agent().env("HF_HUB_CACHE", &cache).command(command);
    expect_load(&machine, start, &cache)
}
