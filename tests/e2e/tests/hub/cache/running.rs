//! Tests of the cache while an agent runs on after its load.

use std::fs;
use std::path::Path;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, FILE_COMPLETE, exit};
use e2e::cluster::Cluster;
use e2e::eventually::eventually;
use e2e::origin::from_store;
use e2e::status_client::run_subcommand;
use oss_server::{Config, Dialect, Fault, Operation, Rule};
use serde_json::{Value, json};

use super::{CONFIG, WEIGHTS, by_download, check_blobs, model, shell, site, verify};
use crate::download::expect;
use crate::hub::{agent, folder, snapshot};

/// Waits until the folder of a model has each file under one name.
fn wait_for_single_names(folder: &Path) -> anyhow::Result<()> {
    eventually(|| shell(r#"test -z "$(find "$0"/blobs -type l -o -type f -links +1)""#, folder)).map(drop)
}

#[test]
fn a_complete_load_leaves_only_the_names_of_the_client() -> anyhow::Result<()> {
    let site = site()?;
    let running = agent(&site).spawn()?;
    running.wait_for(ALL_COMPLETE)?;
    wait_for_single_names(&folder(&site))?;
    check_blobs(&site, 3)?;
    verify(&site, &snapshot(&site)?)?;
    shell(&format!(r#"rm "$(realpath "$0"/{CONFIG})""#), &snapshot(&site)?)?;
    let status = run_subcommand(&folder(&site).join("ossc"), &["status", "--json"])?;
    let status: Value = serde_json::from_slice(&status.stdout)?;
    ensure!(status["displaced"] == json!([{"name": CONFIG, "what": "deleted"}]), "{status:#}");
    running.terminate()?.expect_status(exit::OK)
}

#[test]
fn a_later_agent_evicts_the_files_of_the_cache() -> anyhow::Result<()> {
    let site = site()?;
    by_download(&site)?;
    let (snapshot, model_dir) = (snapshot(&site)?, folder(&site).join("ossc"));
    let blob = snapshot.join(fs::read_link(snapshot.join(WEIGHTS))?);
    let running = agent(&site).spawn()?;
    running.wait_for(ALL_COMPLETE)?;
    wait_for_single_names(&folder(&site))?;
    // The agent itself reads the files for a moment.
    eventually(|| expect(&run_subcommand(&model_dir, &["evict", WEIGHTS])?, exit::OK))?;
    ensure!(blob.is_symlink(), "a blob has holes");
    verify(&site, &snapshot)?;
    running.wait_for(FILE_COMPLETE)?;
    wait_for_single_names(&folder(&site))?;
    running.terminate()?.expect_status(exit::OK)?;
    check_blobs(&site, 3)
}

#[test]
fn a_later_agent_serves_the_files_of_the_cache_to_peers() -> anyhow::Result<()> {
    let cluster = from_store(Dialect::HuggingFace, || Cluster::new(2, Config::default(), model()))?;
    let cache = cluster.model_dir(0);
    let in_cache =
        |start: e2e::agent::AgentCommand| start.env_remove("MODEL_DIR").env("HF_HUB_CACHE", &cache);
    in_cache(cluster.agent_without_peers(0)).arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    let outage = Fault::Error { status: 503, code: "SlowDown".to_owned() };
    let _outage = cluster.origin().server().faults().add(Rule::new(outage).operation(Operation::Get));
    let serving = in_cache(cluster.agent(0)).spawn()?;
    serving.wait_for(ALL_COMPLETE)?;
    wait_for_single_names(&cache.join("models--org--name"))?;
    let loading = cluster.agent(1).spawn()?;
    loading.wait_for(ALL_COMPLETE)?;
    cluster.verify_files(1)?;
    [loading, serving].into_iter().try_for_each(|agent| agent.terminate()?.expect_status(exit::OK))
}
