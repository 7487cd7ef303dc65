//! Tests of buckets with symbolic links, folder markers, and archived and unrelated objects.
//!
//! Each test adds one kind of object to a small model, and loads everything. The model directory must then contain the
//! model and nothing else.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, AgentCommand, AgentOutput, Build, exit};
use e2e::content::{Content, Target};
use e2e::doctor::DoctorReport;
use e2e::origin::{PREFIX, shards};
use e2e::scratch::{FileSystem, run};
use e2e::test_node::TestNode;
use oss_server::{Config, Fault, Object, Operation, Rule};

use crate::MIB;

/// The agent has left out objects that only mark folders.
const FOLDER_MARKERS_SKIPPED: &str = "folder_markers_skipped";

/// A node with a model of two files.
fn site(config: Config) -> anyhow::Result<TestNode> {
    TestNode::new(FileSystem::Ext4, config, shards(2, 4 * MIB))
}

/// Adds an object to the directory of the model in the bucket.
fn put(site: &TestNode, name: &str, object: Object) {
    site.origin().server().put(&format!("{PREFIX}{name}"), object);
}

/// Loads everything, which must succeed, and verifies the model.
fn load(site: &TestNode, arguments: &[&str]) -> anyhow::Result<AgentOutput> {
    let start = arguments.iter().fold(site.agent(), |start, argument| start.arg(argument));
    let ended = start.arg("--exit-when-complete").run()?;
    ended.expect_status(exit::OK)?;
    site.verify_files()?;
    Ok(ended)
}

/// Files and folders in the model directory that do not belong to the model or the agent. Names of folders end in a
/// slash.
fn extra_files(site: &TestNode) -> anyhow::Result<Vec<String>> {
    fn walk(root: &Path, below: &str, found: &mut Vec<String>) -> anyhow::Result<()> {
        for entry in fs::read_dir(root.join(below))? {
            let entry = entry?;
            let name = format!("{below}{}", entry.file_name().to_string_lossy());
            if entry.file_type()?.is_dir() {
                found.push(format!("{name}/"));
                walk(root, &format!("{name}/"), found)?;
            } else {
                found.push(name);
            }
        }
        Ok(())
    }
    let mut found = Vec::new();
    walk(&site.model_dir(), "", &mut found)?;
    found.retain(|name| {
        !name.starts_with(".ossc") && !site.origin().files().iter().any(|file| file.name == *name)
    });
    found.sort();
    Ok(found)
}

/// Starts an agent that must fail with this exit status and a message that contains these parts.
fn expect_failure(start: &AgentCommand, status: i32, parts: &[&str]) -> anyhow::Result<()> {
    let ended = start.clone().arg("--exit-when-complete").run()?;
    ended.expect_status(status)?;
    let text = ended.log_text();
    for part in parts {
        ensure!(text.contains(part), "no {part:?} in the message:\n{text}");
    }
    Ok(())
}

/// Runs `ossc-agent manifest`, which must succeed.
fn manifest(site: &TestNode, arguments: &[&OsStr]) -> anyhow::Result<()> {
    let mut command = Command::new(Build::UnderTest.binary()?);
    command.envs(site.origin().environment()).env("MODEL_DIR", site.model_dir());
    run(command.arg("manifest").args(arguments))
}

#[test]
fn oss_symlinks_are_followed() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    let server = site.origin().server();
    server.put("shared/weights", Object::synthetic(7, 3 * MIB));
    put(&site, "linked.bin", Object::link("shared/weights"));
    load(&site, &[])?;
    ensure!(extra_files(&site)? == ["linked.bin"], "{:?}", extra_files(&site)?);
    let target = Target::new(site.model_dir().join("linked.bin"), Content::Synthetic(7));
    target.verify_file(3 * MIB)?;
    // The next start does not fetch the file again.
    let sent = site.origin().bytes_sent();
    load(&site, &[])?;
    ensure!(site.origin().bytes_sent() == sent, "fetched again");
    // The checksum of the file is known, so it can be part of a manifest.
    let keys = site.scratch_dir().join("keys");
    manifest(&site, &["new-key".as_ref(), "--dir".as_ref(), keys.as_os_str()])?;
    let (key, out) = (keys.join("manifest-key.pem"), site.scratch_dir().join("manifest"));
    let create = ["create".as_ref(), "--key".as_ref(), key.as_os_str(), "--out".as_ref(), out.as_os_str()];
    manifest(&site, &create)
}

#[test]
fn an_oss_symlink_without_a_target_is_an_error_unless_it_is_excluded() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    put(&site, "notes.txt", Object::link("shared/nothing"));
    expect_failure(&site.agent(), exit::REFUSED, &["notes.txt", "SymlinkTargetNotExist", "--exclude"])?;
    load(&site, &["--exclude", "notes.txt"]).map(drop)
}

#[test]
fn servers_may_write_etags_in_another_letter_case_and_send_bodies_in_chunks() -> anyhow::Result<()> {
    const ETAG: &str = "0123456789ABCDEF0123456789ABCDEF-7";
    let site = site(Config::default())?;
    put(&site, "gateway.bin", Object::synthetic(7, 5 * MIB + 3).etag(ETAG));
    let faults = site.origin().server().faults();
    let (name, value) = ("ETag".to_owned(), format!("\"{}\"", ETAG.to_lowercase()));
    faults.add(Rule::new(Fault::Header { name, value }).key("*/gateway.bin"));
    let chunked = faults.add(Rule::new(Fault::Chunked).operation(Operation::Get));
    load(&site, &[])?;
    Target::new(site.model_dir().join("gateway.bin"), Content::Synthetic(7)).verify_file(5 * MIB + 3)?;
    ensure!(chunked.hits() > 2, "not sent in chunks");
    // The next start does not fetch the file again.
    let sent = site.origin().bytes_sent();
    load(&site, &[])?;
    ensure!(site.origin().bytes_sent() == sent, "fetched again");
    Ok(())
}

#[test]
fn folder_markers_are_no_files() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    let marker = || Object::bytes("");
    site.origin().server().put(PREFIX.trim_end_matches('/'), marker());
    for name in ["", "a/", "b", "b/", "c_$folder$", "d_$folder$"] {
        put(&site, name, marker());
    }
    for name in ["b/x.txt", "c/x.txt", "e.txt"] {
        put(&site, name, Object::bytes("x"));
    }
    let path = site.origin().path();
    // The flag overrides the environment variable of the test node.
    let ended = load(&site, &["--oss-path", path.trim_end_matches('/')])?;
    // One event for the marker of the model's own folder, and one for all markers below it.
    ended.expect_event(FOLDER_MARKERS_SKIPPED, &["\"oss://test-bucket/models/test\""])?;
    ended.expect_event(FOLDER_MARKERS_SKIPPED, &["\"objects\":"])?;
    let expected = ["a/", "b/", "b/x.txt", "c/", "c/x.txt", "d/", "e.txt"];
    ensure!(extra_files(&site)? == expected, "{:?}", extra_files(&site)?);
    Ok(())
}

#[test]
fn a_key_without_a_valid_path_is_an_error_unless_it_is_excluded() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    let long = format!("{}.txt", "x".repeat(256));
    for name in ["/notes.txt", "a//b.txt", "../../up.txt", &long, "folder.txt/"] {
        put(&site, name, Object::bytes("x"));
        expect_failure(&site.agent(), exit::LOCAL, &[name])?;
        load(&site, &["--exclude", "*.txt"])?;
        ensure!(extra_files(&site)?.is_empty(), "{:?}", extra_files(&site)?);
        site.origin().server().delete(&format!("{PREFIX}{name}"));
    }
    Ok(())
}

#[test]
fn metadata_of_tools_is_not_loaded() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    let names = [".git/lfs/objects/ab/cd", ".gitattributes", "._model.bin", "sub/.DS_Store", "x.incomplete"];
    for name in names {
        put(&site, name, Object::synthetic(1, MIB));
    }
    load(&site, &[])?.expect_event("tool_files_skipped", &["5.0 MiB", ".gitattributes"])?;
    ensure!(extra_files(&site)?.is_empty(), "{:?}", extra_files(&site)?);
    load(&site, &["--include", ".git/*"])?;
    ensure!(extra_files(&site)?.contains(&names[0].to_owned()), "{:?}", extra_files(&site)?);
    Ok(())
}

#[test]
pub(crate) fn include_and_exclude_patterns_select_objects() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    for name in ["original/consolidated.pth", "model.gguf", "config.json"] {
        put(&site, name, Object::synthetic(1, MIB));
    }
    let arguments = [
        "--include",
        "*.bin",
        "--include",
        "*.json",
        "--include",
        "*.pth",
        "--exclude",
        "original/",
        "--exclude",
        "*.onnx",
    ];
    load(&site, &arguments)?.expect_event("pattern_unmatched", &["*.onnx"])?;
    ensure!(extra_files(&site)? == ["config.json"], "{:?}", extra_files(&site)?);
    let exclude = |pattern: &str| site.agent().option("--exclude", pattern);
    let ended = exclude("*").arg("--exit-when-complete").run()?;
    ended.expect_status(exit::REFUSED)?;
    let text = ended.log_text();
    ensure!(text.contains("all of its 5 objects are excluded") && !text.contains("protocol"), "{text}");
    expect_failure(&exclude("[a"), exit::USAGE, &["[a"])
}

#[test]
fn content_encoding_of_objects_is_ignored() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    put(&site, "config.json", Object::bytes("{}").content_encoding("utf-8"));
    put(&site, "vocab.gz", Object::bytes("not unpacked").content_encoding("gzip"));
    load(&site, &[])?;
    ensure!(fs::read_to_string(site.model_dir().join("config.json"))? == "{}");
    ensure!(fs::read_to_string(site.model_dir().join("vocab.gz"))? == "not unpacked");
    Ok(())
}

#[test]
fn requester_pays_bucket_needs_the_flag() -> anyhow::Result<()> {
    let site = site(Config { requester_pays: true, ..Config::default() })?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::REFUSED)?;
    load(&site, &["--request-payer"])?;
    load(&site, &["--request-payer"]).map(drop)
}

#[test]
fn archived_objects_are_reported_by_the_doctor() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    let archived = || Object::synthetic(1, MIB).storage_class("ColdArchive");
    put(&site, "restored.bin", archived().restored(true));
    load(&site, &[])?.expect_event(ALL_COMPLETE, &[])?;
    ensure!(DoctorReport::run(&site, &[])?.checks()?.iter().all(|check| check["name"] != "archived"));
    put(&site, "old.bin", archived());
    DoctorReport::run(&site, &[])?.expect_finding(("archived", "fail", "old.bin"))
}
