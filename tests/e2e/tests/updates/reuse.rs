//! Tests that bytes which the machine has are not fetched again.

use std::collections::HashSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{AgentCommand, exit};
use e2e::origin::from_store;
use e2e::scratch::{FileSystem, run};
use e2e::test_node::TestNode;
use e2e::user;
use nix::sys::statvfs::statvfs;
use oss_server::{Algorithm, Config, Dialect, Object, Operation};

use super::{CONFIG, Files, SINGLE, Site, expect_in};
use crate::MIB;
use crate::recovery::keeper::wait_keeper_exit;

/// A configuration, and weights of one size that consist of these letters.
fn model(config: &str, weights: &[(&str, &str)]) -> Files {
    let weights = weights.iter().map(|(name, letter)| ((*name).to_owned(), letter.repeat(300_000)));
    weights.chain([(CONFIG.to_owned(), config.to_owned())]).collect()
}

type Way = fn(&Site) -> AgentCommand;

fn agent(site: &Site) -> AgentCommand {
    site.node.agent().arg("--exit-when-complete")
}

fn run_as_root(site: &Site) -> AgentCommand {
    // It would end before it has the files that its program does not read.
    let read_all =
        ["sh", "-c", r#"cat "$0"/* >/dev/null"#, &site.node.model_dir().to_string_lossy()].map(str::to_owned);
    site.node.agent().subcommand("run").arg("--sudo").command(read_all)
}

impl Site {
    fn expect_fetch(&mut self, version: &Files, start: &AgentCommand, names: &[&str]) -> anyhow::Result<()> {
        self.upload(version);
        start.run()?.expect_status(exit::OK)?;
        ensure!(self.fetched().iter().eq(names), "fetched: {:?}", self.fetched());
        Ok(())
    }
}

#[test]
fn equal_files_of_the_last_version_are_copied_under_any_name() -> anyhow::Result<()> {
    let ways: [(Dialect, Way); 5] = [
        (Dialect::Oss, Site::download),
        (Dialect::HuggingFace, Site::download),
        (Dialect::Oss, Site::run_as_user),
        (Dialect::Oss, run_as_root),
        (Dialect::S3, agent),
    ];
    for (store, way) in ways {
        let mut site = Site::new(store)?;
        let start = way(&site);
        for (version, fetched) in [
            (model("1", &[("a.dat", "a"), ("b.dat", "b")]), &["a.dat", "b.dat", CONFIG][..]),
            (model("2", &[("a.dat", "a"), ("b.dat", "b")]), &[CONFIG]),
            (model("2", &[("a.dat", "b"), ("c.dat", "a"), ("d.dat", "d")]), &["d.dat"]),
        ] {
            site.expect_fetch(&version, &start, fetched)?;
            site.expect(&version)?;
        }
        site.node.agent().subcommand("verify").arg("--deep").run()?.expect_status(exit::OK)?;
        wait_keeper_exit(&site.node)?;
    }
    Ok(())
}

#[test]
fn equal_files_are_copied_on_a_thread_each() -> anyhow::Result<()> {
    let mut site = Site::with_download(&model("1", &[("a.dat", "a"), ("b.dat", "b")]))?;
    let calls = site.node.scratch_dir().join("calls");
    let strace = ["strace", "-f", "-qq", "-e", "trace=copy_file_range", "-o", &calls.to_string_lossy()]
        .map(str::to_owned);
    let start = site.download().wrapped_by([&strace[..], &user::SETPRIV.map(str::to_owned)].concat());
    site.expect_fetch(&model("1", &[("c.dat", "a"), ("d.dat", "b")]), &start, &[])?;
    let calls = fs::read_to_string(calls)?;
    let copies = calls.lines().filter(|line| line.ends_with("= 300000"));
    let threads: HashSet<_> = copies.map(|line| line.split(' ').next()).collect();
    ensure!(threads.len() == 2, "{calls}");
    Ok(())
}

#[test]
fn a_directory_gets_the_right_files_of_the_cache_of_a_hub() -> anyhow::Result<()> {
    for (store, variable, way) in [
        (Dialect::HuggingFace, "HF_HUB_CACHE", Site::download as Way),
        (Dialect::ModelScope, "MODELSCOPE_CACHE", agent),
    ] {
        let mut site = Site::new(store)?;
        let (cache, version) =
            (site.node.scratch_dir().join("cache"), model("1", &[("a.dat", "a"), ("b.dat", "b")]));
        let download =
            site.node.agent().env_remove("MODEL_DIR").subcommand("download").arg(site.node.origin().path());
        site.expect_fetch(&version, &download.env(variable, &cache), &["a.dat", "b.dat", CONFIG])?;
        run(Command::new("find").arg(&cache).args(["-name", "b.dat", "-exec", "shred", "-x", "{}", ";"]))?;
        site.expect_fetch(&version, &way(&site).env(variable, &cache), &["b.dat"])?;
        site.expect(&version)?;
        site.node.agent().subcommand("verify").arg("--deep").run()?.expect_status(exit::OK)?;
        wait_keeper_exit(&site.node)?;
    }
    Ok(())
}

#[test]
fn a_new_configuration_is_all_that_the_cache_of_a_hub_fetches() -> anyhow::Result<()> {
    for (store, variable) in
        [(Dialect::HuggingFace, "HF_HUB_CACHE"), (Dialect::ModelScope, "MODELSCOPE_CACHE")]
    {
        let mut site = Site::new(store)?;
        let start = site.node.agent().env_remove("MODEL_DIR").env(variable, site.node.model_dir());
        let download = start.clone().subcommand("download").arg(site.node.origin().path());
        site.expect_fetch(&model("1", &[(SINGLE, "a")]), &download, &[CONFIG, SINGLE])?;
        for (config, start) in
            [("2", download.clone()), ("3", start.arg("--exit-when-complete")), ("4", download)]
        {
            site.expect_fetch(&model(config, &[(SINGLE, "a")]), &start, &[CONFIG])?;
        }
    }
    Ok(())
}

#[test]
fn a_moved_object_with_a_short_checksum_is_found_by_its_etag() -> anyhow::Result<()> {
    let site = Site::new(Dialect::S3)?;
    let server = site.node.origin().server();
    let key = |name| format!("{}{name}", site.prefix);
    for (name, etag, is_fetched) in [("a.dat", "1", true), ("sub/a.dat", "1", false), ("b.dat", "2", true)] {
        let object = Object::bytes("a".repeat(300_000)).checksum(Algorithm::Crc32, &[])?;
        server.put(&key(name), object.etag(&format!("\"{}-2\"", etag.repeat(32))));
        site.idle_log().clear();
        site.download().run()?.expect_status(exit::OK)?;
        ensure!(site.fetched().contains(name) == is_fetched, "{name}: {:?}", site.fetched());
        server.delete(&key(name));
    }
    Ok(())
}

#[test]
fn a_file_that_was_edited_is_not_taken_for_its_object() -> anyhow::Result<()> {
    let mut site = Site::with_download(&model("1", &[("a.dat", "a")]))?;
    File::options().write(true).open(site.node.model_dir().join("a.dat"))?.write_all_at(b"edit", 7)?;
    let renamed = model("1", &[("b.dat", "a")]);
    site.expect_fetch(&renamed, &site.download(), &["b.dat"])?;
    ensure!(fs::read_to_string(site.node.model_dir().join("b.dat"))? == renamed["b.dat"], "other bytes");
    Ok(())
}

#[test]
fn an_agent_of_the_driver_clones_the_same_objects_from_another_copy() -> anyhow::Result<()> {
    let node = from_store(Dialect::Oss, || TestNode::new(FileSystem::Xfs, Config::default(), Vec::new()))?;
    let mut site = Site { node, prefix: e2e::origin::PREFIX, uploaded: Files::new(), share: None };
    let weights = (SINGLE.to_owned(), "weights!".repeat(1 << 20));
    let old: Files = model("1", &[("secret.dat", "s")]).into_iter().chain([weights.clone()]).collect();
    site.expect_fetch(&old, &agent(&site), &[CONFIG, SINGLE, "secret.dat"])?;
    // A checksum does not prove that the pod may read the file of another object.
    let new: Files = model("2", &[("guess.dat", "s")]).into_iter().chain([weights]).collect();
    let (first, second) = (site.node.model_dir(), site.node.scratch_dir().join("second"));
    let used = || {
        nix::unistd::syncfs(File::open(&first)?)?;
        let space = statvfs(&first)?;
        anyhow::Ok((space.blocks() - space.blocks_free()) * space.fragment_size())
    };
    let before = used()?;
    let start = agent(&site).env("MODEL_DIR", &second).env("OSSC_VOLUME_COPIES", &first);
    site.expect_fetch(&new, &start, &[CONFIG, "guess.dat"])?;
    expect_in(&first, &old)?;
    expect_in(&second, &new)?;
    let added = used()?.saturating_sub(before);
    ensure!(added < 4 * MIB, "the second copy takes {added} bytes");
    wait_keeper_exit(&site.node)
}

#[test]
fn an_update_of_many_files_of_one_size_finds_the_renamed_ones_and_leaves_no_old_one() -> anyhow::Result<()> {
    let version = |name: &str| -> Files {
        (0..200).map(|number| (format!("{number:03}.bin"), format!("{name} {number:03}"))).collect()
    };
    let mut site = Site::with_download(&version("v1"))?;

    let mut new = version("v2");
    new.insert("000.bin".to_owned(), "v1 199".to_owned());
    let changed: Vec<_> = new.keys().skip(1).map(String::as_str).collect();
    site.expect_fetch(&new, &site.download(), &changed)?;
    site.expect(&new)?;

    let state = site.node.model_dir().join(".ossc");
    ensure!(fs::read_dir(state.join("incoming"))?.count() == 0, "files of the old version are left");
    ensure!(
        fs::read_dir(state.join("ready"))?.count() == new.len(),
        "ready files of the old version are left"
    );
    Ok(())
}

#[test]
fn an_update_of_hundreds_of_small_files_takes_one_request_for_each() -> anyhow::Result<()> {
    let version = |name: &str| -> Files {
        (0..300).map(|number| (format!("{number:03}.bin"), format!("{name} {number:03}"))).collect()
    };
    let mut site = Site::with_download(&version("v1"))?;

    site.upload(&version("v2"));
    site.download().run()?.expect_status(exit::OK)?;

    let heads = site.idle_log().select(|request| request.operation == Operation::Head);
    ensure!(heads.is_empty(), "{} requests for checksums", heads.len());
    site.expect(&version("v2"))
}
