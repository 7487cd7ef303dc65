//! Tests that what earlier releases have loaded opens without a fetch.
//!
//! `OSSC_EARLIER_AGENTS` has the paths of their agents, separated by colons. Each path ends with the commit of its
//! release. Any user must be able to run them.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{Build, exit};
use e2e::scratch::run;
use e2e::user;
use oss_server::Dialect;

use super::versions::snapshot;
use super::{Site, checkpoint, expect_in, shard, with};
use crate::recovery::keeper::wait_keeper_exit_of;

/// In the order in which releases have added them. `None` stands for a share.
const SOURCES: [Option<Dialect>; 5] =
    [Some(Dialect::Oss), Some(Dialect::S3), Some(Dialect::HuggingFace), Some(Dialect::ModelScope), None];

/// The sources of the agent at this path, and whether it has `download`. An unknown release gets all cases.
fn features_of(agent: &str) -> (&'static [Option<Dialect>], bool) {
    let is_one_of = |commits: [&str; 2]| commits.iter().any(|commit| agent.ends_with(commit));
    if is_one_of(["64d91d7", "3f5bf58"]) {
        (&SOURCES[..1], false)
    } else if is_one_of(["d038c667", "5091a1dd"]) {
        (&SOURCES[..4], true)
    } else {
        (&SOURCES, true)
    }
}

/// Loads a model with the `earlier` agent, and then in each way with this one.
fn expect_no_fetch(earlier: &Path, store: Option<Dialect>, is_download: bool) -> anyhow::Result<()> {
    let mut site = store.map_or_else(Site::with_share, Site::new)?;
    let files = with(&checkpoint("v1", 2), &shard(1, 2), &"several blocks".repeat(200_000));
    site.publish(&files)?;
    let (dir, url, hub) = (site.node.model_dir(), site.url(), store.filter(|store| store.is_hub()));
    let (variable, staging) = match hub {
        Some(Dialect::HuggingFace) => ("HF_HUB_CACHE", "models--org--name/ossc"),
        Some(_) => ("MODELSCOPE_CACHE", "models/org--name/ossc"),
        None => ("MODEL_DIR", "."),
    };
    let arguments = [url.clone()].into_iter().chain(hub.is_none().then(|| dir.display().to_string()));

    let mut load = Command::new("env");
    load.args(user::SETPRIV.iter().filter(|_| is_download)).arg(earlier);
    load.env_clear().envs(std::env::vars_os().filter(|(name, _)| name == "PATH"));
    load.envs(site.node.origin().environment()).envs(site.share.iter().map(|share| ("OSSC_FROM", share)));
    load.envs(["HOME", "OSSC_STATE_DIR"].map(|name| (name, site.node.state_dir()))).env(variable, &dir);
    match is_download {
        true => load.arg("download").args(arguments.clone()),
        false => load.arg("--exit-when-complete"),
    };
    run(&mut load)?;
    wait_keeper_exit_of(&dir.join(staging).components().collect::<std::path::PathBuf>())?;

    let folder = hub.map_or(Ok(dir.clone()), |hub| snapshot(&site, hub))?;
    let inodes = || files.keys().map(|name| Ok(fs::metadata(folder.join(name))?.ino())).collect();
    let before: anyhow::Result<Vec<_>> = inodes();
    let agent = site.agent().env_remove("MODEL_DIR").env(variable, &dir);
    let download = arguments.fold(agent.clone().subcommand("download"), |start, word| start.arg(word));
    let agent = agent.arg("--exit-when-complete");
    site.idle_log().clear();
    let mut starts =
        [download.clone().wrapped_by(user::SETPRIV), agent.clone().arg("--offline"), agent, download];
    // The first releases leave their state closed. A user's `download` cannot check the files until root has opened it, and says so.
    if fs::metadata(dir.join(".ossc")).is_ok_and(|state| state.uid() == 0 && state.mode() & 0o077 == 0) {
        let refused = starts[0].run()?;
        refused.expect_status(exit::LOCAL)?;
        let message = refused.log_text();
        ensure!(
            message.contains("this user cannot access its state") && !message.contains("killed"),
            "{message}"
        );
        starts.rotate_left(1);
    }
    for start in starts {
        start.run()?.expect_status(exit::OK)?;
        ensure!(site.fetched().is_empty(), "fetched: {:?}", site.fetched());
        expect_in(&folder, &files)?;
    }
    ensure!(inodes()? == before?, "files were copied");
    Ok(())
}

#[test]
#[ignore = "needs the agents of earlier releases"]
fn what_earlier_releases_have_loaded_opens_without_a_fetch() -> anyhow::Result<()> {
    let agents = std::env::var_os("OSSC_EARLIER_AGENTS").context("set OSSC_EARLIER_AGENTS")?;
    for earlier in std::env::split_paths(&agents) {
        let (sources, has_download) = features_of(&earlier.to_string_lossy());
        for &store in sources {
            for is_download in [false, true].into_iter().filter(|it| has_download || !it) {
                let case = format!("{}, {store:?}, download: {is_download}", earlier.display());
                expect_no_fetch(&earlier, store, is_download).context(case.clone())?;
                println!("opened: {case}");
            }
        }
    }
    Ok(())
}

#[test]
fn a_closed_state_is_not_reported_as_a_kill() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let (earlier, agent) = (folder.path().join("agent"), Build::UnderTest.binary()?);
    fs::write(
        &earlier,
        format!("#!/bin/sh\n'{}' \"$@\" && chmod 700 \"$MODEL_DIR/.ossc\"\n", agent.display()),
    )?;
    run(Command::new("chmod").arg("+x").arg(&earlier))?;
    expect_no_fetch(&earlier, Some(Dialect::Oss), false)
}
