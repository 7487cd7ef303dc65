//! Tests of models from hubs. Engines find them by their names in the cache of the hub's own client, during the load and after
//! it.
//!
//! The client is huggingface_hub, with which vLLM, SGLang and transformers look for models.

pub(crate) mod cache;
mod choice;
mod modelscope_cache;
mod protocol;
mod xet;

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, AgentCommand, Build, FILES_VISIBLE, exit};
use e2e::origin::{ModelFile, REPOSITORY, from_store, shards};
use e2e::python;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::{Config, Dialect, Fault, Object, Operation, Rule};

use crate::{MIB, model_dir::verify, peers, readers};

/// A user without any privilege.
const NOBODY: u32 = 65534;
/// Finds the model as engines do, and prints its folder.
pub(crate) const FIND: &str = "
import sys
from huggingface_hub import snapshot_download
print(snapshot_download(sys.argv[-1]))
";
/// Prints what the cache has: damaged models, and the revisions and files of the others.
pub(crate) const SCAN: &str = "
from huggingface_hub import scan_cache_dir
found = scan_cache_dir()
print(len(found.warnings), [(len(repo.revisions), repo.nb_files) for repo in found.repos])
";
/// Removes the revision of the branch, as `hf cache rm COMMIT` does.
const REMOVE: &str = "
from huggingface_hub import scan_cache_dir
found = scan_cache_dir()
[revision] = [revision.commit_hash for repo in found.repos for revision in repo.revisions if revision.refs]
found.delete_revisions(revision).execute()
";

#[test]
fn readers_of_every_kind_see_correct_bytes_slow() -> anyhow::Result<()> {
    from_store(Dialect::HuggingFace, readers::readers_of_every_kind_see_correct_bytes_on_ext4)
}

#[test]
fn eight_nodes_read_the_model_once_slow() -> anyhow::Result<()> {
    from_store(Dialect::HuggingFace, peers::eight_nodes_read_the_model_once_slow)
}

#[test]
fn verify_detects_changed_files_slow() -> anyhow::Result<()> {
    from_store(Dialect::HuggingFace, verify::verify_detects_changed_objects)
}

/// A node with a model on this hub.
fn site_of(hub: Dialect) -> anyhow::Result<TestNode> {
    let mut files = shards(2, 20 * MIB + 3);
    files.push(ModelFile::synthetic("config.json", 700));
    files.push(ModelFile::synthetic("tokenizer/merges.txt", 3 * MIB));
    site_with(hub, files)
}

/// A node with these files on a hub, and with the home directory of the client's user.
pub(crate) fn site_with(hub: Dialect, files: Vec<ModelFile>) -> anyhow::Result<TestNode> {
    let site = from_store(hub, || TestNode::new(FileSystem::Ext4, Config::default(), files))?;
    fs::create_dir(home(&site))?;
    chown(home(&site), Some(NOBODY), Some(NOBODY))?;
    Ok(site)
}

fn site() -> anyhow::Result<TestNode> {
    site_of(Dialect::HuggingFace)
}

/// The home directory of the user who runs the hub's client.
pub(crate) fn home(site: &TestNode) -> PathBuf {
    site.disk().path().join("home")
}

/// The cache of the hub's client.
pub(crate) fn cache(site: &TestNode) -> PathBuf {
    home(site).join("hub")
}

/// The folder of the model in the cache.
pub(crate) fn folder(site: &TestNode) -> PathBuf {
    cache(site).join("models--org--name")
}

/// The snapshot of the branch.
pub(crate) fn snapshot(site: &TestNode) -> anyhow::Result<PathBuf> {
    let commit = fs::read_to_string(folder(site).join("refs/main")).context("read refs/main")?;
    Ok(folder(site).join("snapshots").join(commit))
}

/// The agent without a model directory.
pub(crate) fn agent(site: &TestNode) -> AgentCommand {
    site.agent().env_remove("MODEL_DIR").env("HF_HUB_CACHE", cache(site))
}

/// Runs a program of the client, and returns what it prints.
pub(crate) fn client(site: &TestNode, program: &str) -> anyhow::Result<String> {
    let mut command = python::reader()?;
    command.args(["-c", program, REPOSITORY]).env_clear().envs(site.origin().environment());
    command.env("HF_HUB_CACHE", cache(site)).env("HOME", home(site)).env("HF_HUB_DISABLE_XET", "1");
    let output = command.output().context("start the client")?;
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    ensure!(
        output.status.success(),
        "{}: {text}\n{}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(text)
}

/// Loads the model, and returns how many bytes the hub sent for that.
pub(crate) fn load(site: &TestNode, agent: &AgentCommand) -> anyhow::Result<u64> {
    let before = site.origin().bytes_sent();
    agent.clone().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    Ok(site.origin().bytes_sent() - before)
}

/// Compares every byte of the files that the client finds.
fn verify_found(site: &TestNode) -> anyhow::Result<()> {
    let folder = client(site, FIND)?;
    for (file, target) in site.origin().files().iter().zip(site.origin().targets(Path::new(&folder))) {
        target.verify_file(file.size)?;
    }
    Ok(())
}

#[test]
fn engines_find_the_model_by_its_name_while_it_loads_slow() -> anyhow::Result<()> {
    let site = site()?;
    let agent = agent(&site).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    verify_found(&site)?;
    let (sent, size) = (site.origin().bytes_sent(), site.origin().size());
    ensure!(sent < size * 11 / 10, "the hub sent {sent} bytes of a model of {size}");
    // Readers do not wait for the hash of a file.
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    let found = client(&site, SCAN)?;
    ensure!(found == "0 [(1, 4)]", "{found}");
    Ok(())
}

#[test]
fn a_download_is_in_the_cache_or_in_the_named_folder_slow() -> anyhow::Result<()> {
    let site = site()?;
    let named = site.disk().path().join("named");
    for argument in [None, Some(&named)] {
        for is_complete in [false, true] {
            let refuse = Fault::Error { status: 403, code: "AccessDenied".to_owned() };
            let rule = Rule::new(refuse).operation(Operation::Get);
            let refused = is_complete.then(|| site.origin().server().faults().add(rule));
            let mut download = Command::new(Build::UnderTest.binary()?);
            download.args(["download", &site.origin().path()]).args(argument).env_clear();
            download.envs(site.origin().environment()).env("HF_HUB_CACHE", cache(&site));
            let output = download.output().context("start the download")?;
            let text = String::from_utf8_lossy(&output.stdout);
            let folder = &argument.cloned().map_or_else(|| snapshot(&site), Ok)?;
            let result = format!("{}: 4 files", folder.display());
            ensure!(output.status.success() && text.contains(&result), "{output:?}");
            for (file, target) in site.origin().files().iter().zip(site.origin().targets(folder)) {
                target.verify_file(file.size)?;
            }
            if let Some(rule) = refused {
                rule.remove();
            }
        }
    }
    verify_found(&site)
}

#[test]
fn modelscope_has_a_cache_of_its_own_slow() -> anyhow::Result<()> {
    let site = site_of(Dialect::ModelScope)?;
    load(&site, &site.agent().env_remove("MODEL_DIR").env("MODELSCOPE_CACHE", cache(&site)))?;
    let folder = cache(&site).join("models/org--name/snapshots/master");
    for (file, target) in site.origin().files().iter().zip(site.origin().targets(&folder)) {
        target.verify_file(file.size)?;
    }
    Ok(())
}

#[test]
fn the_command_names_the_model_slow() -> anyhow::Result<()> {
    let site = site()?;
    let engine = site.scratch_dir().join("vllm");
    let interpreter = python::interpreter()?.into_string().ok().context("path of Python")?;
    fs::write(&engine, format!("#!{interpreter}\n{FIND}"))?;
    fs::set_permissions(&engine, Permissions::from_mode(0o755))?;
    // As in the README.
    let words = ["runuser", "-u", "nobody", "--", "env", "PATH=/usr/bin"].map(OsStr::new);
    let command = words.into_iter().chain([engine.as_os_str(), "serve".as_ref(), REPOSITORY.as_ref()]);
    let ended = agent(&site).env_remove("OSSC_FROM").with_python().command(command).run()?;
    ended.expect_status(exit::OK)?;
    ended.expect_event("model_named_by_command", &["vllm org/name", "hf://org/name"])?;
    ensure!(ended.output.contains("models--org--name/snapshots/"), "{}", ended.output);
    Ok(())
}

#[test]
fn the_command_names_the_quantization() -> anyhow::Result<()> {
    let names =
        ["m-Q4_K_M.gguf", "m-Q8_0.gguf", "m-Q8_0_XL.gguf", "mmproj-F16.gguf", "mmproj-F32.gguf", "README.md"];
    let files = names.map(|name| ModelFile::synthetic(name, MIB)).to_vec();
    let site =
        from_store(Dialect::HuggingFace, || TestNode::new(FileSystem::Ext4, Config::default(), files))?;
    let engine = site.scratch_dir().join("llama-server");
    // Lists the folder in which llama.cpp looks for files.
    let list = format!(
        "#!/bin/sh\ncd {}/models--org--name; ls snapshots/$(cat refs/main)\n",
        cache(&site).display()
    );
    fs::write(&engine, list)?;
    fs::set_permissions(&engine, Permissions::from_mode(0o755))?;
    let agent = agent(&site).env_remove("OSSC_FROM").env_remove("OSSC_INCLUDE");
    let ended = agent.command([engine.as_os_str(), "-hf".as_ref(), "org/name:q8_0".as_ref()]).run()?;
    ended.expect_status(exit::OK)?;
    ensure!(ended.output.split_whitespace().eq(["m-Q8_0.gguf", "mmproj-F16.gguf"]), "{}", ended.output);
    Ok(())
}

#[test]
fn a_complete_model_needs_no_hub_slow() -> anyhow::Result<()> {
    let site = site()?;
    load(&site, &agent(&site))?;
    let log = site.origin().server().log();
    let requests = log.count(|_| true);
    load(&site, &agent(&site).env("HF_HUB_OFFLINE", "1"))?;
    ensure!(log.count(|_| true) == requests, "requests were sent");
    site.origin().server().set_refusing(true)?;
    let unreachable = agent(&site).command(["true"]).run()?;
    unreachable.expect_status(exit::OK)?;
    unreachable.expect_event("recorded_model_used", &[])?;
    site.origin().server().set_refusing(false)?;
    verify_found(&site)
}

#[test]
fn agent_and_client_use_the_files_of_each_other_slow() -> anyhow::Result<()> {
    let site = site()?;
    client(&site, FIND)?;
    let sent = load(&site, &agent(&site))?;
    ensure!(sent == 0, "{sent} bytes of a downloaded model were loaded");
    verify_found(&site)?;
    fs::remove_dir_all(cache(&site))?;
    load(&site, &agent(&site))?;
    let before = site.origin().bytes_sent();
    verify_found(&site)?;
    let sent = site.origin().bytes_sent() - before;
    ensure!(sent == 0, "{sent} bytes of a loaded model were downloaded");
    Ok(())
}

#[test]
fn a_new_commit_loads_only_what_it_changes_slow() -> anyhow::Result<()> {
    let site = site()?;
    load(&site, &agent(&site))?;
    site.origin().server().put("config.json", Object::synthetic(1, 800));
    let sent = load(&site, &agent(&site))?;
    ensure!(sent == 800, "{sent} bytes were sent");
    let folder = client(&site, FIND)?;
    ensure!(fs::metadata(Path::new(&folder).join("config.json"))?.len() == 800, "the old version");
    let found = client(&site, SCAN)?;
    ensure!(found == "0 [(2, 5)]", "{found}");
    Ok(())
}

#[test]
fn a_revision_that_the_client_removed_is_back_after_the_next_load_slow() -> anyhow::Result<()> {
    let site = site()?;
    load(&site, &agent(&site))?;
    site.origin().server().put("config.json", Object::synthetic(1, 800));
    load(&site, &agent(&site))?;
    client(&site, REMOVE)?;
    // The earlier revision has the other files.
    let sent = load(&site, &agent(&site))?;
    ensure!(sent == 800, "{sent} bytes were sent");
    let folder = client(&site, FIND)?;
    ensure!(fs::metadata(Path::new(&folder).join("config.json"))?.len() == 800, "the old version");
    Ok(())
}

#[test]
fn the_cache_stays_with_its_user() -> anyhow::Result<()> {
    let site = site()?;
    fs::create_dir(cache(&site))?;
    chown(cache(&site), Some(NOBODY), Some(NOBODY))?;
    load(&site, &agent(&site))?;
    let folder = cache(&site).join("models--org--name");
    for name in ["", "blobs", "refs/main", "snapshots", "ossc"] {
        ensure!(fs::symlink_metadata(folder.join(name))?.uid() == NOBODY, "{name} belongs to another user");
    }
    let removed = Command::new("setpriv")
        .args(["--reuid=65534", "--regid=65534", "--clear-groups", "rm", "-rf"])
        .arg(&folder)
        .status()?;
    ensure!(removed.success() && !folder.exists(), "the user cannot remove the model");
    Ok(())
}

#[test]
fn a_user_cannot_stop_the_agent_with_fifos_in_the_cache_slow() -> anyhow::Result<()> {
    let site = site()?;
    let folder = cache(&site).join("models--org--name");
    fs::create_dir_all(folder.join("refs"))?;
    for name in ["refs/main", ".ossc-commit"] {
        nix::unistd::mkfifo(&folder.join(name), nix::sys::stat::Mode::S_IRWXU)?;
        chown(folder.join(name), Some(NOBODY), None)?;
    }
    load(&site, &agent(&site))?;
    verify_found(&site)
}
