//! Tests of an engine whose command names the URL of a store.

use std::fs;
use std::os::unix::fs::MetadataExt;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, AgentOutput, exit};
use e2e::events::named;
use e2e::origin::from_store;
use e2e::user;
use oss_server::{Dialect, Object};

use super::machine::{Machine, WAY_CHOSEN, WEIGHT_BYTES};
use super::sudo::run_as_sudoer;

/// Prints its arguments, whether it has the store's key, and the size of the weights if it is given a folder.
const ENGINE: &str = r#"#!/bin/sh
echo "$@" ${AWS_SECRET_ACCESS_KEY:+key}
if test -d "$2"; then cat "$2"/*.bin | wc -c; fi
"#;

fn machine() -> anyhow::Result<Machine> {
    let machine = from_store(Dialect::S3, Machine::with_bucket)?;
    machine.install("vllm", ENGINE)?;
    Ok(machine)
}

fn serve(machine: &Machine, start: AgentCommand, url: &str) -> anyhow::Result<AgentOutput> {
    let ended = start.env_remove("OSSC_FROM").command(["vllm", "serve", url]).run()?;
    ended.expect_status(exit::OK)?;
    machine.wait_until_idle()?;
    Ok(ended)
}

#[test]
fn the_engine_gets_a_folder_of_its_user_and_keeps_its_name() -> anyhow::Result<()> {
    let machine = machine()?;
    let (url, models) = (machine.site.origin().path(), machine.home().join(".cache/ossc/models"));
    for (start, owner) in
        [(machine.run(), user::ID), (run_as_sudoer(&machine)?, user::ID), (machine.run_as_root(), 0)]
    {
        let ended = serve(&machine, start.clone(), &url)?;
        let folder = fs::read_dir(&models)?.next().context("no folder")??.path();
        let wanted =
            format!("serve {} --served-model-name={url} key\n{}", folder.display(), 2 * WEIGHT_BYTES);
        ensure!(ended.output.trim() == wanted, "{}\n{}", ended.output, ended.log_text());
        for target in machine.site.origin().targets(&folder) {
            target.verify_file(WEIGHT_BYTES)?;
        }
        ensure!(fs::metadata(&folder)?.uid() == owner, "the folder belongs to another user");
        let sent = machine.site.origin().bytes_sent();
        ensure!(serve(&machine, start, &url)?.output.trim() == wanted, "the second start differs");
        ensure!(machine.site.origin().bytes_sent() == sent, "the second start has fetched again");
        fs::remove_dir_all(machine.home().join(".cache"))?;
    }
    ensure!(fs::read_dir(machine.site.model_dir())?.count() == 0, "MODEL_DIR was used");
    let start = machine.run().option("--model-dir", machine.site.model_dir());
    let ended = serve(&machine, start, &url)?;
    ensure!(
        ended.output.starts_with(&format!("serve {} ", machine.site.model_dir().display())),
        "{}",
        ended.output
    );
    machine.site.verify_files()
}

#[test]
fn the_command_runs_unchanged_without_a_listing_or_without_room() -> anyhow::Result<()> {
    let machine = machine()?;
    let url = machine.site.origin().path();
    machine.site.origin().server().put("large/model.bin", Object::synthetic(1, 1 << 30).without_crc64());
    for start in [machine.run(), run_as_sudoer(&machine)?, machine.run_as_root()] {
        for (start, url) in [
            (start.clone().env("AWS_SECRET_ACCESS_KEY", "wrong"), url.as_str()),
            (start.clone(), "s3://test-bucket/nothing"),
            (start, "s3://test-bucket/large"),
        ] {
            let ended = serve(&machine, start, url)?;
            let is_said = named(&ended.log, WAY_CHOSEN).any(|line| line.str_field("way") == "alone");
            let log = ended.log_text();
            ensure!(ended.output.trim() == format!("serve {url} key") && is_said, "{}\n{log}", ended.output);
        }
    }
    Ok(())
}
